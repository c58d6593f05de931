//! PostgreSQL 13 and later, self-hosted or managed, as a source and as a sink.
//!
//! - `settings` reads the configuration; `options` holds the settings of one endpoint; [`connect`] connects with them.
//! - [`admin`] manages the replication slot and the publication. It finds the head (the end of the server's log), takes
//!   pins (positions from which the server keeps all changes), and tells the operator what is wrong.
//! - `name` is a table's name, and [`shape`] its definition. [`body`] encodes rows, in both the Teleport and the
//!   raw layout. `audit` converts the rows of Teleport's audit log. `columns` shows rows as JSON.
//! - [`catalog`] reads table definitions from a server. `schema` copies a whole schema to another one, with
//!   `pg_dump` and `pg_restore`.
//! - [`store`] reads the rows that exist, [`stream`] follows the changes, and [`wire`] decodes the bytes of the
//!   replication stream.
//! - [`sink`] receives a stream, through one `writer` per lane. A lane gets a fixed share of the keys.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

pub mod admin;
mod audit;
pub mod body;
pub mod catalog;
mod columns;
pub mod connect;
mod convert;
mod endpoint;
mod fingerprint;
pub mod kv_row;
mod name;
mod options;
mod schema;
mod sequence;
mod settings;
pub mod shape;
pub mod sink;
pub mod store;
pub mod stream;
pub mod wire;
mod writer;

use std::sync::Arc;

pub use connect::{PostgresConnector, ReplicationConn, SessionSettings};
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use options::{AuthMode, PostgresOptions};
pub use sink::PgSink;
pub use stream::PostgresSource;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("postgresql");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &["postgres"],
    read: settings::read,
    codec: |_| Ok(Arc::new(convert::PostgresItemCodec::new()?)),
    raw: Some(|_| Arc::new(convert::RawPostgresConverter::default())),
    events: Some(|| Ok(Arc::new(audit::PostgresAuditCodec::new()))),
};
