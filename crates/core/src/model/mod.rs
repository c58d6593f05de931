//! The data types that all parts of driftless share. Everything here is pure: no I/O, no clock, no runtime, no driver.

mod audit_event;
mod backend_item;
mod backend_name;
mod brake_hold;
mod change_batch;
mod check_finding;
mod checkpoint;
mod checkpoint_markers;
mod damage_text;
pub mod earlier_formats;
mod event_retention;
mod key_redaction;
mod lane_claim;
mod lane_commit;
mod loopback_address;
mod position;
mod stable_hash;
mod topic_partition;
pub mod versioned_document;

pub use audit_event::AuditEvent;
pub use backend_item::{BackendItem, UnixMicros, commit_time, time};
pub use backend_name::{BackendName, DataLayout, DatasetKind};
pub use brake_hold::{
    BrakeHold, ConsentScope, DamageAcceptance, DetectedDamage, HeldDamageBacklog, StoreItemCounts,
};
pub use change_batch::{
    BatchBuffers, BatchResumePoint, BufferRecycler, ChangeBatch, ChangeEdit, ChangeOp,
    ChangePositionScheme, ChangeReplacementParts, PackedChange, RowChange, SourceTable,
};
pub use check_finding::{CheckFinding, FindingSeverity, UnverifiedData};
pub use checkpoint::Checkpoint;
pub use checkpoint_markers::{CheckpointMarker, FullScanId};
pub use event_retention::EventRetention;
pub use key_redaction::{family, key_digest, shown};
pub use lane_claim::{
    JournalReplayRange, LaneActivityCounters, LaneClaim, LaneRecord, OwnerId, PipelineId,
    PipelineRecord, StoredPipelineSettings,
};
pub use lane_commit::{ChangeSelection, LaneCommit};
pub use loopback_address::is_loopback;
pub use position::{PartitionId, Position};
pub use stable_hash::bucket;
pub use topic_partition::{PartitionAssignment, TopicPartition};
