//! Creates and checks what driftless needs at a server, and tells the operator what is wrong.
//!
//! - [`slot`] and [`publication`] create, inspect and drop the replication slot and the publication.
//! - [`head`] finds the end of the server's log. [`snapshot_position`] finds a position from which the server keeps all
//!   changes.
//! - `database` creates the database of a destination. `facts` reads the properties to compare between two servers.
//! - [`resume_check`] decides whether a stream can continue from a saved position.
//! - [`check`] runs the preflight checks, and `unseen` finds data that is not copied.
//!
//! driftless changes a source only if `manage` allows it. If not, it returns an error with the statement to run.

pub(crate) mod change_feed;
pub mod check;
pub(crate) mod database;
pub(crate) mod facts;
pub mod head;
pub mod publication;
pub mod resume_check;
pub(crate) mod rollback;
pub(crate) mod scratch;
pub(crate) mod server_role;
pub mod slot;
pub mod snapshot_position;
pub(crate) mod unseen;

pub(crate) mod check_settings;
pub(crate) mod check_sink;
mod check_source;
mod history;
pub(crate) mod switchover;

pub(crate) use check_settings::waits_for;

pub use super::name::TableName;
pub(crate) use super::name::quoted;
