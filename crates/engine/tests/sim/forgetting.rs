//! Stories about closed partitions: how lanes forget them, and what happens if the process is killed in between.

use driftless_core::model::{PartitionId, PipelineId, Position};
use driftless_testkit::memory::TransactionWrite;

use crate::machine::Pid;
use crate::run::SimRun;

/// Writes enough keys that every shard has records.
fn put_all(run: &SimRun, value: &str) {
    for n in 0..40 {
        run.world.transact(&[TransactionWrite::Put(
            0,
            format!("/k/{n}").into(),
            [value.into(), vec![]],
        )]);
    }
}

/// Counts the lanes that know a partition, and those with a mark that they are forgetting it.
fn named(run: &SimRun, partition: &PartitionId) -> (usize, usize) {
    let record = run.sink.record(&PipelineId::new("simulated")).unwrap();
    let entry = PartitionId::new(format!("!over/{partition}"));
    let count = |name: &PartitionId| {
        record
            .lanes
            .iter()
            .filter(|lane| lane.checkpoint.names(name))
            .count()
    };
    (count(partition), count(&entry))
}

/// Splits the first shard. Returns once the lanes know its children and the source no longer lists it.
fn ended(run: &mut SimRun) -> (PartitionId, Pid) {
    put_all(run, "in the parent");
    let pid = run.start("first", false);
    run.until_equal();
    let parent = run.world.newest().iter().next().unwrap().0.clone();
    assert!(run.world.split(0));
    put_all(run, "in a child");
    let all = run.world.newest();
    run.until("the source may forget all of it", |run| {
        run.world.released().is_some_and(|at| at.covers(&all))
    });
    run.world.prune();
    assert!(!run.world.newest().names(&parent));
    (parent, pid)
}

fn goes_on(run: &mut SimRun, parent: &PartitionId) {
    run.start("first", false);
    run.until("all lanes have forgotten it", |run| {
        named(run, parent) == (0, 0)
    });
    put_all(run, "later");
    run.quiet().unwrap();
    assert_eq!(
        (run.report.gaps, run.oracle.generation()),
        (0, 1),
        "nothing must be read again"
    );
}

/// The process is killed when some lanes have begun to forget a shard, and the others still have its end.
#[test]
fn crash_after_one_lane_began_to_forget_loses_nothing() {
    for lanes in [2, 3, 4] {
        let mut run = SimRun::story(lanes, 1);
        let (parent, pid) = ended(&mut run);
        let all = usize::from(lanes);
        run.until("a lane has begun to forget the shard", |run| {
            named(run, &parent).0 < all
        });
        assert!(
            named(&run, &parent).0 > 0,
            "other lanes must still have its end"
        );
        run.kill(pid);
        goes_on(&mut run, &parent);
    }
}

/// The process is killed when one lane has forgotten a shard, and others still have the mark of the first step. The
/// next process is killed while it makes all lanes equal.
#[test]
fn crash_after_one_lane_has_forgotten_is_repaired() {
    for lanes in [2, 3, 4] {
        let mut run = SimRun::story(lanes, 1);
        let (parent, pid) = ended(&mut run);
        let all = usize::from(lanes);
        run.until("all lanes have begun to forget the shard", |run| {
            named(run, &parent) == (0, all)
        });
        run.until("a lane has forgotten the shard", |run| {
            named(run, &parent).1 < all
        });
        run.kill(pid);
        let before = named(&run, &parent);
        assert!(before.0 == 0 && before.1 > 0, "{before:?}");
        let pid = run.start("first", false);
        run.until("a lane has caught up with the others", |run| {
            named(run, &parent).1 > before.1
        });
        run.kill(pid);
        goes_on(&mut run, &parent);
    }
}

/// One lane has the end of a shard, and the other lane has never heard of that shard. It does not count as forgotten.
#[test]
fn partition_unknown_to_one_lane_is_not_forgotten() {
    let mut run = SimRun::story(2, 1);
    let (gone, pid) = ended(&mut run);
    run.until("all lanes have forgotten the shard", |run| {
        named(run, &gone) == (0, 0)
    });
    let child = run.world.newest().iter().next().unwrap().0.clone();
    assert!(run.world.split(0));
    put_all(&run, "in a grandchild");
    let lane_of = |run: &SimRun, at: &Position| {
        let record = run.sink.record(&PipelineId::new("simulated")).unwrap();
        record
            .lanes
            .iter()
            .filter(|lane| lane.checkpoint.get(&child) == at)
            .count()
    };
    run.until("one lane has the end of the child", |run| {
        lane_of(run, &Position::End) == 1
    });
    run.kill(pid);
    run.start("first", false);
    run.quiet().unwrap();
    assert_eq!(run.report.gaps, 0);
}

/// The shard's children have no records yet, so no lane knows them. Only the remembered end tells what they follow.
#[test]
fn end_is_kept_until_the_child_shards_are_known() {
    let mut run = SimRun::story(2, 1);
    put_all(&run, "in the parent");
    let pid = run.start("first", false);
    run.until_equal();
    let parent = run.world.newest().iter().next().unwrap().0.clone();
    assert!(run.world.split(0));
    let has_ended = |run: &SimRun| {
        run.world
            .released()
            .is_some_and(|at| *at.get(&parent) == Position::End)
    };
    run.until("the end of the parent is released", |run| has_ended(run));
    run.world.prune();
    let begun = run.now();
    run.until("half a minute has passed", |run| {
        run.now() > begun + std::time::Duration::from_secs(30)
    });
    assert_eq!(named(&run, &parent), (2, 0));
    run.kill(pid);
    put_all(&run, "in a child");
    goes_on(&mut run, &parent);
}

/// Shards split and merge again and again. The checkpoints of the lanes stay small.
#[test]
fn lane_checkpoints_do_not_grow_with_closed_shards() {
    let mut run = SimRun::story(3, 1);
    put_all(&run, "v");
    let mut pid = run.start("first", false);
    run.until_equal();
    let mut sizes = Vec::new();
    for round in 0..60 {
        assert!(if round % 2 == 0 {
            run.world.split(0)
        } else {
            run.world.merge()
        });
        put_all(&run, "v");
        let all = run.world.newest();
        run.until("the source may forget all of it", |run| {
            run.world.released().is_some_and(|at| at.covers(&all))
        });
        run.world.prune();
        if round % 7 == 3 {
            run.kill(pid);
            pid = run.start("first", false);
        }
        if round % 10 == 9 {
            run.until("all closed shards are forgotten", |run| {
                run.oracle.is_tidy()
            });
            let record = run.sink.record(&PipelineId::new("simulated")).unwrap();
            sizes.push(
                record
                    .lanes
                    .iter()
                    .map(|lane| lane.checkpoint.len())
                    .max()
                    .unwrap(),
            );
        }
    }
    assert!(sizes.iter().all(|size| *size <= sizes[0] + 4), "{sizes:?}");
    run.quiet().unwrap();
    assert_eq!(run.report.gaps, 0);
}
