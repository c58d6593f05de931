//! `history` and `show`: chooses the journals, and prints. Both block on local files, because the process has nothing
//! else to do.

use std::sync::Arc;

use driftless_core::convert::columns::text;
use driftless_core::endpoint::Settings;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Layout, Slice};
use driftless_teleport::freeze::shell_word;
use jiff::Timestamp;
use serde_json::json;

use crate::cli::args::{History, Show, Target};
use crate::cli::exit::Exit;
use crate::cli::print::{Printer, json_line, line, number, write};
use crate::cli::{block_on, load_as_named, require_rows};
use crate::config::Config;
use crate::ops::direction;
use crate::ops::history::show::{Deletion, Shown};
use crate::ops::history::{self, Diff, Entry, Query, Summary, readable};
use crate::ops::journal::Bound;
use crate::ops::shared::{FOLDER, Log};

/// A journal, and the settings of the source whose changes it has.
type Recorded = (Log, Arc<dyn Settings>);

/// Runs `command` on the history of one source: one journal, or one for each partition of a topic.
pub(super) fn run(target: &Target, command: impl FnOnce(&[Recorded]) -> Result<()>) -> Result<Exit> {
    let config = require_rows(load_as_named(target)?)?;
    block_on(async { command(&open(&config, target)?).map(|()| Exit::Done) })
}

/// Opens the journals. Of several pipelines, prefers those of a cluster's state, and then those with a journal.
fn open(config: &Config, target: &Target) -> Result<Vec<Recorded>> {
    let ranked = config.pipelines.iter().map(|one| ((one.src.layout() == Layout::Cluster, one.is_journaled()), one));
    let best = ranked.clone().map(|(rank, _)| rank).max();
    let mut chosen: Vec<_> = ranked.filter(|(rank, _)| Some(*rank) == best).map(|(_, one)| one).collect();
    chosen.sort_by_key(|one| &one.reader);
    chosen.dedup_by_key(|one| &one.reader);
    let mut names: Vec<_> = chosen.iter().map(|one| Slice::pipeline(&one.name)).collect();
    names.dedup();
    if names.len() > 1 {
        let names = names.join(" or -p ");
        return Err(Error::config(format!("cannot read the history of several sources at once; add -p {names}")));
    }
    for back in names.into_iter().map(direction::back_name) {
        if target.pipelines.is_empty() && config.state_dir.join(&back).join(FOLDER).is_dir() {
            tracing::warn!("this history lacks the time after a failover; for that, add -p {back}");
        }
    }
    chosen.into_iter().map(|one| Ok((Log::of(config, one)?, Arc::clone(&one.src)))).collect()
}

fn bound(text: Option<&String>) -> Result<Option<Bound>> {
    text.map(|text| text.parse()).transpose()
}

fn when(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "an unknown time".to_owned(), |time| format!("{time:.0}"))
}

pub(super) fn history(journals: &[Recorded], options: &History, printer: Printer) -> Result<()> {
    let query = Query {
        what: options.what.as_deref(),
        since: bound(options.since.as_ref())?,
        until: bound(options.until.as_ref())?,
        diff: options.diff,
        with_secrets: options.with_secrets,
    };
    let mut print = |entry: Entry<'_>| write(&if printer.json { json_line(&entry) } else { entry_text(&entry) });
    for (log, source) in journals {
        let summary = history::history(log, &**source, &query, &mut print)?;
        printer.event("done", &summary, &summary_text(&summary))?;
    }
    Ok(())
}

fn entry_text(entry: &Entry<'_>) -> String {
    match entry {
        Entry::Change { time, action, name, diff, .. } => {
            let diff = match diff {
                Some(Diff::Lines(lines)) => lines.lines().map(|one| line(format!("  {one}"))).collect(),
                Some(Diff::Omitted(why)) => format!("  ({why})\n"),
                None => String::new(),
            };
            line(format!("{}  {action}  {name}", when(*time))) + &diff
        }
        Entry::Gap { from, time, why } => {
            line(format!("{}  GAP      changes since {} are missing: {why}", when(*time), when(*from)))
        }
    }
}

fn summary_text(Summary { name, changes, heartbeats, earliest, latest }: &Summary) -> String {
    let counted = |count: u64, what: &str| format!("{} {what}{}", number(count), if count == 1 { "" } else { "s" });
    let hidden =
        if *heartbeats == 0 { String::new() } else { format!(", {} hidden", counted(*heartbeats, "heartbeat")) };
    let (changes, from, to) = (counted(*changes, "change"), when(*earliest), when(*latest));
    format!("{name}: {changes}{hidden}; the history reaches from {from} to {to}\n")
}

pub(super) fn show(journals: &[Recorded], options: &Show, printer: Printer) -> Result<()> {
    let (at, mut all) = (bound(options.at.as_ref())?, Shown::default());
    for (log, source) in journals {
        let shown = history::show::show(log, &**source, &options.what, at.as_ref(), options.with_secrets)?;
        all.items.extend(shown.items);
        all.deleted = all.deleted.into_iter().chain(shown.deleted).max_by_key(|deleted| deleted.time);
        all.is_partial |= shown.is_partial;
    }
    if all.items.is_empty() {
        return Err(Error::config(absence(&all, &options.target)));
    }
    if all.is_partial {
        tracing::warn!("{NO_SNAPSHOT}, so only items that have changed are known");
    }
    for (name, value) in &all.items {
        match options.what.starts_with('/') && !printer.json {
            true => printer.bytes(value, &readable(value))?,
            false => printer.either(&json!({ "name": name, "value": text(value) }), &readable(value))?,
        }
    }
    Ok(())
}

const NO_SNAPSHOT: &str = "no snapshot reaches that moment without a gap";

/// Says why there is nothing to show. Does not repeat the user's words, which may name a token.
fn absence(shown: &Shown, target: &Target) -> String {
    let Some(Deletion { name, time, last, is_public }) = &shown.deleted else {
        return match shown.is_partial {
            true => format!("cannot show the item: {NO_SNAPSHOT}; `driftless journal ls` lists the snapshots"),
            false => "cannot show the item: it did not exist then; `driftless history` lists what has changed".into(),
        };
    };
    let remedy = last.as_ref().map_or("the history lacks its last version".to_owned(), |last| {
        let (last, config) = (last.to_string(), target.config.to_string_lossy());
        let mut words = vec!["driftless", "show", name, "--at", &last, "-c", &config];
        words.extend(target.pipelines.iter().flat_map(|pipeline| ["-p", pipeline]));
        words.extend((!is_public).then_some("--with-secrets"));
        format!("for its last version, run: {}", words.into_iter().map(shell_word).collect::<Vec<_>>().join(" "))
    });
    format!("cannot show {name}: it was deleted at {}; {remedy}", when(*time))
}
