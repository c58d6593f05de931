//! `replay` and `restore`: handles signals, shows progress and prints the last line of output.

use std::time::Instant;

use driftless_core::error::{Error, Result};
use driftless_engine::status::StatusHandle;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::args::{Replay, Restore};
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, columns, number};
use crate::cli::{progress, signals, test_cluster};
use crate::config::{Config, Pipeline};
use crate::ops::journal::Bound;
use crate::ops::local::Local;
use crate::ops::outcome::{PlannedChanges, Replayed, Restored};
use crate::ops::replay::{self, ReplayOptions, dry_run};
use crate::ops::restore;
use crate::ops::shared::Log;

pub(super) async fn replay(config: Config, options: &Replay, printer: Printer) -> Result<Exit> {
    let wanted = ReplayOptions {
        since: options.since.parse()?,
        until: options.until.as_deref().map(str::parse).transpose()?,
        speed: options.speed.clone(),
        force: options.force,
        test_cluster: options.test_cluster,
    };
    let config =
        if options.test_cluster { test_cluster::configure(config, options.pseudonyms.as_deref())? } else { config };
    if options.dry_run {
        for pipeline in &config.pipelines {
            let (whole, planned) = dry_run(&config, pipeline, &open(&config, pipeline, "replay")?, &wanted).await?;
            let mut value = to_json(&whole)?;
            value["classes"] = to_json(&planned)?;
            printer.event("dry_run", &value, &dry_run_text(&whole, &planned))?;
        }
        return Ok(Exit::Done);
    }
    let stop = signals::listen()?;
    each(&config, "replay", printer, replayed, async |pipeline, log, status| {
        replay::replay(&config, pipeline, log, &wanted, status, stop.clone()).await
    })
    .await
}

pub(super) async fn restore(config: Config, options: &Restore, printer: Printer) -> Result<Exit> {
    let at: Bound = options.at.parse()?;
    let stop = signals::listen()?;
    each(&config, "restore", printer, restored, async |pipeline, log, status| {
        restore::restore(&config, pipeline, log, &at, options.force, status, stop.clone()).await
    })
    .await
}

/// Opens the history of a pipeline. Fails if there is none, or if it belongs to another source.
fn open(config: &Config, pipeline: &Pipeline, verb: &str) -> Result<Log> {
    let log = Log::of(config, pipeline)?;
    // Two configurations without a `name` use the same journal, which holds the changes of only one source.
    let captured = Local::new(&config.state_dir, pipeline.reader.as_str()).sides();
    let captured = captured.lines().next().unwrap_or_default();
    let source = config.open_source(pipeline)?;
    if pipeline.has_default_name() && !captured.is_empty() && captured != source.place {
        return Err(Error::config(format!(
            "cannot {verb} {}: the journal belongs to {captured}, but `src` is {}; set `name` and `state_dir` to \
             those of the pipeline that wrote the journal",
            pipeline.name, source.place
        )));
    }
    Ok(log)
}

/// Runs `work` for each pipeline, and shows its progress and its result. Fails if `work` was stopped before its end.
async fn each<T: Serialize>(
    config: &Config,
    verb: &str,
    printer: Printer,
    to_text: fn(&T, f64) -> String,
    work: impl AsyncFn(&Pipeline, &Log, StatusHandle) -> Result<Option<T>>,
) -> Result<Exit> {
    for pipeline in &config.pipelines {
        let begun = Instant::now();
        let name = &pipeline.name;
        let status = StatusHandle::new(name);
        let log = open(config, pipeline, verb)?;
        let working = Box::pin(work(pipeline, &log, status.clone()));
        let done = progress::during(vec![status], !printer.json, working).await?.ok_or_else(|| {
            let only = if config.pipelines.len() > 1 { format!(" with `-p {name}`") } else { String::new() };
            Error::transient(format!(
                "cannot {verb} {name}: stopped before it was complete; run the same command{only} again to continue"
            ))
        })?;
        let seconds = begun.elapsed().as_secs_f64();
        let mut value = to_json(&done)?;
        value["seconds"] = json!(seconds);
        printer.event("done", &value, &to_text(&done, seconds))?;
    }
    Ok(Exit::Done)
}

fn to_json(value: &impl Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(|_| Error::bug("cannot write a result"))
}

fn span(first: Option<&Timestamp>, last: Option<&Timestamp>) -> String {
    match (first, last) {
        (Some(first), Some(last)) => format!("committed from {first} to {last}"),
        _ => "with unknown commit times".to_owned(),
    }
}

fn replayed(done: &Replayed, seconds: f64) -> String {
    let Replayed { name, from, until, changes, first, last } = done;
    let (changes, span) = (number(*changes), span(first.as_ref(), last.as_ref()));
    format!("{name}: replayed {changes} changes {span}, from {from} to {until}, in {seconds:.1} s\n")
}

fn restored(done: &Restored, seconds: f64) -> String {
    let Restored { name, at, snapshot, snapshot_ended, items, changes, place, .. } = done;
    let (items, changes, ended) =
        (number(*items), number(*changes), snapshot_ended.map_or("an unknown time".into(), |at| at.to_string()));
    format!(
        "{name}: restored the state at {at} ({place}) from snapshot {snapshot} (completed at {ended}): {items} items \
         and {changes} changes, in {seconds:.1} s\n"
    )
}

fn dry_run_text(whole: &Replayed, planned: &[PlannedChanges]) -> String {
    let Replayed { name, from, until, changes, first, last } = whole;
    let (changes, span) = (number(*changes), span(first.as_ref(), last.as_ref()));
    let mut out = format!("{name}: {changes} changes {span}, from {from} to {until}; driftless would write:\n");
    let rows = planned.iter().map(|sort| {
        let PlannedChanges { what, puts, patches, deletes, clears } = sort;
        [what.clone(), number(*puts), number(*patches), number(*deletes), number(*clears)]
    });
    let head = ["", "PUTS", "PATCHES", "DELETES", "CLEARS"];
    out.push_str(&if planned.is_empty() { "nothing\n".into() } else { columns(head, rows) });
    out
}
