//! Reads the files of `backup.files`, and restores them below one folder.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_journal::backup::SavedFile;
use tempfile::NamedTempFile;

/// LIMIT: bytes of a file. Each is read every few seconds; configurations, licenses and keys are far smaller.
const FILE_BYTES: u64 = 1 << 20;

/// Returns the files that can be read, and an error for each of the others.
pub(super) async fn read(paths: &[PathBuf]) -> (Vec<SavedFile>, Vec<Error>) {
    let (mut files, mut errors) = (Vec::new(), Vec::new());
    for path in paths {
        let file = async {
            let found = tokio::fs::metadata(path).await?;
            if !found.is_file() || found.len() > FILE_BYTES {
                return Err(io::Error::other("it is no ordinary file of at most 1 MiB"));
            }
            Ok(SavedFile {
                path: path.clone(),
                mode: found.permissions().mode() & 0o777,
                contents: tokio::fs::read(path).await?,
            })
        };
        match file.await {
            Ok(file) => files.push(file),
            Err(error) => errors.push(Error::config(format!(
                "cannot back up {}: {error}; let the user of driftless read it, or take it out of `files`",
                path.display()
            ))),
        }
    }
    (files, errors)
}

/// Writes `file` below `folder`, and returns its path there. Follows no link, and replaces nothing.
///
/// # Errors
/// Config, if something else is in its place.
pub(crate) fn restore(file: &SavedFile, folder: &Path) -> Result<PathBuf> {
    let mut path = folder.to_owned();
    let mut write = || {
        for part in file
            .path
            .components()
            .filter(|part| matches!(part, Component::Normal(_)))
        {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)?;
            path.push(part);
            if path.is_symlink() {
                return Err(io::Error::other("it is a symbolic link"));
            }
        }
        if !(path.is_file() && fs::read(&path)? == file.contents) {
            let mut new = NamedTempFile::new_in(path.parent().unwrap_or(folder))?;
            new.write_all(&file.contents)?;
            new.as_file()
                .set_permissions(Permissions::from_mode(file.mode & 0o777))?;
            new.persist_noclobber(&path)?.sync_all()?;
        }
        Ok(())
    };
    let written = write();
    written.map_err(|error| {
        Error::config(format!(
            "cannot restore {}: {error}; give `--files-to` a new folder",
            path.display()
        ))
    })?;
    Ok(path)
}
