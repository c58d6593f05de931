//! Connects to PostgreSQL: from a connection string to an authenticated stream, with errors that say what went wrong.
//!
//! [`PostgresConnector`] is the only entry point. It opens two kinds of connection, which share the code up to the login: driver
//! sessions ([`PostgresConnector::session`]), and replication connections that bypass the driver ([`PostgresConnector::replication`]).
//! `errors` translates the errors of the driver and the server.

mod auth;
mod binding;
mod connector;
pub(crate) mod conninfo;
mod dial;
pub mod dsn_parser;
pub(crate) mod errors;
pub mod feed;
mod keys;
mod libpq;
mod login;
mod passfile;
mod pool;
mod pooler;
mod query;
mod replication;
mod service;
mod session;
mod stream;
mod tls;
mod token;

pub use connector::PostgresConnector;
pub(crate) use connector::start_time;
pub use conninfo::ConnInfo;
pub use errors::{translate, translate_of_rows};
pub use pool::{PooledSession, SessionPool};
pub(crate) use pooler::PoolerKind;
pub(crate) use query::{QueryParameters, TypedQueries};
pub use replication::{QueryError, ReplicationConn, TextRow};
pub use session::SessionSettings;
