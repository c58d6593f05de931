//! The commit protocol of one lane: which commit lands, and what a failure means.
//!
//! Invariants: a commit is one transaction. The transaction first raises the lane's commit number from `n - 1` to `n`,
//! if the epoch is unchanged. So a commit that is sent twice changes the data only once. After a lost connection, the
//! lane ends its old session and reads its record again before it sends anything. Staged changes exist only in the open
//! transaction.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::lane_ownership::CommitSequenceState;
use driftless_core::model::CheckpointMarker::{self, Settled, Stale, Walk};
use driftless_core::model::{
    ChangeSelection, Checkpoint, DataLayout, FullScanId, LaneClaim, LaneCommit, LaneRecord,
};

use super::apply_changes::RowWriteMethod;
use super::changes_by_table::ChangesByTable;
use super::column_mapping_cache::ColumnMappingCache;
use super::row_sender::RowSender;
use super::statement_pipeline::{
    SentTransaction, StatementPipeline, StatementPurpose, TransactionFailure,
};
use super::{owner_fencing, statement_builder};
use crate::column_arrays::{BufferPool, EncodedParameter};
use crate::destination::DestinationDatabase;
use crate::destination::destination_session::{DestinationSession, unsigned};
use crate::destination::destination_table::refuse_unlogged;
use crate::destination::lock_waits::LockWaitTimer;
use crate::errors::translate;
use crate::raw::extend_types;
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::session::TypedQueries;

/// Whether a transaction is open with staged changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StagedTransactionState {
    Nothing,
    Open,
    /// The connection was lost, or it is unknown whether the commit landed.
    Lost,
}

/// One lane of a pipeline, under the epoch of one claim.
pub(crate) struct PostgresLaneWriter {
    /// The destination.
    pub destination: Arc<DestinationDatabase>,
    follower: Arc<SchemaCopyingDestination>,
    /// Name of the pipeline.
    pub pipeline: String,
    lane: i32,
    epoch: i64,
    /// Whether the destination's tables may hold rows that the pipeline did not write.
    foreign: bool,
    session: Option<DestinationSession>,
    bindings: ColumnMappingCache,
    generation: u64,
    buffers: BufferPool,
    number: u64,
    /// The highest commit number that the engine has passed to this lane.
    highest: u64,
    /// The engine's entries that say in which state the copy is: see [`PostgresLaneWriter::is_unsettled`].
    entries: Checkpoint,
    staged: StagedTransactionState,
}

impl PostgresLaneWriter {
    /// Creates the lane that `session` has claimed, in the state that `record` describes.
    pub(crate) fn new(
        follower: &Arc<SchemaCopyingDestination>,
        claim: &LaneClaim,
        foreign: bool,
        session: DestinationSession,
        record: &LaneRecord,
    ) -> Self {
        Self {
            destination: Arc::clone(&follower.destination),
            follower: Arc::clone(follower),
            pipeline: claim.pipeline.as_str().to_owned(),
            lane: i32::from(claim.lane),
            epoch: record.epoch.cast_signed(),
            foreign,
            session: Some(session),
            bindings: ColumnMappingCache::default(),
            generation: follower.destination.generation(),
            buffers: BufferPool::default(),
            number: record.number,
            highest: record.number,
            entries: record.checkpoint.clone(),
            staged: StagedTransactionState::Nothing,
        }
    }

    /// Looks up Teleport's table while the lane is still idle, so that the first change does not wait for that.
    pub(crate) async fn warm_up(&mut self) {
        if let (Some(session), DataLayout::Cluster) = (&self.session, self.destination.layout) {
            // The first commit would try again, and report the error.
            drop(self.bindings.target(session, &session.schema, "kv").await);
        }
    }

    /// Commits changes together with their checkpoint: see [`driftless_core::sink::SinkWriter::commit`].
    pub(crate) async fn commit(&mut self, commit: &LaneCommit) -> Result<()> {
        self.record_commit(commit);
        self.ready().await?;
        // Compare the commit numbers first. If the commit has already landed, it does not matter that the staged
        // changes are lost.
        match self.commit_state(commit.number) {
            Ok(CommitSequenceState::Landed) => {
                self.staged = StagedTransactionState::Nothing;
                return Ok(());
            }
            _ if self.staged == StagedTransactionState::Lost => return Err(self.stage_lost()),
            other => drop(other?),
        }
        match self.staged {
            StagedTransactionState::Open => self.finish(commit).await,
            _ => self.commit_whole(commit).await,
        }
    }

    /// Updates `highest` and `entries` from a commit that the lane is about to write.
    fn record_commit(&mut self, commit: &LaneCommit) {
        self.highest = self.highest.max(commit.number);
        self.entries
            .retain(|partition| !commit.forget.contains(partition));
        self.entries.merge(&commit.upto);
        self.entries.retain(|partition| {
            matches!(
                CheckpointMarker::of(partition),
                Some(Settled(_) | Stale(_) | Walk(FullScanId::Clone(_)))
            )
        });
    }

    /// Whether rows of `tables` may be outdated, because the copy or one of these tables is not consistent yet.
    fn is_unsettled(&self, tables: &[String]) -> bool {
        !self
            .entries
            .entries()
            .any(|(entry, _)| matches!(entry, Settled(_)))
            || tables
                .iter()
                .any(|table| self.entries.names(&Stale(table).id()))
    }

    fn commit_state(&self, number: u64) -> Result<CommitSequenceState> {
        let state = CommitSequenceState::of(self.number, number, self.highest);
        let attempt = || {
            format!(
                "apply commit {number} on lane {} of pipeline {}",
                self.lane, self.pipeline
            )
        };
        state.map_err(|error| error.during(attempt()))
    }

    /// Adds changes to the open transaction: see [`driftless_core::sink::SinkWriter::stage`].
    pub(crate) async fn stage(&mut self, changes: &ChangeSelection) -> Result<()> {
        self.ready().await?;
        if self.staged == StagedTransactionState::Lost {
            return Err(self.stage_lost());
        }
        if self.staged == StagedTransactionState::Nothing {
            self.open_stage().await?;
        }
        self.apply_staged(changes).await
    }

    /// Reconnects if the session is gone. Clears the cached table definitions if driftless has changed tables.
    async fn ready(&mut self) -> Result<()> {
        if self
            .session
            .as_ref()
            .is_none_or(|session| session.client.is_closed())
        {
            if self.staged == StagedTransactionState::Open {
                self.staged = StagedTransactionState::Lost;
            }
            self.session = None;
            self.destination.endpoint.close_idle();
            let session = DestinationSession::open(&self.destination).await?;
            // A crash of the server empties unlogged tables.
            refuse_unlogged(&session, &self.destination).await?;
            self.number = owner_fencing::rejoin(
                &session.client,
                &self.pipeline,
                self.lane,
                self.epoch,
                self.number,
            )
            .await?;
            self.bindings = ColumnMappingCache::default();
            self.session = Some(session);
        }
        let generation = self.destination.generation();
        if self.generation != generation {
            self.generation = generation;
            self.bindings = ColumnMappingCache::default();
            if let Some(session) = &mut self.session {
                session.forget_statements();
            }
        }
        Ok(())
    }

    fn stage_lost(&mut self) -> Error {
        self.staged = StagedTransactionState::Nothing;
        let attempt = format!("write to lane {} of pipeline {}", self.lane, self.pipeline);
        Error::new(
            ErrorKind::StageLost,
            "the open transaction was lost with its connection",
        )
        .during(attempt)
    }

    async fn commit_whole(&mut self, commit: &LaneCommit) -> Result<()> {
        let mut way = RowWriteMethod::Direct;
        loop {
            let next = match self.attempt(&commit.changes, Some(commit), way).await {
                Ok(()) => {
                    self.number = commit.number;
                    return Ok(());
                }
                Err(failure) => self.another_way(&commit.changes, way, failure).await,
            };
            if matches!(next, Err(TransactionFailure::Lost(_))) {
                self.session = None;
            } else {
                self.command("rollback").await?;
            }
            match next {
                Ok(next) => way = next,
                Err(TransactionFailure::Stale) => {
                    return self.check_refused_commit(commit.number).await;
                }
                Err(failure) => return Err(failure.into_error()),
            }
            self.ready().await?;
        }
    }

    async fn open_stage(&mut self) -> Result<()> {
        let parameters = self.identity();
        let mut sender = self.sender()?;
        sender.control("begin").await;
        let opened = match sender
            .execute(
                statement_builder::OWNED,
                parameters,
                StatementPurpose::Advance,
            )
            .await
        {
            Ok(()) => sender.pipeline.drain().await,
            Err(failure) => Err(failure),
        };
        match opened {
            Ok(()) => self.staged = StagedTransactionState::Open,
            Err(TransactionFailure::Stale) => {
                return Err(owner_fencing::fenced(&self.pipeline, self.lane));
            }
            Err(failure) => {
                self.session = None;
                return Err(failure.into_error());
            }
        }
        Ok(())
    }

    /// Applies changes in the open transaction.
    async fn apply_staged(&mut self, changes: &ChangeSelection) -> Result<()> {
        let mut way = RowWriteMethod::Direct;
        let mut wait = LockWaitTimer::begin();
        loop {
            let next = match self.attempt(changes, None, way).await {
                Ok(()) => return Ok(()),
                // Retry: an error would lose the staged changes, and the source would have to send them all again.
                Err(TransactionFailure::Locked(error, _)) => {
                    wait.pause(&error).await;
                    Ok(way)
                }
                Err(failure) => self.another_way(changes, way, failure).await,
            };
            let failure = match next {
                Ok(next) => {
                    way = next;
                    if let Err(error) = self.command("rollback to driftless").await {
                        self.session = None;
                        tracing::debug!(%error, "the open transaction is lost");
                        return Err(self.stage_lost());
                    }
                    continue;
                }
                Err(failure) => failure.into_error(),
            };
            // After any other error the transaction is useless.
            self.session = None;
            self.staged = StagedTransactionState::Nothing;
            return Err(if failure.kind() == ErrorKind::Transient {
                self.stage_lost().because(failure)
            } else {
                failure
            });
        }
    }

    /// Commits the open transaction.
    async fn finish(&mut self, commit: &LaneCommit) -> Result<()> {
        if !commit.changes.is_empty() {
            self.apply_staged(&commit.changes).await?;
        }
        let parameters = self.advance(commit)?;
        let mut sender = self.sender()?;
        let ended = match sender
            .execute(
                statement_builder::ADVANCE,
                parameters,
                StatementPurpose::Advance,
            )
            .await
        {
            Ok(()) => {
                sender.control("commit").await;
                sender.pipeline.drain().await
            }
            Err(failure) => Err(failure),
        };
        match ended {
            Ok(()) => {
                self.number = commit.number;
                self.staged = StagedTransactionState::Nothing;
                Ok(())
            }
            Err(TransactionFailure::Stale) => {
                self.staged = StagedTransactionState::Nothing;
                self.command("rollback").await?;
                self.check_refused_commit(commit.number).await
            }
            Err(failure) => {
                // Whether the commit landed is unknown until the record is read back.
                self.session = None;
                self.staged = StagedTransactionState::Lost;
                self.ready()
                    .await
                    .map_err(|error| error.about(failure.into_error()))?;
                match self.commit_state(commit.number)? {
                    CommitSequenceState::Landed => {
                        self.staged = StagedTransactionState::Nothing;
                        Ok(())
                    }
                    CommitSequenceState::Next => Err(self.stage_lost()),
                }
            }
        }
    }

    /// Sends changes like [`PostgresLaneWriter::send`], and waits for the answers.
    async fn attempt(
        &mut self,
        changes: &ChangeSelection,
        whole: Option<&LaneCommit>,
        way: RowWriteMethod,
    ) -> Result<(), TransactionFailure> {
        let sent = self.send(changes, whole, way).await?;
        let out_of_sync = sent.out_of_sync;
        let result = match sent.answer().await {
            Err(failure) => Err(failure.explained(changes, &self.destination).await),
            landed => landed,
        };
        if out_of_sync {
            // The driver can no longer match its answers to requests, so the session ends, whatever the error was.
            self.session = None;
        }
        result
    }

    /// Sends the statements that write `changes`, and does not wait for the answers. If `whole` is given, sends that
    /// commit's complete transaction, from BEGIN to COMMIT. Otherwise the statements join the open transaction.
    async fn send(
        &mut self,
        changes: &ChangeSelection,
        whole: Option<&LaneCommit>,
        way: RowWriteMethod,
    ) -> Result<SentTransaction> {
        let advance = whole.map(|commit| self.advance(commit)).transpose()?;
        let follower = Arc::clone(&self.follower);
        let mut sender = self.sender()?;
        let widened = sender.bindings.widened;
        if whole.is_none() {
            sender.control("savepoint driftless").await;
        }
        let mut sorted = Box::pin(ChangesByTable::new(
            changes,
            sender.session,
            &follower,
            sender.bindings,
        ))
        .await?;
        if whole.is_some() {
            sender.control("begin").await;
        } else if sender.bindings.widened != widened {
            // A column was just added. Move the savepoint, so that the column stays if these rows are rolled back and
            // retried.
            sender
                .control("release driftless; savepoint driftless")
                .await;
        }
        let mut applied = match advance {
            Some(parameters) => {
                sender
                    .execute(
                        statement_builder::ADVANCE,
                        parameters,
                        StatementPurpose::Advance,
                    )
                    .await
            }
            None => Ok(()),
        };
        if applied.is_ok() {
            applied =
                Box::pin(sender.apply(&mut sorted, way, whole.is_some_and(copies_only))).await;
        }
        if applied.is_ok() {
            sender
                .control(if whole.is_some() {
                    "commit"
                } else {
                    "release driftless"
                })
                .await;
        }
        let RowSender {
            pipeline,
            out_of_sync,
            ..
        } = sender;
        Ok(SentTransaction {
            pipeline,
            applied,
            out_of_sync,
        })
    }

    /// Sends a commit while `before` earlier commits are still unanswered. Returns `None` if this commit must wait for
    /// their answers. If an earlier commit fails, this commit changes nothing: a commit applies only if the lane's
    /// record holds the previous commit number.
    ///
    /// # Errors
    /// As [`PostgresLaneWriter::commit`]. The transaction that was begun may still be open.
    pub(crate) async fn send_pipelined(
        &mut self,
        commit: &LaneCommit,
        before: usize,
    ) -> Result<Option<SentTransaction>> {
        if before == 0 {
            self.ready().await?;
        }
        let follows = commit.number.checked_sub(self.number) == Some(before as u64 + 1);
        let usable = self
            .session
            .as_ref()
            .is_some_and(|session| !session.client.is_closed());
        let is_current = self.generation == self.destination.generation();
        if !(follows && usable && is_current && self.staged == StagedTransactionState::Nothing) {
            return Ok(None);
        }
        self.record_commit(commit);
        self.send(&commit.changes, Some(commit), RowWriteMethod::Direct)
            .await
            .map(Some)
    }

    /// Records that `commit`, which [`PostgresLaneWriter::send_pipelined`] has sent, has landed.
    pub(crate) fn landed(&mut self, commit: &LaneCommit) {
        self.number = commit.number;
    }

    /// Rolls back after a commit from [`PostgresLaneWriter::send_pipelined`] has failed. At this point, all later
    /// commits have failed too, and their answers were read. Afterwards the session has no open transaction, or is
    /// closed.
    pub(crate) async fn clean_up(&mut self, out_of_sync: bool) {
        if out_of_sync {
            self.session = None;
        }
        if let Err(error) = self.command("rollback").await {
            tracing::debug!(%error, "could not roll back a failed commit; closed the session");
        }
    }

    /// Returns the way in which to write the changes again after `failure`.
    ///
    /// # Errors
    /// `failure`, if no other way is left.
    async fn another_way(
        &mut self,
        changes: &ChangeSelection,
        way: RowWriteMethod,
        failure: TransactionFailure,
    ) -> Result<RowWriteMethod, TransactionFailure> {
        match failure {
            TransactionFailure::Conflict(ref error) => {
                self.way_after_conflict(way, error.tables()).ok_or(failure)
            }
            TransactionFailure::InvalidValue(_) => {
                let added = extend_types::add_missing(&self.destination, changes)
                    .await
                    .map_err(TransactionFailure::Other)?;
                if added { Ok(way) } else { Err(failure) }
            }
            // The next session begins by creating the missing partition.
            TransactionFailure::Other(error)
                if self.follower.schema().is_some() && crate::errors::lacks_partition(&error) =>
            {
                Err(TransactionFailure::Other(Error::new(
                    ErrorKind::StageLost,
                    error.to_string(),
                )))
            }
            failure => Err(failure),
        }
    }

    /// Returns the way to try after `way` met a conflict with a unique constraint; `None` if no way is left.
    fn way_after_conflict(
        &mut self,
        way: RowWriteMethod,
        tables: &[String],
    ) -> Option<RowWriteMethod> {
        let copied = self.bindings.record_collision();
        match way {
            RowWriteMethod::Direct if copied => Some(RowWriteMethod::Upsert),
            RowWriteMethod::Direct | RowWriteMethod::Upsert => Some(RowWriteMethod::Replace),
            // driftless may remove an existing row only if it wrote all rows itself. It may do so only until the copy
            // is consistent. After that, such a conflict means that the source has dropped the constraint.
            RowWriteMethod::Replace
                if !self.foreign
                    && self.is_unsettled(tables)
                    && self.destination.layout == DataLayout::Raw =>
            {
                Some(RowWriteMethod::MakeRoom)
            }
            RowWriteMethod::Replace | RowWriteMethod::MakeRoom => None,
        }
    }

    fn sender(&mut self) -> Result<RowSender<'_>> {
        let closed = || Error::transient("cannot write to the destination: no session is open");
        let session = self.session.as_mut().ok_or_else(closed)?;
        self.bindings.copied_into.clear();
        Ok(RowSender {
            session,
            bindings: &mut self.bindings,
            pipeline: StatementPipeline::default(),
            buffers: self.buffers.clone(),
            source: self.destination.source(),
            follows_changes: !self
                .entries
                .entries()
                .any(|(entry, _)| matches!(entry, Walk(FullScanId::Clone(_)))),
            out_of_sync: false,
        })
    }

    async fn command(&mut self, text: &str) -> Result<()> {
        let Some(session) = &self.session else {
            return Ok(());
        };
        let done = session.client.batch_execute(text).await;
        done.map_err(|error| {
            self.session = None;
            translate(&error, "write to the destination")
        })
    }

    fn identity(&self) -> Vec<EncodedParameter> {
        let buffers = &self.buffers;
        vec![
            EncodedParameter::raw(self.pipeline.as_bytes(), buffers),
            EncodedParameter::raw(&self.lane.to_be_bytes(), buffers),
            EncodedParameter::raw(&self.epoch.to_be_bytes(), buffers),
        ]
    }

    fn advance(&self, commit: &LaneCommit) -> Result<Vec<EncodedParameter>> {
        let buffers = &self.buffers;
        let mut parameters = self.identity();
        parameters.push(EncodedParameter::raw(&commit.number.to_be_bytes(), buffers));
        parameters.push(EncodedParameter::texts(
            commit.forget.iter().map(|partition| partition.as_str()),
            buffers,
        )?);
        let positions: Vec<String> = commit
            .upto
            .iter()
            .map(|(_, position)| position.to_string())
            .collect();
        parameters.push(EncodedParameter::texts(
            commit.upto.iter().map(|(partition, _)| partition.as_str()),
            buffers,
        )?);
        parameters.push(EncodedParameter::texts(
            positions.iter().map(String::as_str),
            buffers,
        )?);
        Ok(parameters)
    }

    /// Finds out why the lane's record refused commit `number`. Returns no error if the commit has already landed.
    async fn check_refused_commit(&mut self, number: u64) -> Result<()> {
        self.ready().await?;
        let Some(session) = &self.session else {
            return Err(owner_fencing::fenced(&self.pipeline, self.lane));
        };
        let text =
            "select number from driftless.lane where pipeline = $1 and lane = $2 and epoch = $3";
        let found = session
            .client
            .values(text, &[&self.pipeline, &self.lane, &self.epoch])
            .await;
        let found = found
            .map_err(|error| translate(&error, "read the lane's record"))?
            .pop();
        self.number =
            unsigned(found.ok_or_else(|| owner_fencing::fenced(&self.pipeline, self.lane))?)?;
        match self.commit_state(number)? {
            CommitSequenceState::Landed => Ok(()),
            CommitSequenceState::Next => Err(Error::bug(format!(
                "cannot apply commit {number} on lane {} of pipeline {}: the destination refused the number, although \
                 the lane's record expects it",
                self.lane, self.pipeline
            ))),
        }
    }
}

/// Whether a commit holds only pages of a first copy.
fn copies_only(commit: &LaneCommit) -> bool {
    !commit.upto.is_empty()
        && commit
            .upto
            .iter()
            .all(|(name, _)| matches!(FullScanId::of(name), Some(FullScanId::Snapshot(_))))
}
