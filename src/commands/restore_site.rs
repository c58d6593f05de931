//! `restore` into one of a cluster's own two sites, which makes that site the primary of a new
//! timeline. Any other destination gets a copy, and changes no role.
//!
//! The state is first restored into a scratch backend and checked there. So a damaged history or a
//! wrong time is refused before the site changes.

use std::sync::Arc;

use driftless_core::endpoint::{Settings, Side};
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::guard::Guard as _;
use driftless_core::model::{Hold, Layout, Owner, commit_time};
use driftless_core::pages::any_row;
use driftless_core::timing::wall_clock;
use driftless_engine::admit::Permissions;
use driftless_engine::status::StatusHandle;
use driftless_journal::backup::Window;
use driftless_lifecycle::{
    Action, Command, Fork, Refusal, Role, Site, TimelineId, TimelineName, TimelineTree,
};
use driftless_teleport::cluster::read_authorities;
use driftless_teleport::rewind::Consequences;
use jiff::Timestamp;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::backup::{self, judge, read};
use crate::commands::promote::rewind;
use crate::config::{AnyPipeline, Backup, Config, Keyring, Pipeline};
use crate::daemon::command_lock::CommandLock;
use crate::owner;
use crate::pipeline::outcome::Restored;
use crate::pipeline::route::Route;
use crate::pipeline::scratch::Scratch;
use crate::pipeline::shared::{self, Log};
use crate::pipeline::{copy, pins, probe, work};
use crate::pitr::journal::Bound;
use crate::pitr::resolver::{BackupHistory, JournalHistory, offer_backup};
use crate::pitr::restore::restore;
use crate::recovery::direction;
use crate::recovery::execute::release;
use crate::recovery::guard::WritePermit;
use crate::recovery::observe::{ClusterView, CommandFacts};
use crate::recovery::sites::ClusterSites;
use crate::state_dir::StateDir;

/// Which state [`crate::Replicator::restore`] writes, and where.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The side of the configuration that becomes the primary.
    pub to: Side,
    /// The time of the state. By default the newest one before a disaster that nobody has accepted.
    pub at: Option<Timestamp>,
    /// The timeline to read, such as an abandoned one. By default the current one.
    pub timeline: Option<TimelineName>,
    /// Take it from the backup, which these keys decrypt, and not from the journal.
    pub identity: Option<Keyring>,
    /// A site that is not empty needs [`Permissions::force`], and a primary also [`Permissions::servers_stopped`].
    pub permissions: Permissions,
}

/// A site that a restore has made the primary. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct RestoredSite {
    /// What was read.
    #[serde(flatten)]
    pub restored: Restored,
    /// Its backend and address.
    pub primary: String,
    /// The number of the new timeline.
    pub timeline: u64,
    /// What it means to have gone back.
    pub rewind: Consequences,
}

/// The history that a restore reads.
pub(crate) struct RestoreSource {
    /// The pipeline that has captured it.
    pub reader: AnyPipeline,
    pub log: Log,
    /// Set if it was downloaded.
    pub backup: Option<Backup>,
    /// The timeline that the operator has named.
    pub chosen: Option<TimelineName>,
}

impl RestoreSource {
    /// Opens the journal of the `written` pipeline that proves `time`.
    pub(crate) async fn journal(
        config: &Config,
        written: &AnyPipeline,
        chosen: Option<TimelineName>,
        time: Option<Timestamp>,
    ) -> Result<Self> {
        let (reader, log) = JournalHistory::open(config, written, chosen)?
            .at(time)
            .await?;
        Ok(Self {
            reader,
            log,
            backup: None,
            chosen,
        })
    }

    /// Returns the first disaster in the journal that neither the brake nor an operator has let pass.
    pub(crate) async fn unaccepted_damage(&self, config: &Config) -> Result<Option<Hold>> {
        let Some(threshold) = self.reader.brake else {
            return Ok(None);
        };
        let local = StateDir::new(&config.state_dir, &self.reader.name);
        let accepted = local
            .complete()
            .and_then(commit_time)
            .max(local.state().resumed);
        let found = judge::first_hold(
            self.log.clone(),
            Arc::clone(&self.reader.src),
            threshold,
            accepted,
        )
        .await?;

        // The replica has seen more in the gap, such as a rollback.
        let behind_gap = local
            .state()
            .gap_hold
            .filter(|(timeline, hold)| *timeline == self.timeline() && Some(hold.since) > accepted);
        let behind_gap = behind_gap.map(|(_, hold)| Hold {
            before: hold.before.or(accepted),
            ..hold
        });
        match found.or(behind_gap) {
            Some(hold) if hold.before.is_none() => Err(offer_backup(
                Error::config(format!(
                    "cannot choose a time: in a gap of the journal, {}; add an `--at` from `driftless history`",
                    hold.cause()
                )),
                &self.reader,
            )),
            found => Ok(found),
        }
    }

    fn timeline(&self) -> TimelineId {
        let download = self.log.download.as_ref();
        download.map_or(self.reader.direction.timeline, |download| {
            download.last.timeline()
        })
    }
}

/// Restores the only cluster of the `written` file.
pub(crate) async fn restore_cluster(
    written: &Config,
    options: RestoreOptions,
) -> Result<RestoredSite> {
    let no_cluster = || {
        Error::config(
            "cannot restore in place: choose one pipeline that copies all of a cluster's state",
        )
    };
    let [pipeline] = written.leaders()[..] else {
        return Err(no_cluster());
    };
    let origin = written.origin_of(pipeline).unwrap_or(pipeline).to_any();

    let (source, default) = match options.identity {
        None => {
            let source =
                RestoreSource::journal(written, &origin, options.timeline, options.at).await?;
            let hold = if options.at.is_none() {
                source.unaccepted_damage(written).await?
            } else {
                None
            };
            (source, hold.and_then(|hold| hold.before))
        }
        Some(keys) => {
            let backup = Backup {
                keys,
                ..origin
                    .backup
                    .clone()
                    .ok_or_else(|| Error::config("cannot restore: the pipeline has no `backup`"))?
            };
            let history = BackupHistory::open(written, backup, options.timeline).await?;
            let (download, default) = match options.at {
                Some(at) => (history.download(Window::at(at)).await?, None),
                None => {
                    let point = Box::pin(history.default_point()).await?;
                    (point.download, point.at)
                }
            };
            let reader = Pipeline {
                src: read::source(&download.last.origin, None)?,
                ..origin.clone()
            };
            (
                RestoreSource {
                    reader,
                    log: download.into(),
                    backup: Some(history.backup),
                    chosen: options.timeline,
                },
                default,
            )
        }
    };
    let at = Bound::from(options.at.or(default));

    let dst = if options.to == Side::Source {
        &origin.src
    } else {
        &pipeline.dst
    };
    let site = SiteRestore::find(written, &source, dst, true)
        .await?
        .ok_or_else(no_cluster)?;
    let restoring = site.run(
        &source,
        &at,
        options.permissions,
        StatusHandle::new(&pipeline.name),
        CancellationToken::new(),
    );
    Box::pin(restoring).await?.ok_or_else(Error::stopped)
}

/// A restore whose destination is a site of the cluster.
pub(crate) struct SiteRestore<'c> {
    config: &'c Config,
    sites: ClusterSites,
    to: Site,
    /// Leads from the history to the site.
    pub pipeline: Pipeline,
}

impl<'c> SiteRestore<'c> {
    /// Returns `None` unless `dst` is a site that the operator has named as one (`is_named`), or that
    /// a record knows. A file alone proves nothing: it may be a copy with the `dst` of a rehearsal.
    pub(crate) async fn find(
        written: &'c Config,
        source: &RestoreSource,
        dst: &Arc<dyn Settings>,
        is_named: bool,
    ) -> Result<Option<Self>> {
        let reader = &source.reader;
        let mut pipeline = Pipeline {
            src: read::encoding_of(&*reader.src),
            ..reader.clone()
        }
        .with_dst(Arc::clone(dst));
        if reader.src.layout() != Layout::Cluster
            || !pipeline.is_standby()
            || direction::refuse_one_way(&pipeline).is_err()
        {
            return Ok(None);
        }

        let address = written.open_sink(&pipeline)?.place;
        let backed_up = source
            .log
            .download
            .as_ref()
            .and_then(|download| download.last.origin.timeline.as_ref());
        let in_backup = backed_up
            .and_then(|claim| Some((&claim.primary.pair, claim.primary.pair.site_at(&address)?)));
        let mut is_ambiguous =
            backed_up.is_some_and(|claim| claim.primary.pair.is_ambiguous(&address));

        let mut in_file = None;
        if let Some(replica) = written.replica_of(reader) {
            let sites = ClusterSites::open(written, replica)?;
            let origin = written.origin_of(replica).unwrap_or(replica);
            let by_settings = [(Site::Src, &origin.src), (Site::Dst, &replica.dst)]
                .into_iter()
                .find_map(|(site, settings)| settings.same_store(&**dst).map(|_| site));

            let to = if sites.pair.is_ambiguous(&address) {
                is_ambiguous = true;
                by_settings
            } else {
                sites.pair.site_at(&address)
            };
            in_file = to.map(|to| (to, sites));
        }

        let (to, mut sites) = match (in_file, in_backup) {
            (Some((to, sites)), _)
                if is_named || in_backup.is_some() || is_recorded(&sites, to).await =>
            {
                (to, sites)
            }
            (_, Some((pair, to))) => (
                to,
                ClusterSites::open_one(written, &pipeline, pair.clone(), to)?,
            ),
            _ if is_ambiguous => {
                return Err(Error::config(format!(
                    "cannot restore into {address}: both sites have that address; \
                     use their file, with `--to src` or `--to dst`"
                )));
            }
            _ => return Ok(None),
        };
        sites.backup = source.backup.clone().or(sites.backup);
        pipeline.name = sites.name().to_owned();
        Ok(Some(Self {
            config: written,
            sites,
            to,
            pipeline,
        }))
    }

    /// Restores the state `at`. Returns `None` if told to stop first; the gate then stays shut until
    /// the command is repeated.
    ///
    /// # Errors
    /// Those of [`restore`]. Config, if that state is no cluster, or if a permission is missing.
    pub(crate) async fn run(
        &self,
        source: &RestoreSource,
        at: &Bound,
        allowed: Permissions,
        status: StatusHandle,
        stop: CancellationToken,
    ) -> Result<Option<RestoredSite>> {
        let Self {
            config,
            sites,
            to,
            pipeline,
        } = self;
        let mut view = sites.observe().await;
        view.insist_on(*to).await;
        view.require_answer(*to)?;
        // The sites may know of a rewind that this machine and the backup have missed.
        if let (Some(time), None) = (at.time(), source.chosen) {
            TimelineTree::new(std::slice::from_ref(view.topology.timeline()), None)?
                .span_at(Some(time))?;
        }

        let busy =
            || Error::transient("another restore of this cluster is running on this machine");
        let folder = Scratch::new(&sites.state_dir, "restore")?.ok_or_else(busy)?;
        let fill = Pipeline {
            dst: folder.backend()?,
            ..pipeline.clone()
        };
        let mut route = Route::reading(config, pipeline, Arc::clone(&fill.dst)).await?;
        self.admit(&view, &route, allowed).await?;

        let reading = restore(
            config,
            &fill,
            &source.log,
            at,
            false,
            status.clone(),
            stop.clone(),
        );
        let restored = match Box::pin(reading).await {
            Ok(Some(restored)) => restored,
            Ok(None) => return Ok(None),
            Err(error) if source.backup.is_none() => {
                return Err(offer_backup(error, &source.reader));
            }
            Err(error) => return Err(error),
        };
        if source.backup.is_none() {
            self.refuse_stale_journal(&view, source, at, restored.later)
                .await?;
        }
        let scratch = rewind::scratch_route(config, &fill)?;
        let contents = read_authorities(&*scratch.whole_sink, &*scratch.codecs()?[1]).await?;
        if let Some(why) = contents.refusals().first() {
            return Err(self.refusal(format!(
                "at {at}, {why}; choose an earlier `--at` from `driftless history`, or the backup with `--identity FILE`"
            )));
        }

        let time = match at {
            Bound::Time(time) => commit_time(*time),
            Bound::Position(..) => restored.last.or(restored.snapshot_ended),
            Bound::End => None,
        };
        let since = time.map_or_else(wall_clock, Timestamp::as_microsecond);
        let (review, locks, _) =
            rewind::compare(source.log.clone(), &route, &scratch, since, false).await?;
        if let Some(kind) = review.rotated.as_ref().filter(|_| !allowed.force) {
            return Err(self.refusal(format!(
                "the {kind} authority was rotated since, and agents trust its new keys; \
                 choose a later time, or add `--force`"
            )));
        }
        rewind::add(&scratch, &locks).await?;

        let facts = CommandFacts {
            cluster: contents.id,
            ..CommandFacts::default()
        };
        let actions = view
            .decide_with(
                Command::Restore {
                    to: *to,
                    at: time,
                    from: source.timeline(),
                },
                facts,
            )
            .await?;
        let members = config
            .all_pipelines()
            .filter(|one| one.cluster_name() == sites.name())
            .cloned()
            .collect();
        let _lock = CommandLock::take(&Config {
            pipelines: members,
            ..Config::clone(config)
        })
        .await?;
        let owner = owner::identify(&sites.state_dir)?;

        // The site now gets heartbeats of the past, and `Restoring` keeps its gate shut.
        route.permit = WritePermit::Granted;
        route.overwrites = true;
        for action in &actions {
            match action {
                Action::Restore(_) => {
                    if !Box::pin(self.write(&route, &owner, &status, &stop)).await? {
                        return Ok(None);
                    }
                }
                other => view.execute(std::slice::from_ref(other), &owner).await?,
            }
        }

        Box::pin(backup::begin_timeline(config, &view)).await;

        Ok(Some(RestoredSite {
            restored,
            primary: route.sink.place,
            timeline: view.topology.timeline().number(),
            rewind: review.consequences(),
        }))
    }

    /// Fails if the site has items or auth servers of which the operator has said nothing.
    async fn admit(&self, view: &ClusterView, route: &Route, allowed: Permissions) -> Result<()> {
        let record = view.topology.reading(self.to).record();
        let is_repeated =
            record.is_some_and(|record| matches!(record.role(), Role::Restoring { .. }));
        if is_repeated || !any_row(&*route.whole_sink, |_| Ok(true)).await? {
            return Ok(());
        }

        let is_replica = view.topology.is_replica(self.to);
        let role = if is_replica {
            "the replica of pipeline"
        } else {
            "a site of pipeline"
        };
        let are_stopped = allowed.servers_stopped || route.overwrites;
        if !allowed.force || !(is_replica || are_stopped) {
            return Err(self.refusal(format!(
                "{} is {role} {}, and is not empty; choose another destination. To replace its items and make it the primary, \
                 stop all auth servers, and add `--force --servers-stopped`",
                route.sink.place,
                self.sites.name()
            )));
        }

        match route.heartbeats().filter(|_| !are_stopped) {
            Some(servers) => {
                servers
                    .before_claim(probe::inspect(route).await?.as_ref())
                    .await
            }
            None => Ok(()),
        }
    }

    /// Fails if the end of this machine's journal is not the cluster's last good state.
    async fn refuse_stale_journal(
        &self,
        view: &ClusterView,
        source: &RestoreSource,
        at: &Bound,
        has_later: bool,
    ) -> Result<()> {
        let refusal = |why: String| Err(offer_backup(self.refusal(why), &source.reader));

        let timeline = view.topology.timeline();

        if source.timeline() != timeline.id() {
            let is_wanted = |fork: &Fork| at.time().is_none_or(|at| at >= fork.began);
            if source.chosen.is_some() || !timeline.fork().is_some_and(is_wanted) {
                return Ok(());
            }

            let capturer = view.capturer().await;
            return refusal(format!(
                "this machine has no journal of timeline {}; restore on {}",
                timeline.number(),
                capturer
                    .as_ref()
                    .map_or("the one that ran driftless since", Owner::host)
            ));
        }
        // The resolver has proven a time.
        if has_later || at.time().is_some() {
            return Ok(());
        }

        if let Some(capturer) = view.other_capturer().await {
            return refusal(format!(
                "this journal has ended, and another machine has gone on; restore on {}",
                capturer.host()
            ));
        }

        // A lost site names no capturer.
        if let Some(complete) = view.current_backup().and_then(|entry| entry.complete)
            && Some(complete.as_microsecond())
                > shared::observed(self.config, &source.reader).complete
        {
            return refusal(format!(
                "this journal has ended, and the backup goes on until {complete:.0}; \
                 restore on the machine that wrote it"
            ));
        }

        let backup = view
            .verdict(Command::Backup, CommandFacts::default())
            .await?;
        if matches!((at, backup), (Bound::End, Err(Refusal::PrimarySetBack(_)))) {
            let why = "the journal may end with the primary's older dump; \
                       choose an `--at` from `driftless history`";
            return refusal(why.to_owned());
        }
        Ok(())
    }

    /// Makes the site equal to the scratch backend. Returns false if told to stop first.
    async fn write(
        &self,
        route: &Route,
        owner: &Owner,
        status: &StatusHandle,
        stop: &CancellationToken,
    ) -> Result<bool> {
        failpoint::reach("restore-recorded");
        status.reset();
        release(&route.sink, &route.id, owner, None).await?;

        let mut work = work::pipeline(
            route,
            self.config,
            owner.clone(),
            status.clone(),
            stop.clone(),
        );
        work.settings.permissions = Permissions {
            starts_with_diff: true,
            replace_copy: true,
            takeover: true,
            ..Permissions::default()
        };
        work.replaced = work::replaced(route);
        if copy::once(work, route).await?.is_none() {
            return Ok(false);
        }

        pins::forget(&route.local);
        release(&route.sink, &route.id, owner, None).await?;

        // A slot of the old timeline would bring the new one the disaster that was just undone.
        let reader = Pipeline {
            src: Arc::clone(&self.pipeline.dst),
            ..self.pipeline.clone()
        }
        .with_dst(None::<Arc<dyn Settings>>);
        if let Some(slot) = self.config.open_source(&reader)?.slot
            && let Err(error) = slot.remove().await
        {
            tracing::warn!(%error, "cannot remove the slot of the earlier timeline");
        }
        Ok(true)
    }

    fn refusal(&self, why: String) -> Error {
        Error::config(why).during(format!("restore {}", self.sites.name()))
    }
}

/// Whether this machine has replicated from or to `site`, or the site itself has a record.
async fn is_recorded(sites: &ClusterSites, site: Site) -> bool {
    let address = &sites.pair.addresses[site];
    let forks = sites.cached_timelines();
    let mut forks = forks.iter().filter_map(|claim| claim.timeline.fork());

    sites
        .state_dir
        .state()
        .replicated
        .lines()
        .any(|side| side == address)
        || forks.any(|fork| fork.location.pair.contains(address))
        || sites
            .observe_only(&[site])
            .await
            .topology
            .reading(site)
            .record()
            .is_some()
        || matches!(sites.pipeline_owner(site).await, Ok(Some(_)))
}
