//! `replay`: writes a range of past changes from the journal into the destination.
//!
//! The changes pass through the configured filters. The destination must already have the state at the beginning of the
//! range, which `replay` checks first. With `--test-cluster`, it restores that state instead.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, DataLayout, JournalReplayRange, RowChange, family,
};
use driftless_journal::pitr::{
    EmptyStore, RecoveryPoint, RecoveryTarget as Resolved, ReplaySource, ReplaySpanSummary,
    ReplaySpeed, find_point, survey,
};
use driftless_journal::time_range;
use driftless_journal::{JournalDisk, JournalKeyring, JournalReader};
use driftless_teleport::filter::item_classes;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::command_reports::{PlannedChanges, ReplayReport};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::positions;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history_writer::{HistoryWriteRun, seek, speed};
use crate::pitr::journal_inspection::HistoryBound;

/// What to replay.
#[derive(Clone, Debug)]
pub(crate) struct ReplayOptions {
    /// Where to start: after everything that was committed up to a time, or after a position.
    pub since: HistoryBound,
    /// Where to end; if missing, at the current end of the journal.
    pub until: Option<HistoryBound>,
    /// Speed of the replay, relative to the commit times: `max`, or a factor such as `10x`.
    pub speed: Option<String>,
    /// Whether to write even if the destination differs from the state at `since`, is the pipeline's copy, or holds
    /// another cluster.
    pub force: bool,
    /// Whether the destination is a test cluster, which first gets the state at `since`.
    pub test_cluster: bool,
}

impl ReplayOptions {
    fn request(&self) -> String {
        let until = self
            .until
            .as_ref()
            .map(|until| format!(" --until {until}"))
            .unwrap_or_default();
        format!(
            "replay --since {}{until}{}",
            self.since,
            if self.test_cluster {
                " --test-cluster"
            } else {
                ""
            }
        )
    }
}

/// Runs a replay. Returns `None` if told to stop before the end. The same replay then continues where it stopped.
///
/// # Errors
/// Config, if the range cannot be replayed, or if the destination is refused. Corrupt, if the journal is damaged,
/// or if a change does not find its row. PositionLost, if the journal has a gap.
pub(crate) async fn replay(
    config: &Config,
    pipeline: &PipelineConfig,
    log: &ReadOnlyJournal,
    options: &ReplayOptions,
    status: LiveStatus,
    stop: CancellationToken,
) -> Result<Option<ReplayReport>> {
    let speed = options
        .speed
        .as_deref()
        .map_or(Ok(ReplaySpeed::Max), speed)?;
    let work = HistoryWriteRun::new(config, pipeline, log, "replay", options.force)?;
    let request = options.request();
    let unfinished = if options.test_cluster {
        work.resumable(&request).await?
    } else {
        work.unfinished(&request).await?
    };
    let (covers, begins) = match unfinished {
        Some(covers) => (covers, false),
        None => (find(&work, options, request).await?, true),
    };
    let (found, past, route) = open(&work, &covers, speed).await?;
    if begins && !options.test_cluster {
        Box::pin(work.refuse_other_state(&route, &covers, &found.tables, &options.since)).await?;
    }
    if !(options.test_cluster && begins) {
        work.admit(&route, &covers, begins).await?;
    } else if !Box::pin(work.fill_test_cluster(&options.since, stop.clone())).await? {
        return Ok(None);
    }
    let done = work.run(route, &past, found.needs, status, stop).await?;
    Ok(done.then(|| replayed(pipeline, &covers, &found)))
}

/// Counts the changes that a replay would write, by table or class of items. Touches no destination.
///
/// # Errors
/// Those of [`replay`].
pub(crate) async fn dry_run(
    config: &Config,
    pipeline: &PipelineConfig,
    log: &ReadOnlyJournal,
    options: &ReplayOptions,
) -> Result<(ReplayReport, Vec<PlannedChanges>)> {
    let work = HistoryWriteRun::new(config, pipeline, log, "replay", options.force)?;
    let covers = find(&work, options, options.request()).await?;
    let (found, past, route) = open(&work, &covers, ReplaySpeed::Max).await?;

    let pool = BatchPool::for_memory(config.memory_of_one());
    let mut tail = route.source.source.tail(&covers.begin, &pool).await?;
    let mut planned = Vec::new();
    while !past.is_done() {
        let batch = tail.next().await?;
        count(&batch, pipeline.src.layout(), &mut planned);
        let upto = [(batch.partition.clone(), batch.upto().clone())]
            .into_iter()
            .collect();
        tail.release(&upto).await?;
    }
    planned.sort_by(|a, b| a.what.cmp(&b.what));
    Ok((replayed(pipeline, &covers, &found), planned))
}

fn count(batch: &ChangeBatch, layout: DataLayout, planned: &mut Vec<PlannedChanges>) {
    for row in batch.rows().filter(|row| !row.is_left_out()) {
        let what = category(row, layout);
        let index = planned
            .iter()
            .position(|known| known.what == what)
            .unwrap_or_else(|| {
                planned.push(PlannedChanges {
                    what: what.into_owned(),
                    ..PlannedChanges::default()
                });
                planned.len() - 1
            });
        let counts = &mut planned[index];
        match row.op {
            ChangeOp::Put => counts.puts += 1,
            ChangeOp::Patch => counts.patches += 1,
            ChangeOp::Delete => counts.deletes += 1,
            ChangeOp::Clear => counts.clears += 1,
        }
    }
}

/// Returns the table or class under which a change is counted. The name holds nothing secret.
fn category(row: RowChange<'_>, layout: DataLayout) -> std::borrow::Cow<'_, str> {
    if layout == DataLayout::Raw {
        return row.table.name.trim_start_matches('!').into();
    }
    match (row.op, item_classes::of(row.key)) {
        (ChangeOp::Clear, _) => "all".into(),
        (_, Some(known)) => known.class.name().into(),
        (_, None) => family(row.key).unwrap_or("other").into(),
    }
}

fn replayed(
    pipeline: &PipelineConfig,
    covers: &JournalReplayRange,
    found: &ReplaySpanSummary,
) -> ReplayReport {
    ReplayReport {
        name: pipeline.name.clone(),
        from: positions(&covers.begin),
        until: positions(&covers.end),
        changes: found.changes,
        first: found.first,
        last: found.last,
    }
}

/// Reads the range once to check it, and opens a route from the journal to the destination.
async fn open(
    work: &HistoryWriteRun<'_>,
    covers: &JournalReplayRange,
    speed: ReplaySpeed,
) -> Result<(ReplaySpanSummary, Arc<ReplaySource>, OpenPipeline)> {
    let span = work.span(covers);
    let past = ReplaySource::new(span.clone(), speed);
    let found = work.reading(move |_, _| survey(&span)).await?;
    let route = work.route(
        Arc::clone(&past),
        Arc::new(EmptyStore),
        &found.tables,
        covers,
    )?;
    Ok((found, past, route))
}

/// Finds the start and the end of the replay in the journal as it is now.
async fn find(
    work: &HistoryWriteRun<'_>,
    options: &ReplayOptions,
    request: String,
) -> Result<JournalReplayRange> {
    let since = options.since.clone();
    let until = options.until.clone();
    let ends = work.reading(move |disk, keys| {
        let through = JournalReader::settled(&**disk);
        let begin = locate(disk, keys, &since, through)?;
        let end = match until {
            Some(until) => locate(disk, keys, &until, through)?,
            None => find_point(disk, keys, &Resolved::End, through)?,
        };
        if !end.at.covers(&begin.at) {
            return Err(Error::config("`--until` is before `--since`"));
        }
        Ok((begin, end.at))
    });
    let (begin, end) = ends.await?;
    let whole = begin.at.clone();
    let frame = begin.frame;
    Ok(JournalReplayRange {
        request,
        snapshot: None,
        whole,
        begin: begin.at,
        frame,
        end,
        later: true,
    })
}

/// Finds a time or position in the journal. Fails if the journal does not hold it.
fn locate(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    bound: &HistoryBound,
    through: u64,
) -> Result<RecoveryPoint> {
    if let Some(found) = seek(bound, disk, keys, through)? {
        return Ok(found);
    }
    let holds = time_range(disk)?.map_or("nothing".into(), |(from, to)| {
        format!("only changes from {from} to {to}")
    });
    Err(Error::config(format!(
        "cannot find {bound}: the journal holds {holds}"
    )))
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{ChangePositionScheme, PartitionId, Position};

    use super::*;

    #[test]
    fn changes_are_counted_by_class_without_their_keys() {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::Start,
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&Arc::default());
        for key in [
            "/tokens/planted",
            "/unknown/class/planted",
            "planted",
            "/plan ted/x",
        ] {
            batch.push(ChangeOp::Put, false, table, key.as_bytes(), b"", 0);
        }
        batch.push(ChangeOp::Delete, false, table, b"/tokens/planted", b"", 0);
        // What remains of a change that a filter left out.
        batch.push(ChangeOp::Delete, true, table, b"", b"", 0);
        let mut planned = Vec::new();
        count(&batch, DataLayout::Cluster, &mut planned);
        let told: Vec<_> = planned
            .iter()
            .map(|sort| (sort.what.as_str(), sort.puts, sort.deletes))
            .collect();
        assert_eq!(
            told,
            [("tokens", 1, 1), ("/unknown/", 1, 0), ("other", 2, 0)]
        );
    }
}
