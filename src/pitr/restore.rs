//! `restore`: reads a past state of a source from the journal, and writes it into an empty destination.
//!
//! The command writes the newest snapshot that was complete at the requested moment, and then the changes after that
//! snapshot. It stops just before the first transaction that was committed after the requested moment.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, JournalReplayRange, commit_time};
use driftless_core::row_store::RowStore as _;
use driftless_journal::pitr::{
    RecoveryPoint, ReplaySource, ReplaySpanSummary, ReplaySpeed, SnapshotStore, base, survey,
};
use driftless_journal::{
    JournalDisk, JournalKeyring, JournalReader, JournalSnapshot, SnapshotTableCoverage,
    TableDifferences, snapshots,
};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::command_reports::RestoreReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::positions;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history_writer::{HistoryWriteRun, seek};
use crate::pitr::journal_inspection::HistoryBound;

/// What the destination records of an unfinished restore, before its bound.
const REQUEST: &str = "restore --at ";

/// Returns the bound of the unfinished restore that has recorded this `request`.
pub(crate) fn bound_of_request(request: &str) -> Option<HistoryBound> {
    request.strip_prefix(REQUEST)?.parse().ok()
}

/// How a state is written.
#[derive(Default)]
pub(crate) struct RestoreWriteOptions {
    /// Write into a destination that is not empty.
    pub force: bool,
    /// Read and check everything, and write nothing.
    pub dry_run: bool,
    /// Later items to write over it.
    pub kept: BTreeMap<Vec<u8>, BackendItem>,
}

/// Restores the state at `at`. Returns `None` if told to stop before the end. The same command then continues where it
/// stopped.
///
/// # Errors
/// Config, if that state cannot be restored, or if the destination is not empty. Corrupt, if the journal is damaged.
/// PositionLost, if the journal has a gap.
pub(crate) async fn restore(
    config: &Config,
    pipeline: &PipelineConfig,
    log: &ReadOnlyJournal,
    at: &HistoryBound,
    options: RestoreWriteOptions,
    status: LiveStatus,
    stop: CancellationToken,
) -> Result<Option<RestoreReport>> {
    let work = HistoryWriteRun {
        kept: options.kept,
        ..HistoryWriteRun::new(config, pipeline, log, "restore", options.force)?
    };
    // The end of a backup moves, so name the time with which an interrupted restore finds its snapshot again.
    let end = log
        .complete()
        .filter(|_| matches!(at, HistoryBound::End))
        .map(HistoryBound::Time);
    let request = format!("{REQUEST}{}", end.as_ref().unwrap_or(at));
    // With `force`, that may give up an unfinished restore.
    let unfinished = if options.dry_run && options.force {
        None
    } else {
        work.unfinished(&request).await?
    };
    let (covers, begins) = match unfinished {
        Some(covers) => (covers, false),
        None => (find(&work, at, request).await?, true),
    };
    let PreparedRestore {
        found,
        snapshot,
        pages,
        past,
        route,
        needs,
    } = open(&work, &covers).await?;
    let (own, next) = work
        .reading(move |disk, keys| table_differences(disk, keys, &snapshot))
        .await?;
    let next = log
        .download
        .as_ref()
        .map_or(next, |download| download.next_tables.clone());
    let done = if options.dry_run {
        work.admit_dry_run(&route, &covers, begins).await?;
        true
    } else {
        work.admit(&route, &covers, begins).await?;
        if work.may_hold_data {
            tracing::warn!("the restore keeps items that only the destination has");
        }
        work.run(route, &past, needs, status, stop).await?
    };
    Ok(done.then(|| RestoreReport {
        name: pipeline.name.clone(),
        at: at.to_string(),
        snapshot: snapshot.id,
        snapshot_ended: commit_time(snapshot.ended_at),
        items: pages.items(),
        changes: found.changes,
        last: found.last,
        // The positions of a download mean nothing outside it.
        place: if log.download.is_none() {
            positions(&covers.end)
        } else {
            String::new()
        },
        later: covers.later,
        left_out: own.left_out,
        dropped: own.dropped,
        altered: [next.altered, next.dropped].concat(),
    }))
}

/// Returns how the tables of `snapshot` differ from those before, and the same for the next snapshot, if there is one.
fn table_differences(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    snapshot: &JournalSnapshot,
) -> Result<(TableDifferences, TableDifferences)> {
    let next = snapshots(disk, keys)?
        .into_iter()
        .find(|next| next.id > snapshot.id);
    // Damage after the restored moment is no reason to fail.
    let next = next
        .and_then(|next| SnapshotTableCoverage::read(disk, keys, &next).ok())
        .unwrap_or_default();
    Ok((
        SnapshotTableCoverage::read(disk, keys, snapshot)?.differences,
        next.differences,
    ))
}

/// A restore that is ready to run.
pub(crate) struct PreparedRestore {
    found: ReplaySpanSummary,
    snapshot: JournalSnapshot,
    pub pages: SnapshotStore,
    pub past: Arc<ReplaySource>,
    pub route: OpenPipeline,
    /// The first frame that the journal must keep.
    pub needs: u64,
}

/// Reads the snapshot and the changes once to check them, and opens a route to the destination.
pub(crate) async fn open(
    work: &HistoryWriteRun<'_>,
    covers: &JournalReplayRange,
) -> Result<PreparedRestore> {
    let span = work.span(covers);
    let number = covers.snapshot;
    let (found, pages, snapshot) = work
        .reading(move |disk, keys| {
            let found = survey(&span)?;
            let snapshot = snapshots(disk, keys)?
                .into_iter()
                .find(|snapshot| Some(snapshot.id) == number);
            let gone = || {
                Error::position_lost(
                    "the journal no longer has the snapshot with which this restore began",
                )
            };
            let snapshot = snapshot.ok_or_else(gone)?;
            let pages = SnapshotStore::open(disk, keys, snapshot, &found.tables)?;
            Ok((found, pages, snapshot))
        })
        .await?;
    let past = ReplaySource::new(work.span(covers), ReplaySpeed::Max);
    let tables = pages.tables().await?;
    let route = work.route(Arc::clone(&past), Arc::new(pages.clone()), &tables, covers)?;
    let needs = found.needs.min(snapshot.began);
    Ok(PreparedRestore {
        found,
        snapshot,
        pages,
        past,
        route,
        needs,
    })
}

/// Finds the snapshot and the end of the changes in the journal as it is now.
pub(crate) async fn find(
    work: &HistoryWriteRun<'_>,
    at: &HistoryBound,
    request: String,
) -> Result<JournalReplayRange> {
    let at = at.clone();
    let found = work.reading(move |disk, keys| {
        let through = JournalReader::settled(&**disk);
        let end = seek(&at, disk, keys, through)?;
        let base = end
            .as_ref()
            .map(|end| base(disk, keys, &at.resolve(disk, keys)?, end))
            .transpose()?
            .flatten();
        match (base, end) {
            (Some(base), Some(end)) => Ok((base, end)),
            _ => Err(unrestorable(disk, keys, &at)?),
        }
    });
    let (
        base,
        RecoveryPoint {
            at: end,
            has_more: later,
            ..
        },
    ) = found.await?;
    let begin = base.begin;
    let whole = base.whole;
    Ok(JournalReplayRange {
        request,
        snapshot: Some(base.snapshot.id),
        begin,
        frame: base.snapshot.began,
        whole,
        end,
        later,
    })
}

/// Returns the error for a moment that the journal cannot restore. The error names the earliest possible moment.
pub(crate) fn unrestorable(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    at: &HistoryBound,
) -> Result<Error> {
    let oldest: Option<JournalSnapshot> = snapshots(disk, keys)?
        .into_iter()
        .min_by_key(|snapshot| snapshot.ended_at);
    let Some(from) = oldest.and_then(|snapshot| commit_time(snapshot.ended_at)) else {
        return Ok(Error::config(
            "the journal holds no complete snapshot, so nothing can be restored; `journal.snapshot_every` sets whether \
             `run` takes snapshots, and how often",
        ));
    };
    Ok(Error::config(format!(
        "{at} is out of range; the journal can restore any moment from {from} on"
    )))
}
