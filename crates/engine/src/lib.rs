//! The engine: replicates one source to one sink, whatever their backends.
//!
//! ```text
//! supervisor ─▶ session ─▶ phase ─▶ flow ─▶ lane
//! ```
//! The supervisor repeats sessions. A session claims the lanes and runs the phases: the first copy, then following the
//! source, with a resync after a gap. `flow` passes changes to the lanes, and each lane commits them to the sink.
//! Imports follow these arrows.
//!
//! - A *lane* writes the changes of its share of the keys, one commit after the other.
//! - The *frontier* is the checkpoint that all lanes have passed.
//! - A *walk* reads one store from end to end, in ranges of keys.
//! - An *entry* is an entry that the engine adds to a checkpoint, such as "the first copy is complete".
//!
//! Of driftless, this crate uses only `driftless-core`. Start at `pipeline_supervisor.rs`.
#![warn(unreachable_pub)]

mod claimed_lanes;
pub mod clock;
pub mod damage_brake;
pub mod diff;
pub mod engine_status;
mod flow;
mod key_hash;
pub mod lane;
pub mod phase;
pub mod pipeline;
pub mod pipeline_gauges;
mod pipeline_supervisor;
pub mod preflight;
pub mod replication_mode;
mod replication_session;
pub mod retry_policy;
pub mod session_plan;
pub mod status_reason;
mod takeover_watcher;
pub mod write_admission;
