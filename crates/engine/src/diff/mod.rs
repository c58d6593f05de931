//! Reads two stores and finds their differences. Writes nothing.

pub mod compare;
pub mod key_digest;
pub mod lookup;
mod merge;
pub mod tally;
pub mod verify;
