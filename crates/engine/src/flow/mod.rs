//! Passes changes to the lanes, and computes the frontier: the checkpoint that all lanes have passed.

pub(crate) mod changed_key_window;
pub(crate) mod dispatcher;
pub(crate) mod ended_partitions;
pub(crate) mod frontier;
pub(crate) mod guard_monitor;
pub(crate) mod needless_deletes;
pub(crate) mod resync_handoff;
