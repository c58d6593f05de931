//! A session of the driver that has logged in: its settings, its queries, and the pool in which it waits.
//!
//! Nothing here connects. [`crate::connect`] does, and hands its sessions to the pool.

mod pool;
pub(crate) mod settings;
mod typed_queries;

pub(crate) use pool::ExportedSnapshotName;
pub use pool::{PooledSession, SessionPool};
pub use settings::SessionSettings;
pub(crate) use typed_queries::{QueryParameters, TypedQueries};
