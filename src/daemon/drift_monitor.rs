//! Watches a replica while `run` follows its source. The change stream shows neither what others write into the
//! replica, nor what is written to the source behind its back.
//!
//! The authorities are read every few seconds, and everything is compared after the start and every `verify_every`. A
//! difference goes into the status. That turns readiness off, and makes the engine repair the replica.

use std::time::{Duration, Instant};

use driftless_core::error::Result;
use driftless_core::model::time;
use driftless_core::telemetry::{names, timestamp_seconds};
use driftless_core::timing_settings::wall_clock;
use driftless_lifecycle::TimelineId;
use driftless_teleport::cluster_summary::{read_authorities, read_vitals};
use driftless_teleport::vital_items::VitalItemSet;
use metrics::gauge;

use crate::config::Config;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::{progress_probe, tamper_alarm, verify};

/// Watches the replica of `route`, if its pipeline asks for that.
pub(crate) async fn watch(config: &Config, route: &OpenPipeline, status: &LiveStatus) -> ! {
    let Some(every) = route.pipeline.verify_every else {
        std::future::pending::<!>().await;
    };
    let age = || {
        let at = route.local.state().verified?;
        u64::try_from(wall_clock().saturating_sub(at))
            .ok()
            .map(Duration::from_micros)
    };
    let mut due = Instant::now() + every.min(route.timing.periods.first_verify);
    // A year of events is too much to read at each restart.
    if let Some(age) = age().filter(|_| {
        route.pipeline.is_audit() && route.pipeline.direction.timeline == TimelineId::INITIAL
    }) {
        due = due.max(Instant::now() + every.saturating_sub(age));
    }

    let mut known = None;
    let mut pause = route.timing.periods.guard;
    loop {
        gauge!(names::LAST_VERIFY, "pipeline" => route.pipeline.name.clone())
            .set(timestamp_seconds(route.local.state().verified));
        tokio::time::sleep(route.timing.periods.guard).await;
        if !status
            .engine()
            .read(|status| status.progress.consistent && status.difference.is_none())
        {
            continue;
        }
        let suspicion = if route.is_cluster() {
            look(route, &mut known).await.unwrap_or_default()
        } else {
            DriftSuspicion::None
        };
        if suspicion == DriftSuspicion::None && Instant::now() < due {
            continue;
        }
        let before = status.get();
        let compared = async {
            // A comparison would wait for a silent source forever.
            progress_probe::in_time(route, route.source.inspector.identity()).await?;
            let verified = Box::pin(verify::verify(config, &route.pipeline, false, 0)).await?;
            tamper_alarm::note_comparison(route, &verified)
                .await
                .map(|()| verified)
        };
        let found = match compared.await {
            Ok(verified) if verified.equal => {
                status.engine().note_equal(&before);
                due = Instant::now() + every;
                pause = route.timing.periods.guard;
                continue;
            }
            // If the replica stood still meanwhile, it may only have been behind.
            Ok(verified) => route
                .local
                .differences(&route.sides())
                .filter(|_| verified.live && !before.is_unconfirmed()),
            Err(error) => {
                tracing::warn!(pipeline = %route.id, %error, "the replica could not be compared with its source");
                (suspicion == DriftSuspicion::ClusterLost).then(|| {
                    format!(
                        "at {}, the replica's authorities were replaced or removed",
                        time(wall_clock())
                    )
                })
            }
        };
        // Compare again, to see the repair. Both sides must not be read all the time if that never helps.
        due = Instant::now() + pause.min(every);
        pause = pause.saturating_mul(4);
        if let Some(found) = found {
            tracing::error!(pipeline = %route.id, "{found}; find out who else writes there, or to the source");
            route.local.note(|state| state.found = Some(found.clone()));
            status.engine().request_repair(found);
        }
    }
}

/// What a look at the replica's authorities suggests.
#[derive(Default, PartialEq)]
enum DriftSuspicion {
    #[default]
    None,
    /// They have changed, and the source does not confirm that.
    Changed,
    /// The same, and they are no longer those of the cluster.
    ClusterLost,
}

/// Reads the replica's authorities. Asks the source only if they are not the `known` ones.
async fn look(route: &OpenPipeline, known: &mut Option<VitalItemSet>) -> Result<DriftSuspicion> {
    let replica =
        progress_probe::in_time(route, read_vitals(&*route.sink.store, &*route.codecs()?[1]))
            .await?;
    // A partition of a topic sees only its own share of the authorities.
    let may_differ = known.as_ref() != Some(&replica) || route.source.topic.is_some();
    if route.pipeline.is_standby()
        && may_differ
        && let Ok(cluster) = progress_probe::in_time(
            route,
            read_authorities(&*route.whole_sink, &*route.codecs()?[1]),
        )
        .await
    {
        route.local.note(|state| state.authorities = Some(cluster));
    }
    let before = known.replace(replica.clone());
    if before.as_ref() == Some(&replica) {
        return Ok(DriftSuspicion::None);
    }
    Ok(
        match (
            progress_probe::in_time(
                route,
                read_vitals(&*route.source.store, &*route.codecs()?[0]),
            )
            .await,
            before,
        ) {
            (Ok(source), _) if source == replica => DriftSuspicion::None,
            (Err(_), None) => DriftSuspicion::None,
            (_, Some(before)) if replica.loss_since(&before).is_some() => {
                DriftSuspicion::ClusterLost
            }
            _ => DriftSuspicion::Changed,
        },
    )
}
