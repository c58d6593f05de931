//! The reference backend: a source and a sink in the memory of this process.
//!
//! It shows what the traits of a backend mean, with little code. The simulation and the benches run on it. A [`World`]
//! is a source with one log or many shards; it has transactions, patches and clears. A [`MemorySink`] is a
//! transactional sink. The caller sets a [`Plan`], which decides what goes wrong at each call. The backend has no
//! clock, randomness, thread or I/O: a future is ready at once, or waits until the state changes. `bench` has the
//! fastest possible source and sink.

pub mod bench;
mod body;
mod convert;
mod faults;
mod log;
mod ranges;
mod sink;
mod sinkstore;
mod source;
mod store;
mod tail;
mod world;
mod writer;

pub use body::Body;
pub use convert::converter;
pub use faults::{Outcome, Plan, Script, Site};
pub use sink::{Landed, MemorySink, SinkBackup, SinkRows, Written};
pub use world::{Backup, Rows, Version, World, Write};
