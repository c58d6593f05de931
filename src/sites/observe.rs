//! Asks the sites, this machine's cache and the backup, and puts commands to `decide`.
//! No other code reads a site's record.

use std::collections::BTreeMap;
use std::time::Duration;

use driftless_backup::BackupEntryManifest;
use driftless_core::control_record::{self, ControlRecord};
use driftless_core::convert::ItemCodec;
use driftless_core::endpoint::OpenedSink;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{BrakeHold, Checkpoint, DetectedDamage, OwnerId, PipelineRecord};
use driftless_core::page_reader::any_row;
use driftless_core::row_store::RowStore;
use driftless_lifecycle::{
    AdvisedCommand, BySite, ClusterTopology, ConfiguredSite, LifecycleCommand, ObservedSiteRecords,
    PrimaryClaim, Refusal, ReplicationDirection, SiteDataCondition, SiteRecord, SiteRecordReading,
    SiteRole, TimelineId, TopologyCertainty, TransitionAction, TransitionEvidence,
    TransitionOverrides, decide, resolve,
};
use driftless_teleport::cluster_summary::read_authorities;
use jiff::Timestamp;
use serde_json::Value;
use uuid::Uuid;

use crate::config::BackupConfig;
use crate::pipeline_ownership;
use crate::sites::cluster_sites::ClusterSites;
use crate::state_dir::TopologyCache;

/// A cluster, as it was seen at one moment.
#[derive(Clone)]
pub(crate) struct ClusterView {
    pub sites: ClusterSites,
    pub topology: ClusterTopology,
    answers: BySite<SiteQueryResult>,
    /// The timelines of the cache from which the topology was resolved.
    recalled: Vec<TimelineId>,
    backup: BackupQueryResult,
}

#[derive(Clone)]
enum BackupQueryResult {
    Newest(Box<BackupEntryManifest>),
    /// It was not asked, is empty, or has failed.
    Nothing,
    /// It may have answered later.
    Late,
}

impl BackupQueryResult {
    fn entry(&self) -> Option<&BackupEntryManifest> {
        match self {
            Self::Newest(entry) => Some(entry),
            Self::Nothing | Self::Late => None,
        }
    }
}

#[derive(Clone)]
struct SiteQueryResult {
    reading: SiteRecordReading,
    receipts: BTreeMap<String, Value>,
    /// Those of the brake, or that of a rewind.
    holds: Vec<BrakeHold>,
    lease_holder: Option<OwnerId>,
    /// Why there is no answer, if the site was asked.
    failure: Option<(ErrorKind, String)>,
}

/// What only a command knows, of all that a decision needs.
#[derive(Clone, Default)]
pub(crate) struct CommandEvidence {
    pub overrides: TransitionOverrides,
    /// See [`TransitionEvidence::hold`].
    pub hold: Option<BrakeHold>,
    /// See [`TransitionEvidence::primary_damage`].
    pub primary_damage: Option<BrakeHold>,
    /// See [`TransitionEvidence::can_rewind`].
    pub can_rewind: bool,
    /// See [`TransitionEvidence::cluster`].
    pub cluster: Option<Uuid>,
}

impl SiteQueryResult {
    const UNASKED: Self = Self {
        reading: SiteRecordReading::Unreachable,
        receipts: BTreeMap::new(),
        holds: Vec::new(),
        lease_holder: None,
        failure: None,
    };

    fn is_rewinding(&self) -> bool {
        self.holds
            .iter()
            .any(|hold| hold.damage == DetectedDamage::Rewind)
    }

    fn of_error(error: &Error) -> Self {
        let is_final = matches!(error.kind(), ErrorKind::Refused | ErrorKind::Config)
            || error.code() == Some(control_record::STANDBY);
        Self {
            reading: if is_final {
                SiteRecordReading::Unreadable
            } else {
                SiteRecordReading::Unreachable
            },
            failure: Some((error.kind(), error.to_string())),
            ..Self::UNASKED
        }
    }
}

async fn control_of(endpoint: &OpenedSink) -> Result<ControlRecord> {
    match &endpoint.control {
        Some(store) => ControlRecord::read(&**store).await,
        None => Ok(ControlRecord::default()),
    }
}

async fn read(sites: &ClusterSites, site: ConfiguredSite) -> Result<SiteQueryResult> {
    let control = control_of(&sites.backend(site)?.endpoint).await?;
    Ok(SiteQueryResult {
        reading: sites.reading_in(&control, site)?,
        receipts: control.receipts,
        lease_holder: control.lease.map(|lease| OwnerId(lease.owner)),
        holds: control.holds.into_values().collect(),
        failure: None,
    })
}

/// Returns the record of a backend that need not be a site of this file.
pub(crate) async fn own_record(endpoint: &OpenedSink) -> Result<Option<SiteRecord>> {
    SiteRecord::of(&control_of(endpoint).await?)
}

impl ClusterSites {
    /// Returns what the `control` record of `site` says about it.
    pub(super) fn reading_in(
        &self,
        control: &ControlRecord,
        site: ConfiguredSite,
    ) -> Result<SiteRecordReading> {
        SiteRecord::at(control, &self.pair.location(site)).map(SiteRecordReading::from)
    }

    /// Asks both sites and the backup at once. A silent one takes `PeerTimeouts::answer`.
    pub(crate) async fn observe(&self) -> ClusterView {
        self.observe_within(self.timing.limits.answer).await
    }

    /// The same, but the backup may take `backup_limit`.
    pub(crate) async fn observe_within(&self, backup_limit: Duration) -> ClusterView {
        let limit = self.timing.limits.answer;
        let (src, dst, backup) = tokio::join!(
            self.ask_within(ConfiguredSite::Src, limit),
            self.ask_within(ConfiguredSite::Dst, limit),
            self.ask_backup(backup_limit)
        );
        self.view(BySite { src, dst }, backup)
    }

    /// The same without the backup, for a caller that asks again and again.
    pub(crate) async fn observe_sites(&self) -> ClusterView {
        Self {
            backup: None,
            ..self.clone()
        }
        .observe()
        .await
    }

    /// Asks only the site at which the pipelines last pointed, if that confirms their direction.
    /// In a disaster, only that site answers.
    pub(crate) async fn observe_briefly(&self) -> ClusterView {
        let source = self.cached_direction().source;
        let mut asking = Box::pin(self.ask_within(source.other(), self.timing.limits.answer));
        let confirmed = |answer: SiteQueryResult| {
            let view = self.view_of_one(source.other(), answer);
            let is_confirmed = view.topology.reading(source.other()).is_answer()
                && view.topology.primary().is_some()
                && view.topology.direction().source == source;
            is_confirmed.then_some(view)
        };

        match tokio::time::timeout(self.timing.periods.tick, &mut asking)
            .await
            .map(confirmed)
        {
            Ok(Some(view)) => view,
            Ok(None) => self.observe().await,
            // It may be far, or lost.
            Err(_) => tokio::select! {
                Some(view) = async { confirmed(asking.await) } => view,
                view = self.observe() => view,
            },
        }
    }

    /// Returns the holds of the replica, if it answers and is on `timeline`.
    pub(crate) async fn replica_holds(&self, timeline: TimelineId) -> Vec<BrakeHold> {
        let site = self.cached_direction().source.other();
        let answer = self.ask_within(site, self.timing.limits.answer).await;
        let holds = answer.holds.clone();

        let view = self.view_of_one(site, answer);
        if view.topology.timeline().id() == timeline {
            holds
        } else {
            Vec::new()
        }
    }

    /// Returns the id of the cluster that the replica holds, if it answers and holds one.
    pub(crate) async fn replica_cluster(&self) -> Option<Uuid> {
        let site = self.cached_direction().source.other();
        let backend = self.backends[site].as_ref()?;

        let reading = read_authorities(&*backend.endpoint.store, backend.codec.as_deref()?);
        let found = tokio::time::timeout(self.timing.limits.answer, reading).await;
        found.ok()?.ok()?.id
    }

    /// Returns the source's position that the replica has reached, if it answers and has one.
    pub(crate) async fn replica_position(&self) -> Option<Checkpoint> {
        let site = self.cached_direction().source.other();

        let asking = self.pipeline_record(site);
        let record = tokio::time::timeout(self.timing.limits.answer, asking).await;
        Some(record.ok()?.ok()??.frontier())
    }

    /// Returns the record that `site` has of the pipeline that writes its state.
    pub(super) async fn pipeline_record(
        &self,
        site: ConfiguredSite,
    ) -> Result<Option<PipelineRecord>> {
        let backend = self.backend(site)?;
        backend.endpoint.sink.inspect(&backend.pipelines[0]).await
    }

    /// Asks the sites `asked`, and waits as long as their backends do.
    pub(crate) async fn observe_only(&self, asked: &[ConfiguredSite]) -> ClusterView {
        let ask = |site| async move {
            if asked.contains(&site) {
                self.ask(site).await
            } else {
                SiteQueryResult::UNASKED
            }
        };
        let (src, dst) = tokio::join!(ask(ConfiguredSite::Src), ask(ConfiguredSite::Dst));
        self.view(BySite { src, dst }, BackupQueryResult::Nothing)
    }

    /// Returns the direction that this machine has last seen.
    pub(crate) fn cached_direction(&self) -> ReplicationDirection {
        let Some(cache) = self.cache() else {
            return ReplicationDirection::INITIAL;
        };
        // The operator may have swapped the sides, or replaced one.
        match self.pair.find(&cache.pair.location(cache.direction.source)) {
            Some(source) => ReplicationDirection {
                source,
                ..cache.direction
            },
            None => ReplicationDirection {
                timeline: cache.direction.timeline,
                ..ReplicationDirection::INITIAL
            },
        }
    }

    /// Returns the timelines that this machine has seen.
    pub(crate) fn cached_timelines(&self) -> Vec<PrimaryClaim> {
        self.cache()
            .map(|cache| cache.timelines)
            .unwrap_or_default()
    }

    /// Two files without a `name` share a folder, and have no site in common.
    fn cache(&self) -> Option<TopologyCache> {
        let is_ours = |cache: &TopologyCache| {
            ConfiguredSite::BOTH
                .iter()
                .any(|site| self.pair.contains(&cache.pair.addresses[*site]))
        };
        self.state_dir.state().topology.filter(is_ours)
    }

    async fn ask(&self, site: ConfiguredSite) -> SiteQueryResult {
        Box::pin(read(self, site))
            .await
            .unwrap_or_else(|error| SiteQueryResult::of_error(&error))
    }

    async fn ask_within(&self, site: ConfiguredSite, limit: Duration) -> SiteQueryResult {
        tokio::time::timeout(limit, self.ask(site))
            .await
            .unwrap_or(SiteQueryResult::UNASKED)
    }

    /// No command fails for a bucket.
    async fn ask_backup(&self, limit: Duration) -> BackupQueryResult {
        let Some(Ok(repository)) = self.backup.as_ref().map(BackupConfig::open) else {
            return BackupQueryResult::Nothing;
        };
        match tokio::time::timeout(limit, Box::pin(repository.head())).await {
            Ok(Ok(Some(newest))) => BackupQueryResult::Newest(Box::new(newest)),
            Ok(Ok(None) | Err(_)) => BackupQueryResult::Nothing,
            Err(_) => BackupQueryResult::Late,
        }
    }

    fn view_of_one(&self, site: ConfiguredSite, answer: SiteQueryResult) -> ClusterView {
        let mut answers = BySite::from_fn(|_| SiteQueryResult::UNASKED);
        answers[site] = answer;
        self.view(answers, BackupQueryResult::Nothing)
    }

    fn view(&self, answers: BySite<SiteQueryResult>, backup: BackupQueryResult) -> ClusterView {
        let mut witnesses = self.cached_timelines();
        let recalled = witnesses.iter().map(|claim| claim.timeline.id()).collect();
        witnesses.extend(
            backup
                .entry()
                .into_iter()
                .flat_map(BackupEntryManifest::claims)
                .cloned(),
        );

        let readings = BySite::from_fn(|site| answers[site].reading.clone());
        let topology = resolve(ObservedSiteRecords {
            pair: self.pair.clone(),
            readings,
            witnesses,
        });
        ClusterView {
            sites: self.clone(),
            topology,
            answers,
            recalled,
            backup,
        }
    }
}

impl ClusterView {
    /// Asks `site` again, and waits as long as its backend does.
    pub(crate) async fn refresh(&mut self, site: ConfiguredSite) {
        self.answers[site] = self.sites.ask(site).await;
        self.topology = self.topology.with(site, self.answers[site].reading.clone());
    }

    /// The same, only if it was too slow before. For a site without which a command cannot work.
    pub(crate) async fn insist_on(&mut self, site: ConfiguredSite) {
        if *self.topology.reading(site) == SiteRecordReading::Unreachable
            && self.answers[site].failure.is_none()
        {
            self.refresh(site).await;
        }
    }

    /// Returns the site at which the pipelines point: the replica, or the primary until it has one.
    ///
    /// # Errors
    /// If only an operator can say which site that is.
    pub(crate) async fn replica_site(&mut self) -> Result<ConfiguredSite> {
        self.insist_on(self.direction().source.other()).await;
        if self.topology.certainty() == TopologyCertainty::SplitBrain {
            return Err(self.error(&Refusal::SplitBrain));
        }
        Ok(self.direction().source.other())
    }

    /// Returns which way the pipelines point. Only a site can say whether a failback has followed the
    /// promotion, so the cache stands in for one that is silent.
    pub(crate) fn direction(&self) -> ReplicationDirection {
        let found = self.topology.direction();
        let cached = self.sites.cached_direction();
        let is_unasked = cached.timeline == found.timeline
            && self.topology.primary() == Some(cached.source)
            && !self.topology.reading(cached.source.other()).is_answer();
        if is_unasked { cached } else { found }
    }

    /// Fails with the error of `site`, if it has not answered.
    pub(crate) fn require_answer(&self, site: ConfiguredSite) -> Result<()> {
        match self.topology.reading(site).is_answer() {
            true => Ok(()),
            false => Err(self.error(&Refusal::Unreachable(site))),
        }
    }

    /// The same for a site that is to be promoted. If that is the only one with the newest state, names the ways on.
    pub(crate) fn require_answer_to_promote(&self, site: ConfiguredSite) -> Result<()> {
        let other = site.other();
        let is_alone = self.topology.is_promoted(site)
            && self.topology.reading(other).is_answer()
            && !self.topology.is_replica(other);
        let mut error = match self.require_answer(site) {
            Err(error) if is_alone => {
                error.about(format!("{site} is the primary already, and has no replica"))
            }
            answer => return answer,
        };

        if self.current_backup().is_some() {
            error = error.with_remedy(
                "If it is lost, restore the other side",
                self.command(AdvisedCommand::Restore(other, None)),
            );
        }
        Err(error.with_remedy(
            "If it is lost, use the other side as it is",
            self.command(AdvisedCommand::PromoteSite(other)),
        ))
    }

    /// See [`ClusterSites::command`].
    pub(crate) fn command(&self, advice: impl std::fmt::Display) -> String {
        self.sites.command(advice)
    }

    /// Whether the backup has answered with an entry.
    pub(crate) fn has_read_backup(&self) -> bool {
        self.backup.entry().is_some()
    }

    /// Whether the backup has neither answered nor failed in time.
    pub(crate) fn is_backup_late(&self) -> bool {
        matches!(self.backup, BackupQueryResult::Late)
    }

    /// Returns the backup's newest entry, if that is of the current timeline.
    pub(crate) fn current_backup(&self) -> Option<&BackupEntryManifest> {
        let newest = self.backup.entry()?;
        (newest.timeline() == self.topology.timeline().id()).then_some(newest)
    }

    /// Returns a hold that describes the primary, if that [was set back](ClusterTopology::is_set_back).
    pub(crate) fn set_back(&self) -> Option<BrakeHold> {
        self.topology
            .is_set_back(self.topology.primary()?)
            .then(|| BrakeHold::new(DetectedDamage::LostPromotion, Timestamp::now()))
    }

    /// Returns who has last captured the current timeline, if a site says so.
    pub(crate) async fn capturer(&self) -> Option<OwnerId> {
        let primary = self.topology.primary()?;
        if self.topology.is_replica(primary.other())
            && self.topology.reading(primary.other()).is_answer()
        {
            return self.sites.pipeline_owner(primary.other()).await.ok()?;
        }
        self.answers[primary].lease_holder.clone()
    }

    /// Returns the [capturer](Self::capturer), if that is another machine.
    pub(crate) async fn other_capturer(&self) -> Option<OwnerId> {
        self.capturer()
            .await
            .filter(|capturer| !pipeline_ownership::is_this_folder(&self.sites.state_dir, capturer))
    }

    /// Returns the items of `site` and their codec, if it has answered, and is on the current timeline.
    pub(crate) fn current_items(
        &self,
        site: ConfiguredSite,
    ) -> Option<(&dyn RowStore, &dyn ItemCodec)> {
        let is_current = self.topology.primary() == Some(site) || self.topology.is_replica(site);
        if !is_current || !self.topology.reading(site).is_answer() {
            return None;
        }

        let backend = self.sites.backends[site].as_ref()?;
        Some((&*backend.endpoint.store, backend.codec.as_deref()?))
    }

    /// Says so if `site` is taken for the primary without the word of the other site.
    pub(crate) fn warn_if_unconfirmed(&self, site: ConfiguredSite) {
        if *self.topology.reading(site.other()) == SiteRecordReading::Unreachable {
            let other = &self.sites.pair.addresses[site.other()];
            tracing::warn!(
                "unconfirmed: {other} does not answer, and nothing else knows of a later promotion there"
            );
        }
    }

    /// Returns what the promotion of `site` has printed about a pipeline.
    pub(crate) fn receipt(&self, site: ConfiguredSite, pipeline: &str) -> Option<&Value> {
        self.topology
            .role(site)
            .and(self.answers[site].receipts.get(pipeline))
    }

    /// Returns the actions of a command that knows nothing else.
    pub(crate) async fn decide(&self, command: LifecycleCommand) -> Result<Vec<TransitionAction>> {
        self.decide_with(command, CommandEvidence::default()).await
    }

    /// Returns the actions of `command`.
    ///
    /// # Errors
    /// Its refusal, with the remedies.
    pub(crate) async fn decide_with(
        &self,
        command: LifecycleCommand,
        facts: CommandEvidence,
    ) -> Result<Vec<TransitionAction>> {
        self.verdict(command, facts)
            .await?
            .map_err(|refusal| self.error(&refusal))
    }

    /// Reads the items that the decision on `command` depends on, and makes it.
    ///
    /// # Errors
    /// If these cannot be read.
    pub(crate) async fn verdict(
        &self,
        command: LifecycleCommand,
        facts: CommandEvidence,
    ) -> Result<Result<Vec<TransitionAction>, Refusal>> {
        let mut content = BySite::default();
        for site in ConfiguredSite::BOTH {
            if self.depends_on_content(command, site) {
                let read = Box::pin(self.content(site)).await;
                let is_needed = command != LifecycleCommand::Run && self.topology.is_promoted(site);
                content[site] = if is_needed {
                    read?
                } else {
                    read.unwrap_or_default()
                };
            }
        }

        let evidence = TransitionEvidence {
            content,
            cluster: facts.cluster.map(|id| id.to_string()),
            hold: facts.hold,
            primary_damage: facts.primary_damage,
            can_rewind: facts.can_rewind,
            // LIMIT: 53 bits, which every reader of JSON keeps exact.
            fresh_id: TimelineId((Uuid::new_v4().as_u64_pair().1 % (1 << 53)).max(1)),
            now: Timestamp::now(),
        };
        Ok(decide(&self.topology, &evidence, command, facts.overrides))
    }

    /// Returns the error that shows `refusal`. For a site that has failed, that is its own error.
    pub(crate) fn error(&self, refusal: &Refusal) -> Error {
        if let Refusal::Unreachable(site) = refusal
            && let Some((error_kind, message)) = &self.answers[*site].failure
        {
            return Error::new(*error_kind, message.clone());
        }
        refusal.to_error(&self.sites.pair, &self.sites.selector)
    }

    /// Notes the topology on this machine, for the time when no site knows it any more.
    ///
    /// # Errors
    /// If `state_dir` cannot be written.
    pub(crate) fn remember(&self) -> Result<()> {
        if self.topology.timeline().fork().is_none() {
            return Ok(());
        }

        let mut direction = self.direction();
        self.sites.state_dir.make()?;
        self.sites.state_dir.update(|state| {
            let mut timelines = self.topology.known().to_vec();
            // Another process may have learned more since.
            let is_news = |claim: &PrimaryClaim| {
                let id = claim.timeline.id();
                !self.recalled.contains(&id)
                    && self
                        .topology
                        .known()
                        .iter()
                        .all(|known| known.timeline.id() != id)
            };
            if let Some(cache) = state
                .topology
                .take()
                .filter(|cache| cache.pair == self.sites.pair)
            {
                if cache.timelines.iter().any(is_news) {
                    direction = cache.direction;
                }
                timelines.extend(cache.timelines.into_iter().filter(is_news));
            }

            timelines.sort_by_key(|claim| (claim.timeline.number(), claim.timeline.id()));
            state.topology = Some(TopologyCache {
                pair: self.sites.pair.clone(),
                direction,
                timelines,
            });
        })
    }

    /// The same for a command that may run without a `state_dir` of its own.
    pub(crate) fn try_to_remember(&self) {
        if let Err(error) = self.remember() {
            tracing::debug!(%error, "cannot note the topology on this machine");
        }
    }

    fn has_primary_record(&self, site: ConfiguredSite) -> bool {
        matches!(self.topology.role(site), Some(SiteRole::Primary { .. }))
    }

    fn depends_on_content(&self, command: LifecycleCommand, site: ConfiguredSite) -> bool {
        let reading = self.topology.reading(site);
        let is_primary = self.topology.primary() == Some(site) && reading.is_answer();

        match command {
            LifecycleCommand::Promote { to, .. } | LifecycleCommand::Restore { to, .. }
                if to != site =>
            {
                site == ConfiguredSite::Dst && *reading == SiteRecordReading::Absent
            }
            LifecycleCommand::Gate(asked) => is_primary && asked == site,
            LifecycleCommand::Promote { .. } | LifecycleCommand::Failback => {
                is_primary && self.topology.is_promoted(site)
            }
            LifecycleCommand::Run
            | LifecycleCommand::Copy(_)
            | LifecycleCommand::Backup
            | LifecycleCommand::Resume => {
                is_primary && self.topology.is_promoted(site) && !self.has_primary_record(site)
            }
            _ => false,
        }
    }

    async fn content(&self, site: ConfiguredSite) -> Result<SiteDataCondition> {
        let backend = self.sites.backend(site)?;
        let store = &*backend.endpoint.store;

        let is_intact = match &backend.codec {
            // An application may empty its own tables.
            None if self.has_primary_record(site) => return Ok(SiteDataCondition::Unknown),
            None => any_row(store, |_| Ok(true)).await?,
            // A dump has brought back a rewind that was under way.
            Some(_) if self.answers[site].is_rewinding() && !self.has_primary_record(site) => false,
            Some(codec) => {
                let found = read_authorities(store, &**codec).await?;
                let expected = self
                    .topology
                    .timeline()
                    .fork()
                    .and_then(|fork| fork.cluster.as_ref());
                let is_other = expected
                    .zip(found.id)
                    .is_some_and(|(expected, id)| *expected != id.to_string());
                found.refusals().is_empty() && !is_other
            }
        };
        Ok(if is_intact {
            SiteDataCondition::Intact
        } else {
            SiteDataCondition::Lost
        })
    }
}
