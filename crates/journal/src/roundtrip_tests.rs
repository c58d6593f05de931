//! Tests that the journal returns everything that a source gives: each form of batch, and each note.

use std::sync::Arc;

use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position, SourceTable,
};
use proptest::prelude::*;

use crate::batch_subranges::BatchSubrange;
use crate::faulty_disk::FaultyDisk;
use crate::journal_records::{
    CommitTimeRange, JournalRecord, SegmentTableRegistry, decode, encode_run,
};
use crate::record_codec::put;
use crate::tests::*;
use crate::*;

fn begin(name: &str, base: Position, steps: ChangePositionScheme) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&PartitionId::new(name), base, steps);
    batch
}

fn table(name: &str, shape: &[u8]) -> Arc<SourceTable> {
    Arc::new(SourceTable {
        name: name.to_owned(),
        shape: shape.to_vec(),
    })
}

/// Returns batches of a tail, one of each form.
pub(crate) fn tail() -> Vec<ChangeBatch> {
    let mut all = Vec::new();
    // The pin: nothing happened up to this position, and there is no mark.
    all.push(begin("pg/7/1/s", place(1), ChangePositionScheme::Ordinal));
    // This batch has each operation, patches with and without an older key, and known and unknown times.
    let mut batch = begin("pg/7/1/s", place(1), ChangePositionScheme::Ordinal);
    let accounts = batch.table(&table("public.accounts", b"{\"version\":1}"));
    batch.push(ChangeOp::Put, true, accounts, b"a", b"body", 5);
    batch.push(ChangeOp::Put, false, accounts, b"", b"", 0);
    batch.push(ChangeOp::Patch, false, accounts, b"b", b"\0u\xff", i64::MAX);
    batch.push_moved(
        ChangeOp::Patch,
        true,
        accounts,
        b"c",
        b"u",
        Some(b"b"),
        i64::MIN,
    );
    batch.push_moved(ChangeOp::Patch, false, accounts, b"d", b"u", Some(b""), -1);
    batch.resume_at(place(2));
    batch.push(ChangeOp::Delete, false, accounts, b"a", b"", 6);
    // The same table now has another shape, and a new table appears.
    let newer = batch.table(&table("public.accounts", b"{\"version\":1,\"more\":true}"));
    batch.push(ChangeOp::Put, false, newer, b"a", b"wider", 7);
    let newcomer = batch.table(&table("public.newcomer", b""));
    batch.push(ChangeOp::Clear, false, newcomer, b"", b"", 7);
    batch.resume_at(place(3));
    batch.resume_at(place(4));
    all.push(batch);
    // Nothing happened up to this position.
    let mut batch = begin("pg/7/1/s", place(4), ChangePositionScheme::Ordinal);
    batch.resume_at(place(5));
    all.push(batch);
    // These three batches are one source transaction. The last batch holds only its end.
    let mut batch = begin("pg/7/1/s", place(5), ChangePositionScheme::Ordinal);
    let accounts = batch.table(&table("public.accounts", b"{\"version\":1}"));
    batch.push(ChangeOp::Put, false, accounts, b"x", b"1", 8);
    batch.push(ChangeOp::Put, false, accounts, b"y", b"2", 8);
    all.push(batch);
    let mut batch = begin("pg/7/1/s", place(5).plus(2), ChangePositionScheme::Ordinal);
    let accounts = batch.table(&table("public.accounts", b"{\"version\":1}"));
    batch.push(ChangeOp::Put, false, accounts, b"z", b"3", 8);
    all.push(batch);
    let mut batch = begin("pg/7/1/s", place(5).plus(3), ChangePositionScheme::Ordinal);
    batch.resume_at(place(6));
    all.push(batch);
    // A partition splits: it ends, and its children begin at their start. One child has no changes yet. The table has
    // no name, and the positions are not text.
    let mut batch = begin(
        "arn:x/shard-1",
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let kv = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, kv, b"/nodes/default/x", &[0, 1, 2], 9);
    batch.resume_at(Position::End);
    all.push(batch);
    let mut batch = begin(
        "arn:x/shard-2",
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let kv = batch.table(&Arc::default());
    batch.push(ChangeOp::Delete, false, kv, b"/nodes/default/x", b"", 9);
    batch.resume_at(Position::at([0, 255, b'#', b'%']));
    all.push(batch);
    all.push(begin(
        "arn:x/shard-3",
        Position::Start,
        ChangePositionScheme::Ordinal,
    ));
    all
}

/// Returns pages of two scans, one by key and one by cursor. The last page of each scan marks its end.
pub(crate) fn pages() -> Vec<ChangeBatch> {
    let mut by_key = begin(
        "!snapshot/1//..",
        Position::Start,
        ChangePositionScheme::Key,
    );
    let kv = by_key.table(&Arc::default());
    by_key.push(ChangeOp::Put, false, kv, b"/a", b"1", 0);
    by_key.push(ChangeOp::Put, false, kv, b"/b", b"2", 0);
    by_key.resume_at(Position::at(b"/b"));
    let mut last = begin(
        "!snapshot/1//..",
        Position::at(b"/b"),
        ChangePositionScheme::Key,
    );
    last.resume_at(Position::End);
    let mut by_cursor = begin(
        "!snapshot/1/public.t/..",
        Position::Start,
        ChangePositionScheme::Cursor,
    );
    let t = by_cursor.table(&table("public.t", b"shape"));
    by_cursor.push_scanned(t, b"-1", b"body", b"7f");
    by_cursor.push_scanned(t, b"1", b"", b"81");
    by_cursor.resume_at(Position::End);
    vec![by_key, last, by_cursor]
}

#[test]
fn tail_and_scan_batches_survive_a_round_trip() {
    for (frame_bytes, fill) in [(1, usize::MAX), (1 << 20, usize::MAX)] {
        let faulty = FaultyDisk::default();
        let writer = open(
            &faulty,
            JournalOptions {
                frame_bytes,
                ..options(1 << 20, Some(7))
            },
        );
        let mut wrote = Vec::new();
        for batch in tail() {
            writer.append(&batch, 0).unwrap();
            wrote.push(batch);
        }
        let snapshot = writer.begin_snapshot(&writer.reached(), 77).unwrap();
        for batch in pages() {
            writer.append_page(snapshot, &batch, 0).unwrap();
            wrote.push(batch);
        }
        writer
            .end_snapshot(snapshot, &writer.reached(), true, 78)
            .unwrap();
        writer.commit().unwrap();
        let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
        let mut got = Vec::new();
        loop {
            let mut batch = ChangeBatch::unpooled();
            match reader.next(&mut batch, fill, u64::MAX).unwrap() {
                JournalReadOutcome::Run | JournalReadOutcome::Page(1) => got.push(batch),
                JournalReadOutcome::Note(_) => {}
                end => {
                    assert_eq!(end, JournalReadOutcome::End);
                    break;
                }
            }
        }
        let rows = |all: &[ChangeBatch]| {
            all.iter()
                .flat_map(|batch| seen(batch).split_off(1))
                .collect::<Vec<_>>()
        };
        assert_eq!(rows(&got), rows(&wrote));
        let points = |all: &[ChangeBatch]| {
            let point = |batch: &ChangeBatch| {
                let partition = batch.partition.clone();
                batch
                    .resume_points()
                    .iter()
                    .map(move |point| (partition.clone(), point.upto.clone()))
                    .collect::<Vec<_>>()
            };
            all.iter().flat_map(point).collect::<Vec<_>>()
        };
        assert_eq!(points(&got), points(&wrote));
        if frame_bytes > 1 {
            assert!(
                got.iter().map(seen).eq(wrote.iter().map(seen)),
                "the reader returns the same batches"
            );
        }
        assert_eq!(*reader.reached(), writer.reached());
        let ends = |name: &str| reader.reached().get(&PartitionId::new(name)).clone();
        assert_eq!(
            (ends("arn:x/shard-1"), ends("arn:x/shard-3")),
            (Position::End, Position::Start)
        );
        assert!(
            reader.reached().names(&PartitionId::new("arn:x/shard-3")),
            "a child without changes is known"
        );
    }
}

#[test]
fn notes_are_read_where_they_were_written() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    for batch in tail() {
        writer.append(&batch, 0).unwrap();
    }
    let head = writer.reached();
    let ended = PartitionId::new("arn:x/shard-1");
    writer.released(&head, 1).unwrap();
    writer.forget(std::slice::from_ref(&ended), 2).unwrap();
    assert_eq!(writer.begin_snapshot(&head, 3).unwrap(), 1);
    assert_eq!(writer.begin_snapshot(&head, 4).unwrap(), 2);
    writer
        .front()
        .note(
            &JournalEventRecord::Covers(crate::snapshot_coverage::tests::example()),
            4,
        )
        .unwrap();
    assert!(
        writer.append_page(1, &pages()[0], 4).is_err(),
        "a newer snapshot replaced this one"
    );
    writer.append_page(2, &pages()[0], 4).unwrap();
    writer
        .end_snapshot(2, &Checkpoint::default(), false, 5)
        .unwrap();
    assert!(
        writer.append_page(2, &pages()[0], 5).is_err(),
        "the snapshot has ended"
    );
    writer
        .gap(&[partition()], "the slot was dropped", 6)
        .unwrap();
    writer.commit().unwrap();
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    let mut notes = Vec::new();
    loop {
        match reader
            .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
            .unwrap()
        {
            JournalReadOutcome::Note(note) => notes.push(note),
            JournalReadOutcome::End => break,
            _ => {}
        }
    }
    let only = |partition: &PartitionId| -> Checkpoint {
        [(partition.clone(), head.get(partition).clone())]
            .into_iter()
            .collect()
    };
    let expected = [
        JournalEventRecord::Released(head.clone()),
        JournalEventRecord::Forgot(only(&ended)),
        JournalEventRecord::Began {
            snapshot: 1,
            at: 3,
            head: head.clone(),
        },
        JournalEventRecord::Began {
            snapshot: 2,
            at: 4,
            head: head.clone(),
        },
        JournalEventRecord::Covers(crate::snapshot_coverage::tests::example()),
        JournalEventRecord::Ended {
            snapshot: 2,
            at: 5,
            whole: false,
            head: Checkpoint::default(),
        },
        JournalEventRecord::Gap {
            at: 6,
            why: "the slot was dropped".into(),
            lost: only(&partition()),
        },
    ];
    assert_eq!(notes, expected);
    assert!(!reader.reached().names(&partition()) && !reader.reached().names(&ended));
    assert_eq!(*reader.reached(), writer.reached());
    assert!(
        snapshots(&disk(&faulty), &keys(None)).unwrap().is_empty(),
        "no snapshot is complete"
    );
}

#[test]
fn changes_after_a_gap_are_refused_until_it_is_noted() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&one(0), 0).unwrap();
    let error = writer.append(&one(8), 0).unwrap_err();
    assert_eq!(error.kind(), driftless_core::error::ErrorKind::PositionLost);
    writer.gap(&[partition()], "why", 5).unwrap();
    writer.append(&one(8), 0).unwrap();
    writer.commit().unwrap();
    let (read, _) = all(&faulty);
    assert_eq!((&read[0], &read[2]), (&seen(&one(0)), &seen(&one(8))));
    assert!(
        read[1][0].contains("Gap") && read[1][0].contains("why"),
        "{:?}",
        read[1]
    );
}

#[test]
fn snapshot_is_complete_only_if_one_writer_reaches_its_end() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(400, None));
    writer.append(&one(0), 0).unwrap();
    let snapshot = writer.begin_snapshot(&writer.reached(), 10).unwrap();
    for number in 1..9 {
        writer.append_page(snapshot, &pages()[0], 11).unwrap();
        writer.append(&one(number), 11).unwrap();
        writer.commit().unwrap();
    }
    let ahead: Checkpoint = [(partition(), place(10))].into_iter().collect();
    let early = writer.end_snapshot(snapshot, &ahead, true, 12).unwrap_err();
    assert_eq!(
        early.kind(),
        driftless_core::error::ErrorKind::Transient,
        "a snapshot must not end before the journal has all changes that its pages may contain"
    );
    writer.append(&one(9), 12).unwrap();
    let ended = writer.end_snapshot(snapshot, &ahead, true, 13).unwrap();
    writer.commit().unwrap();
    let expected = JournalSnapshot {
        id: 1,
        began: 2,
        began_at: 10,
        ended,
        ended_at: 13,
    };
    assert_eq!(
        snapshots(&disk(&faulty), &keys(None)).unwrap(),
        [expected],
        "a complete snapshot is still known many segments later"
    );
    let mut reader = JournalReader::at_sequence(disk(&faulty), keys(None), expected.began).unwrap();
    let first = reader
        .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
        .unwrap();
    assert!(
        matches!(
            first,
            JournalReadOutcome::Note(JournalEventRecord::Began { snapshot: 1, .. })
        ),
        "{first:?}"
    );
    // The next process does not finish a snapshot that this one began.
    let unfinished = writer.begin_snapshot(&ahead, 14).unwrap();
    writer.commit().unwrap();
    drop(writer);
    let (writer, found) = JournalWriter::open(disk(&faulty), options(400, None)).unwrap();
    assert_eq!(found.snapshots, [expected]);
    assert!(writer.end_snapshot(unfinished, &ahead, true, 15).is_err());
    assert_eq!(
        writer.begin_snapshot(&ahead, 16).unwrap(),
        3,
        "the number of a snapshot is never used again"
    );
    // A snapshot with a gap in it never becomes complete.
    writer.gap(&[], "why", 17).unwrap();
    assert!(
        writer
            .end_snapshot(3, &Checkpoint::default(), true, 18)
            .is_err()
    );
}

fn encoded(batch: &ChangeBatch, bytes: usize) -> Vec<u8> {
    let mut out = Vec::new();
    let mut tables = SegmentTableRegistry::default();
    let mut rest = BatchSubrange::whole(batch);
    loop {
        let piece = rest.split_off(batch, bytes);
        encode_run(
            &mut out,
            &mut tables,
            &mut CommitTimeRange::default(),
            None,
            batch,
            &piece,
        )
        .unwrap();
        if rest.is_empty() {
            return out;
        }
    }
}

fn decoded(records: &[u8], fill: usize) -> driftless_core::error::Result<Vec<ChangeBatch>> {
    let mut used = 0;
    let mut tables = SegmentTableRegistry::default();
    let mut all = Vec::new();
    while used < records.len() {
        let JournalRecord::Run(mut run) = decode(records, &mut used, &mut tables)? else {
            continue;
        };
        loop {
            let mut batch = ChangeBatch::unpooled();
            let done = run.fill(records, &mut used, &tables, &mut batch, fill)?;
            all.push(batch);
            if done {
                break;
            }
        }
    }
    Ok(all)
}

#[test]
fn false_record_count_is_an_error() {
    let mut records = Vec::new();
    put(&mut records, (2u8, u32::MAX));
    assert!(decoded(&records, 0).is_err());
    let mut records = Vec::new();
    put(&mut records, (0u8, u64::MAX));
    assert!(decoded(&records, 0).is_err());
}

proptest! {
    #[test]
    fn batch_survives_a_round_trip(plan in plans()) {
        let batch = batch_of(&plan, &mut 0);
        let back = decoded(&encoded(&batch, usize::MAX), usize::MAX).unwrap();
        prop_assert_eq!(back.len(), 1);
        prop_assert_eq!(seen(&back[0]), seen(&batch));
    }

    #[test]
    fn pieces_of_a_batch_keep_changes_and_positions(plan in plans(), bytes in 0usize..300, fill in 0usize..60) {
        let batch = batch_of(&plan, &mut 0);
        let back = decoded(&encoded(&batch, bytes), fill).unwrap();
        let rows: Vec<_> = back.iter().flat_map(|b| seen(b).split_off(1)).collect();
        prop_assert_eq!(rows, seen(&batch).split_off(1));
        prop_assert_eq!(back.last().unwrap().reached(), batch.reached());
        let points: Vec<_> = back.iter().flat_map(|b| b.resume_points().iter().map(|m| m.upto.clone())).collect();
        prop_assert_eq!(points, batch.resume_points().iter().map(|m| m.upto.clone()).collect::<Vec<_>>());
        prop_assert!(back.windows(2).all(|pair| pair[0].reached() == *pair[1].base()));
    }

    #[test]
    fn corrupted_records_do_not_panic(
        plan in plans(), noise in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let mut records = encoded(&batch_of(&plan, &mut 0), 100);
        for (at, byte) in noise {
            let at = at.index(records.len());
            records[at] = byte;
        }
        for batch in decoded(&records, 10).unwrap_or_default() {
            batch.reached();
        }
    }
}
