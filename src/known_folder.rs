//! Keeps a backup or a replica from beginning again on the disk below a share that is not mounted.
//!
//! Each such folder has a *marker*: a file or subfolder that driftless has created. Once this machine has seen the
//! marker, it notes that in `state_dir`. From then on, a folder without the marker is an error, and nothing is created.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use driftless_core::error::{Error, Result};
use driftless_journal::relay::blocking;
use driftless_objects::config_keys::{ObjectEndpointSettings, ObjectLocation};
use driftless_objects::object_layout::UNFINISHED;
use driftless_teleport::change_freeze::shell_word;
use serde::{Deserialize, Serialize};

use crate::state_dir::StateDir;

/// What a folder holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FolderContents {
    Backup,
    /// The replica of recordings or other objects.
    Objects,
    /// The replica of a database or an audit log, with the name of its marker.
    Rows(&'static str),
}

/// A folder that a pipeline writes to.
#[derive(Clone)]
pub(crate) struct KnownFolder {
    path: PathBuf,
    contents: FolderContents,
    local: StateDir,
}

/// Where this machine has last seen the marker.
#[derive(Serialize, Deserialize)]
struct FolderSighting {
    path: PathBuf,
    folder: Option<DirectoryIdentity>,
    parent: Option<DirectoryIdentity>,
}

/// Changes if another directory, or another file system, takes the place of a directory.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct DirectoryIdentity {
    device: u64,
    inode: u64,
    created: Option<SystemTime>,
}

impl DirectoryIdentity {
    fn of(path: &Path) -> Option<Self> {
        let found = path.metadata().ok()?;
        Some(Self {
            device: found.dev(),
            inode: found.ino(),
            created: found.created().ok(),
        })
    }
}

impl FolderSighting {
    fn of(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            folder: DirectoryIdentity::of(path),
            parent: path.parent().and_then(DirectoryIdentity::of),
        }
    }

    /// Whether a file that is created `now` gets onto the same disk as at this sighting.
    fn is_same_disk(&self, now: &Self) -> bool {
        match (self.folder, self.parent, now.folder) {
            (before, _, Some(folder)) => before == Some(folder),
            // A mount point may be removed when its share is unmounted.
            (Some(folder), Some(parent), None) => {
                folder.device == parent.device && now.parent == Some(parent)
            }
            (_, _, None) => false,
        }
    }
}

impl KnownFolder {
    pub(crate) fn new(path: &Path, contents: FolderContents, local: StateDir) -> Self {
        Self {
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            contents,
            local,
        }
    }

    /// Returns the folder of `store`; `None` for a bucket.
    pub(crate) fn of_store(
        store: &ObjectEndpointSettings,
        contents: FolderContents,
        local: &StateDir,
    ) -> Option<Self> {
        let ObjectLocation::Folder(path) = &store.location else {
            return None;
        };
        Some(Self::new(path, contents, local.clone()))
    }

    /// Fails if the folder has had its marker, and lacks it now. Changes nothing.
    ///
    /// # Errors
    /// Refused, until the share is mounted again or the operator removes the note.
    pub(crate) async fn require_mounted(&self) -> Result<()> {
        let known = self.clone();
        blocking("open a folder", move || {
            if known.is_displaced() {
                Err(known.refusal())
            } else {
                Ok(())
            }
        })
        .await
    }

    /// Notes that the folder has its marker, if it has.
    pub(crate) async fn remember(&self) -> Result<()> {
        let known = self.clone();
        blocking("open a folder", move || {
            let sighting = serde_json::to_string(&FolderSighting::of(&known.path));
            // A machine that only runs `backup` has no folder for the pipeline yet.
            if known.has_marker()
                && let Ok(sighting) = sighting
                && (known.local.dir().is_dir() || known.local.make().is_ok())
            {
                known.local.note_text(known.note_name(), &sighting);
            }
            Ok(())
        })
        .await
    }

    fn is_displaced(&self) -> bool {
        if self.has_marker() {
            return false;
        }
        let note = self.local.read(self.note_name()).unwrap_or_default();
        let Ok(seen) = serde_json::from_str::<FolderSighting>(&note) else {
            return false;
        };

        // A replica of rows that was deleted from its own disk is copied again, as one in a database server is.
        let is_deleted_replica = matches!(self.contents, FolderContents::Rows(_))
            && seen.is_same_disk(&FolderSighting::of(&self.path));
        seen.path == self.path && !is_deleted_replica
    }

    fn has_marker(&self) -> bool {
        let marker = match self.contents {
            FolderContents::Backup | FolderContents::Objects => UNFINISHED,
            FolderContents::Rows(marker) => marker,
        };

        // The store itself explains any other error, such as a missing permission.
        let found = self.path.join(marker).metadata();
        !found.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
    }

    fn note_name(&self) -> &'static str {
        match self.contents {
            FolderContents::Backup => "backup-folder.json",
            FolderContents::Objects | FolderContents::Rows(_) => "replica-folder.json",
        }
    }

    fn refusal(&self) -> Error {
        let what = match self.contents {
            FolderContents::Backup => "backup",
            FolderContents::Objects | FolderContents::Rows(_) => "replica",
        };
        let note = self.local.file(self.note_name());
        let note = std::path::absolute(&note).unwrap_or(note);

        Error::refused(format!(
            "cannot open {}: the {what} that was there is missing, so its disk is probably not mounted; mount it \
             again, or run `rm {}` to begin a new {what} there",
            self.path.display(),
            shell_word(&note.display().to_string())
        ))
    }
}
