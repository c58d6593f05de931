//! Checks that the destination of a `replay` holds the state at which the replay begins. Changes that are applied to
//! any other state give one that the source never had.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{JournalReplayRange, SourceTable};
use driftless_core::row_store::RowStore as _;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_engine::diff::past_state_comparison::{PastStateComparison, PastStateCounts};
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};

use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pitr::history_writer::HistoryWriteRun;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore;

impl HistoryWriteRun<'_> {
    /// Fails unless the destination holds the state at `since`. `route` is the replay's, and `tables` are those that it
    /// changes. Writes nothing.
    ///
    /// # Errors
    /// Config, with the difference.
    pub(crate) async fn refuse_other_state(
        &self,
        route: &OpenPipeline,
        covers: &JournalReplayRange,
        tables: &[Arc<SourceTable>],
        since: &HistoryBound,
    ) -> Result<()> {
        // A topic and an audit log hold changes, and no state.
        if self.configured.dst.is_topic() || self.configured.is_audit() {
            return Ok(());
        }

        let fact = match &route.sink.database {
            Some(database) if !database.exists().await? => Some(WriteRefusal::NoStartState(
                "its database does not exist".to_owned(),
            )),
            // These have refusals of their own, which say more.
            _ if !self.force && self.is_source_or_replica(route, covers).await? => None,
            _ => match missing_tables(route, tables).await? {
                Some(fact) => Some(fact),
                None => {
                    let compared = Box::pin(self.compare_with_start(tables, since));
                    waiting("the comparison with the state at `--since`", compared).await?
                }
            },
        };
        let permissions = Overrides {
            force: self.force,
            ..Overrides::default()
        };
        admit(&self.attempt(), fact, permissions)
    }

    async fn compare_with_start(
        &self,
        changed_tables: &[Arc<SourceTable>],
        since: &HistoryBound,
    ) -> Result<Option<WriteRefusal>> {
        let covers = match restore::find(self, since, String::new()).await {
            Err(error) if error.kind() == ErrorKind::Config => {
                let why = "the history has no snapshot from before that time to compare it with";
                return Ok(Some(WriteRefusal::OtherStartState(why.to_owned())));
            }
            found => found?,
        };
        let restore::PreparedRestore {
            pages,
            past,
            mut route,
            ..
        } = restore::open(self, &covers).await?;
        if !route.is_cluster() {
            // A table that was created later must be empty.
            let mut tables = pages.tables().await?;
            for table in changed_tables {
                if tables.iter().all(|known| known.name != table.name) {
                    tables.push(Arc::clone(table));
                }
            }
            route.sink.limit_to_tables(&tables)?;
        }

        let layout = self.configured.dst.layout();
        let mut comparison =
            PastStateComparison::new(&*route.sink.store, &*route.converter, layout);
        let pool = BatchPool::for_memory(self.config.memory_of_one());
        let mut tail = route.source.source.tail(&covers.begin, &pool).await?;
        while !past.is_done() {
            let batch = tail.next().await?;
            comparison.add_changes(&batch).await?;
            let upto = [(batch.partition.clone(), batch.upto().clone())];
            tail.release(&upto.into_iter().collect()).await?;
        }
        Ok(refusal_of(comparison.finish(&*route.source.store).await?))
    }
}

/// Returns a fact if the destination lacks some of `tables`. A replay creates none.
async fn missing_tables(
    route: &OpenPipeline,
    tables: &[Arc<SourceTable>],
) -> Result<Option<WriteRefusal>> {
    if route.is_cluster() {
        return Ok(None);
    }
    let ranges = route.sink.store.ranges(1).await?;
    let missing: Vec<_> = tables
        .iter()
        .filter(|table| !table.is_pseudo())
        .map(|table| table.name.as_str())
        .filter(|name| ranges.iter().all(|range| range.table.name != *name))
        .collect();
    Ok(match missing[..] {
        [] => None,
        [""] => Some("its table does not exist".to_owned()),
        _ => Some(format!(
            "it lacks tables that the replay changes: {}",
            missing.join(", ")
        )),
    }
    .map(WriteRefusal::NoStartState))
}

fn refusal_of(counts: PastStateCounts) -> Option<WriteRefusal> {
    let PastStateCounts {
        same,
        missing,
        different,
        extra,
    } = counts;
    match (same, missing, different, extra) {
        (_, 0, 0, 0) => None,
        (0, _, 0, 0) => Some(WriteRefusal::NoStartState("it is empty".to_owned())),
        _ => Some(WriteRefusal::OtherStartState(format!(
            "its rows differ from that state: {missing} missing, {different} different, {extra} extra, {same} equal"
        ))),
    }
}
