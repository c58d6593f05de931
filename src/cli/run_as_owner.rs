//! Makes a command that root has started run as the user who owns the pipelines' state.
//!
//! That user can replace any file there, at any moment. With root's rights, a command could be led to read or write
//! whatever that user likes. It would also leave files that the service cannot open, and pass checks that the service
//! fails.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, FindingSeverity};
use driftless_teleport::change_freeze::shell_word;
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::{Gid, Uid, geteuid};

use crate::state_dir::StateDir;

/// Linux's overflow group, `nogroup`, which has no rights.
const NO_GROUP: u32 = 65_534;

/// If the process is root's, and another user owns `state_dir`, one of its `folders` or a folder above, becomes that
/// user for good. `config` is the path of the configuration file.
///
/// Call this before the first thread starts: Linux keeps the user for each thread, and only new threads inherit it.
///
/// # Errors
/// Config, if the folders have several owners, or if the process may not change its user.
pub(super) fn become_owner(state_dir: &Path, folders: &[StateDir], config: &Path) -> Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let owned = owned_by_others(state_dir, folders);
    let Some((path, owner)) = owned.first() else {
        return Ok(());
    };
    let uid = owner.uid();
    let path = path.display();
    let refused = |why: &str| {
        Error::config(format!(
            "cannot run as {}, who owns {path}: {why}",
            name(uid)
        ))
    };
    if let Some((path, other)) = owned.iter().find(|(_, other)| other.uid() != uid) {
        return Err(refused(&format!(
            "{} owns {}; choose the pipelines of one user with `-p`, or give both to one user with `chown -R`",
            name(other.uid()),
            path.display()
        )));
    }
    if state_dir
        .metadata()
        .is_ok_and(|shared| shared.mode() & 0o002 != 0)
    {
        // Any user could have created the folder, in order to get the journal with its private keys.
        return Err(refused(
            "all users may write to `state_dir`; run `chmod o-w` on it, or run driftless as that user",
        ));
    }
    let (gid, groups) = groups(owner, config);
    switch_user(Uid::from_raw(uid), gid, &groups)
        .map_err(|error| refused(&format!("{error}; run driftless as that user")))
}

/// Changes the user and the groups of this thread for good.
#[cfg(target_os = "linux")]
fn switch_user(user: Uid, primary: Gid, groups: &[Gid]) -> rustix::io::Result<()> {
    use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

    set_thread_groups(groups)?;
    set_thread_res_gid(primary, primary, primary)?;
    set_thread_res_uid(user, user, user)
}

/// Other systems keep one user for the whole process, so root is refused there.
#[cfg(not(target_os = "linux"))]
fn switch_user(_user: Uid, _primary: Gid, _groups: &[Gid]) -> rustix::io::Result<()> {
    Err(rustix::io::Errno::NOTSUP)
}

/// Warns if anyone but root and this process's user can change the file `config`, or replace it or a folder above it.
pub(super) fn warn_of_other_writers(config: &Path) {
    let (Ok(real), Ok(named)) = (config.canonicalize(), std::path::absolute(config)) else {
        return;
    };
    let mut paths = real.ancestors().chain(named.ancestors());
    if real.is_file()
        && let Some((path, (who, remedy))) =
            paths.find_map(|path| Some((path.display(), other_writer(path)?)))
    {
        tracing::warn!(
            "{path} is writable by {who}, who can thus change the configuration and get the cluster's keys; move the \
             configuration, or run `{remedy} {path}`"
        );
    }
}

/// Reports which of `config` and its `referenced` files root has read, and the user that this process has become cannot.
/// That is the service's user. If it cannot read `config` either, root may start the service, so these are warnings.
pub(super) fn unreadable_files(config: &Path, referenced: &[PathBuf]) -> Vec<CheckFinding> {
    // A pipe is not opened a second time.
    let is_denied = |path: &&Path| {
        let opened = path.metadata().and_then(|found| {
            found
                .is_file()
                .then(|| std::fs::File::open(path))
                .transpose()
        });
        opened.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    if !config.is_file() {
        return Vec::new();
    }

    let level = if is_denied(&config) {
        FindingSeverity::Warning
    } else {
        FindingSeverity::Error
    };
    let group = rustix::process::getegid().as_raw();
    let finding = |path: &Path| {
        let file = shell_word(&path.display().to_string());
        let remedy = if path.exists() {
            format!("chgrp {group} {file} && chmod 640 {file}")
        } else {
            "move it out of its closed folder, beside the configuration".to_owned()
        };
        CheckFinding::new(
            level,
            format!(
                "a service of {} cannot start, because it may not read {file}",
                name(geteuid().as_raw())
            ),
            remedy,
        )
    };
    std::iter::once(config)
        .chain(referenced.iter().map(PathBuf::as_path))
        .filter(is_denied)
        .map(finding)
        .collect()
}

/// Returns who else may write to a file or folder, and the command that ends it.
fn other_writer(path: &Path) -> Option<(String, &'static str)> {
    let found = path.metadata().ok()?;
    // Many systems give each user a group of the same name, and let that group write.
    let is_private_group = || {
        let both = uzers::get_user_by_uid(found.uid()).zip(uzers::get_group_by_gid(found.gid()));
        both.is_some_and(|(user, group)| user.name() == group.name())
    };
    match found.mode() {
        // Kubernetes mounts a ConfigMap read-only, with mode 0777.
        _ if statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)) => {
            None
        }
        _ if ![0, geteuid().as_raw()].contains(&found.uid()) => {
            Some((name(found.uid()), "chown root"))
        }
        // In a sticky folder, nobody can replace the files of another user.
        mode if found.is_dir() && mode & 0o1000 != 0 => None,
        mode if mode & 0o002 != 0 => Some(("all users".to_owned(), "chmod go-w")),
        mode if mode & 0o020 != 0 && !is_private_group() => {
            Some(("its group's members".to_owned(), "chmod g-w"))
        }
        _ => None,
    }
}

/// Returns the name of a user, for messages.
pub(super) fn name(uid: u32) -> String {
    let name = uzers::get_user_by_uid(uid).map(|user| user.name().to_string_lossy().into_owned());
    format!("user {}", name.unwrap_or_else(|| uid.to_string()))
}

/// Returns those of `folders`, of `state_dir` and of the symbolic links on the way to it that are not root's. If there
/// are none, returns the nearest folder above that is not root's: its owner can replace everything below it.
fn owned_by_others(state_dir: &Path, folders: &[StateDir]) -> Vec<(PathBuf, Metadata)> {
    let itself = |path: &Path| Some((path.to_owned(), path.symlink_metadata().ok()?));
    let folders = folders.iter().filter_map(|folder| itself(folder.dir()));
    let state = state_dir
        .metadata()
        .ok()
        .map(|found| (state_dir.to_owned(), found));
    // A slash at the end of a path would make the kernel follow a link there.
    let plain: PathBuf = std::path::absolute(state_dir)
        .as_deref()
        .unwrap_or(state_dir)
        .components()
        .collect();
    let links = plain
        .ancestors()
        .filter_map(itself)
        .filter(|(_, found)| found.is_symlink());
    let is_foreign = |(_, found): &(PathBuf, Metadata)| found.uid() != 0;
    let owned: Vec<_> = folders
        .chain(state)
        .chain(links)
        .filter(is_foreign)
        .collect();
    if owned.is_empty() {
        Vec::from_iter(plain.ancestors().filter_map(itself).find(is_foreign))
    } else {
        owned
    }
}

/// Returns the primary group and all groups of a file's owner. Like the service, the command also gets the groups that
/// may read the configuration, because passwords and certificates lie beside it.
fn groups(owner: &Metadata, config: &Path) -> (Gid, Vec<Gid>) {
    let user = uzers::get_user_by_uid(owner.uid());
    let without_account = if owner.gid() == 0 {
        NO_GROUP
    } else {
        owner.gid()
    };
    let primary = user
        .as_ref()
        .map_or(without_account, uzers::User::primary_group_id);
    let own = user
        .and_then(|user| user.groups())
        .into_iter()
        .flatten()
        .map(|group| group.gid());
    let readers = config
        .ancestors()
        .take(2)
        .filter_map(|path| path.metadata().ok());
    let readers = readers
        .filter(|found| found.mode() & 0o040 != 0)
        .map(|found| found.gid());
    (
        Gid::from_raw(primary),
        own.chain(readers)
            .filter(|gid| *gid != 0)
            .map(Gid::from_raw)
            .collect(),
    )
}
