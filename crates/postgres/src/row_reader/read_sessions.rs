//! Lends a limited number of the pool's sessions to a store. They are read-only, and have the same view of the data.
//!
//! A session that was in use during an error is not reused. If a caller stops reading a query's result early, its lease
//! terminates the query from another session. Otherwise the server would finish a large query whose result is no longer
//! needed.
//!
//! Invariant: a session that is not lent holds no lock on a table, even while it stays in its snapshot.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, RowStream};

use super::read_plan::TableReadPlan;
use super::snapshot_check::{altered_after_snapshot, lock_unaltered};
use crate::connect::PostgresConnector;
use crate::errors::translate;
use crate::session::source_locks::{READ_PATIENCE, repeat_while_locked};
use crate::session::{ExportedSnapshotName, PooledSession, SessionSettings, TypedQueries as _};

/// A share of the pool: read-only sessions that all have the same view of the data.
#[derive(Clone)]
pub(crate) struct SnapshotSessions(Arc<SnapshotSessionsInner>);

struct SnapshotSessionsInner {
    endpoint: PostgresConnector,
    /// The exported snapshot that all sessions read in, and the session whose transaction holds it. Without one, each
    /// statement sees the current data.
    snapshot: Option<(ExportedSnapshotName, PooledSession)>,
    permits: Arc<Semaphore>,
}

impl Drop for SnapshotSessionsInner {
    fn drop(&mut self) {
        if let Some((snapshot, holder)) = self.snapshot.take() {
            self.endpoint.pool().release(&snapshot);
            holder.send("rollback");
            holder.give_back();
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
    /// Lends at most `count` sessions at once.
    pub(crate) fn new(
        endpoint: &PostgresConnector,
        count: usize,
        snapshot: Option<(ExportedSnapshotName, PooledSession)>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(count));
        Self(Arc::new(SnapshotSessionsInner {
            endpoint: endpoint.clone(),
            snapshot,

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
        let member = self.borrow().await?;
        Ok(SnapshotSession {
            member: Some(member),
            sessions: self.clone(),
            busy: false,
            is_reusable: true,
            _permit: permit,
        })
    }

    /// Starts a query in a session of the pool, which stays busy until the caller has read all rows. While the table
    /// is locked, gives way and tries again. In a snapshot, fails if that can no longer show the table of `plan`.
    pub(crate) async fn query(
        &self,
        plan: &TableReadPlan,
        sql: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
        failed: impl Fn(tokio_postgres::Error) -> Error,
    ) -> Result<(SnapshotSession, RowStream)> {
        let attempt = || async {
            let mut lease = self.take().await?;
            lease.busy();
            let asking = lease.client().query_typed_raw(sql, parameters.to_vec());
            let check =
                async { Ok(!self.is_frozen() || lock_unaltered(lease.client(), plan).await?) };
            let (is_unaltered, rows) = tokio::join!(biased; check, asking);
            if matches!(is_unaltered, Ok(false)) {
                return Err(altered_after_snapshot(plan));
            }
            match is_unaltered.and(rows) {
                Ok(rows) => Ok((lease, rows)),
                Err(error) => {
                    // After a lock timeout, the session can be used again.
                    lease.busy = error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE);
                    Err(failed(error))
                }
            }
        };
        repeat_while_locked(READ_PATIENCE, attempt).await
    }

    async fn borrow(&self) -> Result<PooledSession> {
        let endpoint = &self.0.endpoint;
        let Some((snapshot, _)) = &self.0.snapshot else {
            return endpoint.borrow_as(SessionSettings::READ).await;
        };
        if let Some(session) = endpoint.pool().take_in(snapshot) {
            return Ok(session);
        }

        let mut session = endpoint.borrow_as(SessionSettings::READ).await?;
        let begin = format!(
            "begin isolation level repeatable read read only; set transaction snapshot '{}'; savepoint unlocked",
            snapshot.as_str()
        );
        // If this fails, the session that held the snapshot is gone, and the snapshot with it.
        session.batch_execute(&begin).await.map_err(|error| {
            Error::transient("cannot read from a snapshot: the server no longer has it")
                .because(translate(&error, "use an exported snapshot"))
        })?;
        session.snapshot = Some(snapshot.clone());
        Ok(session)
    }
}

impl SnapshotSession {
    fn member(&self) -> &PooledSession {
        self.member
            .as_ref()
            .expect("a lease must have its session until it is dropped")
    }

    pub(crate) fn client(&self) -> &Client {
        self.member()
    }

    /// Returns the id of the session's server process.
    pub(crate) fn pid(&self) -> i32 {
        self.member().process.pid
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
            if member.snapshot.is_some() {
                member.send("rollback to unlocked");
            }
            if self.is_reusable {
                member.give_back();
            }
            return;
        }
        let endpoint = self.sessions.0.endpoint.clone();
        // Without a runtime, the process is about to exit. The server then ends the query at its next write.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Ok(client) = endpoint.session(&SessionSettings::ADMIN).await {
                    drop(member.process.terminate(&client).await);
                }
                drop(member);
            });
        }
    }
}
