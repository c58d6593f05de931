//! DynamoDB: one table, in Teleport's layout or raw.
//!
//! | file | what |
//! |---|---|
//! | `settings`, `options` | reads the configuration; the options of one table |
//! | `number`, `body` | one text for each number, one encoding for each item; pure |
//! | `item`, `audit` | Teleport's item in a body; Teleport's audit event in an item; pure |
//! | `layout`, `shape` | converts keys; describes a table so that another one like it can be created; pure |
//! | `fault` | translates every error of the client |
//! | `connect`, `address`, `rate_limit` | region, credentials, the client; where requests go; their rate limit |
//! | `describe`, `create` | reads the description of a table; creates missing tables at a destination |
//! | `read`, `cut`, `store` | reads the present state: pages, single keys, ranges |
//! | `source`, `stream` | the control side of a source; reads the changes of its table |
//! | `ledger` | the stream records at a destination; pure |
//! | `sink`, `claim`, `inspect`, `change` | the control side of a destination: claim, inspect, heartbeat, forget |
//! | `writer`, `txn` | sends a lane's commits, one transaction each; converts changes into actions (pure) |
//! | `check`, `units`, `iam` | finds problems; what writing costs; what a policy must allow (the last two pure) |
//!
//! driftless only reads a source. The one exception: with `manage.stream`, it may turn on the table's stream.
//!
//! Of driftless, this crate uses only `driftless-core` and `driftless-aws`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod address;
mod audit;
mod body;
mod budget;
mod change;
mod check;
mod claim;
mod clock;
mod columns;
mod connect;
mod convert;
mod cost;
mod create;
mod cut;
mod describe;
mod endpoint;
mod fault;
mod iam;
mod inspect;
pub mod item;
mod layout;
mod ledger;
mod number;
mod options;
mod protection;
mod rate_limit;
mod read;
mod rights;
mod scratch;
mod settings;
mod shape;
mod sink;
mod source;
mod store;
mod stream;
mod txn;
mod units;
mod writer;

use std::sync::Arc;

pub use connect::TableClient;
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use options::{CaptureSetting, DynamoOptions, DynamoRole};
pub use sink::DynamoSink;
pub use source::DynamoSource;
pub use store::DynamoStore;
pub use stream::offset::is_ahead_without_record;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("dynamodb");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &[],
    read: settings::read,
    codec: |_| Ok(Arc::new(convert::DynamoItemCodec)),
    raw: Some(|_| Arc::new(convert::RawDynamoConverter::default())),
    events: Some(|| Ok(Arc::new(audit::DynamoAuditCodec::new()?))),
};
