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
    BatchBuffers, BufferRecycler, ChangeBatch, ChangeDraft, ChangeEdit, ChangeOp, PackedChange,
    PositionStepping, ResumePoint, RowChange, SourceTable,
};
pub use brake_hold::{
    BrakeHold, ConsentScope, DamageAcceptance, DetectedDamage, HeldBacklog, ItemCensus,
};
pub use check_finding::{CheckFinding, FindingSeverity, UncomparedData};
pub use checkpoint::Checkpoint;
pub use checkpoint_entries::{CheckpointEntry, WalkId};
pub use item::{BackendItem, UnixMicros, commit_time, time};
pub use key_display::{family, key_digest, shown};
pub use lane_claim::{
    HistoryRange, LaneActivity, LaneClaim, LaneRecord, OwnerId, PipelineId, PipelineRecord,
    PipelineScope,
};
pub use lane_commit::{ChangeSelection, LaneCommit};
pub use loopback::is_loopback;
pub use position::{PartitionId, Position};
pub use retention::EventRetention;
pub use stable_hash::bucket;
pub use topic_partition::{PartitionAssignment, TopicPartition};
