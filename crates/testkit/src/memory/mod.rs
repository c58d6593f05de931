//! The reference backend: a source and a sink in the memory of this process.
//!
//! It shows what the traits of a backend mean, with little code. The simulation and the benches run on it. A
//! [`MemoryDatabase`] is a source with one log or many shards; it has transactions, patches and clears. A
//! [`MemorySink`] is a transactional sink. The caller sets a [`FaultPlan`], which decides what goes wrong at each call.
//! The backend has no clock, randomness, thread or I/O: a future is ready at once, or waits until the state changes.
//! `bench` has the fastest possible source and sink.

pub mod bench;
mod body;
mod convert;
mod database;
mod faults;
mod log;
mod ranges;
mod sink;
mod sink_store;
mod source;
mod store;
mod tail;
mod writer;

pub use body::MemoryRowBody;
pub use convert::converter;
pub use database::{
    MemoryDatabase, MemoryDatabaseDump, RowHistories, RowVersion, TransactionWrite,
};
pub use faults::{CallOutcome, FaultPlan, FaultPoint, ScriptedFaults};
pub use sink::{AppliedCommit, MemorySink, SinkBackup, SinkRows, WrittenRows};
