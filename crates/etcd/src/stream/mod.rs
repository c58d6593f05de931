//! Follows a cluster: reads its watch (etcd's stream of changes), and polls leases, whose renewals no watch reports.
//!
//! | file | what |
//! |---|---|
//! | `revision_assembler` | puts answers together into whole revisions; pure |
//! | `watch_health` | distinguishes an idle watch from a dead one; pure |
//! | `lease_schedule` | decides which leases to read again, and when; pure |
//! | `watch_connection` | one watch at one member |
//! | `read_ahead_watches` | more watches that read ahead while the stream is far behind |
//! | `lease_refresh` | reads leases again, and the rows of renewed ones |
//! | `stream_follower` | the task that turns all of this into batches |
//! | `shared_state` | the state that the source and the task share |
//! | `change_stream` | opens the stream that the engine reads |

pub(crate) mod change_stream;
mod lease_refresh;
pub(crate) mod lease_schedule;
mod read_ahead_watches;
pub(crate) mod revision_assembler;
mod shared_state;
mod stream_follower;
mod watch_connection;
pub(crate) mod watch_health;

use driftless_core::error::Result;
use driftless_core::source::BoxedFuture;
pub(crate) use shared_state::SharedWatchState;

const ATTEMPT: &str = "follow an etcd cluster";

/// Waits for a future, or forever if there is none. Cancel-safe.
async fn poll<T>(future: &mut Option<BoxedFuture<'static, T>>) -> Result<T> {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
