//! Creates and checks what driftless needs at a server.
//!
//! - [`slot`] and [`publication`] create, inspect and drop the replication slot and the publication.
//! - [`head`] finds the end of the server's log. [`snapshot_position`] finds a position from which the server keeps all
//!   changes.
//! - `database` creates the database of a destination. `side_summary` reads the properties to compare between two
//!   servers.
//! - [`resume_check`] decides whether a stream can continue from a saved position.
//!
//! driftless changes a source only if `manage` allows it. If not, it returns an error with the statement to run.

pub(crate) mod auth_server_role;
pub(crate) mod change_feed;
pub(crate) mod database;
pub mod head;
pub mod publication;
pub mod resume_check;
pub(crate) mod rollback;
pub(crate) mod server_settings;
pub(crate) mod side_summary;
pub mod slot;
pub mod snapshot_position;
pub(crate) mod switchover;
mod timeline_history;
