//! What a promotion does about recordings and other objects.

use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::model::time;
use driftless_core::timing_settings::wall_clock;
use driftless_objects::object_layout::ObjectLayout;
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use driftless_objects::sync_pass::ObjectSyncCounts;
use jiff::Timestamp;

use crate::commands::promote::{self, PromotionReceipt};
use crate::objects::one_shot_commands::copy_all;
use crate::objects::{OpenObjectPipeline, preflight_checks};
use crate::pipeline::source_health::SourceHealth;
use crate::pipeline_ownership;

/// Asks both sides whether `promote` can copy the last objects.
///
/// # Errors
/// When a side refuses driftless, or does not answer in time.
pub(crate) async fn probe(route: &OpenObjectPipeline) -> Result<()> {
    let limit = route.timing.limits.answer;
    let silent = |_| Error::transient(format!("no answer within {} s", limit.as_secs_f64()));
    tokio::time::timeout(limit, preflight_checks::refuse_sides(route))
        .await
        .map_err(silent)?
}

/// Returns the receipt of `promote`. `answer` is the result of [`probe`]. Unless `dry_run` is set, and if the
/// source `is_used`, first copies the last objects. Never fails: objects must not keep a cluster from
/// starting. The receipt names what may be missing.
pub(crate) async fn promote(
    route: &OpenObjectPipeline,
    answer: &Result<()>,
    is_used: bool,
    dry_run: bool,
) -> PromotionReceipt {
    let name = &route.pipeline.name;
    let begun = Instant::now();
    let mut receipt = PromotionReceipt {
        pipeline: name.clone(),
        promoted: !dry_run,
        failback: route.pipeline.is_reversed,
        source_used: is_used && answer.is_ok(),
        ..PromotionReceipt::default()
    };
    let ownership = if dry_run {
        None
    } else {
        // Objects need no claim, so a process that still copies them does no harm.
        Some(pipeline_ownership::acquire(&route.local))
    };
    let mut tally = ObjectSyncCounts::default();
    let mut known = route.listed();
    let mut is_whole = false;
    match (answer, ownership) {
        (Err(error), _) => {
            receipt.source = SourceHealth::Silent;
            receipt.source_detail = Some(error.to_string());
        }
        (Ok(()), None) => {}
        (Ok(()), Some(Ok(_))) if !is_used => {}
        (Ok(()), Some(Err(error))) => receipt.warnings.push(error.to_string()),
        (Ok(()), Some(Ok(_ownership))) => {
            let copy = copy_all(route, ObjectSyncMode::COPY, &mut tally, &mut known);
            match tokio::time::timeout(route.timing.limits.last_pass, copy).await {
                Ok(Err(error)) => receipt.warnings.push(error.to_string()),
                copied => is_whole = copied.is_ok(),
            }
        }
    }
    let complete = known.listed.map(Timestamp::as_microsecond);
    let age = |complete| {
        if is_whole && tally.error.is_none() {
            0.0
        } else {
            (wall_clock() - complete) as f64 / 1e6
        }
    };
    receipt.last_change = complete.map(time);
    receipt.data_at_risk_seconds = complete.map(age);
    receipt.objects = Some(promote::ReplicaObjectCounts {
        uri: route.pipeline.dst.uri.clone(),
        count: is_whole.then(|| tally.listed.objects - known.left_out),
        left_out: known.left_out,
    });
    receipt.warnings.extend(known.warnings);
    receipt.warnings.extend((known.awaited > 0).then(|| {
        format!(
            "sessions that had ended without an uploaded recording when `run` last checked: {}",
            known.awaited
        )
    }));
    if !is_whole && route.copier.layout == ObjectLayout::Athena {
        let what = "the replica may lack files written in the last hour for days before yesterday";
        receipt.warnings.push(what.to_owned());
    }
    if !is_whole && !dry_run {
        let clone = if receipt.failback {
            String::new()
        } else {
            format!(", or `driftless clone -p {name}`")
        };
        receipt.warnings.push(format!(
            "to fetch missing objects later: `driftless failback`{clone}"
        ));
    }
    receipt.seconds = begun.elapsed().as_secs_f64();
    receipt
}
