//! A memory sink: its rows, its records of pipelines, and the calls that change them.
//!
//! The sink applies a commit under its only lock, so data and checkpoint change in one step. On request, it records
//! each such commit as [`AppliedCommit`], so that a test can rebuild every state that a reader could have seen.
//!
//! Commits with the outcome [`CallOutcome::Late`] are delayed until the test calls [`MemorySink::land_late`]. By then the
//! writer may have sent the same commit again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::lane_ownership::{CommitSequenceState, LaneTakeover, refuse_if_claimed};
use driftless_core::model::{
    ChangeOp, ChangeSelection, Checkpoint, LaneClaim, LaneRecord, PipelineId, PipelineRecord,
    SourceTable,
};
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;

use crate::memory::MemoryRowBody;
use crate::memory::faults::{CallOutcome, FaultInjector, FaultPlan, FaultPoint, lock, pass};
use crate::memory::writer::{MemoryConnection, MemoryWriter, UnansweredCommit};

/// The rows of a sink: bodies by table name and key.
pub type SinkRows = BTreeMap<(String, Vec<u8>), Vec<u8>>;

/// The rows that a commit wrote, by table name and key. `None`: the commit removed the row.
pub type WrittenRows = Vec<((String, Vec<u8>), Option<Vec<u8>>)>;

/// A commit that the sink has applied.
#[derive(Clone, Debug)]
pub struct AppliedCommit {
    /// The pipeline of the commit.
    pub pipeline: PipelineId,
    /// The lane of the commit.
    pub lane: u16,
    /// The epoch of the writer that sent the commit.
    pub epoch: u64,
    /// The number of the commit.
    pub number: u64,
    /// The lane's checkpoint after the commit.
    pub checkpoint: Checkpoint,
    /// Names of the tables that the commit cleared.
    pub cleared: Vec<String>,
    /// The rows that the commit wrote or removed. If the commit also cleared tables, it did that first.
    pub rows: WrittenRows,
    /// Whether the commit came late ([`CallOutcome::Late`]): its writer had already got an error, or was dropped.
    pub late: bool,
}

/// The part of a sink that a backup contains.
#[derive(Clone, Default)]
struct MemorySinkData {
    rows: SinkRows,
    pipelines: BTreeMap<PipelineId, PipelineRecord>,
    tables: Vec<Arc<SourceTable>>,
}

pub(super) struct MemorySinkState {
    data: MemorySinkData,
    pub(super) limits: CommitLimits,
    pub(super) connections: BTreeMap<u64, MemoryConnection>,
    next_connection: u64,
    pub(super) delayed: Vec<UnansweredCommit>,
    landed: Option<Vec<AppliedCommit>>,
    refused: u64,
    /// The size in bytes at which a scan ends a batch.
    pub(super) page_bytes: usize,
    pub(super) faults: FaultInjector,
}

/// A sink in memory. Tests can break its connections, delay its commits and restore its backups. Cheap to clone; clones
/// share their state.
#[derive(Clone)]
pub struct MemorySink {
    pub(super) state: Arc<Mutex<MemorySinkState>>,
}

/// A backup of a sink.
#[derive(Clone)]
pub struct SinkBackup(MemorySinkData);

impl MemorySink {
    /// Creates an empty sink.
    pub fn new(limits: CommitLimits) -> Self {
        let state = MemorySinkState {
            data: MemorySinkData::default(),
            limits,
            connections: BTreeMap::new(),
            next_connection: 0,
            delayed: Vec::new(),
            landed: None,
            refused: 0,
            page_bytes: usize::MAX,
            faults: FaultInjector::default(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Makes the sink record each commit that it applies, for [`MemorySink::landed`].
    #[must_use]
    pub fn recording(self) -> Self {
        self.lock().landed = Some(vec![]);
        self
    }

    /// Makes scans end a batch at `bytes` bytes, so that a table takes several batches.
    #[must_use]
    pub fn with_page_bytes(self, bytes: usize) -> Self {
        self.lock().page_bytes = bytes;
        self
    }

    /// Sets the plan that decides what goes wrong at each call.
    pub fn plan(&self, plan: impl FaultPlan + 'static) {
        self.lock().faults.plan = Box::new(plan);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, MemorySinkState> {
        lock(&self.state)
    }

    /// Returns the commits that the sink has applied since the last call. Empty without [`MemorySink::recording`].
    pub fn landed(&self) -> Vec<AppliedCommit> {
        self.lock()
            .landed
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Returns the number of delayed commits that wait for [`MemorySink::land_late`].
    pub fn late(&self) -> usize {
        self.lock().delayed.len()
    }

    /// Delivers the delayed commit at index `pick`, modulo the number of delayed commits. The sink applies the commit
    /// if the lane's record allows that. No writer gets an answer.
    pub fn land_late(&self, pick: usize) {
        let mut state = self.lock();
        if let Some(pick) = pick.checked_rem(state.delayed.len()) {
            let sent = state.delayed.remove(pick);
            state.refused += u64::from(state.land(&sent, true).is_err());
            state.faults.changed();
        }
    }

    /// Returns how many late commits the sink has refused.
    pub fn refused(&self) -> u64 {
        self.lock().refused
    }

    /// Releases all calls that `CallOutcome::Hold` blocks.
    pub fn release_held(&self) {
        self.lock().faults.release_held();
    }

    /// Breaks all connections. The sink loses all staged changes, and does not apply unanswered commits.
    pub fn disconnect(&self) {
        let mut state = self.lock();
        let all: Vec<_> = state.connections.keys().copied().collect();
        all.into_iter().for_each(|id| state.lose(id));
    }

    /// Returns a backup of the sink.
    pub fn backup(&self) -> SinkBackup {
        SinkBackup(self.lock().data.clone())
    }

    /// Restores a backup, breaks all connections and drops delayed commits, as when a server is replaced.
    pub fn restore(&self, backup: &SinkBackup) {
        self.disconnect();
        let mut state = self.lock();
        state.delayed.clear();
        state.data = backup.0.clone();
    }

    /// Writes a row, or removes it if `body` is `None`, as another program would do it.
    pub fn write_directly(&self, table: &str, key: &[u8], body: Option<&[u8]>) {
        let row = (table.to_owned(), key.to_vec());
        let rows = &mut self.lock().data.rows;
        match body {
            Some(body) => drop(rows.insert(row, body.to_vec())),
            None => drop(rows.remove(&row)),
        }
    }

    /// Returns all rows, by table name and key.
    pub fn rows(&self) -> SinkRows {
        self.lock().data.rows.clone()
    }

    /// Returns the record of a pipeline. Unlike `Sink::inspect`, it does not ask the plan, so it never fails.
    pub fn record(&self, pipeline: &PipelineId) -> Option<PipelineRecord> {
        self.lock().data.pipelines.get(pipeline).cloned()
    }

    pub(super) fn with_data<T>(&self, look: impl FnOnce(&SinkRows, &[Arc<SourceTable>]) -> T) -> T {
        let state = self.lock();
        look(&state.data.rows, &state.data.tables)
    }
}

impl MemorySinkState {
    pub(super) fn connect(&mut self) -> u64 {
        self.next_connection += 1;
        self.connections
            .insert(self.next_connection, MemoryConnection::default());
        self.next_connection
    }

    /// Applies a commit if the lane's record allows it. `late` is set for a delayed commit.
    pub(super) fn land(&mut self, sent: &UnansweredCommit, late: bool) -> Result<()> {
        let commit = &sent.commit;
        let attempt = || {
            format!(
                "apply commit {} of lane {} of pipeline {}",
                commit.number, sent.lane, sent.pipeline
            )
        };
        let record = self
            .data
            .pipelines
            .get(&sent.pipeline)
            .and_then(|pipeline| pipeline.lanes.get(usize::from(sent.lane)));
        let record = record.filter(|lane| lane.epoch == sent.epoch);
        let fenced = || Error::fenced("another process has claimed the lane").during(attempt());
        let record = record.ok_or_else(fenced)?;
        // `sent.highest_sent` is out of date for a delayed commit: its writer may have sent more commits since.
        let highest_sent = if late {
            record.number
        } else {
            sent.highest_sent
        };
        match CommitSequenceState::of(record.number, commit.number, highest_sent) {
            Ok(CommitSequenceState::Landed) => return Ok(()),
            _ if sent.lacks_stage => {
                return Err(
                    Error::new(ErrorKind::StageLost, "the staged changes are gone")
                        .during(attempt()),
                );
            }
            other => drop(other.map_err(|error| error.during(attempt()))?),
        }
        let all: Vec<&ChangeSelection> = sent
            .staged
            .iter()
            .map(|staged| &**staged)
            .chain([&commit.changes])
            .collect();
        // A patch fails if its row is missing, and then no part of the commit may be visible. So a commit with patches
        // works on a copy.
        let patched = all
            .iter()
            .any(|changes| changes.iter().any(|row| row.op == ChangeOp::Patch));
        let mut rows = patched.then(|| self.data.rows.clone());
        let mut cleared = vec![];
        let mut written = vec![];
        let target = rows.as_mut().unwrap_or(&mut self.data.rows);
        for changes in all {
            apply(target, changes, &mut cleared, &mut written)?;
        }
        if let Some(rows) = rows {
            self.data.rows = rows;
        }
        let pipeline = self
            .data
            .pipelines
            .get_mut(&sent.pipeline)
            .expect("the record was found above");
        let lane = &mut pipeline.lanes[usize::from(sent.lane)];
        lane.number = commit.number;
        lane.checkpoint
            .retain(|partition| !commit.forget.contains(partition));
        for (partition, position) in commit.upto.iter() {
            lane.checkpoint.retain(|known| known != partition);
            lane.checkpoint.advance(partition, position);
        }
        if let Some(landed) = &mut self.landed {
            let pipeline = sent.pipeline.clone();
            let checkpoint = lane.checkpoint.clone();
            let lane = sent.lane;
            let epoch = sent.epoch;
            let number = commit.number;
            landed.push(AppliedCommit {
                pipeline,
                lane,
                epoch,
                number,
                checkpoint,
                cleared,
                rows: written,
                late,
            });
        }
        Ok(())
    }

    fn claim(&mut self, claim: &LaneClaim) -> Result<LaneRecord> {
        let LaneTakeover { record, lane, .. } =
            LaneTakeover::of(claim, "", self.data.pipelines.get(&claim.pipeline), false)?;
        self.data.pipelines.insert(claim.pipeline.clone(), record);
        Ok(lane)
    }

    fn keepalive(&mut self, pipeline: &PipelineId, lane: u16, epoch: u64) {
        let record = self.data.pipelines.get_mut(pipeline);
        let lane = record.and_then(|record| record.lanes.get_mut(usize::from(lane)));
        if let Some(lane) = lane.filter(|lane| lane.epoch == epoch) {
            lane.keepalive += 1;
        }
    }
}

/// Applies `changes` to `rows`. First clears tables, then completes each patch from its old row, then deletes rows, and
/// last writes the puts and patches. Records the cleared tables in `cleared`, and the rows in `written`.
fn apply(
    rows: &mut SinkRows,
    changes: &ChangeSelection,
    cleared: &mut Vec<String>,
    written: &mut WrittenRows,
) -> Result<()> {
    for row in changes.iter().filter(|row| row.op == ChangeOp::Clear) {
        rows.retain(|(table, _), _| *table != row.table.name);
        written.retain(|((table, _), _)| *table != row.table.name);
        cleared.push(row.table.name.clone());
    }
    let mut filled = vec![];
    for row in changes.iter().filter(|row| row.op == ChangeOp::Patch) {
        let older = rows.get(&(row.table.name.clone(), row.from.unwrap_or(row.key).to_vec()));
        let older = older
            .ok_or_else(|| Error::corrupt("cannot commit to a memory sink: a patch has no row"))?;
        let body = MemoryRowBody::read(row.body)?
            .filled(MemoryRowBody::read(older)?)
            .bytes();
        filled.push(((row.table.name.clone(), row.key.to_vec()), body));
    }
    for row in changes.iter().filter(|row| row.op == ChangeOp::Delete) {
        let at = (row.table.name.clone(), row.key.to_vec());
        rows.remove(&at);
        written.push((at, None));
    }
    let whole = changes.iter().filter(|row| row.op == ChangeOp::Put);
    let whole = whole.map(|row| {
        (
            (row.table.name.clone(), row.key.to_vec()),
            row.body.to_vec(),
        )
    });
    for (at, body) in whole.chain(filled) {
        rows.insert(at.clone(), body.clone());
        written.push((at, Some(body)));
    }
    Ok(())
}

impl Sink for MemorySink {
    fn limits(&self) -> CommitLimits {
        self.lock().limits
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async move {
            pass(&self.state, |state| &mut state.faults, FaultPoint::Inspect).await?;
            Ok(self.record(pipeline))
        })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(async move {
            let mut call = self.lock().faults.begin(FaultPoint::Claim);
            std::future::poll_fn(|cx| call.poll(&mut self.lock().faults, cx)).await;
            if call.outcome == CallOutcome::AnswerLost {
                // The claim takes effect, but the caller gets an error.
                self.lock().claim(claim)?;
            }
            call.refused("claim a lane of a memory sink")?;
            let record = self.lock().claim(claim)?;
            let writer = MemoryWriter::new(self.clone(), claim, &record);
            Ok((record, Box::new(writer) as Box<dyn SinkWriter>))
        })
    }

    fn keepalive<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        lane: u16,
        epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let mut call = self.lock().faults.begin(FaultPoint::Keepalive);
            std::future::poll_fn(|cx| call.poll(&mut self.lock().faults, cx)).await;
            if !matches!(call.outcome, CallOutcome::Reject | CallOutcome::Late) {
                self.lock().keepalive(pipeline, lane, epoch);
            }
            call.refused("send a keepalive to a memory sink")
        })
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let pipelines = &mut self.lock().data.pipelines;
            if let Some(known) = pipelines.get(pipeline) {
                refuse_if_claimed(pipeline, seen, known)?;
                pipelines.remove(pipeline);
            }
            Ok(())
        })
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], _load: bool) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let known = &mut self.lock().data.tables;
            for table in tables {
                known.retain(|old| old.name != table.name);
                known.push(Arc::clone(table));
            }
            Ok(())
        })
    }
}
