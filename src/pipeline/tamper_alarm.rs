//! Shows and clears the alarm that an audit pipeline raises when it refuses to change or remove events. The replica's
//! control record has it, so it outlives the process, and `resume` works from any machine.

use driftless_core::append_only_policy::{AuditLogComparison, TamperAlarm};
use driftless_core::control_record::{ControlRecord, ControlRecordStore};
use driftless_core::error::Result;
use driftless_core::telemetry::names;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::diff::replica_only_events;
use driftless_engine::pipeline_gauges;
use metrics::gauge;

use crate::config::{Config, SnapshotConfig};
use crate::pipeline::command_reports::VerifyReport;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;

fn control(route: &OpenPipeline) -> Option<&dyn ControlRecordStore> {
    route
        .sink
        .control
        .as_deref()
        .filter(|_| route.pipeline.is_audit())
}

/// Returns the alarm of a pipeline, if it is raised.
pub(crate) async fn read(route: &OpenPipeline) -> Result<Option<TamperAlarm>> {
    let Some(control) = control(route) else {
        return Ok(None);
    };
    Ok(ControlRecord::read(control)
        .await?
        .alarms
        .remove(route.id.as_str()))
}

/// Keeps `status` and the metric at what the replica has recorded.
pub(crate) async fn watch(route: &OpenPipeline, status: &LiveStatus) -> ! {
    if control(route).is_none() {
        std::future::pending::<!>().await;
    }
    let metric = gauge!(names::AUDIT_TAMPERED, "pipeline" => route.pipeline.name.clone());
    loop {
        let before = status.get();
        // The pipeline reports a replica that does not answer.
        if let Ok(recorded) = crate::pipeline::progress_probe::in_time(route, read(route)).await {
            status.engine().note_recorded_alarm(&before, recorded);
        }

        let is_raised = status.get().tamper_alarm.is_some();
        metric.set(u8::from(is_raised));
        tokio::time::sleep(route.timing.periods.guard).await;
    }
}

/// Raises the alarm if a comparison has found more harm than the one before. So `resume` lasts.
pub(crate) async fn note_comparison(route: &OpenPipeline, verified: &VerifyReport) -> Result<()> {
    let (Some(control), Some(log)) = (control(route), &route.append_only) else {
        return Ok(());
    };

    let mut found = TamperAlarm {
        updates: verified.kept_changed,
        ..TamperAlarm::default()
    };
    if verified.kept_removed > 0 {
        // Those may only have expired.
        found.missing = Box::pin(replica_only_events::count(
            &**log,
            &*route.source.store,
            &*route.sink.store,
            wall_clock(),
        ))
        .await?;
    }

    let name = route.id.as_str();
    let timeline = route.pipeline.direction.timeline.0;
    // A first copy may find events of another origin, as in a failback.
    let is_seeded = route.pipeline.force || route.pipeline.snapshot == SnapshotConfig::Diff;
    let at_start = if is_seeded {
        found
    } else {
        TamperAlarm::default()
    };

    let raised = ControlRecord::edit(control, |record| {
        let last = record
            .compared
            .insert(name.to_owned(), AuditLogComparison { timeline, found });
        let known = last
            .filter(|last| last.timeline == timeline)
            .map_or(at_start, |last| last.found);
        if found.missing <= known.missing && found.updates <= known.updates {
            return Ok(None);
        }

        let alarm = record.alarms.entry(name.to_owned()).or_default();
        *alarm = *alarm + found;
        Ok(Some(*alarm))
    });
    if let Some(alarm) = raised.await? {
        pipeline_gauges::tampered(name, alarm);
    }
    Ok(())
}

/// Clears the alarms of all pipelines, and returns them with their pipelines' names. Touches no event.
pub(crate) async fn clear(config: &Config) -> Result<Vec<(String, TamperAlarm)>> {
    let mut cleared = Vec::new();
    for pipeline in &config.pipelines {
        let route = OpenPipeline::open(config, pipeline)?;
        let Some(control) = control(&route) else {
            continue;
        };
        let mut record = ControlRecord::read(control).await?;
        if let Some(alarm) = record.alarms.remove_entry(&pipeline.name) {
            record.write(control).await?;
            cleared.push(alarm);
        }
    }
    Ok(cleared)
}
