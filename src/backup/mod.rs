//! Backups: `backup` and `check` here; what `run` does in `ship` and `capture`; and reading them in `read`.

pub(crate) mod capture;
pub(crate) mod files;
pub(crate) mod judge;
pub(crate) mod read;
pub(crate) mod ship;

use std::sync::Arc;

use driftless_core::convert::Largest;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Finding, Hold, Layout};
use driftless_core::telemetry::waits::waiting;
use driftless_journal::backup::{Items, Origin, SnapshotInfo, Uploader};
use driftless_lifecycle::{Action, Command, PrimaryClaim};
use driftless_teleport::filter::classes::{self, Class};

use crate::config::{AnyPipeline, Backup, Config, Threshold};
use crate::pipeline::shared::Log;
use crate::recovery::direction;
use crate::recovery::sites::ClusterSites;
use crate::registry::{codec, converter};
use crate::state_dir::StateDir;

/// Returns the pipelines that have a backup.
///
/// # Errors
/// Config, if there is none.
pub(crate) fn configured(config: &Config) -> Result<Vec<(AnyPipeline, Backup)>> {
    let all: Vec<_> = config
        .sources()
        .filter_map(|one| Some((one.clone(), one.backup?)))
        .collect();
    let none = "cannot find a backup: no chosen pipeline has the key `backup`; `driftless init --backup-to URI` writes it";
    if all.is_empty() {
        Err(Error::config(none))
    } else {
        Ok(all)
    }
}

/// Returns the threshold with which a backup judges the changes itself, because the pipeline has no replica.
fn own_brake(pipeline: &AnyPipeline) -> Option<Threshold> {
    match &pipeline.dst {
        None => pipeline.brake,
        Some(dst) => (dst.is_topic() && dst.layout() == Layout::Cluster).then(Threshold::default),
    }
}

fn resumed(local: &StateDir) -> Option<jiff::Timestamp> {
    local.state().resumed
}

/// Returns the disaster in the journal `log` that the backup's own brake finds, unless an operator has accepted it.
pub(crate) async fn pending(
    config: &Config,
    pipeline: &AnyPipeline,
    log: &Log,
) -> Result<Option<Hold>> {
    let Some(threshold) = pipeline.backup.as_ref().and(own_brake(pipeline)) else {
        return Ok(None);
    };
    let accepted = resumed(&StateDir::new(&config.state_dir, &pipeline.name));
    judge::first_hold(
        log.clone(),
        None,
        Arc::clone(&pipeline.src),
        threshold,
        accepted,
    )
    .await
}

/// Accepts all changes so far for the backups that have no replica. Returns the names of their pipelines.
///
/// # Errors
/// Config, if a pipeline without a destination has not run with this `state_dir`.
pub(crate) fn resume(config: &Config) -> Result<Vec<String>> {
    let (mut names, now) = (Vec::new(), jiff::Timestamp::now());
    for pipeline in config
        .sources()
        .filter(|one| one.backup.is_some() && own_brake(one).is_some())
    {
        let local = StateDir::new(&config.state_dir, &pipeline.name);
        if local.update(|state| state.resumed = Some(now)).is_ok() {
            names.push(pipeline.name);
        } else if pipeline.dst.is_none() {
            let what = format!(
                "cannot write to {}; run `resume` on the machine that runs the pipeline",
                local.dir().display()
            );
            return Err(Error::config(what));
        }
    }
    Ok(names)
}

fn uploader(
    pipeline: &AnyPipeline,
    backup: &Backup,
    timeline: Option<PrimaryClaim>,
) -> Result<Uploader> {
    let (src, own) = (&*pipeline.src, pipeline.src.registration());
    let origin = Origin {
        pipeline: pipeline.name.clone(),
        timeline: timeline.map(Box::new),
        backend: src.backend().to_string(),
        dataset: src.dataset(),
        threshold: own_brake(pipeline)
            .or(pipeline.brake)
            .map(|brake| (brake.percent, brake.min_items)),
    };
    let items = match src.layout() {
        Layout::Raw => None,
        Layout::Cluster => Some(Items {
            codec: codec(src)?,
            converter: converter(own, own, Layout::Cluster, &Largest::default())?,
            is_heartbeat: |key| {
                classes::of(key).is_some_and(|found| found.class == Class::Presence)
            },
        }),
    };
    Ok(Uploader::new(backup.open()?, origin, items))
}

/// A backup that was made on demand.
pub struct BackedUp {
    /// The backend that was read.
    pub source: String,
    /// What was written.
    pub snapshot: SnapshotInfo,
    /// Number of saved files.
    pub files: usize,
    /// Why the others are missing.
    pub unread: Vec<Error>,
}

/// Backs up the primary of a pipeline of the written file, as it is now. Needs no change stream, and no running process.
///
/// # Errors
/// Those of the source, and of [`Uploader::back_up`].
pub(crate) async fn back_up(
    config: &Config,
    pipeline: &AnyPipeline,
    backup: &Backup,
) -> Result<BackedUp> {
    let mut primary = pipeline.clone();
    let mut timeline = None;
    if let Some(replica) = config.replica_of(pipeline) {
        // A snapshot of an abandoned source would be the newest one, so a restore would undo all since the failover.
        let view = ClusterSites::open(config, replica)?.observe().await;
        let actions = view
            .decide(Command::Backup)
            .await
            .map_err(|error| error.during(format!("back up {}", pipeline.name)))?;
        let [Action::Protect(site)] = actions[..] else {
            return Err(Error::bug("cannot back up: the life cycle names no site"));
        };
        view.warn_if_unconfirmed(site);
        view.try_to_remember();

        primary.src = direction::reader_of(config, replica, view.topology.direction_from(site)).src;
        timeline = Some(view.topology.current().clone());
    }

    let source = config.open_source(&primary)?;
    let mut uploader = uploader(&primary, backup, timeline)?;
    let (files, unread) = files::read(&backup.files).await;
    let writing = Box::pin(uploader.back_up(&*source.store, &files));
    let snapshot = waiting(
        format!("the backup of {} in {}", source.place, backup.location),
        writing,
    )
    .await?;
    Ok(BackedUp {
        source: source.place,
        snapshot,
        files: files.len(),
        unread,
    })
}

/// Returns the pipelines that write to `backup`.
pub(crate) fn writers(config: &Config, backup: &Backup) -> Vec<AnyPipeline> {
    let uri = backup.location.to_string();
    let is_it = |own: &Backup| own.location.to_string() == uri;
    config
        .sources()
        .filter(|one| one.backup.as_ref().is_some_and(is_it))
        .collect()
}

/// Tells this machine's writer of `backup` to ship everything again.
pub(crate) fn report_damage(config: &Config, backup: &Backup) {
    for writer in writers(config, backup) {
        let local = StateDir::new(&config.state_dir, &writer.name);
        if local.dir().is_dir() {
            local.note(|state| state.backup_damaged = Some(jiff::Timestamp::now()));
        }
    }
}

/// Checks a backup's bucket and files. Changes nothing.
pub(crate) async fn findings(backup: &Backup) -> Vec<Finding> {
    let mut found: Vec<_> = files::read(&backup.files)
        .await
        .1
        .iter()
        .map(Finding::of_error)
        .collect();
    let asked = async {
        let repository = backup.open()?;
        if repository.store.exists().await? {
            Box::pin(repository.newest()).await?;
        }
        repository.store.findings().await
    };
    let asked = waiting(format!("{} to answer", backup.location), asked).await;
    found.extend(asked.unwrap_or_else(|error| vec![Finding::of_error(&error)]));
    found
}
