//! Decides when a database's schema is brought in line with its source's, and reports what remains different.

use std::time::Instant;

use driftless_core::endpoint::{DatabaseAdmin, SchemaSyncScope};
use driftless_core::error::CommandObjection;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{CheckFinding, FindingSeverity};
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::EngineStatus;

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;

/// Returns the destination, if it gets the schema of its source.
pub(crate) fn database(route: &OpenPipeline) -> Option<&dyn DatabaseAdmin> {
    route
        .sink
        .database
        .as_deref()
        .filter(|database| database.follows_schema())
}

/// Calls [`DatabaseAdmin::align`] with the source's current tables. If the pipeline is `running`, first lets it catch up.
pub(crate) async fn align(
    route: &OpenPipeline,
    running: Option<&LiveStatus>,
    how: SchemaSyncScope,
) -> Result<Vec<CheckFinding>> {
    let Some(database) = route.sink.database.as_ref().filter(|one| one.sees_source()) else {
        return Ok(Vec::new());
    };
    let mut tables = route.source.store.tables().await?;
    let now = wall_clock();
    let is_behind = |status: &EngineStatus| {
        !status.progress.consistent
            || status.progress.complete < Some(now)
            || status.is_any_table_due()
    };
    while running.is_some_and(|status| status.engine().read(is_behind)) {
        tokio::time::sleep(route.timing.periods.tick / 4).await;
    }
    // Nothing can be added to a definition that is outdated. A stopped table is compared when it runs again.
    if let Some(stale) = running.map(|status| status.get().stale_tables) {
        let current = route.source.store.tables().await?;
        tables.retain(|table| current.contains(table) && !stale.contains_key(&table.name));
    }
    match database.align(&tables, how).await {
        Err(error) if matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) => {
            Ok(vec![CheckFinding::of_error(&error)])
        }
        found => found,
    }
}

/// Says in one sentence what the errors among the findings are; `None` if there are none.
pub(crate) fn summary(found: &[CheckFinding]) -> Option<CommandObjection> {
    let mut all = found
        .iter()
        .filter(|finding| finding.level == FindingSeverity::Error);
    let first = &all.next()?.what;
    let count = all.count() + 1;

    let what = format!("the schemas differ or cannot be followed (objects: {count}): {first}");
    Some(CommandObjection::new(what).with_remedy("See the statements", "driftless check"))
}

pub(crate) fn log(route: &OpenPipeline, finding: &CheckFinding) {
    tracing::warn!(pipeline = %route.id, fix = finding.advice, "{}", finding.what);
}

/// Follows the source's schema for ever.
pub(crate) async fn follow<T>(route: &OpenPipeline, status: &LiveStatus) -> T {
    /// LIMIT: the pause is this many times as long as a round that has left errors. A foreign key that fails has read
    /// whole tables, and kept the pipeline from writing.
    const REST: u32 = 5;
    let mut before = Vec::new();
    let mut logged = Vec::new();
    let mut failing = None;
    while database(route).is_some() {
        while !status.get().progress.consistent {
            tokio::time::sleep(route.timing.periods.tick / 4).await;
        }
        let begun = Instant::now();
        let mut pause = route.timing.periods.tables;
        let found = match Box::pin(align(route, Some(status), SchemaSyncScope::Replica)).await {
            Ok(found) => found,
            Err(error) => {
                if failing.get_or_insert(begun).elapsed() > pause * 2 {
                    status.report(|reports| {
                        reports.schema_problem =
                            Some(format!("the schemas are not compared: {error}"))
                    });
                }
                tokio::time::sleep(pause / REST).await;
                continue;
            }
        };
        // A migration may be under way, so a difference counts when it is seen again.
        let lasting: Vec<_> = found
            .iter()
            .filter(|finding| before.contains(*finding))
            .cloned()
            .collect();
        lasting
            .iter()
            .filter(|finding| !logged.contains(*finding))
            .for_each(|finding| log(route, finding));
        let problem = summary(&lasting).map(String::from);
        if problem.is_some() {
            pause = (begun.elapsed() * REST).clamp(pause, pause * 20);
        }
        status.report(|reports| reports.schema_problem = problem);
        before = found;
        logged = lasting;
        failing = None;
        tokio::time::sleep(pause).await;
    }
    std::future::pending().await
}

/// Readies a database of raw tables for its application, after the last row. Returns warnings: nothing here may stop a
/// promotion.
pub(crate) async fn go_live(route: &OpenPipeline, is_source_used: bool) -> Vec<String> {
    let Some(sink) = route
        .sink
        .database
        .as_ref()
        .filter(|_| !route.is_cluster() && !route.pipeline.is_audit())
    else {
        return Vec::new();
    };
    let mut steps = Vec::new();
    if is_source_used {
        steps.push(Box::pin(align(route, None, SchemaSyncScope::Live)).await);
    }
    if !is_source_used || !sink.follows_schema() {
        let advice = "check that the replica has the last migration, and the application's privileges, foreign keys and triggers";
        steps.push(Ok(vec![CheckFinding::warning(
            "the schemas were not compared",
            advice,
        )]));
    }
    steps.push(sink.refresh_views().await);
    let all = steps
        .into_iter()
        .flat_map(|found| found.unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]));
    let all: Vec<_> = all.inspect(|finding| log(route, finding)).collect();
    // LIMIT: the receipt is stored in the destination.
    let more = (all.len() > 10)
        .then(|| format!("the log names all {} differences of the schemas", all.len()));
    all.iter()
        .take(10)
        .map(|finding| format!("{}: {:.300}", finding.what, finding.advice))
        .chain(more)
        .collect()
}
