//! Keeps a pool of read-only sessions, all with the same view of the data.
//!
//! A session that was in use during an error is not reused. If a caller stops reading a query's result early, the pool
//! terminates the query from another session. Otherwise the server would finish a large query whose result is no longer
//! needed.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_postgres::Client;

use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::{PooledSession, SessionSettings, TypedQueries as _};

/// A pool of read-only sessions that all have the same view of the data.
#[derive(Clone)]
pub(crate) struct SnapshotSessions(Arc<SnapshotSessionsInner>);

struct SnapshotSessionsInner {
    endpoint: PostgresConnector,
    /// The exported snapshot that all sessions read in, and the session whose transaction holds it. Without one, each
    /// statement sees the current data.
    snapshot: Option<(String, PooledSession)>,
    /// The idle sessions that are in the snapshot. Others return to the endpoint.
    idle: Mutex<Vec<PooledSession>>,
    permits: Arc<Semaphore>,
}

impl Drop for SnapshotSessionsInner {
    fn drop(&mut self) {
        for session in self
            .idle
            .get_mut()
            .drain(..)
            .chain(self.snapshot.take().map(|(_, holder)| holder))
        {
            session.send("rollback");
            session.give_back();
        }
    }
}

/// A session in use. When dropped, it returns to the pool, unless an answer is still being read.
pub(crate) struct SnapshotSession {
    member: Option<PooledSession>,
    sessions: SnapshotSessions,
    busy: bool,
    /// False if the session has got settings or a cursor of its own.
    pub is_reusable: bool,
    _permit: OwnedSemaphorePermit,
}

impl SnapshotSessions {
    /// Creates a pool of at most `count` sessions.
    pub(crate) fn new(
        endpoint: &PostgresConnector,
        count: usize,
        snapshot: Option<(String, PooledSession)>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(count));
        Self(Arc::new(SnapshotSessionsInner {
            endpoint: endpoint.clone(),
            snapshot,
            idle: Mutex::default(),
            permits,
        }))
    }

    pub(crate) fn endpoint(&self) -> &PostgresConnector {
        &self.0.endpoint
    }

    /// Whether all sessions read in one exported snapshot.
    pub(crate) fn is_frozen(&self) -> bool {
        self.0.snapshot.is_some()
    }

    /// Takes a session from the pool. Waits until one is free.
    pub(crate) async fn take(&self) -> Result<SnapshotSession> {
        let permit = Arc::clone(&self.0.permits).acquire_owned().await;
        let permit = permit
            .map_err(|_| Error::bug("cannot open a session for reading: the pool is closed"))?;
        let idle =
            std::iter::from_fn(|| self.0.idle.lock().pop()).find(|member| !member.is_closed());
        let member = match idle {
            Some(member) => member,
            None => self.connect().await?,
        };
        Ok(SnapshotSession {
            member: Some(member),
            sessions: self.clone(),
            busy: false,
            is_reusable: true,
            _permit: permit,
        })
    }

    async fn connect(&self) -> Result<PooledSession> {
        let client = self.0.endpoint.borrow_as(SessionSettings::READ).await?;
        if let Some((snapshot, _)) = &self.0.snapshot {
            let begin = format!(
                "begin isolation level repeatable read read only; set transaction snapshot '{snapshot}'"
            );
            // If this fails, the session that held the snapshot is gone, and the snapshot with it.
            client.batch_execute(&begin).await.map_err(|error| {
                Error::transient("cannot read from a snapshot: the server no longer has it")
                    .because(translate(&error, "use an exported snapshot"))
            })?;
        }
        Ok(client)
    }
}

impl SnapshotSession {
    pub(crate) fn client(&self) -> &Client {
        self.member
            .as_ref()
            .expect("a lease must have its session until it is dropped")
    }

    /// Marks the session as busy with a query. Until [`SnapshotSession::idle`], dropping the lease ends the session and its
    /// query.
    pub(crate) fn busy(&mut self) {
        self.busy = true;
    }

    /// Marks the session as idle: the query's result was read to its end.
    pub(crate) fn idle(&mut self) {
        self.busy = false;
    }
}

impl Drop for SnapshotSession {
    fn drop(&mut self) {
        let Some(member) = self.member.take() else {
            return;
        };
        if !self.busy {
            match (self.is_reusable, self.sessions.is_frozen()) {
                (true, true) => self.sessions.0.idle.lock().push(member),
                (true, false) => member.give_back(),
                (false, _) => {}
            }
            return;
        }
        let endpoint = self.sessions.0.endpoint.clone();
        let pid = member.pid;
        // Without a runtime, the process is about to exit. The server then ends the query at its next write.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Ok(client) = endpoint.session(&SessionSettings::ADMIN).await {
                    drop(
                        client
                            .rows("select pg_catalog.pg_terminate_backend($1)", &[&pid])
                            .await,
                    );
                }
                drop(member);
            });
        }
    }
}
