//! Restores a state into one of a cluster's own sites, which makes that site the primary of a new timeline.
//!
//! The state is first restored into a scratch backend and checked there. So a damaged history or a wrong time is
//! refused before the site changes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use driftless_backup::{BackupEntryManifest, address_of_site};
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::live_cluster_guard::LiveClusterGuard as _;
use driftless_core::model::{DataLayout, OwnerId, UnixMicros, commit_time};
use driftless_core::page_reader::any_row;
use driftless_engine::write_admission::Overrides;
use driftless_lifecycle::{
    ConfiguredSite, LifecycleCommand, SiteRole, TimelineTree, TransitionAction,
};
use driftless_teleport::cluster_summary::read_authorities;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::aim_history;
use super::destination_progress::DestinationProgress;
use super::request::{RestoreRequest, RestoredState, SiteRestoreReport};
use super::review::RestoreSource;
use crate::backup;
use crate::backup::installation_identity::{mark_as_production, refuse_live_production};
use crate::config::{AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::command_lock::{CommandLock, own};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::scratch_folder::ScratchFolder;
use crate::pipeline::{ca_pins, clone_once, pipeline_builder, progress_probe};
use crate::pipeline_ownership::{self, PipelineOwnership};
use crate::pitr::backup_history;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::recovery::execute::{PlanSteps, execute};
use crate::recovery::gather::RecoveryGatherer;
use crate::recovery::rewind_review::{add_kept, scratch_route};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::{ClusterView, CommandEvidence};
use crate::sites::replication_direction;
use crate::sites::site_records::release;
use crate::sites::write_guard::DestinationWritePermit;
use crate::state_dir::StateDir;

/// A restore whose destination is a site of the cluster.
pub(super) struct SiteRestore<'c> {
    config: &'c Config,
    request: &'c RestoreRequest,
    /// `None` for a cluster without a replica. Its only site has no record.
    sites: Option<ClusterSites>,
    /// The same, once they are asked.
    cluster: Option<ClusterView>,
    pub to: ConfiguredSite,
    /// Whether that site was the primary before the restore.
    pub was_primary: bool,
    /// Leads from the history to the site.
    pub pipeline: PipelineConfig,
    /// The backup's newest entry, if the operator has given its identity.
    recorded: Option<BackupEntryManifest>,
}

impl<'c> SiteRestore<'c> {
    /// Returns `None` unless `dst` is a site that the operator has named as one, or that a record knows. A file alone
    /// proves nothing: it may be a copy with the `dst` of a rehearsal.
    pub(super) async fn find(
        written: &'c Config,
        request: &'c RestoreRequest,
        reader: &AnyPipeline,
        recorded: Option<&BackupEntryManifest>,
        dst: &Arc<dyn EndpointSettings>,
    ) -> Result<Option<Self>> {
        let pipeline = aim_history(reader, Arc::clone(dst));
        if reader.src.layout() != DataLayout::Cluster
            || !pipeline.is_standby()
            || replication_direction::refuse_one_way(&pipeline).is_err()
        {
            return Ok(None);
        }

        let mut site = Self {
            config: written,
            request,
            sites: None,
            cluster: None,
            to: ConfiguredSite::Src,
            was_primary: true,
            pipeline,
            recorded: recorded.cloned(),
        };
        let address = written.open_sink(&site.pipeline)?.place;
        if let Some((to, mut sites)) = Box::pin(site.find_in_pair(reader, &address)).await? {
            sites.backup = request.backup.clone().or(sites.backup);
            site.pipeline.name = sites.name().to_owned();
            site.to = to;
            site.sites = Some(sites);
        } else if !site.is_only_site(&address) {
            return Ok(None);
        }

        // The same path or `localhost` leads to another database on each machine.
        if let Some(refusal) = site.doubt_namesake(&address) {
            let progress = DestinationProgress::read(written, &site.pipeline).await?;
            let is_rehearsal = !request.names_site() && progress != DestinationProgress::Occupied;
            return if is_rehearsal { Ok(None) } else { Err(refusal) };
        }
        Ok(Some(site))
    }

    /// Finds `address` among the two sites that the file or the backup names.
    async fn find_in_pair(
        &self,
        reader: &AnyPipeline,
        address: &str,
    ) -> Result<Option<(ConfiguredSite, ClusterSites)>> {
        let written = self.config;
        let claim = self
            .recorded
            .as_ref()
            .and_then(|entry| entry.origin.timeline.as_ref());
        let pair = claim.map(|claim| &claim.primary.pair);
        let in_backup = pair.and_then(|pair| Some((pair, pair.site_at(address)?)));
        let mut is_ambiguous = pair.is_some_and(|pair| pair.is_ambiguous(address));

        if let Some(replica) = written.replica_of(reader) {
            let sites = ClusterSites::open(written, replica)?;
            let origin = written.origin_of(replica).unwrap_or(replica);
            let mut to = sites.pair.site_at(address);
            if sites.pair.is_ambiguous(address) {
                is_ambiguous = true;
                let sides = [
                    (ConfiguredSite::Src, &origin.src),
                    (ConfiguredSite::Dst, &replica.dst),
                ];
                let mut sides = sides.into_iter();
                to = sides
                    .find_map(|(site, side)| side.same_store(&*self.pipeline.dst).map(|_| site));
            }

            let is_declared = self.request.names_site() || in_backup.is_some();
            if let Some(to) = to
                && (is_declared || is_recorded(&sites, to).await)
            {
                return Ok(Some((to, sites)));
            }
        }

        match in_backup {
            Some((pair, to)) => Ok(Some((
                to,
                ClusterSites::open_one(written, &self.pipeline, pair.clone(), to)?,
            ))),
            None if is_ambiguous => Err(Error::config(format!(
                "cannot restore into {address}: both sites have that address; use their file, with `--to src` or \
                 `--to dst`"
            ))),
            None => Ok(None),
        }
    }

    /// Whether `address` is that of a cluster without a replica.
    fn is_only_site(&self, address: &str) -> bool {
        let is_recorded = self.recorded.as_ref().is_some_and(|entry| {
            let sites = entry.origin.sites.iter();
            sites.map(|site| address_of_site(site)).eq([address])
        });
        is_recorded || self.written_without_replica().is_some()
    }

    /// Returns the pipeline that backs this site up, if the file has one and no replica.
    fn written_without_replica(&self) -> Option<&AnyPipeline> {
        let mut all = self.config.backup_pipelines.iter();
        all.find(|one| {
            one.name == self.pipeline.name && one.src.same_store(&*self.pipeline.dst).is_some()
        })
    }

    /// Returns a refusal if production may still live at the same `address` of another machine.
    fn doubt_namesake(&self, address: &str) -> Option<Error> {
        /// LIMIT: `TaskPeriods::backup` for which an entry shows that its source lives.
        const FRESH_ROUNDS: u32 = 12;

        let BackupEntryManifest {
            origin,
            complete,
            brake,
            ..
        } = self.recorded.as_ref()?;
        let complete = (*complete)?;
        if self.request.permissions.servers_stopped || self.request.is_production {
            return None;
        }

        let lives = brake.hold.is_none()
            && complete > Timestamp::now() - self.config.timing.periods.backup * FRESH_ROUNDS;
        // Silence proves nothing about a path: production may be backed up only once a night.
        let is_path = self
            .pipeline
            .dst
            .storage()
            .iter()
            .any(|(key, _)| *key == "path");
        let is_same_address = origin
            .sites
            .first()
            .is_some_and(|site| address_of_site(site) == address);
        ((lives || is_path) && self.is_written_elsewhere() && is_same_address).then(|| {
            let why = format!(
                "production was alive at {complete:.0} on {}, at this same address. For a rehearsal, give `--to` the \
                 URI of an empty backend",
                origin.host
            );
            self.refusal(why).with_remedy("If production is gone, add", "--production")
        })
    }

    fn is_written_elsewhere(&self) -> bool {
        let recorded = self.recorded.as_ref();
        recorded.is_some_and(|entry| entry.origin.host != pipeline_ownership::host())
    }

    /// Whether the cluster has a second site.
    pub(super) fn has_peer(&self) -> bool {
        self.sites.is_some()
    }

    /// Asks both sites, and tells `gatherer`. The operator wants the state `at` some time.
    pub(super) async fn observe(
        &mut self,
        gatherer: &mut RecoveryGatherer,
        at: Option<&HistoryBound>,
    ) -> Result<()> {
        let Some(sites) = &self.sites else {
            return Ok(());
        };
        let mut cluster = sites.observe().await;
        cluster.insist_on(self.to).await;
        cluster.require_answer(self.to)?;

        self.was_primary = cluster.topology.primary() == Some(self.to);
        gatherer.learn_restored_site(cluster.clone(), self.to);
        self.cluster = Some(cluster);
        self.refuse_abandoned_time(at.and_then(HistoryBound::time))
    }

    /// The sites may know of a rewind that this machine and the backup have missed.
    fn refuse_abandoned_time(&self, time: Option<Timestamp>) -> Result<()> {
        if let (Some(cluster), Some(time), None) = (&self.cluster, time, self.request.timeline) {
            TimelineTree::new(std::slice::from_ref(cluster.topology.timeline()), None)?
                .span_at(Some(time))?;
        }
        Ok(())
    }

    /// Restores the state, and calls `before_writing` once nothing speaks against that. Returns `None` if told to stop;
    /// the gate then stays shut until the command is repeated.
    ///
    /// # Errors
    /// Those of [`restore`]. Config, if that state is no cluster, or if a permission is missing.
    pub(super) async fn run(
        &mut self,
        source: &mut RestoreSource<'_>,
        before_writing: impl FnOnce() -> Result<()>,
        status: &LiveStatus,
        stop: &CancellationToken,
    ) -> Result<Option<RestoredState>> {
        let Self {
            config, request, ..
        } = *self;
        self.pipeline.src = backup_history::encoding_of(&*source.state.reader.src);
        self.refuse_abandoned_time(source.state.at.time())?;

        let local = StateDir::new(&config.state_dir, &self.pipeline.name);
        let busy =
            || Error::transient("another restore of this cluster is running on this machine");
        let folder = ScratchFolder::after_cleanup(&local, "restore")
            .await?
            .ok_or_else(busy)?;
        let fill = PipelineConfig {
            dst: folder.backend()?,
            ..self.pipeline.clone()
        };
        let (mut route, replaces) = Box::pin(self.open_site(&fill)).await?;

        let state = &source.state;
        let options = RestoreWriteOptions::default();
        let confined = folder.confine(config);
        let reading = restore(
            &confined,
            &fill,
            &state.log,
            &state.at,
            options,
            status.clone(),
            stop.clone(),
        );
        let Some(restored) = Box::pin(reading)
            .await
            .map_err(|error| source.offer_backup(error))?
        else {
            return Ok(None);
        };

        let scratch = scratch_route(config, &fill)?;
        let contents = read_authorities(&*scratch.whole_sink, &*scratch.codecs()?[1]).await?;
        if let Some(why) = contents.refusals().first() {
            let error = self
                .refusal(format!("at {}, {why}", state.at))
                .with_remedy("Find an earlier time for `--at`", "driftless history");
            return Err(source.offer_backup(error));
        }

        let time = match state.at {
            HistoryBound::Time(time) => commit_time(time),
            HistoryBound::Position(..) => restored.last.or(restored.snapshot_ended),
            HistoryBound::End => None,
        };
        let reviewer = source.begin_review(&self.pipeline).await;
        let mut reviewer = reviewer.with_site(&scratch, &route, false).await?;
        // The other site may have locks that no history has got.
        if let Some(cluster) = self.cluster.as_ref().filter(|_| !request.choices.exact)
            && let Some((store, codec)) = cluster.current_items(self.to.other())
        {
            let limit = config.timing.limits.progress;
            reviewer = Box::pin(reviewer.with_other_site(store, codec, &contents, limit)).await;
        }
        let mut review = source.finish_review(reviewer, time).await?;
        let has_heartbeats = source.keep_heartbeats(&mut review).await;
        add_kept(&scratch, &review).await?;

        let mut actions = vec![TransitionAction::Restore(self.to)];
        if let Some(cluster) = &self.cluster {
            let command = LifecycleCommand::Restore {
                to: self.to,
                at: time,
                from: source.timeline(),
            };
            let facts = CommandEvidence {
                cluster: contents.id,
                ..CommandEvidence::default()
            };
            actions = cluster.decide_with(command, facts).await?;
        }

        let mut replaced = None;
        if !request.dry_run {
            let _lock = self.make_way().await?;
            before_writing()?;
            if replaces {
                replaced = self.save_replaced(&local).await?;
            }

            // The site now gets heartbeats of the past, and `Restoring` keeps its gate shut.
            route.permit = DestinationWritePermit::Granted;
            route.overwrites = true;
            let mut steps = SiteRestoreSteps {
                owner: pipeline_ownership::identify(&local)?,
                site: self,
                route: &route,
                status,
                stop,
            };
            match Box::pin(execute(&actions, &mut steps)).await {
                Err(_) if stop.is_cancelled() => return Ok(None),
                executed => executed?,
            }

            Box::pin(self.tell_backup()).await;
            // A new machine may get a configuration without the peer. An earlier mark would end with the old timeline.
            if self.has_peer() && source.state.log.download.is_some() {
                Box::pin(self.take_backup_over(&route)).await?;
            }
        }

        let timeline = self
            .cluster
            .as_ref()
            .map(|cluster| cluster.topology.timeline().number());
        let site = SiteRestoreReport {
            restored: restored.clone(),
            primary: route.sink.place.clone(),
            timeline: timeline.map_or(1, |number| number + u64::from(request.dry_run)),
            rewind: review.consequences.clone(),
            replaced,
            members: Vec::new(),
        };
        Ok(Some(RestoredState {
            restored,
            rewind: review.consequences,
            has_heartbeats,
            site: Some(site),
        }))
    }

    /// Opens the route from the scratch backend of `fill` to the site, if the site may be written. Also returns whether
    /// it has items that no earlier attempt has written.
    async fn open_site(&self, fill: &PipelineConfig) -> Result<(OpenPipeline, bool)> {
        let Self {
            config, request, ..
        } = *self;
        let mut route =
            OpenPipeline::reading(config, &self.pipeline, Arc::clone(&fill.dst)).await?;
        if !self.has_peer() {
            route.id = backup::restore_id(&self.pipeline.name);
            if let Some(database) = route.sink.database.as_ref().filter(|_| !request.dry_run) {
                database.create().await?;
            }
        }

        let replaces = self.admit(&route).await?;
        if !request.permissions.force
            && (!self.has_peer() || self.is_written_elsewhere())
            && let Some(backup) = self.production_backup()
        {
            Box::pin(refuse_live_production(&backup.open()?, config.timing))
                .await
                .map_err(|error| error.during(format!("restore {}", self.pipeline.name)))?;
        }
        Ok((route, replaces))
    }

    /// Fails if the site has items or auth servers of which the operator has said nothing. Returns whether it has items
    /// that no earlier attempt has written.
    async fn admit(&self, route: &OpenPipeline) -> Result<bool> {
        let allowed = self.request.permissions;
        let is_repeated = match &self.cluster {
            Some(cluster) => {
                let record = cluster.topology.reading(self.to).record();
                record.is_some_and(|record| matches!(record.role(), SiteRole::Restoring { .. }))
            }
            None => route.sink.sink.inspect(&route.id).await?.is_some(),
        };
        if is_repeated || !any_row(&*route.whole_sink, |_| Ok(true)).await? {
            return Ok(false);
        }

        let is_replica = self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.topology.is_replica(self.to));
        let role = if is_replica {
            "the replica of pipeline"
        } else {
            "a site of pipeline"
        };
        let are_stopped = allowed.servers_stopped || route.overwrites;
        if !allowed.force || !(is_replica || are_stopped) {
            return Err(self
                .refusal(format!(
                    "{} is {role} {}, and is not empty; choose another destination",
                    route.sink.place, self.pipeline.name
                ))
                .with_remedy(
                    "To replace its items and make it the primary, stop all auth servers, and add",
                    "--force --servers-stopped",
                ));
        }

        if let Some(servers) = route.heartbeats().filter(|_| !are_stopped) {
            servers
                .before_claim(progress_probe::inspect(route).await?.as_ref())
                .await?;
        }
        Ok(true)
    }

    /// Keeps this machine's `run` from the cluster, until the result is dropped.
    async fn make_way(&self) -> Result<(CommandLock, Option<PipelineOwnership>)> {
        let name = &self.pipeline.name;
        let mut cluster = self.config.clone();
        if self.has_peer() {
            let members = self
                .config
                .all_pipelines()
                .filter(|one| one.cluster_name() == name);
            cluster.pipelines = members.cloned().collect();
            return Ok((CommandLock::take(&cluster).await?, None));
        }

        cluster.backup_pipelines.retain(|one| one.name == *name);
        let lock = CommandLock::take_backups(&cluster).await?;
        let local = StateDir::new(&self.config.state_dir, name);
        Ok((lock, Some(own(&local, &self.config.timing.limits).await?)))
    }

    /// Returns the backup that the restored cluster will add to.
    fn production_backup(&self) -> Option<&BackupConfig> {
        self.pipeline
            .backup
            .as_ref()
            .or(self.request.backup.as_ref())
    }

    async fn save_replaced(&self, local: &StateDir) -> Result<Option<String>> {
        let Some(backup) = self.production_backup() else {
            return Ok(None);
        };
        let folder = if self.config.has_temporary_state_dir {
            Path::new(".")
        } else {
            local.dir()
        };

        let site = self.pipeline.reader_of_destination();
        let uri = Box::pin(backup::save_replaced(self.config, &site, backup, folder)).await?;
        tracing::info!("saved the items that will be replaced in {uri}");
        Ok(Some(uri))
    }

    /// Only the file has all recipients, so without one the next `run` does this.
    async fn tell_backup(&self) {
        if let Some(cluster) = &self.cluster {
            return backup::begin_timeline(self.config, cluster).await;
        }
        if let Some(written) = self.written_without_replica()
            && let Some(backup) = &written.backup
            && let Err(error) = backup::begin_after_restore(self.config, written, backup).await
        {
            tracing::warn!(%error, "the backup lacks the restored state; `driftless run` and `driftless backup` add it");
        }
    }

    /// Lets the site take the backup over. A site with a peer has its timeline for that.
    async fn take_backup_over(&self, route: &OpenPipeline) -> Result<()> {
        match self.production_backup() {
            Some(backup) => {
                mark_as_production(
                    &route.sink,
                    backup,
                    self.recorded.as_ref(),
                    self.config.timing,
                )
                .await
            }
            None => Ok(()),
        }
    }

    fn refusal(&self, why: String) -> Error {
        Error::config(why).during(format!("restore {}", self.pipeline.name))
    }
}

struct SiteRestoreSteps<'a, 'c> {
    site: &'a mut SiteRestore<'c>,
    /// Leads from the scratch backend to the site.
    route: &'a OpenPipeline,
    owner: OwnerId,
    status: &'a LiveStatus,
    stop: &'a CancellationToken,
}

impl PlanSteps for SiteRestoreSteps<'_, '_> {
    fn cluster(&mut self) -> Option<&mut ClusterView> {
        self.site.cluster.as_mut()
    }

    /// Makes the site equal to the scratch backend.
    async fn restore(&mut self) -> Result<()> {
        let Self {
            site,
            route,
            owner,
            status,
            stop,
        } = &*self;
        failpoint::reach("restore-recorded");
        status.reset();
        release(&route.sink, &route.id, owner, None).await?;

        let mut work = pipeline_builder::pipeline(
            route,
            site.config,
            owner.clone(),
            (*status).clone(),
            (*stop).clone(),
        );
        work.settings.permissions = Overrides {
            starts_with_diff: true,
            replace_copy: true,
            takeover: true,
            ..Overrides::default()
        };
        work.replaced = pipeline_builder::replaced(route, true, &work.status);
        Box::pin(clone_once::once(work, route))
            .await?
            .ok_or_else(Error::stopped)?;

        ca_pins::forget(&route.local);
        if !site.has_peer() {
            Box::pin(site.take_backup_over(route)).await?;
        }
        release(&route.sink, &route.id, owner, None).await?;

        // A slot of the old timeline would bring the new one the disaster that was just undone.
        let reader = site.pipeline.reader_of_destination();
        if let Some(slot) = site.config.open_source(&reader)?.slot
            && let Err(error) = slot.remove().await
        {
            tracing::warn!(%error, "cannot remove the slot of the earlier timeline");
        }
        Ok(())
    }
}

/// Returns the heartbeats of auth servers in the destination of `pipeline`, each with its expiry.
pub(super) async fn read_heartbeats(
    config: &Config,
    pipeline: &PipelineConfig,
) -> Result<BTreeMap<String, UnixMicros>> {
    match scratch_route(config, pipeline)?.heartbeats() {
        Some(guard) => guard.sink_servers().await,
        None => Ok(BTreeMap::new()),
    }
}

/// Whether this machine has replicated from or to `site`, or the site itself has a record.
async fn is_recorded(sites: &ClusterSites, site: ConfiguredSite) -> bool {
    let address = &sites.pair.addresses[site];
    let timelines = sites.cached_timelines();
    let mut forks = timelines.iter().filter_map(|claim| claim.timeline.fork());
    let is_remembered = sites
        .state_dir
        .state()
        .replicated
        .lines()
        .any(|side| side == address)
        || forks.any(|fork| fork.location.pair.contains(address));
    if is_remembered {
        return true;
    }

    let cluster = sites.observe_only(&[site]).await;
    cluster.topology.reading(site).record().is_some()
        || matches!(sites.pipeline_owner(site).await, Ok(Some(_)))
}
