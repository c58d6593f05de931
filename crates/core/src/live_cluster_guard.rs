//! The contract of a guard, which keeps a pipeline from writing to a destination that an application is using.

use crate::model::{ChangeBatch, Checkpoint, PartitionId, PipelineRecord, Position};
use crate::source::BoxedFuture;

/// Entries to remove from the lanes' checkpoints, and entries to advance.
pub type CheckpointEdit = (Vec<PartitionId>, Vec<(PartitionId, Position)>);

/// Watches the destination of one pipeline. A destination in use is reported as [`crate::error::ErrorKind::Live`].
pub trait LiveClusterGuard: Send + Sync {
    /// Checks the destination before a claim. `record` is the destination's record of the pipeline.
    fn before_claim<'a>(&'a self, record: Option<&'a PipelineRecord>) -> BoxedFuture<'a, ()>;

    /// Checks that the destination was not promoted just before the claim.
    fn after_claim(&self) -> BoxedFuture<'_, ()>;

    /// Checks the destination again. A session calls this every few seconds.
    fn check(&self) -> BoxedFuture<'_, ()>;

    /// Sees each batch before it is written, so that the guard can tell copied rows from an application's.
    fn note(&self, batch: &ChangeBatch);

    /// Returns what the guard must remember after a restart, if the checkpoint `routed` lacks it. The lanes commit it
    /// before the next batch.
    fn unwritten(&self, routed: &Checkpoint) -> Option<CheckpointEdit>;
}
