//! The writer of one lane: sends commits to the destination, and reports their results.
//!
//! A task owns the lane. So a commit continues even if its caller drops the future, and commits run in the order of the
//! calls.
//!
//! - [`commit_protocol`] is the commit protocol. [`commits_in_flight`] keeps several commits in flight, and
//!   [`owner_fencing`] ends the sessions of a lane's previous owner.
//! - [`apply_changes`] turns changes into statements, and [`row_sender`] sends their rows. [`statement_builder`] builds
//!   the statements' text.
//! - [`column_mapping`] and [`column_mapping_cache`] match the source's tables with the destination's.
//! - [`constraint_conflicts`] decides between conflicting rows.

pub(crate) mod apply_changes;
pub(crate) mod changes_by_table;
pub(crate) mod column_mapping;
pub(crate) mod column_mapping_cache;
pub(crate) mod commit_protocol;
pub(crate) mod commits_in_flight;
pub(crate) mod constraint_conflicts;
mod invalid_text;
pub(crate) mod owner_fencing;
pub(crate) mod row_sender;
pub(crate) mod statement_builder;
pub(crate) mod statement_pipeline;

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeSelection, LaneCommit};
use driftless_core::sink::SinkWriter;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::of_pipeline;
use tokio::sync::{mpsc, oneshot};

use self::commit_protocol::PostgresLaneWriter;
use crate::destination::{DestinationDatabase, lock_waits};

/// Sends a job's result to the caller, which may have stopped waiting for it.
type JobResultSender = oneshot::Sender<Result<()>>;

enum WriterJob {
    Commit(Arc<LaneCommit>, JobResultSender),
    Stage(Arc<ChangeSelection>, JobResultSender),
}

/// Writes one lane: passes each call to the task that owns the lane.
pub(crate) struct PostgresWriter {
    // Needs no bound: the caller keeps at most `CommitLimits::in_flight` commits in progress.
    jobs: mpsc::UnboundedSender<WriterJob>,
    destination: Arc<DestinationDatabase>,
}

impl PostgresWriter {
    /// Starts the task of a claimed lane. When the writer is dropped, the task ends, and its session with it.
    pub(crate) fn start(lane: PostgresLaneWriter) -> Self {
        let (jobs, inbox) = mpsc::unbounded_channel();
        let destination = Arc::clone(&lane.destination);
        tokio::spawn(of_pipeline(
            lane.pipeline.as_str().into(),
            commits_in_flight::work(lane, inbox),
        ));
        Self { jobs, destination }
    }

    fn hand_over(
        &self,
        job: impl FnOnce(JobResultSender) -> WriterJob,
        what: &'static str,
    ) -> BoxedFuture<'static, ()> {
        let (done, answer) = oneshot::channel();
        let destination = Arc::clone(&self.destination);
        let stopped =
            || Error::transient("cannot write to the destination: the writer's task has ended");
        let sent = self.jobs.send(job(done)).map_err(|_| stopped());
        Box::pin(async move {
            sent?;
            let answer = async { answer.await.unwrap_or_else(|_| Err(stopped())) };
            lock_waits::watched(&destination, what, answer).await
        })
    }
}

impl SinkWriter for PostgresWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        let what = "the destination to take a part of a large transaction";
        self.hand_over(|done| WriterJob::Stage(Arc::clone(changes), done), what)
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        self.hand_over(
            |done| WriterJob::Commit(commit, done),
            "the destination to take a commit",
        )
    }
}
