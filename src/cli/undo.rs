//! `history` and `show`: chooses the journals, and prints. Both block on local files, because the process has nothing
//! else to do.

use driftless_core::convert::columns::text;
use driftless_core::error::{Error, Fault, Result};
use driftless_journal::backup::Window;
use driftless_teleport::freeze::shell_word;
use jiff::Timestamp;
use serde_json::json;

use crate::backup::read;
use crate::cli::archive::{Archive, window};
use crate::cli::args::{ArchiveArgs, History, Show};
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, json_line, line, number, write};
use crate::cli::{block_on, require_rows};
use crate::commands::history::show::{Deletion, Shown};
use crate::commands::history::{self, Diff, Entry, Query, Summary, readable};
use crate::config::AnyPipeline;
use crate::pipeline::shared::Log;
use crate::pitr::journal::{Bound, journaled_readers};
use crate::recovery::direction;

fn load(args: &ArchiveArgs) -> Result<Archive> {
    Archive::load(args, |target| require_rows(super::load(target)?))
}

/// Opens the journals of one source, for the readers that `choose` names: one, or one for each partition of a topic.
fn journals(
    archive: &Archive,
    choose: impl Fn(&AnyPipeline) -> Vec<AnyPipeline>,
) -> Result<Vec<(AnyPipeline, Log)>> {
    let open = |reader| Log::history_of(&archive.config, &reader).map(|log| (reader, log));
    archive
        .one_source()?
        .iter()
        .flat_map(choose)
        .map(open)
        .collect()
}

fn with_day_before(window: Window) -> Window {
    let since = window
        .until
        .unwrap_or_else(Timestamp::now)
        .checked_sub(jiff::SignedDuration::from_hours(24));
    Window {
        since: since.ok(),
        ..window
    }
}

fn bound(text: Option<&String>) -> Result<Option<Bound>> {
    text.map(|text| text.parse()).transpose()
}

fn when(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "an unknown time".to_owned(), |time| format!("{time:.0}"))
}

pub(super) fn history(options: &History, printer: Printer) -> Result<Exit> {
    let archive = load(&options.archive)?;
    let query = Query {
        what: options.what.as_deref(),
        since: bound(options.since.as_ref())?,
        until: bound(options.until.as_ref())?,
        diff: options.diff,
        with_secrets: options.with_secrets,
    };
    let mut print = |entry: Entry<'_>| {
        write(&if printer.json {
            json_line(&entry)
        } else {
            entry_text(&entry)
        })
    };
    let mut list = |(pipeline, log): (AnyPipeline, Log)| {
        let summary = history::history(&log, &*pipeline.src, &query, &mut print)?;
        printer.event(
            "done",
            &summary,
            &summary_text(&summary, log.download.is_some()),
        )
    };
    let Some(backup) = archive.backup()? else {
        let [since, until] =
            [&query.since, &query.until].map(|bound| bound.as_ref().and_then(Bound::time));
        return journals(&archive, |written| {
            journaled_readers(&archive.config, written, since, until)
        })?
        .into_iter()
        .try_for_each(list)
        .map(|()| Exit::Done);
    };
    let mut window = window(query.since.as_ref(), query.until.as_ref())?;
    if window.since.is_none() {
        tracing::info!("reading the last day of the backup; `--since` goes further back");
        window = with_day_before(window);
    }
    block_on(async {
        loop {
            let download = read::download(&backup, window, true).await.map_err(|error| match error.fault() {
                Fault::Corrupt => {
                    error.with("for `history`, give that time as `--until`, or a later snapshot's as `--since`")
                }
                _ => error,
            })?;
            let next = download.continues.filter(|next| Some(*next) > window.since);
            list(archive.reader_of(download)?)?;
            let Some(next) = next else {
                return Ok(Exit::Done);
            };
            tracing::warn!(
                "the backup goes on with a snapshot of {next}; changes before that may be missing"
            );
            window.since = Some(next);
        }
    })
}

fn entry_text(entry: &Entry<'_>) -> String {
    match entry {
        Entry::Change {
            time,
            action,
            name,
            diff,
            ..
        } => {
            let diff = match diff {
                Some(Diff::Lines(lines)) => {
                    lines.lines().map(|one| line(format!("  {one}"))).collect()
                }
                Some(Diff::Omitted(why)) => format!("  ({why})\n"),
                None => String::new(),
            };
            line(format!("{}  {action}  {name}", when(*time))) + &diff
        }
        Entry::Gap { from, time, why } => line(format!(
            "{}  GAP      changes since {} are missing: {why}",
            when(*time),
            when(*from)
        )),
    }
}

fn summary_text(
    Summary {
        name,
        changes,
        heartbeats,
        earliest,
        latest,
    }: &Summary,
    is_part: bool,
) -> String {
    let counted = |count: u64, what: &str| {
        format!(
            "{} {what}{}",
            number(count),
            if count == 1 { "" } else { "s" }
        )
    };
    let hidden = if *heartbeats == 0 {
        String::new()
    } else {
        format!(", {} hidden", counted(*heartbeats, "heartbeat"))
    };
    let (changes, from, to) = (counted(*changes, "change"), when(*earliest), when(*latest));
    let read = if is_part {
        "this part of the backup"
    } else {
        "the history"
    };
    format!("{name}: {changes}{hidden}; {read} reaches from {from} to {to}\n")
}

pub(super) fn show(options: &Show, printer: Printer) -> Result<Exit> {
    let (archive, at) = (load(&options.archive)?, bound(options.at.as_ref())?);
    block_on(async {
        let find = |logs: &[_]| find(logs, at.as_ref(), options);
        let Some(backup) = archive.backup()? else {
            let time = at.as_ref().and_then(Bound::time);
            let logs = journals(&archive, |written| {
                vec![direction::reader_at(&archive.config, written, time)]
            })?;
            return print_items(&find(&logs)?, options, printer);
        };
        let window = window(at.as_ref(), at.as_ref())?;
        let mut found = find(&[archive.reader_of(read::download(&backup, window, false).await?)?])?;
        if found.items.is_empty()
            && found.deleted.is_none()
            && let Ok(day) = read::download(&backup, with_day_before(window), true).await
        {
            found.deleted = find(&[archive.reader_of(day)?])?.deleted;
        }
        print_items(&found, options, printer)
    })
}

fn find(logs: &[(AnyPipeline, Log)], at: Option<&Bound>, options: &Show) -> Result<Shown> {
    let mut all = Shown::default();
    for (pipeline, log) in logs {
        let shown =
            history::show::show(log, &*pipeline.src, &options.what, at, options.with_secrets)?;
        all.items.extend(shown.items);
        all.deleted = all
            .deleted
            .into_iter()
            .chain(shown.deleted)
            .max_by_key(|deleted| deleted.time);
        all.is_partial |= shown.is_partial;
    }
    Ok(all)
}

fn print_items(all: &Shown, options: &Show, printer: Printer) -> Result<Exit> {
    if all.items.is_empty() {
        return Err(Error::config(absence(all, &options.archive)));
    }
    if all.is_partial {
        tracing::warn!("{NO_SNAPSHOT}, so only items that have changed are known");
    }
    for (name, value) in &all.items {
        match options.what.starts_with('/') && !printer.json {
            true => printer.bytes(value, &readable(value))?,
            false => printer.either(
                &json!({ "name": name, "value": text(value) }),
                &readable(value),
            )?,
        }
    }
    Ok(Exit::Done)
}

const NO_SNAPSHOT: &str = "no snapshot reaches that moment without a gap";

/// Says why there is nothing to show. Does not repeat the user's words, which may name a token.
fn absence(
    shown: &Shown,
    ArchiveArgs {
        target,
        from,
        identity,
    }: &ArchiveArgs,
) -> String {
    let Some(Deletion {
        name,
        time,
        last,
        is_public,
    }) = &shown.deleted
    else {
        return match shown.is_partial {
            true => format!("cannot show the item: {NO_SNAPSHOT}; `driftless journal ls` lists the snapshots"),
            false => {
                "cannot show the item: it did not exist then; `driftless history --since 7d` lists the changes".into()
            }
        };
    };
    let remedy = last
        .as_ref()
        .map_or("the history lacks its last version".to_owned(), |last| {
            // A backup has no positions, and no time lies between a write and a delete with the same commit time.
            let is_unnamed = identity.is_some() && matches!(last, Bound::Position(..));
            let last = if is_unnamed {
                when(*time)
            } else {
                last.to_string()
            };
            let [config, identity] =
                [&target.config.given, identity].map(|file| file.as_ref()?.to_str());
            let given = [
                ("-c", config),
                ("--from", from.as_deref()),
                ("--identity", identity),
            ];
            let mut words = match is_unnamed {
                true => vec!["driftless", "history", name, "--diff", "--since", &last],
                false => vec!["driftless", "show", name, "--at", &last],
            };
            words.extend(
                given
                    .into_iter()
                    .filter_map(|(option, value)| Some([option, value?]))
                    .flatten(),
            );
            words.extend(
                target
                    .pipelines
                    .iter()
                    .flat_map(|pipeline| ["-p", pipeline]),
            );
            words.extend((!is_public).then_some("--with-secrets"));
            format!(
                "for its last version, run: {}",
                words
                    .into_iter()
                    .map(shell_word)
                    .collect::<Vec<_>>()
                    .join(" ")
            )
        });
    format!(
        "cannot show {name}: it was deleted at {}; {remedy}",
        when(*time)
    )
}
