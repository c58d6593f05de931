//! The two connections of a change feed, which can be opened before they are needed.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_postgres::Client;

use crate::connect::{PostgresConnector, ReplicationConnection};
use crate::session::SessionSettings;

/// LIMIT: how long unused connections stay open. One of them takes a WAL sender of the server.
const SPARE_LIFE: Duration = Duration::from_secs(5);

/// A replication connection, and a session for the catalog. They have logged in together, and so at the same server.
pub struct ChangeFeedConnections {
    pub(crate) endpoint: PostgresConnector,
    pub(crate) client: Client,
    pub(crate) replication: ReplicationConnection,
}

impl ChangeFeedConnections {
    /// Logs in.
    ///
    /// # Errors
    /// As [`PostgresConnector::session`].
    pub async fn open(endpoint: &PostgresConnector) -> Result<Self> {
        let (replication, client) = tokio::join!(
            endpoint.replication(),
            endpoint.session(&SessionSettings::ADMIN)
        );
        Ok(Self {
            endpoint: endpoint.clone(),
            replication: replication?,
            client: client?,
        })
    }
}

/// Holds connections for the next snapshot position or stream.
#[derive(Default)]
pub(crate) struct PreopenedConnections(Arc<Mutex<Option<PendingLogin>>>);

struct PendingLogin {
    task: JoinHandle<Result<ChangeFeedConnections>>,
    expires: Instant,
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PreopenedConnections {
    /// Runs `login` in the background, and keeps its result for a moment.
    pub(crate) fn provide(
        &self,
        login: impl Future<Output = Result<ChangeFeedConnections>> + Send + 'static,
    ) {
        let expires = Instant::now() + SPARE_LIFE;
        *self.0.lock() = Some(PendingLogin {
            task: tokio::spawn(login),
            expires,
        });

        let spare = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep_until(expires).await;
            if let Some(spare) = spare.upgrade() {
                spare.lock().take_if(|login| login.expires <= expires);
            }
        });
    }

    /// Returns the spare connections, or else new ones.
    pub(crate) async fn take(&self, endpoint: &PostgresConnector) -> Result<ChangeFeedConnections> {
        let pending = self.0.lock().take();
        if let Some(mut login) = pending {
            let is_old = login.task.is_finished();
            match (&mut login.task).await.map_err(|_| Error::stopped())? {
                Ok(connections) if !connections.client.is_closed() => return Ok(connections),
                Err(error) if !is_old => return Err(error),
                _ => {}
            }
        }
        Box::pin(ChangeFeedConnections::open(endpoint)).await
    }
}
