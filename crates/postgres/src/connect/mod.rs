//! Connects to PostgreSQL: from a connection string to an authenticated stream, with errors that say what went wrong.
//!
//! [`PostgresConnector`] is the only entry point. It opens two kinds of connection, which share the code up to the
//! login: driver sessions ([`PostgresConnector::session`]), and replication connections that bypass the driver
//! ([`PostgresConnector::replication`]).

mod channel_binding;
mod cloud_token;
mod connector;
pub(crate) mod conninfo;
mod dial;
mod dsn_keys;
pub mod dsn_parser;
pub mod feed_connections;
mod libpq_environment;
mod login_handshake;
mod passfile;
mod pooler_detection;
mod replication_connection;
mod server_clock;
mod server_stream;
mod service_file;
mod tls;
mod wire_authentication;

pub use connector::PostgresConnector;
pub(crate) use connector::start_time;
pub use conninfo::PostgresConnectionInfo;
pub(crate) use pooler_detection::PoolerKind;
pub use replication_connection::{ReplicationCommandError, ReplicationConnection, TextRow};
