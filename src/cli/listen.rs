//! Accepts TCP connections and handles them in parallel, up to a limit.
//!
//! This file does not know the protocol on the connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections on `listener`, and passes each to `handle`, at most `limit` at a time. Further connections wait.
/// When `stop` is cancelled, closes all open connections and returns. `name` identifies the server in log messages.
pub async fn serve<C>(
    listener: &TcpListener,
    name: &'static str,
    limit: usize,
    stop: CancellationToken,
    handle: impl Fn(TcpStream) -> C,
) where
    C: Future<Output = ()> + Send + 'static,
{
    let mut connections = tokio::task::JoinSet::new();
    let permits = Arc::new(Semaphore::new(limit));
    let stopped = stop.cancelled();
    tokio::pin!(stopped);
    loop {
        let permit = tokio::select! {
            biased;
            () = &mut stopped => return,
            permit = Arc::clone(&permits).acquire_owned() => permit,
        };
        let Ok(permit) = permit else { return };
        while connections.try_join_next().is_some() {}
        let stream = tokio::select! {
            biased;
            () = &mut stopped => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Most likely the process is out of file descriptors: give it time to close some.
                    tracing::warn!(%error, "{name} could not accept a connection");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            },
        };
        let handling = handle(stream);
        connections.spawn(async move {
            handling.await;
            drop(permit);
        });
    }
}
