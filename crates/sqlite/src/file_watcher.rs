//! Notices that a database changed, without taking a lock.
//!
//! A reader's lock can make a writer wait, so a check for changes must take no lock. The check reads a few bytes of the
//! files directly. In the rollback modes, it reads the file change counter in the database header. In WAL mode, it
//! reads the header of the wal-index in `-shm`, which each commit rewrites
//! (<https://www.sqlite.org/fileformat2.html>, §1.3.7 and §4).
//!
//! **Descriptors are never closed while the file exists.** POSIX drops *all* locks that a process holds on a file when
//! *any* descriptor of that file is closed. So closing ours would take SQLite's locks away under a running transaction.
//! The whole process shares one descriptor per file, and keeps it until the file is deleted.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{
    File, Metadata, {self},
};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

/// Identifies a file by its inode and its creation time, whatever its path is. Device numbers change with a reboot, so
/// they are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FileId {
    inode: u64,
    created: u128,
}

impl FileId {
    fn of(meta: &Metadata) -> Self {
        let since = meta
            .created()
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        Self {
            inode: meta.ino(),
            created: since.map_or(0, |since| since.as_nanos()),
        }
    }
}

/// Returns the identity of the file at `path`; `None` if there is no file.
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|meta| FileId::of(&meta))
}

impl std::fmt::Display for FileId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}-{:x}", self.inode, self.created)
    }
}

const TICK: Duration = Duration::from_millis(30);

/// The parts of a database file that a commit changes. If a signature [is settled](FileSignature::is_settled) and a later
/// signature equals it, nothing was committed in between.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FileSignature {
    pub file: FileId,
    header: [u8; 100],
    index: Option<(u64, [u8; 96])>,
    /// Size and modification time of a file in WAL mode that has no wal-index. If a process opens the file, commits and
    /// closes it, the header may stay the same. Then only the size and the time reveal the commit.
    size_and_mtime: Option<(u64, SystemTime)>,
}

impl FileSignature {
    pub(crate) fn is_wal(&self) -> bool {
        self.header[18] == 2 || self.header[19] == 2
    }

    /// Returns the file change counter. It grows with each commit in the rollback modes. In any mode, only a restore
    /// lowers it.
    pub(crate) fn counter(&self) -> u32 {
        let bytes = self
            .header
            .get(24..28)
            .and_then(|bytes| bytes.try_into().ok());
        u32::from_be_bytes(bytes.expect("a header has a hundred bytes"))
    }

    /// Returns the schema cookie, which changes whenever the schema does. Returns `None` in WAL mode, because the
    /// current cookie may still be in the write-ahead log.
    pub(crate) fn schema(&self) -> Option<[u8; 4]> {
        if self.is_wal() {
            None
        } else {
            self.header
                .get(40..44)
                .and_then(|bytes| bytes.try_into().ok())
        }
    }

    /// Returns whether a later commit is sure to change the signature. File times move in steps of some milliseconds.
    /// So if the file was written a moment ago, another write may leave the same time.
    pub(crate) fn is_settled(&self) -> bool {
        // LIMIT: kernels count file times in ticks of 10 ms or less.
        self.size_and_mtime.is_none_or(|(_, written)| {
            written
                .elapsed()
                .map_or_else(|ahead| ahead.duration() > TICK, |ago| ago > TICK)
        })
    }

    /// Returns whether the file is a SQLite database. An empty file counts as one.
    pub(crate) fn is_database(&self) -> bool {
        self.header.starts_with(b"SQLite format 3\0") || self.header == [0; 100]
    }
}

pub(crate) struct FileChangeWatcher {
    path: PathBuf,
    index_path: PathBuf,
    file: Option<(InodeId, Arc<File>)>,
    index: Option<(InodeId, Arc<File>)>,
}

impl FileChangeWatcher {
    /// Creates a watch of the database file at `path`, which need not exist yet.
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            index_path: beside(path, "-shm"),
            file: None,
            index: None,
        }
    }

    /// Reads the file's current signature. Takes two system calls in rollback modes and four in WAL mode, but no lock.
    pub(crate) fn signature(&mut self) -> io::Result<FileSignature> {
        let meta = fs::metadata(&self.path)?;
        let file = cached_descriptor(&mut self.file, &self.path, &meta)?;
        let mut header = [0; 100];
        fill(file, &mut header)?;
        let mut signature = FileSignature {
            file: FileId::of(&meta),
            header,
            index: None,
            size_and_mtime: None,
        };
        if signature.is_wal() {
            // The last connection removes the index when it closes, so either of these two steps may miss it.
            let opened = fs::metadata(&self.index_path).and_then(|meta| {
                Ok((
                    meta.ino(),
                    cached_descriptor(&mut self.index, &self.index_path, &meta)?,
                ))
            });
            match opened {
                Ok((inode, file)) => {
                    let mut index = [0; 96];
                    fill(file, &mut index)?;
                    signature.index = Some((inode, index));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.index = None;
                    signature.size_and_mtime = Some((meta.len(), meta.modified()?));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(signature)
    }
}

/// Returns the path of the database with `suffix` appended, such as `sqlite.db-wal`.
pub(crate) fn beside(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// The device and inode number of a file.
type InodeId = (u64, u64);

static FILES: LazyLock<Mutex<HashMap<InodeId, Arc<File>>>> = LazyLock::new(Mutex::default);

/// Returns this process's shared descriptor of the file at `path`, and caches it in `slot`. `meta`: the file's current
/// metadata, which shows whether the cached descriptor is stale.
fn cached_descriptor<'a>(
    slot: &'a mut Option<(InodeId, Arc<File>)>,
    path: &Path,
    meta: &Metadata,
) -> io::Result<&'a File> {
    let key = (meta.dev(), meta.ino());
    let kept = match slot.take().filter(|(kept, _)| *kept == key) {
        Some(kept) => kept,
        None => descriptor(path, key)?,
    };
    let (_, file) = slot.insert(kept);
    Ok(file)
}

fn descriptor(path: &Path, key: InodeId) -> io::Result<(InodeId, Arc<File>)> {
    let mut files = FILES.lock();
    if let Some(file) = files.get(&key) {
        return Ok((key, Arc::clone(file)));
    }
    // Locks on a deleted file protect nothing, so its descriptor may be closed.
    files.retain(|_, file| {
        Arc::strong_count(file) > 1 || file.metadata().map_or(true, |meta| meta.nlink() > 0)
    });
    let file = Arc::new(File::open(path)?);
    let meta = file.metadata()?;
    let key = (meta.dev(), meta.ino());
    match files.entry(key) {
        Entry::Vacant(entry) => Ok((key, Arc::clone(entry.insert(file)))),
        Entry::Occupied(entry) => {
            // The file at the path was replaced in the meantime, so this is a second descriptor of a file that we hold
            // already. It must stay open.
            std::mem::forget(file);
            Ok((key, Arc::clone(entry.get())))
        }
    }
}

/// Fills `bytes` from the beginning of a file. If the file is shorter, the other bytes stay zero.
fn fill(file: &File, bytes: &mut [u8]) -> io::Result<()> {
    let mut done = 0;
    while let Some(rest) = bytes.get_mut(done..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wal_index_may_vanish_at_any_moment() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sqlite.db");
        fs::write(&path, [2; 100]).unwrap();
        let index = beside(&path, "-shm");
        // The last connection to close removes the index.
        let writer = std::thread::spawn(move || {
            (0..5_000).try_for_each(|_| File::create(&index).and_then(|_| fs::remove_file(&index)))
        });
        while !writer.is_finished() {
            FileChangeWatcher::new(&path).signature().unwrap();
        }
        writer.join().unwrap().unwrap();
    }
}
