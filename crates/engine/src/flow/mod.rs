//! Passes changes to the lanes, and computes the frontier: the checkpoint that all lanes have passed.

pub mod dispatcher;
pub mod ended_partitions;
pub mod frontier;
pub(crate) mod guard_watch;
pub mod resync_handoff;
pub mod window;
