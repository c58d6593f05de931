//! How a command borrows a cluster from the `run` of its machine.
//!
//! The command locks the file `command` in the cluster's folder. The controller leaves the cluster
//! alone while that is locked. The kernel releases the lock, so replication goes on after every
//! refusal, and after `kill -9`.
//!
//! The controller in turn shares a lock on `term` while it works on the cluster. Each takes its own
//! lock before it looks at the other's, so they never both go ahead.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::PeerTimeouts;

use crate::config::Config;
use crate::pipeline::source_readers;
use crate::pipeline_ownership::{self, PipelineOwnership, poll_lock};
use crate::state_dir::{StateDir, unusable};

const COMMAND: &str = "command";
const TERM: &str = "term";

const MAKE_WAY: &str = "the running process to finish its writes";

/// Keeps the controller of this machine from some clusters, until it is dropped.
pub(crate) struct CommandLock {
    _files: Vec<File>,
}

impl CommandLock {
    /// Takes the clusters of `config`, and those that share a journal with one. Returns when their
    /// pipelines have stopped.
    ///
    /// # Errors
    /// Transient, if another command has one, or if the running process does not let go.
    pub(crate) async fn take(config: &Config) -> Result<Self> {
        let mut folders = BTreeSet::new();
        for pipeline in &config.pipelines {
            folders.extend(source_readers::folders(config, pipeline));
            folders.insert(StateDir::new(&config.state_dir, pipeline.cluster_name()));
        }

        Self::take_folders(folders, &config.timing.limits).await
    }

    /// Like [`Self::take`], for the pipelines that only fill a backup.
    pub(crate) async fn take_backups(config: &Config) -> Result<Self> {
        Self::take_folders(folders_of_backups(config).collect(), &config.timing.limits).await
    }

    async fn take_folders(folders: BTreeSet<StateDir>, limits: &PeerTimeouts) -> Result<Self> {
        let mut files = Vec::new();
        for folder in &folders {
            folder.make()?;
            let busy = || {
                Error::transient(
                    "another command of this machine works on the cluster; let it end, and try again",
                )
            };
            files.push(
                waiting(
                    "another command to end",
                    poll_lock(limits.progress, || try_lock(folder, COMMAND)),
                )
                .await?
                .ok_or_else(busy)?,
            );
        }

        for folder in &folders {
            waiting(
                MAKE_WAY,
                poll_lock(limits.progress, || try_lock(folder, TERM)),
            )
            .await?
            .ok_or_else(|| stuck(folder))?;
            drop(own(folder, limits).await?);
            let closed = poll_lock(limits.progress, || Ok(folder.lock_journals().ok())).await?;
            closed.ok_or_else(|| {
                let folder = folder.dir().display();
                Error::config(format!(
                    "a process still writes the journal in {folder}; stop the service, and try again"
                ))
            })?;
        }
        Ok(Self { _files: files })
    }
}

/// Returns the folders of the pipelines that only fill a backup. The controller pauses while a command has any of them.
pub(crate) fn folders_of_backups(config: &Config) -> impl Iterator<Item = StateDir> {
    let pipelines = config.backup_pipelines.iter();
    pipelines.map(|pipeline| StateDir::new(&config.state_dir, &pipeline.name))
}

/// Keeps commands waiting until the result is dropped. Returns `None` if one has the cluster already.
///
/// # Errors
/// Config, if the folder cannot be used.
pub(crate) fn begin_term(folder: &StateDir) -> Result<Option<File>> {
    folder.make()?;
    let file = folder.open(TERM)?;
    match file.try_lock_shared() {
        Ok(()) => Ok((!is_held(folder)).then_some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(unusable("lock", &folder.file(TERM), error)),
    }
}

/// Whether a command has the cluster with this folder.
pub(crate) fn is_held(folder: &StateDir) -> bool {
    let file = File::open(folder.file(COMMAND));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Makes this process the owner of a pipeline, once the controller has yielded to its
/// [`CommandLock`].
///
/// # Errors
/// Transient, if that does not happen.
pub(crate) async fn own(folder: &StateDir, limits: &PeerTimeouts) -> Result<PipelineOwnership> {
    let acquired = poll_lock(limits.progress, || pipeline_ownership::acquire(folder));
    waiting(MAKE_WAY, acquired)
        .await?
        .ok_or_else(|| stuck(folder))
}

fn stuck(folder: &StateDir) -> Error {
    Error::transient(format!(
        "the process that runs this pipeline does not make way; find it with `fuser {}/*`, end it, and try again",
        folder.dir().display()
    ))
}

pub(crate) fn try_lock(folder: &StateDir, name: &str) -> Result<Option<File>> {
    let file = folder.open(name)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(unusable("lock", &folder.file(name), error)),
    }
}
