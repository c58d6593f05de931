//! `clone`, `verify`, `status` and `promote` for objects.

use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::status_reason::StatusReason;
use driftless_objects::object_storage::ObjectSkipReason;
use driftless_objects::object_sync_verdict::ObjectSyncMode;
use driftless_objects::sync_pass::ObjectSyncCounts;
use jiff::Timestamp;

use crate::objects::continuous_sync::frontier;
use crate::objects::{OpenObjectPipeline, preflight_checks, problem, warnings};
use crate::pipeline::command_reports::{CloneReport, VerifyReport};
use crate::pipeline::control_socket::{self, ControlRequest, LocalProcessState};
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus, positions};
use crate::pipeline_ownership;
use crate::state_dir::ObjectReplicaStatus;

/// Copies all missing objects. The caller must own the pipeline.
pub(crate) async fn copy_all(
    route: &OpenObjectPipeline,
    task: ObjectSyncMode,
    tally: &mut ObjectSyncCounts,
    known: &mut ObjectReplicaStatus,
) -> Result<()> {
    let begun = wall_clock();
    waiting("the source and the destination to answer", route.connect()).await?;
    route
        .status
        .update_progress(|progress| progress.phase = PipelinePhase::Snapshot);
    route.pass(task, tally, &|_| {}).await?;
    route.note_listing(known, begun, tally, true);
    route.local.save_cursor("");
    Ok(())
}

/// Copies all missing objects, unless another process runs the pipeline.
async fn copy_alone(route: &OpenObjectPipeline, task: ObjectSyncMode) -> Result<ObjectSyncCounts> {
    let _ownership = pipeline_ownership::acquire_or_fail(
        &route.local,
        &format!("copy {}", route.pipeline.name),
    )?;
    let mut tally = ObjectSyncCounts::default();
    copy_all(route, task, &mut tally, &mut route.listed())
        .await
        .map(|()| tally)
}

/// Runs `clone`: copies all missing objects.
///
/// # Errors
/// If an object could not be copied, or differs from its copy. All other objects are still copied.
pub(crate) async fn copy(route: &OpenObjectPipeline) -> Result<CloneReport> {
    copy_with(route, ObjectSyncMode::COPY).await
}

/// Like [`copy`], with a `mode` that writes.
pub(crate) async fn copy_with(
    route: &OpenObjectPipeline,
    mode: ObjectSyncMode,
) -> Result<CloneReport> {
    let name = route.pipeline.name.clone();
    let begun = Instant::now();
    let tally = copy_alone(route, mode).await?;
    warnings(&tally)
        .iter()
        .for_each(|warning| tracing::warn!(pipeline = name, "{warning}"));
    let (left_out, left_out_bytes) = tally.uncopied();
    // Of these, the replica has no version at all.
    let lacking = [
        ObjectSkipReason::Archived,
        ObjectSkipReason::Name,
        ObjectSkipReason::Conflict,
    ]
    .into_iter()
    .find_map(|why| {
        Some(format!(
            "{} objects are left out, because {why}",
            tally.left_out.get(&why)?.objects
        ))
    });
    let problem = problem(&tally).or(lacking);
    if let Some(error) = tally
        .error
        .or(problem.map(|what| Error::rejected(format!("cannot copy {name}: {what}"))))
    {
        return Err(error);
    }
    Ok(CloneReport {
        name,
        items: tally.listed.objects - left_out,
        written: tally.missing.objects + tally.outdated.objects,
        bytes: tally.listed.bytes - left_out_bytes,
        seconds: begun.elapsed().as_secs_f64(),
        skipped_unstorable: left_out,
        ..CloneReport::default()
    })
}

/// Runs `verify`: compares names and sizes, and all bytes if `contents` is set. With `repair`, also copies the missing
/// objects. Returns the result, and example objects, each labelled `different` or `missing`.
///
/// # Errors
/// If a side cannot be read.
pub(crate) async fn verify(
    route: &OpenObjectPipeline,
    repair: bool,
    contents: bool,
) -> Result<VerifyReport> {
    let begun = Instant::now();
    let mut tally = ObjectSyncCounts::default();
    let mut repaired = ObjectSyncCounts::default();
    let live = matches!(
        control_socket::status(&route.local, route.timing.limits.status).await?,
        LocalProcessState::Answers(_)
    );
    preflight_checks::refuse_sides(route).await?;
    if repair && !live {
        repaired = copy_alone(
            route,
            ObjectSyncMode {
                writes: true,
                contents,
                since: None,
            },
        )
        .await?;
    } else if repair {
        // Two passes at once do no harm.
        route
            .pass(
                ObjectSyncMode {
                    writes: true,
                    contents,
                    since: None,
                },
                &mut repaired,
                &|_| {},
            )
            .await?;
        control_socket::ask(
            &route.local,
            ControlRequest::Repair,
            route.timing.limits.answer,
        )
        .await?;
    }
    waiting(
        "the comparison of all objects",
        route.pass(
            ObjectSyncMode {
                writes: false,
                contents,
                since: None,
            },
            &mut tally,
            &|_| {},
        ),
    )
    .await?;
    let mut unseen = warnings(&tally);
    unseen.extend(
        repaired
            .error
            .map(|error| format!("{} repairs have failed: {error}", repaired.failed.objects)),
    );
    if !contents {
        unseen.push(
            "only names and sizes were compared; `--contents` reads all bytes of both sides"
                .to_owned(),
        );
    }
    let kinds = [
        ("different", &tally.different),
        ("different", &tally.outdated),
        ("missing", &tally.missing),
    ];
    Ok(VerifyReport {
        name: route.pipeline.name.clone(),
        equal: kinds.iter().all(|(_, count)| count.objects == 0)
            && tally.error.is_none()
            && problem(&tally).is_none(),
        live,
        compared: tally.listed.objects,
        missing: tally.missing.objects,
        different: tally.different.objects + tally.outdated.objects,
        repaired: repaired.missing.objects + repaired.outdated.objects,
        left_out: tally.uncopied().0,
        unseen,
        samples: kinds
            .iter()
            .flat_map(|(kind, count)| count.names.iter().map(|name| (*kind, name.clone())))
            .collect(),
        seconds: begun.elapsed().as_secs_f64(),
        ..VerifyReport::default()
    })
}

/// Returns the status that the running process reports. If no process runs, derives the status from the local state.
///
/// # Errors
/// Corrupt, if the process runs another version of driftless.
pub(crate) async fn status(route: &OpenObjectPipeline) -> Result<PipelineStatus> {
    let (state, reason) =
        match control_socket::status(&route.local, route.timing.limits.status).await? {
            LocalProcessState::Answers(view) => return Ok(*view),
            LocalProcessState::Unresponsive => {
                (PipelineState::Unresponsive, StatusReason::Unresponsive)
            }
            LocalProcessState::Absent => (PipelineState::Stopped, StatusReason::NoProcess),
        };
    let known = route.listed();
    let complete = known.listed.map(Timestamp::as_microsecond);
    let reasons = [
        Some(reason),
        complete.is_none().then_some(StatusReason::NeverCompleted),
        route.local.end_reason().map(StatusReason::Ended),
    ];
    let view = PipelineStatus::new(&route.pipeline.name, state, reasons.into_iter().flatten());
    Ok(PipelineStatus {
        was_consistent: complete.is_some(),
        frontier: positions(&frontier(complete)),
        left_out: known.left_out,
        objects: Some(known),
        ..view
    })
}
