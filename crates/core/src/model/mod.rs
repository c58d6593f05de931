//! The data types that all parts of driftless share. Everything here is pure: no I/O, no clock, no runtime, no driver.

mod backend;
mod batch;
mod changes;
mod checkpoint;
mod claim;
pub mod document;
mod entries;
mod event;
mod finding;
mod hash;
mod hold;
mod item;
mod loopback;
mod position;
mod retention;
mod shown;
mod slice;

pub use backend::{BackendName, DataLayout, DatasetKind};
pub use batch::{
    BatchBuffers, BufferRecycler, ChangeBatch, ChangeDraft, ChangeEdit, ChangeOp, PackedChange,
    PositionStepping, ResumePoint, RowChange, SourceTable,
};
pub use changes::{ChangeSelection, LaneCommit};
pub use checkpoint::Checkpoint;
pub use claim::{
    HistoryRange, LaneActivity, LaneClaim, LaneRecord, OwnerId, PipelineId, PipelineRecord,
    PipelineScope,
};
pub use entries::{CheckpointEntry, WalkId};
pub use event::AuditEvent;
pub use finding::{CheckFinding, FindingSeverity, UncomparedData};
pub use hash::bucket;
pub use hold::{
    BrakeHold, ConsentScope, DamageAcceptance, DetectedDamage, HeldBacklog, ItemCensus,
};
pub use item::{BackendItem, UnixMicros, commit_time, time};
pub use loopback::is_loopback;
pub use position::{PartitionId, Position};
pub use retention::EventRetention;
pub use shown::{family, key_digest, shown};
pub use slice::{PartitionAssignment, TopicPartition};
