//! Keeps the trouble of single tables from the rest of a capture. See `docs/decisions/0037-a-table-fails-alone.md`.
//!
//! If the source blames tables, the next capture continues without them. Once it has passed a newer head, it ends, and
//! the capture after it has them again.
//!
//! Invariant: each such step is a gap of the history, followed by a
//! [`JournalEventRecord::Continued`](crate::JournalEventRecord::Continued). Only followers read across it, and those
//! that want one of its tables fail with that table.

use std::collections::BTreeSet;
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, CheckpointMarker, Position};
use driftless_core::source::{ChangeStream, Source};
use parking_lot::Mutex;

use super::shared_capture_state::SharedCaptureState;

/// The names of tables.
pub(super) type TableNames = BTreeSet<String>;

/// The tables that the captures of one relay leave out.
#[derive(Default)]
pub(super) struct ExcludedTables {
    /// See [`super::RelaySettings::isolates_tables`].
    pub(super) is_allowed: bool,
    /// Those of the last capture that has begun.
    pub(super) now: Mutex<TableNames>,
    /// Those of the next one.
    pub(super) next: Mutex<TableNames>,
}

impl ExcludedTables {
    /// Whether a capture can continue after `error`, without some tables.
    pub(super) fn isolates(&self, error: &Error) -> bool {
        self.is_allowed && !error.tables().is_empty()
    }

    /// Has the next capture leave out the tables that `error` blames. Returns whether any of them is new.
    pub(super) fn blame(&self, error: &Error) -> bool {
        let mut next = self.next.lock();
        let before = next.len();
        next.extend(error.tables().iter().filter(|_| self.is_allowed).cloned());
        next.len() > before
    }

    /// Opens the source's stream for the next capture.
    ///
    /// # Errors
    /// PositionLost, if a table would leave in the middle of a transaction: positions count its changes.
    pub(super) async fn tail(
        &self,
        source: &dyn Source,
        from: &Checkpoint,
        pool: &BatchPool,
    ) -> Result<Box<dyn ChangeStream>> {
        loop {
            let mut without = from.clone();
            let next = self.next.lock().clone();
            if from.is_within_transaction() && !next.is_subset(&self.now.lock()) {
                return Err(Error::position_lost(
                    "a table was altered in the middle of a large transaction",
                ));
            }
            next.iter().for_each(|name| {
                without.advance(&CheckpointMarker::Stale(name).id(), &Position::End)
            });
            match source.tail(&without, pool).await {
                Err(error) if self.blame(&error) => {}
                opened => return opened,
            }
        }
    }

    /// Returns the tables that are left out, and need no operator to come back.
    pub(super) fn due(&self, source: &dyn Source) -> TableNames {
        let mut due = self.now.lock().clone();
        if !due.is_empty() {
            let unfollowed = source.unfollowed();
            due.retain(|name| !unfollowed.contains(name));
        }
        due
    }

    /// Waits until the journal has passed all changes that some tables had in older definitions. Returns these tables.
    pub(super) async fn returning(
        &self,
        source: &dyn Source,
        hub: &SharedCaptureState,
        tick: Duration,
    ) -> TableNames {
        if self.now.lock().is_empty() {
            std::future::pending::<()>().await;
        }
        let mut logged = String::new();
        loop {
            tokio::time::sleep(tick).await;
            let due = self.due(source);
            if due.is_empty() {
                continue;
            }
            // A new table enters the stream here.
            let passed = async {
                source.resync_position().await?;
                hub.reach(&source.head().await?).await
            };
            match passed.await.map_err(|error| error.to_string()) {
                Ok(()) => return due,
                Err(error) if error == logged => {}
                Err(error) => {
                    tracing::warn!(
                        error,
                        "could not take tables back into the journal; retrying"
                    );
                    logged = error;
                }
            }
        }
    }
}
