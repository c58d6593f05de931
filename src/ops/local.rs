//! Local state of a pipeline: the directory `state_dir/<name>/`, which other users cannot open.
//!
//! The directory holds the control socket, the journal if there is one, and the owner id with which this machine claims
//! the pipeline. If the id is lost, the next start waits ten seconds for the old claim to expire. The pipeline's
//! checkpoint is not here: it is in the destination, beside the data.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::model::Micros;
use rustix::fs::{Access, OFlags};
use rustix::io::Errno;
use rustix::process::geteuid;
use uuid::Uuid;

/// Name of the file with the error that ended the pipeline's last process.
const ENDED: &str = "ended";

/// Name of the file with the time up to which the copy is complete.
const COMPLETE: &str = "complete";

/// Name of the file that records the source and the destination. driftless writes it once it has connected to both.
const SIDES: &str = "met";

/// Name of the file that records how far a listing of objects got: the name of the last processed object.
const CURSOR: &str = "cursor";

/// The directory of one pipeline.
#[derive(Clone, Debug)]
pub(crate) struct Local(PathBuf);

impl Local {
    /// Returns the directory of a pipeline. Does not create it.
    pub(crate) fn new(state_dir: &Path, pipeline: &str) -> Self {
        Self(state_dir.join(pipeline))
    }

    /// Fails if the directory, or an entry in it, is a symbolic link. driftless creates none there.
    ///
    /// # Errors
    /// Config, with the name of the link.
    pub(crate) fn refuse_links(&self) -> Result<()> {
        let entries = std::fs::read_dir(&self.0)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let Some(link) = std::iter::once(self.0.clone())
            .chain(entries)
            .find(|path| path.is_symlink())
        else {
            return Ok(());
        };
        Err(Error::config(format!(
            "cannot use {}: it is a symbolic link, and driftless follows none below `state_dir`; remove the link. To \
             keep the state on another disk, change `state_dir`",
            link.display()
        )))
    }

    /// Creates the directory with mode 0700. If it exists, takes away the rights of other users.
    ///
    /// # Errors
    /// Config, with the name of the directory.
    pub(crate) fn make(&self) -> Result<()> {
        self.refuse_links()?;
        let wrong = |error: std::io::Error| self.refused(error);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .map_err(wrong)?;
        // Only the pipeline's own directory: `state_dir` itself may be shared with other users.
        std::fs::set_permissions(&self.0, std::fs::Permissions::from_mode(0o700)).map_err(wrong)
    }

    /// Checks whether [`Local::make`] would succeed. Creates nothing.
    ///
    /// # Errors
    /// Those of [`Local::make`].
    pub(crate) fn may_make(&self) -> Result<()> {
        // Make the path absolute: the last ancestor of a relative path is empty, and no such folder exists.
        let dir = std::path::absolute(&self.0).map_err(|error| self.refused(error))?;
        let there = dir
            .ancestors()
            .find(|ancestor| ancestor.symlink_metadata().is_ok())
            .unwrap_or(&dir);
        let may = rustix::fs::access(there.join("."), Access::WRITE_OK | Access::EXEC_OK);
        match there.metadata() {
            // `make` changes the mode of an existing folder, which only its owner may, and on a writable file system.
            Ok(found) if there == dir && found.is_dir() && may != Err(Errno::ROFS) => {
                let is_ours = geteuid().is_root() || geteuid().as_raw() == found.uid();
                if is_ours {
                    Ok(())
                } else {
                    Err(self.refused(Errno::PERM.into()))
                }
            }
            _ => may.map_err(|error| self.refused(error.into())),
        }
    }

    fn refused(&self, error: std::io::Error) -> Error {
        let (dir, why) = (self.0.display(), error.kind());
        if why == std::io::ErrorKind::PermissionDenied && self.0.is_dir() {
            let advice = "give it to the user who runs driftless, with `chown -R`, or choose another `state_dir`";
            return Error::config(format!("cannot use {dir}: {why}; {advice}"));
        }
        unusable("create", &self.0, error)
    }

    /// Returns what the operator can do if another process has locked this directory. The text includes the path.
    pub(crate) fn lock_advice(&self) -> String {
        let dir = std::path::absolute(&self.0).unwrap_or_else(|_| self.0.clone());
        format!(
            "it uses {}; stop that process, or set another `name` or `state_dir` if it runs another configuration",
            dir.display()
        )
    }

    /// Returns the path of the pipeline's file `name`.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }

    /// Returns the contents of the pipeline's file `name`, if it can be read.
    pub(crate) fn read(&self, name: &str) -> Option<String> {
        let mut text = String::new();
        no_follow()
            .open(self.file(name))
            .ok()?
            .read_to_string(&mut text)
            .ok()
            .map(|_| text)
    }

    /// Replaces the contents of a file. Ignores errors such as a full disk: nothing depends on these files.
    pub(super) fn write(&self, name: &str, text: &str) {
        if let Ok(mut file) = self.open(name) {
            // Truncate the file last, so that a crash never leaves it empty.
            file.write_all(text.as_bytes())
                .and_then(|()| file.set_len(text.len() as u64))
                .unwrap_or_default();
        }
    }

    /// Saves the error that ended the pipeline's process. When a process starts, it saves an empty text.
    pub(crate) fn save_end_reason(&self, why: &str) {
        self.write(ENDED, why);
    }

    /// Returns the text that [`Local::save_end_reason`] saved last, unless it is empty.
    pub(crate) fn end_reason(&self) -> Option<String> {
        self.read(ENDED).filter(|why| !why.is_empty())
    }

    /// Saves a sentence about the differences that a comparison of `sides` found. `None` removes the saved sentence.
    pub(crate) fn save_differences(&self, sides: &str, found: Option<&str>) {
        match found {
            Some(found) => self.write(&differed(sides), found),
            None => drop(std::fs::remove_file(self.file(&differed(sides)))),
        }
    }

    /// Returns the sentence that [`Local::save_differences`] saved last.
    pub(crate) fn differences(&self, sides: &str) -> Option<String> {
        self.read(&differed(sides))
    }

    /// Saves the time up to which the copy is complete.
    pub(crate) fn save_complete(&self, at: Micros) {
        self.write(COMPLETE, &at.to_string());
    }

    /// Returns the time that [`Local::save_complete`] saved last.
    pub(crate) fn complete(&self) -> Option<Micros> {
        self.read(COMPLETE)?.parse().ok()
    }

    /// Removes the time that [`Local::save_complete`] saved. Call it when the copy starts over.
    pub(crate) fn forget_complete(&self) {
        // If this fails, the next call of `save_complete` replaces the old time.
        drop(std::fs::remove_file(self.file(COMPLETE)));
    }

    /// Saves the name of the last object that a listing has processed. A finished listing saves an empty text.
    pub(crate) fn save_cursor(&self, name: &str) {
        self.write(CURSOR, name);
    }

    /// Returns the name that [`Local::save_cursor`] saved last.
    pub(crate) fn cursor(&self) -> String {
        self.read(CURSOR).unwrap_or_default()
    }

    /// Saves the names of both sides once driftless has connected to them; see
    /// [`crate::ops::route::Route::sides`].
    pub(crate) fn save_sides(&self, sides: &str) {
        self.write(SIDES, sides);
    }

    /// Returns the text that [`Local::save_sides`] saved last. Empty if there is none.
    pub(crate) fn sides(&self) -> String {
        self.read(SIDES).unwrap_or_default()
    }

    /// Locks the journal in this directory, which keeps other processes from writing it. Returns `None` if there is no
    /// journal.
    ///
    /// # Errors
    /// `WouldBlock`, while a process writes the journal.
    pub(crate) fn lock_journal(&self) -> std::result::Result<Option<File>, TryLockError> {
        let Ok(lock) = no_follow().open(self.file("journal/lock")) else {
            return Ok(None);
        };
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => Err(TryLockError::WouldBlock),
            _ => Ok(Some(lock)),
        }
    }

    /// Opens a file for reading and writing; creates it with mode 0600 if it is missing.
    ///
    /// # Errors
    /// Config, with the name of the file.
    pub(crate) fn open(&self, name: &str) -> Result<std::fs::File> {
        let path = self.file(name);
        no_follow()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| unusable("open", &path, error))
    }
}

/// Returns options that open a file for reading, unless it is a symbolic link.
fn no_follow() -> OpenOptions {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

/// Returns the error for an `attempt` to use `path`, which is below `state_dir`.
pub(super) fn unusable(attempt: &str, path: &Path, error: std::io::Error) -> Error {
    let (what, kind) = (format!("cannot {attempt} {}", path.display()), error.kind());
    match Error::config(&what).because(error) {
        passing if passing.fault().is_transient() => passing,
        _ => Error::config(format!("{what}: {kind}; choose another `state_dir`")),
    }
}

/// Returns the name of the file that describes how these two `sides` differed at the last `verify`. Another
/// configuration may compare other sides under the same name.
fn differed(sides: &str) -> String {
    format!(
        "differed-{:08x}",
        Uuid::new_v5(&Uuid::NAMESPACE_OID, sides.as_bytes())
            .as_fields()
            .0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_folder_may_be_a_bare_name() {
        Local::new(Path::new("driftless-state-that-no-test-makes"), "s")
            .may_make()
            .unwrap();
    }
}
