//! Checks that the source and the destination belong together. The destination may hold data that this pipeline did not
//! write, and the source may no longer be the one that was copied.

pub mod preflight_refusals;
mod seeded_destination;
mod source_identity;

use driftless_core::error::{Error, Result};
use driftless_core::model::PipelineRecord;
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::{RowStore, ScanRange};

pub use self::source_identity::{distrust, holds_records, rollback};
pub(crate) use self::source_identity::{
    lost_cluster, refuse_other_source, refuse_untrusted_source, source_entries, untrusted_source,
};
use crate::pipeline::EnginePipeline;
use crate::pipeline_gauges;
use crate::preflight::seeded_destination::RowSampleComparison;
use crate::session_plan::SessionPlan;
use crate::write_admission::WriteRefusal;

/// What a refusal says was attempted.
const OPEN: &str = "open the destination";
pub(crate) const UPDATE: &str = "update the replica";
/// LIMIT: the page size, in bytes, with which [`has_rows`] skips over rows outside the pipeline's scope.
const PAGE_BYTES: usize = 256 << 10;

/// Returns whether the destination holds data that this pipeline did not write. Without `force`, such data is an error.
/// With `snapshot: diff` and without `force`, an older state of the source counts as the pipeline's own data.
///
/// # Errors
/// Config, for such data. When a side does not answer.
pub async fn holds_data(pipeline: &EnginePipeline) -> Result<bool> {
    let settings = &pipeline.settings;
    if settings.permissions.starts_with_diff && !settings.permissions.force {
        compare_seed(pipeline).await?;
        return Ok(false);
    }
    let Some(range) = first_range_with_rows(pipeline.sink_store.as_ref(), |_| true).await? else {
        return Ok(false);
    };
    let admitted = pipeline.admit(OPEN, WriteRefusal::ForeignData(range.table.name.clone()));
    if admitted.is_err() && pipeline.sink.inspect(&settings.id).await?.is_some() {
        return Err(Error::transient(
            "cannot open the destination: another process began to fill it in the meantime",
        ));
    }
    admitted?;

    // An audit log keeps the events that it has.
    if pipeline.append_only.is_none() {
        pipeline_gauges::written_over(settings.id.as_str());
    }
    Ok(true)
}

/// Checks both sides before the first claim of a pipeline, so that a refused pipeline leaves no record. Returns the
/// result of [`holds_data`].
pub(crate) async fn before_first_claim(pipeline: &EnginePipeline) -> Result<bool> {
    let foreign = holds_data(pipeline).await?;
    pipeline.source_store.begin().await?;
    if !foreign && is_seeded(pipeline).await? {
        refuse_untrusted_source(pipeline).await?;
    }
    Ok(foreign)
}

/// Returns the number of lanes to claim. A new number needs a resync (invariant 3 in `ARCHITECTURE.md`). If the source
/// is not fit for one, the pipeline keeps the number in its `record`, and so its positions.
pub(crate) async fn lanes(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> Result<u16> {
    let wanted = pipeline.settings.scope.lanes;
    let Some(recorded) = record
        .map(|record| record.scope.lanes)
        .filter(|lanes| *lanes != wanted)
    else {
        return Ok(wanted);
    };
    let fit = async {
        pipeline.source_store.tables().await?;
        refuse_untrusted_source(pipeline).await
    };
    let late = pipeline.clock.sleep(pipeline.settings.timing.limits.facts);
    let fit = tokio::select! {
        biased;
        fit = fit => fit,
        () = late => Err(Error::transient("the source is silent")),
    };
    pipeline_gauges::lane_count(
        pipeline.settings.id.as_str(),
        recorded,
        wanted,
        fit.as_ref().err(),
    );
    Ok(if fit.is_ok() { wanted } else { recorded })
}

/// Returns whether the first copy starts from data that the destination already holds.
pub(crate) async fn is_seeded(pipeline: &EnginePipeline) -> Result<bool> {
    Ok(pipeline.settings.permissions.starts_with_diff
        && holds_any(pipeline.sink_store.as_ref()).await?)
}

/// Compares a sample of both sides, if the first copy starts from existing data. Fails if the destination does not hold
/// an older state of the source. Call this before the claim. After the claim, the data would count as the pipeline's
/// own.
pub(crate) async fn compare_seed(pipeline: &EnginePipeline) -> Result<Option<RowSampleComparison>> {
    if !is_seeded(pipeline).await? {
        return Ok(None);
    }
    let sample = RowSampleComparison::of(pipeline).await?;
    let refused = sample
        .fact()
        .map_or(Ok(()), |fact| pipeline.admit(OPEN, fact));
    if refused.is_ok() {
        return Ok(Some(sample));
    }
    // Accept the same cluster even if few rows match: after a failover, items in the old region may have other
    // revisions.
    match source_identity::kinship(pipeline, None).await? {
        source_identity::SourceIdentityCheck::SameCluster(..) => return Ok(Some(sample)),
        source_identity::SourceIdentityCheck::Other(fact) => pipeline.admit(UPDATE, fact)?,
        source_identity::SourceIdentityCheck::Unknown => {}
    }
    refused.map(|()| Some(sample))
}

/// Returns whether the session must call [`refuse_untrusted_source`]. Every resync needs the check, except a first
/// copy (generation 1) that `force` allows to overwrite another program's data (`foreign`).
pub(crate) fn needs_source_check(plan: &SessionPlan, foreign: bool) -> bool {
    match plan {
        SessionPlan::Begin {
            generation,
            resync: true,
        }
        | SessionPlan::Resync { generation } => !foreign || *generation > 1,
        SessionPlan::Begin { resync: false, .. }
        | SessionPlan::Load { .. }
        | SessionPlan::Follow => false,
    }
}

/// Returns whether a store has a row within the pipeline's scope.
async fn holds_any(store: &dyn RowStore) -> Result<bool> {
    Ok(first_range_with_rows(store, |_| true).await?.is_some())
}

async fn first_range_with_rows(
    store: &dyn RowStore,
    counts: fn(&ScanRange) -> bool,
) -> Result<Option<ScanRange>> {
    for range in store.ranges(1).await? {
        if counts(&range) && has_rows(store, &range).await? {
            return Ok(Some(range));
        }
    }
    Ok(None)
}

/// Returns whether a range of a store has a row within the pipeline's scope.
pub async fn has_rows(store: &dyn RowStore, range: &ScanRange) -> Result<bool> {
    // Start with one row, which is nearly always enough.
    let mut pages = PageReader::new(store, range, 1);
    while let Some(page) = pages.next().await? {
        if !page.is_empty() {
            return Ok(true);
        }
        pages.fill = PAGE_BYTES;
    }
    Ok(false)
}
