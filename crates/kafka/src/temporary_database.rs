//! Creates temporary SQLite files.
//!
//! They hold secrets, so only their owner may read them. driftless unlinks each at once, so that the space is freed
//! when the process ends, even after a crash.

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use driftless_core::disk_reserve::{DiskUse, GrowthGuard};
use driftless_core::error::{Error, Result};
use rusqlite::Connection;

/// Turns durability off, because a file need not survive a crash.
const PRAGMAS: &str =
    "pragma journal_mode = off; pragma synchronous = off; pragma locking_mode = exclusive;
    pragma cache_size = -4096; pragma temp_store = memory;";

/// Returns `folder`, or the system's folder for temporary files if that does not exist.
fn usable_folder(folder: &Path) -> PathBuf {
    if folder.is_dir() {
        folder.to_owned()
    } else {
        std::env::temp_dir()
    }
}

/// Returns the guard of the disk on which [`create`] makes its files.
pub(crate) fn growth_guard(folder: &Path) -> GrowthGuard {
    GrowthGuard::new(&usable_folder(folder), DiskUse::Temporary)
}

/// Creates a file in [`usable_folder`].
pub(crate) fn create(folder: &Path, schema: &str) -> Result<Connection> {
    let folder = usable_folder(folder);
    let path = folder.join(format!("driftless-rows-{}", uuid::Uuid::new_v4().simple()));
    let failed = |error| {
        Error::transient(format!(
            "cannot create a temporary file in {}",
            folder.display()
        ))
        .because(error)
    };
    std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(failed)?;
    let file = Connection::open(&path).and_then(|file| {
        file.execute_batch(&[PRAGMAS, schema].concat())
            .map(|()| file)
    });
    std::fs::remove_file(&path).map_err(failed)?;
    file.map_err(translate_error)
}

pub(crate) fn translate_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::transient("cannot index the topic in a temporary file under `state_dir`").because(error)
}
