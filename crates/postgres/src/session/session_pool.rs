//! Keeps sessions between short queries.
//!
//! A login with TLS and a password takes seven round trips, and a command runs dozens of queries. So everything that
//! was opened from one configured side shares its idle sessions. The pool never has more than were in use at once.
//!
//! Invariant: a session that reads in an exported snapshot goes only to readers of that snapshot. It stays until the
//! snapshot is released, because a new login might fail, or reach another server.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Client;

use super::{ServerProcess, SessionSettings, TypedQueries as _};

/// LIMIT: how long after its login a session may be reused. After that, driftless notices that a host name leads to
/// another server.
const LIFE: Duration = Duration::from_secs(30);

/// Idle sessions. Clones share them, and only clones are equal.
#[derive(Clone, Default)]
pub struct SessionPool {
    idle: Arc<Mutex<Vec<PooledSession>>>,
    /// By login, and also of sessions that never return here.
    servers: Arc<Mutex<BTreeMap<Arc<str>, LastReachedServer>>>,
}

/// Where a connection string has last led.
struct LastReachedServer {
    /// When that server was started. Unlike its system identifier, no copy of it shares that.
    started: SystemTime,
    /// When a session with it was last handed out.
    last_use: Instant,
    last_use_elsewhere: Option<Instant>,
}

/// The name of an exported snapshot. Only clones are equal, because two servers may choose the same name.
#[derive(Clone)]
pub(crate) struct ExportedSnapshotName(Arc<str>);

impl ExportedSnapshotName {
    /// Takes the result of `pg_export_snapshot`.
    pub(crate) fn new(name: &str) -> Self {
        Self(name.into())
    }

    /// Returns the name as the server knows it.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl PartialEq for ExportedSnapshotName {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// A session in use. Dropping it closes the session, because a query or a transaction may still be open.
pub struct PooledSession {
    client: Client,
    pub(crate) process: ServerProcess,
    pub(crate) settings: SessionSettings,
    /// What it has logged in to, and as whom.
    login: Arc<str>,
    expires: Instant,
    /// The snapshot in which its open transaction reads.
    pub(crate) snapshot: Option<ExportedSnapshotName>,
    pool: Weak<Mutex<Vec<Self>>>,
}

impl SessionPool {
    /// Takes the open session of this `login` that was used last, if the login still leads to its server.
    pub(crate) fn take(&self, login: &str) -> Option<PooledSession> {
        let mut servers = self.servers.lock();
        let server = servers.get_mut(login)?;

        let mut idle = self.idle.lock();
        idle.retain(PooledSession::is_usable);
        let index = idle.iter().rposition(|session| {
            session.snapshot.is_none()
                && *session.login == *login
                && session.process.server_started == server.started
        })?;

        server.last_use = Instant::now();
        Some(idle.remove(index))
    }

    /// Takes the open session that was used last among those that read in `snapshot`.
    pub(crate) fn take_in(&self, snapshot: &ExportedSnapshotName) -> Option<PooledSession> {
        let mut idle = self.idle.lock();
        idle.retain(PooledSession::is_usable);
        let index = idle
            .iter()
            .rposition(|session| session.snapshot.as_ref() == Some(snapshot))?;
        Some(idle.remove(index))
    }

    /// Ends the transactions of the idle sessions that read in `snapshot`, and offers them to everybody.
    pub(crate) fn release(&self, snapshot: &ExportedSnapshotName) {
        while let Some(mut session) = self.take_in(snapshot) {
            session.send("rollback");
            session.snapshot = None;
            session.give_back();
        }
    }

    /// Lets a new session return to this pool for [`LIFE`].
    pub(crate) fn adopt(
        &self,
        login: &Arc<str>,
        settings: SessionSettings,
        client: Client,
        process: ServerProcess,
    ) -> PooledSession {
        let pool = Arc::downgrade(&self.idle);
        let expires = Instant::now() + LIFE;
        let session = PooledSession {
            client,
            process,
            settings,
            login: Arc::clone(login),
            expires,
            snapshot: None,
            pool: Weak::clone(&pool),
        };
        tokio::spawn(async move {
            tokio::time::sleep_until(expires).await;
            pool.upgrade()
                .inspect(|idle| idle.lock().retain(PooledSession::is_usable));
        });
        session
    }

    /// Notes that a `login` has reached the server that was `started` then.
    pub(crate) fn note_server(&self, login: &Arc<str>, started: SystemTime) {
        let mut servers = self.servers.lock();
        let last_use_elsewhere = match servers.get(login) {
            Some(known) if known.started == started => known.last_use_elsewhere,
            other => other.map(|other| other.last_use),
        };

        let reached = LastReachedServer {
            started,
            last_use: Instant::now(),
            last_use_elsewhere,
        };
        servers.insert(Arc::clone(login), reached);
    }

    /// Whether this `login` has reached several servers `since` that time.
    pub(crate) fn has_moved(&self, login: &str, since: Instant) -> bool {
        let servers = self.servers.lock();
        servers
            .get(login)
            .is_some_and(|server| server.last_use_elsewhere >= Some(since))
    }

    /// Closes all idle sessions, except those in a snapshot. Returns whether there were any.
    pub(crate) fn clear(&self) -> bool {
        let mut idle = self.idle.lock();
        let closed = idle.extract_if(.., |session| session.snapshot.is_none());
        closed.count() > 0
    }
}

impl PartialEq for SessionPool {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.idle, &other.idle)
    }
}

impl Eq for SessionPool {}

impl PooledSession {
    /// Offers the session for reuse. The caller must have ended its transactions, and changed no setting. Only the
    /// transaction of its `snapshot` stays open.
    pub(crate) fn give_back(self) {
        if let Some(idle) = self.pool.upgrade().filter(|_| self.is_usable()) {
            idle.lock().push(self);
        }
    }

    /// Takes the session out of the pool for good.
    pub(crate) fn keep(self) -> Client {
        self.client
    }

    fn is_usable(&self) -> bool {
        let has_expired = self.snapshot.is_none() && Instant::now() >= self.expires;
        !self.client.is_closed() && !has_expired
    }
}

impl Deref for PooledSession {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
