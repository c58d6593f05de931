//! Creates a frozen store, whose tables and definitions stay those of its snapshot.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::row_store::RowStore;
use parking_lot::Mutex;

use super::read_plan::TableReadPlan;
use super::read_sessions::SnapshotSessions;
use super::{PostgresStore, SESSIONS};
use crate::errors::translate;
use crate::session::{ExportedSnapshotName, SessionSettings, TypedQueries as _};

/// LIMIT: snapshots to take in a row if a migration commits each time. The caller's own retries come on top.
const ATTEMPTS: u32 = 3;

impl PostgresStore {
    /// Returns a store that reads in a new snapshot. Its tables and their definitions are those of the snapshot.
    pub(super) async fn freeze(&self) -> Result<Box<dyn RowStore>> {
        let mut before = self.plans.lock().clone();
        if before.is_empty() {
            before = by_name(self.load().await?);
        }
        for _ in 0..ATTEMPTS {
            let sessions = self.export_snapshot().await?;
            // Definitions cannot be read in the snapshot. It has them if they are the same before and after it.
            let after = by_name(self.load().await?);
            let is_known = |(name, plan): (&String, &Arc<TableReadPlan>)| {
                before
                    .get(name)
                    .is_some_and(|known| known.shape == plan.shape)
            };
            if before.len() == after.len() && after.iter().all(is_known) {
                return Ok(Box::new(Self {
                    sessions,
                    plans: Mutex::new(after),
                    ..Self::new(self.sessions.endpoint(), self.view.clone())
                }));
            }
            before = after;
        }
        Err(Error::new(
            ErrorKind::StageLost,
            "cannot take a snapshot of the source: its tables are being altered",
        ))
    }

    async fn export_snapshot(&self) -> Result<SnapshotSessions> {
        let endpoint = self.sessions.endpoint();
        let holder = endpoint.borrow_as(SessionSettings::READ).await?;
        let failed = |error| translate(&error, "export a snapshot for reading");
        let (begun, snapshot) = tokio::join!(
            holder.batch_execute("begin isolation level repeatable read read only"),
            holder.value("select pg_catalog.pg_export_snapshot()", &[])
        );
        let snapshot: String = begun.and(snapshot).map_err(failed)?;
        let snapshot = (ExportedSnapshotName::new(&snapshot), holder);
        Ok(SnapshotSessions::new(endpoint, SESSIONS, Some(snapshot)))
    }

    /// Returns the plans that the store has, in the catalog's order.
    pub(super) fn cached_plans(&self) -> Vec<Arc<TableReadPlan>> {
        let mut plans: Vec<_> = self.plans.lock().values().cloned().collect();
        plans.sort_by_cached_key(|plan| plan.shape.table_name());
        plans
    }
}

fn by_name(plans: Vec<Arc<TableReadPlan>>) -> HashMap<String, Arc<TableReadPlan>> {
    let named = plans
        .into_iter()
        .map(|plan| (plan.table.name.clone(), plan));
    named.collect()
}

/// Puts the tables that were rewritten last at the front. A table that is emptied and refilled all the time is then read
/// right after the snapshot, and does not make a long copy start again for ever.
pub(super) fn sort_by_last_rewrite(plans: &mut [Arc<TableReadPlan>]) {
    plans.sort_by_cached_key(|plan| {
        let files = plan.shape.rewritten.as_deref().unwrap_or_default();
        Reverse(files.split(' ').flat_map(str::parse::<u32>).max())
    });
}
