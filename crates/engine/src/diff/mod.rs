//! Reads two stores and finds their differences. Writes nothing.

pub mod compare;
pub(crate) mod key_digest;
pub(crate) mod lookup;
mod merge;
pub mod missing_events;
pub(crate) mod recent_changes;
pub(crate) mod rollback_loss;
pub mod tally;
pub mod verify;
