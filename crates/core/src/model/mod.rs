//! The data types that all parts of driftless share. Everything here is pure: no I/O, no clock, no runtime, no driver.

mod audit_event;
mod backend;
mod batch;
mod brake_hold;
mod check_finding;
mod checkpoint;
mod checkpoint_entries;
mod item;
mod key_display;
mod lane_claim;
mod lane_commit;
mod loopback;
mod position;
mod retention;
mod stable_hash;
mod topic_partition;
pub mod versioned_document;

pub use audit_event::AuditEvent;
pub use backend::{BackendName, DataLayout, DatasetKind};
pub use batch::{
    BatchBuffers, BatchResumePoint, BufferRecycler, ChangeBatch, ChangeEdit, ChangeOp,
    ChangeReplacementParts, PackedChange, PositionDerivation, RowChange, SourceTable,
};
pub use brake_hold::{
    BrakeHold, ConsentScope, DamageAcceptance, DetectedDamage, HeldDamageBacklog, StoreItemCounts,
};
pub use check_finding::{CheckFinding, FindingSeverity, UnverifiedData};
pub use checkpoint::Checkpoint;
pub use checkpoint_entries::{CheckpointMarker, FullScanId};
pub use item::{BackendItem, UnixMicros, commit_time, time};
pub use key_display::{family, key_digest, shown};
pub use lane_claim::{
    JournalReplayRange, LaneActivityCounters, LaneClaim, LaneRecord, OwnerId, PipelineId,
    PipelineRecord, StoredPipelineSettings,
};
pub use lane_commit::{ChangeSelection, LaneCommit};
pub use loopback::is_loopback;
pub use position::{PartitionId, Position};
pub use retention::EventRetention;
pub use stable_hash::bucket;
pub use topic_partition::{PartitionAssignment, TopicPartition};
