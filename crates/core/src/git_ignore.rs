//! Keeps files that hold secrets out of git, because their folder may be inside a checkout.

use std::fs::Permissions;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;

use crate::symlink_safe_path::SymlinkSafePath;

/// The file in which git looks for the rules of a folder.
pub const FILE: &str = ".gitignore";

/// Makes git ignore everything in `folder`.
///
/// # Errors
/// Those of [`ignore_prefix`].
pub fn ignore_folder(folder: &Path) -> io::Result<()> {
    ignore_prefix(folder, "")
}

/// Makes git ignore the paths below `folder` that begin with `prefix`. Keeps the rules that the folder already has.
///
/// # Errors
/// If the rules cannot be written. A full disk is no error: it must not block a recovery, and the next call tries again.
pub fn ignore_prefix(folder: &Path, prefix: &str) -> io::Result<()> {
    let is_full = |kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    match add_rule(folder, &rule_for(prefix)) {
        Err(error) if is_full(error.kind()) => Ok(()),
        added => added,
    }
}

fn add_rule(folder: &Path, rule: &str) -> io::Result<()> {
    let path = SymlinkSafePath::find(folder, FILE)?;
    let mut rules = Vec::new();
    match path.open(OFlags::RDONLY) {
        Ok(mut file) => drop(file.read_to_end(&mut rules)?),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    if String::from_utf8_lossy(&rules)
        .lines()
        .any(|line| line == rule)
    {
        return Ok(());
    }

    let appending = OFlags::WRONLY | OFlags::APPEND;
    match path.create(appending) {
        Ok(mut file) => {
            file.set_permissions(Permissions::from_mode(0o600))?;
            file.write_all(format!("# Written by driftless.\n/{FILE}\n{rule}\n").as_bytes())
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => path
            .open(appending)?
            .write_all(format!("\n{rule}\n").as_bytes()),
        Err(error) => Err(error),
    }
}

/// Returns the pattern for all paths that begin with `prefix`.
fn rule_for(prefix: &str) -> String {
    // `?` matches any one character, so it stands in for those that have a meaning in a pattern.
    format!("/{}*", prefix.replace(['\\', '*', '[', '\r', '\n'], "?"))
}
