//! The past of generated journals on an in-memory disk, compared with what was written to them.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position, SourceTable,
};
use driftless_core::row_store::RowStore;
use proptest::prelude::*;

use super::span_reader::ReplaySpanReader;
use super::*;
use crate::faulty_disk::FaultyDisk;
use crate::segment_reader::segments;
use crate::tests::{disk, keys, open, options, partition, place as spot, put};
use crate::{JournalSnapshot, JournalWriter, snapshots};

const ALL: u64 = u64::MAX;

/// The commit time of a transaction, and its number of changes.
type Transaction = (i64, usize);

/// Writes transactions, numbered from `first`, in batches of `cut` changes, which may split a transaction. Each batch
/// has its own frame. A change's key is the number of its transaction.
fn write(writer: &JournalWriter, first: u32, all: &[Transaction], cut: usize) {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), spot(first), ChangePositionScheme::Ordinal);
    let table = Arc::default();
    for (number, (at, changes)) in (first..).zip(all) {
        for change in 0..*changes {
            if batch.len() >= cut {
                let at = batch.reached();
                append(writer, &batch);
                batch = ChangeBatch::unpooled();
                batch.begin(&partition(), at, ChangePositionScheme::Ordinal);
            }
            let table = batch.table(&table);
            batch.push(
                ChangeOp::Put,
                false,
                table,
                number.to_string().as_bytes(),
                change.to_string().as_bytes(),
                *at,
            );
        }
        batch.resume_at(spot(number + 1));
    }
    append(writer, &batch);
}

fn append(writer: &JournalWriter, batch: &ChangeBatch) {
    writer.append(batch, 1).unwrap();
    writer.commit().unwrap();
}

fn at(position: Position) -> Checkpoint {
    [(partition(), position)].into_iter().collect()
}

fn find(faulty: &FaultyDisk, bound: &RecoveryTarget) -> RecoveryPoint {
    find_point(&disk(faulty), &keys(None), bound, ALL).unwrap()
}

fn span(faulty: &FaultyDisk, begin: Checkpoint, end: Checkpoint) -> ReplaySpan {
    let bound = begin
        .iter()
        .next()
        .map(|(partition, position)| RecoveryTarget::Position(partition.clone(), position.clone()));
    let found = bound.and_then(|bound| find_point(&disk(faulty), &keys(None), &bound, ALL).ok());
    let frame = found.map_or(1, |found| found.frame);
    ReplaySpan {
        disk: disk(faulty),
        keys: keys(None),
        through: ALL,
        whole: begin.clone(),
        begin,
        frame,
        end,
    }
}

/// Returns the changes between `begin` and `end` as numbers of their transactions.
fn given(faulty: &FaultyDisk, begin: Checkpoint, end: Checkpoint, fill: usize) -> Vec<u32> {
    let mut span_reader =
        ReplaySpanReader::open(&span(faulty, begin.clone(), end), begin, fill).unwrap();
    let mut all = Vec::new();
    while let Some(batch) = span_reader.next().unwrap() {
        all.extend(batch.rows().map(|row| {
            std::str::from_utf8(row.key)
                .unwrap()
                .parse::<u32>()
                .unwrap()
        }));
    }
    all
}

proptest! {
    #[test]
    fn replay_returns_exactly_the_changes_between_two_times(
        all in proptest::collection::vec((1i64..30, 0usize..4), 1..20),
        cut in 1usize..6, from in 0i64..32, until in 0i64..32, fill in 1usize..200,
    ) {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(400, None));
        write(&writer, 0, &all, cut);
        // The place lies before the first transaction that has a change and was committed later.
        let before = |time: i64| {
            all.iter().position(|(at, changes)| *changes > 0 && *at > time).unwrap_or(all.len()) as u32
        };
        let (from, until) = (from.min(until), from.max(until));
        let begin = find(&faulty, &RecoveryTarget::Time(from));
let end = find(&faulty, &RecoveryTarget::Time(until));
        prop_assert_eq!(&begin.at, &at(spot(before(from))));
        prop_assert_eq!(&end.at, &at(spot(before(until))));
        prop_assert_eq!(end.has_more, (before(until) as usize) < all.len());
        // The latest commit time is known even at the beginning of a segment.
        let any = all[..before(until) as usize].iter().any(|(_, changes)| *changes > 0);
        prop_assert!(!any || end.latest.is_some());
        let expected: Vec<u32> = (before(from)..before(until))
            .flat_map(|number| std::iter::repeat_n(number, all[number as usize].1))
            .collect();
        prop_assert_eq!(&given(&faulty, begin.at.clone(), end.at.clone(), fill), &expected);
        let found = survey(&span(&faulty, begin.at, end.at)).unwrap();
        prop_assert_eq!(found.changes, expected.len() as u64);
    }

    #[test]
    fn position_is_rounded_down_to_a_transaction_boundary(
        all in proptest::collection::vec((1i64..9, 1usize..4), 1..12), cut in 1usize..6, pick in any::<proptest::sample::Index>(), within in 0u64..4,
    ) {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(400, None));
        write(&writer, 0, &all, cut);
        let number = pick.index(all.len()) as u32;
        let within = within.min(all[number as usize].1 as u64 - 1);
        let found = find(&faulty, &RecoveryTarget::Position(partition(), spot(number).plus(within)));
        prop_assert_eq!(found.at, at(spot(number)));
    }
}

#[test]
fn end_is_the_last_transaction_boundary() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(400, None));
    write(&writer, 0, &[(5, 2), (6, 0), (7, 1)], 2);
    assert_eq!(find(&faulty, &RecoveryTarget::End).at, at(spot(3)));
    let mut open_one = ChangeBatch::unpooled();
    open_one.begin(&partition(), spot(3), ChangePositionScheme::Ordinal);
    let table = open_one.table(&Arc::default());
    open_one.push(ChangeOp::Put, false, table, b"3", b"", 8);
    append(&writer, &open_one);
    for bound in [RecoveryTarget::End, RecoveryTarget::Time(9)] {
        let found = find(&faulty, &bound);
        assert_eq!(
            (found.at, found.has_more),
            (at(spot(3)), false),
            "{bound:?}"
        );
    }
    drop(writer);
    // A new writer changes nothing until it writes.
    drop(open(&faulty, options(400, None)));
    assert_eq!(find(&faulty, &RecoveryTarget::End).at, at(spot(3)));
}

#[test]
fn time_is_refused_if_changes_have_no_times() {
    let faulty = FaultyDisk::default();
    write(&open(&faulty, options(400, None)), 0, &[(5, 1), (0, 1)], 1);
    let refused =
        find_point(&disk(&faulty), &keys(None), &RecoveryTarget::Time(6), ALL).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Config, "{refused}");
}

#[test]
fn internal_tables_have_no_time_and_are_not_listed() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(400, None));
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), spot(0), ChangePositionScheme::Ordinal);
    let own = batch.table(&Arc::default());
    let beside = batch.table(&Arc::new(SourceTable {
        name: "!beside".into(),
        shape: vec![],
    }));
    batch.push(ChangeOp::Put, false, own, b"0", b"", 5);
    batch.push(ChangeOp::Put, false, beside, b"s", b"7", 0);
    batch.resume_at(spot(1));
    append(&writer, &batch);
    write(&writer, 1, &[(9, 1)], 1);
    let end = find(&faulty, &RecoveryTarget::Time(6));
    assert_eq!(
        (&end.at, end.latest),
        (&at(spot(1)), driftless_core::model::commit_time(5))
    );
    let found = survey(&span(&faulty, at(spot(0)), end.at)).unwrap();
    assert_eq!((found.changes, found.tables), (2, vec![Arc::default()]));
}

/// Creates a journal of these transactions, one frame for each change, with a gap after them.
fn with_a_gap(all: &[Transaction], why: &str, at: i64) -> (FaultyDisk, JournalWriter) {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(300, None));
    write(&writer, 0, all, 1);
    writer.gap(&[partition()], why, at).unwrap();
    (faulty, writer)
}

#[test]
fn replay_across_a_gap_or_damage_is_refused() {
    let (faulty, writer) = with_a_gap(
        &[(1, 1), (2, 1), (3, 1)],
        "the slot was dropped",
        1_775_045_430_000_000,
    );
    write(&writer, 10, &[(11, 1), (12, 1)], 1);
    let error = survey(&span(&faulty, at(spot(0)), at(spot(12)))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost);
    assert!(
        error.to_string().contains("2026-04-01T12:10:30Z"),
        "{error}"
    );
    assert!(
        error.to_string().contains("the slot was dropped"),
        "{error}"
    );
    assert_eq!(given(&faulty, at(spot(1)), at(spot(3)), 9), [1, 2]);
    assert_eq!(given(&faulty, at(spot(10)), at(spot(12)), 9), [10, 11]);
    // Flip a bit near the end of the first segment.
    let name = crate::header_format::segment_name(segments(&faulty).unwrap()[0]);
    let mut file = disk(&faulty).open(&name).unwrap();
    let end = file.length().unwrap() - 3;
    let mut byte = [0];
    file.read(end, &mut byte).unwrap();
    file.write(end, &[byte[0] ^ 4]).unwrap();
    let error = survey(&span(&faulty, at(spot(0)), at(spot(3)))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
}

/// After the gap, the source's history begins anew under another name, as SQLite's does.
#[test]
fn replay_can_start_after_a_gap_but_not_within_it() {
    let (faulty, writer) = with_a_gap(&[(1, 1), (2, 1), (3, 1)], "the log was trimmed", 9);
    let other = PartitionId::new("other/2");
    for number in 0..20 {
        let key = number.to_string();
        let at = 11 + i64::from(number);
        writer
            .append(
                &put(&other, spot(number), number + 1, key.as_bytes(), b"", at),
                10,
            )
            .unwrap();
    }
    writer.commit().unwrap();
    let there = |number| {
        [(other.clone(), spot(number))]
            .into_iter()
            .collect::<Checkpoint>()
    };
    for begin in [0, 1, 15] {
        assert_eq!(
            given(&faulty, there(begin), there(20), 9),
            (begin..20).collect::<Vec<_>>()
        );
    }
    assert_eq!(find(&faulty, &RecoveryTarget::Time(2)).at, at(spot(2)));
    assert_eq!(find(&faulty, &RecoveryTarget::Time(10)).at, there(0));
    assert_eq!(find(&faulty, &RecoveryTarget::Time(12)).at, there(2));
    for time in [3, 9] {
        let refused = find_point(
            &disk(&faulty),
            &keys(None),
            &RecoveryTarget::Time(time),
            ALL,
        )
        .unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Config);
        assert!(
            refused.to_string().contains("captured nothing between"),
            "{refused}"
        );
    }
}

#[test]
fn a_time_within_a_gap_falls_back_to_the_last_one_that_was_observed() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(300, None));
    write(&writer, 0, &[(1, 1), (2, 1)], 1);
    writer
        .front()
        .note(&crate::JournalEventRecord::Observed(5), 9)
        .unwrap();
    writer.gap(&[partition()], "a restart", 9).unwrap();
    let later = put(&partition(), spot(10), 11, b"key", b"", 11);
    writer.append(&later, 10).unwrap();
    writer.commit().unwrap();

    let disk = disk(&faulty);
    let keys = keys(None);
    for (time, known) in [(1, 1), (4, 4), (5, 5), (6, 5), (8, 5), (11, 11)] {
        assert_eq!(last_observed_time(&disk, &keys, time).unwrap(), known);
        find_point(&disk, &keys, &RecoveryTarget::Time(known), ALL).unwrap();
    }

    let refused = find_point(&disk, &keys, &RecoveryTarget::Time(6), ALL).unwrap_err();
    let named = format!("between {} and", instant(5));
    assert!(refused.to_string().contains(&named), "{refused}");
}

/// The same positions lie on both sides of the gap.
#[test]
fn replay_does_not_join_two_histories_of_a_source() {
    let (faulty, writer) = with_a_gap(&[(1, 1); 10], "the source went back in time", 2);
    write(&writer, 5, &[(3, 1); 10], 1);
    let before = ReplaySpan {
        frame: 1,
        ..span(&faulty, at(spot(0)), at(spot(15)))
    };
    for begin in [0, 5, 8] {
        let error = survey(&ReplaySpan {
            begin: at(spot(begin)),
            ..before.clone()
        })
        .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PositionLost);
    }
    let behind = find_point(&disk(&faulty), &keys(None), &RecoveryTarget::Time(2), ALL).unwrap();
    assert_eq!(behind.at, at(spot(5)));
    assert_eq!(
        survey(&ReplaySpan {
            frame: behind.frame,
            begin: behind.at,
            ..before
        })
        .unwrap()
        .changes,
        10
    );
}

#[test]
fn each_partition_ends_at_its_own_boundary() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(4000, None));
    let other = PartitionId::new("pg/7/1/other");
    let one = |partition: &PartitionId, number: u32, at: i64| {
        let base = if number == 0 {
            Position::Start
        } else {
            spot(number)
        };
        append(
            &writer,
            &put(
                partition,
                base,
                number + 1,
                number.to_string().as_bytes(),
                b"",
                at,
            ),
        );
    };
    one(&partition(), 0, 5);
    one(&other, 0, 9);
    one(&partition(), 1, 5);
    one(&partition(), 2, 9);
    let end = find(&faulty, &RecoveryTarget::Time(6));
    let expected: Checkpoint = [(partition(), spot(2)), (other, Position::Start)]
        .into_iter()
        .collect();
    assert_eq!(end.at, expected);
    assert_eq!(given(&faulty, Checkpoint::default(), end.at, 9), [0, 1]);
}

/// Writes a journal with a snapshot of two tables between changes; returns the snapshot.
fn with_pages(faulty: &FaultyDisk) -> JournalSnapshot {
    let writer = open(faulty, options(500, None));
    write(&writer, 0, &[(1, 1), (2, 1)], 1);
    let snapshot = writer.begin_snapshot(&at(spot(2)), 5).unwrap();
    let name = |n: usize| {
        Arc::new(SourceTable {
            name: format!("public.t{n}"),
            shape: vec![],
        })
    };
    for page in 0..6u32 {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new(format!("!snapshot/1/t{}", page / 3)),
            Position::Start,
            ChangePositionScheme::Key,
        );
        let table = batch.table(&name(page as usize / 3));
        for row in 0..5 {
            batch.push(
                ChangeOp::Put,
                false,
                table,
                format!("{page}-{row}").as_bytes(),
                b"body",
                0,
            );
        }
        batch.resume_at(Position::End);
        writer.append_page(snapshot, &batch, 6).unwrap();
        write(&writer, page + 2, &[(10 + i64::from(page), 2)], 1);
    }
    writer
        .end_snapshot(snapshot, &at(spot(7)), true, 7)
        .unwrap();
    writer.commit().unwrap();
    write(&writer, 8, &[(30, 1), (31, 1)], 1);
    snapshots(&disk(faulty), &keys(None)).unwrap()[0]
}

async fn page(pages: &SnapshotStore, after: &Position, fill: usize) -> ChangeBatch {
    let range = pages.ranges(1).await.unwrap().remove(0);
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("!snapshot/1/.."),
        after.clone(),
        ChangePositionScheme::Key,
    );
    pages.scan(&range, after, batch, fill).await.unwrap()
}

#[tokio::test]
async fn snapshot_read_resumes_after_any_row() {
    let faulty = FaultyDisk::default();
    let snapshot = with_pages(&faulty);
    let own = || SnapshotStore::open(&disk(&faulty), &keys(None), snapshot, &[]).unwrap();
    let pages = own();
    assert_eq!(pages.items(), 30);
    let names: Vec<String> = pages
        .tables()
        .await
        .unwrap()
        .iter()
        .map(|table| table.name.clone())
        .collect();
    assert_eq!(names, ["public.t0", "public.t1"]);
    let whole = page(&pages, &Position::Start, usize::MAX).await;
    assert_eq!((whole.len(), whole.upto()), (30, &Position::End));
    let keys_of =
        |batch: &ChangeBatch| batch.rows().map(|row| row.key.to_vec()).collect::<Vec<_>>();
    let all = keys_of(&whole);
    assert!(all.is_sorted());
    for index in 0..30 {
        let rest = page(&own(), &whole.position(index), usize::MAX).await;
        assert_eq!(keys_of(&rest), all[index + 1..], "behind row {index}");
        assert_eq!(rest.upto(), &Position::End);
    }
    for fill in [1, 60, 1000] {
        let mut after = Position::Start;
        let mut found = Vec::new();
        while after != Position::End {
            let next = page(&pages, &after, fill).await;
            found.extend(keys_of(&next));
            after = next.upto().clone();
        }
        assert_eq!(found, all, "in pieces of {fill}");
    }
}

#[test]
fn snapshot_serves_only_positions_from_its_end_on() {
    let faulty = FaultyDisk::default();
    let snapshot = with_pages(&faulty);
    let serves = |bound: RecoveryTarget| {
        base(&disk(&faulty), &keys(None), &bound, &find(&faulty, &bound)).unwrap()
    };
    let expected = BaseSnapshot {
        snapshot,
        begin: at(spot(2)),
        whole: at(spot(7)),
    };
    for number in 0..=10 {
        let found = serves(RecoveryTarget::Position(partition(), spot(number)));
        assert_eq!(
            found,
            (number >= 7).then(|| expected.clone()),
            "at {number}"
        );
    }
    assert_eq!(
        serves(RecoveryTarget::Time(13)),
        None,
        "the changes until then do not reach the end of the snapshot"
    );
    assert_eq!(serves(RecoveryTarget::Time(30)), Some(expected));
}

fn pool() -> BatchPool {
    BatchPool::new(4, 64 << 10)
}

#[tokio::test]
async fn replay_waits_until_the_complete_state_is_durable() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(4000, None));
    write(&writer, 0, &[(1, 1), (2, 1), (3, 1), (4, 1)], 100);
    let past = ReplaySource::new(
        ReplaySpan {
            whole: at(spot(2)),
            ..span(&faulty, at(spot(0)), at(spot(3)))
        },
        ReplaySpeed::Max,
    );
    assert_eq!(past.snapshot_position().await.unwrap(), at(spot(0)));
    let mut tail = past.tail(&at(spot(0)), &pool()).await.unwrap();
    assert_eq!(
        past.head().await.unwrap(),
        at(spot(2)),
        "first, the head is where the state is complete"
    );
    let first = tail.next().await.unwrap();
    assert_eq!((first.len(), first.upto()), (2, &spot(2)));
    assert_eq!(
        past.head().await.unwrap(),
        at(spot(3)),
        "then, the head is the end"
    );
    let waits = tokio::time::timeout(Duration::from_millis(50), tail.next()).await;
    assert!(waits.is_err());
    tail.release(&at(spot(2))).await.unwrap();
    let last = tail.next().await.unwrap();
    assert_eq!(
        (last.len(), last.base(), last.upto()),
        (1, &spot(2), &spot(3))
    );
    assert!(
        tokio::time::timeout(Duration::from_millis(50), tail.next())
            .await
            .is_err(),
        "nothing follows after the end"
    );
    assert!(!past.is_done());
    tail.release(&at(spot(3))).await.unwrap();
    assert!(past.is_done());
}

#[tokio::test]
async fn replay_keeps_the_original_pace_or_a_multiple() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(4000, None));
    // Write three commits, 400 ms apart.
    write(
        &writer,
        0,
        &[(1_000_000, 1), (1_400_000, 2), (1_800_000, 1)],
        100,
    );
    for (times, expected) in [
        (1.0, Duration::from_millis(800)),
        (10.0, Duration::from_millis(80)),
    ] {
        let past = ReplaySource::new(
            span(&faulty, at(spot(0)), at(spot(3))),
            ReplaySpeed::Times(times),
        );
        let mut tail = past.tail(&at(spot(0)), &pool()).await.unwrap();
        let begun = tokio::time::Instant::now();
        let mut upto = spot(0);
        let mut changes = 0;
        while upto != spot(3) {
            // If the caller drops a wait, nothing is lost. The next call returns all changes that are due by then.
            let Ok(batch) = tokio::time::timeout(Duration::from_millis(1), tail.next()).await
            else {
                continue;
            };
            let batch = batch.unwrap();
            upto = batch.upto().clone();
            changes += batch.len();
        }
        assert_eq!(changes, 4, "{times}x");
        // Changes that are due very soon are returned early.
        let took = begun.elapsed() + Duration::from_millis(5);
        assert!(took >= expected, "{times}x took {took:?}");
    }
}

const MINUTE: i64 = 60_000_000;

/// Writes one change at each of these minutes. The writer's clock shows the same time if it `is_shared`.
fn stamped(minutes: &[i64], segment_bytes: u64, is_shared: bool) -> FaultyDisk {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(segment_bytes, None));
    for (number, minute) in (0..).zip(minutes) {
        let batch = put(
            &partition(),
            spot(number),
            number + 1,
            b"key",
            b"",
            minute * MINUTE,
        );
        writer
            .append(&batch, if is_shared { *minute } else { 900_000 } * MINUTE)
            .unwrap();
        writer.commit().unwrap();
    }
    faulty
}

#[test]
fn time_around_a_clock_step_is_exact_or_refused() {
    // For each wanted minute: how many changes lie before it, or `None` if nobody can know.
    let check = |minutes: &[i64], wanted: &[(i64, Option<u32>)]| {
        for (segment_bytes, is_shared) in [(1, true), (1, false), (1 << 20, true), (1 << 20, false)]
        {
            let faulty = stamped(minutes, segment_bytes, is_shared);
            for (minute, expected) in wanted {
                let found = find_point(
                    &disk(&faulty),
                    &keys(None),
                    &RecoveryTarget::Time(minute * MINUTE),
                    ALL,
                );
                let found = found
                    .map(|found| found.at)
                    .map_err(|error| error.to_string().contains("set back"));
                let case = format!("{minute} in {minutes:?}, {segment_bytes}, {is_shared}");
                assert_eq!(
                    found,
                    expected.map(|number| at(spot(number))).ok_or(true),
                    "{case}"
                );
            }
        }
    };
    // Ahead for a while.
    check(
        &[590, 600, 722, 604, 610],
        &[(595, Some(1)), (603, None), (605, Some(4)), (615, Some(5))],
    );
    // Behind for a while.
    check(
        &[470, 540, 600, 482, 604, 610],
        &[(500, Some(1)), (550, Some(2)), (601, None), (605, Some(5))],
    );
    // Set back for good: one hour has happened twice.
    check(
        &[500, 530, 560, 600, 541, 570, 605, 620],
        &[(510, Some(1)), (565, None), (610, Some(7))],
    );
    // Ahead from the start, and once more.
    check(
        &[500_000, 600, 610, 800, 620, 630],
        &[(599, None), (605, Some(2)), (615, None), (625, Some(5))],
    );
}

#[test]
fn time_is_found_after_retention_removed_a_change_from_the_future() {
    let faulty = stamped(&[500_000, 600, 610, 620], 1, true);
    crate::segment_reader::remove_segment(&faulty, 1).unwrap();
    assert_eq!(
        find(&faulty, &RecoveryTarget::Time(615 * MINUTE)).at,
        at(spot(3))
    );
}

#[test]
fn latest_time_of_a_point_is_not_that_of_a_later_change_in_its_frame() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(4_000, None));
    for (number, time) in [(0, 5), (1, 6), (2, 9)] {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(&partition(), spot(number), ChangePositionScheme::Ordinal);
        let table = batch.table(&Arc::default());
        batch.push(ChangeOp::Put, false, table, b"key", b"value", time);
        batch.resume_at(spot(number + 1));
        writer.append(&batch, 1).unwrap();
    }
    writer.commit().unwrap();

    let point = find(&faulty, &RecoveryTarget::Time(7));
    assert_eq!(point.latest.map(jiff::Timestamp::as_microsecond), Some(6));
}

/// Writes, at the time `now`, a snapshot of one row that was last `modified` at some time, as SQLite tells it. Then
/// ends the segment, as a restart does.
fn write_dated_snapshot(writer: &JournalWriter, position: u32, modified: i64, now: i64) {
    let mut start = ChangeBatch::unpooled();
    start.begin(&partition(), spot(position), ChangePositionScheme::Ordinal);
    start.resume_at(spot(position + 1));
    writer.append(&start, now).unwrap();

    let head = at(spot(position + 1));
    let snapshot = writer.begin_snapshot(&head, now).unwrap();
    let mut page = ChangeBatch::unpooled();
    page.begin(
        &PartitionId::new("!snapshot/1/kv"),
        Position::Start,
        ChangePositionScheme::Key,
    );
    let table = page.table(&Arc::default());
    page.push(ChangeOp::Put, false, table, b"key", b"value", modified);
    page.resume_at(Position::End);
    writer.append_page(snapshot, &page, now).unwrap();
    writer.end_snapshot(snapshot, &head, true, now).unwrap();

    writer.front().roll().unwrap();
    let later = put(
        &partition(),
        spot(position + 1),
        position + 2,
        b"key",
        b"",
        now + 5,
    );
    writer.append(&later, now + 5).unwrap();
    writer.commit().unwrap();
}

/// Whatever was deleted since that row was written has left no trace in the snapshot.
#[test]
fn time_of_a_row_in_a_snapshot_proves_no_time() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(4_000, None));
    write_dated_snapshot(&writer, 0, 5, 20);

    assert_eq!(find(&faulty, &RecoveryTarget::Time(10)).latest, None);
}

#[test]
fn time_of_a_row_in_a_snapshot_does_not_close_a_gap() {
    let (faulty, writer) = with_a_gap(&[(1, 1), (2, 1)], "the log was trimmed", 20);
    write_dated_snapshot(&writer, 10, 5, 20);

    let found = find_point(&disk(&faulty), &keys(None), &RecoveryTarget::Time(10), ALL);
    let refused = found.unwrap_err().to_string();
    assert!(refused.contains("captured nothing between"), "{refused}");
}
