//! `verify`: compares both sides. With `--repair`, first lets the owner of the pipeline correct the copy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::{self, UnverifiedData, time};
use driftless_core::page_reader::any_row;
use driftless_core::source::{CompletenessEvidence, PollingCaptureProfile};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::clock::RealClock;
use driftless_engine::diff::row_comparison::RowDifference;
use driftless_engine::diff::store_verification;
use driftless_engine::session_plan;
use driftless_engine::write_admission::{WriteRefusal, admit};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::command_reports::VerifyReport;
use crate::pipeline::control_socket::{self, ControlRequest, LocalProcessState, REPAIR_STOPPED};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::positions;
use crate::pipeline::{brake_hold, clone_once, pipeline_builder, progress_probe, remote_head};
use crate::pipeline_ownership;

/// LIMIT: how long a repair may take. It reads both sides once, which takes less than a day.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Pause between two checks whether the destination is complete.
const POLL: Duration = Duration::from_millis(20);

/// A key in which the sides differ: its table (empty in key-value layouts), the key, and the difference.
type DifferenceSample = (String, Vec<u8>, RowDifference);

/// Compares both sides of a pipeline. Returns the result and at most `show` differing keys.
///
/// # Errors
/// When a side cannot be read, or the copy could not be repaired.
pub(crate) async fn verify(
    config: &Config,
    pipeline: &PipelineConfig,
    repair: bool,
    show: usize,
) -> Result<VerifyReport> {
    let begun = Instant::now();
    let repaired = if repair {
        Box::pin(repair_copy(config, pipeline)).await?
    } else {
        0
    };
    // Open a new route. Some sources know their head only from their open stream, and the repair has closed its stream.
    let route = OpenPipeline::open(config, pipeline)?;
    let comparison = Box::pin(compare(&route, show)).await?;
    comparison.save(&route);
    Ok(VerifyReport {
        repaired,
        seconds: begun.elapsed().as_secs_f64(),
        ..comparison.verified
    })
}

/// The result of a comparison that `status` does not know yet.
pub(crate) struct UnsavedVerifyResult {
    pub verified: VerifyReport,
    is_unconfirmed: bool,
}

/// Compares both sides, and records nothing.
pub(crate) async fn compare(route: &OpenPipeline, show: usize) -> Result<UnsavedVerifyResult> {
    let begun = Instant::now();
    let pipeline = &route.pipeline;
    let frontier = progress_probe::inspect(route)
        .await?
        .map(|record| record.frontier())
        .unwrap_or_default();
    let source = Arc::clone(&route.source.source);
    let local = route.local.clone();
    let feed = match control_socket::status(&route.local, route.timing.limits.status).await {
        Ok(LocalProcessState::Answers(view)) => view.feed,
        _ => None,
    };
    // The replica may then only be behind, and waiting for a head would not help.
    let is_unconfirmed =
        feed.is_some_and(|feed| feed.evidence == CompletenessEvidence::Unconfirmed);
    let sides = store_verification::ComparedStores {
        pipeline: route.id.clone(),
        mode: route.mode(),
        is_key_value: route.is_cluster(),
        memory: route.memory,
        head: Box::new(move || {
            Box::pin(remote_head::head(
                Arc::clone(&source),
                local.clone(),
                frontier.clone(),
            ))
        }),
        source_store: Arc::clone(&route.source.store),
        sink: Arc::clone(&route.sink.sink),
        sink_store: Arc::clone(&route.sink.store),
        append_only: route.append_only.clone(),
        converter: Arc::clone(&route.converter),
        clock: Arc::new(RealClock::default()),
        patience: pipeline.lag_budget + feed.map(PollingCaptureProfile::delay).unwrap_or_default(),
        live: progress_probe::is_running(route).await?,
    };

    let verdict = store_verification::verify(&sides, show).await?;
    let mut unseen = verdict.refused.clone();
    unseen.extend(route.unseen(true).await?);
    if pipeline.is_audit()
        && verdict.compared == 0
        && !any_row(&*route.source.store, |_| Ok(true)).await?
        && any_row(&*route.whole_sink, |_| Ok(true)).await?
    {
        let emptied = UnverifiedData::new(
            "the source is empty, but the replica holds events; check `src`",
            "",
        );
        unseen.push(UnverifiedData {
            is_requested: true,
            ..emptied
        });
    }
    let rows: u64 = unseen.iter().map(|unseen| unseen.rows).sum();
    let count = verdict.differences() + rows;
    let verified = VerifyReport {
        name: pipeline.name.clone(),
        equal: count == 0 && !unseen.iter().any(|unseen| unseen.is_requested),
        live: verdict.live,
        compared: verdict.compared,
        missing: verdict.missing,
        extra: verdict.extra,
        different: verdict.different + rows,
        kept_removed: verdict.kept_removed,
        kept_changed: verdict.kept_changed,
        unsettled: verdict.unsettled,
        repaired: 0,
        left_out: verdict.left_out,
        unseen: unseen.into_iter().map(|unseen| unseen.what).collect(),
        samples: verdict
            .samples
            .iter()
            .map(|sample| shown(sample, route.is_cluster()))
            .collect(),
        head: positions(&verdict.head),
        seconds: begun.elapsed().as_secs_f64(),
    };
    Ok(UnsavedVerifyResult {
        verified,
        is_unconfirmed,
    })
}

impl UnsavedVerifyResult {
    /// If the source is lost later, `status` and `promote` can learn of the differences only from this record.
    pub(crate) fn save(&self, route: &OpenPipeline) {
        let Self {
            verified,
            is_unconfirmed,
        } = self;
        let count = verified.missing + verified.extra + verified.different;
        let at = time(wall_clock());
        let found = format!(
            "a comparison at {at} found that the replica differs from the source (rows: {count})"
        );
        if count == 0 || !is_unconfirmed {
            route
                .local
                .save_differences(&route.sides(), (count > 0).then_some(&found));
        }
        if verified.equal && route.refuse_other_sides().is_ok() {
            route
                .local
                .note(|state| state.verified = Some(wall_clock()));
        }
    }
}

/// Repairs the copy, and returns the number of repaired rows. If a process runs the pipeline, asks it to do the repair.
/// Otherwise this process claims the pipeline.
async fn repair_copy(config: &Config, pipeline: &PipelineConfig) -> Result<u64> {
    let mut route = OpenPipeline::open(config, pipeline)?;
    let held = brake_hold::pending(&route)
        .await?
        .map(|hold| WriteRefusal::of_hold(&hold));
    admit(&format!("repair {}", route.id), held, config.permissions)?;
    let repaired = control_socket::ask(&route.local, ControlRequest::Repair, REPAIR_TIMEOUT);
    if let Some(answer) = waiting(
        "the running process to compare both sides and repair the replica",
        repaired,
    )
    .await?
    {
        let other = "cannot ask the running process for a repair: it runs another version of driftless; restart it";
        return answer["repaired"]
            .as_u64()
            .ok_or_else(|| Error::corrupt(other));
    }
    let Some(ownership) = pipeline_ownership::acquire(&route.local)? else {
        return Err(Error::transient(format!(
            "cannot repair {}: another process of this machine runs a pipeline of this name and does not answer; {}",
            route.id,
            route.local.lock_advice()
        )));
    };
    route.keep_lanes().await?;
    let stop = CancellationToken::new();
    let (requests, mut repairs) = mpsc::channel(1);
    let owner = ownership.owner().clone();
    let shared = LiveStatus::new(&pipeline.name);
    let record = progress_probe::inspect(&route).await?;
    let mut work = pipeline_builder::pipeline(&route, config, owner, shared.clone(), stop.clone());
    if record.is_some_and(|record| session_plan::newest_clone(&[record.frontier()]) > 0) {
        // `clone` made this copy, so correct it once. Following the source would leave a slot there that no process
        // reads.
        work.settings.permissions.starts_with_diff = true;
        work.settings.permissions.undoes_changes = true;
        let copied = clone_once::once(work, &route).await?;
        return Ok(copied.map_or(0, |copied| copied.written + copied.removed));
    }
    let (asked, answer) = oneshot::channel();
    requests
        .send(asked)
        .await
        .map_err(|_| Error::bug("cannot ask for a repair"))?;
    let mut running = std::pin::pin!(work.run(&mut repairs));
    let gone = || Error::transient(REPAIR_STOPPED);
    let answer = tokio::select! {
        result = &mut running => return Err(result.err().unwrap_or_else(gone)),
        answer = answer => answer,
    };
    // If the pipeline drops the request, it is about to end with the reason, or to hold.
    let Ok(tally) = answer else {
        stop.cancel();
        return Err(running.await.err().unwrap_or_else(gone));
    };
    if tally.is_ok() {
        // Wait until the destination has recorded that the copy is complete. If the source is lost, `promote` needs
        // that record.
        let whole = async {
            while !shared.get().progress.consistent {
                brake_hold::refuse_held(&shared.get())?;
                tokio::time::sleep(POLL).await;
            }
            Result::Ok(())
        };
        tokio::select! {
            result = &mut running => return Err(result.err().unwrap_or_else(gone)),
            whole = waiting("the replica to catch up with the source", whole) => whole?,
        }
    }
    stop.cancel();
    running.await?;
    tally.map(|tally| tally.repaired())
}

/// Returns the kind of a difference, and its key as text with the secret parts hidden.
fn shown((table, key, difference): &DifferenceSample, is_cluster: bool) -> (&'static str, String) {
    let what = match difference {
        RowDifference::Missing => "missing",
        RowDifference::Different => "different",
        RowDifference::Extra => "extra",
    };
    // The name of a sequence is not secret.
    let shown = match table.strip_prefix('!') {
        Some(table) => format!("{table} {}", String::from_utf8_lossy(key)),
        None if is_cluster => driftless_teleport::resource_name::name(key, false),
        None => model::shown(table, key),
    };
    (what, shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_key_is_shown_without_its_token() {
        let sample = (
            String::new(),
            b"/tokens/planted-token".to_vec(),
            RowDifference::Missing,
        );
        let (what, shown) = shown(&sample, false);
        assert_eq!(what, "missing");
        assert!(
            !shown.contains("planted-token") && shown.starts_with("/tokens/…"),
            "{shown}"
        );
        assert!(super::shown(&sample, true).1.starts_with("token/#"));
        let node = (
            String::new(),
            b"/nodes/default/abc".to_vec(),
            RowDifference::Extra,
        );
        assert!(super::shown(&node, false).1.starts_with("/nodes/default/…"));

        let role = (
            String::new(),
            b"/roles/dev/params".to_vec(),
            RowDifference::Extra,
        );
        assert_eq!(super::shown(&role, true).1, "role/dev");
    }
}
