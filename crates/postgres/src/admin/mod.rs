//! Creates and checks what driftless needs at a server.
//!
//! - [`replication_slot`] and [`publication`] create, inspect and drop the replication slot and the publication.
//!   `write_obstacles` finds the tables that must not be published.
//! - [`wal_head`] finds the end of the server's log. [`snapshot_position`] finds a position from which the server keeps all
//!   changes.
//! - `create_database` creates the database of a destination. `endpoint_summary` reads the properties to compare
//!   between two servers.
//! - [`resume_check`] decides whether a stream can continue from a saved position.
//!
//! driftless changes a source only if `manage` allows it. If not, it returns an error with the statement to run.

pub(crate) mod auth_server_role;
pub(crate) mod change_feed_check;
pub(crate) mod create_database;
pub(crate) mod endpoint_summary;
pub mod publication;
pub mod replication_slot;
pub mod resume_check;
pub(crate) mod rollback_detection;
pub(crate) mod server_settings;
pub mod snapshot_position;
pub(crate) mod switchover_watcher;
mod timeline_history;
pub mod wal_head;
pub(crate) mod write_obstacles;
