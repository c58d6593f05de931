//! Reads the files of `backup.files`, and restores them below one folder.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use driftless_backup::BackedUpFile;
use driftless_core::error::{Error, Result};
use driftless_core::git_ignore;
use driftless_teleport::init::below;
use tempfile::NamedTempFile;

/// LIMIT: bytes of a file. Each is read every few seconds; configurations, licenses and keys are far smaller.
const FILE_BYTES: u64 = 1 << 20;

/// Returns the files that can be read, and an error for each of the others.
pub(super) async fn read(paths: &[PathBuf]) -> (Vec<BackedUpFile>, Vec<Error>) {
    let mut files = Vec::new();
    let mut errors = Vec::new();
    for path in paths {
        let file = async {
            let found = tokio::fs::metadata(path).await?;
            if !found.is_file() || found.len() > FILE_BYTES {
                return Err(io::Error::other("it is no ordinary file of at most 1 MiB"));
            }
            Ok(BackedUpFile {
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

/// Returns the mode with which `file` is restored. Whoever can forge a backup must not get a program run.
pub(crate) fn restored_mode(file: &BackedUpFile) -> u32 {
    file.mode & 0o644
}

/// Writes `file` to its place below `root`. If it `replaces` another one, that stays beside it as `NAME.replaced`.
///
/// # Errors
/// Config, if something else is in its place, or if a link leads out of `root` or belongs to another user.
pub(crate) fn restore(file: &BackedUpFile, root: &Path, replaces: bool) -> Result<()> {
    let path = below(root, &file.path);
    let write = || {
        let folder = path.parent().unwrap_or(root);
        make_folder(root, folder)?;
        // At their own places the files belong to the system. Any other folder may be inside a checkout.
        if root != Path::new("/") {
            git_ignore::ignore_prefix(root, &below(Path::new(""), &file.path).to_string_lossy())?;
        }

        if let Ok(found) = path.symlink_metadata() {
            if path.is_file() && fs::read(&path)? == file.contents {
                return Ok(());
            }
            if !replaces || found.is_dir() {
                return Err(io::Error::other(
                    "another file is there, which only `--force` replaces",
                ));
            }
            fs::rename(&path, path.with_added_extension("replaced"))?;
        }

        let mut new = NamedTempFile::new_in(folder)?;
        new.write_all(&file.contents)?;
        new.as_file()
            .set_permissions(Permissions::from_mode(restored_mode(file)))?;
        new.persist_noclobber(&path)?.sync_all()
    };
    write().map_err(|error| Error::config(format!("cannot restore {}: {error}", path.display())))
}

/// Creates `folder`, which is below `root`. Follows a link such as Debian's `/lib`.
fn make_folder(root: &Path, folder: &Path) -> io::Result<()> {
    let steps: Vec<_> = folder
        .ancestors()
        .take_while(|step| step.starts_with(root))
        .collect();
    for step in steps.into_iter().rev() {
        if step != root
            && let Ok(link) = step.symlink_metadata()
            && link.is_symlink()
        {
            let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&link.uid());
            if !is_trusted || !step.canonicalize()?.starts_with(root.canonicalize()?) {
                return Err(io::Error::other(format!(
                    "{} is a symbolic link that leads elsewhere",
                    step.display()
                )));
            }
        }
        DirBuilder::new().recursive(true).mode(0o700).create(step)?;
    }
    Ok(())
}
