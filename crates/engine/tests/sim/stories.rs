//! Scripted sequences of events, each of which once broke a design.
//!
//! They run on the same machine as the seeds, but only the faults in the script happen.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use driftless_core::model::{PartitionId, PipelineId, Position};
use driftless_engine::clock::Clock as _;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::session_plan;
use driftless_testkit::memory::{
    CallOutcome, FaultPlan, FaultPoint, MemoryRowBody, ScriptedFaults, TransactionWrite,
};

use crate::run::SimRun;

fn put(run: &SimRun, key: &str, value: &str) {
    run.world
        .transact(&[TransactionWrite::Put(0, key.into(), [value.into(), vec![]])]);
}

fn remove(run: &SimRun, key: &str) {
    run.world
        .transact(&[TransactionWrite::Delete(0, key.into())]);
}

fn has(run: &SimRun, key: &str) -> bool {
    run.sink
        .rows()
        .contains_key(&(String::new(), key.as_bytes().to_vec()))
}

fn script(all: &[(FaultPoint, CallOutcome)]) -> ScriptedFaults {
    ScriptedFaults(all.iter().copied().collect())
}

/// Holds all calls at the second site after a call at the first one.
struct HoldAfter(FaultPoint, FaultPoint, Arc<AtomicBool>);

impl FaultPlan for HoldAfter {
    fn draw(&mut self, site: FaultPoint) -> CallOutcome {
        if site == self.0 {
            self.2.store(true, Ordering::Relaxed);
        }
        if site == self.1 && self.2.load(Ordering::Relaxed) {
            CallOutcome::Hold
        } else {
            CallOutcome::Go
        }
    }
}

/// The outcome of every call at some sites.
struct FixedOutcome(&'static [FaultPoint], CallOutcome);

impl FaultPlan for FixedOutcome {
    fn draw(&mut self, site: FaultPoint) -> CallOutcome {
        if self.0.contains(&site) {
            self.1
        } else {
            CallOutcome::Go
        }
    }
}

/// Patches a row of the source all the time, while reads of the source are slow, until a repair is done.
fn repair_while_updated(run: &mut SimRun, key: &str) {
    run.world.plan(FixedOutcome(
        &[FaultPoint::Scan, FaultPoint::Get, FaultPoint::Head],
        CallOutcome::Slow(3),
    ));
    run.ask_for_repair();
    run.until("the repair is done", |run| {
        if run.machine.polls.is_multiple_of(4) {
            run.world
                .transact(&[TransactionWrite::Touch(0, key.into(), "again".into())]);
        }
        run.machine.clock.advance(Duration::from_millis(1));
        run.report.repairs == 1
    });
    run.quiet().unwrap();
}

/// Another writer changes a column at the sink. The source keeps patching a different column of the same row, so no
/// read of the row is newer than its last patch.
#[test]
fn constantly_patched_row_is_repaired() {
    let mut run = SimRun::story(1, 1);
    run.world.transact(&[TransactionWrite::Put(
        0,
        "/hot".into(),
        ["first".into(), "large".into()],
    )]);
    run.start("first", false);
    run.until_equal();
    run.damage(
        "/hot",
        Some(
            MemoryRowBody {
                version: 0,
                fields: [Some(b"first"), Some(b"damaged")],
            }
            .bytes(),
        ),
    );
    repair_while_updated(&mut run, "/hot");
}

/// Another writer removes a row at the sink, and the source patches that row. If the stream counted as consistent, the
/// patch would stop it, even in the process that should bring the row back.
#[test]
fn row_missing_for_a_patch_is_restored_by_a_repair() {
    let mut run = SimRun::story(1, 1);
    run.world.transact(&[TransactionWrite::Put(
        0,
        "/k".into(),
        ["first".into(), "large".into()],
    )]);
    let pid = run.start("first", false);
    run.until_equal();
    run.kill(pid);
    run.damage("/k", None);
    run.world
        .transact(&[TransactionWrite::Touch(0, "/k".into(), "second".into())]);
    run.start("first", false);
    repair_while_updated(&mut run, "/k");
}

/// A commit gets no answer, so the lane sends it again. The second copy lands, and more commits follow. Then the first
/// copy arrives.
#[test]
fn late_duplicate_of_a_commit_changes_nothing() {
    let mut run = SimRun::story(1, 1);
    run.start("first", false);
    run.until_equal();
    run.sink
        .plan(script(&[(FaultPoint::Commit, CallOutcome::Late)]));
    put(&run, "/k", "older");
    run.until(
        "the initial snapshot of the commit is still under way",
        |run| run.sink.late() == 1,
    );
    run.until_equal();
    put(&run, "/k", "newer");
    run.until_equal();
    run.sink.land_late(0);
    assert_eq!(
        (run.sink.late(), run.sink.refused()),
        (0, 0),
        "the sink answers it as a commit that it already has"
    );
    run.look().unwrap();
    run.oracle.equal().unwrap();
    run.quiet().unwrap();
}

/// It takes a minute to stage one transaction, and the passive process sees that the owner is at work. Then the owner
/// is suspended, and the passive process takes over ten seconds later.
#[test]
fn staging_owner_keeps_its_lanes_until_it_is_suspended() {
    let mut run = SimRun::story(1, 1);
    put(&run, "/k", "older");
    let owner = run.start("first", false);
    run.until_equal();
    let waiting = run.start("second", false);
    run.until("the second process is standing by", |run| {
        run.status(waiting)
            .is_some_and(|status| status.progress.phase == PipelinePhase::Passive)
    });
    run.sink
        .plan(script(&[(FaultPoint::Stage, CallOutcome::Hold)]));
    run.world.transact(
        &(0..200)
            .map(|n| {
                TransactionWrite::Put(0, format!("/much/{n}").into(), [vec![b'v'; 40], vec![]])
            })
            .collect::<Vec<_>>(),
    );
    let epoch = |run: &SimRun| {
        run.sink
            .record(&PipelineId::new("simulated"))
            .map(|record| record.lanes[0].epoch)
    };
    let before = epoch(&run);
    let begun = run.machine.clock.now();
    let number = run
        .sink
        .record(&PipelineId::new("simulated"))
        .unwrap()
        .lanes[0]
        .number;
    run.until("a minute has passed", |run| {
        run.machine.clock.now() >= begun + Duration::from_secs(60)
    });
    let record = run.sink.record(&PipelineId::new("simulated")).unwrap();
    assert!(
        record.lanes[0].number <= number + 1 && record.lanes[0].keepalive > 10,
        "the owner must stage all the time: {record:?}"
    );
    assert_eq!(epoch(&run), before, "no process must take over");
    run.freeze_one(owner, true);
    let stopped = run.machine.clock.now();
    run.until("the passive process has taken over", |run| {
        epoch(run) > before
    });
    let took = run.machine.clock.now() - stopped;
    // The last keepalive was up to two and a half seconds old.
    assert!(
        took > Duration::from_secs(7) && took < Duration::from_secs(13),
        "{took:?}"
    );
    run.sink.release_held();
    run.kill(owner);
    run.quiet().unwrap();
}

/// The process dies when only one of two lanes has its pin. The other lane must not miss what is written before the
/// next process starts. So a pin counts only if every lane has it.
#[test]
fn a_crash_between_the_pins_of_two_lanes_pins_again() {
    let mut run = SimRun::story(2, 1);
    (0..20).for_each(|n| put(&run, &format!("/old/{n}"), "v"));
    run.sink.plan(script(&[
        (FaultPoint::Commit, CallOutcome::Go),
        (FaultPoint::Commit, CallOutcome::Hold),
    ]));
    let pid = run.start("first", false);
    let snapshot_position = PartitionId::new("!snapshot/1");
    run.until("one lane is pinned and the other is not", |run| {
        let record = run.sink.record(&PipelineId::new("simulated"));
        record.is_some_and(|record| {
            record
                .lanes
                .iter()
                .filter(|lane| lane.checkpoint.names(&snapshot_position))
                .count()
                == 1
        })
    });
    run.kill(pid);
    run.sink.plan(script(&[]));
    (0..20).for_each(|n| put(&run, &format!("/new/{n}"), "v"));
    (0..10).for_each(|n| remove(&run, &format!("/old/{n}")));
    run.start("first", false);
    run.quiet().unwrap();
    assert_eq!(run.oracle.generation(), 2);
}

/// Shards split and merge during the first copy.
#[test]
fn shard_split_during_the_copy_keeps_key_order() {
    let mut run = SimRun::story(2, 1);
    (0..30).for_each(|n| put(&run, &format!("/k/{n}"), "before"));
    // The first ten calls succeed: one divides the table into ranges, eight find a range again, and one reads a page.
    let mut scans = [(FaultPoint::Scan, CallOutcome::Go); 11];
    scans[10].1 = CallOutcome::Hold;
    run.world.plan(script(&scans));
    run.start("first", false);
    run.until("the replica has some of the rows", |run| {
        (1..30).contains(&run.sink.rows().len())
    });
    (0..30).for_each(|n| put(&run, &format!("/k/{n}"), "in the parent"));
    assert!(run.world.split(0));
    (0..30).for_each(|n| put(&run, &format!("/k/{n}"), "in a child"));
    assert!(run.world.split(1) && run.world.merge());
    (0..15).for_each(|n| remove(&run, &format!("/k/{n}")));
    run.world.release_held();
    run.quiet().unwrap();
    assert_eq!(run.sink.rows().len(), 15);
}

/// After a gap, the sweep finds a key that the source lacks. The source creates the key again before the sweep writes
/// the delete.
#[test]
fn sweep_keeps_a_key_that_was_created_again() {
    let mut run = SimRun::story(1, 1);
    put(&run, "/k", "first life");
    put(&run, "/other", "v");
    let pid = run.start("first", false);
    run.until_equal();
    run.kill(pid);
    remove(&run, "/k");
    run.trim();
    let looked = Arc::new(AtomicBool::new(false));
    run.world.plan(HoldAfter(
        FaultPoint::Get,
        FaultPoint::Head,
        Arc::clone(&looked),
    ));
    run.start("first", false);
    run.until("the sweep has looked for the key at the source", |_| {
        looked.load(Ordering::Relaxed)
    });
    assert!(
        has(&run, "/k"),
        "the sink still has the key, because the delete was lost"
    );
    put(&run, "/k", "second life");
    run.world.plan(script(&[]));
    run.world.release_held();
    run.quiet().unwrap();
    assert!(has(&run, "/k"));
    assert_eq!(run.report.gaps, 1);
}

/// The sink is restored from a backup, and the source may have forgotten the changes since then. The engine reports a
/// gap, and its resync also brings the deletes.
#[test]
fn restored_sink_causes_a_gap_and_a_resync() {
    let mut run = SimRun::story(2, 1);
    (0..10).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
    run.start("first", false);
    run.until_equal();
    let backup = run.sink.backup();
    (5..10).for_each(|n| remove(&run, &format!("/k/{n}")));
    (10..20).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
    run.until_equal();
    let newest = run.world.newest();
    run.until("the source may forget all changes", |run| {
        run.world.released().is_some_and(|at| at.covers(&newest))
    });
    run.restore_sink(&backup);
    assert_eq!(run.sink.rows().len(), 10);
    run.start("first", false);
    run.quiet().unwrap();
    assert_eq!((run.report.gaps, run.sink.rows().len()), (1, 15));
}

/// The source is restored from a backup and keeps its name, so the stream's position is after its head. To wait there
/// would hide the gap.
#[test]
fn restored_source_causes_a_gap_and_a_resync() {
    let mut run = SimRun::story(1, 1);
    (0..10).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
    let pid = run.start("first", false);
    run.until_equal();
    let backup = run.world.backup();
    (10..20).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
    run.until_equal();
    run.kill(pid);
    run.restore_source(&backup, false);
    let pid = run.start("first", false);
    run.until("the gap is reported", |run| run.report.gaps == 1);
    run.until("the resync has ended", |run| {
        run.status(pid)
            .is_some_and(|status| status.progress.consistent)
    });
    put(&run, "/k/new", "v");
    run.quiet().unwrap();
    assert_eq!(run.sink.rows().len(), 11);
}

/// The source refuses the stream's position, and the process dies while it pins the source again. When the next process
/// starts, the source accepts the old position. Only the stream's record still shows the gap.
#[test]
fn gap_is_resynced_even_if_the_old_position_works_again() {
    let mut run = SimRun::story(2, 1);
    (0..10).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
    let pid = run.start("first", false);
    run.until_equal();
    run.kill(pid);
    let backup = run.world.backup();
    run.trim();
    run.world
        .plan(script(&[(FaultPoint::SnapshotPosition, CallOutcome::Hold)]));
    let pid = run.start("first", false);
    let scope = session_plan::scope("everything");
    run.until("the stream's record shows the gap", |run| {
        let record = run.sink.record(&PipelineId::new("simulated")).unwrap();
        record
            .lanes
            .iter()
            .all(|lane| !lane.checkpoint.names(&scope))
    });
    run.kill(pid);
    run.world.plan(script(&[]));
    run.world.release_held();
    run.restore_source(&backup, false);
    run.start("first", false);
    run.quiet().unwrap();
    assert_eq!((run.report.gaps, run.oracle.generation()), (1, 2));
}

/// The owner is suspended (SIGSTOP) during a commit. The passive process waits ten seconds and takes over. Then the
/// first process resumes.
#[test]
fn suspended_owner_is_fenced_when_it_resumes() {
    let mut run = SimRun::story(2, 1);
    let first = run.start("first", false);
    run.until_equal();
    run.sink
        .plan(script(&[(FaultPoint::Commit, CallOutcome::Hold)]));
    put(&run, "/k", "older");
    for _ in 0..30 {
        run.machine.step(&mut run.rng);
    }
    run.freeze_one(first, true);
    let second = run.start("second", false);
    let is_passive = |run: &mut SimRun| {
        run.status(second)
            .is_some_and(|status| status.progress.phase == PipelinePhase::Passive)
    };
    run.until("the second process is standing by", is_passive);
    run.until("the second process has taken over", |run| {
        run.status(second)
            .is_some_and(|status| status.progress.consistent)
    });
    put(&run, "/k", "newer");
    run.until_equal();
    run.sink.release_held();
    run.freeze_one(first, false);
    run.until("the first one has stopped", |run| {
        run.status(first).is_none()
    });
    assert!(run.status(second).is_some());
    run.quiet().unwrap();
}

/// Two pods run by mistake. One works and the other waits; they do not keep fencing each other.
#[test]
fn second_process_is_passive_until_the_first_dies() {
    let mut run = SimRun::story(1, 1);
    let first = run.start("first", false);
    run.until_equal();
    let second = run.start("second", false);
    let begun = run.now();
    run.until("a minute has passed", |run| {
        run.now() > begun + Duration::from_secs(60)
    });
    let passive = run.status(second).unwrap();
    assert_eq!(passive.progress.phase, PipelinePhase::Passive);
    assert!(
        !passive.progress.frontier.tail().is_empty(),
        "the status of a passive process must show what the replica holds"
    );
    assert!(
        run.status(first)
            .is_some_and(|status| status.progress.consistent)
    );
    run.kill(first);
    let died = run.now();
    run.until("the second process has taken over", |run| {
        run.status(second)
            .is_some_and(|status| status.progress.consistent)
    });
    assert!(run.now() < died + Duration::from_secs(15));
    put(&run, "/k", "v");
    run.quiet().unwrap();
}

/// The owner dies, and two passive processes notice it at the same moment. One of them claims first. The other has
/// never owned the stream, so it has no reason to end, and waits again.
#[test]
fn one_passive_takes_over_and_the_other_keeps_waiting() {
    let mut run = SimRun::story(2, 1);
    let first = run.start("first", false);
    run.until_equal();
    let others = [run.start("second", false), run.start("third", false)];
    let is = |run: &SimRun, pid, state| {
        run.status(pid)
            .is_some_and(|status| status.progress.phase == state)
    };
    run.until("both processes are standing by", |run| {
        others
            .iter()
            .all(|pid| is(run, *pid, PipelinePhase::Passive))
    });
    run.sink
        .plan(FixedOutcome(&[FaultPoint::Claim], CallOutcome::Slow(200)));
    run.kill(first);
    run.until("one process has taken over", |run| {
        others
            .iter()
            .any(|pid| is(run, *pid, PipelinePhase::Following))
    });
    let begun = run.now();
    run.until("a minute has passed", |run| {
        run.now() > begun + Duration::from_secs(60)
    });
    for state in [PipelinePhase::Following, PipelinePhase::Passive] {
        assert_eq!(
            others.iter().filter(|pid| is(&run, **pid, state)).count(),
            1,
            "{state:?}"
        );
    }
    run.sink.plan(script(&[]));
    run.quiet().unwrap();
}

/// The sink refuses every commit, and the process is told to stop. It ends without an error, and the next process
/// writes the rest.
#[test]
fn process_stops_although_its_sink_refuses_commits() {
    for lanes in [1, 2] {
        let mut run = SimRun::story(lanes, 1);
        let pid = run.start("first", false);
        run.until_equal();
        run.sink
            .plan(FixedOutcome(&[FaultPoint::Commit], CallOutcome::Reject));
        (0..20).for_each(|n| put(&run, &format!("/k/{n}"), "v"));
        run.until("the sink has refused a commit", |run| {
            run.status(pid)
                .is_some_and(|status| status.refusal.is_some())
        });
        run.stop(pid);
        let told = run.now();
        run.until("the process has ended", |run| run.status(pid).is_none());
        let took = run.now() - told;
        assert!(
            took > Duration::from_secs(5) && took < Duration::from_secs(20),
            "{took:?}"
        );
        run.sink.plan(script(&[]));
        run.quiet().unwrap();
        assert_eq!(run.sink.rows().len(), 20);
    }
}

/// The replicated tables do not change, so only keepalives arrive. The source must still be released.
#[test]
fn idle_source_is_released_by_keepalives() {
    let mut run = SimRun::story(1, 1);
    run.start("first", false);
    run.until_equal();
    for _ in 0..5 {
        run.world.transact(&[]);
    }
    let newest = run.world.newest();
    assert!(
        newest
            .iter()
            .all(|(_, position)| *position != Position::Start)
    );
    run.until("the keepalives are released", |run| {
        run.world.released().is_some_and(|at| at.covers(&newest))
    });
    assert!(run.oracle.frontier().covers(&newest));
}
