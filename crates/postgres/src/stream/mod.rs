//! Follows the changes of a PostgreSQL source: driftless' own walreceiver.
//!
//! ```text
//! server ──▶ receiver (a task: reads, answers) ──▶ link (whole frames, bounded) ──▶ tail ──▶ assembler ──▶ batches
//!                    ▲                                                               └▶ spool (streamed transactions)
//!                    └────────── released position, wake-ups ◀───────────────────────┘
//! ```
//!
//! A separate task, the watch, checks the slot and finds new tables. It ends the stream if a new pin is needed, or if
//! the server shuts down.
//!
//! Invariant: the receiver alone answers the server, even while the sink is slow or away. It lets the server forget
//! only changes that `ChangeStream::release` has released.

pub(crate) mod catalog_reader;
mod change_assembler;
pub(crate) mod change_observer;
pub(crate) mod change_stream;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod partition_guard;
mod relation_cache;
pub(crate) mod slot_monitor;
mod source_guard;
mod transaction_spool;
pub(crate) mod unpublished_tables;
pub(crate) mod wal_receiver;
pub(crate) mod wal_receiver_channel;
