//! Decodes PostgreSQL's replication stream, with pure functions over slices.
//!
//! Nothing here opens a socket, reads a clock, allocates per message or panics. What the server sends is untrusted
//! data, so every length is checked first. `connect` connects and authenticates; `change_assembler` decides what a
//! message *means* for a batch.

pub mod lsn;
pub(crate) mod message_framing;
pub(crate) mod pgoutput;
pub(crate) mod test_decoding;
mod wire_reader;

pub use lsn::Lsn;
