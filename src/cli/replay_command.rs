//! `replay`: opens the histories, shows progress and prints the last line of output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use driftless_backup::DownloadedJournal;
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_core::model::DataLayout;
use driftless_lifecycle::{TimelineName, TimelineTree};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::args::ReplayArgs;
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::history_source::{OpenedHistorySource, window};
use crate::cli::message::UserMessage;
use crate::cli::replay_parts;
use crate::cli::result_printer::{ResultPrinter, columns, counted, number};
use crate::cli::{progress, signals, test_cluster_filters};
use crate::config::{AnyPipeline, Config, PipelineConfig, aimed, destination};
use crate::pipeline::command_reports::{PlannedChanges, ReplayReport};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::replay::{self, ReplayOptions, dry_run};
use crate::pitr::time_resolver::{BackupHistory, JournalHistory, prove_in_journal};

pub(super) async fn replay(
    archive: OpenedHistorySource,
    options: &ReplayArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let wanted = ReplayOptions {
        since: options.since.parse()?,
        until: options.until.as_deref().map(str::parse).transpose()?,
        speed: options.speed.clone(),
        force: options.force,
        test_cluster: options.test_cluster,
    };
    HistoryBound::refuse_reversed(Some(&wanted.since), wanted.until.as_ref())?;
    let backup = archive.backup_history(options.timeline).await?;
    let dividing =
        replay_parts::divide(&archive, backup.as_ref(), options.timeline.chosen, &wanted);
    let parts = Box::pin(dividing).await?;
    let is_divided = parts.is_some();
    for part in parts.unwrap_or_else(|| vec![wanted]) {
        Box::pin(replay_part(
            &archive,
            backup.as_ref(),
            options,
            &part,
            is_divided,
            printer,
        ))
        .await?;
    }
    Ok(ProgramExitCode::Done)
}

/// Replays `wanted`, which must lie on one timeline. If it `is_divided`, that is known.
async fn replay_part(
    archive: &OpenedHistorySource,
    backup: Option<&BackupHistory>,
    options: &ReplayArgs,
    wanted: &ReplayOptions,
    is_divided: bool,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let chosen = options.timeline.chosen;
    let download = match backup {
        Some(history) => {
            if !is_divided {
                stay_on_timeline(&history.timelines, wanted)?;
            }
            Some(
                history
                    .download(window(Some(&wanted.since), wanted.until.as_ref())?)
                    .await?,
            )
        }
        None => None,
    };
    if let Some(next) = download.as_ref().and_then(|download| download.continues) {
        tracing::warn!(
            "the replay ends early, at a gap in the backup; that goes on with a snapshot of {next}"
        );
    }
    let histories = histories(
        archive,
        download,
        options.to.as_deref(),
        chosen,
        wanted.since.time(),
        options.test_cluster,
    )
    .await?;
    for (reader, log, _) in histories
        .iter()
        .filter(|(_, log, _)| log.download.is_none())
    {
        let history = JournalHistory::open(&archive.config, reader, chosen)?;
        if !is_divided {
            stay_on_timeline(&history.timelines, wanted)?;
        }
        if let Some(until) = wanted.until.as_ref().and_then(HistoryBound::time) {
            Box::pin(prove_in_journal(&archive.config, reader, log, until)).await?;
        }
    }

    let (config, logs) = aim(archive, histories)?;
    let config = if options.test_cluster {
        test_cluster_filters::configure(config, options.pseudonyms.as_deref())?
    } else {
        config
    };
    if options.dry_run {
        for pipeline in &config.pipelines {
            let (whole, planned) =
                dry_run(&config, pipeline, &logs[&pipeline.name], wanted).await?;
            let mut value = to_json(&whole)?;
            value["classes"] = to_json(&planned)?;
            printer.event("dry_run", &value, &dry_run_text(&whole, &planned))?;
        }
        return Ok(ProgramExitCode::Done);
    }
    let stop = signals::listen()?;
    each(
        &config,
        &logs,
        "replay",
        printer,
        replayed,
        async |pipeline, log, status| {
            Box::pin(replay::replay(
                &config,
                pipeline,
                log,
                wanted,
                status,
                stop.clone(),
            ))
            .await
        },
    )
    .await
}

/// Fails if a replay would have to cross a fork. No change leads from one timeline to the next.
fn stay_on_timeline(timelines: &TimelineTree, wanted: &ReplayOptions) -> Result<()> {
    let span = timelines.span_at(wanted.since.time())?;
    let Some((timeline, end)) = span.timeline.zip(span.until) else {
        return Ok(());
    };
    match wanted.until {
        Some(HistoryBound::Position(..)) => Ok(()),
        Some(HistoryBound::Time(until)) if until <= end.as_microsecond() => Ok(()),
        _ => Err(Error::config(format!(
            "cannot replay past {end}, where the cluster has left that timeline; give an earlier `--until`"
        ))
        .with_remedy("To replay all of it, add", format!("--timeline {}", timelines.name(timeline)))),
    }
}

/// The history of each pipeline, by its name.
type PipelineJournals = BTreeMap<String, ReadOnlyJournal>;

/// Each history with the pipeline that has captured it, and the destination that it is written to.
type HistoryTargets = Vec<(AnyPipeline, ReadOnlyJournal, Arc<dyn EndpointSettings>)>;

/// Opens the histories that have `time`. For a `test_cluster`, only those of a cluster's state.
async fn histories(
    archive: &OpenedHistorySource,
    download: Option<Arc<DownloadedJournal>>,
    to: Option<&str>,
    chosen: Option<TimelineName>,
    time: Option<Timestamp>,
    test_cluster: bool,
) -> Result<HistoryTargets> {
    let config = &archive.config;
    let is_wanted = |one: &AnyPipeline| !test_cluster || one.src.layout() == DataLayout::Cluster;

    if let Some(download) = download {
        let (reader, log) = archive.reader_of(download)?;
        if !is_wanted(&reader) {
            return Ok(Vec::new());
        }
        let written = archive.one_source()?.pop().filter(|_| to == Some("src"));
        let dst = destination(written.as_ref().unwrap_or(&reader), to, config.timing)?;
        return Ok(vec![(reader, log, dst)]);
    }

    let sources = if to.is_some() {
        archive.one_source()?
    } else {
        config.sources().collect()
    };
    let mut histories = Vec::new();
    for written in sources.into_iter().filter(is_wanted) {
        let dst = destination(&written, to, config.timing)?;
        let (reader, log) = JournalHistory::open(config, &written, chosen)?
            .at(time)
            .await?;
        histories.push((reader, log, dst));
    }
    Ok(histories)
}

/// Returns the pipelines that write `histories` to their destinations.
fn aim(
    archive: &OpenedHistorySource,
    histories: HistoryTargets,
) -> Result<(Config, PipelineJournals)> {
    let mut config = Config {
        pipelines: Vec::new(),
        ..archive.config.clone()
    };
    let mut logs = PipelineJournals::new();
    for (reader, log, dst) in histories {
        logs.insert(reader.name.clone(), log);
        config.pipelines.push(aimed(reader, dst)?);
    }
    Ok((config, logs))
}

/// Runs `work` for each pipeline, and shows its progress and its result. Fails if `work` was stopped before its end.
async fn each<T: Serialize>(
    config: &Config,
    logs: &PipelineJournals,
    verb: &str,
    printer: ResultPrinter,
    describe: impl Fn(&T, f64) -> UserMessage,
    mut work: impl AsyncFnMut(&PipelineConfig, &ReadOnlyJournal, LiveStatus) -> Result<Option<T>>,
) -> Result<ProgramExitCode> {
    for pipeline in &config.pipelines {
        let begun = Instant::now();
        let name = &pipeline.name;
        let status = LiveStatus::new(name);
        let working = Box::pin(work(pipeline, &logs[name], status.clone()));
        let done = progress::during(vec![status], !printer.json, working).await?.ok_or_else(|| {
            let only = if config.pipelines.len() > 1 { format!(" with `-p {name}`") } else { String::new() };
            Error::transient(format!(
                "cannot {verb} {name}: stopped before it was complete; run the same command{only} again to continue"
            ))
        })?;
        let seconds = begun.elapsed().as_secs_f64();
        let mut value = to_json(&done)?;
        value["seconds"] = json!(seconds);
        printer.report("done", &value, &describe(&done, seconds))?;
    }
    Ok(ProgramExitCode::Done)
}

fn to_json(value: &impl Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(|_| Error::bug("cannot write a result"))
}

/// Returns the number of changes, and when they were committed if that is known.
fn changes(done: &ReplayReport) -> String {
    let changes = counted(done.changes, "change");
    match done.first.zip(done.last) {
        Some((first, last)) => format!("{changes} committed from {first} to {last}"),
        None => changes,
    }
}

/// `--json` also has the positions.
pub(super) fn replayed(done: &ReplayReport, seconds: f64) -> UserMessage {
    let name = &done.name;
    let changes = changes(done);
    UserMessage::of(format!("{name}: replayed {changes}, in {seconds:.1} s"))
}

fn dry_run_text(whole: &ReplayReport, planned: &[PlannedChanges]) -> String {
    let mut out = format!(
        "{}: {}; driftless would write:\n",
        whole.name,
        changes(whole)
    );
    let rows = planned.iter().map(|sort| {
        let PlannedChanges {
            what,
            puts,
            patches,
            deletes,
            clears,
        } = sort;
        [
            what.clone(),
            number(*puts),
            number(*patches),
            number(*deletes),
            number(*clears),
        ]
    });
    let head = ["", "PUTS", "PATCHES", "DELETES", "CLEARS"];
    out.push_str(&if planned.is_empty() {
        "nothing\n".into()
    } else {
        columns(head, rows)
    });
    out
}
