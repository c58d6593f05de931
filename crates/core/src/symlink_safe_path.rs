//! A name below a folder, reached without following a symbolic link.
//!
//! Another user, such as a server's, may write to the folder, and replace a subfolder by a link at any moment. So each
//! subfolder is opened relative to its parent, and every operation goes through the open subfolder. All errors are those
//! of the system calls.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawMode, RenameFlags};
use rustix::io::Errno;

/// The modes of new folders and files: no access for other users.
const FOLDER_MODE: RawMode = 0o750;
const FILE_MODE: RawMode = 0o640;

/// Opens a folder only to find names in it. Linux alone can do that without the right to list it.
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlags = OFlags::RDONLY;

/// A name in an open folder. No file of that name has to exist.
pub struct SymlinkSafePath {
    folder: OwnedFd,
    name: String,
}

impl SymlinkSafePath {
    /// Finds `name`, whose parts are separated by `/`, below `root`. Only `root` may be a link.
    pub fn find(root: &Path, name: &str) -> io::Result<Self> {
        Self::walk(root, name, false)
    }

    /// Like [`SymlinkSafePath::find`], but creates the folders that are missing.
    pub fn make(root: &Path, name: &str) -> io::Result<Self> {
        if let (false, Some(parent), Some(last)) =
            (root.try_exists()?, root.parent(), root.file_name())
        {
            return Self::make(parent, &format!("{}/{name}", last.to_string_lossy()));
        }
        Self::walk(root, name, true)
    }

    fn walk(root: &Path, name: &str, creates: bool) -> io::Result<Self> {
        let flags = SEARCH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut parts = name.split('/');
        let mut entry = Self {
            folder: rustix::fs::open(root, flags, Mode::empty())?,
            name: parts.next().unwrap_or_default().to_owned(),
        };
        for part in parts {
            if creates {
                match rustix::fs::mkdirat(
                    &entry.folder,
                    &entry.name,
                    Mode::from_raw_mode(FOLDER_MODE),
                ) {
                    Ok(()) => entry.hand_over(&entry.open(OFlags::DIRECTORY)?),
                    Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            entry = Self {
                folder: entry.open(flags)?.into(),
                name: part.to_owned(),
            };
        }
        Ok(entry)
    }

    /// Opens the file, unless it is a link. Never waits for the other end of a named pipe.
    pub fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(FILE_MODE);
        rustix::fs::openat(&self.folder, &self.name, flags, mode)
            .map(File::from)
            .map_err(|error| {
                if self
                    .stat()
                    .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Symlink)
                {
                    io::Error::other(format!(
                        "{} is a symbolic link, which driftless does not follow; remove it",
                        self.name
                    ))
                } else {
                    error.into()
                }
            })
    }

    /// Creates the file and opens it, with further `flags`. Fails with `AlreadyExists` if it exists.
    pub fn create(&self, flags: OFlags) -> io::Result<File> {
        self.open(flags | OFlags::CREATE | OFlags::EXCL)
            .inspect(|file| self.hand_over(file))
    }

    /// Gives a new entry the owner and the group of its folder, as far as that is allowed. Otherwise a server could not
    /// read what root has written for it.
    fn hand_over(&self, new: &File) {
        if let Ok(rustix::fs::Stat { st_uid, st_gid, .. }) = rustix::fs::fstat(&self.folder) {
            drop(
                fchown(new, Some(st_uid), Some(st_gid))
                    .or_else(|_| fchown(new, None, Some(st_gid))),
            );
        }
    }

    /// Returns the status of the entry itself, even if it is a link.
    fn stat(&self) -> io::Result<rustix::fs::Stat> {
        Ok(rustix::fs::statat(
            &self.folder,
            &self.name,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    /// Removes the file.
    pub fn remove(&self) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            &self.folder,
            &self.name,
            AtFlags::empty(),
        )?)
    }

    /// Gives the file the name `to`, and may keep its old name. Fails with `AlreadyExists` if `to` exists.
    pub fn publish(&self, to: &Self) -> io::Result<()> {
        match rustix::fs::renameat_with(
            &self.folder,
            &self.name,
            &to.folder,
            &to.name,
            RenameFlags::NOREPLACE,
        ) {
            // NFS does not support `NOREPLACE`, but a hard link also fails if the name exists.
            Err(Errno::INVAL | Errno::NOSYS) => Ok(rustix::fs::linkat(
                &self.folder,
                &self.name,
                &to.folder,
                &to.name,
                AtFlags::empty(),
            )?),
            renamed => Ok(renamed?),
        }
    }

    /// Renames the file over `to`, durably.
    pub fn replace(&self, to: &Self) -> io::Result<()> {
        rustix::fs::renameat(&self.folder, &self.name, &to.folder, &to.name)?;
        to.parent()?.sync_all()
    }

    /// Opens the folder that holds the entry.
    pub fn parent(&self) -> io::Result<File> {
        Ok(rustix::fs::openat(
            &self.folder,
            ".",
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?
        .into())
    }
}
