//! Follows a cluster: reads its watch (etcd's stream of changes), and polls leases, whose renewals no watch reports.
//!
//! | file | what |
//! |---|---|
//! | `assemble` | puts answers together into whole revisions; pure |
//! | `health` | distinguishes an idle watch from a dead one; pure |
//! | `due` | decides which leases to read again, and when; pure |
//! | `link` | one watch at one member |
//! | `ahead` | more watches that read ahead while the stream is far behind |
//! | `refresh` | reads leases again, and the rows of renewed ones |
//! | `follow` | the task that turns all of this into batches |
//! | `shared` | the state that the source and the task share |
//! | `tail` | opens the stream that the engine reads |

mod ahead;
pub(crate) mod assemble;
pub(crate) mod due;
mod follow;
pub(crate) mod health;
mod link;
mod refresh;
mod shared;
pub(crate) mod tail;

use driftless_core::error::Result;
use driftless_core::source::BoxedFuture;
pub(crate) use shared::WatchState;

const ATTEMPT: &str = "follow an etcd cluster";

/// Waits for a future, or forever if there is none. Cancel-safe.
async fn poll<T>(future: &mut Option<BoxedFuture<'static, T>>) -> Result<T> {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
