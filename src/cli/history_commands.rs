//! `history` and `show`: chooses the journals, and prints. Both block on local files, because the process has nothing
//! else to do.

use std::cell::RefCell;

use driftless_backup::{RestoreWindow, RestoreWindowTolerance};
use driftless_core::convert::column_reader::text;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{BackendItem, DataLayout};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_core::yaml::yaml_writer::printable;
use driftless_journal::pitr::restorable_periods;
use driftless_journal::time_range;
use driftless_lifecycle::{TimelineSpan, TimelineTree};
use driftless_teleport::change_freeze::shell_word;
use driftless_teleport::resource_name::parts_of_bot;
use driftless_teleport::resource_undo::{TctlResourceDocument, UndoRemedy};
use driftless_teleport::undo_items::UndoItemCollector;
use jiff::Timestamp;
use serde_json::json;

use crate::cli::args::{HistoryArgs, HistorySourceArgs, ShowArgs, selector};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::history_source::{OpenedHistorySource, window};
use crate::cli::message::{TerminalColour, TerminalStyle};
use crate::cli::result_printer::{
    ResultPrinter, counted, json_line, line, stdout_style, tell, write,
};
use crate::cli::{block_on, require_rows};
use crate::config::AnyPipeline;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::backup_history;
use crate::pitr::history::show::{ItemDeletion, ItemsAtRecoveryPoint, live_items, undoable_items};
use crate::pitr::history::{self, HistoryEntry, HistoryQuery, HistorySummary, ValueDiff, readable};
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::{BackupHistory, JournalHistory, pause_at, refuse_outrun};

fn load(args: &HistorySourceArgs) -> Result<OpenedHistorySource> {
    OpenedHistorySource::load(args, |target| require_rows(super::load(target)?))
}

fn with_day_before(window: RestoreWindow) -> RestoreWindow {
    let since = window
        .until
        .unwrap_or_else(Timestamp::now)
        .checked_sub(jiff::SignedDuration::from_hours(24));
    RestoreWindow {
        since: since.ok(),
        ..window
    }
}

fn bound(text: Option<&String>) -> Result<Option<HistoryBound>> {
    text.map(|text| text.parse()).transpose()
}

fn when(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "an unknown time".to_owned(), |time| format!("{time:.0}"))
}

pub(super) fn history(options: &HistoryArgs, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let archive = load(&options.archive)?;
    let what = selector(&options.what);
    let mut query = HistoryQuery {
        what: what.as_deref(),
        since: bound(options.since.as_ref())?,
        until: bound(options.until.as_ref())?,
        diff: options.diff,
        with_secrets: options.with_secrets,
    };
    HistoryBound::refuse_reversed(query.since.as_ref(), query.until.as_ref())?;

    // The history that was listed last.
    let previous = RefCell::new(None);

    block_on(async {
        let Some(history) = archive.backup_history(options.timeline).await? else {
            for written in archive.one_source()? {
                let history =
                    JournalHistory::open(&archive.config, &written, options.timeline.chosen)?;
                let of_journal = async |span: &TimelineSpan, mut query: HistoryQuery<'_>| {
                    let (reader, log) = history.of_span(span)?;
                    // The capture of a topic has one journal for all timelines.
                    if Some(reader.direction.timeline) != span.timeline
                        && query.overlaps(None, span.from)
                    {
                        query.since = Some(HistoryBound::from(span.from));
                    }
                    let current = (reader, log);
                    report_late_start(span.from, previous.take(), &current, &query, printer)?;
                    list(&current.0, &current.1, &query, printer)?;
                    previous.replace(Some(current));
                    Ok(())
                };
                list_ancestry(&history.timelines, &query, printer, of_journal).await?;
            }
            return Ok(ProgramExitCode::Done);
        };

        let wanted = window(query.since.as_ref(), query.until.as_ref())?;
        if wanted.since.is_none() {
            tracing::info!("reading the last day of the backup; `--since` goes further back");
            query.since = Some(HistoryBound::from(with_day_before(wanted).since));
        }
        let of_backup = async |span: &TimelineSpan, query: HistoryQuery<'_>| {
            list_backup(&archive, &history, span, &query, &previous, printer).await
        };
        list_ancestry(&history.timelines, &query, printer, of_backup).await?;
        Ok(ProgramExitCode::Done)
    })
}

/// Lists each span of the ancestry that reaches into the period of `query`, and the branches between them. A span
/// that this history lacks is a gap, unless it lacks them all.
async fn list_ancestry(
    timelines: &TimelineTree,
    query: &HistoryQuery<'_>,
    printer: ResultPrinter,
    list_span: impl AsyncFn(&TimelineSpan, HistoryQuery<'_>) -> Result<()>,
) -> Result<()> {
    let spans = timelines.ancestry()?;
    let mut has_listed = false;
    let mut lack = None;

    for span in &spans {
        if query.overlaps(span.from, span.until) {
            match list_span(span, query.ending_with(span)).await {
                Ok(()) => has_listed = true,
                Err(error) if error.kind() == ErrorKind::Config && spans.len() > 1 => {
                    let why = &error.to_string();
                    print_entry(
                        &HistoryEntry::Gap {
                            from: span.from,
                            time: span.until,
                            why,
                        },
                        printer,
                    )?;
                    lack = Some(error);
                }
                Err(error) => return Err(error),
            }
        }

        if let (Some(from), Some(time)) = (span.until, span.abandoned_until)
            && query.overlaps(Some(from), Some(time))
        {
            let timeline = timelines
                .newest_at(time - jiff::SignedDuration::from_nanos(1))
                .to_string();
            print_entry(
                &HistoryEntry::Branch {
                    from,
                    time,
                    timeline,
                },
                printer,
            )?;
        }
    }
    lack.filter(|_| !has_listed).map_or(Ok(()), Err)
}

/// Lists each series that a backup has of `span`.
async fn list_backup(
    archive: &OpenedHistorySource,
    history: &BackupHistory,
    span: &TimelineSpan,
    query: &HistoryQuery<'_>,
    previous: &RefCell<Option<(AnyPipeline, ReadOnlyJournal)>>,
    printer: ResultPrinter,
) -> Result<()> {
    const REMEDY: &str =
        "for `history`, give that time as `--until`, or a later snapshot's as `--since`";

    let mut window = window(query.since.as_ref(), query.until.as_ref())?;
    window.since = window.since.max(span.from);
    let mut began = span.from;
    let mut since = query.since.clone();
    loop {
        let download = match backup_history::download(
            &history.backup,
            span.timeline,
            window,
            RestoreWindowTolerance::FirstPart,
        )
        .await
        {
            Err(error) if error.kind() == ErrorKind::Corrupt => return Err(error.with(REMEDY)),
            download => download?,
        };
        let next = download.continues.filter(|next| Some(*next) > window.since);
        let cut = download.cut.filter(|_| next.is_none());
        let part = HistoryQuery {
            since: since.clone(),
            until: cut
                .map(|cut| HistoryBound::from(Some(cut)))
                .or_else(|| query.until.clone()),
            ..*query
        };
        let current = archive.reader_of(download)?;
        report_late_start(began.take(), previous.take(), &current, query, printer)?;
        list(&current.0, &current.1, &part, printer)?;
        let (_, latest) = time_range(&current.1.disk)?.unzip();
        previous.replace(Some(current));

        if let Some(cut) = cut {
            window.since = Some(cut);
            since = Some(HistoryBound::Time(cut.as_microsecond() + 1));
            continue;
        }

        let Some(next) = next else {
            return Ok(());
        };
        tracing::warn!(
            "the backup goes on with a snapshot of {next}; changes before that may be missing"
        );
        began = latest;
        window.since = Some(next);
    }
}

/// Prints the gap between the moment at which a timeline or a series `began` and the beginning of its history, the `current` one,
/// unless the `previous` history shows that nothing has changed in between.
fn report_late_start(
    began: Option<Timestamp>,
    previous: Option<(AnyPipeline, ReadOnlyJournal)>,
    current: &(AnyPipeline, ReadOnlyJournal),
    query: &HistoryQuery<'_>,
    printer: ResultPrinter,
) -> Result<()> {
    let (earliest, _) = time_range(&current.1.disk)?.unzip();
    let is_seamless = |previous| {
        began.is_some_and(|began| {
            continues_without_change(&previous, current, began).unwrap_or(false)
        })
    };
    if began.is_some()
        && began < earliest
        && query.overlaps(began, earliest)
        && !previous.is_some_and(is_seamless)
    {
        let gap = HistoryEntry::Gap {
            from: began,
            time: earliest,
            why: "the history of this timeline begins here",
        };
        print_entry(&gap, printer)?;
    }
    Ok(())
}

/// Whether the first state of the cluster in `later` is its state in `earlier` at the time `fork`, apart from heartbeats.
fn continues_without_change(
    earlier: &(AnyPipeline, ReadOnlyJournal),
    later: &(AnyPipeline, ReadOnlyJournal),
    fork: Timestamp,
) -> Result<bool> {
    let periods = restorable_periods(&later.1.disk, &later.1.keys)?;
    let Some(first) = periods
        .first()
        .map(|period| HistoryBound::Time(period.from))
    else {
        return Ok(false);
    };
    let (_, latest) = time_range(&earlier.1.disk)?.unzip();
    let last = (latest > Some(fork)).then(|| HistoryBound::from(Some(fork)));
    let [earlier, later] = [earlier, later].map(std::slice::from_ref);

    let mut items = UndoItemCollector::default();
    items_at(earlier, last.as_ref(), |key, item| {
        items.note_earlier(key, &item)
    })?;
    items_at(later, Some(&first), |key, item| items.note_later(key, item))?;
    items_at(earlier, last.as_ref(), |key, item| {
        items.keep_earlier(key, item)
    })?;
    let plan = items.plan(wall_clock(), false);
    Ok(plan.documents.is_empty() && plan.remedies.is_empty() && plan.created.is_empty())
}

fn list(
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    query: &HistoryQuery<'_>,
    printer: ResultPrinter,
) -> Result<()> {
    let mut print = |entry: HistoryEntry<'_>| print_entry(&entry, printer);
    let summary = history::history(log, &*reader.src, query, &mut print)?;
    printer.event(
        "done",
        &summary,
        &summary_text(&summary, log.download.is_some()),
    )
}

/// Returns false once nobody reads the output.
fn print_entry(entry: &HistoryEntry<'_>, printer: ResultPrinter) -> Result<bool> {
    write(&if printer.json {
        json_line(entry)
    } else {
        entry_text(entry)
    })
}

fn entry_text(entry: &HistoryEntry<'_>) -> String {
    match entry {
        HistoryEntry::Change {
            time,
            action,
            name,
            diff,
            ..
        } => {
            let diff = match diff {
                Some(ValueDiff::Lines(lines)) => {
                    let style = stdout_style();
                    lines.lines().map(|text| diff_line(text, style)).collect()
                }
                Some(ValueDiff::Omitted(why)) => format!("  ({why})\n"),
                None => String::new(),
            };
            line(format!("{}  {action}  {name}", when(*time))) + &diff
        }
        HistoryEntry::Branch {
            from,
            time,
            timeline,
        } => line(format!(
            "{time:.0}  REWOUND  to {from}; `--timeline {timeline}` reads the abandoned changes"
        )),
        HistoryEntry::Gap { from, time, why } => line(format!(
            "{}  GAP      changes since {} are missing: {why}",
            when(*time),
            when(*from)
        )),
    }
}

/// Returns a line of a unified diff, in the colours of `git diff`.
fn diff_line(text: &str, style: TerminalStyle) -> String {
    let shown = printable(text);
    let shown = match text.chars().next() {
        Some('+') => style.paint(TerminalColour::Green, &shown),
        Some('-') => style.paint(TerminalColour::Red, &shown),
        _ => shown,
    };
    format!("  {shown}\n")
}

fn summary_text(
    HistorySummary {
        name,
        changes,
        heartbeats,
        earliest,
        latest,
    }: &HistorySummary,
    is_part: bool,
) -> String {
    let hidden = if *heartbeats == 0 {
        String::new()
    } else {
        format!(", {} hidden", counted(*heartbeats, "heartbeat"))
    };
    let changes = counted(*changes, "change");
    let from = when(*earliest);
    let to = when(*latest);
    let read = if is_part {
        "this part of the backup"
    } else {
        "the history"
    };
    format!("{name}: {changes}{hidden}; {read} reaches from {from} to {to}\n")
}

pub(super) fn show(options: &ShowArgs, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let archive = load(&options.archive)?;
    let at = bound(options.at.as_ref())?;

    block_on(async {
        let Some(what) = &selector(&options.what) else {
            return Box::pin(show_changed(&archive, at.as_ref(), options, printer)).await;
        };

        let mut all = Vec::new();
        let is_raw = archive
            .one_source()
            .is_ok_and(|all| all.iter().any(|one| one.src.layout() == DataLayout::Raw));
        for what in parts_of_bot(what)
            .filter(|_| !is_raw)
            .unwrap_or_else(|| vec![what.clone()])
        {
            all.push(Box::pin(find_whole(&archive, &what, at.as_ref(), options)).await?);
        }
        for shown in &all {
            print_items(shown, what, printer)?;
            print_remedies(&shown.remedies, printer)?;
        }
        Ok(ProgramExitCode::Done)
    })
}

/// Opens the journals that have the moment `at`, or downloads it. Also returns the backup that it came from.
async fn logs_at(
    archive: &OpenedHistorySource,
    at: Option<&HistoryBound>,
    options: &ShowArgs,
) -> Result<(Vec<(AnyPipeline, ReadOnlyJournal)>, Option<BackupHistory>)> {
    if let Some((history, download)) = archive.download_at(at, options.timeline).await? {
        return Ok((vec![archive.reader_of(download)?], Some(history)));
    }

    let mut logs = Vec::new();
    for written in archive.one_source()? {
        let history = JournalHistory::open(&archive.config, &written, options.timeline.chosen)?;
        let (reader, log) = history.at(at.and_then(HistoryBound::time)).await?;
        if at.is_none() {
            let chosen = options.timeline.chosen;
            Box::pin(refuse_outrun(&archive.config, &reader, &log, chosen)).await?;
        }
        logs.push((reader, log));
    }
    Ok((logs, None))
}

/// Returns all of `what`, or fails. Without a time, one deleted item comes in its last version.
async fn find_whole(
    archive: &OpenedHistorySource,
    what: &str,
    at: Option<&HistoryBound>,
    options: &ShowArgs,
) -> Result<ItemsAtRecoveryPoint> {
    let (mut logs, backup) = logs_at(archive, at, options).await?;
    let mut found = find(archive, &logs, what, at, options)?;

    if let Some(history) = backup.filter(|_| found.items.is_empty() && found.deleted.is_none()) {
        let timeline = history
            .timelines
            .span_at(at.and_then(HistoryBound::time))?
            .timeline;
        let day = with_day_before(window(at, at)?);
        if let Ok(day) = backup_history::download(
            &history.backup,
            timeline,
            day,
            RestoreWindowTolerance::Nearest,
        )
        .await
        {
            logs = vec![archive.reader_of(day)?];
            found.deleted = find(archive, &logs, what, at, options)?.deleted;
        }
    }

    // Where this fails, the refusal below has the command that asks for more, or says why.
    if at.is_none()
        && found.items.is_empty()
        && let Some(ItemDeletion {
            name,
            time,
            last: Some(last),
            ..
        }) = &found.deleted
        && let Ok(version) = find(archive, &logs, what, Some(last), options)
        && version.is_single
    {
        tracing::warn!(
            "{name} was deleted at {}; this is its version of {last}",
            when(*time)
        );
        return Ok(version);
    }

    if found.items.is_empty() {
        let is_unknown = found.deleted.is_none() && !found.is_partial;
        let similar = is_unknown.then(|| similar_name(&logs, what, at)).flatten();
        return Err(match similar {
            Some(name) => Error::config(format!(
                "cannot show the item: it was not found. Did you mean {name}?"
            )),
            None => absence(&found, options),
        });
    }
    if found.is_partial && !found.is_single {
        return Err(
            Error::config(format!("cannot show all of them: {NO_SNAPSHOT}"))
                .with_remedy("Find one to name", "driftless history"),
        );
    }
    Ok(found)
}

/// Returns the resource of the same kind whose name is at most two typos away from `what`, unless it is secret.
fn similar_name(
    logs: &[(AnyPipeline, ReadOnlyJournal)],
    what: &str,
    at: Option<&HistoryBound>,
) -> Option<String> {
    let (kind, _) = what
        .split_once(['/', ' '])
        .filter(|(kind, _)| !kind.is_empty())?;
    let all_of_kind = |(pipeline, log): &(AnyPipeline, ReadOnlyJournal)| {
        history::show::show(log, &*pipeline.src, kind, at, false).ok()
    };

    let items = logs
        .iter()
        .filter_map(all_of_kind)
        .flat_map(|all| all.items);
    let distances = items.map(|(name, _)| (strsim::osa_distance(what, &name), name));
    let (distance, name) = distances.min()?;
    (distance <= 2).then_some(name)
}

/// Prints what takes a cluster from its present state back to `at`.
async fn show_changed(
    archive: &OpenedHistorySource,
    at: Option<&HistoryBound>,
    options: &ShowArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let (logs, _) = Box::pin(logs_at(archive, at, options)).await?;
    let mut items = UndoItemCollector::default();
    items_at(&logs, at, |key, item| items.note_earlier(key, &item))?;
    Box::pin(present_items(archive, options, |key, item| {
        items.note_later(key, item)
    }))
    .await?;
    items_at(&logs, at, |key, item| items.keep_earlier(key, item))?;
    let plan = items.plan(wall_clock(), options.with_secrets);

    if let Some(secret) = plan
        .documents
        .iter()
        .find(|one| one.is_secret && !options.with_secrets)
    {
        return Err(Error::config(format!(
            "cannot show all that has changed: {} may hold secrets",
            secret.name
        ))
        .with_remedy("To see them, add", "--with-secrets"));
    }

    for TctlResourceDocument { name, value, .. } in &plan.documents {
        printer.either(
            &json!({ "name": name, "value": value.to_string() }),
            &format!("{value:#}\n"),
        )?;
    }
    if plan.documents.is_empty() && plan.remedies.is_empty() && !printer.json {
        tell(
            "Nothing was deleted or changed since then. `driftless history` lists earlier changes.",
        );
    }
    print_remedies(&plan.remedies, printer)?;
    for name in &plan.created {
        print_aside(
            &json!({ "event": "created", "name": name }),
            &format!("{name} was created since, and stays."),
            printer,
        )?;
    }
    Ok(ProgramExitCode::Done)
}

fn items_at(
    logs: &[(AnyPipeline, ReadOnlyJournal)],
    at: Option<&HistoryBound>,
    mut visit: impl FnMut(&[u8], BackendItem),
) -> Result<()> {
    for (pipeline, log) in logs {
        if pipeline.src.layout() != DataLayout::Cluster {
            return Err(Error::config(format!(
                "cannot show what has changed: {} has no resources of Teleport; use `history --diff`",
                pipeline.name
            )));
        }
        undoable_items(log, &*pipeline.src, at, &mut visit)?;
    }
    Ok(())
}

/// Reads what the cluster has now. A history lacks the latest changes, and all that came after its writer stopped.
async fn present_items(
    archive: &OpenedHistorySource,
    options: &ShowArgs,
    mut visit: impl FnMut(&[u8], BackendItem) + Send,
) -> Result<()> {
    const ATTEMPT: &str = "compare with the cluster as it is now";

    if archive.config.sources().next().is_none() {
        let logs = waiting(
            "the backup to reach the present",
            Box::pin(present_backup(archive, options)),
        )
        .await;
        return items_at(&logs.map_err(|error| error.during(ATTEMPT))?, None, visit);
    }

    for written in archive.one_source()? {
        let reading = waiting(
            "the primary to answer",
            Box::pin(live_items(&archive.config, &written, &mut visit)),
        );
        reading.await.map_err(|error| error.during(ATTEMPT))?;
    }
    Ok(())
}

/// Downloads the end of the backup, once that has all changes up to this call.
async fn present_backup(
    archive: &OpenedHistorySource,
    options: &ShowArgs,
) -> Result<Vec<(AnyPipeline, ReadOnlyJournal)>> {
    /// LIMIT: after how many of its periods without a new end the writer counts as gone.
    const PERIODS: u32 = 12;

    let asked = Timestamp::now();
    let period = archive.config.timing.periods.backup;
    loop {
        let (logs, _) = Box::pin(logs_at(archive, None, options)).await?;
        let ends = logs
            .iter()
            .filter_map(|(_, log)| log.download.as_ref())
            .map(|download| download.last.complete.unwrap_or(download.last.written));
        let Some(end) = ends.min().filter(|end| *end < asked) else {
            return Ok(logs);
        };

        if Timestamp::now().duration_since(end).unsigned_abs() > period * PERIODS {
            return Err(Error::config(format!(
                "the backup ends at {end:.0}; add `-c FILE`, whose `src` is the cluster"
            )));
        }
        tokio::time::sleep(period / 2).await;
    }
}

fn print_remedies(remedies: &[(String, UndoRemedy)], printer: ResultPrinter) -> Result<()> {
    for (name, remedy) in remedies {
        let (command, advice) = match remedy {
            UndoRemedy::Command(command) => (Some(command), format!("Afterwards, run: {command}")),
            UndoRemedy::Recreate(command) => (
                Some(command),
                format!("`tctl create` cannot overwrite it. Repeat this undo after: {command}"),
            ),
            UndoRemedy::Owner => (
                None,
                "Its integration, or a restart of Teleport, writes it again.".to_owned(),
            ),
            UndoRemedy::Restore => (None, "Only `driftless restore` brings it back.".to_owned()),
        };
        let event = json!({ "event": "left_out", "name": name, "command": command });
        print_aside(&event, &format!("Left out: {name}. {advice}"), printer)?;
    }
    Ok(())
}

/// Prints what must not reach `tctl create`.
fn print_aside(event: &serde_json::Value, text: &str, printer: ResultPrinter) -> Result<()> {
    if printer.json {
        return write(&json_line(event)).map(drop);
    }
    tell(text);
    Ok(())
}

fn find(
    archive: &OpenedHistorySource,
    logs: &[(AnyPipeline, ReadOnlyJournal)],
    what: &str,
    at: Option<&HistoryBound>,
    options: &ShowArgs,
) -> Result<ItemsAtRecoveryPoint> {
    let mut all = ItemsAtRecoveryPoint::default();
    for (pipeline, log) in logs {
        let mut shown = history::show::show(log, &*pipeline.src, what, at, options.with_secrets)?;
        // Such a time would be refused, and a backup takes no position.
        if let Some(deleted) = &mut shown.deleted
            && let Some(HistoryBound::Time(last)) = deleted.last
            && let Some(pause) = pause_at(&archive.config, pipeline, log, last)
        {
            deleted.last = Some(match log.download {
                None => deleted.position.clone(),
                Some(_) => HistoryBound::Time(pause.from),
            });
        }

        all.is_single |= shown.is_single;
        all.items.extend(shown.items);
        all.remedies.extend(shown.remedies);
        all.deleted = all
            .deleted
            .into_iter()
            .chain(shown.deleted)
            .max_by_key(|deleted| deleted.time);
        all.is_partial |= shown.is_partial;
    }
    Ok(all)
}

fn print_items(all: &ItemsAtRecoveryPoint, what: &str, printer: ResultPrinter) -> Result<()> {
    for (name, value) in &all.items {
        match what.starts_with('/') && !printer.json {
            true => printer.bytes(value, &readable(value))?,
            false => printer.either(
                &json!({ "name": name, "value": text(value) }),
                &readable(value),
            )?,
        }
    }
    Ok(())
}

const NO_SNAPSHOT: &str = "no snapshot reaches that moment without a gap";

/// Says why there is nothing to show. Does not repeat the user's words, which may name a token.
fn absence(shown: &ItemsAtRecoveryPoint, options: &ShowArgs) -> Error {
    let HistorySourceArgs {
        target, identity, ..
    } = &options.archive;
    let timeline = options.timeline.chosen.map(|name| name.to_string());
    let Some(ItemDeletion {
        name,
        time,
        last,
        is_public,
        ..
    }) = &shown.deleted
    else {
        return if shown.is_partial {
            Error::config(format!("cannot show the item: {NO_SNAPSHOT}"))
                .with_remedy("List the snapshots", "driftless journal ls")
        } else {
            Error::config("cannot show the item: it did not exist then")
                .with_remedy("List the changes", "driftless history --since 7d")
        };
    };

    let deleted = Error::config(format!(
        "cannot show {name}: it was deleted at {}",
        when(*time)
    ));
    let Some(last) = last else {
        return deleted.with("the history lacks its last version");
    };

    // A backup has no positions, and no time lies between a write and a delete with the same commit time.
    let is_unnamed = identity.is_some() && matches!(last, HistoryBound::Position(..));
    let last = if is_unnamed {
        when(*time)
    } else {
        last.to_string()
    };
    let mut words = if is_unnamed {
        vec!["driftless", "history", name, "--diff", "--since", &last]
    } else {
        vec!["driftless", "show", name, "--at", &last]
    };

    if let Some(timeline) = &timeline {
        words.extend(["--timeline", timeline]);
    }
    words.extend(
        target
            .pipelines
            .iter()
            .flat_map(|pipeline| ["-p", pipeline]),
    );
    words.extend((!is_public).then_some("--with-secrets"));

    let command = Vec::from_iter(words.into_iter().map(shell_word)).join(" ");
    deleted.with_remedy("See its last version", command)
}
