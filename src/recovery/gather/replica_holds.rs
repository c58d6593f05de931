//! What a replica shows of damage: its hold, which the journal helps to date, and what another state lacks of it.

use driftless_core::control_record::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::{BrakeHold, ChangeBatch, Checkpoint, DetectedDamage, commit_time};
use driftless_engine::phase::brake_hold::{census, removals};
use driftless_journal::JournalReader;
use jiff::Timestamp;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_builder;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::time_resolver::before_backlog;

/// Ranks the holds of a topic's partitions. The least matters most: one that waits, for the worst and earliest damage.
pub(super) fn urgency_of(hold: &BrakeHold) -> (bool, bool, Option<Timestamp>) {
    let is_deletion = matches!(hold.damage, DetectedDamage::Deletions { .. });
    (hold.accepted.is_some(), is_deletion, hold.before)
}

/// Returns the hold that matters most among the partitions of a topic, or that of the only pipeline.
pub(crate) async fn read_hold(
    config: &Config,
    slices: &[PipelineConfig],
) -> Result<Option<(OpenPipeline, BrakeHold)>> {
    let Some(control) = config.open_sink(&slices[0])?.control else {
        return Ok(None);
    };
    let mut holds = ControlRecord::read(&*control).await?.holds;

    let all = slices
        .iter()
        .filter_map(|pipeline| Some((pipeline, holds.remove(&pipeline.name)?)));
    all.min_by_key(|(_, hold)| urgency_of(hold))
        .map(|(pipeline, hold)| Ok((OpenPipeline::open(config, pipeline)?, hold)))
        .transpose()
}

/// Returns `hold` with the moment before its damage, as far as the journal shows that. The replica of `route` has the
/// changes up to `frontier`.
pub(crate) async fn date_hold(
    config: &Config,
    route: &OpenPipeline,
    frontier: Checkpoint,
    mut hold: BrakeHold,
) -> Result<BrakeHold> {
    let Ok(log) = ReadOnlyJournal::of(config, &route.pipeline) else {
        return Ok(hold);
    };

    if let Some(before) = hold.before {
        // A filter may have kept the first changes of a backlog from the brake.
        hold.before = before_backlog(&log, before.as_microsecond())
            .await
            .or(hold.before);
    } else if hold.gap_in.is_none() {
        // The damage was found without the stream, so it may have begun with the first change that waits.
        let from = frontier.tail();
        let start = from.clone();
        let open = move |disk, keys| JournalReader::at_checkpoint(disk, keys, &start);
        let note = move |before: &mut Option<Timestamp>, batch: &ChangeBatch| {
            let mut waiting = batch.rows_after(from.get(&batch.partition));
            let first = waiting.find(|row| !row.table.is_pseudo() && commit_time(row.at).is_some());
            *before = before.or(first.and_then(|row| commit_time(row.at - 1)));
        };
        (hold.before, _) = log.fold(open, |_| false, None, note).await?;
    }
    Ok(hold)
}

/// Returns the damage that making the destination of `route` equal to its source would do, if that would trip the brake.
pub(crate) async fn find_removals(
    config: &Config,
    route: &OpenPipeline,
) -> Result<Vec<DetectedDamage>> {
    let Some(threshold) = route.pipeline.brake else {
        return Ok(Vec::new());
    };
    let observer = pipeline_builder::observer(route, config);
    removals(&observer, &census(&observer, threshold).await?).await
}
