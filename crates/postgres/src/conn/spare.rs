//! Reuses a session for short queries that follow each other.
//!
//! A starting pipeline runs dozens of queries. A new session for each would cost a login, several round trips and a
//! server process. Sessions are reused only briefly, so driftless still notices a failover or a changed password.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use driftless_core::error::Result;
use parking_lot::Mutex;
use tokio_postgres::Client;

/// LIMIT: how long after its login a session may be reused.
const LIFE: Duration = Duration::from_secs(2);

/// Holds a session while it is idle. A timer task owns the slot; all other references are weak. After [`LIFE`], the
/// task drops the slot, which closes the idle session.
type Slot<T> = Mutex<Option<T>>;

/// Caches the most recently opened session for `LIFE`.
pub struct Spare<T>(Mutex<Weak<Slot<T>>>);

/// A session in use. Dropping it closes the session, because a query or a transaction may still be open.
pub struct Borrowed<T> {
    session: T,
    slot: Weak<Slot<T>>,
}

impl<T> Default for Spare<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + 'static> Spare<T> {
    /// Returns the cached session if it is idle and still open; otherwise awaits `open` for a new one. `client` gives
    /// access to a session's driver client, to check whether the connection has closed.
    pub async fn borrow(
        &self,
        open: impl Future<Output = Result<T>>,
        client: fn(&T) -> &Client,
    ) -> Result<Borrowed<T>> {
        let slot = self.0.lock().clone();
        let idle = slot.upgrade().and_then(|slot| slot.lock().take());
        if let Some(session) = idle.filter(|session| !client(session).is_closed()) {
            return Ok(Borrowed { session, slot });
        }
        let (session, owned) = (Box::pin(open).await?, Arc::default());
        let slot = Arc::downgrade(&owned);
        self.0.lock().clone_from(&slot);
        tokio::spawn(async move {
            tokio::time::sleep(LIFE).await;
            drop(owned);
        });
        Ok(Borrowed { session, slot })
    }
}

impl<T> Borrowed<T> {
    /// Offers the session for reuse. The caller must have ended all its queries and transactions.
    pub(crate) fn give_back(self) {
        if let Some(slot) = self.slot.upgrade() {
            slot.lock().replace(self.session);
        }
    }
}

impl<T> Deref for Borrowed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.session
    }
}
