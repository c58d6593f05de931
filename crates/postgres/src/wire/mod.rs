//! Decodes PostgreSQL's replication stream, with pure functions over slices.
//!
//! Nothing here opens a socket, reads a clock, allocates per message or panics. What the server sends is untrusted
//! data, so every length is checked first. `connect` connects and authenticates; `change_assembler` decides what a
//! message *means* for a batch.

pub(crate) mod frames;
pub mod lsn;
pub(crate) mod pgoutput;
mod reader;
pub(crate) mod test_decoding;

pub use lsn::Lsn;
