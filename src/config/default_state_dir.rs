//! Chooses the folder for local state if the configuration names none.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::yaml::{ExpansionEnvironment as _, ProcessEnvironment};
use rustix::fs::Access;
use uuid::Uuid;

/// Returns the user's own folder for state, so that a command finds the running process from any directory.
/// See <https://specifications.freedesktop.org/basedir-spec/latest/>.
pub(super) fn of_user() -> Result<PathBuf> {
    let absolute = |name| {
        let path = PathBuf::from(ProcessEnvironment.variable(name)?);
        path.is_absolute().then_some(path)
    };
    let base = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")));
    base.map(|base| base.join("driftless")).ok_or_else(|| {
        Error::config("cannot find a folder for the pipeline's state; set XDG_STATE_HOME or HOME")
    })
}

/// Returns another folder for the configuration `file`, if `beside` it there is none and none can be created, as in a pod.
pub(super) fn instead_of(beside: &Path, file: &Path) -> Option<PathBuf> {
    if may_create(beside) || beside.is_dir() {
        return None;
    }
    let file = std::path::absolute(file).ok()?;
    let name = format!(
        "file-{}",
        Uuid::new_v5(&Uuid::NAMESPACE_URL, file.as_os_str().as_encoded_bytes()).simple()
    );
    let base = of_user().ok().filter(|base| may_create(base));
    Some(base.or_else(private_temporary_folder)?.join(name))
}

fn may_create(folder: &Path) -> bool {
    let folder = std::path::absolute(folder).unwrap_or_default();
    let existing = folder.ancestors().find(|above| above.exists());
    existing.is_some_and(|above| rustix::fs::access(above, Access::WRITE_OK).is_ok())
}

/// Returns `None` if another user has taken the name.
fn private_temporary_folder() -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let folder = std::env::temp_dir().join(format!("driftless-{user}"));
    drop(std::fs::DirBuilder::new().mode(0o700).create(&folder));
    let found = folder.symlink_metadata().ok()?;
    (found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0).then_some(folder)
}
