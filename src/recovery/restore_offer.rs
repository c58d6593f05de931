//! Finds out for `status` what a restore in place would do, so that it offers only a command that works.

use driftless_core::model::DatasetKind;
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::recovery_point::{
    RecoveryAdvice, RecoveryOverrides, RecoveryTarget, Wanted,
};

use crate::config::{AnyPipeline, Config};
use crate::pipeline::pipeline_status::{PipelineStatus, RestoreOffer};
use crate::recovery::gather::{JournalSelection, RecoveryGatherer};

/// Adds the offer to the `status` of a `pipeline` whose cluster is damaged.
pub(crate) async fn add_to(
    config: &Config,
    pipeline: AnyPipeline,
    status: PipelineStatus,
) -> PipelineStatus {
    let is_held = status
        .reasons
        .iter()
        .any(|reason| matches!(reason, StatusReason::Held(_)));
    let is_damaged = is_held
        || status
            .backup
            .as_ref()
            .is_some_and(|backup| backup.damage.is_some());
    if !is_damaged || pipeline.src.dataset() != DatasetKind::Cluster || pipeline.src.is_topic() {
        return status;
    }

    let site = pipeline.direction.source;
    let mut gatherer = RecoveryGatherer::new(config, JournalSelection::Own(pipeline), None, None);
    let choosing = gatherer.choose_or_refuse(
        Wanted::LastGood,
        RecoveryTarget::Site,
        RecoveryOverrides::default(),
    );
    let restore_offer =
        match tokio::time::timeout(config.timing.limits.facts, Box::pin(choosing)).await {
            Ok(Ok(_)) => Some(RestoreOffer::FromJournal(site)),
            Ok(Err(refusal)) if refusal.advice.contains(&RecoveryAdvice::ReadBackup) => {
                Some(RestoreOffer::FromBackup(site))
            }
            Ok(Err(_)) | Err(_) => None,
        };
    PipelineStatus {
        restore_offer,
        ..status
    }
}
