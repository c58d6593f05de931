//! Divides a replay into one part for each timeline that it crosses. Each timeline has a history of its own.

use driftless_backup::{RestoreWindow, RestoreWindowTolerance};
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::DataLayout;
use driftless_journal::time_range;
use driftless_lifecycle::{TimelineName, TimelineSpan};
use jiff::Timestamp;

use crate::cli::history_source::OpenedHistorySource;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::backup_history;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::replay::ReplayOptions;
use crate::pitr::time_resolver::{BackupHistory, JournalHistory};

/// Returns the replays that together make up `wanted`, the oldest first. Returns `None` if its bounds are positions, or
/// if it concerns several sources.
pub(super) async fn divide(
    archive: &OpenedHistorySource,
    backup: Option<&BackupHistory>,
    chosen: Option<TimelineName>,
    wanted: &ReplayOptions,
) -> Result<Option<Vec<ReplayOptions>>> {
    let (Some(since), None | Some(HistoryBound::Time(_) | HistoryBound::End)) =
        (wanted.since.time(), &wanted.until)
    else {
        return Ok(None);
    };
    let until = wanted.until.as_ref().and_then(HistoryBound::time);
    let spans_after = |spans: Vec<TimelineSpan>| {
        let is_wanted = |span: &TimelineSpan| {
            span.until.is_none_or(|end| since < end)
                && until.is_none_or(|until| span.from < Some(until))
        };
        Vec::from_iter(spans.into_iter().filter(is_wanted))
    };

    let mut logs = Vec::new();
    if let Some(history) = backup {
        history.timelines.span_at(Some(since))?;
        for span in spans_after(history.timelines.ancestry()?) {
            let first = span.from.max(Some(since));
            let window = RestoreWindow {
                since: first,
                until: first,
            };
            let download = backup_history::download(
                &history.backup,
                span.timeline,
                window,
                RestoreWindowTolerance::Nearest,
            );
            logs.push((download.await.map(ReadOnlyJournal::from), span));
        }
    } else {
        let sources = archive.config.sources();
        let sources =
            sources.filter(|one| !wanted.test_cluster || one.src.layout() == DataLayout::Cluster);
        let [source] = &Vec::from_iter(sources)[..] else {
            return Ok(None);
        };
        let history = JournalHistory::open(&archive.config, source, chosen)?;
        history.timelines.span_at(Some(since))?;
        for span in spans_after(history.timelines.ancestry()?) {
            logs.push((history.of_span(&span).map(|(_, log)| log), span));
        }
    }

    let mut parts = Vec::new();
    let count = logs.len();
    for (index, (log, span)) in logs.into_iter().enumerate() {
        // Only a test cluster can begin later than it was asked to. Nothing may be missing after the beginning.
        let may_begin_later = wanted.test_cluster && parts.is_empty() && index + 1 < count;
        match log.and_then(|log| part_in(&log, &span, since, wanted)) {
            Ok(part) => parts.extend(part),
            Err(error) if error.kind() == ErrorKind::Config && may_begin_later => {
                tracing::warn!(%error, "the replay leaves out a timeline whose history is not here");
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(first) = parts
        .first()
        .and_then(|part| part.since.time())
        .filter(|first| *first > since)
    {
        tracing::warn!(
            "the history does not reach back to {since:.0}; the replay begins at its oldest point, {first:.0}"
        );
    }
    Ok(Some(parts).filter(|parts| !parts.is_empty()))
}

/// Returns the part of `wanted` that lies in `span`, whose history is `log`.
fn part_in(
    log: &ReadOnlyJournal,
    span: &TimelineSpan,
    since: Timestamp,
    wanted: &ReplayOptions,
) -> Result<Option<ReplayOptions>> {
    let mut first = since.max(span.from.unwrap_or(since)).as_microsecond();
    // A test cluster is filled from a snapshot. Any other destination already has the state at `since`.
    if wanted.test_cluster || span.from > Some(since) {
        let periods = driftless_journal::pitr::restorable_periods(&log.disk, &log.keys)?;
        let Some(period) = periods
            .iter()
            .find(|period| period.until.is_none_or(|until| first <= until))
        else {
            return Ok(None);
        };
        first = first.max(period.from);
    }

    let mut until = wanted.until.clone();
    let last_wanted = until.as_ref().and_then(HistoryBound::time);
    if let Some(end) = span
        .until
        .filter(|end| last_wanted.is_none_or(|last| *end < last))
    {
        let (_, latest) = time_range(&log.disk)?.unzip();
        let goes_on = span.abandoned_until.is_some() || latest > Some(end);
        until = goes_on.then(|| HistoryBound::Time(end.as_microsecond()));
    }
    let is_empty = |last: Timestamp| last.as_microsecond() < first;
    if until
        .as_ref()
        .and_then(HistoryBound::time)
        .is_some_and(is_empty)
    {
        return Ok(None);
    }
    Ok(Some(ReplayOptions {
        since: HistoryBound::Time(first),
        until,
        ..wanted.clone()
    }))
}
