//! `clone`, `verify`, `status` and `promote` for objects.

use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_core::model::time;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::reason::Reason;
use driftless_engine::status::{ObjectStatus, Phase};
use driftless_objects::judge::Task;
use driftless_objects::layout::Layout;
use driftless_objects::pass::Tally;
use jiff::Timestamp;

use crate::ops::control::{self, Process, Request};
use crate::ops::objects::run::frontier;
use crate::ops::objects::{ObjectRoute, check, problem, warnings};
use crate::ops::outcome::{Copied, Verified};
use crate::ops::owner;
use crate::ops::promote::{self, Receipt, Source};
use crate::ops::view::{State, View, positions};

/// Copies all missing objects. The caller must own the pipeline.
async fn copy_all(
    route: &ObjectRoute,
    task: Task,
    tally: &mut Tally,
    known: &mut ObjectStatus,
) -> Result<()> {
    let begun = wall_clock();
    waiting("the source and the destination to answer", route.connect()).await?;
    route.status.update(|status| status.phase = Phase::Snapshot);
    route.pass(task, tally, &|_| {}).await?;
    route.note_listing(known, begun, tally, true);
    route.local.save_cursor("");
    Ok(())
}

/// Copies all missing objects, unless another process runs the pipeline.
async fn copy_alone(route: &ObjectRoute, task: Task) -> Result<Tally> {
    let _ownership =
        owner::acquire_or_fail(&route.local, &format!("copy {}", route.pipeline.name))?;
    let mut tally = Tally::default();
    copy_all(route, task, &mut tally, &mut route.listed())
        .await
        .map(|()| tally)
}

/// Runs `clone`: copies all missing objects.
///
/// # Errors
/// If an object could not be copied, or differs from its copy. All other objects are still copied.
pub(crate) async fn copy(route: &ObjectRoute) -> Result<Copied> {
    let (name, begun) = (route.pipeline.name.clone(), Instant::now());
    let tally = copy_alone(route, Task::COPY).await?;
    warnings(&tally)
        .iter()
        .for_each(|warning| tracing::warn!(pipeline = name, "{warning}"));
    let ((left_out, left_out_bytes), problem) = (tally.uncopied(), problem(&tally));
    if let Some(error) = tally
        .error
        .or(problem.map(|what| Error::rejected(format!("cannot copy {name}: {what}"))))
    {
        return Err(error);
    }
    Ok(Copied {
        name,
        items: tally.listed.objects - left_out,
        written: tally.missing.objects + tally.outdated.objects,
        bytes: tally.listed.bytes - left_out_bytes,
        seconds: begun.elapsed().as_secs_f64(),
        skipped_unstorable: left_out,
        ..Copied::default()
    })
}

/// Runs `verify`: compares names and sizes, and all bytes if `contents` is set. With `repair`, also copies the missing
/// objects. Returns the result, and example objects, each labelled `different` or `missing`.
///
/// # Errors
/// If a side cannot be read.
pub(crate) async fn verify(route: &ObjectRoute, repair: bool, contents: bool) -> Result<Verified> {
    let (begun, mut tally, mut repaired) = (Instant::now(), Tally::default(), Tally::default());
    let live = matches!(
        control::status(&route.local, route.timing.limits.status).await?,
        Process::Answers(_)
    );
    check::refuse_sides(route).await?;
    if repair && !live {
        repaired = copy_alone(
            route,
            Task {
                writes: true,
                contents,
            },
        )
        .await?;
    } else if repair {
        // Two passes at once do no harm.
        route
            .pass(
                Task {
                    writes: true,
                    contents,
                },
                &mut repaired,
                &|_| {},
            )
            .await?;
        control::ask(&route.local, Request::Repair, route.timing.limits.answer).await?;
    }
    waiting(
        "the comparison of all objects",
        route.pass(
            Task {
                writes: false,
                contents,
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
    Ok(Verified {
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
        ..Verified::default()
    })
}

/// Returns the status that the running process reports. If no process runs, derives the status from the local state.
///
/// # Errors
/// Corrupt, if the process runs another version of driftless.
pub(crate) async fn status(route: &ObjectRoute) -> Result<View> {
    let (state, reason) = match control::status(&route.local, route.timing.limits.status).await? {
        Process::Answers(view) => return Ok(*view),
        Process::Unresponsive => (State::Unresponsive, Reason::Unresponsive),
        Process::Absent => (State::Stopped, Reason::NoProcess),
    };
    let known = route.listed();
    let complete = known.listed.map(Timestamp::as_microsecond);
    let reasons = [
        Some(reason),
        complete.is_none().then_some(Reason::NeverCompleted),
        route.local.end_reason().map(Reason::Ended),
    ];
    let view = View::new(&route.pipeline.name, state, reasons.into_iter().flatten());
    Ok(View {
        was_consistent: complete.is_some(),
        frontier: positions(&frontier(complete)),
        left_out: known.left_out,
        objects: Some(known),
        ..view
    })
}

/// Asks both sides whether `promote` can copy the last objects.
///
/// # Errors
/// When a side refuses driftless, or does not answer in time.
pub(crate) async fn probe(route: &ObjectRoute) -> Result<()> {
    let limit = route.timing.limits.answer;
    let silent = |_| Error::transient(format!("no answer within {} s", limit.as_secs_f64()));
    tokio::time::timeout(limit, check::refuse_sides(route))
        .await
        .map_err(silent)?
}

/// Returns the receipt of `promote`. `answer` is the result of [`probe`]. Unless `dry_run` is set, and if the
/// source `is_used`, first copies the last objects. Never fails: objects must not keep a cluster from
/// starting. The receipt names what may be missing.
pub(crate) async fn promote(
    route: &ObjectRoute,
    answer: &Result<()>,
    is_used: bool,
    dry_run: bool,
) -> Receipt {
    let (name, begun) = (&route.pipeline.name, Instant::now());
    let mut receipt = Receipt {
        pipeline: name.clone(),
        promoted: !dry_run,
        failback: route.pipeline.is_reversed,
        source_used: is_used && answer.is_ok(),
        ..Receipt::default()
    };
    let ownership = if dry_run {
        None
    } else {
        // Objects need no claim, so a process that still copies them does no harm.
        Some(owner::acquire(&route.local))
    };
    let (mut tally, mut known, mut is_whole) = (Tally::default(), route.listed(), false);
    match (answer, ownership) {
        (Err(error), _) => {
            (receipt.source, receipt.source_detail) = (Source::Silent, Some(error.to_string()))
        }
        (Ok(()), None) => {}
        (Ok(()), Some(Ok(_))) if !is_used => {}
        (Ok(()), Some(Err(error))) => receipt.warnings.push(error.to_string()),
        (Ok(()), Some(Ok(_ownership))) => {
            let copy = copy_all(route, Task::COPY, &mut tally, &mut known);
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
    (receipt.last_change, receipt.data_at_risk_seconds) = (complete.map(time), complete.map(age));
    receipt.objects = Some(promote::Objects {
        uri: route.pipeline.dst.uri.clone(),
        count: is_whole.then(|| tally.listed.objects - known.left_out),
        left_out: known.left_out,
    });
    receipt.warnings.extend(known.warnings);
    receipt.warnings.extend((known.awaited > 0).then(|| {
        format!(
            "when `run` last looked, {} sessions had ended whose recordings were not uploaded yet",
            known.awaited
        )
    }));
    if !is_whole && route.copier.layout == Layout::Athena {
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
