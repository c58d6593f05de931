//! Kafka as a destination and as a source. One pipeline, the *capture*, writes a source's changes into a topic. Any
//! number of processes, the *appliers*, copy the topic to their destinations.
//!
//! The topic is compacted, so it holds the newest record of every key. A second topic, `<topic>.driftless`, holds the
//! capture's *state*: its claim, its checkpoint, and the end of each partition. One transaction writes both.
//!
//! | file | what |
//! |---|---|
//! | `config_keys`, `open_backend` | reads the configuration; opens a side |
//! | `connect` | creates the clients of librdkafka, and translates their errors |
//! | `topic_admin` | creates topics, and checks their settings |
//! | `capture_state` | the capture's state, and positions; pure |
//! | `record_format`, `item_codec` | a change as a record; Teleport's items as bodies; pure |
//! | `record_seal` | authenticates and encrypts a record; pure |
//! | `row_integrity` | proves that a partition has exactly the rows that the capture wrote |
//! | `topic::partition_reader`, `topic` | reads partitions up to an offset; reads the newest state |
//! | `row_index`, `temporary_database`, `row_reader` | the newest row of each key, in a temporary file, for copies and comparisons |
//! | `sink`, `lane_writer` | the capture: claims the topic, and writes one transaction for each commit |
//! | `source`, `topic::consumer_group` | an applier: follows one partition; learns from the consumer group which partitions to follow |
//!
//! Decision 0025 says why it is built this way.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod capture_state;
mod config_keys;
mod connect;
#[cfg(test)]
mod fixture_tests;
mod format_1;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod item_codec;
mod lane_writer;
mod open_backend;
mod partition_handle;
mod record_format;
mod record_seal;
mod row_index;
mod row_integrity;
mod row_reader;
mod sink;
mod source;
mod temporary_database;
mod topic;
mod topic_admin;
mod transactional_producer;

use std::sync::Arc;

use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("kafka");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &[],
    read: config_keys::read,
    codec: |_| Ok(Arc::new(item_codec::KafkaItemCodec)),
    // Raw bodies in a topic keep the encoding of the original source, so the converter of that backend applies.
    raw: None,
    events: None,
};
