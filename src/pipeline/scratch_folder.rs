//! A temporary folder for a SQLite copy of a cluster. It is below the pipeline's own folder, which other users cannot
//! open, because the copy has the private keys. If that disk is nearly full, the folder is a link to a private one in
//! `TMPDIR`, so that a full disk prevents no recovery.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use driftless_core::disk_reserve::{DiskSpace, DiskUse};
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use parking_lot::Mutex;

use crate::config::Config;
use crate::pipeline::command_lock::try_lock;
use crate::pipeline_ownership;
use crate::state_dir::StateDir;

/// The scratch folders of this process.
static IN_USE: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Removes them, before a signal ends the process.
pub(crate) fn remove_all() {
    for dir in IN_USE.lock().iter() {
        // A running copy can create no file under the old name.
        let dir = fs::read_link(dir).unwrap_or_else(|_| dir.clone());
        let doomed = dir.with_extension("removed");
        drop(fs::rename(&dir, &doomed).and_then(|()| fs::remove_dir_all(doomed)));
    }
}

/// Removes what killed commands have left in the folder of a `pipeline`.
pub(crate) fn remove_abandoned(pipeline: &StateDir) {
    for name in ["rewind", "restore"]
        .into_iter()
        .filter(|name| pipeline.file(name).join("scratch").is_dir())
    {
        drop(ScratchFolder::new(pipeline, name));
    }
}

fn has_more_room_in_tmpdir(dir: &Path) -> bool {
    let (Some(own), Some(other)) = (DiskSpace::of(dir), DiskSpace::of(&std::env::temp_dir()))
    else {
        return false;
    };
    // The free space of one disk may change between the two measurements.
    own.is_low() && other.room(DiskUse::Temporary) / 2 > own.room(DiskUse::Temporary)
}

/// Removes `dir`, if it exists, and the folder to which it is a link.
fn remove_with_target(dir: &Path) -> io::Result<()> {
    for path in fs::read_link(dir).into_iter().chain([dir.to_owned()]) {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// The folder. Removed when this value is dropped.
pub(crate) struct ScratchFolder {
    pub dir: PathBuf,
    /// It stays empty, so that it needs no room on the disk.
    _lock: fs::File,
}

impl ScratchFolder {
    /// Creates an empty folder for the command `name`, and removes what an earlier run has left there. Returns `None`
    /// while another process uses it.
    pub(crate) fn new(pipeline: &StateDir, name: &str) -> Result<Option<Self>> {
        let local = StateDir::new(pipeline.dir(), name);
        local.make()?;
        let Some(_lock) = try_lock(&local, "owner")? else {
            return Ok(None);
        };
        let failed = |error| {
            Error::config(format!("cannot create {}", local.dir().display())).because(error)
        };
        let dir = std::path::absolute(local.file("scratch")).map_err(failed)?;
        remove_with_target(&dir).map_err(failed)?;
        if has_more_room_in_tmpdir(&dir) {
            let mut private = tempfile::Builder::new();
            private
                .prefix("driftless-")
                .permissions(fs::Permissions::from_mode(0o700));
            let mut elsewhere = private.tempdir().map_err(failed)?;
            symlink(elsewhere.path(), &dir).map_err(failed)?;
            elsewhere.disable_cleanup(true);
        } else {
            fs::create_dir(&dir).map_err(failed)?;
        }
        IN_USE.lock().push(dir.clone());
        Ok(Some(Self { dir, _lock }))
    }

    /// Like [`ScratchFolder::new`], but outlasts a `run` that is just removing what a killed command has left.
    pub(crate) async fn after_cleanup(pipeline: &StateDir, name: &str) -> Result<Option<Self>> {
        /// LIMIT: how long that removal may take.
        const PATIENCE: Duration = Duration::from_secs(3);

        pipeline_ownership::poll_lock(PATIENCE, || Self::new(pipeline, name)).await
    }

    /// Returns the settings of the backend in the folder.
    pub(crate) fn backend(&self) -> Result<Arc<dyn EndpointSettings>> {
        #[cfg(feature = "sqlite")]
        return Ok(Arc::new(driftless_sqlite::SqliteOptions {
            is_scratch: true,
            ..driftless_sqlite::SqliteOptions::new(self.dir.join("backend"))
        }));
        #[cfg(not(feature = "sqlite"))]
        Err(Error::config(
            "cannot make a scratch copy: this build lacks the feature `sqlite`",
        ))
    }

    /// Returns `config` for the pipeline that fills the backend, whose own records need not outlive the folder.
    pub(crate) fn confine(&self, config: &Config) -> Config {
        Config {
            state_dir: self.dir.join("state"),
            ..config.clone()
        }
    }

    /// Removes the folder.
    pub(crate) fn remove(&self) -> Result<()> {
        let folder = self.dir.parent().unwrap_or(&self.dir);
        remove_with_target(&self.dir)
            .and_then(|()| fs::remove_dir_all(folder))
            .map_err(|error| {
                let what = format!(
                    "cannot remove {}; remove it by hand, because it holds private keys",
                    folder.display()
                );
                Error::transient(what).because(error)
            })
    }
}

impl Drop for ScratchFolder {
    fn drop(&mut self) {
        // If this fails, the next run of the command or `forget` removes the folder.
        drop(self.remove());
        IN_USE.lock().retain(|dir| *dir != self.dir);
    }
}
