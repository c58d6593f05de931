//! `replay` and `restore`: handles signals, shows progress and prints the last line of output.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use driftless_core::endpoint::Settings;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Hold, Layout, commit_time};
use driftless_engine::status::StatusHandle;
use driftless_journal::backup::Download;
use driftless_lifecycle::{TimelineName, TimelineTree};
use driftless_teleport::cluster::read_authorities;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Permissions;
use crate::backup::files;
use crate::cli::archive::{Archive, window};
use crate::cli::args::{Replay, Restore};
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, columns, line, number, reach};
use crate::cli::{progress, receipt, signals, test_cluster};
use crate::commands::restore_site::{RestoreSource, RestoredSite, SiteRestore};
use crate::config::{AnyPipeline, Config, Pipeline, aimed, destination};
use crate::pipeline::outcome::{PlannedChanges, Replayed, Restored};
use crate::pipeline::shared::Log;
use crate::pitr::journal::Bound;
use crate::pitr::replay::{self, ReplayOptions, dry_run};
use crate::pitr::resolver::{DefaultPoint, JournalHistory, prove_in_journal};
use crate::pitr::restore;
use crate::registry::codec;

pub(super) async fn replay(archive: Archive, options: &Replay, printer: Printer) -> Result<Exit> {
    let wanted = ReplayOptions {
        since: options.since.parse()?,
        until: options.until.as_deref().map(str::parse).transpose()?,
        speed: options.speed.clone(),
        force: options.force,
        test_cluster: options.test_cluster,
    };
    let chosen = options.timeline.chosen;
    let download = match archive.backup_history(options.timeline).await? {
        Some(history) => {
            stay_on_timeline(&history.timelines, &wanted)?;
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
        &archive,
        download,
        options.to.as_deref(),
        chosen,
        wanted.since.time(),
        options.test_cluster,
    )
    .await?;
    for (source, _) in histories
        .iter()
        .filter(|(source, _)| source.backup.is_none())
    {
        let history = JournalHistory::open(&archive.config, &source.reader, chosen)?;
        stay_on_timeline(&history.timelines, &wanted)?;
        if let Some(until) = wanted.until.as_ref().and_then(Bound::time) {
            Box::pin(prove_in_journal(
                &archive.config,
                &source.reader,
                &source.log,
                until,
            ))
            .await?;
        }
    }

    let (config, logs) = aim(&archive, histories)?;
    let config = if options.test_cluster {
        test_cluster::configure(config, options.pseudonyms.as_deref())?
    } else {
        config
    };
    if options.dry_run {
        for pipeline in &config.pipelines {
            let (whole, planned) =
                dry_run(&config, pipeline, &logs[&pipeline.name], &wanted).await?;
            let mut value = to_json(&whole)?;
            value["classes"] = to_json(&planned)?;
            printer.event("dry_run", &value, &dry_run_text(&whole, &planned))?;
        }
        return Ok(Exit::Done);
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
                &wanted,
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
        Some(Bound::Position(..)) => Ok(()),
        Some(Bound::Time(until)) if until <= end.as_microsecond() => Ok(()),
        _ => Err(Error::config(format!(
            "cannot replay past {end}, where the cluster has left that timeline; give an earlier `--until`, \
             or replay all of it with `--timeline {}`",
            timelines.name(timeline)
        ))),
    }
}

pub(super) async fn restore(archive: Archive, options: &Restore, printer: Printer) -> Result<Exit> {
    let (mut at, download) = match (
        options.at.as_deref().map(str::parse).transpose()?,
        archive.backup_history(options.timeline).await?,
    ) {
        (at, None) => (at.unwrap_or(Bound::End), None),
        (Some(at), Some(history)) => {
            let download = history.download(window(Some(&at), Some(&at))?).await?;
            (at, Some(download))
        }
        (None, Some(history)) => {
            let DefaultPoint { download, at, hold } = Box::pin(history.default_point()).await?;
            report_hold(hold.as_ref(), download.last.complete, printer)?;
            (Bound::from(at), Some(download))
        }
    };
    if let Some(download) = &download {
        restore_files(download, options.files_to.as_deref(), printer)?;
        if options.files_to.is_some() && options.to.is_none() {
            return Ok(Exit::Done);
        }
        let complete = download.last.complete;
        if !matches!(at, Bound::Time(at) if commit_time(at) <= complete) {
            printer.event(
                "backup",
                &json!({ "complete": complete }),
                &line(format!("the backup {}", reach(complete))),
            )?;
        }
    }
    let stop = signals::listen()?;
    let mut copies = Vec::new();
    for (source, dst) in histories(
        &archive,
        download,
        options.to.as_deref(),
        options.timeline.chosen,
        at.time(),
        false,
    )
    .await?
    {
        if options.at.is_none() && source.backup.is_none() {
            let hold = source.unaccepted_damage(&archive.config).await?;
            report_hold(hold.as_ref(), None, printer)?;
            at = Bound::from(hold.and_then(|hold| hold.before));
        }

        let is_named = matches!(options.to.as_deref(), Some("src" | "dst"));
        let Some(site) =
            Box::pin(SiteRestore::find(&archive.config, &source, &dst, is_named)).await?
        else {
            copies.push((source, dst));
            continue;
        };

        let config = Config {
            pipelines: vec![site.pipeline.clone()],
            ..archive.config.clone()
        };
        let logs = Logs::from([(site.pipeline.name.clone(), source.log.clone())]);
        let allowed = Permissions {
            force: options.force,
            servers_stopped: options.servers_stopped,
            ..Permissions::default()
        };
        each(
            &config,
            &logs,
            "restore",
            printer,
            restored_site,
            async |pipeline, _, status| {
                let restored =
                    Box::pin(site.run(&source, &at, allowed, status, stop.clone())).await?;
                if restored.is_some() {
                    describe_cluster(&config, pipeline, printer).await?;
                }
                Ok(restored)
            },
        )
        .await?;
    }

    let (config, logs) = aim(&archive, copies)?;
    each(
        &config,
        &logs,
        "restore",
        printer,
        restored,
        async |pipeline, log, status| {
            let restored = Box::pin(restore::restore(
                &config,
                pipeline,
                log,
                &at,
                options.force,
                status,
                stop.clone(),
            ))
            .await?;
            if restored.is_some()
                && log.download.is_some()
                && pipeline.dst.layout() == Layout::Cluster
                && pipeline.rules.is_empty()
            {
                describe_cluster(&config, pipeline, printer).await?;
            }
            Ok(restored)
        },
    )
    .await
}

/// Says that a restore stops before the damage of `hold`, if there is one.
fn report_hold(hold: Option<&Hold>, complete: Option<Timestamp>, printer: Printer) -> Result<()> {
    let Some(hold) = hold else {
        return Ok(());
    };
    let text = format!(
        "STOPPING EARLY, before changes that nobody has accepted: {}. Later changes are left out, locks too; \
         `history --since {}` with the same `--from` and `--identity` lists them, and `--at end` restores them",
        hold.damage,
        hold.before.or(complete).unwrap_or(hold.since)
    );
    printer.event("held", hold, &line(text))
}

fn restore_files(download: &Download, folder: Option<&Path>, printer: Printer) -> Result<()> {
    for file in download.files.values() {
        let Some(folder) = folder else {
            tracing::info!(
                "the backup also has {}; `--files-to DIR` restores it",
                file.path.display()
            );
            continue;
        };
        let path = files::restore(file, folder)?.display().to_string();
        printer.event(
            "file",
            &json!({ "path": path }),
            &line(format!("restored {path}, mode {:o}", file.mode)),
        )?;
    }
    Ok(())
}

/// Prints which cluster the destination holds now, or why no auth server may start there.
async fn describe_cluster(config: &Config, pipeline: &Pipeline, printer: Printer) -> Result<()> {
    let found = read_authorities(
        &*config.open_sink(pipeline)?.store,
        &*codec(&*pipeline.dst)?,
    )
    .await?;
    if let Some(why) = found.refusals().first() {
        tracing::warn!("{why}; if this was a cluster, restore an earlier time with `--at`");
        return Ok(());
    }
    let pins: Vec<_> = found
        .own()
        .filter(|one| one.kind == "host")
        .flat_map(|one| one.pins.clone())
        .collect();
    let text = format!("cluster {}, CA pin {}", found.cluster, pins.join(" "));
    printer.event(
        "cluster",
        &json!({ "cluster": found.cluster, "pins": pins }),
        &line(text),
    )
}

/// The history of each pipeline, by its name.
type Logs = BTreeMap<String, Log>;

/// Each history, with the destination that it is written to.
type Histories = Vec<(RestoreSource, Arc<dyn Settings>)>;

/// Opens the histories that have `time`. For a `test_cluster`, only those of a cluster's state.
async fn histories(
    archive: &Archive,
    download: Option<Arc<Download>>,
    to: Option<&str>,
    chosen: Option<TimelineName>,
    time: Option<Timestamp>,
    test_cluster: bool,
) -> Result<Histories> {
    let config = &archive.config;
    let is_wanted = |one: &AnyPipeline| !test_cluster || one.src.layout() == Layout::Cluster;

    if let Some(download) = download {
        let (reader, log) = archive.reader_of(download)?;
        if !is_wanted(&reader) {
            return Ok(Vec::new());
        }
        let written = archive.one_source()?.pop().filter(|_| to == Some("src"));
        let dst = destination(written.as_ref().unwrap_or(&reader), to, config.timing)?;
        return Ok(vec![(
            RestoreSource {
                reader,
                log,
                backup: archive.backup()?,
                chosen,
            },
            dst,
        )]);
    }

    let sources = if to.is_some() {
        archive.one_source()?
    } else {
        config.sources().collect()
    };
    let mut histories = Vec::new();
    for written in sources.into_iter().filter(is_wanted) {
        let dst = destination(&written, to, config.timing)?;
        histories.push((
            RestoreSource::journal(config, &written, chosen, time).await?,
            dst,
        ));
    }
    Ok(histories)
}

/// Returns the pipelines that write `histories` to their destinations.
fn aim(archive: &Archive, histories: Histories) -> Result<(Config, Logs)> {
    let mut config = Config {
        pipelines: Vec::new(),
        ..archive.config.clone()
    };
    let mut logs = Logs::new();
    for (RestoreSource { reader, log, .. }, dst) in histories {
        logs.insert(reader.name.clone(), log);
        config.pipelines.push(aimed(reader, dst)?);
    }
    Ok((config, logs))
}

/// Runs `work` for each pipeline, and shows its progress and its result. Fails if `work` was stopped before its end.
async fn each<T: Serialize>(
    config: &Config,
    logs: &Logs,
    verb: &str,
    printer: Printer,
    to_text: fn(&T, f64) -> String,
    work: impl AsyncFn(&Pipeline, &Log, StatusHandle) -> Result<Option<T>>,
) -> Result<Exit> {
    for pipeline in &config.pipelines {
        let begun = Instant::now();
        let name = &pipeline.name;
        let status = StatusHandle::new(name);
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
    let Replayed {
        name,
        from,
        until,
        changes,
        first,
        last,
    } = done;
    let (changes, span) = (number(*changes), span(first.as_ref(), last.as_ref()));
    format!(
        "{name}: replayed {changes} changes {span}, from {from} to {until}, in {seconds:.1} s\n"
    )
}

fn restored(done: &Restored, seconds: f64) -> String {
    let Restored {
        name,
        at,
        snapshot,
        snapshot_ended,
        items,
        changes,
        place,
        ..
    } = done;
    let (items, changes, ended) = (
        number(*items),
        number(*changes),
        snapshot_ended.map_or("an unknown time".into(), |at| at.to_string()),
    );
    let place = if place.is_empty() {
        String::new()
    } else {
        format!(" ({place})")
    };
    let warning = |tables: &[String], what| match tables {
        [] => String::new(),
        _ => format!("warning: {what}: {}\n", tables.join(", ")),
    };
    let left_out = warning(
        &done.left_out,
        "these tables are missing, because the source did not stream them",
    );
    let dropped = warning(
        &done.dropped,
        "the source had dropped these tables; an earlier `--at` has them",
    );
    let altered = warning(
        &done.altered,
        "a migration changed these tables before the next snapshot, at an unknown time, so they may not be exact",
    );
    format!(
        "{name}: restored the state at {at}{place} from snapshot {snapshot} (completed at {ended}): {items} items \
         and {changes} changes, in {seconds:.1} s\n{left_out}{dropped}{altered}"
    )
}

fn restored_site(done: &RestoredSite, seconds: f64) -> String {
    let RestoredSite {
        primary, timeline, ..
    } = done;
    let mut text = restored(&done.restored, seconds);
    text.extend(receipt::rewind_lines(&done.rewind).iter().map(line));
    text + &line(format!(
        "{primary} is the primary now, on timeline {timeline}. Run auth servers only there."
    )) + "\n  Make the other side its replica    driftless failback\n"
}

fn dry_run_text(whole: &Replayed, planned: &[PlannedChanges]) -> String {
    let Replayed {
        name,
        from,
        until,
        changes,
        first,
        last,
    } = whole;
    let (changes, span) = (number(*changes), span(first.as_ref(), last.as_ref()));
    let mut out = format!(
        "{name}: {changes} changes {span}, from {from} to {until}; driftless would write:\n"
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
