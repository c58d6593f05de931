//! `clone`, `verify`, `status` and `promote` for objects.

use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::time;
use driftless_core::telemetry::waits::waiting;
use driftless_core::timing::wall_clock;
use driftless_engine::reason::Reason;
use driftless_engine::status::Phase;
use driftless_objects::layout::Layout;
use driftless_objects::pass::Tally;
use driftless_objects::store::{Object, find};
use futures_util::TryStreamExt as _;

use crate::ops::control::{self, Process, Request};
use crate::ops::objects::run::frontier;
use crate::ops::objects::{ObjectRoute, check, difference};
use crate::ops::outcome::{Copied, Verified};
use crate::ops::owner;
use crate::ops::promote::{self, Receipt, Source};
use crate::ops::view::{State, View, positions};

/// LIMIT: how long `verify` waits for a running pipeline to append the newest lines of a log file.
const LOG_LAG: Duration = Duration::from_secs(5);

/// Copies all missing objects. The caller must own the pipeline.
async fn copy_all(route: &ObjectRoute, tally: &mut Tally) -> Result<()> {
    let begun = wall_clock();
    waiting("the source and the destination to answer", route.connect()).await?;
    route.status.update(|status| status.phase = Phase::Snapshot);
    route.pass(tally, &|_| {}).await?;
    route.local.save_complete(begun);
    route.local.save_cursor("");
    Ok(())
}

/// Copies all missing objects, unless another process runs the pipeline.
async fn copy_alone(route: &ObjectRoute) -> Result<Tally> {
    let _ownership = owner::acquire_or_fail(&route.local, &format!("copy {}", route.pipeline.name))?;
    let mut tally = Tally::default();
    copy_all(route, &mut tally).await.map(|()| tally)
}

/// Runs `clone`: copies all missing objects.
///
/// # Errors
/// If an object could not be copied, or differs from its copy. All other objects are still copied.
pub(crate) async fn copy(route: &ObjectRoute) -> Result<Copied> {
    let (name, begun) = (route.pipeline.name.clone(), Instant::now());
    let tally = copy_alone(route).await?;
    route.warnings(&tally).iter().for_each(|warning| tracing::warn!(pipeline = name, "{warning}"));
    if let Some(difference) = difference(&tally) {
        return Err(Error::rejected(format!("cannot copy {name}: {difference}")));
    }
    Ok(Copied {
        name,
        items: tally.listed.objects - tally.left_out.objects,
        written: tally.missing.objects,
        bytes: tally.listed.bytes - tally.left_out.bytes,
        seconds: begun.elapsed().as_secs_f64(),
        skipped_unstorable: tally.left_out.objects,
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
    let live = matches!(control::status(&route.local, route.timing.limits.status).await?, Process::Answers(_));
    check::refuse_sides(route).await?;
    if repair && !live {
        repaired = copy_alone(route).await?;
    } else if repair && route.logs.is_none() {
        // Two passes at once do no harm. Only the running pipeline may append to log files.
        route.pass(&mut repaired, &|_| {}).await?;
        control::ask(&route.local, Request::Repair, route.timing.limits.answer).await?;
    }
    match &route.logs {
        Some(logs) => logs.lock().await.compare(if live { LOG_LAG } else { Duration::ZERO }, &mut tally).await?,
        None => waiting("the comparison of all objects", compare(route, contents, &mut tally)).await?,
    }
    route.refuse_emptied(&tally).await?;
    let mut unseen = route.warnings(&tally);
    unseen.extend(difference(&tally));
    if !contents && route.logs.is_none() {
        unseen.push("only names and sizes were compared; `--contents` reads all bytes of both sides".to_owned());
    }
    let verified = Verified {
        name: route.pipeline.name.clone(),
        equal: tally.missing.objects + tally.different.objects == 0,
        live,
        compared: tally.listed.objects,
        missing: tally.missing.objects,
        different: tally.different.objects,
        repaired: repaired.missing.objects,
        left_out: tally.left_out.objects,
        unseen,
        seconds: begun.elapsed().as_secs_f64(),
        ..Verified::default()
    };
    let different = tally.different.names.into_iter().map(|name| ("different", name));
    Ok(Verified {
        samples: different.chain(tally.missing.names.into_iter().map(|name| ("missing", name))).collect(),
        ..verified
    })
}

async fn compare(route: &ObjectRoute, contents: bool, tally: &mut Tally) -> Result<()> {
    let copier = &*route.copier;
    let compared = |(object, copy): (Object, Option<Object>)| async move {
        let is_equal = match &copy {
            Some(copy) if contents && copy.size == object.size && !copy.is_unreadable && !object.is_unreadable => {
                copier.is_equal(&object, copy).await?
            }
            _ => true,
        };
        Ok((object, copy, is_equal))
    };
    let pairs = route.pairs().await?;
    let (mut pairs, mut missing) = (pairs.map_ok(compared).try_buffer_unordered(copier.parallel), Vec::new());
    while let Some((object, copy, is_equal)) = pairs.try_next().await? {
        match tally.needs_copy(&object, copy.as_ref()) {
            true if missing.len() < copier.parallel => missing.push(object),
            true => tally.missing.add(&object),
            false if !is_equal => tally.different.add(&object),
            false => {}
        }
    }
    // A few missing objects may be new ones, which a running pipeline has copied by now.
    let should_recheck = tally.missing.objects == 0 && !missing.is_empty() && copier.sink.exists().await?;
    for object in missing {
        if !should_recheck || find(&*copier.sink, &object.name).await?.is_none() {
            tally.missing.add(&object);
        }
    }
    Ok(())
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
    let complete = route.local.complete().filter(|_| route.has_same_sides());
    let reasons = [
        Some(reason),
        complete.is_none().then_some(Reason::NeverCompleted),
        route.local.end_reason().map(Reason::Ended),
    ];
    let view = View::new(&route.pipeline.name, state, reasons.into_iter().flatten());
    Ok(View { was_consistent: complete.is_some(), frontier: positions(&frontier(complete)), ..view })
}

/// Asks both sides whether `promote` can copy the last objects.
///
/// # Errors
/// When a side refuses driftless, or does not answer in time.
pub(crate) async fn probe(route: &ObjectRoute) -> Result<()> {
    let limit = route.timing.limits.answer;
    let silent = |_| Error::transient(format!("no answer within {} s", limit.as_secs_f64()));
    tokio::time::timeout(limit, check::refuse_sides(route)).await.map_err(silent)?
}

/// Returns the receipt of `promote`. `answer` is the result of [`probe`]. Unless `dry_run` is set, first stops the
/// pipeline and, if the source `is_used`, copies the last objects. Never fails: objects must not keep a cluster from
/// starting. The receipt names what may be missing.
pub(crate) async fn promote(route: &ObjectRoute, answer: &Result<()>, is_used: bool, dry_run: bool) -> Receipt {
    let (name, begun) = (&route.pipeline.name, Instant::now());
    let mut receipt = Receipt {
        pipeline: name.clone(),
        promoted: !dry_run,
        failback: route.pipeline.is_reversed,
        source_used: is_used && answer.is_ok(),
        ..Receipt::default()
    };
    let ownership = if dry_run { None } else { Some(promote::own(&route.local, &route.timing.limits).await) };
    let (mut tally, mut is_whole) = (Tally::default(), false);
    match (answer, ownership) {
        (Err(error), _) => (receipt.source, receipt.source_detail) = (Source::Silent, Some(error.to_string())),
        (Ok(()), None) => {}
        (Ok(()), Some(Ok(_))) if !is_used => {}
        (Ok(()), Some(Err(error))) => receipt.warnings.push(error.to_string()),
        (Ok(()), Some(Ok(_ownership))) => {
            match tokio::time::timeout(route.timing.limits.last_pass, copy_all(route, &mut tally)).await {
                Ok(Err(error)) => receipt.warnings.push(error.to_string()),
                copied => is_whole = copied.is_ok(),
            }
        }
    }
    let complete = route.local.complete().filter(|_| route.has_same_sides());
    let age = |complete| if is_whole { 0.0 } else { (wall_clock() - complete) as f64 / 1e6 };
    (receipt.last_change, receipt.data_at_risk_seconds) = (complete.map(time), complete.map(age));
    receipt.objects = Some(promote::Objects {
        uri: route.pipeline.dst.uri.clone(),
        count: is_whole.then(|| tally.listed.objects - tally.left_out.objects - tally.different.objects),
    });
    receipt.warnings.extend(route.warnings(&tally).into_iter().chain(difference(&tally)));
    if !is_whole && route.copier.layout == Layout::Athena {
        let what = "the replica may lack files written in the last hour for days before yesterday";
        receipt.warnings.push(what.to_owned());
    }
    if !is_whole && !dry_run {
        let clone = if receipt.failback { String::new() } else { format!(", or `driftless clone -p {name}`") };
        receipt.warnings.push(format!("to fetch missing objects later: `driftless failback`{clone}"));
    }
    receipt.seconds = begun.elapsed().as_secs_f64();
    receipt
}
