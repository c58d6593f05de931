//! Follows a table's stream. A stream consists of shards. When a shard ends, other shards continue it, and they are
//! read only after its end.
//!
//! | file | what |
//! |---|---|
//! | `offset` | shards as partitions, and positions in them; pure |
//! | `lineage` | which shards to read, from where, and what is missing; pure |
//! | `schedule` | when to poll a shard again; pure |
//! | `readers` | when to leave a shard to the auth servers; pure |
//! | `head` | when a request for the head can be answered; pure |
//! | `record` | converts a record into a change; pure |
//! | `lenient` | reads a page that the client cannot parse; pure |
//! | `api` | the calls of a stream, and what their errors mean |
//! | `pages` | the pages that are requested at the same time |
//! | `open` | proves that a stream can continue |
//! | `fill` | puts pages into batches |
//! | `follow` | the task that reads all shards |
//! | `shared` | the state that the source and the task share |
//! | `tail` | opens the stream that the engine reads |

mod api;
mod fill;
mod follow;
pub(crate) mod head;
mod lenient;
pub(crate) mod lineage;
pub(crate) mod offset;
mod open;
mod overlap;
mod pages;
pub(crate) mod readers;
pub(crate) mod record;
pub(crate) mod schedule;
mod shared;
pub(crate) mod tail;

pub(crate) use api::{ReadError, StreamsClient};
pub(crate) use open::{followable, snapshot_position};
pub(crate) use shared::StreamState;
