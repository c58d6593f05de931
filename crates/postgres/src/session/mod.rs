//! A session of the driver that has logged in: its settings, its queries, and the pool in which it waits.
//!
//! Nothing here connects. [`crate::connect`] does, and hands its sessions to the pool.

mod server_process;
mod session_pool;
pub(crate) mod session_settings;
pub(crate) mod source_locks;
mod typed_queries;

pub(crate) use server_process::ServerProcess;
pub(crate) use session_pool::ExportedSnapshotName;
pub use session_pool::{PooledSession, SessionPool};
pub use session_settings::{LockWait, SessionSettings};
pub(crate) use typed_queries::{QueryParameters, TypedQueries};
