//! The file system operations that the journal needs. Tests replace the disk with one in memory.
//!
//! [`LocalJournalDisk`] is a folder on a real disk, with mode 0700 and files with mode 0600. A lock keeps a second
//! writer out. A folder that other users can access is refused. The code relies only on what POSIX promises: a file's
//! bytes are durable after `sync`, its name after `sync_names`.
//!
//! For segments, the disk is full once only its [reserve](disk_reserve) is left.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_core::disk_reserve::{self, DiskSpace, DiskUse};
use driftless_core::error::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::header_format::segment_first;

/// LIMIT: a large write goes to the kernel in pieces of this many bytes. The disk can start on a piece while the next
/// one is copied.
const STEP: usize = 1 << 20;

/// The folder that holds a journal's files.
pub trait JournalDisk: Send + Sync {
    /// Returns the names of all files.
    fn names(&self) -> io::Result<Vec<String>>;
    /// Creates the empty file `name`. Replaces an existing file of that name.
    fn create(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>>;
    /// Opens the file `name` to read, overwrite or truncate it. A folder from [`LocalJournalDisk::at`] allows only reading.
    fn open(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>>;
    /// Renames the file `from` to `to`. Replaces an existing file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes the file `name`.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the folder, so that the creation, renaming and removal of files are durable.
    fn sync_names(&self) -> io::Result<()>;
    /// Returns how many more bytes of segments fit on the disk, if that is known.
    fn free(&self) -> Option<u64> {
        None
    }
    /// Lets another writer in. From then on, this value only reads.
    fn release(&self) {}
}

/// An open file of a [`JournalDisk`].
pub trait JournalDiskFile: Send {
    /// Returns the length of the file in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Reads from the offset `at` into the buffer `into`, and fills the buffer unless the file ends. Returns how many
    /// bytes it read.
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at the offset `at`. After an error, the file may hold any part of them.
    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates the file to `length` bytes.
    fn cut(&mut self, length: u64) -> io::Result<()>;
    /// Makes the file's bytes and length durable, unless its folder is temporary.
    fn sync(&mut self) -> io::Result<()>;
}

/// A folder on a real disk.
#[derive(Clone, Debug)]
pub struct LocalJournalDisk {
    path: PathBuf,
    /// Empty once it was released.
    lock: Option<Arc<Mutex<Option<File>>>>,
    is_durable: bool,
}

impl LocalJournalDisk {
    /// Returns the folder at `path`, for reading only.
    pub fn at(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            lock: None,
            is_durable: true,
        }
    }

    fn refuse_if_released(&self) -> io::Result<()> {
        match &self.lock {
            Some(lock) if lock.lock().is_none() => {
                Err(io::Error::other("the folder was left to another writer"))
            }
            _ => Ok(()),
        }
    }

    /// Opens the folder at `path` for writing, and creates it if it does not exist. As long as the returned value
    /// lives, no other process can write there.
    ///
    /// # Errors
    /// Config, when the folder cannot be created, other users can access it or a file in it, or another process writes
    /// there. Transient, when the disk is full.
    pub fn own(path: &Path) -> Result<Self> {
        let attempt = format!("open the journal in {}", path.display());
        let refused = |error| failed(&attempt, error);
        let refuse = |why: &str| Err(Error::config(why).during(&attempt));
        make(path).map_err(refused)?;
        // The journal holds the private keys of a cluster. Do not change the mode of a folder that an operator has
        // opened to others: it may be the wrong folder.
        let open = |found: io::Result<Metadata>| Ok(found?.permissions().mode() & 0o077 != 0);
        if open(std::fs::metadata(path)).map_err(refused)? {
            return refuse("other users can access that folder; run `chmod 700` on it");
        }
        let lock = no_follow()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join("lock"))
            .map_err(refused)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return refuse(
                    "another process writes there; stop it, or set another `name` or `state_dir`",
                );
            }
            Err(TryLockError::Error(error)) => return Err(refused(error)),
        }
        let folder = Self {
            path: path.to_owned(),
            lock: Some(Arc::new(Mutex::new(Some(lock)))),
            is_durable: true,
        };
        for name in folder.names().map_err(refused)? {
            if path.join(&name).is_symlink() {
                return refuse(&format!(
                    "its file {name} is a symbolic link; remove the link"
                ));
            }
            let found = open(std::fs::symlink_metadata(path.join(&name)));
            // Another process may be replacing the file of a registered reader right now.
            let gone = found
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
            if !gone && found.map_err(refused)? {
                return refuse(&format!(
                    "other users can access its file {name}; run `chmod 600` on it"
                ));
            }
        }
        Ok(folder)
    }

    /// The same for a journal that no process reads after a crash. Its files are never synced.
    pub fn temporary(path: &Path) -> Result<Self> {
        Ok(Self {
            is_durable: false,
            ..Self::own(path)?
        })
    }

    fn file(&self, options: &OpenOptions, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        let is_segment = segment_first(name.trim_end_matches(".new")).is_some();
        Ok(Box::new(LocalJournalFile {
            file: options.open(self.path.join(name))?,
            is_durable: self.is_durable,
            usage: is_segment.then(|| self.usage()),
        }))
    }

    fn usage(&self) -> DiskUse {
        if self.is_durable {
            DiskUse::Routine
        } else {
            DiskUse::Temporary
        }
    }
}

/// Returns options that open a file for reading, unless it is a symbolic link. A new file gets the mode 0600.
fn no_follow() -> OpenOptions {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .mode(0o600)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

/// Creates the folder `path` and its missing parents, and makes them durable.
fn make(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path
        .ancestors()
        .take_while(|path| !path.as_os_str().is_empty() && !path.exists())
        .collect();
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for made in missing {
        let above = made
            .parent()
            .filter(|path| !path.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        File::open(above)?.sync_all()?;
    }
    Ok(())
}

/// Converts the I/O error of `attempt`. If the folder was removed, the next process creates it again.
pub(crate) fn failed(attempt: impl std::fmt::Display, error: io::Error) -> Error {
    let error_kind = if error.kind() == io::ErrorKind::NotFound {
        ErrorKind::NeedsRestart
    } else {
        ErrorKind::Config
    };
    Error::new(error_kind, format!("cannot {attempt}")).because(error)
}

/// Replaces the contents of the small file `name` atomically and durably.
pub(crate) fn replace(disk: &dyn JournalDisk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unnamed = format!("{name}.new");
    let mut file = disk.create(&unnamed)?;
    file.write(0, bytes)?;
    file.sync()?;
    disk.rename(&unnamed, name)?;
    disk.sync_names()
}

impl JournalDisk for LocalJournalDisk {
    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        self.refuse_if_released()?;
        self.file(no_follow().write(true).create(true).truncate(true), name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn JournalDiskFile>> {
        self.file(
            no_follow().write(self.lock.is_some() && self.refuse_if_released().is_ok()),
            name,
        )
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.refuse_if_released()?;
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.refuse_if_released()?;
        std::fs::remove_file(self.path.join(name))
    }

    fn sync_names(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn free(&self) -> Option<u64> {
        Some(DiskSpace::of(&self.path)?.room(self.usage()))
    }

    fn release(&self) {
        if let Some(lock) = &self.lock {
            lock.lock().take();
        }
    }
}

struct LocalJournalFile {
    file: File,
    is_durable: bool,
    /// Set for a segment. The other files are small, and retention must write them to free space.
    usage: Option<DiskUse>,
}

impl JournalDiskFile for LocalJournalFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < into.len() {
            match self.file.read_at(&mut into[done..], at + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut offset = at;
        for (index, piece) in bytes.chunks(STEP).enumerate() {
            // Before each piece, because other programs write to the disk meanwhile.
            if let Some(usage) = self.usage {
                disk_reserve::require_room(&self.file, bytes.len() - index * STEP, usage)?;
            }
            self.file.write_all_at(piece, offset)?;
            #[cfg(target_os = "linux")]
            if self.is_durable && piece.len() == STEP {
                // Lets the disk start on this piece while the rest is copied, which shortens the fsync. An error does
                // no harm.
                rustix::fs::fadvise(
                    &self.file,
                    offset,
                    std::num::NonZero::new(STEP as u64),
                    rustix::fs::Advice::DontNeed,
                )
                .unwrap_or_default();
            }
            offset += piece.len() as u64;
        }
        Ok(())
    }

    fn cut(&mut self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.is_durable {
            self.file.sync_data()
        } else {
            Ok(())
        }
    }
}
