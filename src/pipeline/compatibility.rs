//! Finds problems that show only when both sides are compared: clock skew, incompatible text encodings, and database
//! objects such as views that the destination lacks.

use std::time::Duration;

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;

/// How often a running pipeline repeats the comparison, because clocks drift.
const AGAIN: Duration = Duration::from_secs(3600);

/// Compares both sides and returns warnings, each with the side that it is about. Returns no warnings if a side does
/// not answer.
pub(crate) async fn warnings(route: &OpenPipeline) -> Vec<(&'static str, CheckFinding)> {
    let Ok(found) = tokio::time::timeout(route.timing.limits.facts, compared(route)).await else {
        return Vec::new();
    };
    found
        .inspect_err(|error| tracing::debug!(%error, "cannot compare the two sides"))
        .unwrap_or_default()
}

async fn compared(route: &OpenPipeline) -> Result<Vec<(&'static str, CheckFinding)>> {
    // The objects of these tables are compared.
    let tables = if crate::pipeline::schema_sync::database(route).is_some() {
        Vec::new()
    } else {
        route.source.store.tables().await?
    };
    let (source, sink) = tokio::try_join!(
        route.source.inspector.facts(&tables),
        route.sink.inspector.facts(&tables)
    )?;
    Ok(crate::pipeline::compatibility_warnings::warnings(
        &source, &sink,
    ))
}

/// Logs the warnings that are not in `logged` yet. Returns all warnings that were logged so far.
pub(crate) async fn warn(route: &OpenPipeline, mut logged: Vec<CheckFinding>) -> Vec<CheckFinding> {
    for (side, finding) in warnings(route).await {
        if !logged.contains(&finding) {
            tracing::warn!(pipeline = %route.id, side, "{}: {}", finding.what, finding.advice);
            logged.push(finding);
        }
    }
    logged
}

/// Runs `pipeline`, and until it ends logs the results of [`warnings`] and follows the schema.
pub(crate) async fn with_warnings<T>(
    route: &OpenPipeline,
    status: &LiveStatus,
    pipeline: impl Future<Output = T>,
) -> T {
    let watch = async {
        route.warn_of_unseen().await;
        let mut logged = Vec::new();
        loop {
            logged = warn(route, logged).await;
            tokio::time::sleep(AGAIN).await;
        }
    };
    tokio::select! {
        biased;
        result = pipeline => result,
        never = watch => never,
        never = crate::pipeline::schema_sync::follow(route, status) => never,
    }
}
