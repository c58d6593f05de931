//! `restore`, for the command line and the library. It brings back a whole installation, in this order:
//!
//! 1. The files, such as `teleport.yaml`, `host_uuid` and driftless's own configuration.
//! 2. The state, with the recent heartbeats of the cluster's agents. Auth servers may start after this step.
//! 3. The audit events and the recordings.
//!
//! Invariants:
//! - Every refusal comes before the first write, and names what would be missing.
//! - Repeating an interrupted restore continues it.

mod copy;
mod destination_progress;
mod installation_files;
mod member_writer;
mod members;
mod request;
mod review;
mod site;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_backup::BackupEntryManifest;
use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::{Error, Result};
use driftless_core::model::DatasetKind;
use driftless_lifecycle::ConfiguredSite;
use driftless_lifecycle::recovery_point::{
    Chosen, Moment, RecoveryCopy, RecoveryOverrides, RecoveryTarget, Wanted,
};
use driftless_teleport::cluster_summary::{self, ClusterSummary};
use driftless_teleport::filter::item_classes::ItemClass;
use tokio_util::sync::CancellationToken;

use self::copy::CopyRestore;
use self::destination_progress::DestinationProgress;
use self::installation_files::{BackedUpFiles, PlannedFiles};
pub use self::member_writer::MemberRestoreReport;
use self::members::PlannedMembers;
pub(crate) use self::request::{
    RestoreEvent, RestoreObserver, RestoreRequest, RestoredBackendRole, RestoredCluster,
    RestoredState,
};
pub use self::request::{RestoreOptions, SiteRestoreReport};
use self::site::SiteRestore;
use crate::config::{self, AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::live_status::LiveStatus;
use crate::pitr::backup_history;
use crate::pitr::journal_inspection::HistoryBound;
use crate::recovery::gather::{ANYWHERE, HistoryState, JournalSelection, RecoveryGatherer};
use crate::registry::codec;

/// Restores the only cluster of the `written` file into one of its sites.
pub(crate) async fn restore_in_place(
    written: &Config,
    options: RestoreOptions,
) -> Result<SiteRestoreReport> {
    let no_cluster = || {
        Error::config(
            "cannot restore in place: choose one pipeline that copies all of a cluster's state",
        )
    };
    let origin = match (&written.leaders()[..], options.to) {
        ([pipeline], PipelineSide::Source) => {
            written.origin_of(pipeline).unwrap_or(pipeline).to_any()
        }
        ([pipeline], PipelineSide::Sink) => AnyPipeline {
            dst: Some(Arc::clone(&pipeline.dst)),
            ..written.origin_of(pipeline).unwrap_or(pipeline).to_any()
        },
        ([], _) => {
            let mut states = written.sources();
            let state = states.find(|one| one.src.dataset() == DatasetKind::Cluster);
            state.ok_or_else(no_cluster)?
        }
        _ => return Err(no_cluster()),
    };

    let request = RestoreRequest::of_options(options, &origin)?;
    let mut collector = request::ReportCollector::default();
    let stop = CancellationToken::new();
    Box::pin(restore(
        written,
        Some(origin),
        &request,
        &mut collector,
        &stop,
    ))
    .await?;
    collector.report.ok_or_else(no_cluster)
}

/// Restores the source of the `written` pipeline; without a configuration, that of the request's backup. Returns the
/// cluster, if auth servers are meant to start on the result.
///
/// # Errors
/// Config, for a refusal. Transient, if told to stop, or if anything other than the state could not be restored.
pub(crate) async fn restore(
    config: &Config,
    written: Option<AnyPipeline>,
    request: &RestoreRequest,
    observer: &mut impl RestoreObserver,
    stop: &CancellationToken,
) -> Result<Option<RestoredCluster>> {
    if request.if_empty
        && Box::pin(has_nothing_to_do(
            config,
            written.as_ref(),
            request,
            observer,
        ))
        .await?
    {
        return Ok(None);
    }

    let journal = match written.clone() {
        Some(written) => JournalSelection::Ancestry {
            written,
            time: request.at.as_ref().and_then(HistoryBound::time),
        },
        None => JournalSelection::None,
    };
    let mut gatherer =
        RecoveryGatherer::new(config, journal, request.timeline, request.backup.clone());

    // The backup comes first: the destination may need a certificate from it, and `src` may be known only from it.
    let backed_up = Box::pin(open_backup(&mut gatherer, request, observer)).await?;
    let adopted = match (&written, &backed_up) {
        (None, Some(backed_up)) if request.names_site() => {
            Some(backed_up.files.load_configuration(config)?)
        }
        _ => None,
    };
    let (config, written) = match &adopted {
        Some((config, written)) => (config, Some(written.clone())),
        None => (config, written),
    };

    let restoration = Restoration {
        config,
        request,
        gatherer,
        stop,
        has_own_configuration: written.is_some() && adopted.is_none(),
        written,
        backed_up,
    };
    Box::pin(restoration.run(observer)).await
}

/// Whether `--if-empty` leaves the destination alone. Asks the backup only if the destination is empty, so that an
/// outage of the bucket keeps no server from restarting.
async fn has_nothing_to_do(
    config: &Config,
    written: Option<&AnyPipeline>,
    request: &RestoreRequest,
    observer: &mut impl RestoreObserver,
) -> Result<bool> {
    let refusal =
        || Error::config("cannot use `--if-empty` without a configuration; add `-c FILE`");
    let written = written.ok_or_else(refusal)?;
    let dst = config::destination(written, request.to.as_deref(), config.timing)?;

    let reason = if DestinationProgress::read(config, &aim_history(written, dst)).await?
        == DestinationProgress::Occupied
    {
        "the destination is not empty"
    } else if let Some(backup) = &request.backup
        && let repository = backup.open()?
        && repository.store.exists().await?
        && Box::pin(repository.head()).await?.is_none()
    {
        "the backup has no entry yet"
    } else {
        return Ok(false);
    };
    observer
        .report(RestoreEvent::Skipped(reason))
        .map(|()| true)
}

/// Returns the pipeline that leads from a history of `reader` to `dst`, which may be the source itself.
fn aim_history(reader: &AnyPipeline, dst: Arc<dyn EndpointSettings>) -> PipelineConfig {
    let src = backup_history::encoding_of(&*reader.src);
    PipelineConfig {
        src,
        ..reader.clone()
    }
    .with_dst(dst)
}

/// What a backup has beside the state.
struct BackedUpInstallation {
    backup: BackupConfig,
    /// Its newest entry. Audit events and recordings do not go back in time with the state.
    newest: BackupEntryManifest,
    /// The pipeline that has written the wanted state.
    reader: AnyPipeline,
    files: BackedUpFiles,
}

/// Downloads the wanted state, and the files of that time. Returns `None` without an identity, or if the backup cannot
/// be read, and the journal has that state.
async fn open_backup(
    gatherer: &mut RecoveryGatherer,
    request: &RestoreRequest,
    observer: &mut impl RestoreObserver,
) -> Result<Option<BackedUpInstallation>> {
    let Some(backup) = &request.backup else {
        return Ok(None);
    };
    let wanted = request.wanted(request.at.as_ref())?;
    let overrides = RecoveryOverrides::default();

    let mut chosen = gatherer.choose(wanted, ANYWHERE, overrides).await?;
    if chosen.from == RecoveryCopy::Journal {
        if let Some(error) = gatherer.take_failure(RecoveryCopy::Backup, chosen.moment) {
            tracing::warn!(%error, "reading this machine's journal instead");
        }
        match gatherer.choose(Wanted::End, ANYWHERE, overrides).await {
            Ok(end) => chosen = end,
            Err(error) if request.names_other_parts() => return Err(error),
            Err(_) => return Ok(None),
        }
    }

    let HistoryState { reader, log, .. } = gatherer.state_of(&chosen)?;
    let download = log
        .download
        .ok_or_else(|| Error::bug("a state of the backup is no download"))?;
    let head = gatherer.backup_history().await?.head.clone();
    if wanted == Wanted::LastGood {
        for branch in backup.open()?.branches().await? {
            observer.report(RestoreEvent::Branch(&branch))?;
        }
    }

    Ok(Some(BackedUpInstallation {
        backup: backup.clone(),
        newest: head.unwrap_or_else(|| download.last.clone()),
        reader,
        files: BackedUpFiles::stage(&download)?,
    }))
}

/// Where the state goes.
enum StateDestination<'c> {
    Site(Box<SiteRestore<'c>>),
    Copy(Box<CopyRestore<'c>>),
}

impl StateDestination<'_> {
    fn pipeline(&self) -> &PipelineConfig {
        match self {
            Self::Site(site) => &site.pipeline,
            Self::Copy(copy) => &copy.pipeline,
        }
    }

    fn site(&self) -> Option<ConfiguredSite> {
        match self {
            Self::Site(site) => Some(site.to),
            Self::Copy(_) => None,
        }
    }

    /// Whether it is the site that was the primary before.
    fn stays_primary(&self) -> bool {
        matches!(self, Self::Site(site) if site.was_primary)
    }

    fn role(&self) -> RestoredBackendRole {
        match self {
            Self::Site(site) if site.has_peer() => RestoredBackendRole::Primary,
            Self::Copy(copy) if !copy.is_production => RestoredBackendRole::Copy,
            Self::Site(_) | Self::Copy(_) => RestoredBackendRole::Alone,
        }
    }
}

/// One run of the command, for one source.
struct Restoration<'a> {
    config: &'a Config,
    /// The pipeline as the configuration has it.
    written: Option<AnyPipeline>,
    /// Whether that configuration is this machine's, and has not come out of the backup.
    has_own_configuration: bool,
    request: &'a RestoreRequest,
    gatherer: RecoveryGatherer,
    backed_up: Option<BackedUpInstallation>,
    stop: &'a CancellationToken,
}

impl<'a> Restoration<'a> {
    async fn run(mut self, observer: &mut impl RestoreObserver) -> Result<Option<RestoredCluster>> {
        let request = self.request;
        let mut destination = Box::pin(self.find_destination()).await?;
        let site = destination.as_ref().and_then(StateDestination::site);
        if let Some(backed_up) = &mut self.backed_up {
            backed_up.files.select_teleport_config(site);
        }
        let members = Box::pin(self.plan_members(site)).await?;
        let files = self.plan_files(site, &members)?;
        files.list(observer)?;

        let mut progress = DestinationProgress::Empty;
        if let Some(destination) = &destination {
            progress = DestinationProgress::read(self.config, destination.pipeline()).await?;
        }
        // `--force` asks for the state again, whatever an earlier command has left.
        let has_state = request.skip_state
            || (progress == DestinationProgress::LacksMembers && !request.permissions.force);

        let mut cluster = None;
        match destination.as_mut().filter(|_| !has_state) {
            Some(destination) => {
                let restoring =
                    self.restore_state(destination, progress, &files, &members, observer);
                cluster = Box::pin(restoring).await?;
            }
            None if request.dry_run => {}
            None => files.write(observer)?,
        }

        let pipeline = destination.as_ref().map(StateDestination::pipeline);
        let mut failures = Vec::new();
        if let Some(backed_up) = &self.backed_up {
            let restoring = members.restore(
                self.config,
                &backed_up.backup,
                request.dry_run,
                observer,
                self.stop,
            );
            failures = Box::pin(restoring).await?;
        }
        let has_tried_all = members.has_any() && !request.dry_run && !self.stop.is_cancelled();
        if let Some(pipeline) = pipeline.filter(|_| has_tried_all) {
            destination_progress::note_complete(self.config, pipeline).await?;
        }

        self.require_all(failures)?;
        Ok(cluster.map(|cluster| RestoredCluster {
            _staged_files: self
                .backed_up
                .map(|backed_up| backed_up.files.into_staging()),
            ..cluster
        }))
    }

    /// Returns `None` if the operator has asked only for files, audit events or recordings.
    async fn find_destination(&self) -> Result<Option<StateDestination<'a>>> {
        let Self {
            config, request, ..
        } = *self;
        if request.to.is_none() && request.names_other_parts() {
            return Ok(None);
        }

        let reader = match (&self.backed_up, &self.written) {
            (Some(backed_up), Some(written)) => AnyPipeline {
                src: Arc::clone(&backed_up.reader.src),
                ..written.clone()
            },
            (Some(backed_up), None) => backed_up.reader.clone(),
            (None, _) => self
                .gatherer
                .reader()
                .map_err(|error| self.offer_backup(error))?,
        };
        let to = match (&request.to, &self.backed_up) {
            (Some(uri), Some(backed_up)) => Some(backed_up.files.with_staged_paths(uri)),
            (to, _) => to.clone(),
        };
        let dst = config::destination(
            self.written.as_ref().unwrap_or(&reader),
            to.as_deref(),
            config.timing,
        )?;

        let recorded = self.backed_up.as_ref().map(|backed_up| &backed_up.newest);
        let finding = SiteRestore::find(config, request, &reader, recorded, &dst);
        Ok(Some(match Box::pin(finding).await? {
            Some(site) => StateDestination::Site(site.into()),
            None => StateDestination::Copy(CopyRestore::new(config, request, reader, dst)?.into()),
        }))
    }

    fn offer_backup(&self, error: Error) -> Error {
        match &self.written {
            Some(written) if self.request.backup.is_none() => {
                crate::pitr::time_resolver::offer_backup(error, written)
            }
            _ => error,
        }
    }

    /// Decides where the audit events and the recordings go. Without the backup, fails if the `site` lacks any.
    async fn plan_members(&self, site: Option<ConfiguredSite>) -> Result<PlannedMembers> {
        let configured = self
            .written
            .as_ref()
            .and_then(|written| written.backup.as_ref());
        let Some(backed_up) = &self.backed_up else {
            if let (Some(backup), Some(site)) = (configured, site)
                && !self.request.permissions.accept_risk
            {
                Box::pin(members::refuse_missing_parts(self.config, backup, site)).await?;
            }
            return Ok(PlannedMembers::default());
        };

        let mut members = PlannedMembers::of(
            &backed_up.newest,
            backed_up.files.teleport.is_some(),
            |uri| backed_up.files.with_staged_paths(uri),
            self.request,
            self.config,
        )?;
        let server = self
            .server_root(site)
            .zip(backed_up.files.teleport_config());
        if let Some(site) = self.site_to_keep(site) {
            // Without a configuration, the backup's own says where the cluster had them.
            let loaded = configured
                .is_none()
                .then(|| backed_up.files.load_configuration(self.config));
            let loaded = loaded
                .and_then(Result::ok)
                .and_then(|(_, written)| written.backup);
            if let Some(backup) = configured.or(loaded.as_ref()) {
                Box::pin(members.keep_addresses(self.config, backup, site, server.is_some())).await;
            }
        }
        if let Some((root, teleport)) = server {
            members.move_into_data_dir(self.config, teleport, &root)?;
        }
        Ok(members)
    }

    /// Returns the folder below which all files of the backup are restored, if they are.
    fn files_root(&self, site: Option<ConfiguredSite>) -> Option<PathBuf> {
        let is_new_machine =
            self.request.names_site() && !self.has_own_configuration && site.is_some();
        let root = self.request.files_to.clone();
        root.or(is_new_machine.then(|| "/".into()))
    }

    /// Returns that folder, if the cluster is to start with the configuration below it.
    fn server_root(&self, site: Option<ConfiguredSite>) -> Option<PathBuf> {
        let root = self.files_root(site)?;
        let is_in_its_place = self.request.to.is_some() && root == Path::new("/");
        (is_in_its_place || self.request.state_uri().is_some()).then_some(root)
    }

    /// Returns `site`, unless the restored server gets another `data_dir`, and so cannot keep the site's addresses.
    fn site_to_keep(&self, site: Option<ConfiguredSite>) -> Option<ConfiguredSite> {
        site.filter(|_| {
            self.server_root(site)
                .is_none_or(|root| root == Path::new("/"))
        })
    }

    fn plan_files(
        &self,
        site: Option<ConfiguredSite>,
        members: &PlannedMembers,
    ) -> Result<PlannedFiles> {
        let Some(backed_up) = &self.backed_up else {
            return Ok(PlannedFiles::default());
        };
        if let Some(root) = self.files_root(site) {
            let mut planned = backed_up.files.select_all(root);
            if self.server_root(site).is_some() {
                backed_up.files.fit(
                    &mut planned,
                    self.request.state_uri(),
                    self.site_to_keep(site),
                    members,
                )?;
            }
            if !self.request.permissions.force {
                planned.refuse_conflicts()?;
            }
            return Ok(planned);
        }

        // The files of the configuration belong to the first site.
        let configured = self
            .written
            .as_ref()
            .and_then(|written| written.backup.as_ref());
        match configured.filter(|_| site == Some(ConfiguredSite::Src)) {
            Some(backup) => Ok(backed_up.files.select_missing(&backup.files)),
            None => {
                backed_up.files.mention();
                Ok(PlannedFiles::default())
            }
        }
    }

    /// Chooses the state, and writes the files and then the state.
    async fn restore_state(
        &mut self,
        destination: &mut StateDestination<'a>,
        progress: DestinationProgress,
        files: &PlannedFiles,
        members: &PlannedMembers,
        observer: &mut impl RestoreObserver,
    ) -> Result<Option<RestoredCluster>> {
        let Self {
            config,
            request,
            stop,
            ..
        } = *self;
        let at = match &progress {
            // The end of a backup moves, and the restore must go on with the state that it has begun.
            DestinationProgress::Unfinished(Some(begun))
                if matches!(request.at, None | Some(HistoryBound::End))
                    && !request.permissions.force =>
            {
                self.gatherer.select_time(begun.time());
                Some(begun.clone())
            }
            _ => request.at.clone(),
        };

        let target = match destination {
            StateDestination::Site(site) => {
                Box::pin(site.observe(&mut self.gatherer, at.as_ref())).await?;
                RecoveryTarget::Site
            }
            StateDestination::Copy(copy) => RecoveryTarget::Copy {
                is_cluster: copy.is_whole_cluster(),
            },
        };
        let overrides = RecoveryOverrides {
            exact: request.choices.exact,
            ..RecoveryOverrides::default()
        };
        let chosen = self
            .gatherer
            .choose(request.wanted(at.as_ref())?, target, overrides)
            .await?;
        let mut state = self.gatherer.state_of(&chosen)?;
        if let Some(position @ HistoryBound::Position(..)) = at {
            state.at = position;
        }
        report_choice(&chosen, &state, observer)?;

        let name = destination.pipeline().name.clone();
        let status = LiveStatus::new(&name);
        let begun = std::time::Instant::now();
        let mut source = review::RestoreSource {
            gatherer: &mut self.gatherer,
            chosen,
            state,
            request,
        };
        let before_writing = || files.write_quietly();
        let restoring = async {
            match &mut *destination {
                StateDestination::Site(site) => {
                    Box::pin(site.run(&mut source, before_writing, &status, stop)).await
                }
                StateDestination::Copy(copy) => {
                    Box::pin(copy.run(&mut source, &progress, before_writing, &status, stop)).await
                }
            }
        };
        let restored = observer.watch(status.clone(), restoring).await?.ok_or_else(|| {
            Error::transient(format!(
                "cannot restore {name}: stopped before it was complete; run the same command again to continue"
            ))
        })?;

        let pipeline = destination.pipeline();
        let mut contents = None;
        if !request.dry_run {
            files.hand_over_database()?;
            if members.has_any() {
                destination_progress::note_lacks_members(config, pipeline).await?;
            }
            files.report_written(observer)?;
            let is_for_servers = match &*destination {
                StateDestination::Site(_) => true,
                StateDestination::Copy(copy) => {
                    copy.is_whole_cluster() && source.state.log.download.is_some()
                }
            };
            if is_for_servers {
                contents = read_cluster(config, pipeline).await?;
            }
        }

        if let Some(contents) = &contents {
            observer.report(RestoreEvent::Cluster(contents))?;
        }
        observer.report(RestoreEvent::State(&restored, begun.elapsed()))?;
        let Some(contents) = contents else {
            return Ok(None);
        };

        let has_bots = contents.classes.contains_key(ItemClass::Bots.name());
        let mut places = files.places.clone();
        if self.has_own_configuration && destination.stays_primary() {
            let mut own_files = pipeline.backup.iter().flat_map(|backup| &backup.files);
            let host_uuid = own_files.find(|file| file.ends_with("host_uuid"));
            places.data_dir = places
                .data_dir
                .or(host_uuid.and_then(|file| file.parent()).map(Path::to_owned));
        }
        let cluster = RestoredCluster {
            heartbeats: site::read_heartbeats(config, pipeline).await?,
            config: config.clone(),
            pipeline: pipeline.clone(),
            contents,
            role: destination.role(),
            keeps_address: self.has_own_configuration && destination.stays_primary(),
            has_bots,
            has_heartbeats: restored.has_heartbeats,
            places,
            is_service_ready: files.set_up_service(),
            _staged_files: None,
        };
        observer.report(RestoreEvent::ServersMayStart(&cluster))?;
        Ok(Some(cluster))
    }

    /// Fails with the first of the `failures`, and logs the others.
    fn require_all(&self, failures: Vec<String>) -> Result<()> {
        let Some((first, others)) = failures.split_first() else {
            return Ok(());
        };
        others.iter().for_each(|what| tracing::error!("{what}"));

        let error = Error::transient(first.clone());
        Err(if self.request.to.is_some() {
            error
                .with("the state is restored")
                .with_remedy("To finish the rest, add", "--skip-state")
        } else {
            error.with("the command may be repeated")
        })
    }
}

fn report_choice(
    chosen: &Chosen,
    state: &HistoryState,
    observer: &mut impl RestoreObserver,
) -> Result<()> {
    let complete = state
        .log
        .download
        .as_ref()
        .map(|download| download.complete());
    if let Some(hold) = &chosen.left_out {
        observer.report(RestoreEvent::BeforeDamage(
            hold,
            state.at.time().or(complete.flatten()),
        ))?;
    }

    let is_within_backup = matches!(
        chosen.moment,
        Moment::Named(_) | Moment::BeforeDamage { .. }
    ) && state
        .at
        .time()
        .is_some_and(|at| Some(at) <= complete.flatten());
    if let Some(complete) = complete.filter(|_| !is_within_backup) {
        observer.report(RestoreEvent::BackupEnd(complete))?;
    }
    match chosen.at_risk {
        Some(risk) => observer.report(RestoreEvent::Risk(risk)),
        None => Ok(()),
    }
}

/// Returns the cluster in the destination of `pipeline`, unless no auth server may start there.
async fn read_cluster(
    config: &Config,
    pipeline: &PipelineConfig,
) -> Result<Option<ClusterSummary>> {
    let store = config.open_sink(pipeline)?.store;
    let found = cluster_summary::read(&*store, &*codec(&*pipeline.dst)?).await?;
    if let Some(why) = found.refusals().first() {
        tracing::warn!("{why}; if this was a cluster, restore an earlier time with `--at`");
        return Ok(None);
    }
    Ok(Some(found))
}
