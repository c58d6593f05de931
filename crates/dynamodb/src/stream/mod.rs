//! Follows a table's stream. A stream consists of shards. When a shard ends, other shards continue it, and they are
//! read only after its end.
//!
//! | file | what |
//! |---|---|
//! | `shard_offset` | shards as partitions, and positions in them; pure |
//! | `shard_lineage` | which shards to read, from where, and what is missing; pure |
//! | `poll_schedule` | when to poll a shard again; pure |
//! | `reader_limit` | when to leave a shard to the auth servers; pure |
//! | `head_requests` | when a request for the head can be answered; pure |
//! | `record_conversion` | converts a record into a change; pure |
//! | `lenient_parser` | reads a page that the client cannot parse; pure |
//! | `streams_client` | the calls of a stream, and what their errors mean |
//! | `page_requests` | the pages that are requested at the same time |
//! | `resume_check` | proves that a stream can continue |
//! | `batch_filler` | puts pages into batches |
//! | `stream_follower` | the task that reads all shards |
//! | `shared_state` | the state that the source and the task share |
//! | `change_stream` | opens the stream that the engine reads |

mod batch_filler;
pub(crate) mod change_stream;
pub(crate) mod head_requests;
mod lenient_parser;
mod page_requests;
pub(crate) mod poll_schedule;
pub(crate) mod reader_limit;
pub(crate) mod record_conversion;
mod resume_check;
pub(crate) mod shard_lineage;
pub(crate) mod shard_offset;
mod shared_state;
mod snapshot_overlap;
mod stream_follower;
mod streams_client;

pub(crate) use resume_check::{followable, snapshot_position};
pub(crate) use shared_state::SharedStreamState;
pub(crate) use streams_client::{DynamoStreamsClient, ShardReadError};
