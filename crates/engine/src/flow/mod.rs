//! Passes changes to the lanes, and computes the frontier: the checkpoint that all lanes have passed.

pub(crate) mod changed_key_window;
pub(crate) mod commit_frontier;
pub(crate) mod ended_partitions;
pub(crate) mod lane_dispatcher;
pub(crate) mod live_cluster_monitor;
pub(crate) mod redundant_delete_filter;
pub(crate) mod resync_handoff;
