//! The phases of a session: what it does with its claimed lanes.

mod consistency;
pub mod copy_once;
pub(crate) mod covered_tables;
pub(crate) mod follow;
pub(crate) mod gap;
pub mod hold;
mod lineage_watch;
pub(crate) mod resync;
pub(crate) mod snapshot;
pub(crate) mod stale_tables;
