//! Tests reading from a position. If the position exists, the reader starts there. If not, it never starts at the
//! beginning or the end instead.

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position};

use crate::faulty_disk::FaultyDisk;
use crate::header_format::segment_name;
use crate::segment_reader::segments;
use crate::tests::*;
use crate::*;

fn lost(result: Result<JournalReader, Error>) {
    assert_eq!(result.err().unwrap().kind(), ErrorKind::PositionLost);
}

fn at(partition: &str, position: Position) -> Checkpoint {
    [(PartitionId::new(partition), position)]
        .into_iter()
        .collect()
}

/// Returns a batch of the partition `name` with one change, which leads from the position `from` to `upto`.
fn change(name: &str, from: u32, upto: u32) -> ChangeBatch {
    put(&PartitionId::new(name), place(from), upto, b"k", b"v", 0)
}

#[test]
fn reader_starts_at_a_sequence_position_checkpoint_or_time() {
    let faulty = FaultyDisk::default();
    let wrote = simple(&faulty, 40, options(600, Some(7)));
    for skipped in 0..40u32 {
        let expected = &wrote[skipped as usize..];
        let reader =
            JournalReader::at_sequence(disk(&faulty), keys(None), u64::from(skipped) + 1).unwrap();
        assert_eq!(rest(reader).0, expected, "sequence {skipped}");
        let reader =
            JournalReader::at_position(disk(&faulty), keys(None), &partition(), &place(skipped))
                .unwrap();
        assert_eq!(rest(reader).0, expected, "position {skipped}");
        let reader = JournalReader::at_checkpoint(
            disk(&faulty),
            keys(None),
            &at("pg/7/1/s", place(skipped)),
        )
        .unwrap();
        assert_eq!(rest(reader).0, expected, "checkpoint {skipped}");
        let reader =
            JournalReader::at_time(disk(&faulty), keys(None), 1000 + i64::from(skipped)).unwrap();
        assert_eq!(rest(reader).0, expected, "time {skipped}");
    }
    let none: &[Vec<String>] = &[];
    assert_eq!(
        rest(JournalReader::at_sequence(disk(&faulty), keys(None), 41).unwrap()).0,
        none
    );
    assert_eq!(
        rest(
            JournalReader::at_position(disk(&faulty), keys(None), &partition(), &place(40))
                .unwrap()
        )
        .0,
        none
    );
    assert_eq!(
        rest(
            JournalReader::at_checkpoint(disk(&faulty), keys(None), &at("pg/7/1/s", place(40)))
                .unwrap()
        )
        .0,
        none
    );
    assert_eq!(
        rest(JournalReader::at_time(disk(&faulty), keys(None), 9999).unwrap()).0,
        none
    );
    // A position that does not exist is never mistaken for the beginning or the end.
    faulty.remove(&segment_name(1)).unwrap();
    let oldest = segments(&faulty).unwrap()[0];
    lost(JournalReader::at_sequence(
        disk(&faulty),
        keys(None),
        oldest - 1,
    ));
    lost(JournalReader::at_sequence(disk(&faulty), keys(None), 42));
    lost(JournalReader::at_position(
        disk(&faulty),
        keys(None),
        &partition(),
        &Position::Start,
    ));
    lost(JournalReader::at_position(
        disk(&faulty),
        keys(None),
        &partition(),
        &place(41),
    ));
    lost(JournalReader::at_position(
        disk(&faulty),
        keys(None),
        &PartitionId::new("pg/7/1/other"),
        &place(20),
    ));
    lost(JournalReader::at_checkpoint(
        disk(&faulty),
        keys(None),
        &at("pg/7/1/s", place(oldest as u32 - 2)),
    ));
    lost(JournalReader::at_checkpoint(
        disk(&faulty),
        keys(None),
        &at("pg/7/1/s", place(41)),
    ));
    lost(JournalReader::at_checkpoint(
        disk(&faulty),
        keys(None),
        &at("pg/7/1/other", place(20)),
    ));
    lost(JournalReader::at_checkpoint(
        disk(&faulty),
        keys(None),
        &Checkpoint::default(),
    ));
    lost(JournalReader::at_time(disk(&faulty), keys(None), 1000));
    JournalReader::at_sequence(disk(&faulty), keys(None), oldest).unwrap();
    JournalReader::at_time(disk(&faulty), keys(None), 1000 + oldest as i64).unwrap();
}

#[test]
fn empty_journal_is_readable_only_from_its_start() {
    let faulty = FaultyDisk::default();
    assert_eq!(all(&faulty).1.unwrap(), JournalReadOutcome::End);
    assert_eq!(
        rest(JournalReader::at_time(disk(&faulty), keys(None), 5).unwrap())
            .1
            .unwrap(),
        JournalReadOutcome::End
    );
    assert_eq!(
        rest(JournalReader::at_sequence(disk(&faulty), keys(None), 1).unwrap())
            .1
            .unwrap(),
        JournalReadOutcome::End
    );
    lost(JournalReader::at_sequence(disk(&faulty), keys(None), 2));
    lost(JournalReader::at_checkpoint(
        disk(&faulty),
        keys(None),
        &at("p", place(1)),
    ));
    assert_eq!(list(&disk(&faulty)).unwrap(), []);
}

#[test]
fn seek_by_time_works_when_clocks_go_back() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(600, None));
    let times = [5, 9, 7, 0, 20, 3, 20, 21, 0, 19, 30];
    for (number, time) in (0..).zip(times) {
        writer
            .append(
                &put(&partition(), place(number), number + 1, b"k", b"v", time),
                0,
            )
            .unwrap();
        writer.commit().unwrap();
        // Each segment gets one or two frames.
        if number % 3 != 0 {
            writer.use_keys(keys(None)).unwrap();
        }
    }
    for time in 1..32 {
        let mut reader = JournalReader::at_time(disk(&faulty), keys(None), time).unwrap();
        let first = times
            .iter()
            .position(|at| *at >= time)
            .unwrap_or(times.len());
        assert_eq!(reader.sequence(), first as u64, "time {time}");
        let given = reader
            .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
            .unwrap();
        assert_eq!(given == JournalReadOutcome::End, first == times.len());
    }
}

/// The checkpoint is further in one partition than in the other. A third partition begins later.
#[test]
fn seek_by_checkpoint_starts_at_the_slowest_partition() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(500, None));
    let mut wrote = Vec::new();
    for number in 0..20 {
        for name in ["a", "b"] {
            wrote.push(change(name, number, number + 1));
        }
        if number == 10 {
            let mut child = ChangeBatch::unpooled();
            child.begin(
                &PartitionId::new("c"),
                Position::Start,
                ChangePositionScheme::Ordinal,
            );
            child.resume_at(place(5));
            wrote.push(child);
        }
    }
    for batch in &wrote {
        writer.append(batch, 0).unwrap();
        writer.commit().unwrap();
    }
    let read = |from: &Checkpoint| -> Vec<Vec<String>> {
        rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), from).unwrap()).0
    };
    for (a, b) in [(0, 0), (3, 9), (9, 3), (10, 10)] {
        let mut from = at("a", place(a));
        from.advance(&PartitionId::new("b"), &place(b));
        // The engine's own partitions do not count.
        from.advance(&PartitionId::new("!snapshot/1"), &Position::End);
        let given = read(&from);
        let needed = wrote
            .iter()
            .position(|batch| *batch.upto() > *from.get(&batch.partition))
            .unwrap();
        assert!(given.len() >= wrote.len() - needed, "{a} {b}");
        assert_eq!(
            given[given.len() - (wrote.len() - needed)..],
            wrote[needed..].iter().map(seen).collect::<Vec<_>>()
        );
        assert!(
            given.len() < wrote.len() - needed + 8,
            "the reader returns few changes before the first one needed"
        );
    }
    let mut behind = at("a", place(20));
    behind.advance(&PartitionId::new("b"), &place(20));
    assert_eq!(
        read(&behind).len(),
        wrote.len() - 22,
        "the checkpoint lacks the child, so the child is read from its start"
    );
    behind.advance(&PartitionId::new("c"), &place(5));
    assert_eq!(read(&behind), Vec::<Vec<String>>::new());
    // A checkpoint without a partition needs all of that partition.
    lost(
        JournalReader::at_checkpoint(disk(&faulty), keys(None), &Checkpoint::default()).and_then(
            |reader| {
                let (_, end) = rest(reader);
                end.map(|_| unreachable!())
            },
        ),
    );
}

#[test]
fn seek_within_a_transaction_returns_the_rest_of_it() {
    let faulty = FaultyDisk::default();
    let writer = open(
        &faulty,
        JournalOptions {
            frame_bytes: 1,
            ..options(1 << 20, None)
        },
    );
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), place(1), ChangePositionScheme::Ordinal);
    let table = batch.table(&std::sync::Arc::default());
    for key in [b"a", b"b", b"c", b"d"] {
        batch.push(
            driftless_core::model::ChangeOp::Put,
            false,
            table,
            key,
            b"v",
            0,
        );
    }
    batch.resume_at(place(2));
    writer.append(&batch, 0).unwrap();
    writer.commit().unwrap();
    for passed in 0..4 {
        let from = at("pg/7/1/s", place(1).plus(passed));
        let (given, end) =
            rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap());
        let rows: Vec<_> = given.iter().flat_map(|run| run[1..].to_vec()).collect();
        assert_eq!(rows, seen(&batch)[1 + passed as usize..]);
        assert_eq!(end.unwrap(), JournalReadOutcome::End);
    }
    // The journal does not know this position. It may be before or after the transaction, so the reader returns the
    // transaction.
    let from = at("pg/7/1/s", Position::at("000000015"));
    let (given, _) = rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap());
    assert_eq!(given.len(), 4);
}

#[test]
fn reader_never_crosses_a_gap_silently() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    for batch in [change("a", 0, 1), change("b", 0, 1), change("a", 1, 2)] {
        writer.append(&batch, 0).unwrap();
    }
    writer.gap(&[PartitionId::new("a")], "why", 0).unwrap();
    for batch in [change("a", 7, 8), change("b", 1, 2), change("a", 8, 9)] {
        writer.append(&batch, 0).unwrap();
    }
    writer.commit().unwrap();
    let from = |a: Option<u32>, b: u32| {
        let mut from = at("b", place(b));
        if let Some(a) = a {
            from.advance(&PartitionId::new("a"), &place(a));
        }
        from
    };
    let read =
        |from: &Checkpoint| match JournalReader::at_checkpoint(disk(&faulty), keys(None), from) {
            Ok(reader) => rest(reader),
            Err(error) => (Vec::new(), Err(error)),
        };
    // From a checkpoint before the gap, reading fails with `PositionLost`, or returns the note about the gap before any
    // change after it.
    for before in [
        from(Some(0), 0),
        from(Some(1), 1),
        from(Some(2), 1),
        from(Some(2), 0),
        from(None, 1),
    ] {
        let (given, end) = read(&before);
        let told = given.iter().position(|run| run[0].contains("Gap"));
        let crossed = given
            .iter()
            .position(|run| run[0].starts_with("a @00000007"));
        match end {
            Err(error) => assert_eq!(
                (error.kind(), crossed),
                (ErrorKind::PositionLost, None),
                "{before}"
            ),
            Ok(_) => assert!(told.unwrap() < crossed.unwrap(), "{before}"),
        }
    }
    // From a checkpoint after the gap, the reader does not report the gap, even if another partition still needs
    // changes from before it.
    for (behind, runs) in [
        (from(Some(8), 1), 2),
        (from(Some(9), 2), 0),
        (from(Some(8), 0), 5),
        (from(Some(7), 1), 3),
    ] {
        let (given, end) = read(&behind);
        assert!(
            !given.iter().any(|run| run[0].contains("Gap")),
            "{behind}: {given:?}"
        );
        assert_eq!(
            (given.len(), end.unwrap()),
            (runs, JournalReadOutcome::End),
            "{behind}: {given:?}"
        );
    }
}

#[test]
fn gap_before_a_new_partition_is_reported() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&change("a", 0, 1), 0).unwrap();
    writer.append(&change("a", 1, 2), 0).unwrap();
    writer.gap(&[PartitionId::new("a")], "why", 0).unwrap();
    let mut other = ChangeBatch::unpooled();
    other.begin(
        &PartitionId::new("z"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    other.resume_at(place(1));
    writer.append(&other, 0).unwrap();
    writer.commit().unwrap();
    for passed in 1..3 {
        match JournalReader::at_checkpoint(disk(&faulty), keys(None), &at("a", place(passed))) {
            Ok(reader) => {
                let (given, _) = rest(reader);
                let told = given.iter().position(|run| run[0].contains("Gap"));
                let crossed = given.iter().position(|run| run[0].starts_with("z"));
                assert!(told.unwrap() < crossed.unwrap(), "{given:?}");
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::PositionLost),
        }
    }
}

#[test]
fn checkpoint_may_keep_or_lack_a_forgotten_partition() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    let mut parent = ChangeBatch::unpooled();
    parent.begin(
        &PartitionId::new("a"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    parent.resume_at(Position::End);
    writer.append(&parent, 0).unwrap();
    writer.append(&change("b", 0, 1), 0).unwrap();
    let a = PartitionId::new("a");
    // While the journal knows that `a` has ended, a checkpoint without `a` may have missed it.
    writer.use_keys(keys(None)).unwrap();
    writer.append(&change("b", 1, 2), 0).unwrap();
    writer.commit().unwrap();
    let from = at("b", place(1));
    assert_eq!(
        rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap())
            .0
            .len(),
        3
    );
    writer.forget(std::slice::from_ref(&a), 0).unwrap();
    writer.use_keys(keys(None)).unwrap();
    writer.append(&change("b", 2, 3), 0).unwrap();
    writer.commit().unwrap();
    let from = at("b", place(2));
    assert_eq!(
        rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap())
            .0
            .len(),
        1
    );
    let mut from = at("b", place(2));
    from.advance(&a, &Position::End);
    assert_eq!(
        rest(JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap())
            .0
            .len(),
        1,
        "the checkpoint may still contain `a`"
    );
}

#[test]
#[ignore = "make test-long"]
fn seek_resumes_without_reading_earlier_segments() {
    let faulty = FaultyDisk::default();
    for segment_bytes in [600, 1 << 20] {
        let wrote = simple(&faulty, 40, options(segment_bytes, Some(7)));
        let all = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
        let count = rest(all).0.len() as u32;
        for left in (0..count).step_by(3) {
            let mut reader =
                JournalReader::at_sequence(disk(&faulty), keys(None), u64::from(left) + 1).unwrap();
            reader
                .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
                .unwrap();
            let point = reader.resume_point().unwrap();
            for skipped in 0..count {
                let from = at("pg/7/1/s", place(skipped));
                let near = JournalReader::at_checkpoint_near(
                    disk(&faulty),
                    keys(None),
                    &from,
                    Some(&point),
                )
                .unwrap();
                let far = JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap();
                assert_eq!(
                    rest(near).0,
                    rest(far).0,
                    "left at {left}, back at {skipped}"
                );
            }
        }
        assert!(wrote.len() == 40);
    }
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    assert!(
        reader.resume_point().is_none(),
        "a reader has no place before its first read"
    );
    while reader.sequence() < 75 {
        reader
            .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
            .unwrap();
    }
    let point = reader.resume_point().unwrap();
    let name = segment_name(*segments(&faulty).unwrap().last().unwrap());
    let mut bytes = faulty.bytes(&name);
    let early = bytes.len() / 4;
    bytes[early] ^= 1;
    faulty.put(&name, bytes);
    let from = at("pg/7/1/s", place(78));
    let near =
        JournalReader::at_checkpoint_near(disk(&faulty), keys(None), &from, Some(&point)).unwrap();
    assert_eq!(rest(near).0.len(), 2);
    assert_eq!(
        JournalReader::at_checkpoint(disk(&faulty), keys(None), &from)
            .err()
            .unwrap()
            .kind(),
        ErrorKind::Corrupt
    );
}
