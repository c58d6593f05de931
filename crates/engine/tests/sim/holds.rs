//! Scripted races around a hold, which random seeds rarely meet.

use driftless_core::model::ConsentScope;
use driftless_testkit::memory::{CallOutcome, FaultPoint, ScriptedFaults, TransactionWrite};

use crate::machine::Pid;
use crate::run::SimRun;
use crate::safeguards::{ROWS, STALL, SimSafeguards};

fn following() -> (SimRun, SimSafeguards, Pid) {
    let mut run = SimRun::guarded_story();
    let safeguards = run.safeguards.clone().unwrap();
    let pid = run.start("first", false);
    run.until("the replica is consistent", |run| {
        run.status(pid).unwrap().progress.consistent
    });
    (run, safeguards, pid)
}

fn hangs_once(site: FaultPoint) -> ScriptedFaults {
    ScriptedFaults([(site, CallOutcome::Hold)].into())
}

fn users(run: &SimRun) -> usize {
    run.sink
        .rows()
        .keys()
        .filter(|(table, _)| table == "users")
        .count()
}

#[test]
fn a_process_that_lost_its_claim_sets_no_hold() {
    let (mut run, safeguards, first) = following();
    safeguards.plan(hangs_once(FaultPoint::Inspect));
    safeguards.disaster("users", 3);
    run.until("the first process is about to record its hold", |_| {
        safeguards.stalled() == 1
    });

    run.start("second", true);
    run.until("the second holds", |_| safeguards.is_held());
    safeguards.resume(ConsentScope::Shown);
    run.until("the hold is over", |_| safeguards.hold().is_none());
    run.until("the first process has ended", |run| {
        run.status(first).is_none()
    });
    assert_eq!(safeguards.hold(), None);
}

#[test]
fn a_swap_from_before_a_takeover_clears_no_hold() {
    let (mut run, safeguards, first) = following();
    safeguards.disaster("users", 3);
    run.until("the first process waits", |run| {
        run.status(first).unwrap().epoch == 2
    });
    safeguards.plan(hangs_once(FaultPoint::Claim));
    safeguards.resume(ConsentScope::Shown);
    run.until("it is about to clear the hold", |_| {
        safeguards.stalled() == 1
    });

    let second = run.start("second", true);
    run.until("the second has read the hold", |run| {
        run.status(second).unwrap().hold.is_some()
    });
    run.freeze_one(second, true);
    run.until("the first process has ended", |run| {
        run.status(first).is_none()
    });
    assert!(safeguards.hold().is_some());
}

#[test]
fn one_transaction_that_trips_the_brake_twice_passes_after_two_answers() {
    let (mut run, safeguards, _) = following();
    run.world
        .transact(&[1, 2].map(|table| TransactionWrite::Delete(table, "/00".into())));
    for _ in 0..2 {
        run.until("the brake holds", |_| safeguards.is_held());
        safeguards.resume(ConsentScope::Named);
    }
    run.until_equal();
}

#[test]
fn a_deletion_that_was_undone_and_accepted_is_held_when_it_comes_again() {
    let (mut run, safeguards, _) = following();
    safeguards.disaster("users", 1);
    run.until("the brake holds", |_| safeguards.is_held());
    run.world
        .transact(&[TransactionWrite::Put(2, "/00".into(), [vec![], vec![]])]);
    safeguards.resume(ConsentScope::Shown);
    safeguards.agree_to("users", "/00");
    safeguards.disaster("users", 1);
    run.until("the brake holds again", |_| safeguards.is_held());
    assert_eq!(users(&run), ROWS);
}

#[test]
fn a_deletion_just_before_the_snapshot_position_of_a_resync_is_held() {
    let (mut run, safeguards, _) = following();
    run.world.plan(hangs_once(FaultPoint::SnapshotPosition));
    run.world
        .transact(&[TransactionWrite::Put(0, "/lost".into(), [vec![], vec![]])]);
    run.trim();
    let later = run.now() + STALL;
    run.until("the resync waits for its position", |run| run.now() > later);
    safeguards.disaster("users", 3);
    run.world.release_held();
    run.until("the brake holds", |_| safeguards.is_held());
    assert_eq!(users(&run), ROWS);
}

#[test]
fn the_guard_ends_a_held_process_and_the_hold_stays() {
    let (mut run, safeguards, pid) = following();
    safeguards.disaster("users", 3);
    run.until("the process waits", |run| {
        run.status(pid).unwrap().epoch == 2
    });
    safeguards.set_live(true);
    run.until("it has ended", |run| run.status(pid).is_none());
    assert!(safeguards.is_held());
}

#[test]
fn a_resync_removes_no_more_than_was_accepted() {
    let (mut run, safeguards, _) = following();
    safeguards.disaster("users", 3);
    run.trim();
    run.until("the brake holds", |_| safeguards.is_held());
    safeguards.resume(ConsentScope::Shown);
    safeguards.disaster("users", 3);
    run.until("the brake holds again", |_| safeguards.is_held());
    assert_eq!(users(&run), ROWS);
}
