//! Makes this process the owner of a pipeline. The owner's id is in the file `state_dir/<name>/owner`. The process
//! locks that file until it exits.
//!
//! A process with the previous owner's id may claim the pipeline without waiting, so a restart after a crash is
//! immediate. That is safe only if no two processes use one id at the same time. On one machine, the lock ensures this:
//! a second process must wait for the lock before it claims the pipeline. Locks may not work between machines that
//! share the directory. So the id contains the machine's boot id, which makes each machine a different owner.

use std::fs::{File, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::OwnerId;
use rustix::fs::Access;
use rustix::io::Errno;
use uuid::Uuid;

use crate::state_dir::{StateDir, unusable};

/// How often to poll a lock.
const POLL: Duration = Duration::from_millis(50);

/// The right to act as the owner of a pipeline. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct PipelineOwnership {
    owner: OwnerId,
    /// Holds the lock. Dropping the file releases it.
    _lock: File,
}

impl PipelineOwnership {
    /// Returns the owner's id.
    pub(crate) fn owner(&self) -> &OwnerId {
        &self.owner
    }
}

/// Makes this process the owner of the directory `local`. Returns `None` while another process of this machine is the
/// owner.
///
/// # Errors
/// Config, if the directory cannot be used.
pub(crate) fn acquire(local: &StateDir) -> Result<Option<PipelineOwnership>> {
    local.make()?;
    let mut lock = local.open("owner")?;
    let path = local.file("owner");
    let failed = |error| unusable("lock", &path, error);
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(failed(error)),
    }
    let mut text = String::new();
    // LIMIT: a UUID and a newline; anything longer is not an owner's id.
    (&mut lock)
        .take(64)
        .read_to_string(&mut text)
        .map_err(failed)?;
    let id = match text.trim() {
        // No process has written an id yet: the file is new, or the process that created it crashed first.
        "" => {
            let id = Uuid::new_v4();
            lock.rewind()
                .and_then(|()| writeln!(lock, "{id}"))
                .and_then(|()| lock.sync_all())
                .map_err(failed)?;
            id
        }
        text => parse(local, text)?,
    };
    Ok(Some(PipelineOwnership {
        owner: named(id),
        _lock: lock,
    }))
}

/// Repeats an `attempt` to take a lock until it has a result, for at most `patience`.
///
/// # Errors
/// Those of `attempt`.
pub(crate) async fn poll_lock<T>(
    patience: Duration,
    attempt: impl Fn() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let begun = Instant::now();
    loop {
        let result = attempt()?;
        if result.is_some() || begun.elapsed() >= patience {
            return Ok(result);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Fails if [`acquire`] would. Creates and locks nothing.
///
/// # Errors
/// Those of [`acquire`].
pub(crate) fn may_acquire(local: &StateDir) -> Result<()> {
    local.may_make()?;
    let path = local.file("owner");
    match rustix::fs::access(&path, Access::READ_OK | Access::WRITE_OK) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(unusable("open", &path, error.into())),
    }
    match local.read("owner").unwrap_or_default().trim() {
        "" => Ok(()),
        text => parse(local, text).map(drop),
    }
}

fn parse(local: &StateDir, text: &str) -> Result<Uuid> {
    let what = "it does not hold an owner's id; delete it and start again";
    text.parse().map_err(|_| {
        Error::config(format!(
            "cannot read {}: {what}",
            local.file("owner").display()
        ))
    })
}

/// Makes this process the owner of the directory `local`. `attempt` names the operation, for the error.
///
/// # Errors
/// Config, if another process of this machine is the owner, or if the directory cannot be used.
pub(crate) fn acquire_or_fail(local: &StateDir, attempt: &str) -> Result<PipelineOwnership> {
    let why = || {
        format!(
            "another process of this machine runs a pipeline of this name; {}",
            local.lock_advice()
        )
    };
    acquire(local)?.ok_or_else(|| Error::config(why()).during(attempt))
}

/// Returns the id under which this machine owns the directory `local`, and gives it one if it has none.
///
/// # Errors
/// Those of [`acquire`].
pub(crate) fn identify(local: &StateDir) -> Result<OwnerId> {
    match peek(local) {
        Some(owner) => Ok(owner),
        None => Ok(acquire_or_fail(local, "name this machine")?.owner),
    }
}

/// Returns the current or last owner of the directory `local`. Claims nothing. Returns `None` if there never was an
/// owner.
pub(crate) fn peek(local: &StateDir) -> Option<OwnerId> {
    let text = local.read("owner")?;
    text.trim().parse().ok().map(named)
}

/// Whether `owner` has worked with the directory `local`, perhaps before a reboot or under another host name.
pub(crate) fn is_this_folder(local: &StateDir, owner: &OwnerId) -> bool {
    let id = local
        .read("owner")
        .and_then(|text| text.trim().parse::<Uuid>().ok());
    id.is_some_and(|id| owner.0.starts_with(&id.to_string()))
}

fn named(id: Uuid) -> OwnerId {
    // Empty if the system has no boot id.
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    OwnerId(format!("{id}@{} {}", boot.trim(), host()))
}

/// Returns the name of this host. In Kubernetes, that is the name of the pod.
pub(crate) fn host() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn owner_id_is_stable_and_has_one_holder() {
        let dir = tempfile::tempdir().unwrap();
        let local = StateDir::new(&dir.path().join("state"), "pipeline");
        let first = acquire(&local).unwrap().unwrap();
        assert!(
            acquire(&local).unwrap().is_none(),
            "a second process must wait"
        );
        let id = first.owner().clone();
        assert_eq!(peek(&local).as_ref(), Some(&id));
        drop(first);
        assert_eq!(*acquire(&local).unwrap().unwrap().owner(), id);
        let other = StateDir::new(&dir.path().join("state"), "other");
        assert_ne!(*acquire(&other).unwrap().unwrap().owner(), id);
        for (path, mode) in [
            (local.dir().to_owned(), 0o700),
            (local.file("owner"), 0o600),
        ] {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
        }
    }

    #[test]
    fn invalid_owner_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let local = StateDir::new(dir.path(), "pipeline");
        local.make().unwrap();
        std::fs::write(local.file("owner"), "no id\n").unwrap();
        let error = acquire(&local).unwrap_err().to_string();
        assert!(
            error.contains("pipeline/owner: it does not hold an owner's id"),
            "{error}"
        );
    }
}
