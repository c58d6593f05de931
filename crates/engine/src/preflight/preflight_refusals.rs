//! Finds the reasons for which a session would refuse to run, without claiming or writing anything.
//!
//! Invariant: this file has no rules of its own. Each refusal comes from the same function that a session calls.

use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, Checkpoint, LaneClaim, PipelineRecord};

use crate::pipeline::EnginePipeline;
use crate::preflight;
use crate::preflight::seeded_destination::RowSampleComparison;
use crate::session_plan::{self, SessionPlan};
use crate::write_admission::WriteRefusal;

/// The reasons for which a session would refuse to run, grouped by side.
#[derive(Debug, Default)]
pub struct PreflightRefusals {
    /// Findings about the source.
    pub source: Vec<CheckFinding>,
    /// Findings about the sink.
    pub sink: Vec<CheckFinding>,
}

/// Runs every check that a session runs before it writes, and returns all refusals. `record` is the sink's record of
/// the pipeline.
pub async fn refusals(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> PreflightRefusals {
    let mut found = PreflightRefusals::default();
    let foreign = match record {
        Some(record) => record.foreign,
        None => {
            ok_or_record(&mut found.sink, preflight::holds_data(pipeline).await).unwrap_or_default()
        }
    };
    let settings = &pipeline.settings;
    let lanes = record.map_or_else(|| vec![Checkpoint::default()], PipelineRecord::checkpoints);
    let mut plan = session_plan::plan(&lanes, &settings.scope.extent, false, foreign);
    if let SessionPlan::Begin {
        resync: resync @ false,
        ..
    } = &mut plan
    {
        *resync =
            ok_or_record(&mut found.sink, preflight::is_seeded(pipeline).await).unwrap_or_default();
        if let (true, None, Ok(Some(sample))) =
            (*resync, record, preflight::compare_seed(pipeline).await)
            && sample != RowSampleComparison::default()
        {
            found.sink.push(CheckFinding::note(sample.to_string()));
        }
    }
    if matches!(plan, SessionPlan::Begin { generation: 1, .. }) {
        ok_or_record(&mut found.source, pipeline.source_store.begin().await);
    }
    if preflight::needs_source_check(&plan, foreign) {
        ok_or_record(
            &mut found.source,
            preflight::refuse_untrusted_source(pipeline).await,
        );
    } else if record.is_some() {
        // With a source that cannot be trusted, the session would find a gap and then refuse the resync. Report that
        // now.
        let fact = ok_or_record(
            &mut found.source,
            preflight::distrust(pipeline, record).await,
        )
        .flatten();
        // The stream may empty a table.
        if let Some(fact) = fact.filter(|fact| *fact != WriteRefusal::EmptySource) {
            ok_or_record(&mut found.source, pipeline.admit(preflight::UPDATE, fact));
        }
    }
    let Some(tables) = ok_or_record(&mut found.source, pipeline.source_store.tables().await) else {
        return found;
    };
    let claim = LaneClaim {
        pipeline: settings.id.clone(),
        lane: 0,
        owner: settings.owner.clone(),
        scope: settings.scope.clone(),
        seen_epoch: record
            .and_then(|record| record.lanes.first())
            .map(|lane| lane.epoch),
        seen_commit: None,
        foreign,
    };
    let first = matches!(
        plan,
        SessionPlan::Begin { resync: false, .. } | SessionPlan::Load { .. }
    );
    if let Some(refused) = ok_or_record(
        &mut found.sink,
        pipeline
            .sink
            .preflight(&claim, pipeline.converter.sink_tables(&tables), first)
            .await,
    ) {
        found.sink.extend(refused);
    }
    found
}

/// Returns the value of `result`. If it is an error, adds it to `findings` instead.
fn ok_or_record<T>(findings: &mut Vec<CheckFinding>, result: Result<T>) -> Option<T> {
    result
        .map_err(|error| findings.push(CheckFinding::of_error(&error)))
        .ok()
}
