//! Backups: `backup` and `check` here; what `run` does in `continuous_backup` and `backup_only_pipeline`.
//! `pitr::backup_history` reads them.

pub(crate) mod backup_only_pipeline;
pub(crate) mod cluster_members;
pub(crate) mod continuous_backup;
mod damage_decision;
pub(crate) mod damage_scanner;
pub(crate) mod extra_file_backup;
pub(crate) mod installation_identity;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use driftless_backup::{
    BackedUpBrakeState, BackupContentKind, BackupFolderCheck, BackupOriginPipeline, BackupUploader,
    CompleteBackupSnapshot, ProductionSourceEvidence,
};
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::PipelineId;
use driftless_core::model::{BrakeHold, CheckFinding, DataLayout, TopicPartition};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_lifecycle::{ConfiguredSite, PrimaryClaim};
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::cluster_summary::derived_id;
use driftless_teleport::init::BackedUpTeleportConfig;
use jiff::Timestamp;

use crate::backup::cluster_members::BackupMemberShipper;
use crate::backup::damage_scanner::SnapshotItemCounter;
use crate::backup::installation_identity::{read_mark, refuse_live_production};
use crate::config::{AnyPipeline, BackupConfig, BackupMemberConfig, Config};
use crate::known_folder::{FolderContents, KnownFolder};
use crate::pipeline::source_readers::{self};
use crate::pitr::history_writer;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::ClusterView;
use crate::sites::replication_direction;
use crate::state_dir::{StateDir, unusable};

/// Returns the pipelines that have a backup.
///
/// # Errors
/// Config, if there is none.
pub(crate) fn configured(config: &Config) -> Result<Vec<(AnyPipeline, BackupConfig)>> {
    let all: Vec<_> = config
        .sources()
        .filter_map(|one| Some((one.clone(), one.backup?)))
        .collect();
    if all.is_empty() {
        return Err(
            Error::config("cannot find a backup: no chosen pipeline has the key `backup`")
                .with_remedy("To write a file with one, give `init`", "--backup-to URI"),
        );
    }
    Ok(all)
}

fn resumed(local: &StateDir) -> Option<Timestamp> {
    local.state().resumed
}

/// Accepts the changes of a primary without a replica up to the time `until`. The next entry of its backup records
/// that.
///
/// # Errors
/// Config, if the pipeline has not run with this `state_dir`.
pub(crate) fn accept(local: &StateDir, until: Timestamp) -> Result<()> {
    local
        .update(|state| state.resumed = Some(until))
        .map_err(|_| {
            Error::config(format!(
                "cannot write to {}; run `resume` on the machine that runs the pipeline",
                local.dir().display()
            ))
        })
}

/// Brings an acceptance into the backup of the pipeline `name`, or waits until the process of this machine has. Until
/// then, it would be lost with the machine.
pub(crate) async fn record_acceptance(config: &Config, name: &str) -> Result<()> {
    let local = StateDir::new(&config.state_dir, name);
    let backup = config
        .sources()
        .find(|one| one.name == name)
        .and_then(|one| Some((one.backup.clone()?, one)));
    let Some((backup, pipeline)) = backup.filter(|(_, one)| config.replica_of(one).is_none())
    else {
        return Ok(());
    };
    if let Some(_ownership) = crate::pipeline_ownership::acquire(&local)? {
        let backing_up = back_up(
            config,
            &pipeline,
            &backup,
            ProductionSourceEvidence::Unknown,
        );
        return backing_up.await.map(drop);
    }

    let timing = config.timing;
    let repository = backup.open()?;
    let resumed = resumed(&local);
    // Commit times may be rounded down, so the accepted time may have passed that of the damage before.
    let has_it = |brake: &BackedUpBrakeState| {
        brake.accepted >= resumed
            && brake
                .hold
                .as_ref()
                .is_none_or(|hold| Some(hold.since) > resumed)
    };
    let recorded = async {
        while !matches!(Box::pin(repository.head()).await, Ok(Some(head)) if has_it(&head.brake)) {
            tokio::time::sleep(timing.periods.backup / 10).await;
        }
    };
    let patience = timing.periods.backup * 2 + timing.limits.answer;
    if tokio::time::timeout(patience, waiting("the backup to record that", recorded))
        .await
        .is_err()
    {
        tracing::warn!("only this machine knows of the acceptance so far; see `driftless status`");
    }
    Ok(())
}

/// Returns the addresses of the sites of a pipeline, that of its source first.
fn site_addresses(config: &Config, pipeline: &AnyPipeline) -> Result<Vec<String>> {
    match config.replica_of(pipeline) {
        Some(replica) => {
            Ok(ClusterSites::open(config, replica)?.addresses(pipeline.direction.source))
        }
        None => Ok(vec![config.open_source(pipeline)?.place]),
    }
}

/// Returns the folder of the `backup` of the pipeline `name`; `None` for a bucket.
fn known_folder(config: &Config, name: &str, backup: &BackupConfig) -> Option<KnownFolder> {
    let local = StateDir::new(&config.state_dir, name);
    KnownFolder::of_store(&backup.location, FolderContents::Backup, &local)
}

fn folder_check(folder: KnownFolder) -> BackupFolderCheck {
    Arc::new(move || {
        let folder = folder.clone();
        Box::pin(async move {
            folder.require_mounted().await?;
            folder.remember().await
        })
    })
}

/// Returns the writer of the `backup` of `pipeline`.
fn uploader(
    config: &Config,
    pipeline: &AnyPipeline,
    backup: &BackupConfig,
    sites: Vec<String>,
    timeline: Option<PrimaryClaim>,
) -> Result<BackupUploader> {
    let src = &*pipeline.src;
    let origin = BackupOriginPipeline {
        pipeline: pipeline.name.clone(),
        timeline: timeline.map(Box::new),
        backend: src.backend().to_string(),
        dataset: src.dataset(),
        lacks_commit_times: src.traits().lacks_commit_times,
        sites,
        host: crate::pipeline_ownership::host(),
        declared: None,
        members: backup
            .members
            .iter()
            .map(|member| (member.name().to_owned(), member.kind()))
            .collect(),
    };
    let items = source_readers::items(src)?;
    let mut uploader = BackupUploader::new(backup.open()?, origin, items);
    uploader.folder_check = known_folder(config, &pipeline.name, backup).map(folder_check);
    Ok(uploader)
}

/// Says that a source is backed up as a branch, if it is.
fn branch_notice(uploader: &BackupUploader) -> Option<String> {
    let production = uploader.production_origin()?;
    Some(format!(
        "production is {} on {}, so this source is backed up as a branch, which a plain restore \
         does not take; to make it production, run `driftless backup --production`",
        production.sites.first()?,
        production.host
    ))
}

fn hold_notice(hold: &BrakeHold) -> String {
    format!(
        "a restore takes an earlier state, because {}; if that was intentional, run `driftless resume`",
        hold.cause()
    )
}

/// A backup that was made on demand.
pub struct OnDemandBackup {
    /// The backend that was read.
    pub source: String,
    /// What was written.
    pub snapshot: CompleteBackupSnapshot,
    /// Number of saved files.
    pub files: usize,
    /// The pipelines whose audit events or recordings were saved.
    pub members: Vec<String>,
    /// Why other files or members are missing.
    pub unread: Vec<Error>,
    /// Where it is: the configured backup, or a branch of it.
    pub uri: String,
    /// Why a plain restore does not take it, in one sentence each.
    pub warnings: Vec<String>,
}

/// Backs up the primary of a pipeline of the written file, as it is now. Needs no change stream, and no running process.
///
/// # Errors
/// Those of the source, and of [`BackupUploader::back_up`].
pub(crate) async fn back_up(
    config: &Config,
    pipeline: &AnyPipeline,
    backup: &BackupConfig,
    standing: ProductionSourceEvidence,
) -> Result<OnDemandBackup> {
    // A snapshot of an abandoned source would be the newest one, so a restore would undo all since the failover.
    let (primary, timeline) = replication_direction::primary_of(config, pipeline)
        .await
        .map_err(|error| error.during(format!("back up {}", pipeline.name)))?;

    Box::pin(refuse_half_restored(config, &primary)).await?;
    let mut uploader = uploader(
        config,
        &primary,
        backup,
        site_addresses(config, &primary)?,
        timeline,
    )?;
    uploader.standing = standing;
    uploader
        .identify_source(Box::pin(read_mark(config, &primary, config.timing.limits.answer)).await?);
    if standing == ProductionSourceEvidence::Declared
        && Box::pin(uploader.has_other_production()).await?
    {
        Box::pin(refuse_live_production(uploader.repository(), config.timing))
            .await
            .map_err(|error| error.during(format!("make {} production", pipeline.name)))?;
    }
    let mut done = Box::pin(take_snapshot(config, &primary, backup, &mut uploader)).await?;

    let is_suspect = StateDir::new(&config.state_dir, &pipeline.name)
        .state()
        .backup_damaged
        .is_some();
    let folder = known_folder(config, &pipeline.name, backup);
    for member in &backup.members {
        let shipping = async {
            BackupMemberShipper::open(config, member, primary.direction, folder.clone())?
                .ship_once(uploader.repository(), is_suspect)
                .await
        };
        match waiting(
            format!("the backup of {}", member.name()),
            Box::pin(shipping),
        )
        .await
        {
            Ok(()) => done.members.push(member.name().to_owned()),
            Err(error) => done
                .unread
                .push(error.during(format!("back up {}", member.name()))),
        }
    }
    Ok(done)
}

/// Returns the checkpoint that shows an unfinished restore of `pipeline`, at a site without a record.
pub(crate) fn restore_id(pipeline: &str) -> PipelineId {
    PipelineId::new(history_writer::name(pipeline, "restore"))
}

/// Fails if a restore into the source of a cluster without a replica was interrupted. With one, its record says so.
async fn refuse_half_restored(config: &Config, pipeline: &AnyPipeline) -> Result<()> {
    if pipeline.src.layout() != DataLayout::Cluster || config.replica_of(pipeline).is_some() {
        return Ok(());
    }

    let Ok(site) = config.open_sink(&pipeline.clone().with_dst(Arc::clone(&pipeline.src))) else {
        return Ok(());
    };
    match site.sink.inspect(&restore_id(&pipeline.name)).await {
        Ok(Some(_)) => Err(Error::config(format!(
            "cannot back up {}: a restore has not finished there; run that `driftless restore` again",
            site.place
        ))),
        Err(error) if error.kind().is_transient() => Err(error),
        // A source that driftless may only read has no checkpoints.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Saves the state and the files of `primary` as they are now. Starts again if a migration of the source outdates the
/// snapshot before all tables are read.
async fn take_snapshot(
    config: &Config,
    primary: &AnyPipeline,
    backup: &BackupConfig,
    uploader: &mut BackupUploader,
) -> Result<OnDemandBackup> {
    /// LIMIT: a deployment may run several migrations in a row, and each attempt may read the whole source.
    const RESTARTS: u32 = 9;
    for _ in 0..RESTARTS {
        match Box::pin(try_snapshot(config, primary, backup, uploader)).await {
            Err(error) if error.kind() == driftless_core::error::ErrorKind::StageLost => {
                tracing::info!(%error, "starting the backup again");
            }
            done => return done,
        }
    }
    Box::pin(try_snapshot(config, primary, backup, uploader)).await
}

async fn try_snapshot(
    config: &Config,
    primary: &AnyPipeline,
    backup: &BackupConfig,
    uploader: &mut BackupUploader,
) -> Result<OnDemandBackup> {
    let mut source = config.open_source(primary)?;
    let census = primary
        .brake_threshold()
        .map(|threshold| damage_scanner::rules_of(primary, threshold).map(SnapshotItemCounter::new))
        .transpose()?;
    if let Some(census) = &census {
        source.transform(&(Arc::clone(census) as _));
    }

    let local = StateDir::new(&config.state_dir, &primary.name);
    let mut hold = None;
    let judge = |brake: &mut BackedUpBrakeState, time| {
        match &census {
            Some(census) => census
                .verdict(time)
                .record(brake, resumed(&local), Some(time)),
            None => *brake = BackedUpBrakeState::default(),
        }
        hold.clone_from(&brake.hold);
    };

    let (files, unread) = extra_file_backup::read_all(config, backup).await;
    let writing = Box::pin(uploader.back_up(&*source.store, &files, judge));
    let snapshot = waiting(
        format!("the backup of {} in {}", source.place, backup.location),
        writing,
    )
    .await?;
    if hold.is_some() {
        // `resume` needs it, also where `run` has never run.
        drop(local.make());
    }

    Ok(OnDemandBackup {
        source: source.place,
        snapshot,
        files: files.len(),
        members: Vec::new(),
        unread,
        uri: uploader.repository().settings.to_string(),
        warnings: hold
            .iter()
            .map(hold_notice)
            .chain(branch_notice(uploader))
            .collect(),
    })
}

/// Tells the backup of a cluster that the timeline of `view` has begun, and gives that its first snapshot. No command
/// fails for a bucket, or waits long for it.
pub(crate) async fn begin_timeline(config: &Config, view: &ClusterView) {
    let replica = config
        .all_pipelines()
        .find(|one| TopicPartition::pipeline(&one.name) == view.sites.name());
    let (Some(replica), Some(site)) = (replica, view.topology.primary()) else {
        return;
    };

    // The pipeline may point either way.
    let side = if site == replica.destination() {
        ConfiguredSite::Dst
    } else {
        ConfiguredSite::Src
    };
    let primary =
        replication_direction::reader_of(config, replica, view.topology.direction_from(side));
    let Some(backup) = &primary.backup else {
        return;
    };

    let claim = view.topology.current();
    let ours = claim.timeline.fork().and_then(|fork| fork.cluster.as_ref());
    let is_foreign = |id: &str| ours.is_some_and(|ours| *ours != derived_id(id).to_string());
    let sites = view.sites.addresses(site);
    let recording = async {
        let is_new = backup
            .open()?
            .announce(claim, sites.clone(), is_foreign)
            .await?;
        if is_new && primary.src.layout() == DataLayout::Cluster {
            failpoint::reach("timeline-announced");
            let mut uploader = uploader(config, &primary, backup, sites, Some(claim.clone()))?;
            Box::pin(take_snapshot(config, &primary, backup, &mut uploader)).await?;
        }
        Ok::<_, Error>(())
    };

    let recorded = tokio::time::timeout(config.timing.limits.answer, Box::pin(recording)).await;
    if !matches!(recorded, Ok(Ok(()))) {
        tracing::warn!(
            "{} has not recorded the new timeline; `driftless run` and `driftless backup` do that",
            backup.location
        );
    }
}

/// Tells this machine's writer of `backup` to ship everything again.
pub(crate) fn report_damage(config: &Config, backup: &BackupConfig) {
    for writer in config.writers_of(backup) {
        let local = StateDir::new(&config.state_dir, &writer.name);
        if local.make().is_ok() {
            local.note(|state| state.backup_damaged = Some(Timestamp::now()));
        }
    }
}

/// Checks a backup's bucket and files. Changes nothing.
pub(crate) async fn findings(
    config: &Config,
    name: &str,
    backup: &BackupConfig,
    layout: DataLayout,
) -> Vec<CheckFinding> {
    let (files, unread) = extra_file_backup::read(&backup.files).await;
    let mut found: Vec<_> = unread.iter().map(CheckFinding::of_error).collect();
    if layout == DataLayout::Cluster {
        let teleport = files
            .iter()
            .find_map(|file| BackedUpTeleportConfig::parse(&file.contents));
        let kinds: Vec<_> = backup
            .members
            .iter()
            .map(BackupMemberConfig::kind)
            .collect();
        for part in uncovered(&kinds, teleport.is_some()) {
            found.push(CheckFinding::warning(
                format!("the backup lacks {part}"),
                "`driftless init --backup-to` writes a file that has all of a cluster",
            ));
        }

        let named = teleport.iter().flat_map(BackedUpTeleportConfig::files);
        for file in named.filter(|file| file.is_file() && !backup.files.contains(file)) {
            found.push(CheckFinding::warning(
                format!(
                    "the backup lacks {}, which the cluster uses",
                    file.display()
                ),
                "add it to `files`",
            ));
        }
    }

    if let Some(file) = backup
        .recipient_files
        .iter()
        .find(|file| is_world_readable(file))
    {
        let file = file.display();
        found.push(CheckFinding::warning(
            format!("every user can read the recipient in {file}, and can forge a backup with it"),
            format!("chmod o-r {file}"),
        ));
    }

    let asked = async {
        if let Some(folder) = known_folder(config, name, backup) {
            folder.require_mounted().await?;
        }
        let repository = backup.open()?;
        if repository.store.exists().await? {
            Box::pin(repository.newest()).await?;
        }
        repository.store.findings().await
    };
    let asked = waiting(format!("{} to answer", backup.location), asked).await;
    found.extend(asked.unwrap_or_else(|error| vec![CheckFinding::of_error(&error)]));
    found
}

/// Names the parts of a cluster that a backup with members of these `kinds` lacks.
pub(crate) fn uncovered(kinds: &[BackupContentKind], has_config: bool) -> Vec<&'static str> {
    let has_events = kinds.contains(&BackupContentKind::Events)
        || kinds.contains(&BackupContentKind::Objects(ObjectLayout::Athena));
    let parts = [
        (has_events, "the audit events"),
        (
            kinds.contains(&BackupContentKind::Objects(ObjectLayout::Recordings)),
            "the recordings",
        ),
        (has_config, "teleport.yaml"),
    ];
    parts
        .into_iter()
        .filter(|(is_there, _)| !is_there)
        .map(|(_, part)| part)
        .collect()
}

fn is_world_readable(file: &Path) -> bool {
    let allows = |path: &Path, bits| path.metadata().is_ok_and(|found| found.mode() & bits != 0);
    file.canonicalize().is_ok_and(|file| {
        file.is_file()
            && allows(&file, 0o004)
            && file.ancestors().skip(1).all(|folder| allows(folder, 0o001))
    })
}

/// Saves the items of `site`, which a restore or a rewind is about to replace, as a backup of their own: beside
/// `backup`, or else in the folder `local`. Returns its URI.
pub(crate) async fn save_replaced(
    config: &Config,
    site: &AnyPipeline,
    backup: &BackupConfig,
    local: &Path,
) -> Result<String> {
    let source = config.open_source(site)?;
    let rows = ReplacedRows {
        site,
        place: &source.place,
        store: &*source.store,
    };
    save_replaced_rows(config, rows, Some(backup), &backup.keys, local).await
}

/// Rows that a command is about to replace.
pub(crate) struct ReplacedRows<'a> {
    /// A pipeline whose source has them.
    pub site: &'a AnyPipeline,
    /// The address of that source.
    pub place: &'a str,
    pub store: &'a dyn driftless_core::row_store::RowStore,
}

/// Like [`save_replaced`], but also without a `backup`. The folder `local` gets them encrypted with `keys`.
pub(crate) async fn save_replaced_rows(
    config: &Config,
    ReplacedRows { site, place, store }: ReplacedRows<'_>,
    backup: Option<&BackupConfig>,
    keys: &driftless_backup::BackupKeyring,
    local: &Path,
) -> Result<String> {
    let name = format!(
        "replaced-{}",
        Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")
    );
    let save = async |parent: &BackupConfig| {
        let own = BackupConfig {
            location: parent.location.child(&name, ObjectLayout::Backup),
            members: Vec::new(),
            ..parent.clone()
        };
        let answer =
            tokio::time::timeout(config.timing.limits.answer, own.open()?.store.exists()).await;
        answer.map_err(|_| Error::transient("the bucket does not answer"))??;

        if let Some(folder) = known_folder(config, &site.name, parent) {
            folder.require_mounted().await?;
        }

        let mut uploader = uploader(config, site, &own, vec![place.to_owned()], None)?;
        uploader.folder_check = None;
        Box::pin(uploader.back_up(store, &[], |_, _| {}))
            .await
            .map(|_| own.location.uri)
    };

    if let Some(backup) = backup {
        match save(backup).await {
            Err(error) => {
                tracing::warn!(%error, "saving the replaced items on this machine instead")
            }
            saved => return saved,
        }
    }
    let folder = std::path::absolute(local)
        .ok()
        .and_then(|folder| reqwest::Url::from_directory_path(folder).ok())
        .ok_or_else(|| Error::config("cannot find the current folder"))?;
    // Part of a copy is of no use, and may have filled the disk.
    save(&BackupConfig::new(folder.as_str(), keys.clone())?)
        .await
        .inspect_err(|_| drop(std::fs::remove_dir_all(local.join(&name))))
}

/// Lets the history of a pipeline without a replica begin anew, with the state that a restore has given its source.
pub(crate) async fn begin_after_restore(
    config: &Config,
    pipeline: &AnyPipeline,
    backup: &BackupConfig,
) -> Result<()> {
    // It would bring back the undone changes. The backup has the earlier times.
    let journal = source_readers::folder(config, pipeline);
    if journal.is_dir() {
        std::fs::remove_dir_all(&journal).map_err(|error| unusable("remove", &journal, error))?;
    }
    accept(
        &StateDir::new(&config.state_dir, &pipeline.name),
        Timestamp::now(),
    )?;

    let mut uploader = uploader(
        config,
        pipeline,
        backup,
        site_addresses(config, pipeline)?,
        None,
    )?;
    uploader.standing = ProductionSourceEvidence::Restored;
    uploader
        .identify_source(Box::pin(read_mark(config, pipeline, config.timing.limits.answer)).await?);

    Box::pin(take_snapshot(config, pipeline, backup, &mut uploader))
        .await
        .map(drop)
}
