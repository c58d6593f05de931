//! DynamoDB: one table, in Teleport's layout or raw.
//!
//! | file | what |
//! |---|---|
//! | `config_keys`, `options` | reads the configuration; the options of one table |
//! | `canonical_number`, `row_body` | one text for each number, one encoding for each item; pure |
//! | `teleport_item`, `audit_codec` | Teleport's item in a body; Teleport's audit event in an item; pure |
//! | `key_codec`, `table_definition` | converts keys; describes a table so that another one like it can be created; pure |
//! | `errors` | translates every error of the client |
//! | `connect`, `request_address`, `rate_limit` | region, credentials, the client; where requests go; their rate limit |
//! | `describe_table`, `create_tables` | reads the description of a table; creates missing tables at a destination |
//! | `read_items`, `range_split`, `row_reader` | reads the present state: pages, single keys, ranges |
//! | `source`, `stream` | the control side of a source; reads the changes of its table |
//! | `checkpoint_records` | the stream records at a destination; pure |
//! | `sink`, `lane_claim`, `read_checkpoints`, `conditional_update` | the control side of a destination: claim, inspect, heartbeat, forget |
//! | `lane_writer`, `transaction_builder` | sends a lane's commits, one transaction each; converts changes into actions (pure) |
//! | `preflight_checks`, `capacity_units`, `iam_policy` | finds problems; what writing costs; what a policy must allow (the last two pure) |
//!
//! driftless only reads a source. The one exception: with `manage.stream`, it may turn on the table's stream.
//!
//! Of driftless, this crate uses only `driftless-core` and `driftless-aws`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod audit_codec;
mod canonical_number;
mod capacity_units;
mod checkpoint_records;
mod column_reader;
mod conditional_update;
mod config_keys;
mod connect;
mod cost_estimate;
mod create_tables;
mod describe_table;
mod errors;
mod format_1;
mod iam_policy;
mod item_codec;
mod key_codec;
mod lane_claim;
mod lane_writer;
mod open_backend;
mod options;
mod permission_check;
mod preflight_checks;
mod range_split;
mod rate_limit;
mod read_checkpoints;
mod read_items;
mod request_address;
mod row_body;
mod row_reader;
mod scratch_store;
mod server_clock;
mod sink;
mod source;
mod stream;
mod table_definition;
mod table_protection;
pub mod teleport_item;
mod transaction_builder;
mod write_budget;

use std::sync::Arc;

pub use column_reader::DynamoColumnReader;
pub use connect::DynamoTableClient;
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use options::{DynamoCaptureSetting, DynamoOptions, DynamoPipelineSide};
pub use row_reader::DynamoStore;
pub use sink::DynamoSink;
pub use source::DynamoSource;
pub use stream::shard_offset::is_ahead_without_record;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("dynamodb");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &[],
    read: config_keys::read,
    codec: |_| Ok(Arc::new(item_codec::DynamoItemCodec)),
    raw: Some(|_| Arc::new(item_codec::RawDynamoConverter::default())),
    events: Some(|| Ok(Arc::new(audit_codec::DynamoAuditCodec::new()?))),
};
