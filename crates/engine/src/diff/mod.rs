//! Reads two stores and finds their differences. Writes nothing.

pub mod compare;
pub mod comparison_counts;
pub(crate) mod key_digest;
pub(crate) mod key_lookup;
mod merge_join;
pub mod missing_events;
pub(crate) mod recent_changes;
pub(crate) mod rollback_loss;
pub mod verify;
