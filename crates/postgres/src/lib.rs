//! PostgreSQL 13 and later, self-hosted or managed, as a source and as a sink.
//!
//! No module imports one of an earlier step in this list.
//!
//! 1. `config_keys` reads the configuration, and `open_backend` opens a side with it.
//! 2. [`sink`] receives a stream, through one `lane_writer` per lane. A lane gets a fixed share of the keys.
//!    [`row_reader`] reads the rows that exist. `source` opens the [`stream`], which follows the changes.
//!    [`preflight_checks`] tells the operator what is wrong. `scratch_store` makes the databases of drills.
//! 3. `column_reader` shows rows as JSON. `item_codec` converts Teleport's items, and `audit_codec` the rows of its
//!    audit log.
//! 4. [`raw`] holds what only arbitrary schemas need, such as a copy of the schema, new columns and sequences.
//! 5. [`checkpoint_records`] holds driftless' own records in a `destination`.
//! 6. [`admin`] manages the replication slot and the publication. It finds the head (the end of the server's log), and
//!    takes pins (positions from which the server keeps all changes). [`catalog`] reads table definitions from a server.
//! 7. [`connect`] connects with the `options` of one endpoint. [`session`] keeps the sessions between queries, and
//!    [`errors`] translates their errors.
//! 8. [`kv_row`] is a row of Teleport's table. [`row_body`] encodes rows, in both the Teleport and the raw layout, and
//!    `column_arrays` encodes them as parameters. [`wire`] decodes the bytes of the replication stream.
//! 9. [`table_definition`] is a table's definition, and `sql_name` its name. `table_fingerprint` compares definitions.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

pub mod admin;
mod audit_codec;
pub mod catalog;
pub mod checkpoint_records;
mod column_arrays;
mod column_reader;
mod config_keys;
pub mod connect;
mod destination;
pub mod errors;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod item_codec;
pub mod kv_row;
mod lane_writer;
mod open_backend;
mod options;
pub mod preflight_checks;
pub mod raw;
pub mod row_body;
pub mod row_reader;
mod scratch_store;
pub mod session;
pub mod sink;
mod source;
mod sql_name;
pub mod stream;
pub mod table_definition;
mod table_fingerprint;
pub mod wire;

use std::sync::Arc;

pub use column_reader::PostgresColumnReader;
pub use connect::{PostgresConnector, ReplicationConnection};
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use options::{AuthMode, PostgresOptions};
pub use session::SessionSettings;
pub use sink::PostgresSink;
pub use source::PostgresSource;
pub use sql_name::TableName;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("postgresql");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &["postgres"],
    read: config_keys::read,
    codec: |_| Ok(Arc::new(item_codec::PostgresItemCodec::new()?)),
    raw: Some(|_| Arc::new(item_codec::RawPostgresConverter::default())),
    events: Some(|| Ok(Arc::new(audit_codec::PostgresAuditCodec::new()))),
};
