//! Keeps the statements that a frozen store leaves open between pages, and ends those for which another session waits.
//!
//! An open statement holds a lock on its table for as long as the destination takes. A migration would wait for that
//! lock, and all the application's queries of the table would queue behind the migration. Ending the statement costs
//! little: the next page opens another one after the last key, in the same snapshot.

use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use driftless_core::model::Position;
use parking_lot::Mutex;

use super::OpenRowStream;
use super::reader_cache::RangeReaderCache;
use crate::connect::PostgresConnector;
use crate::session::TypedQueries as _;

/// LIMIT: the pause between two checks, and so about the longest time that a migration waits.
const PAUSE: Duration = Duration::from_millis(250);

pub(super) struct OpenStatements(Arc<OpenStatementsInner>);

struct OpenStatementsInner {
    endpoint: PostgresConnector,
    streams: RangeReaderCache<OpenRowStream>,
    /// The server processes for which another session was waiting at the last check.
    blocking: Mutex<Vec<i32>>,
    watch: Once,
}

impl OpenStatements {
    pub(super) fn new(endpoint: &PostgresConnector) -> Self {
        Self(Arc::new(OpenStatementsInner {
            endpoint: endpoint.clone(),
            streams: RangeReaderCache::new(),
            blocking: Mutex::default(),
            watch: Once::new(),
        }))
    }

    /// Takes the statement of `range`, if the last row that it has returned is at `after`.
    pub(super) fn take(&self, range: &str, after: &Position) -> Option<OpenRowStream> {
        self.0.streams.take(range, after)
    }

    /// Keeps a statement for the next page of its range, unless another session waits for it.
    pub(super) fn keep(&self, range: &str, at: Position, stream: OpenRowStream) {
        self.0.streams.keep(range, at, stream);
        self.0.end_blocking();
        self.0.watch.call_once(|| {
            tokio::spawn(watch(Arc::downgrade(&self.0)));
        });
    }
}

impl OpenStatementsInner {
    fn end_blocking(&self) {
        let blocking = self.blocking.lock();
        self.streams
            .retain(|stream| !blocking.contains(&stream.lease.pid()));
    }
}

/// Looks for sessions that wait for a table, until the store is dropped.
async fn watch(statements: Weak<OpenStatementsInner>) {
    const BLOCKING: &str = "select pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) from pg_catalog.pg_locks \
        where locktype = 'relation' and not granted";
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(endpoint) = statements.upgrade().map(|open| open.endpoint.clone()) else {
            return;
        };
        // The scan itself reports a server that does not answer.
        if let Ok(session) = endpoint.borrow().await
            && let Ok(blocking) = session.values(BLOCKING, &[]).await
            && let Some(open) = statements.upgrade()
        {
            session.give_back();
            *open.blocking.lock() = blocking;
            open.end_blocking();
        }
    }
}
