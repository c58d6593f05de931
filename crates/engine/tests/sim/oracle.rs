//! Checks the source and the sink against the promises of the README.
//!
//! The oracle replays every commit at the sink into a mirror. So it sees every state that a reader could have seen, and
//! compares each with the source's own history.
//!
//! It takes only the checkpoints from the engine. Whether a lane is consistent, it finds out itself. For that it uses
//! the marks of the snapshot and the sweep, and the source's head at the moment when they ended.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::model::{
    Checkpoint, CheckpointMarker, FullScanId, PartitionId, PipelineId, Position,
};
use driftless_core::sink::Sink;
use driftless_engine::lane::lane_router::LaneRouter;
use driftless_engine::session_plan::{self, SessionPlan};
use driftless_testkit::memory::{
    AppliedCommit, MemoryDatabase, MemoryRowBody, MemorySink, RowVersion,
};

use crate::safeguards::SimSafeguards;

/// The index of a table in the source, and a key.
pub type RowId = (u16, Vec<u8>);

/// Rows that another writer has changed at the sink.
pub type ForeignWrites = BTreeSet<RowId>;

/// The oracle's view of one lane.
#[derive(Clone, Default)]
struct LaneModel {
    epoch: u64,
    number: u64,
    /// The lane's checkpoint in the sink.
    checkpoint: Checkpoint,
    /// Everything that the lane has passed in this generation, including forgotten partitions.
    passed: Checkpoint,
    generation: u64,
    /// For each generation, the partitions that had closed before its pin. Used if the sink is restored to that
    /// generation.
    pins: BTreeMap<u64, Checkpoint>,
    /// The head that the lane must pass to be consistent. `None` until the snapshot and the sweep have ended.
    settling: Option<Checkpoint>,
    consistent: bool,
}

/// Follows both stores and checks them.
pub struct ReplicationOracle {
    world: MemoryDatabase,
    sink: MemorySink,
    pipeline: PipelineId,
    router: LaneRouter,
    extent: String,
    tables: Vec<String>,
    lanes: Vec<LaneModel>,
    mirror: BTreeMap<RowId, Vec<u8>>,
    /// The newest version of each key that the sink has shown: an index into the key's history, or -1 for the time
    /// before its first version. Only for keys of lanes that were consistent once.
    seen: BTreeMap<RowId, isize>,
    /// Rows that another writer has changed at the sink, and that are not repaired yet.
    pub meddled: ForeignWrites,
    /// The furthest checkpoint that all lanes have passed.
    durable: Checkpoint,
    /// The generation at which the source was restored under its old name. No lane counts as consistent until a later
    /// generation is complete.
    stale: Option<u64>,
    /// Whether the lanes' checkpoints show a complete replica. `None` after one of them has changed.
    is_whole: Option<bool>,
    pub safeguards: Option<SimSafeguards>,
    pub trace: bool,
    /// Whether rows change their keys. Then a lane may read a row ahead of the tail, and only the engine knows which
    /// head proves that the tail has caught up. So the oracle trusts the engine's mark.
    pub moves: bool,
    /// Number of states that were compared with the source.
    pub looks: u64,
    /// Number of those in which the lane was consistent.
    pub consistent_looks: u64,
}

impl ReplicationOracle {
    pub fn new(
        world: &MemoryDatabase,
        sink: &MemorySink,
        pipeline: &PipelineId,
        lanes: u16,
        extent: &str,
        tables: &[&str],
    ) -> Self {
        Self {
            world: world.clone(),
            sink: sink.clone(),
            pipeline: pipeline.clone(),
            router: LaneRouter::new(lanes),
            extent: extent.to_owned(),
            tables: tables.iter().map(|name| (*name).to_owned()).collect(),
            lanes: vec![LaneModel::default(); usize::from(lanes)],
            mirror: BTreeMap::new(),
            seen: BTreeMap::new(),
            meddled: BTreeSet::new(),
            durable: Checkpoint::default(),
            stale: None,
            is_whole: None,
            safeguards: None,
            trace: false,
            moves: false,
            looks: 0,
            consistent_looks: 0,
        }
    }

    /// Call after the source was restored.
    pub fn forget_source(&mut self, new_lineage: bool) {
        self.forget();
        self.durable = self
            .sink
            .record(&self.pipeline)
            .map(|record| record.frontier())
            .unwrap_or_default();
        self.stale = (!new_lineage).then(|| self.generation());
    }

    /// Call after the sink or the source was restored. Forgets what the sink has shown, but not what was durable once:
    /// the source may have been released up to there.
    pub fn forget(&mut self) {
        drop(self.sink.landed());
        self.mirror = self
            .sink
            .rows()
            .into_iter()
            .map(|((table, key), body)| (self.row(&table, &key), body))
            .collect();
        self.seen.clear();
        self.is_whole = None;
        let record = self.sink.record(&self.pipeline);
        for (number, lane) in self.lanes.iter_mut().enumerate() {
            let stands = record
                .as_ref()
                .and_then(|record| record.lanes.get(number))
                .cloned()
                .unwrap_or_default();
            let generation = session_plan::generation(std::slice::from_ref(&stands.checkpoint));
            let pins = std::mem::take(&mut lane.pins);
            let mut passed = pins.get(&generation).cloned().unwrap_or_default();
            passed.merge(&stands.checkpoint);
            let epoch = stands.epoch;
            let number = stands.number;
            let checkpoint = stands.checkpoint;
            *lane = LaneModel {
                epoch,
                number,
                checkpoint,
                passed,
                generation,
                pins,
                ..LaneModel::default()
            };
        }
    }

    /// What each lane has passed. Includes ended partitions that the lane has forgotten.
    pub fn passed(&self) -> Vec<Checkpoint> {
        self.lanes.iter().map(|lane| lane.passed.clone()).collect()
    }

    /// Call after the sink was restored to the moment at which [`Self::passed`] returned this.
    pub fn recall(&mut self, passed: &[Checkpoint]) {
        self.lanes
            .iter_mut()
            .zip(passed)
            .for_each(|(lane, passed)| lane.passed.merge(passed));
    }

    /// Whether the source has dropped a partition that a lane has not read to its end: a gap that no process has found
    /// yet.
    pub fn has_hidden_gap(&self) -> bool {
        let head = self.world.newest();
        self.lanes
            .iter()
            .any(|lane| !is_open_to(&lane.checkpoint, &head))
    }

    /// Call after another writer has changed a row of the sink.
    pub fn write_directly(&mut self, (table, key): (String, Vec<u8>), body: Option<Vec<u8>>) {
        let row = self.row(&table, &key);
        match body {
            Some(body) => drop(self.mirror.insert(row.clone(), body)),
            None => drop(self.mirror.remove(&row)),
        }
        self.meddled.insert(row);
    }

    fn row(&self, table: &str, key: &[u8]) -> RowId {
        let index = self
            .tables
            .iter()
            .position(|name| name == table)
            .expect("the sink has the world's tables");
        (index as u16, key.to_vec())
    }

    /// Whether the oracle considers every lane consistent.
    pub fn is_consistent(&self) -> bool {
        self.lanes.iter().all(|lane| lane.consistent)
    }

    /// The number of the newest generation that any lane has.
    pub fn generation(&self) -> u64 {
        self.lanes
            .iter()
            .map(|lane| lane.generation)
            .max()
            .unwrap_or(0)
    }

    /// The checkpoint that all lanes have passed.
    pub fn frontier(&self) -> Checkpoint {
        Checkpoint::meet(self.lanes.iter().map(|lane| &lane.checkpoint))
    }

    /// Checks everything that happened since the last call.
    pub fn look(&mut self) -> Result<(), String> {
        for landed in self.sink.landed() {
            self.landed(&landed)?;
            if let Some(safeguards) = &self.safeguards {
                safeguards.check_commit(&landed)?;
            }
        }
        self.safeguards
            .iter()
            .try_for_each(SimSafeguards::check_holds)?;
        if !self.is_consistent() {
            self.settle();
        }
        self.released()
    }

    fn landed(&mut self, landed: &AppliedCommit) -> Result<(), String> {
        let number = usize::from(landed.lane);
        self.looks += 1;
        if self.trace {
            tell(landed);
        }
        let lane = &mut self.lanes[number];
        if landed.epoch < lane.epoch {
            return Err(format!(
                "P5: lane {number} took a commit of epoch {} after {}",
                landed.epoch, lane.epoch
            ));
        }
        if landed.number != lane.number + 1 {
            return Err(format!(
                "invariant 2: lane {number} took commit {} after {}",
                landed.number, lane.number
            ));
        }
        lane.epoch = landed.epoch;
        lane.number = landed.number;
        self.checkpoint(number, landed)?;
        for table in &landed.cleared {
            let (cleared, _) = self.row(table, &[]);
            self.mirror.retain(|(table, _), _| *table != cleared);
        }
        for ((table, key), body) in &landed.rows {
            let row = self.row(table, key);
            match body {
                Some(body) => drop(self.mirror.insert(row, body.clone())),
                None => drop(self.mirror.remove(&row)),
            }
        }
        self.settle();
        self.judge(number)
    }

    /// P2, first half: a checkpoint never moves back, except with a new generation.
    fn checkpoint(&mut self, number: usize, landed: &AppliedCommit) -> Result<(), String> {
        let lane = &mut self.lanes[number];
        let generation = session_plan::generation(std::slice::from_ref(&landed.checkpoint));
        if generation < lane.generation {
            return Err(format!(
                "P2: lane {number} went back to generation {generation}"
            ));
        }
        if generation > lane.generation {
            lane.generation = generation;
            lane.passed = before_the_pin(&self.world, &landed.checkpoint);
            lane.pins.insert(generation, lane.passed.clone());
            lane.settling = None;
            lane.consistent = false;
        }
        for (partition, position) in landed.checkpoint.iter() {
            // When a walk has ended, the engine drops the names of its ranges. Another walk may use them again.
            let before = if partition.is_engine() {
                &lane.checkpoint
            } else {
                &lane.passed
            };
            let before = before.get(partition);
            if before > position {
                return Err(format!(
                    "P2: lane {number} went back from {before} to {position} in {partition}"
                ));
            }
            if self.sink.limits().stage && !partition.is_engine() && position.ordinal() > 0 {
                return Err(format!(
                    "P4: lane {number} shows half a transaction: {partition} {position}"
                ));
            }
        }
        lane.passed.merge(&landed.checkpoint);
        if lane.checkpoint != landed.checkpoint {
            self.is_whole = None;
        }
        lane.checkpoint = landed.checkpoint.clone();
        let frontier = Checkpoint::meet(self.lanes.iter().map(|lane| &lane.passed));
        self.durable.merge(&frontier);
        Ok(())
    }

    /// Finds out which lanes are consistent.
    fn settle(&mut self) {
        let checkpoints = || self.lanes.iter().map(|lane| &lane.checkpoint);
        let plan = || {
            session_plan::plan(
                &Vec::from_iter(checkpoints().cloned()),
                &self.extent,
                false,
                false,
            )
        };
        if !*self
            .is_whole
            .get_or_insert_with(|| plan() == SessionPlan::Follow)
        {
            return self.lanes.iter_mut().for_each(|lane| {
                lane.settling = None;
                lane.consistent = false;
            });
        }
        let head = self.world.newest();
        let moves = self.moves;

        let ours = head
            .iter()
            .next()
            .and_then(|(partition, _)| lineage(partition));
        let tails = checkpoints()
            .flat_map(Checkpoint::iter)
            .map(|(partition, _)| partition);
        let foreign = tails
            .filter(|partition| !partition.is_engine())
            .any(|partition| lineage(partition) != ours);
        let stale = foreign || self.stale.is_some_and(|stale| self.generation() <= stale);
        for lane in &mut self.lanes {
            if stale {
                lane.settling = None;
                lane.consistent = false;
                continue;
            }
            let settling = lane.settling.get_or_insert_with(|| head.clone());
            if lane.consistent {
                continue;
            }
            lane.consistent = match moves {
                true => lane
                    .checkpoint
                    .names(&CheckpointMarker::Settled(lane.generation).id()),
                // If the source stops listing a partition before the lane has read its end, that is a gap. The engine
                // may not have noticed it yet.
                false => lane.passed.covers(settling) && is_open_to(&lane.checkpoint, &head),
            };
        }
    }

    /// Checks P2, P3 and P4 for the keys of a lane.
    fn judge(&mut self, number: usize) -> Result<(), String> {
        let lane = &self.lanes[number];
        let resyncs = lane
            .checkpoint
            .names(&FullScanId::Sweep(lane.generation).id());
        self.consistent_looks += u64::from(lane.consistent);
        let mirror = &self.mirror;
        let seen = &mut self.seen;
        let meddled = &mut self.meddled;
        let router = &self.router;
        let tables = &self.tables;
        self.world.history(|history| {
            for (row, versions) in history {
                let table = &tables[usize::from(row.0)];
                let key = &row.1;
                if router.lane(table, key) != number {
                    continue;
                }
                let state = mirror.get(row).map(|body| &body[..]);
                let name = || format!("lane {number}, {table}{}", String::from_utf8_lossy(key));
                let due = due(versions, &lane.passed);
                let shown = |index: isize| {
                    if index < 0 {
                        None
                    } else {
                        versions[index as usize].body.as_deref()
                    }
                };
                if lane.consistent && state == shown(due) {
                    meddled.remove(row);
                }
                if meddled.contains(row) {
                    continue;
                }
                if lane.consistent && state != shown(due) {
                    return Err(format!(
                        "P2/P4: {} is {} at {}, the source had {} there",
                        name(),
                        describe(state),
                        lane.passed,
                        describe(shown(due))
                    ));
                }
                // The first copy is complete. A row may be newer than the checkpoint, but not older. During a resync it
                // may be older, because the walk skips rows that the tail is about to correct.
                let is_newer = |index| moment(shown(index)) == moment(state);
                if lane.settling.is_some()
                    && !resyncs
                    && !(due..versions.len() as isize).any(is_newer)
                {
                    return Err(format!(
                        "P2: {} is {} at {}, older than {}",
                        name(),
                        describe(state),
                        lane.passed,
                        describe(shown(due))
                    ));
                }
                if lane.consistent {
                    seen.entry(row.clone()).or_insert(due);
                }
                let Some(before) = seen.get_mut(row) else {
                    continue;
                };
                // During a resync, a patch may change a row that lacks earlier changes. The row then has the right
                // version but is incomplete until the walk reaches it.
                if self.moves && !lane.consistent {
                    continue;
                }
                let Some(index) =
                    (*before..versions.len() as isize).find(|i| moment(shown(*i)) == moment(state))
                else {
                    return Err(format!("P3: {} went back to {}", name(), describe(state)));
                };
                *before = index;
            }
            Ok(())
        })
    }

    /// P8, and the half of P1 that no repair can restore: the source is never told to forget what is not durable.
    fn released(&self) -> Result<(), String> {
        let Some(released) = self.world.released() else {
            return Ok(());
        };
        if self.durable.covers(&released) {
            return Ok(());
        }
        let mut allowed = self.durable.clone();
        allowed.merge(&self.world.slot_start());
        if allowed.covers(&released) {
            return Ok(());
        }
        Err(format!(
            "P1: the source was released up to {released} while {allowed} was durable"
        ))
    }

    /// Drops damaged rows from the list if they equal the source again, although the engine has not written them.
    pub fn forgive(&mut self) {
        let source = self.world.rows();
        let mirror = &self.mirror;
        let tables = &self.tables;
        self.meddled.retain(|row| {
            source.get(&(tables[usize::from(row.0)].clone(), row.1.clone())) != mirror.get(row)
        });
    }

    /// Whether all lanes have forgotten the closed partitions that the source no longer lists. Also true while a lane
    /// does not know every listed partition, because no lane may forget before that.
    pub fn is_tidy(&self) -> bool {
        let listed = self.world.newest();
        let knows_all = |lane: &LaneModel| {
            listed
                .iter()
                .all(|(partition, _)| lane.checkpoint.names(partition))
        };
        let is_over = |(partition, at): (&PartitionId, &Position)| {
            let ended = !partition.is_engine() && *at == Position::End && !listed.names(partition);
            ended || partition.as_str().starts_with("!over/")
        };
        !self.lanes.iter().all(knows_all)
            || !self
                .lanes
                .iter()
                .any(|lane| lane.checkpoint.iter().any(is_over))
    }

    /// Whether the lanes are consistent and tidy.
    pub fn is_settled(&self) -> bool {
        self.is_consistent() && self.is_tidy()
    }

    /// P1: the sink equals the source.
    pub fn equal(&self) -> Result<(), String> {
        let source = self.world.rows();
        let sink = self.sink.rows();
        let seen = sink
            .iter()
            .map(|((table, key), body)| (self.row(table, key), body));
        if !seen.eq(self.mirror.iter().map(|(row, body)| (row.clone(), body))) {
            return Err(
                "the sink differs from the oracle's mirror: the oracle has missed a commit".into(),
            );
        }
        let keys: BTreeSet<_> = source.keys().chain(sink.keys()).collect();
        for row in keys {
            let is = sink.get(row);
            let due = source.get(row);
            if is != due {
                let key = String::from_utf8_lossy(&row.1);
                let is = describe(is.map(|b| &b[..]));
                let due = describe(due.map(|b| &b[..]));
                return Err(format!(
                    "P1: {}{key} is {is} at the sink and {due} at the source",
                    row.0
                ));
            }
        }
        Ok(())
    }
}

/// The partitions that the source no longer lists and that a lane does not know. They closed before the lane's
/// generation was pinned.
fn before_the_pin(world: &MemoryDatabase, checkpoint: &Checkpoint) -> Checkpoint {
    let listed = world.newest();
    world.history(|history| {
        let all = history.values().flatten().map(|version| &version.partition);
        let gone = all.filter(|partition| !listed.names(partition) && !checkpoint.names(partition));
        gone.map(|partition| (partition.clone(), Position::End))
            .collect()
    })
}

/// Whether the source still lists every partition that a lane has not read to its end.
fn is_open_to(checkpoint: &Checkpoint, head: &Checkpoint) -> bool {
    let left = checkpoint
        .iter()
        .filter(|(partition, at)| !partition.is_engine() && **at != Position::End);
    left.map(|(partition, _)| partition)
        .all(|partition| head.names(partition))
}

/// The index of the newest version at or before a checkpoint; -1 if there is none.
fn due(versions: &[RowVersion], passed: &Checkpoint) -> isize {
    let covered = |version: &RowVersion| *passed.get(&version.partition) >= version.position;
    versions
        .iter()
        .rposition(covered)
        .map_or(-1, |index| index as isize)
}

/// The version of a body.
fn moment(body: Option<&[u8]>) -> Option<u64> {
    body.map(|body| MemoryRowBody::read(body).map_or(u64::MAX, |body| body.version))
}

fn describe(body: Option<&[u8]>) -> String {
    body.map_or_else(
        || "absent".to_owned(),
        |body| match MemoryRowBody::read(body) {
            Ok(body) => format!("v{}", body.version),
            Err(_) => "strange".to_owned(),
        },
    )
}

fn tell(landed: &AppliedCommit) {
    let rows = landed.rows.iter().map(|((table, key), body)| {
        format!(
            "{table}{} {}",
            String::from_utf8_lossy(key),
            describe(body.as_deref())
        )
    });
    eprintln!(
        "  landed lane {} epoch {} number {}{}: cleared {:?}, {}; at {}",
        landed.lane,
        landed.epoch,
        landed.number,
        if landed.late { " late" } else { "" },
        landed.cleared,
        rows.collect::<Vec<_>>().join(", "),
        landed.checkpoint
    );
}

fn lineage(partition: &PartitionId) -> Option<&str> {
    partition
        .as_str()
        .rsplit_once('/')
        .map(|(lineage, _)| lineage)
}
