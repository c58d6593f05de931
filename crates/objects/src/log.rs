//! Copies Teleport's audit log files from folder to folder. Each server appends one line of JSON for each event to the
//! file of the day, and the symbolic link `events.log` leads to the newest file.
//!
//! Invariant: driftless only appends to a copy, and only if the copy's last bytes equal the source's bytes at the same
//! offset. If they differ, the file has *forked*: a promoted server has written to the copy, or the source was
//! rewritten. Each side then has events that the other lacks, so driftless keeps the copy and begins a second copy,
//! `<name>.fork-1`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::Result;
use driftless_core::model::Event;
use futures_util::TryStreamExt as _;
use rustix::fs::OFlags;

use crate::entry::Entry;
use crate::folder::{Folder, read_range};
use crate::layout::LINK;
use crate::pass::Tally;
use crate::store::{Object, Objects as _};

/// LIMIT: bytes that are read at a time. A longer line is copied in pieces.
const CHUNK: u64 = 1 << 20;
/// How many bytes at the end of a copy must equal the source. That covers several events, each with a unique id.
const OVERLAP: u64 = 4 << 10;
/// LIMIT: how many copies one log file may have. If all of them have forked, a pass reports the file as different.
const MAX_FORKS: usize = 10;
/// LIMIT: after this time a pass checks a copy again, even if the source's file is unchanged.
const RECHECK_AFTER: Duration = Duration::from_secs(30);

/// How the copy of a file compares with the source's file.
enum Step {
    /// The copy lacks these lines.
    Append(Vec<u8>),
    /// The copy has every complete line.
    Equal,
    /// The copy's bytes differ from the source's.
    Forked,
}

/// The log files of both sides.
pub struct Logs {
    source: Folder,
    sink: Folder,
    /// The files whose copies are up to date, by name. Each value holds the source file's [`Object::tag`] at the last
    /// check, and the copy's fork number: `N` for `.fork-N`, 0 for the first copy.
    equal: HashMap<String, (String, usize)>,
    /// When `equal` was last emptied.
    emptied: Instant,
}

/// Returns the name of a copy of `file`. Teleport ignores names that end in `.fork-N`, so it shows no event twice.
fn copy_name(file: &Object, fork: usize) -> String {
    if fork == 0 { file.name.clone() } else { format!("{}.fork-{fork}", file.name) }
}

impl Logs {
    /// Creates the copier for the log files in `source`.
    pub fn new(source: Folder, sink: Folder) -> Self {
        Self { source, sink, equal: HashMap::new(), emptied: Instant::now() }
    }

    /// Lists the source's files, and counts each in `tally`. Returns only the files that driftless can copy.
    async fn files(&self, tally: &mut Tally) -> Result<Vec<Object>> {
        let mut files: Vec<Object> = self.source.list("", "").try_collect().await?;
        files.retain(|file| tally.needs_copy(file, None));
        Ok(files)
    }

    async fn open(&self, file: &Object) -> Result<Arc<File>> {
        self.source.blocking("read", &file.name, |source, name| source.open(name).map(Arc::new)).await
    }

    /// Appends all new whole lines to the copies, and passes those lines to `appended`.
    ///
    /// # Errors
    /// If a file cannot be read or written. The pass still copies all other files.
    pub async fn pass(&mut self, tally: &mut Tally, appended: &(dyn Fn(&[u8]) + Sync)) -> Result<()> {
        self.sink.blocking("write to", "", |sink, _| sink.require_made()).await?;
        if self.emptied.elapsed() > RECHECK_AFTER {
            (self.equal, self.emptied) = (HashMap::new(), Instant::now());
        }
        let (files, mut first) = (self.files(tally).await?, Ok(()));
        for file in &files {
            if self.equal.get(&file.name).is_none_or(|(tag, _)| *tag != file.tag) {
                first = first.and(self.follow(file, tally, appended).await);
            }
            if self.equal.get(&file.name).is_some_and(|(_, fork)| *fork > 0) {
                tally.rewritten.add(file);
            }
        }
        let source = self.source.root.clone();
        first.and(self.sink.blocking("create", LINK, move |sink, _| link(&source, &files, sink)).await)
    }

    async fn follow(&mut self, file: &Object, tally: &mut Tally, appended: &(dyn Fn(&[u8]) + Sync)) -> Result<()> {
        let (source, mut fork, mut has_grown) = (self.open(file).await?, 0, false);
        while fork < MAX_FORKS {
            let (source, size, name) = (Arc::clone(&source), file.size, copy_name(file, fork));
            match self.sink.blocking("append to", &name, move |sink, to| append(&source, size, sink, to)).await? {
                Step::Append(lines) => {
                    appended(&lines);
                    has_grown = true;
                }
                Step::Forked => fork += 1,
                Step::Equal => {
                    self.equal.insert(file.name.clone(), (file.tag.clone(), fork));
                    if has_grown {
                        tally.missing.add(file);
                    }
                    return Ok(());
                }
            }
        }
        tally.different.add(file);
        Ok(())
    }

    /// Compares all bytes of all files. Waits up to `lag` for the newest lines of each file.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub async fn compare(&self, lag: Duration, tally: &mut Tally) -> Result<()> {
        for file in self.files(tally).await? {
            let (source, begun, mut fork) = (self.open(&file).await?, Instant::now(), 0);
            loop {
                let (source, size, name) = (Arc::clone(&source), file.size, copy_name(&file, fork));
                match self.sink.blocking("read", &name, move |sink, to| compare(&source, size, sink, to)).await? {
                    Step::Forked => fork += 1,
                    Step::Append(_) if begun.elapsed() < lag => tokio::time::sleep(lag / 20).await,
                    Step::Append(_) if fork == 0 => break tally.missing.add(&file),
                    Step::Append(_) => break tally.different.add(&file),
                    Step::Equal if fork == 0 => break,
                    Step::Equal => break tally.rewritten.add(&file),
                }
            }
        }
        Ok(())
    }
}

/// Returns the next whole lines of `source` after the first `copied` bytes, up to byte `size`.
fn next_lines(source: &File, copied: u64, size: u64) -> io::Result<Step> {
    let mut lines = read_range(source, copied..size.clamp(copied, copied + CHUNK))?;
    match lines.iter().rposition(|byte| *byte == b'\n') {
        Some(last) => lines.truncate(last + 1),
        None if (lines.len() as u64) < CHUNK => return Ok(Step::Equal),
        None => {}
    }
    Ok(Step::Append(lines))
}

/// Returns whether `copy` has forked, or else which lines it lacks. Compares only the last `overlap` shared bytes.
fn next_step(source: &File, size: u64, copy: &File, overlap: u64) -> io::Result<Step> {
    let copied = copy.metadata()?.len();
    let end = copied.min(source.metadata()?.len());
    for start in (end.saturating_sub(overlap)..end).step_by(CHUNK as usize) {
        let piece = start..end.min(start + CHUNK);
        if read_range(source, piece.clone())? != read_range(copy, piece)? {
            return Ok(Step::Forked);
        }
    }
    next_lines(source, copied, size)
}

/// Appends the next lines of `source` to its copy `to`.
fn append(source: &File, size: u64, sink: &Folder, to: &str) -> io::Result<Step> {
    let mut copy = Entry::make(&sink.root, to)?.open(OFlags::RDWR | OFlags::APPEND | OFlags::CREATE)?;
    // A second process with the same destination would append the same lines.
    copy.try_lock().map_err(|_| io::Error::other("another process writes to this file"))?;
    let step = next_step(source, size, &copy, OVERLAP)?;
    if let Step::Append(lines) = &step {
        copy.write_all(lines).and_then(|()| copy.sync_data())?;
    }
    Ok(step)
}

/// Compares all bytes of the copy `to` with `source`.
fn compare(source: &File, size: u64, sink: &Folder, to: &str) -> io::Result<Step> {
    match sink.open(to) {
        Err(error) if error.kind() == ErrorKind::NotFound => next_lines(source, 0, size),
        copy => next_step(source, size, &copy?, u64::MAX),
    }
}

/// If `events.log` in `source` points to one of `files`, points `events.log` in `sink` to that file's copy.
fn link(source: &Path, files: &[Object], sink: &Folder) -> io::Result<()> {
    let Ok(target) = fs::read_link(source.join(LINK)) else { return Ok(()) };
    // The Teleport server may see the folder under another path, so compare only the end of the link's target.
    let names = files.iter().map(|file| &file.name).filter(|name| target.ends_with(name));
    let Some(name) = names.max_by_key(|name| name.len()) else { return Ok(()) };
    // Keep an absolute link: Teleport has created it, so a server runs on the destination.
    if fs::read_link(sink.root.join(LINK)).is_ok_and(|old| old.is_absolute() || old == Path::new(name)) {
        return Ok(());
    }
    sink.unfinished(&uuid::Uuid::new_v4().to_string())?.link(name, &Entry::find(&sink.root, LINK)?)
}

/// Returns the session id of each upload event in `lines`.
pub fn announced(lines: &[u8]) -> Vec<String> {
    let session = |line: &str| {
        let event: serde_json::Value = serde_json::from_str(line).ok()?;
        event["sid"].as_str().filter(|_| event["event"] == Event::UPLOAD).map(str::to_owned)
    };
    String::from_utf8_lossy(lines).lines().filter(|line| line.contains(Event::UPLOAD)).filter_map(session).collect()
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
