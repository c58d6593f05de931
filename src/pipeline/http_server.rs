//! Serves HTTP on a TCP port or a Unix socket, so that no client can lock out another.
//!
//! `axum::serve` has no limit on connections and no timeout. Here a connection serves one request. If too many are
//! open, the oldest is closed: a probe needs its connection for a millisecond, so it never waits behind clients that
//! hang.

use std::collections::VecDeque;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// LIMIT: open connections. Scrapers, probes and commands need fewer.
const MAX_CONNECTIONS: usize = 64;
/// LIMIT: how long a client may take to send its request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// LIMIT: size of the head of a request in bytes. Browsers and scrapers send less than 4 KiB.
const MAX_HEAD: usize = 16 << 10;
/// LIMIT: how long a stopping server lets answers leave. A stopped pipeline never answers some requests.
const GRACE: Duration = Duration::from_millis(250);
/// Pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers the connections that `accept` returns, until `stop` is cancelled.
pub(crate) async fn serve<F, S, A>(accept: impl Fn() -> F, router: Router, stop: &CancellationToken)
where
    F: Future<Output = std::io::Result<(S, A)>>,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut tasks = JoinSet::new();
    let mut open = VecDeque::<AbortHandle>::new();
    let mut http = http1::Builder::new();
    http.keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT)
        .max_buf_size(MAX_HEAD);
    while let Some(accepted) = stop.run_until_cancelled(accept()).await {
        while tasks.try_join_next().is_some() {}
        open.retain(|task| !task.is_finished());
        if open.len() >= MAX_CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        match accepted {
            Ok((stream, _)) => {
                let service = TowerToHyperService::new(router.clone());
                open.push_back(tasks.spawn(http.serve_connection(TokioIo::new(stream), service)));
                // Answer before a flood of further connections makes this one the oldest.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                // Most likely the process is out of file descriptors: give it time to close some.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    drop(tokio::time::timeout(GRACE, async { while tasks.join_next().await.is_some() {} }).await);
}
