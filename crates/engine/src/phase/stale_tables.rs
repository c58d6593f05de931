//! Resyncs or stops single tables while the others are followed. See `docs/decisions/0037-a-table-fails-alone.md`.
//!
//! An error that [blames tables](Error::in_tables) ends the session, and makes these tables *stale*. From then on the
//! tail leaves them out. Beside it, each takes these steps:
//!
//! 1. [`refit`]: the source streams the table, and the sink takes its rows. If not, it is *stopped* until a retry.
//! 2. The tail passes a head that is newer than the table's definition, and is opened again with the table. So it brings
//!    no row in an older definition.
//! 3. [`TablesReadyForResync::compare`] writes the differences through windows.
//! 4. The tail passes another head, and the table is consistent with the others.
//!
//! Invariant: the checkpoint lists a stale table before it moves past any change of that table, and until step 4. After
//! a crash the table begins at step 1.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::slice;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeEdit, Checkpoint, CheckpointMarker, DetectedDamage, PartitionId, Position,
    SourceTable,
};
use driftless_core::page_reader::each_row_of;
use driftless_core::row_transform::RowTransform;

use crate::claimed_lanes::ClaimedLanes;
use crate::damage_brake::DamageBrake;
use crate::diff::comparison_counts::ComparisonCounts;
use crate::engine_status::StaleTable;
use crate::phase::covered_tables;
use crate::phase::resync::ResyncComparer;
use crate::pipeline::EnginePipeline;
use crate::session_plan::{self, SessionPlan};
use crate::{pipeline_gauges, preflight};

/// Returns whether a table may become stale now. The walks of a generation need all their tables.
pub(crate) fn may_isolate(claimed: &ClaimedLanes<'_>) -> bool {
    let settings = &claimed.pipeline.settings;
    let routed = slice::from_ref(claimed.dispatcher.routed());
    settings.isolates_tables
        && session_plan::plan(routed, &settings.scope.extent, false, claimed.foreign)
            == SessionPlan::Follow
}

/// Takes over the stale tables of the checkpoint, unless `plan` resyncs all tables anyway.
///
/// # Errors
/// PositionLost, if there are some and they cannot be resynced alone.
pub(crate) fn resume(claimed: &ClaimedLanes<'_>, plan: &SessionPlan) -> Result<()> {
    if matches!(plan, SessionPlan::Begin { .. }) {
        claimed
            .pipeline
            .status
            .update(|status| status.stale_tables.clear());
        return Ok(());
    }
    let routed = claimed.dispatcher.routed();
    add(
        claimed.pipeline,
        routed.stale_tables(),
        "the destination has it as unfinished",
    );
    let names = Vec::from_iter(claimed.pipeline.status.get().stale_tables.into_keys()).join(", ");
    // Within a transaction, a position counts the changes of the tables that the last tail had.
    if names.is_empty() || may_isolate(claimed) && !routed.is_within_transaction() {
        return Ok(());
    }
    Err(Error::position_lost(format!(
        "cannot continue the replica: changes are missing in {names}"
    )))
}

/// Makes tables stale. Returns those that already were.
fn add<'n>(
    pipeline: &EnginePipeline,
    names: impl IntoIterator<Item = &'n str>,
    why: &str,
) -> Vec<&'n str> {
    let stale = pipeline.status.get().stale_tables;
    let table = StaleTable {
        since: pipeline.clock.now(),
        error: None,
        is_due: true,
    };
    let (old, new): (Vec<_>, Vec<_>) = BTreeSet::from_iter(names)
        .into_iter()
        .partition(|name| stale.contains_key(*name));
    if !new.is_empty() {
        pipeline_gauges::tables_stale(pipeline.settings.id.as_str(), &new.join(", "), why);
    }
    pipeline.status.update(|status| {
        status
            .stale_tables
            .extend(new.into_iter().map(|name| (name.to_owned(), table.clone())))
    });
    old
}

fn stop(pipeline: &EnginePipeline, name: &str, error: &Error) {
    let before = pipeline.status.update(|status| {
        let table = status.stale_tables.get_mut(name)?;
        table.is_due = false;
        table.error.replace(error.to_string())
    });
    if before != Some(error.to_string()) {
        pipeline_gauges::table_stopped(pipeline.settings.id.as_str(), name, error);
    }
}

/// Makes the tables stale that `error` blames, and stops those whose resync it has ended. Returns the error with which
/// the session should end instead.
pub(crate) fn isolate(claimed: &ClaimedLanes<'_>, error: Error) -> Error {
    if error.tables().is_empty() || !may_isolate(claimed) {
        return error;
    }
    // Other errors have advice for an operator, who may not be needed.
    let is_lost = error.kind() == ErrorKind::PositionLost;
    let why = if is_lost {
        error.to_string()
    } else {
        "its changes could not be applied".to_owned()
    };
    let again = add(
        claimed.pipeline,
        error.tables().iter().map(String::as_str),
        &why,
    );
    if !is_lost {
        again
            .into_iter()
            .for_each(|name| stop(claimed.pipeline, name, &error));
    }
    Error::new(
        ErrorKind::StageLost,
        "some tables leave the stream until they are resynced",
    )
}

/// Blames the tables that the source leaves out, so that the checkpoint and the status say that they lack changes.
pub(crate) fn refuse_unfollowed(claimed: &ClaimedLanes<'_>) -> Result<()> {
    let mut names = claimed.pipeline.source.unfollowed();
    names.retain(|name| {
        claimed
            .pipeline
            .status
            .update(|status| !status.stale_tables.contains_key(name))
    });
    if names.is_empty() || !may_isolate(claimed) {
        Ok(())
    } else {
        Err(unfollowed().in_tables(names))
    }
}

fn unfollowed() -> Error {
    Error::position_lost("the source sends no changes for that")
        .with_remedy("See why", "driftless check")
}

/// Fails if the source cannot be trusted. All tables of a wiped source look new, and the replica's are not stale for that.
pub(crate) async fn refuse_wiped(pipeline: &EnginePipeline) -> Result<()> {
    if pipeline
        .source_store
        .tables()
        .await?
        .iter()
        .all(|table| table.is_pseudo())
    {
        // The stores show only streamed tables. If none can be streamed, `refit` reports why.
        drop(pipeline.source.resync_position().await);
    }
    refuse_untrusted(pipeline).await
}

async fn refuse_untrusted(pipeline: &EnginePipeline) -> Result<()> {
    match preflight::untrusted_source(pipeline).await? {
        Some(fact)
            if pipeline.settings.brake.is_some() && !pipeline.permissions().overrides(&fact) =>
        {
            Err(for_the_brake(&fact.harm()))
        }
        fact => fact.map_or(Ok(()), |fact| pipeline.admit(preflight::UPDATE, fact)),
    }
}

/// Returns the error that asks for a resync of all tables. The brake holds that before its first write.
fn for_the_brake(damage: &dyn Display) -> Error {
    Error::position_lost(format!("cannot resync single tables: {damage}"))
}

/// Leaves out the changes of the tables with these names.
pub(crate) struct TableExclusionFilter(pub(crate) BTreeSet<String>);

impl RowTransform for TableExclusionFilter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        batch.edit(|row, _| {
            Ok(if self.0.contains(&row.table.name) {
                ChangeEdit::LeaveOut
            } else {
                ChangeEdit::Keep
            })
        })
    }
}

/// Removes the stale tables from `tables`.
pub(crate) fn without(
    pipeline: &EnginePipeline,
    mut tables: Vec<Arc<SourceTable>>,
) -> Vec<Arc<SourceTable>> {
    pipeline
        .status
        .update(|status| tables.retain(|table| !status.stale_tables.contains_key(&table.name)));
    tables
}

/// Returns the entries of the tables that a tail must leave out.
pub(crate) fn left_out(
    pipeline: &EnginePipeline,
    refitted: Option<&TablesReadyForResync>,
) -> Vec<(PartitionId, Position)> {
    let names = pipeline.status.get().stale_tables.into_keys();
    let names = names.filter(|name| refitted.is_none_or(|refitted| !refitted.names.contains(name)));
    names
        .map(|name| (CheckpointMarker::Stale(&name).id(), Position::End))
        .collect()
}

/// Stale tables that are ready for their resync.
pub(crate) struct TablesReadyForResync {
    /// Their names, and those of stale tables that the source no longer streams.
    pub(crate) names: BTreeSet<String>,
    /// After this head, their changes have the definitions in `tables`.
    pub(crate) head: Checkpoint,
    tables: Vec<Arc<SourceTable>>,
    /// Their entries of [`covered_tables`], and those of all other tables.
    entries: Checkpoint,
    others: Checkpoint,
}

/// Waits until some stale tables are ready for their resync.
///
/// # Errors
/// If the source cannot be trusted, or if a resync would trip the `brake`.
pub(crate) async fn refit(
    pipeline: &EnginePipeline,
    brake: Option<DamageBrake>,
) -> Result<TablesReadyForResync> {
    let periods = pipeline.settings.timing.periods;
    loop {
        // A table that fails ends the resync of those beside it, so stopped tables come last.
        let is_retry = !pipeline.status.get().is_any_table_due();
        if is_retry {
            pipeline.clock.sleep(periods.tables).await;
        }
        let stale = pipeline.status.get().stale_tables.into_iter();
        let names: BTreeSet<_> = stale
            .filter(|(_, table)| is_retry || table.is_due)
            .map(|(name, _)| name)
            .collect();
        let refitted = match refuse_untrusted(pipeline).await {
            Ok(()) => try_refit(pipeline, names.clone(), brake.as_ref()).await,
            Err(error) if error.kind().is_recoverable() => Err(error),
            Err(error) => return Err(error),
        };
        match refitted {
            Ok(Err(damage)) => return Err(for_the_brake(&damage)),
            Ok(Ok(refitted)) if refitted.names.is_empty() => {}
            Ok(Ok(refitted)) => {
                pipeline.status.update(|status| {
                    status
                        .stale_tables
                        .iter_mut()
                        .for_each(|(name, one)| one.is_due = refitted.names.contains(name));
                });
                return Ok(refitted);
            }
            // A migration may still hold its locks.
            Err(error) if error.kind().is_transient() && !is_overdue(pipeline, &names) => {
                pipeline.clock.sleep(periods.tick).await;
            }
            Err(error) => names.iter().for_each(|name| stop(pipeline, name, &error)),
        }
    }
}

fn is_overdue(pipeline: &EnginePipeline, names: &BTreeSet<String>) -> bool {
    let stale = pipeline.status.get().stale_tables;
    let limit = pipeline.settings.timing.limits.progress;
    names
        .iter()
        .filter_map(|name| stale.get(name))
        .all(|table| pipeline.clock.now() > table.since + limit)
}

/// Returns the damage that a resync of `tables` would do. Reads the sink again: if the source did not stream a table when
/// the session began, the census lacks it.
async fn judge(
    pipeline: &EnginePipeline,
    tables: &[Arc<SourceTable>],
    brake: &DamageBrake,
) -> Result<Option<DetectedDamage>> {
    let mut brake = brake.without_census();
    each_row_of(&*pipeline.sink_store, tables, |row| brake.note(row, true)).await?;
    let mut removed = brake.clone();
    each_row_of(&*pipeline.source_store, tables, |row| removed.strike(row)).await?;
    Ok(brake.judge_resync(&removed).into_iter().next())
}

async fn try_refit(
    pipeline: &EnginePipeline,
    mut names: BTreeSet<String>,
    brake: Option<&DamageBrake>,
) -> Result<Result<TablesReadyForResync, DetectedDamage>> {
    pipeline.source.resync_position().await?;
    let store = &*pipeline.source_store;
    let (tables, others): (Vec<_>, Vec<_>) = store
        .tables()
        .await?
        .into_iter()
        .partition(|one| names.contains(&one.name));
    for name in pipeline.source.unfollowed() {
        if tables.iter().all(|table| table.name != name) && names.remove(&name) {
            stop(pipeline, &name, &unfollowed());
        }
    }
    // Take the stamps at once: they must not be newer than the definitions.
    let stamp = |tables| Checkpoint::from_iter(covered_tables::entries(store, tables));
    let others = stamp(&others);
    let stamps = tables.chunks(1).map(stamp).collect::<Vec<_>>();
    // The sink may drop partitions.
    if let Some(brake) = brake
        && let Some(damage) = judge(pipeline, &tables, brake).await?
    {
        return Ok(Err(damage));
    }
    let all_fit = tables.len() > 1 && pipeline.sink.refit(&tables).await.is_ok();
    let mut fitting = Vec::new();
    let mut entries = Checkpoint::default();
    for (table, stamp) in tables.into_iter().zip(stamps) {
        match if all_fit {
            Ok(())
        } else {
            pipeline.sink.refit(slice::from_ref(&table)).await
        } {
            Ok(()) => {
                entries.merge(&stamp);
                fitting.push(table);
            }
            Err(error) if error.kind().is_transient() => return Err(error),
            Err(error) => {
                stop(pipeline, &table.name, &error);
                names.remove(&table.name);
            }
        }
    }
    Ok(Ok(TablesReadyForResync {
        names,
        head: pipeline.source.head().await?.tail(),
        tables: fitting,
        entries,
        others,
    }))
}

impl TablesReadyForResync {
    /// Writes the differences of the tables.
    ///
    /// # Errors
    /// PositionLost for those that were altered meanwhile: the tail and the store may have encoded a key differently.
    pub(crate) async fn compare(&self, comparer: ResyncComparer<'_>) -> Result<ComparisonCounts> {
        let store = Arc::clone(&comparer.source);
        let tally = comparer
            .repair_tables(|table| self.tables.iter().any(|one| one.name == table.name))
            .await;
        let now = store.tables().await?;
        let altered: Vec<_> = self
            .tables
            .iter()
            .filter(|table| !now.contains(table))
            .map(|table| &table.name)
            .collect();
        if altered.is_empty() {
            return tally;
        }
        Err(Error::position_lost("cannot resync a table: it was altered again").in_tables(altered))
    }

    /// Records that the tables are consistent, and forgets those that are gone. Returns the dispatch's number.
    pub(crate) fn record(&self, claimed: &mut ClaimedLanes<'_>) -> Result<u64> {
        let is_outdated = |entry: &CheckpointMarker<'_>| match entry {
            CheckpointMarker::Stale(name) => self.names.contains(*name),
            CheckpointMarker::Table(id) => !id.is_empty() && !self.others.names(&entry.id()),
            _ => false,
        };
        let entries = claimed
            .dispatcher
            .routed()
            .entries()
            .map(|(entry, _)| entry);
        let forget: Vec<_> = entries
            .filter(is_outdated)
            .map(CheckpointMarker::id)
            .collect();
        let upto: Vec<_> = self
            .entries
            .iter()
            .map(|(entry, at)| (entry.clone(), at.clone()))
            .collect();
        claimed.dispatcher.edit_checkpoint(&forget, &upto)
    }

    /// Shows that the tables are consistent. [`Self::record`] must be durable.
    pub(crate) fn publish(&self, pipeline: &EnginePipeline) {
        self.tables.iter().for_each(|table| {
            pipeline_gauges::table_resynced(pipeline.settings.id.as_str(), &table.name)
        });
        pipeline.status.update(|status| {
            status
                .stale_tables
                .retain(|name, _| !self.names.contains(name))
        });
    }
}
