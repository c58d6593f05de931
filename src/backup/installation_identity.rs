//! Says which installation a database is, so that only production adds to its backup.
//!
//! The [`RestoreMark`] is in the database's control record, among the receipts. It stays with the data, whichever
//! machine backs that up. `state_dir` has a copy for the times when the source does not answer.

use std::sync::Arc;
use std::time::Duration;

use driftless_backup::{BackupEntryManifest, BackupRepository, RestoreMark};
use driftless_core::control_record::ControlRecord;
use driftless_core::endpoint::OpenedSink;
use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::TimingSettings;
use driftless_lifecycle::TimelineId;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::config::{AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::progress_probe::answer_within;
use crate::pitr::backup_history::encoding_of;
use crate::state_dir::StateDir;

/// The name of the mark among the receipts. No pipeline can have it.
const RECEIPT: &str = "!restore";
/// The file in the pipeline's folder that has the mark as it was last read.
const CACHE: &str = "restore-mark.json";
/// LIMIT: `TaskPeriods::backup` after its last proof at which a writer counts as dead. An idle one writes every three.
const SILENT_ROUNDS: u32 = 6;

/// Gives a database that a restore has filled an identity of its own. It is a copy, unless it `replaces` the production
/// of that entry.
pub(crate) async fn mark_restored(
    destination: &OpenedSink,
    replaces: Option<&BackupEntryManifest>,
) -> Result<()> {
    let Some(control) = &destination.control else {
        return Ok(());
    };

    let mark = json!(RestoreMark::new(Uuid::new_v4(), replaces));
    ControlRecord::edit(&**control, |record| {
        record.receipts.insert(RECEIPT.to_owned(), mark.clone());
        Ok(())
    })
    .await
}

/// Lets a restored database take `backup` over. `known` is its newest entry, in case the bucket no longer answers.
pub(crate) async fn mark_as_production(
    destination: &OpenedSink,
    backup: &BackupConfig,
    known: Option<&BackupEntryManifest>,
    timing: TimingSettings,
) -> Result<()> {
    let head = backup.open()?.head_within(timing.limits.answer).await;
    match head.as_ref().or(known) {
        Some(production) => mark_restored(destination, Some(production)).await,
        // The journal is this machine's own, so the site stays the installation that it was.
        None => Ok(()),
    }
}

/// Returns the mark of the source of `pipeline`. If the source does not answer within `patience`, returns the mark that
/// this machine has last read there.
///
/// # Errors
/// Transient, if the source does not answer, and this machine has never read it.
pub(super) async fn read_mark(
    config: &Config,
    pipeline: &AnyPipeline,
    patience: Duration,
) -> Result<Option<RestoreMark>> {
    // After a promotion, the timeline identifies the source.
    if pipeline.direction.timeline != TimelineId::INITIAL {
        return Ok(None);
    }

    // A backend may refuse a destination that is the pipeline's own source.
    let as_destination = PipelineConfig {
        src: encoding_of(&*pipeline.src),
        ..pipeline.clone()
    }
    .with_dst(Arc::clone(&pipeline.src));
    let source = config.open_sink(&as_destination).ok();
    let Some(control) = source.and_then(|source| source.control) else {
        return Ok(None);
    };

    let local = StateDir::new(&config.state_dir, &pipeline.name);
    let cached = local
        .read(CACHE)
        .and_then(|text| serde_json::from_str::<Value>(&text).ok());
    let limit = if cached.is_some() {
        patience
    } else {
        config.timing.limits.answer
    };

    let mark = match answer_within(limit, ControlRecord::read(&*control)).await {
        Ok(mut record) => {
            let mark = record.receipts.remove(RECEIPT).unwrap_or_default();
            local.note_text(CACHE, &mark.to_string());
            mark
        }
        Err(error) if error.kind().is_transient() => cached.ok_or(error)?,
        // A source that driftless may only read has no control record.
        Err(_) => cached.unwrap_or_default(),
    };
    Ok(serde_json::from_value(mark).unwrap_or_default())
}

/// Fails if production still backs up a source that its brake finds intact. If it has done so a moment ago, waits until
/// it adds another entry, or has missed its turn.
///
/// # Errors
/// Config, with the remedy `--force`.
pub(crate) async fn refuse_live_production(
    repository: &BackupRepository,
    timing: TimingSettings,
) -> Result<()> {
    // A bucket that does not answer shows no writer, and must not block a recovery.
    let last_proof = async || {
        let asked = timeout(timing.limits.answer, Box::pin(repository.last_shipped())).await;
        let entry = asked.ok()?.ok()??;
        if entry.brake.hold.is_some() {
            return None;
        }
        Some((entry.complete?, entry.origin))
    };
    let Some((first, _)) = last_proof().await else {
        return Ok(());
    };

    let age = Duration::try_from(Timestamp::now().duration_since(first)).unwrap_or_default();
    let patience = (timing.periods.backup * SILENT_ROUNDS).saturating_sub(age);
    let next_proof = async {
        loop {
            sleep(timing.periods.tick).await;
            match last_proof().await {
                Some((complete, _)) if complete == first => {}
                proof => return proof,
            }
        }
    };
    let watching = waiting(
        "a sign that the old server still runs (up to a minute)",
        timeout(patience, Box::pin(next_proof)),
    );
    let Ok(Some((complete, origin))) = watching.await else {
        return Ok(());
    };

    Err(Error::config(format!(
        "production is alive on {}, and was last backed up at {complete:.0}; a rehearsal needs another address, and \
         is backed up as a branch",
        origin.host
    ))
    .with_remedy("To take the backup from it, add", "--force"))
}
