//! Follows a backend that keeps no log (`events_off`): after a commit, driftless scans the whole table again, and
//! compares the rows with the previous scan.
//!
//! Each such scan is a "pass". Between passes, driftless remembers one digest per key, in key order, so that a pass
//! merges two sorted lists. It reads the table in pages, each in a short transaction. So a pass may mix several moments
//! of the source, but it contains everything that was committed before it began. A position is the number of a pass.
//! There is at most one pass per second, and passes take at most a tenth of the time. So this mode notices changes
//! late.
//!
//! A row may be created and deleted between two passes, so that no pass sees it. But a first copy or a repair may copy
//! that row meanwhile. So driftless adds each copied key to the digests at once, and the next pass finds the delete.
//!
//! The digests exist only in this process. After a restart, driftless cannot know which rows were deleted since its
//! checkpoint. So the position is lost, and a resync repairs the difference. The code here blocks, so it runs on the
//! tail's own thread.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Op, Position, Steps, Table};
use parking_lot::Mutex;

use crate::clock::now;
use crate::log::{LogPosition, SeenEnd};
use crate::options::Options;
use crate::page::Page;
use crate::reader::FileReader;
use crate::rows::Rows;
use crate::source::follow::Feed;
use crate::source::{SourceHandle, partition};
use crate::watch::{FileId, Signature};

/// LIMIT: the maximum number of items in a backend without a log. Each item takes about 150 bytes of memory.
const MAX_KEYS: usize = 2_000_000;
const PAGE: usize = 1 << 18;

/// The placeholder digest for a key that a first copy or a repair has read before any pass saw the key.
const UNSEEN: u64 = 0;

/// The keys of the table, each with the digest of its row. Shared with the other readers of the table.
pub(crate) type Keys = Mutex<BTreeMap<Vec<u8>, u64>>;

/// Fails if a backend without events has too many items: all of its keys are kept in memory.
///
/// # Errors
/// Config.
pub(crate) fn check_item_count(items: usize) -> Result<()> {
    if items <= MAX_KEYS {
        return Ok(());
    }
    Err(Error::config(format!(
        "cannot follow a SQLite backend without events: it holds more than {MAX_KEYS} items; remove `events_off` from \
         Teleport's configuration"
    )))
}

/// Adds the keys of `rows` to the digests, after a first copy or a repair has read these rows. Returns true if any key
/// was new: the tail must then scan the table again.
pub(crate) fn add_keys(keys: &Keys, rows: &Rows) -> bool {
    let (mut keys, mut added) = (keys.lock(), false);
    for (key, _) in rows.iter() {
        if !keys.contains_key(key) {
            keys.insert(key.to_vec(), UNSEEN);
            added = true;
        }
    }
    added
}

/// The result of the last scan (pass) of the table: a digest for each row.
#[derive(Default)]
pub(crate) struct Digests {
    pub(crate) keys: Arc<Keys>,
    pub(crate) pass: u64,
    /// The file's signature, which changes with each commit. `None` if a commit may have happened during the pass.
    pub(crate) signature: Option<Signature>,
}

impl Digests {
    /// Reads the whole table once, as pass number `pass`, and returns the digests of its rows.
    pub(crate) fn take(reader: &FileReader, pass: u64) -> Result<Self> {
        let mut digests = Self { pass, ..Self::default() };
        let before = reader.signature()?;
        let mut after = None;
        while let Some(rows) = read(reader, &mut after)? {
            digests.keys.lock().extend(rows.iter().map(|(key, body)| (key.to_vec(), digest(body))));
            digests.check()?;
        }
        digests.signature = (reader.signature()? == before && before.is_settled()).then_some(before);
        Ok(digests)
    }

    fn check(&self) -> Result<()> {
        check_item_count(self.keys.lock().len())
    }

    /// Compares the rows of a page with the digests, updates the digests, and returns the differences as changes. The
    /// page covers the keys after `from`, up to its last row. If it is the `last` page, it covers all keys after
    /// `from`.
    fn merge(&self, rows: &Rows, from: Option<&[u8]>, last: bool) -> Vec<Change> {
        let (mut keys, mut found, mut previous) = (self.keys.lock(), Vec::new(), from);
        for (key, body) in rows.iter() {
            found.extend(remove_between(&mut keys, previous, Some(key)));
            let digest = digest(body);
            if keys.insert(key.to_vec(), digest) != Some(digest) {
                found.push((Op::Put, key.to_vec(), body.to_vec()));
            }
            previous = Some(key);
        }
        if last {
            found.extend(remove_between(&mut keys, previous, None));
        }
        found
    }
}

/// An operation with its key and its body.
type Change = (Op, Vec<u8>, Vec<u8>);

/// Removes the keys between `from` and `to` (both exclusive) from `keys`, and returns a delete for each.
fn remove_between(keys: &mut BTreeMap<Vec<u8>, u64>, from: Option<&[u8]>, to: Option<&[u8]>) -> Vec<Change> {
    let from = from.map_or(Bound::Unbounded, Bound::Excluded);
    let to = to.map_or(Bound::Unbounded, Bound::Excluded);
    let gone: Vec<Vec<u8>> = keys.range::<[u8], _>((from, to)).map(|(key, _)| key.clone()).collect();
    for key in &gone {
        keys.remove(key);
    }
    gone.into_iter().map(|key| (Op::Delete, key, Vec::new())).collect()
}

/// Reads the page after the key `after`, and sets `after` to the last key of the page. Returns `None` after the last
/// page.
fn read(reader: &FileReader, after: &mut Option<Option<Vec<u8>>>) -> Result<Option<Rows>> {
    // `None`: the pass has not begun. `Some(None)`: it has read the last page.
    let from = match after {
        Some(None) => return Ok(None),
        Some(Some(key)) => Some(key.clone()),
        None => None,
    };
    let page = Page::starting_after(from);
    let (rows, ended) = reader.read("compare table kv", |view| page.read(view, PAGE))?;
    *after = Some(if ended { None } else { rows.iter().last().map(|(key, _)| key.to_vec()) });
    Ok(Some(rows))
}

fn digest(body: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    hasher.finish().max(UNSEEN + 1)
}

/// A pass over the table that is under way.
struct Pass {
    before: Signature,
    begun: Instant,
    after: Option<Option<Vec<u8>>>,
}

/// Follows the table for one tail of a backend without a log.
pub(crate) struct Differ {
    reader: FileReader,
    shared: SourceHandle,
    table: Arc<Table>,
    fill: usize,
    every: Duration,
    file: FileId,
    generation: u64,
    digests: Digests,
    boundary: Position,
    since_point: u64,
    pass: Option<Pass>,
    rest_until: Instant,
    pending: VecDeque<Change>,
    /// The shortest pause between two passes.
    min_pause: Duration,
}

impl Differ {
    pub(crate) fn new(
        options: &Options,
        shared: SourceHandle,
        file: FileId,
        generation: u64,
        cursor: LogPosition,
        digests: Digests,
        fill: usize,
    ) -> Self {
        Self {
            reader: FileReader::new(&options.file(), options.busy_timeout, false),
            shared,
            table: Arc::default(),
            fill,
            every: options.watch_every,
            min_pause: options.timing.periods.rescan,
            file,
            generation,
            digests,
            boundary: Position::at(cursor.text()),
            since_point: 0,
            pass: None,
            rest_until: Instant::now(),
            pending: VecDeque::new(),
        }
    }

    /// Begins a pass if the table may have changed since the last one. Returns false if there is nothing to do now.
    fn begin(&mut self) -> Result<bool> {
        if self.pass.is_some() {
            return Ok(true);
        }
        let before = self.reader.signature()?;
        if before.file != self.file {
            return Err(self.shared.position_lost("the file was replaced while driftless followed it"));
        }
        let digests = &self.digests;
        let mut state = self.shared.lock();
        if digests.signature.as_ref() == Some(&before) && state.requested <= digests.pass && !state.needs_pass {
            return Ok(false);
        }
        if Instant::now() < self.rest_until {
            return Ok(false);
        }
        state.started = digests.pass + 1;
        state.settled = None;
        state.needs_pass = false;
        // A call of `snapshot_position` may have stored other digests under the same pass number. Drop them, so that no
        // later tail uses them.
        state.digests = None;
        self.pass = Some(Pass { before, begun: Instant::now(), after: None });
        Ok(true)
    }

    /// Ends the pass, and marks its position in `batch`. `after`: the file's signature after the last page.
    fn end(&mut self, batch: &mut Batch, after: Signature) {
        let Some(pass) = self.pass.take() else { return };
        let digests = &mut self.digests;
        digests.pass += 1;
        digests.signature = (after == pass.before && after.is_settled()).then_some(after);
        let spent = pass.begun.elapsed();
        self.rest_until = Instant::now() + self.min_pause.max(spent * 10);
        let seen = SeenEnd { at: now(), counter: pass.before.counter(), first: None };
        self.boundary = Position::at(LogPosition { id: digests.pass, seen: Some(seen), ..LogPosition::BEFORE }.text());
        self.since_point = 0;
        batch.resume_at(self.boundary.clone());
        self.shared.lock().settled = digests.signature.clone().map(|signature| (signature, digests.pass));
    }
}

impl Feed for Differ {
    /// Reads one page of the pass, and moves its changes into `batch`.
    fn step(&mut self, batch: &mut Batch) -> Result<bool> {
        if self.pending.is_empty() && !self.begin()? {
            return Ok(false);
        }
        if self.pending.is_empty()
            && let Some(pass) = &mut self.pass
        {
            let from = pass.after.clone().flatten();
            if let Some(rows) = read(&self.reader, &mut pass.after)? {
                let last = pass.after == Some(None);
                self.pending.extend(self.digests.merge(&rows, from.as_deref(), last));
                self.digests.check()?;
            }
        }
        let ended = self.pass.as_ref().is_some_and(|pass| pass.after == Some(None));
        if self.pending.is_empty() && !ended {
            return Ok(false);
        }
        // Do everything that can fail before `batch.begin`, because a retry uses the same batch.
        let after = if ended { Some(self.reader.signature()?) } else { None };
        batch.begin(&partition(self.file, self.generation), self.boundary.plus(self.since_point), Steps::Ordinal);
        let table = batch.table(&self.table);
        while batch.bytes() < self.fill
            && let Some((op, key, body)) = self.pending.pop_front()
        {
            batch.push(op, false, table, &key, &body, 0);
        }
        self.since_point += batch.len() as u64;
        if let Some(after) = after.filter(|_| self.pending.is_empty()) {
            self.end(batch, after);
        }
        Ok(true)
    }

    fn pause(&self, failed: bool) -> Duration {
        // Within a pass, read the next page at once.
        if failed || self.pass.is_none() { self.every } else { Duration::ZERO }
    }
}

impl Drop for Differ {
    fn drop(&mut self) {
        // Between two passes, the digests are exactly those of the last mark. So a tail that starts at that mark can
        // use them.
        if self.pass.is_none() && self.pending.is_empty() {
            self.shared.lock().digests = Some(std::mem::take(&mut self.digests));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    fn rows(map: &Map, from: Option<&[u8]>, count: usize) -> (Rows, bool) {
        let mut rows = Rows::default();
        let behind = (from.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut all = map.range::<[u8], _>(behind);
        for (key, body) in all.by_ref().take(count) {
            rows.add_raw(key, body);
        }
        (rows, all.next().is_none())
    }

    /// Makes a pass over `new` in pages and applies the changes to a copy; returns their number.
    fn pass(digests: &Digests, new: &Map, page: usize, copy: &mut Map) -> usize {
        let (mut from, mut changes) = (None::<Vec<u8>>, 0);
        loop {
            let (rows, last) = rows(new, from.as_deref(), page);
            for (op, key, body) in digests.merge(&rows, from.as_deref(), last) {
                changes += 1;
                match op {
                    Op::Put => drop(copy.insert(key, body)),
                    _ => drop(copy.remove(&key)),
                }
            }
            from = rows.iter().last().map(|(key, _)| key.to_vec());
            if last {
                return changes;
            }
        }
    }

    fn digests(of: &Map) -> Digests {
        let keys = of.iter().map(|(key, body)| (key.clone(), digest(body))).collect();
        Digests { keys: Arc::new(Mutex::new(keys)), ..Digests::default() }
    }

    fn any_map() -> impl Strategy<Value = Map> {
        let (key, body) = (proptest::collection::vec(0u8..4, 0..3), proptest::collection::vec(0u8..3, 1..2));
        proptest::collection::btree_map(key, body, 0..20)
    }

    proptest! {
        /// If another reader copies a row that was created after one pass and is gone before the next, the next pass
        /// removes it from the copy.
        #[test]
        fn row_copied_by_another_reader_is_removed_when_gone(
            old in any_map(),
            read in any_map(),
            new in any_map(),
            page in 1usize..7,
        ) {
            let digests = digests(&old);
            // Only new rows matter here. The next pass finds a changed row anyway, because its body holds the time of
            // the change.
            let created: Map = read.into_iter().filter(|(key, _)| !old.contains_key(key)).collect();
            let mut copy = old;
            copy.extend(created.clone());
            prop_assert_eq!(add_keys(&digests.keys, &rows(&created, None, usize::MAX).0), !created.is_empty());
            pass(&digests, &new, page, &mut copy);
            prop_assert_eq!(&copy, &new);
            prop_assert_eq!(pass(&digests, &new, page, &mut copy), 0, "the next pass finds nothing new");
        }

        /// However the table is cut into pages, the changes of a pass turn the old state into the new one.
        #[test]
        fn a_pass_finds_exactly_the_difference(
            old in any_map(),
            new in any_map(),
            page in 1usize..7,
        ) {
            let mut state = old.clone();
            let changes = pass(&digests(&old), &new, page, &mut state);
            prop_assert_eq!(&state, &new);
            let same = old.iter().filter(|(key, body)| new.get(*key) == Some(body)).count();
            let touched = old.keys().chain(new.keys()).collect::<std::collections::BTreeSet<_>>().len() - same;
            prop_assert_eq!(changes, touched);
        }
    }
}
