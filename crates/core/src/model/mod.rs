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

pub use backend::{Backend, Dataset, Layout};
pub use batch::{
    Batch, Buffers, Change, Draft, Edit, Op, Recycler, ResumePoint, Row, Steps, Table,
};
pub use changes::{Changes, Commit};
pub use checkpoint::Checkpoint;
pub use claim::{
    Activity, Claim, HistoryRange, LaneRecord, Owner, PipelineId, PipelineRecord, Scope,
};
pub use entries::{CheckpointEntry, WalkId};
pub use event::Event;
pub use finding::{Finding, Level, Unseen};
pub use hash::bucket;
pub use hold::{Acceptance, Backlog, Census, Consent, Damage, Hold};
pub use item::{Item, Micros, commit_time, time};
pub use loopback::is_loopback;
pub use position::{PartitionId, Position};
pub use retention::Retention;
pub use shown::{family, key_digest, shown};
pub use slice::{Assignment, Slice};
