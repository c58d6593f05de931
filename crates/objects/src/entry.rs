//! A name below a folder, reached without following a symbolic link.
//!
//! Another user, such as Teleport's, may write to the folder, and replace a subfolder by a link at any moment. So each
//! subfolder is opened relative to its parent, and every operation goes through the open subfolder.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

/// The modes of new folders and files: no access for other users.
const FOLDER_MODE: u32 = 0o750;
const FILE_MODE: u32 = 0o640;

/// A name in an open folder. No file of that name has to exist.
pub(crate) struct Entry {
    folder: OwnedFd,
    name: String,
}

impl Entry {
    /// Finds `name`, whose parts are separated by `/`, below `root`. Only `root` may be a link.
    pub(crate) fn find(root: &Path, name: &str) -> io::Result<Self> {
        Self::walk(root, name, false)
    }

    /// Like [`Entry::find`], but creates the folders that are missing.
    pub(crate) fn make(root: &Path, name: &str) -> io::Result<Self> {
        std::fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(root)?;
        Self::walk(root, name, true)
    }

    fn walk(root: &Path, name: &str, creates: bool) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut parts = name.split('/');
        let mut entry = Self {
            folder: rustix::fs::open(root, flags, Mode::empty())?,
            name: parts.next().unwrap_or_default().to_owned(),
        };
        for part in parts {
            if creates {
                match rustix::fs::mkdirat(&entry.folder, &entry.name, Mode::from_raw_mode(FOLDER_MODE)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            entry = Self { folder: entry.open(flags)?.into(), name: part.to_owned() };
        }
        Ok(entry)
    }

    /// Opens the file, unless it is a link.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        let (flags, mode) = (flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from_raw_mode(FILE_MODE));
        rustix::fs::openat(&self.folder, &self.name, flags, mode).map(File::from).map_err(|error| {
            if self.stat().is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Symlink) {
                io::Error::other(format!(
                    "{} is a symbolic link, which driftless does not follow; remove it",
                    self.name
                ))
            } else {
                error.into()
            }
        })
    }

    /// Returns the status of the entry itself, even if it is a link.
    pub(crate) fn stat(&self) -> io::Result<rustix::fs::Stat> {
        Ok(rustix::fs::statat(&self.folder, &self.name, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Removes the file.
    pub(crate) fn remove(&self) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.folder, &self.name, AtFlags::empty())?)
    }

    /// Gives the file the name `to`, and may keep its old name. Fails with `AlreadyExists` if `to` exists.
    pub(crate) fn publish(&self, to: &Self) -> io::Result<()> {
        match rustix::fs::renameat_with(&self.folder, &self.name, &to.folder, &to.name, RenameFlags::NOREPLACE) {
            // NFS does not support `NOREPLACE`, but a hard link also fails if the name exists.
            Err(Errno::INVAL | Errno::NOSYS) => {
                Ok(rustix::fs::linkat(&self.folder, &self.name, &to.folder, &to.name, AtFlags::empty())?)
            }
            renamed => Ok(renamed?),
        }
    }

    /// Replaces `to` by a link to `target` in one step. The link has this entry's name until then.
    pub(crate) fn link(&self, target: &str, to: &Self) -> io::Result<()> {
        rustix::fs::symlinkat(target, &self.folder, &self.name)?;
        Ok(rustix::fs::renameat(&self.folder, &self.name, &to.folder, &to.name)?)
    }
}
