//! Copies Teleport's audit log files from folder to folder. Each server appends one line of JSON for each event to the
//! file of the day, and the symbolic link `events.log` leads to the newest file.
//!
//! Invariant: the copy of a file only grows, and only while its end equals the source's bytes at the same place. So
//! driftless leaves alone a file that a promoted server has written to, or whose source was rewritten.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use futures_util::TryStreamExt as _;

use crate::error::Result;
use crate::objects::folder::{Folder, make_folder, no_link, read_range};
use crate::objects::layout::UNFINISHED;
use crate::objects::pass::Tally;
use crate::objects::store::{Object, Objects as _};

/// The symbolic link to the newest file.
const LINK: &str = "events.log";
/// LIMIT: bytes that are read at a time. A longer line is copied in pieces.
const PIECE: u64 = 1 << 20;
/// How many bytes at the end of a copy must equal the source. That covers several events, each with a unique id.
const OVERLAP: u64 = 4 << 10;
/// The type of the event that announces a recording.
const UPLOAD: &str = "session.upload";

/// What one step has done to the copy of a file.
enum Step {
    /// It has appended these lines.
    Appended(Vec<u8>),
    /// The copy has every whole line.
    Equal,
    /// The copy is not the beginning of the source's file.
    Different,
}

/// The log files of both sides.
pub struct Logs {
    source: Folder,
    sink: Folder,
    /// For each file whose copy is equal, the tag that the source had then.
    equal: HashMap<String, String>,
}

impl Logs {
    /// Returns the logs in two folders.
    pub fn new(source: Folder, sink: Folder) -> Self {
        Self { source, sink, equal: HashMap::new() }
    }

    /// Appends all new whole lines to the copies, and calls `appended` with them.
    ///
    /// # Errors
    /// If a file cannot be read or written. All other files are copied then.
    pub async fn pass(&mut self, tally: &mut Tally, appended: &(dyn Fn(&[u8]) + Sync)) -> Result<()> {
        let files: Vec<Object> = self.source.list("", "").try_collect().await?;
        let mut first = Ok(());
        for file in &files {
            tally.listed.add(file);
            first = first.and(self.follow(file, tally, appended).await);
        }
        let source = self.source.root.clone();
        first.and(self.sink.blocking("create", LINK, move |sink, _| link(&source, &files, &sink.root)).await)
    }

    async fn follow(&mut self, file: &Object, tally: &mut Tally, appended: &(dyn Fn(&[u8]) + Sync)) -> Result<()> {
        let mut has_grown = false;
        while self.equal.get(&file.name) != Some(&file.tag) {
            let (from, size) = (self.source.root.join(&file.name), file.size);
            match self.sink.blocking("copy lines to", &file.name, move |_, to| step(&from, size, to)).await? {
                Step::Appended(lines) => {
                    appended(&lines);
                    has_grown = true;
                }
                Step::Equal => drop(self.equal.insert(file.name.clone(), file.tag.clone())),
                Step::Different => {
                    tally.different.add(file);
                    return Ok(());
                }
            }
        }
        if has_grown {
            tally.missing.add(file);
        }
        Ok(())
    }

    /// Compares all bytes of all files. A copy may be shorter than a file that has changed in the last `lag` seconds.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub async fn compare(&self, lag: std::time::Duration, tally: &mut Tally) -> Result<()> {
        let files: Vec<Object> = self.source.list("", "").try_collect().await?;
        for file in files {
            tally.listed.add(&file);
            let (from, size) = (self.source.root.join(&file.name), file.size);
            match self.sink.blocking("compare", &file.name, move |_, to| compare(&from, size, to, lag)).await? {
                Step::Appended(_) => tally.missing.add(&file),
                Step::Different => tally.different.add(&file),
                Step::Equal => {}
            }
        }
        Ok(())
    }
}

/// Returns the next whole lines of `source` after the first `copied` bytes, up to byte `size`.
fn next_lines(source: &File, copied: u64, size: u64) -> io::Result<Step> {
    let mut lines = read_range(source, copied..size.clamp(copied, copied + PIECE))?;
    match lines.iter().rposition(|byte| *byte == b'\n') {
        Some(last) => lines.truncate(last + 1),
        None if (lines.len() as u64) < PIECE => return Ok(Step::Equal),
        None => {}
    }
    Ok(Step::Appended(lines))
}

/// Appends the next lines of the file `from` to its copy `to`.
fn step(from: &Path, size: u64, to: &Path) -> io::Result<Step> {
    let source = no_link().open(from)?;
    to.parent().map_or(Ok(()), make_folder)?;
    let mut copy = no_link().append(true).create(true).mode(0o640).open(to)?;
    // A second process with the same destination would append the same lines.
    copy.try_lock().map_err(|_| io::Error::other("another process writes to this file"))?;
    let copied = copy.metadata()?.len();
    let end = copied.saturating_sub(OVERLAP)..copied;
    if copied > source.metadata()?.len() || read_range(&source, end.clone())? != read_range(&copy, end)? {
        return Ok(Step::Different);
    }
    let step = next_lines(&source, copied, size)?;
    if let Step::Appended(lines) = &step {
        copy.write_all(lines).and_then(|()| copy.sync_data())?;
    }
    Ok(step)
}

/// Returns the step that the copy `to` needs to have the first `size` bytes of `from`. Waits up to `lag` for it.
fn compare(from: &Path, size: u64, to: &Path, lag: std::time::Duration) -> io::Result<Step> {
    let (source, begun) = (no_link().open(from)?, std::time::Instant::now());
    let length = || to.symlink_metadata().map_or(0, |copy| copy.len());
    while matches!(next_lines(&source, length(), size)?, Step::Appended(_)) && begun.elapsed() < lag {
        std::thread::sleep(lag / 100);
    }
    let copy = match no_link().open(to) {
        Err(error) if error.kind() == ErrorKind::NotFound => return next_lines(&source, 0, size),
        opened => opened?,
    };
    let copied = copy.metadata()?.len();
    if copied > source.metadata()?.len() {
        return Ok(Step::Different);
    }
    for start in (0..copied).step_by(PIECE as usize) {
        let piece = start..copied.min(start + PIECE);
        if read_range(&source, piece.clone())? != read_range(&copy, piece)? {
            return Ok(Step::Different);
        }
    }
    next_lines(&source, copied, size)
}

/// If the link of the folder `source` leads to one of `files`, makes the link of `sink` lead to its copy.
fn link(source: &Path, files: &[Object], sink: &Path) -> io::Result<()> {
    let Ok(target) = fs::read_link(source.join(LINK)) else { return Ok(()) };
    // The server may know the folder under another path, so compare only the end.
    let names = files.iter().map(|file| &file.name).filter(|name| target.ends_with(name));
    let Some(name) = names.max_by_key(|name| name.len()) else { return Ok(()) };
    // Teleport's own link is absolute. Then a server runs on the destination.
    if fs::read_link(sink.join(LINK)).is_ok_and(|old| old.is_absolute() || old == Path::new(name)) {
        return Ok(());
    }
    let new = sink.join(UNFINISHED).join(uuid::Uuid::new_v4().to_string());
    std::os::unix::fs::symlink(name, &new).and_then(|()| fs::rename(new, sink.join(LINK)))
}

/// Returns the sessions whose recordings these lines announce.
pub fn announced(lines: &[u8]) -> Vec<String> {
    let session = |line: &str| {
        let event: serde_json::Value = serde_json::from_str(line).ok()?;
        event["sid"].as_str().filter(|_| event["event"] == UPLOAD).map(str::to_owned)
    };
    String::from_utf8_lossy(lines).lines().filter(|line| line.contains(UPLOAD)).filter_map(session).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upload_events_announce_a_recording() {
        let lines =
            b"{\"event\":\"session.upload\",\"sid\":\"a\"}\n{\"event\":\"exec\",\"command\":\"session.upload\",\
                      \"sid\":\"b\"}\nsession.upload\xff\n";
        assert_eq!(announced(lines), ["a"]);
    }
}
