//! Runs the stream of one slice (a partition of a topic) whenever the consumer group assigns the slice to this process.
//!
//! The group only distributes the work. The claim in the destination decides which process may write. So no harm is
//! done if two processes both believe that a slice is theirs.

use std::time::Duration;

use driftless_core::endpoint::TopicReader;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::PartitionAssignment;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::pipeline_gauges;
use driftless_engine::status_reason::StatusReason;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_builder::halt_on;

/// LIMIT: how long this process pauses after another process has claimed the stream. The consumer group may have
/// reassigned the slice while this process was suspended. The pause gives the group time to report the reassignment.
const AFTER_FENCE: Duration = Duration::from_secs(3);

/// One stream's membership in the consumer group.
pub(crate) struct ConsumerGroupMember<'a> {
    topic: &'a dyn TopicReader,
    assignment: watch::Receiver<PartitionAssignment>,
    status: &'a LiveStatus,
    stop: CancellationToken,
}

impl<'a> ConsumerGroupMember<'a> {
    /// Joins the group.
    pub(crate) fn join(
        topic: &'a dyn TopicReader,
        status: &'a LiveStatus,
        stop: CancellationToken,
    ) -> Result<Self> {
        Ok(Self {
            topic,
            assignment: topic.join()?,
            status,
            stop,
        })
    }

    /// Waits until the slice is assigned to this process. Returns false if the process stops or has left the group.
    pub(crate) async fn wait(&mut self) -> bool {
        loop {
            let assignment = self.assignment.borrow_and_update().clone();
            match assignment {
                _ if self.stop.is_cancelled() => return false,
                PartitionAssignment::Left => return false,
                PartitionAssignment::Ours => {
                    self.show(PipelinePhase::Starting, StatusReason::Assigned);
                    return true;
                }
                PartitionAssignment::Theirs => {
                    self.show(PipelinePhase::Passive, StatusReason::AssignedElsewhere)
                }
                PartitionAssignment::Unknown(why) => {
                    self.show(PipelinePhase::Starting, StatusReason::Failed(why))
                }
            }
            tokio::select! {
                () = self.stop.cancelled() => return false,
                changed = self.assignment.changed() => if changed.is_err() { return false },
            }
        }
    }

    /// Runs `stream`. Cancels `halt` when the process loses the slice.
    ///
    /// # Errors
    /// The errors of `stream`, except `Fenced`.
    pub(crate) async fn run(
        &mut self,
        halt: &CancellationToken,
        stream: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let is_lost = |assignment: &PartitionAssignment| {
            matches!(
                assignment,
                PartitionAssignment::Theirs | PartitionAssignment::Left
            )
        };
        let revoked = async { drop(self.assignment.wait_for(is_lost).await) };
        let (ended, _) = halt_on(revoked, halt, stream).await;
        match ended {
            Err(error) if error.kind() == ErrorKind::Fenced => {
                tracing::info!(
                    pipeline = self.status.get().name,
                    "another process has taken over this partition"
                );
                self.show(PipelinePhase::Passive, StatusReason::AssignedElsewhere);
                drop(tokio::time::timeout(AFTER_FENCE, self.stop.cancelled()).await);
                self.warn_of_another_group();
                Ok(())
            }
            ended => ended,
        }
    }

    /// Warns if the group still assigns the slice to this process, although another process has claimed it. The other
    /// process must be in a different consumer group. The two would take the slice from each other forever.
    fn warn_of_another_group(&self) {
        if *self.assignment.borrow() == PartitionAssignment::Ours && !self.stop.is_cancelled() {
            tracing::warn!(
                pipeline = self.status.get().name,
                fix =
                    "set the same `group` in `src` of all processes that write to this destination",
                "a process of another consumer group applies this partition, too"
            );
        }
    }

    /// Leaves the consumer group, which stops all streams of this process. Call it when one partition has failed, too:
    /// the group gives that partition to another process only after this process has left.
    pub(crate) async fn leave(self, has_failed: bool) {
        if has_failed {
            tracing::warn!(
                pipeline = self.status.get().name,
                "giving up all partitions of the topic, because one partition has failed"
            );
        }
        self.topic.leave().await;
    }

    /// Sets the status of a stream that this process is not running. Resets all other fields except the name and the
    /// counters, because they go stale when another process runs the stream.
    fn show(&self, phase: PipelinePhase, reason: StatusReason) {
        self.status.reset();
        self.status.show(phase, Some(reason));

        let status = self.status.get();
        pipeline_gauges::status(&pipeline_gauges::PipelineGauges::new(&status.name), &status);
    }
}
