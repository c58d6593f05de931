//! Tracks which tables the copy covers. Needed for sources that stream only selected tables, such as those of a
//! publication.
//!
//! If an operator adds a table to the stream, or drops and recreates a table, the stream delivers the table's new
//! changes but not its existing rows. If a table leaves the stream for a while, the changes of that period are lost.
//!
//! So driftless writes an entry for every covered table into the checkpoint of every lane. It compares the entries with
//! the source at each start, and regularly while the stream runs. If the copy lacks rows or changes that the stream
//! will not deliver, the table is [stale](super::stale_tables), or this is a gap.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, CheckpointMarker, PartitionId, Position, SourceTable};
use driftless_core::row_store::{RowStore, TableFingerprint};

use crate::claimed_lanes::ClaimedLanes;
use crate::phase::stale_tables;
use crate::pipeline::EnginePipeline;
use crate::replication_mode::ReplicationMode;

/// The name and the stamp of each table in the stream.
type StreamedTables = Vec<(String, TableFingerprint)>;

/// Returns the tables that have a [`TableFingerprint`], and so need an entry. Some sources have no stamps.
fn streamed(store: &dyn RowStore, tables: &[Arc<SourceTable>]) -> StreamedTables {
    tables
        .iter()
        .filter_map(|table| Some((table.name.clone(), store.stamp(table)?)))
        .collect()
}

/// Returns the checkpoint entries that record which tables the copy covers. The lanes commit them with the pin.
pub(crate) fn entries(
    store: &dyn RowStore,
    tables: &[Arc<SourceTable>],
) -> Vec<(PartitionId, Position)> {
    all_entries(&streamed(store, tables))
}

fn all_entries(streamed: &StreamedTables) -> Vec<(PartitionId, Position)> {
    let first = (!streamed.is_empty()).then(|| (CheckpointMarker::Table("").id(), Position::End));
    first
        .into_iter()
        .chain(streamed.iter().map(|(_, stamp)| entry(stamp)))
        .collect()
}

fn entry(stamp: &TableFingerprint) -> (PartitionId, Position) {
    let fingerprint = if stamp.fingerprint.is_empty() {
        Position::End
    } else {
        Position::at(&stamp.fingerprint)
    };
    (CheckpointMarker::Table(&stamp.id).id(), fingerprint)
}

/// Returns whether the stream has delivered every change of a table since the table was copied. `entry` holds the
/// table's fingerprint from the checkpoint, and `stamp` describes the table now.
fn has_all_changes(entry: &Position, stamp: &TableFingerprint) -> bool {
    match entry.boundary() {
        // The store knew no fingerprint.
        None => true,
        Some([]) => false,
        Some(before) => str::from_utf8(before)
            .is_ok_and(|before| (stamp.is_continuous)(before, &stamp.fingerprint)),
    }
}

/// Checks that a resumed copy covers all tables in the stream, and that the sink has not lost any of them.
///
/// # Errors
/// PositionLost, if the copy or the sink lacks rows.
pub(crate) async fn prove(
    claimed: &mut ClaimedLanes<'_>,
    lanes: &[Checkpoint],
    tables: &[Arc<SourceTable>],
) -> Result<()> {
    let mut upto = missing_entries(
        lanes,
        &streamed(claimed.pipeline.source_store.as_ref(), tables),
    )?;
    let lost = claimed
        .pipeline
        .sink
        .lost(claimed.pipeline.converter.sink_tables(tables))
        .await?;
    if !lost.is_empty() && claimed.pipeline.settings.mode == ReplicationMode::Overlay {
        return Err(Error::config(format!(
            "cannot continue an unfinished restore or replay: the destination has lost the tables {}; recover these \
             tables with their rows, or start again in another destination",
            lost.join(", ")
        )));
    }
    if !lost.is_empty() && !stale_tables::may_isolate(claimed) {
        // Record the loss first. The sink is about to create these tables again, and after a crash the next session
        // would not notice that they are empty.
        upto = vec![(CheckpointMarker::Replaced.id(), Position::End)];
    }
    if let Some(seq) = replace_entries(claimed, &upto)? {
        claimed.wait_until_durable(seq).await?;
    }
    if lost.is_empty() {
        return Ok(());
    }
    Err(data_missing(lost))
}

fn data_missing(tables: Vec<String>) -> Error {
    Error::position_lost(format!(
        "cannot continue the replica: data is missing in these tables: {}; each was dropped in the destination, was \
         renamed at the source, or lacks the values of a new column; a resync follows",
        tables.join(", ")
    ))
    .in_tables(tables)
}

/// The result of one periodic read of both sides' tables.
pub(crate) struct CurrentTables {
    source: Vec<Arc<SourceTable>>,
    /// See [`driftless_core::sink::Sink::lost`]. A table without changes would otherwise stay missing unnoticed.
    lost: Vec<String>,
}

/// Waits for `TaskPeriods::tables`, then reads the tables. If the checkpoint has no table entries (`has_entries` is
/// false), there is nothing to check, and this function never returns.
pub(crate) async fn read_after_pause(
    pipeline: &EnginePipeline,
    has_entries: bool,
) -> Result<CurrentTables> {
    if !has_entries {
        std::future::pending::<()>().await;
    }
    pipeline
        .clock
        .sleep(pipeline.settings.timing.periods.tables)
        .await;
    let source = pipeline.source_store.tables().await?;
    let mut lost = Vec::new();
    if pipeline.settings.isolates_tables {
        let followed = stale_tables::without(pipeline, source.clone());
        let found = pipeline
            .sink
            .lost(pipeline.converter.sink_tables(&followed));
        // The lanes report a destination that is unreachable or locked. The source's tables must be checked anyway.
        lost = tokio::select! {
            found = found => found.unwrap_or_default(),
            () = pipeline.clock.sleep(pipeline.settings.timing.limits.facts) => Vec::new(),
        };
    }
    Ok(CurrentTables { source, lost })
}

/// Checks, while the stream runs, that the copy still covers the source's tables. Only the second failure in a row is
/// an error; `failed_before` remembers the first. The reason: some sources check their tables themselves. Such a source
/// should report the gap first, because then the journal records the gap, too.
///
/// # Errors
/// PositionLost, if the copy lacks changes that the stream will not deliver, or the sink has lost a table.
pub(crate) fn recheck(
    claimed: &mut ClaimedLanes<'_>,
    tables: Result<CurrentTables>,
    failed_before: &mut bool,
) -> Result<()> {
    // Ignore the error: the stream itself detects a source that does not answer.
    let Ok(tables) = tables else { return Ok(()) };
    let streamed = streamed(
        claimed.pipeline.source_store.as_ref(),
        &stale_tables::without(claimed.pipeline, tables.source),
    );
    let upto = match missing_entries(std::slice::from_ref(claimed.dispatcher.routed()), &streamed) {
        Err(_)
            if !std::mem::replace(failed_before, true) && !stale_tables::may_isolate(claimed) =>
        {
            return Ok(());
        }
        upto => upto?,
    };
    *failed_before = false;
    if !tables.lost.is_empty() && stale_tables::may_isolate(claimed) {
        return Err(data_missing(tables.lost));
    }
    // Write no entry within a source transaction: it would commit the first half of that transaction.
    if !claimed.dispatcher.is_open() {
        replace_entries(claimed, &upto)?;
    }
    Ok(())
}

/// Writes the entries in `upto` into every lane's checkpoint, replacing entries of the same name. Returns the sequence
/// number to wait for, or `None` if `upto` is empty.
fn replace_entries(
    claimed: &mut ClaimedLanes<'_>,
    upto: &[(PartitionId, Position)],
) -> Result<Option<u64>> {
    let old: Vec<PartitionId> = upto.iter().map(|(entry, _)| entry.clone()).collect();
    if upto.is_empty() {
        Ok(None)
    } else {
        claimed.dispatcher.edit_checkpoint(&old, upto).map(Some)
    }
}

/// Returns the table entries to write: those that are missing or outdated in any lane. If the pin has recorded no
/// table, returns the entries of all tables. Fails if the copy lacks changes.
fn missing_entries(
    lanes: &[Checkpoint],
    streamed: &StreamedTables,
) -> Result<Vec<(PartitionId, Position)>> {
    if !lanes
        .iter()
        .all(|lane| lane.names(&CheckpointMarker::Table("").id()))
    {
        return Ok(all_entries(streamed));
    }
    let lacks_changes = |stamp: &TableFingerprint| {
        lanes
            .iter()
            .any(|lane| !has_all_changes(lane.get(&CheckpointMarker::Table(&stamp.id).id()), stamp))
    };
    let incomplete = streamed.iter().filter(|(_, stamp)| lacks_changes(stamp));
    let names: Vec<&str> = incomplete
        .map(|(name, _)| {
            if name.is_empty() {
                "its only table"
            } else {
                name
            }
        })
        .collect();
    if names.is_empty() {
        let entries = streamed.iter().map(|(_, stamp)| entry(stamp));
        return Ok(entries
            .filter(|(entry, at)| lanes.iter().any(|lane| lane.get(entry) != at))
            .collect());
    }
    Err(Error::position_lost(format!(
        "cannot continue the replica: row changes are missing for {}; at the source, each such table was newly \
         created, was altered, or was removed from the publication and added back; a resync follows",
        names.join(", ")
    ))
    .in_tables(names))
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use driftless_core::model::FullScanId;

    use super::*;

    fn stamp(id: &str, fingerprint: &str) -> TableFingerprint {
        TableFingerprint {
            id: id.into(),
            fingerprint: fingerprint.into(),
            is_continuous: |before, now| now.starts_with(before),
            definition: None,
        }
    }

    fn tables(ids: &[&str]) -> StreamedTables {
        ids.iter()
            .map(|id| (format!("public.t{id}"), stamp(id, "")))
            .collect()
    }

    fn began(ids: &[&str]) -> Checkpoint {
        all_entries(&tables(ids)).into_iter().collect()
    }

    #[test]
    fn table_added_without_a_pin_is_a_gap() {
        let lanes = [began(&["1", "2"]), began(&["1", "2"])];
        assert_eq!(missing_entries(&lanes, &tables(&["2", "1"])).unwrap(), []);
        assert_eq!(
            missing_entries(&lanes, &tables(&["1"])).unwrap(),
            [],
            "a dropped table is not a gap"
        );
        let error = missing_entries(&lanes, &tables(&["1", "2", "3"])).unwrap_err();
        assert!(
            error.kind() == ErrorKind::PositionLost && error.to_string().contains("public.t3"),
            "{error}"
        );
        let anew = vec![(String::new(), stamp("9", ""))];
        assert_eq!(
            missing_entries(&[began(&["1"])], &anew).unwrap_err().kind(),
            ErrorKind::PositionLost
        );
    }

    #[test]
    fn tables_pinned_without_marks_are_recorded_as_complete() {
        let old: Checkpoint = [(FullScanId::Snapshot(1).id(), Position::End)]
            .into_iter()
            .collect();
        let upto = missing_entries(&[old.clone(), began(&["1"])], &tables(&["1"])).unwrap();
        assert_eq!(
            upto,
            [
                (CheckpointMarker::Table("").id(), Position::End),
                (CheckpointMarker::Table("1").id(), Position::End)
            ]
        );
        assert_eq!(
            missing_entries(&[old], &tables(&[])).unwrap(),
            [],
            "this source has no separate tables"
        );
        let now = vec![("public.t1".to_owned(), stamp("1", "a"))];
        let upto = missing_entries(&[began(&["1"])], &now).unwrap();
        assert_eq!(
            upto,
            [(CheckpointMarker::Table("1").id(), Position::at("a"))],
            "the fingerprint was unknown"
        );
    }

    #[test]
    fn only_a_table_altered_outside_the_stream_is_a_gap() {
        let of = |fingerprint| vec![("public.t".to_owned(), stamp("1", fingerprint))];
        let lanes = [all_entries(&of("a")).into_iter().collect::<Checkpoint>()];
        assert_eq!(missing_entries(&lanes, &of("a")).unwrap(), []);
        assert_eq!(
            missing_entries(&lanes, &of("ab")).unwrap(),
            [(CheckpointMarker::Table("1").id(), Position::at("ab"))]
        );
        assert_eq!(
            missing_entries(&lanes, &of("b")).unwrap_err().kind(),
            ErrorKind::PositionLost
        );
    }
}
