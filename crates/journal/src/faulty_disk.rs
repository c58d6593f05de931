//! An in-memory disk for tests, which can become full, fail, block and lose power. Compiled for tests and fuzzing only.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use crate::journal_disk::{JournalDisk, JournalDiskFile};

/// What a file holds now, and what a power loss leaves of it.
#[derive(Clone, Default)]
struct SimulatedFileContent {
    now: Vec<u8>,
    durable: Vec<u8>,
    /// The bytes that the next fsync writes. As in real kernels, even a failed fsync empties this range.
    dirty: Range<usize>,
}

impl SimulatedFileContent {
    fn new(bytes: Vec<u8>) -> Self {
        Self {
            now: bytes.clone(),
            durable: bytes,
            dirty: 0..0,
        }
    }
}

#[derive(Default)]
struct SimulatedDiskState {
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    files: Vec<SimulatedFileContent>,
    /// Bytes that still fit; `None` for any number.
    room: Option<usize>,
    /// How many more fsyncs succeed; all later ones fail. With `None`, all succeed. After a failed fsync, a power loss
    /// may destroy the unsynced data.
    failing: Option<usize>,
    /// Whether writes fail, although there is room.
    broken_writes: bool,
    /// Whether each fsync blocks.
    held: bool,
    /// A file that is removed just after the next listing of names.
    vanishing: Option<String>,
    /// How long each read takes.
    slow: Duration,
    waiting: usize,
    syncs: usize,
    /// All operations in order, such as `sync 000…1.segment` and `remove …`.
    log: Vec<String>,
}

impl SimulatedDiskState {
    /// Removes the name of a file, and frees the file's space.
    fn drop_name(&mut self, name: &str) -> Option<usize> {
        let file = self.names.remove(name)?;
        self.room = self.room.map(|room| room + self.files[file].now.len());
        Some(file)
    }
}

#[derive(Clone, Default)]
pub(crate) struct FaultyDisk(Arc<(Mutex<SimulatedDiskState>, Condvar)>);

struct FaultyFile {
    disk: FaultyDisk,
    name: String,
    file: usize,
}

impl FaultyDisk {
    fn state(&self) -> MutexGuard<'_, SimulatedDiskState> {
        self.0
            .0
            .lock()
            .expect("no thread may panic under this lock")
    }

    /// Sets how many more bytes fit; `None` for any number.
    pub(crate) fn room(&self, room: Option<usize>) {
        self.state().room = room;
    }

    /// Sets whether each fsync fails.
    pub(crate) fn fail(&self, failing: bool) {
        self.state().failing = failing.then_some(0);
    }

    /// Lets `count` more fsyncs succeed; later ones fail.
    pub(crate) fn fail_after(&self, count: usize) {
        self.state().failing = Some(count);
    }

    /// Sets whether each write fails, although there is room.
    pub(crate) fn break_writes(&self, broken: bool) {
        self.state().broken_writes = broken;
    }

    /// Sets whether each fsync blocks.
    pub(crate) fn hold(&self, held: bool) {
        self.state().held = held;
        self.0.1.notify_all();
    }

    /// Removes the file `name` just after the next listing of names.
    pub(crate) fn vanish(&self, name: String) {
        self.state().vanishing = Some(name);
    }

    /// Sets how long each read takes.
    pub(crate) fn slow(&self, each: Duration) {
        self.state().slow = each;
    }

    /// Waits until an fsync is blocked.
    pub(crate) fn wait_for_sync(&self) {
        let state = self.state();
        drop(
            self.0
                .1
                .wait_while(state, |state| state.waiting == 0)
                .expect("no thread may panic under this lock"),
        );
    }

    pub(crate) fn syncs(&self) -> usize {
        self.state().syncs
    }

    /// Returns the operations since the last call.
    pub(crate) fn log(&self) -> Vec<String> {
        std::mem::take(&mut self.state().log)
    }

    pub(crate) fn bytes(&self, name: &str) -> Vec<u8> {
        let state = self.state();
        state.files[state.names[name]].now.clone()
    }

    /// Replaces the bytes of a file.
    pub(crate) fn put(&self, name: &str, bytes: Vec<u8>) {
        let mut state = self.state();
        state.files.push(SimulatedFileContent::new(bytes));
        let file = state.files.len() - 1;
        state.names.insert(name.to_owned(), file);
        state.durable_names.insert(name.to_owned(), file);
    }

    /// Returns a new disk with a copy of all files.
    pub(crate) fn copy(&self) -> Self {
        let copy = Self::default();
        let names: Vec<String> = self.state().names.keys().cloned().collect();
        for name in names {
            copy.put(&name, self.bytes(&name));
        }
        copy
    }

    /// Simulates a power loss. Each unsynced creation, renaming or removal of a file may be undone. A file keeps all of
    /// its unsynced data, none of it, or some pieces of 16 bytes. `dice` makes these random choices.
    pub(crate) fn power_loss(&self, mut dice: impl FnMut(usize) -> usize) {
        let mut state = self.state();
        let state = &mut *state;
        let all: Vec<String> = state
            .names
            .keys()
            .chain(state.durable_names.keys())
            .cloned()
            .collect();
        for name in all {
            if dice(2) == 0 {
                match state.durable_names.get(&name) {
                    Some(file) => state.names.insert(name, *file),
                    None => state.names.remove(&name),
                };
            }
        }
        for file in &mut state.files {
            let short = file.now.len().min(file.durable.len());
            let long = file.now.len().max(file.durable.len());
            let mut left = file.durable.clone();
            left.resize(short + dice(long - short + 1), 0);
            for at in (0..left.len()).step_by(16) {
                let end = (at + 16).min(left.len()).min(file.now.len());
                if at < end && left[at..end] != file.now[at..end] && dice(2) == 1 {
                    left[at..end].copy_from_slice(&file.now[at..end]);
                }
            }
            *file = SimulatedFileContent::new(left);
        }
        state.durable_names = state.names.clone();
    }
}

impl JournalDisk for FaultyDisk {
    fn names(&self) -> io::Result<Vec<String>> {
        let mut state = self.state();
        let names = state.names.keys().cloned().collect();
        if let Some(name) = state.vanishing.take() {
            state.drop_name(&name);
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        let mut state = self.state();
        state.drop_name(name);
        state.files.push(SimulatedFileContent::default());
        let file = state.files.len() - 1;
        state.names.insert(name.to_owned(), file);
        Ok(Box::new(FaultyFile {
            disk: self.clone(),
            name: name.to_owned(),
            file,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        let file = self
            .state()
            .names
            .get(name)
            .copied()
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(FaultyFile {
            disk: self.clone(),
            name: name.to_owned(),
            file,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        let file = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.drop_name(to);
        state.names.insert(to.to_owned(), file);
        state.log.push(format!("rename {to}"));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.drop_name(name).ok_or(io::ErrorKind::NotFound)?;
        state.log.push(format!("remove {name}"));
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.state();
        state.log.push("sync names".to_owned());
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn free(&self) -> Option<u64> {
        self.state().room.map(|room| room as u64)
    }
}

impl JournalDiskFile for FaultyFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.state().files[self.file].now.len() as u64)
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let slow = self.disk.state().slow;
        std::thread::sleep(slow);
        let state = self.disk.state();
        let rest = state.files[self.file].now.get(at as usize..).unwrap_or(&[]);
        let count = rest.len().min(into.len());
        into[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.state();
        let state = &mut *state;
        if state.broken_writes {
            return Err(io::Error::other("the disk does not answer"));
        }
        let SimulatedFileContent { now, dirty, .. } = &mut state.files[self.file];
        let at = at as usize;
        let end = at + bytes.len();
        let grows = end.saturating_sub(now.len());
        let fits = bytes.len() - grows.saturating_sub(state.room.unwrap_or(usize::MAX));
        state.room = state.room.map(|room| room.saturating_sub(grows));
        if now.len() < at + fits {
            now.resize(at + fits, 0);
        }
        now[at..at + fits].copy_from_slice(&bytes[..fits]);
        *dirty = if dirty.start == dirty.end {
            at..at + fits
        } else {
            dirty.start.min(at)..dirty.end.max(at + fits)
        };
        if fits < bytes.len() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn cut(&mut self, length: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        let state = &mut *state;
        let now = &mut state.files[self.file].now;
        state.room = state
            .room
            .map(|room| room + now.len().saturating_sub(length as usize));
        now.truncate(length as usize);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.syncs += 1;
        state.waiting += 1;
        self.disk.0.1.notify_all();
        let mut state = self
            .disk
            .0
            .1
            .wait_while(state, |state| state.held)
            .expect("no thread may panic under this lock");
        state.waiting -= 1;
        state.log.push(format!("sync {}", self.name));
        let fails = state.failing == Some(0);
        state.failing = state.failing.map(|left| left.saturating_sub(1));
        let SimulatedFileContent {
            now,
            durable,
            dirty,
        } = &mut state.files[self.file];
        let dirty = std::mem::take(dirty);
        if fails {
            return Err(io::Error::other("the disk does not answer"));
        }
        durable.resize(now.len(), 0);
        let dirty = dirty.start.min(now.len())..dirty.end.min(now.len());
        durable[dirty.clone()].copy_from_slice(&now[dirty]);
        Ok(())
    }
}
