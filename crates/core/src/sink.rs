//! The contract of a sink, the side into which driftless copies.
//!
//! The sink records the progress of a pipeline as a *pipeline*. A pipeline is divided into *lanes* by a hash of the
//! key. Each lane commits its changes together with its own checkpoint. The sink's record of a lane has an *epoch*,
//! which each claim raises. The owner of an earlier epoch cannot commit any more.

use std::sync::Arc;

use crate::model::{
    ChangeSelection, CheckFinding, LaneClaim, LaneCommit, LaneRecord, PipelineId, PipelineRecord,
    SourceTable,
};
use crate::row_store::RowStore;
use crate::source::BoxedFuture;

/// The limits of one commit in a sink. The engine reads them once for each claim of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitLimits {
    /// Largest number of changes in one commit.
    pub changes: usize,
    /// Largest number of bytes of keys and bodies in one commit.
    pub bytes: usize,
    /// Whether the sink can *stage* changes: write them into an open transaction that is committed later. If so, a
    /// source transaction of any size becomes one commit. If not, the engine splits a large transaction into several
    /// commits. Their positions then have an ordinal, which counts the transaction's changes so far.
    pub stage: bool,
    /// Largest number of commits of one lane that may be in flight at the same time.
    pub in_flight: usize,
}

/// Controls a sink: claims lanes, creates tables and manages the records of pipelines.
pub trait Sink: Send + Sync {
    /// Returns the limits of one commit. Call it after the first claim of a lane, because some sinks learn their limits
    /// from the server during that claim.
    fn limits(&self) -> CommitLimits;

    /// Returns what slows the commits down although they succeed, and what helps, in one sentence. Must not ask a server.
    fn throttling(&self) -> Option<String> {
        None
    }

    /// Gives the sink a store in which it can look up the source's current rows, for example to decide which of two
    /// conflicting rows is outdated. Called before lanes are claimed. Not called if the source is a past state from a
    /// journal, because such a source has no current rows.
    fn attach_source(&self, _source: &Arc<dyn RowStore>) {}

    /// Reads the sink's record of a pipeline, or `None` if there is none. Claims nothing and creates nothing. The record
    /// includes every claim, commit and removal that this sink has confirmed.
    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>>;

    /// Claims one lane for a new owner, in one step: loads the lane's record and raises its epoch, so that the previous
    /// owner can no longer commit. Creates driftless' own tables and the layout's schema if they are missing. On
    /// return, no commit of the previous owner is in flight. Of two claims at once, only one succeeds. The other may
    /// fail as [`crate::error::ErrorKind::Transient`], and learns the reason at its next attempt.
    ///
    /// [`crate::lane_ownership::LaneTakeover`] decides what the claim changes. If the copied data is gone but the
    /// checkpoints remain, the sink adds [`crate::model::CheckpointMarker::Replaced`] to the checkpoint of each lane.
    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)>;

    /// Sends a keepalive, which shows that a lane's owner is alive while it commits nothing. Has an effect only if
    /// `epoch` is the lane's current epoch. A keepalive must not wait for, or delay, any call of `stage`, `commit` or
    /// `claim`. The future may be dropped at any time.
    ///
    /// The engine ignores the result, because only commits check who owns a lane. A sink may ignore keepalives if the
    /// owner's open transaction blocks every claim.
    fn keepalive<'a>(
        &'a self,
        _pipeline: &'a PipelineId,
        _lane: u16,
        _epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Creates the tables that must exist before the first change, as the source describes them. Idempotent. `load` is
    /// true if the first copy comes next. The sink may then postpone keys and indexes until [`Sink::settle`], if they
    /// are faster to build after the copy.
    fn prepare<'a>(&'a self, _tables: &'a [Arc<SourceTable>], _load: bool) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Like [`Sink::prepare`], for some tables of a running pipeline that are resynced next. So a new column needs no
    /// values. Fails, with the remedy, unless all of them then take the source's rows.
    fn refit<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.prepare(tables, false)
    }

    /// Looks for problems that would later make [`Sink::claim`], [`Sink::prepare`] or a write fail. Called before the
    /// copy begins. Runs the same checks as `claim` and `prepare`, and changes nothing.
    fn preflight<'a>(
        &'a self,
        _claim: &'a LaneClaim,
        _tables: &'a [Arc<SourceTable>],
        _load: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the names of the tables in which copied data is missing. That happens if an operator has dropped a
    /// table, or has added a column that lacks the source's values. Changes nothing.
    ///
    /// A sink that creates its tables in [`Sink::claim`] reports such a loss with
    /// [`crate::model::CheckpointMarker::Replaced`] instead.
    fn lost<'a>(&'a self, _tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Builds the keys, indexes and constraints that [`Sink::prepare`] left for later. Idempotent. Called twice: after
    /// the first copy but before the first change of the tail, and again when the sink is consistent. Rows that were
    /// copied at different times may violate a unique index. The sink then builds that index in the second call.
    fn settle<'a>(&'a self, _tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Removes the sink's record of a pipeline that has ended for good. The data stays. Harmless if the pipeline is
    /// unknown. With the last record, the sink also removes driftless' own tables, unless that could harm another
    /// pipeline that is just starting.
    ///
    /// `seen` is the record that the caller has read. If any lane was claimed since then, nothing is removed and the
    /// error is [`crate::error::ErrorKind::Fenced`]. This check and the removal are one step.
    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()>;
}

/// Writes the data of one lane to a sink. There is no other way to write data to a sink.
pub trait SinkWriter: Send {
    /// Adds changes to the open transaction. They stay invisible until the next `commit`. If the connection is lost
    /// before that, all staged changes are gone, and the next call fails with [`crate::error::ErrorKind::StageLost`].
    /// Called only if [`CommitLimits::stage`] is set.
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()>;

    /// Makes three things durable in one step, all or nothing: the staged changes, the commit's own changes, and its
    /// checkpoint `upto`.
    ///
    /// [`crate::lane_ownership::CommitSequenceState`] compares the commit with the lane's record. The record has the
    /// number of the last applied commit, and an epoch:
    ///
    /// - The record is at `number - 1`, under this writer's epoch: the sink applies the commit.
    /// - The record is at `number` or beyond, under this writer's epoch: an earlier attempt was applied, and perhaps
    ///   later commits whose answers were lost. The result is success.
    /// - The record has another epoch: the error is [`crate::error::ErrorKind::Fenced`].
    /// - The record is lower than `number - 1`, or beyond every number that this writer was ever given: the error is
    ///   [`crate::error::ErrorKind::Bug`].
    ///
    /// Commits are applied in the order of the calls. The future outlives the borrow and may be awaited later, so up to
    /// [`CommitLimits::in_flight`] commits may be in flight. After [`crate::error::ErrorKind::Transient`] the caller
    /// sends that commit and all later ones again, unchanged. The writer reconnects by itself, under the same epoch.
    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()>;
}
