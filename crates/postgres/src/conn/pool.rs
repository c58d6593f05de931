//! Keeps sessions between short queries.
//!
//! A login with TLS and a password takes seven round trips, and a command runs dozens of queries. So everything that
//! was opened from one configured side shares its idle sessions. The pool never has more than were in use at once.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::conn::Session;

/// LIMIT: how long after its login a session may be reused. After that, driftless notices that a host name leads to
/// another server.
const LIFE: Duration = Duration::from_secs(30);

/// Idle sessions. Clones share them, and only clones are equal.
#[derive(Clone, Default)]
pub struct Pool(Arc<Mutex<Vec<Borrowed>>>);

/// A session in use. Dropping it closes the session, because a query or a transaction may still be open.
pub struct Borrowed {
    client: Client,
    /// The id of the session's server process.
    pub(crate) pid: i32,
    pub(super) settings: Session,
    /// What it has logged in to, and as whom.
    login: Arc<str>,
    expires: Instant,
    pool: Weak<Mutex<Vec<Self>>>,
}

impl Pool {
    /// Takes the open session of this `login` that was used last.
    pub(super) fn take(&self, login: &str) -> Option<Borrowed> {
        let mut idle = self.0.lock();
        idle.retain(Borrowed::is_usable);
        idle.iter()
            .rposition(|session| *session.login == *login)
            .map(|index| idle.remove(index))
    }

    /// Lets a new session return to this pool for [`LIFE`].
    pub(super) fn adopt(
        &self,
        login: &Arc<str>,
        settings: Session,
        (client, pid): (Client, i32),
    ) -> Borrowed {
        let (pool, expires) = (Arc::downgrade(&self.0), Instant::now() + LIFE);
        let session = Borrowed {
            client,
            pid,
            settings,
            login: Arc::clone(login),
            expires,
            pool: Weak::clone(&pool),
        };
        tokio::spawn(async move {
            tokio::time::sleep_until(expires).await;
            pool.upgrade()
                .inspect(|idle| idle.lock().retain(Borrowed::is_usable));
        });
        session
    }

    /// Closes all idle sessions. Returns whether there were any.
    pub(crate) fn clear(&self) -> bool {
        self.0.lock().drain(..).count() > 0
    }
}

impl PartialEq for Pool {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Pool {}

impl Borrowed {
    /// Offers the session for reuse. The caller must have ended its transactions, and changed no setting.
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
        !self.client.is_closed() && Instant::now() < self.expires
    }
}

impl Deref for Borrowed {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
