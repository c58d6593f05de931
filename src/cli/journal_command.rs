//! `journal`: prints tables, or JSON lines.

use driftless_core::error::Result;
use driftless_core::model::commit_time;
use driftless_journal::{JournalReaderCursor, JournalSnapshot, SegmentInfo};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::cli::args::{ConfigArgs, JournalCommand};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::load;
use crate::cli::result_printer::{ResultPrinter, columns, line, number, size};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::journal_inspection::{self, JournalCheckReport, JournalListing};

/// Runs one of the commands of `journal`. It may block on local files, because the process has nothing else to do.
pub(super) fn run(what: &JournalCommand, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let mut exit = ProgramExitCode::Done;
    match what {
        JournalCommand::Ls(target) => {
            let logs = match target.pipelines.is_empty() {
                true => journal_inspection::journals_and_unread(&load(target)?)?,
                false => logs(target)?,
            };
            for log in logs {
                let listing = journal_inspection::ls(&log)?;
                printer.either(&listing_value(&listing), &listing_text(&listing))?;
            }
        }
        JournalCommand::Verify(target) => {
            for log in logs(target)? {
                let checked = journal_inspection::verify(&log)?;
                if !checked.sound {
                    exit = ProgramExitCode::Different;
                }
                printer.either(&checked, &checked_text(&checked))?;
            }
        }
    }
    Ok(exit)
}

fn logs(target: &ConfigArgs) -> Result<Vec<ReadOnlyJournal>> {
    journal_inspection::journals(
        &super::require_rows(load(target)?)?,
        !target.pipelines.is_empty(),
    )
}

/// Returns the totals of all segments: frames, bytes, unpacked bytes, earliest time and latest time.
fn totals(listing: &JournalListing) -> (u64, u64, u64, Option<Timestamp>, Option<Timestamp>) {
    let all = &listing.segments;
    let earliest = all.iter().filter_map(|s| s.earliest).min();
    (
        all.iter().map(|s| s.last + 1 - s.first).sum(),
        all.iter().map(|s| s.bytes).sum(),
        all.iter().map(|s| s.unpacked).sum(),
        earliest,
        all.iter().filter_map(|s| s.latest).max(),
    )
}

fn listing_value(listing: &JournalListing) -> Value {
    let (frames, bytes, unpacked, earliest, latest) = totals(listing);
    let segment = |s: &SegmentInfo| {
        json!({
            "file": s.name, "first": s.first, "frames": s.last + 1 - s.first, "bytes": s.bytes, "unpacked": s.unpacked,
            "begun": s.made, "earliest": s.earliest, "latest": s.latest,
            "encrypted": s.key.is_some(), "damage": s.damage,
        })
    };
    let reader = |(reader, bytes): &(JournalReaderCursor, u64)| {
        json!({
            "name": reader.name, "needs": reader.sequence, "bytes": bytes, "moved": commit_time(reader.moved),
            "outrun": reader.outrun,
        })
    };
    let snapshot = |s: &JournalSnapshot| {
        json!({
            "number": s.id, "first": s.began, "last": s.ended,
            "begun": commit_time(s.began_at), "ended": commit_time(s.ended_at),
        })
    };
    let snapshots = listing
        .snapshots
        .as_ref()
        .map(|all| all.iter().map(snapshot).collect::<Vec<_>>());
    json!({
        "name": listing.name, "pipelines": listing.pipelines, "folder": listing.folder,
        "lineage": listing.segments.last().map(|s| &s.lineage),
        "segments": listing.segments.iter().map(segment).collect::<Vec<_>>(),
        "readers": listing.readers.iter().map(reader).collect::<Vec<_>>(),
        "snapshots": snapshots.as_ref().ok(), "snapshots_unknown": snapshots.err().map(ToString::to_string),
        "frames": frames, "bytes": bytes, "unpacked": unpacked, "earliest": earliest, "latest": latest,
    })
}

fn listing_text(listing: &JournalListing) -> String {
    let shown = |at: Option<Timestamp>| at.map_or_else(|| "unknown".into(), |at| at.to_string());
    let (frames, bytes, unpacked, earliest, latest) = totals(listing);
    let JournalListing {
        name,
        folder,
        pipelines,
        ..
    } = listing;
    let mut out = match pipelines.is_empty() {
        true => format!("{name}: {}\n", journal_inspection::advice(folder)),
        false => format!("{name}: {folder}, followed by {}\n", pipelines.join(", ")),
    };
    let rows = listing.segments.iter().map(|s| {
        let encrypted = if s.key.is_some() { "yes" } else { "no" }.to_owned();
        let frames = number(s.last + 1 - s.first);
        [
            s.name.clone(),
            s.first.to_string(),
            frames,
            size(s.bytes),
            encrypted,
            shown(s.earliest),
            shown(s.latest),
        ]
    });
    let head = [
        "SEGMENT",
        "FIRST FRAME",
        "FRAMES",
        "SIZE",
        "ENCRYPTED",
        "EARLIEST",
        "LATEST",
    ];
    out.push_str(&columns(head, rows));
    for (name, damage) in listing
        .segments
        .iter()
        .filter_map(|s| Some((&s.name, s.damage.as_ref()?)))
    {
        out.push_str(&line(format!("{name}: DAMAGED: {damage}")));
    }
    let rows = listing.readers.iter().map(|(reader, bytes)| {
        let name = if reader.outrun {
            format!("{} (outrun)", reader.name)
        } else {
            reader.name.clone()
        };
        [
            name,
            reader.sequence.to_string(),
            size(*bytes),
            shown(commit_time(reader.moved)),
        ]
    });
    out.push_str(&match listing.readers.is_empty() {
        true => "no reader is registered\n".to_owned(),
        false => columns(["READER", "NEEDS FRAME", "KEPT FOR IT", "MOVED"], rows),
    });
    let left = listing.orphaned_readers().filter(|_| !pipelines.is_empty());
    for (reader, file) in left.filter_map(|reader| Some((&reader.name, reader.file().ok()?))) {
        out.push_str(&format!(
            "{reader}: no pipeline has this name any more; delete {folder}/{file} to stop keeping changes for it\n"
        ));
    }
    match &listing.snapshots {
        Ok(all) if all.is_empty() => out.push_str("no complete snapshot\n"),
        Ok(all) => {
            let rows = all.iter().map(|s| {
                let first = s.began.to_string();
                let last = s.ended.to_string();
                [
                    s.id.to_string(),
                    first,
                    last,
                    shown(commit_time(s.began_at)),
                    shown(commit_time(s.ended_at)),
                ]
            });
            out.push_str(&columns(
                ["SNAPSHOT", "FIRST FRAME", "LAST FRAME", "BEGUN", "ENDED"],
                rows,
            ));
        }
        Err(error) => out.push_str(&line(format!("cannot read the snapshots: {error}"))),
    }
    let frames = number(frames);
    let count = number(listing.segments.len() as u64);
    let bytes = size(bytes);
    let unpacked = size(unpacked);
    let from = shown(earliest);
    let to = shown(latest);
    out + &format!(
        "{count} segments, {frames} frames, {bytes}, unpacked {unpacked}, from {from} to {to}\n"
    )
}

fn checked_text(checked: &JournalCheckReport) -> String {
    let JournalCheckReport {
        name,
        sound,
        segments,
        frames,
        changes,
        items,
        damage,
        torn,
        seconds,
    } = checked;
    let out: String = damage
        .iter()
        .map(|what| line(format!("  {what}")))
        .collect();
    let verdict = if *sound { "sound" } else { "DAMAGED" };
    let torn = if *torn {
        "; the last write was interrupted or is still running, which is harmless"
    } else {
        ""
    };
    let segments = number(*segments);
    let frames = number(*frames);
    let changes = number(*changes);
    let items = number(*items);
    out + &format!(
        "{name}: {verdict}: {segments} segments, {frames} frames, {changes} changes, {items} items of snapshots \
         in {seconds:.1} s{torn}\n"
    )
}
