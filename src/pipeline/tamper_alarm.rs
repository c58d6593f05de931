//! Shows and clears the alarm that an audit pipeline raises when it refuses to change or remove events. The replica's
//! control record has it, so it outlives the process, and `resume` works from any machine.

use std::convert::Infallible;

use driftless_core::append_only::TamperAlarm;
use driftless_core::control::{ControlRecord, ControlStore};
use driftless_core::error::Result;
use driftless_core::telemetry::names;
use driftless_engine::status::StatusHandle;
use metrics::gauge;

use crate::config::Config;
use crate::pipeline::route::Route;

fn control(route: &Route) -> Option<&dyn ControlStore> {
    route
        .sink
        .control
        .as_deref()
        .filter(|_| route.pipeline.is_audit())
}

/// Returns the alarm of a pipeline, if it is raised.
pub(crate) async fn read(route: &Route) -> Result<Option<TamperAlarm>> {
    let Some(control) = control(route) else {
        return Ok(None);
    };
    Ok(ControlRecord::read(control)
        .await?
        .alarms
        .remove(route.id.as_str()))
}

/// Keeps `status` and the metric at what the replica has recorded.
pub(crate) async fn watch(route: &Route, status: &StatusHandle) -> Infallible {
    if control(route).is_none() {
        return std::future::pending().await;
    }
    let metric = gauge!(names::AUDIT_TAMPERED, "pipeline" => route.pipeline.name.clone());
    loop {
        let before = status.get().tamper_alarm;
        let recorded = crate::pipeline::probe::in_time(route, read(route)).await;
        let is_raised = status.update(|status| {
            // A lane may have raised it meanwhile. The pipeline reports a replica that does not answer.
            if let Ok(recorded) = recorded
                && status.tamper_alarm == before
            {
                status.tamper_alarm = recorded;
            }
            status.tamper_alarm.is_some()
        });
        metric.set(u8::from(is_raised));
        tokio::time::sleep(route.timing.periods.guard).await;
    }
}

/// Clears the alarms of all pipelines, and returns them with their pipelines' names. Touches no event.
pub(crate) async fn clear(config: &Config) -> Result<Vec<(String, TamperAlarm)>> {
    let mut cleared = Vec::new();
    for pipeline in &config.pipelines {
        let route = Route::open(config, pipeline)?;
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
