//! The phases of a session: what it does with its claimed lanes.

pub mod copy_once;
pub mod covered_tables;
pub mod follow;
pub mod gap;
pub mod resync;
pub mod snapshot;
