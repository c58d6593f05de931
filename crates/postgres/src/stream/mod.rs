//! Follows the changes of a PostgreSQL source: driftless' own walreceiver.
//!
//! ```text
//! server ──▶ receiver (a task: reads, answers) ──▶ link (whole frames, bounded) ──▶ tail ──▶ assemble ──▶ batches
//!                    ▲                                                               └▶ spool (streamed transactions)
//!                    └────────── released position, wake-ups ◀───────────────────────┘
//! ```
//!
//! A separate task, the watch, checks the slot and finds new tables. It ends the stream if a new pin is needed, or if
//! the server shuts down.
//!
//! Invariant: the receiver alone answers the server, even while the sink is slow or away. It lets the server forget
//! only changes that `ChangeStream::release` has released.

mod assemble;
mod definitions;
mod link;
mod receiver;
mod relations;
mod sequences;
mod source;
mod spectator;
mod spool;
mod table_changes;
mod tail;
mod watch;

pub use source::PostgresSource;
