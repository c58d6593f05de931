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
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
pub(crate) mod receiver;
pub(crate) mod receiver_link;
mod relations;
pub(crate) mod slot_monitor;
pub(crate) mod spectator;
mod spool;
pub(crate) mod table_changes;
pub(crate) mod tail;
