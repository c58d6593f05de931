//! The phases of a session: what it does with its claimed lanes.

pub(crate) mod added_items;
pub mod brake_hold;
mod consistency_tracker;
pub mod copy_once;
pub(crate) mod covered_tables;
pub(crate) mod follow_changes;
pub(crate) mod initial_snapshot;
mod lineage_watch;
pub(crate) mod resync;
pub(crate) mod stale_tables;
pub(crate) mod stream_gap;
