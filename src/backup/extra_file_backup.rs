//! Reads the files of `backup.files`, and restores them below one folder.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};

use driftless_backup::BackedUpFile;
use driftless_core::error::{Error, Result};
use driftless_core::git_ignore;
use driftless_teleport::init::below;
use tempfile::NamedTempFile;

use crate::config::{BackupConfig, Config};

/// The ids of a user and of a group.
pub(crate) type FileOwner = (u32, u32);

/// What systemd reads in these folders must stay root's.
const OF_SYSTEMD: [&str; 4] = ["/etc/systemd", "/etc/default", "/lib", "/usr"];

/// LIMIT: bytes of a file. Each is read every few seconds; configurations, licenses and keys are far smaller.
const FILE_BYTES: u64 = 1 << 20;

/// Returns the files of `backup`, and those that driftless itself needs to protect a restored cluster. Also returns an
/// error for each of the former that cannot be read. The latter may be closed to the service, which has them in memory.
pub(super) async fn read_all(
    config: &Config,
    backup: &BackupConfig,
) -> (Vec<BackedUpFile>, Vec<Error>) {
    let (mut files, errors) = read(&backup.files).await;
    let mut own = config.own_files.clone();
    own.retain(|path| !backup.files.contains(path));
    files.extend(read(&own).await.0);
    (files, errors)
}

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

/// Whether something else than `file` is in its place below `root`.
pub(crate) fn is_place_taken(file: &BackedUpFile, root: &Path) -> bool {
    let path = below(root, &file.path);
    path.symlink_metadata().is_ok()
        && !(path.is_file() && fs::read(&path).is_ok_and(|found| found == file.contents))
}

/// Writes `file` to its place below `root`. Another file there stays beside it as `NAME.replaced`. The file and
/// its new folders belong to `owner`, or else to this user.
///
/// # Errors
/// Config, if a folder is in its place, or if a link leads out of `root` or belongs to another user.
pub(crate) fn restore(file: &BackedUpFile, root: &Path, owner: Option<FileOwner>) -> Result<()> {
    let owner = owner.filter(|_| {
        !OF_SYSTEMD
            .iter()
            .any(|folder| file.path.starts_with(folder))
    });
    let (user, group) = owner.unzip();
    let path = below(root, &file.path);
    let write = || {
        let folder = path.parent().unwrap_or(root);
        make_folder(root, folder, owner)?;
        // At their own places the files belong to the system. Any other folder may be inside a checkout.
        if root != Path::new("/") {
            git_ignore::ignore_prefix(root, &below(Path::new(""), &file.path).to_string_lossy())?;
        }

        if let Ok(found) = path.symlink_metadata() {
            if !is_place_taken(file, root) {
                return Ok(());
            }
            if found.is_dir() {
                return Err(io::Error::other("a folder is there"));
            }
            fs::rename(&path, path.with_added_extension("replaced"))?;
        }

        let mut new = NamedTempFile::new_in(folder)?;
        new.write_all(&file.contents)?;
        fchown(&new, user, group)?;
        new.as_file()
            .set_permissions(Permissions::from_mode(restored_mode(file)))?;
        new.persist_noclobber(&path)?.sync_all()
    };
    write().map_err(|error| Error::config(format!("cannot restore {}: {error}", path.display())))
}

/// Returns the user and the group who own `data_dir`, or the nearest folder above it, if root runs this. Teleport runs as
/// that user, and the restored backend and logs get that owner too.
pub(crate) fn find_server_owner(data_dir: &Path) -> Option<FileOwner> {
    let found = data_dir
        .ancestors()
        .find_map(|folder| folder.metadata().ok())?;
    rustix::process::geteuid()
        .is_root()
        .then(|| (found.uid(), found.gid()))
}

/// Creates `folder`, which is below `root`. Follows a link such as Debian's `/lib`.
fn make_folder(root: &Path, folder: &Path, owner: Option<FileOwner>) -> io::Result<()> {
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
        if !step.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(step)?;
            let (user, group) = owner.unzip();
            lchown(step, user, group)?;
        }
    }
    Ok(())
}
