//! Tests of a lane: when it sends a commit, what the commit contains, and what is staged.

use std::assert_matches;

use driftless_core::model::{ChangeBatch, ChangePositionScheme, RowChange};
use driftless_testkit::memory;

use super::*;
use crate::lane::lane_router::LaneBatchShare;

fn lane() -> LaneStateMachine {
    let limits = CommitLimits {
        changes: 10,
        bytes: 1 << 20,
        stage: true,
        in_flight: 4,
    };
    LaneStateMachine::new(
        limits,
        Arc::from(memory::converter()),
        &LaneRecord::default(),
        TaskPeriods::default(),
        Duration::ZERO,
    )
}

fn share(seq: u64, from: u8, to: u8) -> LaneWork {
    let mut batch = ChangeBatch::unpooled();
    let base = if from == 0 {
        Position::Start
    } else {
        Position::at([from])
    };
    batch.begin(&PartitionId::new("p"), base, ChangePositionScheme::Ordinal);
    batch.resume_at(Position::at([to]));
    LaneWork::Share(LaneBatchShare {
        seq,
        batch: Arc::new(batch),
        picks: None,
    })
}

fn sent(lane: &mut LaneStateMachine, now: Duration) -> Option<Arc<LaneCommit>> {
    match lane.next(now, 0).unwrap() {
        LaneAction::Commit(commit) => Some(commit),
        LaneAction::Wait(_) => None,
        LaneAction::Stage(_) => panic!("no transaction is large enough to be staged"),
    }
}

#[test]
fn positions_without_changes_are_committed_together_after_a_second() {
    let mut lane = lane();
    lane.push(share(1, 0, 1));
    assert!(sent(&mut lane, Duration::ZERO).is_none());
    lane.push(share(2, 1, 2));
    assert!(sent(&mut lane, Duration::from_millis(500)).is_none());
    let commit = sent(&mut lane, Duration::from_millis(1_000)).expect("a second has passed");
    assert_eq!(commit.upto.get(&PartitionId::new("p")), &Position::at([2]));
    assert_eq!(lane.landed(Duration::from_secs(1)), 2);
}

#[test]
fn mark_after_a_flush_is_committed_at_once() {
    let mut lane = lane();
    lane.push(LaneWork::Flush);
    lane.push(LaneWork::Entries {
        seq: 1,
        forget: vec![],
        upto: vec![(PartitionId::new("!loaded"), Position::End)],
    });
    assert!(sent(&mut lane, Duration::ZERO).is_some_and(|commit| commit.upto.len() == 1));
}

#[test]
fn missing_changes_between_shares_stop_the_lane() {
    let mut lane = lane();
    lane.push(share(1, 3, 4));
    let error = lane
        .next(Duration::ZERO, 0)
        .expect_err("the changes up to position 3 are missing");
    assert_eq!(error.kind(), driftless_core::error::ErrorKind::Bug);
}

/// Returns a lane that continues from the position `place` of partition `p`.
fn lane_at(place: u8) -> LaneStateMachine {
    let checkpoint = [(PartitionId::new("p"), Position::at([place]))]
        .into_iter()
        .collect();
    let limits = CommitLimits {
        changes: 10,
        bytes: 1 << 20,
        stage: true,
        in_flight: 4,
    };
    let record = LaneRecord {
        checkpoint,
        ..LaneRecord::default()
    };
    LaneStateMachine::new(
        limits,
        Arc::from(memory::converter()),
        &record,
        TaskPeriods::default(),
        Duration::ZERO,
    )
}

#[test]
fn lane_at_an_idle_position_takes_the_next_replayed_transaction() {
    let mut lane = lane_at(3);
    // Another lane was at 1, so the stream was opened there. The transaction ends at 5, and position 3 is not repeated.
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::at([1]),
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, b"old", b"v", NOW);
    batch.resume_at(Position::at([2]));
    for key in [b"a", b"b"] {
        batch.push(ChangeOp::Put, false, table, key, b"v", NOW);
    }
    batch.resume_at(Position::at([5]));
    lane.push(LaneWork::Share(LaneBatchShare {
        seq: 1,
        batch: Arc::new(batch),
        picks: None,
    }));
    let commit = sent(&mut lane, MS).expect("the second transaction is new to this lane");
    assert_eq!(keys(&commit.changes), ["a", "b"]);
}

#[test]
fn lane_drops_a_replayed_transaction_that_it_has_committed() {
    let mut lane = lane_at(3);
    // Another lane was at 1. The partition has closed since the transaction was first read.
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::at([1]),
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, b"a", b"older", NOW);
    batch.resume_at(Position::at([3]));
    batch.resume_at(Position::End);
    lane.push(LaneWork::Share(LaneBatchShare {
        seq: 1,
        batch: Arc::new(batch),
        picks: None,
    }));
    let commit = sent(&mut lane, Duration::from_secs(2)).expect("the end of the partition is new");
    assert_eq!(
        (
            keys(&commit.changes).len(),
            commit.upto.get(&PartitionId::new("p"))
        ),
        (0, &Position::End)
    );
}

/// Returns a share that puts `keys`, which were committed at the source at `at`. If `closed` is true, their transaction
/// ends with the share.
fn puts(seq: u64, from: u8, keys: &[&str], at: UnixMicros, closed: bool) -> LaneWork {
    let mut batch = ChangeBatch::unpooled();
    let base = if from == 0 {
        Position::Start
    } else {
        Position::at([from])
    };
    batch.begin(&PartitionId::new("p"), base, ChangePositionScheme::Ordinal);
    let table = batch.table(&Arc::default());
    for key in keys {
        batch.push(
            ChangeOp::Put,
            false,
            table,
            key.as_bytes(),
            &[b'v'; 100],
            at,
        );
    }
    if closed {
        batch.resume_at(Position::at([from + 1]));
    }
    LaneWork::Share(LaneBatchShare {
        seq,
        batch: Arc::new(batch),
        picks: None,
    })
}

fn keys(changes: &ChangeSelection) -> Vec<String> {
    changes
        .iter()
        .map(|row| String::from_utf8_lossy(row.key).into_owned())
        .collect()
}

const MS: Duration = Duration::from_millis(1);
const NOW: UnixMicros = 1_000_000_000;

#[test]
fn changes_that_arrive_during_a_commit_form_the_next_one() {
    let mut lane = lane();
    lane.push(puts(1, 0, &["a"], NOW, true));
    assert_eq!(keys(&sent(&mut lane, MS).unwrap().changes), ["a"]);
    for (seq, key) in [(2, "b"), (3, "c"), (4, "b")] {
        lane.push(puts(seq, seq as u8 - 1, &[key], NOW, true));
        lane.collect(MS * 2).unwrap();
        assert!(!lane.is_ready(), "more changes may join this commit");
    }
    assert_eq!(lane.landed(MS * 3), 1, "collected changes are not durable");
    let commit = sent(&mut lane, MS * 3).unwrap();
    assert_eq!(keys(&commit.changes), ["b", "c"]);
    assert_eq!(commit.upto.get(&PartitionId::new("p")), &Position::at([4]));
    assert_eq!(lane.landed(MS * 4), 4);
}

#[test]
fn full_commit_takes_no_more_changes() {
    let mut lane = lane();
    let many: Vec<String> = (0..12).map(|n| format!("{n:02}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    lane.push(puts(1, 0, &many, NOW, true));
    lane.push(puts(2, 1, &["x"], NOW, true));
    lane.collect(MS).unwrap();
    assert!(lane.is_ready());
    assert_eq!(sent(&mut lane, MS).unwrap().changes.len(), 12);
}

#[test]
fn lagging_stream_collects_hot_rows_for_half_a_second() {
    let mut lane = lane();
    let old = NOW;
    let wall = NOW + 10_000_000;
    let mut at = |n: u64, now: Duration| {
        lane.push(puts(n, n as u8 - 1, &["a", "a", "a"], old, true));
        lane.next(now, wall).unwrap()
    };
    for n in 1..=50 {
        let action = at(n, MS * 10 * n as u32);
        assert_matches!(action, LaneAction::Wait(_), "{n}");
    }
    let LaneAction::Commit(commit) = at(51, MS * 510) else {
        panic!("half a second has passed")
    };
    assert_eq!(keys(&commit.changes), ["a"]);
    assert_eq!(commit.upto.get(&PartitionId::new("p")), &Position::at([51]));
}

#[test]
fn commit_is_not_delayed_without_lag_or_hot_rows() {
    let now = |keys: &[&str], at, wall, pause: Duration| {
        let mut lane = lane();
        lane.push(puts(1, 0, keys, at, true));
        let first = lane.next(MS, wall).unwrap();
        match first {
            LaneAction::Wait(_) => {
                matches!(lane.next(MS + pause, wall).unwrap(), LaneAction::Commit(_))
            }
            _ => true,
        }
    };
    let late = NOW + 10_000_000;
    assert!(
        !now(&["a", "a"], NOW, late, MS),
        "with lag and a hot row, the lane waits"
    );
    assert!(
        now(&["a", "a"], NOW, NOW + 1_000, MS),
        "the stream does not lag"
    );
    assert!(
        now(&["a", "a"], 0, late, MS),
        "the age of the changes is unknown"
    );
    assert!(now(&["a", "b"], NOW, late, MS), "no row is hot");
    assert!(
        now(&["a", "a"], NOW, late, MS * 20),
        "no more changes arrive"
    );
}

#[test]
fn transaction_is_staged_only_if_its_end_is_late() {
    let mut lane = lane();
    lane.push(puts(1, 0, &["a"], NOW, false));
    let LaneAction::Wait(until) = lane.next(MS, NOW).unwrap() else {
        panic!("the lane waits for the end of the transaction")
    };
    lane.push(LaneWork::Flush);
    assert!(
        matches!(lane.next(MS * 2, NOW).unwrap(), LaneAction::Wait(_)),
        "a flush does not commit half a transaction"
    );
    // The rest of the transaction, which continues the count of the first piece.
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::Start.plus(1),
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, b"b", b"", NOW);
    batch.resume_at(Position::at([1]));
    lane.push(LaneWork::Share(LaneBatchShare {
        seq: 2,
        batch: Arc::new(batch),
        picks: None,
    }));
    assert_eq!(keys(&sent(&mut lane, MS * 3).unwrap().changes), ["a", "b"]);
    lane.push(puts(3, 1, &["c"], NOW, false));
    assert_matches!(lane.next(until, NOW).unwrap(), LaneAction::Wait(_));
    let late = until + NEXT_CHANGE_WAIT;
    assert!(
        matches!(lane.next(late, NOW).unwrap(), LaneAction::Stage(_)),
        "the rest of the transaction is late"
    );
}

#[test]
fn replaced_changes_do_not_count_toward_the_commit_size() {
    let mut lane = lane();
    lane.limits.bytes = 1_000;
    for n in 1..=100 {
        lane.push(puts(n, n as u8 - 1, &["a", "b"], NOW, true));
    }
    let commit = sent(&mut lane, MS).unwrap();
    assert_eq!(keys(&commit.changes), ["a", "b"]);
    assert_eq!(
        commit.upto.get(&PartitionId::new("p")),
        &Position::at([100])
    );
    assert!(
        commit
            .changes
            .iter()
            .all(|row| row.body == [b'v'; 100] && row.at == NOW)
    );
}

#[test]
fn without_staging_only_a_large_transaction_is_split() {
    let limits = CommitLimits {
        changes: 4,
        bytes: 1 << 20,
        stage: false,
        in_flight: 1,
    };
    let lane = || {
        LaneStateMachine::new(
            limits,
            Arc::from(memory::converter()),
            &LaneRecord::default(),
            TaskPeriods::default(),
            Duration::ZERO,
        )
    };
    let upto = |commit: &LaneCommit| commit.upto.get(&PartitionId::new("p")).clone();

    // The transaction arrives in two batches. The commit before it does not include any of it.
    let mut whole = lane();
    whole.push(puts(1, 0, &["before"], NOW, true));
    whole.push(puts(2, 1, &["a", "b"], NOW, false));
    let commit = sent(&mut whole, MS).unwrap();
    assert_eq!(
        (keys(&commit.changes), upto(&commit)),
        (vec!["before".to_owned()], Position::at([1]))
    );
    whole.landed(MS);
    assert!(
        sent(&mut whole, MS * 2).is_none(),
        "the rest of the transaction is on its way"
    );
    let mut rest = ChangeBatch::unpooled();
    rest.begin(
        &PartitionId::new("p"),
        Position::at([1]).plus(2),
        ChangePositionScheme::Ordinal,
    );
    let table = rest.table(&Arc::default());
    rest.push(ChangeOp::Put, false, table, b"c", b"v", NOW);
    rest.resume_at(Position::at([2]));
    whole.push(LaneWork::Share(LaneBatchShare {
        seq: 3,
        batch: Arc::new(rest),
        picks: None,
    }));
    let commit = sent(&mut whole, MS * 3).unwrap();
    assert_eq!(
        (keys(&commit.changes).len(), upto(&commit)),
        (3, Position::at([2]))
    );

    // The transaction does not fit into one commit, and its rest does not arrive.
    let mut split = lane();
    split.push(puts(1, 0, &["a", "b", "c", "d", "e"], NOW, false));
    let commit = sent(&mut split, MS).unwrap();
    assert_eq!(
        (keys(&commit.changes).len(), upto(&commit)),
        (4, Position::Start.plus(4))
    );
    split.landed(MS);
    assert!(sent(&mut split, MS * 2).is_none());
    let commit = sent(&mut split, MS * 2 + NEXT_CHANGE_WAIT).unwrap();
    assert_eq!(
        (keys(&commit.changes).len(), upto(&commit)),
        (1, Position::Start.plus(5))
    );
}

#[test]
fn repeated_old_position_does_not_end_an_open_transaction() {
    let limits = CommitLimits {
        changes: 100,
        bytes: 1 << 20,
        stage: true,
        in_flight: 1,
    };
    let name = PartitionId::new("p");
    let told = |from: u8, upto: u8| {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::at([from]),
            ChangePositionScheme::Ordinal,
        );
        batch.resume_at(Position::at([upto]));
        LaneWork::Share(LaneBatchShare {
            seq: 9,
            batch: Arc::new(batch),
            picks: None,
        })
    };
    let mut lane = LaneStateMachine::new(
        limits,
        Arc::from(memory::converter()),
        &LaneRecord::default(),
        TaskPeriods::default(),
        Duration::ZERO,
    );
    lane.push(puts(1, 0, &["before"], NOW, true));
    assert_eq!(
        sent(&mut lane, MS).unwrap().upto.get(&name),
        &Position::at([1])
    );
    lane.landed(MS);
    // Half of the next transaction, then a repeated older position, then the whole transaction. A source sends this
    // when it continues from its journal.
    lane.push(puts(2, 1, &["a", "b"], NOW, false));
    lane.push(puts(3, 0, &["before"], NOW, false));
    lane.push(told(0, 1));
    assert!(
        sent(&mut lane, MS * 2).is_none(),
        "half of the transaction must not be committed"
    );
    lane.push(puts(5, 1, &["a", "b", "c"], NOW, true));
    let commit = sent(&mut lane, MS * 3).unwrap();
    assert_eq!(
        (keys(&commit.changes).len(), commit.upto.get(&name)),
        (3, &Position::at([2]))
    );
}

/// A converter for which every item has expired by the time it is written.
struct Expired;

impl RowConverter for Expired {
    fn translate(
        &self,
        _: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(RowConversionResult::Delete)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Ok(false)
    }

    fn same(&self, _: RowChange<'_>, _: RowChange<'_>) -> Result<bool> {
        Ok(false)
    }

    fn expired(&self, _: RowChange<'_>, _: bool, _: UnixMicros) -> Result<bool> {
        Ok(true)
    }
}

#[test]
fn expired_put_deletes_the_row_in_the_sink() {
    let mut lane = LaneStateMachine {
        converter: Arc::new(Expired),
        ..lane()
    };
    lane.push(puts(1, 0, &["a"], NOW, true));
    let commit = sent(&mut lane, MS).unwrap();
    let row = commit
        .changes
        .iter()
        .next()
        .expect("the delete is needed: the sink may have an older row");
    assert_eq!(
        (row.op, row.key, row.body),
        (ChangeOp::Delete, &b"a"[..], &b""[..])
    );
}

/// Returns a share that ends the open transaction with `closing` changes, and begins the next with one.
fn straddling(seq: u8, base: Position, closing: u8) -> LaneBatchShare {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&PartitionId::new("p"), base, ChangePositionScheme::Ordinal);
    let table = batch.table(&Arc::default());
    (0..closing).for_each(|n| batch.push(ChangeOp::Put, false, table, &[seq, n], b"v", NOW));
    batch.resume_at(Position::at([seq]));
    batch.push(ChangeOp::Put, false, table, &[seq], b"v", NOW);
    LaneBatchShare {
        seq: seq.into(),
        batch: Arc::new(batch),
        picks: None,
    }
}

#[test]
fn commit_goes_on_across_batches_only_if_the_open_transaction_has_ended_and_fits() {
    for (closing, changes, upto) in [(&[2][..], 2, 1), (&[2, 2, 2], 8, 3), (&[2, 9], 2, 1)] {
        let mut lane = lane();
        let mut base = Position::Start;
        for (seq, &closing) in (1..).zip(closing) {
            let share = straddling(seq, base, closing);
            base = share.batch.position(closing.into());
            lane.push(LaneWork::Share(share));
            lane.collect(Duration::ZERO).unwrap();
        }
        let commit = sent(&mut lane, Duration::ZERO).unwrap();
        assert_eq!(
            (
                commit.changes.len(),
                commit.upto.get(&PartitionId::new("p"))
            ),
            (changes, &Position::at([upto]))
        );
    }
}

#[test]
fn commit_goes_on_across_a_batch_that_lies_within_a_transaction() {
    for (middle_rows, changes) in [(1, 6), (8, 2)] {
        let first = straddling(1, Position::Start, 2);
        let mut middle = ChangeBatch::unpooled();
        middle.begin(
            &PartitionId::new("p"),
            first.batch.position(2),
            ChangePositionScheme::Ordinal,
        );
        let table = middle.table(&Arc::default());
        (0..middle_rows).for_each(|n| middle.push(ChangeOp::Put, false, table, &[2, n], b"v", NOW));
        let last = straddling(3, middle.position(middle.len() - 1), 2);
        let middle = LaneBatchShare {
            seq: 2,
            batch: Arc::new(middle),
            picks: None,
        };

        let mut lane = lane();
        for share in [first, middle, last] {
            lane.push(LaneWork::Share(share));
            lane.collect(Duration::ZERO).unwrap();
        }
        assert_eq!(
            sent(&mut lane, Duration::ZERO).unwrap().changes.len(),
            changes
        );
    }
}

#[test]
fn rows_that_a_tail_repeats_are_not_new() {
    use driftless_core::model::{ChangeBatch, ChangePositionScheme};

    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::at("10"),
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, b"closed", b"", 0);
    batch.resume_at(Position::at("20"));
    batch.push(ChangeOp::Put, false, table, b"open", b"", 0);

    // An empty batch may have moved the lane to 15, before the first transaction was committed.
    for (reached, new) in [("10", 2), ("15", 2), ("20", 1), ("30", 0)] {
        assert_eq!(
            commit_builder::new_rows(&batch, &Position::at(reached)).count(),
            new,
            "at {reached}"
        );
    }
}
