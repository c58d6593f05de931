//! The front of the library.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_backup::ProductionSourceEvidence;
use driftless_core::append_only_policy::TamperAlarm;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{ConsentScope, TopicPartition};
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::LifecycleCommand;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::backup::{self, OnDemandBackup};
use crate::commands::failback::{self, FailbackReport};
use crate::commands::failover::PreparedFailover;
use crate::commands::gate::{self, StartupGateDecision};
use crate::commands::pipeline_job::{PipelineJob, VerifyOptions};
use crate::commands::promote::FailoverOptions;
use crate::commands::resume::{HeldChanges, PreparedResume};
use crate::commands::{check, forget, status};
use crate::config::Config;
use crate::daemon::controller::DaemonController;
use crate::daemon::pipeline_runner::OpenedPipelines;
use crate::daemon::{primary_without_replica, verdict_monitor};
use crate::pipeline::command_reports::{CheckResult, CloneReport, VerifyReport};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus};
use crate::pipeline::{control_socket, source_readers};
use crate::recovery::restore::{RestoreOptions, SiteRestoreReport, restore_in_place};
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::observe::ClusterView;
use crate::sites::replication_direction::{self, ClusterDirections};
use crate::verdict::ProcessStatus;
use crate::verdict::ProtectionVerdict;

/// Checks, copies, runs, verifies and promotes the pipelines of a [`Config`]. Cheap to clone.
///
/// It needs tokio's multi-threaded runtime. It prints nothing and serves no port: logs go to `tracing`, and metrics to
/// `metrics`. An error's [`crate::ErrorKind`] says how to react.
#[derive(Clone, Debug)]
pub struct Replicator {
    /// The configuration as it was given.
    written: Arc<Config>,
    /// The same in the direction in which the pipelines run.
    config: Arc<Config>,
}

impl Replicator {
    /// Takes a configuration. Connects to nothing.
    ///
    /// # Errors
    /// Config, if the configuration contradicts itself.
    ///
    /// # Examples
    /// ```
    /// use std::sync::Arc;
    ///
    /// use driftless::sqlite::SqliteOptions;
    /// use driftless::{Config, PipelineConfig, Replicator};
    ///
    /// let src = Arc::new(SqliteOptions::new("/var/lib/teleport/backend"));
    /// let dst = Arc::new(SqliteOptions::new("/mnt/replica"));
    /// let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    /// config.state_dir = "/var/lib/driftless".into();
    ///
    /// let replicator = Replicator::new(config)?;
    /// assert_eq!(replicator.config().names(), ["cluster"]);
    /// # Ok::<(), driftless::Error>(())
    /// ```
    pub fn new(mut config: Config) -> Result<Self> {
        config.check()?;
        let config = Arc::new(config);
        Ok(Self {
            written: Arc::clone(&config),
            config,
        })
    }

    /// Asks the backends which way the pipelines run, and returns them in that direction. It differs from the
    /// configuration's after [`Replicator::failback`]. Call it before you check, copy, verify or ask for the status.
    ///
    /// # Errors
    /// Config, if a pipeline that applies a topic is reversed, and the file lacks the capture.
    pub async fn oriented(&self) -> Result<Self> {
        self.orient(|sites| async move { sites.observe_briefly().await })
            .await
    }

    /// The same before a write: asks both sites and the backup, and waits for a silent one.
    pub(crate) async fn oriented_to_write(&self) -> Result<Self> {
        self.orient(|sites| async move { sites.observe().await })
            .await
    }

    async fn orient<F: Future<Output = ClusterView>>(
        &self,
        observe: impl Fn(ClusterSites) -> F + Copy,
    ) -> Result<Self> {
        // The command itself says why a side cannot be opened, or does not answer.
        let clusters = self
            .written
            .leaders()
            .into_iter()
            .filter_map(|leader| ClusterSites::open(&self.written, leader).ok());
        let directions = join_all(clusters.map(|sites| {
            Box::pin(async move {
                if control_socket::is_listening(&sites.state_dir).await {
                    return (sites.name().to_owned(), sites.cached_direction());
                }
                let view = observe(sites.clone()).await;
                view.try_to_remember();
                (sites.name().to_owned(), view.direction())
            })
        }))
        .await;
        let directions = ClusterDirections::from_iter(directions);

        Ok(Self {
            written: Arc::clone(&self.written),
            config: Arc::new(replication_direction::apply(&self.written, &directions)?),
        })
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the pipelines, to work on them one by one.
    pub fn jobs(&self) -> Vec<PipelineJob<'_>> {
        PipelineJob::all(&self.config)
    }

    /// Returns the pipelines that have a replica, and not only a backup.
    ///
    /// # Errors
    /// Config, if there is none.
    pub fn replicas(&self) -> Result<Vec<PipelineJob<'_>>> {
        let config = self.config.with_replicas()?;
        Ok(self
            .jobs()
            .into_iter()
            .filter(|job| config.names().contains(&job.name()))
            .collect())
    }

    /// Looks for everything that would keep a pipeline from running. Changes nothing.
    ///
    /// # Examples
    /// ```
    /// # use std::sync::Arc;
    /// # use driftless::{Config, PipelineConfig, Replicator, sqlite::SqliteOptions};
    /// # use driftless_testkit::teleport::{SqliteDb, items};
    /// use driftless::FindingSeverity;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> driftless::Result<()> {
    /// # let folder = tempfile::tempdir().unwrap();
    /// # SqliteDb::create(folder.path().join("src"), &items(5));
    /// # let [src, dst] = ["src", "dst"].map(|name| Arc::new(SqliteOptions::new(folder.path().join(name))));
    /// # let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    /// # config.state_dir = folder.path().join("state");
    /// # let replicator = Replicator::new(config)?;
    /// let findings = replicator.oriented().await?.check().await;
    /// assert!(findings.iter().all(|found| found.severity != FindingSeverity::Error));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check(&self) -> Vec<CheckResult> {
        let jobs = self.jobs();
        let mut all = Vec::new();
        let pipelines: Vec<_> = jobs
            .chunk_by(|one, next| TopicPartition::are_siblings(one.name(), next.name()))
            .collect();
        for slices in pipelines {
            all.extend(check::merged(
                join_all(slices.iter().map(PipelineJob::check)).await,
            ));
        }
        all.extend(check::unreadable_notify(&self.written));
        all
    }

    /// Copies each source to its replica once, one after the other.
    ///
    /// # Errors
    /// The first of [`PipelineJob::copy`].
    ///
    /// # Examples
    /// ```
    /// # use std::sync::Arc;
    /// # use driftless::{Config, PipelineConfig, Replicator, sqlite::SqliteOptions};
    /// # use driftless_testkit::teleport::{SqliteDb, items};
    /// use driftless::{CancellationToken, VerifyOptions};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> driftless::Result<()> {
    /// # let folder = tempfile::tempdir().unwrap();
    /// # SqliteDb::create(folder.path().join("src"), &items(5));
    /// # let [src, dst] = ["src", "dst"].map(|name| Arc::new(SqliteOptions::new(folder.path().join(name))));
    /// # let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    /// # config.state_dir = folder.path().join("state");
    /// # let replicator = Replicator::new(config)?;
    /// let copied = replicator.copy(&CancellationToken::new()).await?;
    /// assert!(copied[0].written > 0);
    ///
    /// let compared = replicator.verify(VerifyOptions::default()).await?;
    /// assert!(compared[0].equal);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn copy(&self, stop: &CancellationToken) -> Result<Vec<CloneReport>> {
        let mut all = Vec::new();
        for job in self.oriented_to_write().await?.replicas()? {
            all.push(job.copy(stop).await?);
        }
        Ok(all)
    }

    /// Copies each source and follows its changes, until `stop` is cancelled. Then finishes the writes in progress.
    /// Outages and failed pipelines are retried. After a promotion it backs up the new primary, and after
    /// the failback it replicates the other way.
    ///
    /// # Errors
    /// If the configuration is refused at the start and has never worked, or if another process has taken over.
    ///
    /// # Examples
    /// ```
    /// # use std::sync::Arc;
    /// # use driftless::{Config, PipelineConfig, Replicator, sqlite::SqliteOptions};
    /// # use driftless_testkit::teleport::{SqliteDb, items};
    /// use std::time::Duration;
    ///
    /// use driftless::{CancellationToken, PipelineState};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> driftless::Result<()> {
    /// # let folder = tempfile::tempdir().unwrap();
    /// # SqliteDb::create(folder.path().join("src"), &items(5));
    /// # let [src, dst] = ["src", "dst"].map(|name| Arc::new(SqliteOptions::new(folder.path().join(name))));
    /// # let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    /// # config.state_dir = folder.path().join("state");
    /// # let replicator = Replicator::new(config)?;
    /// let stop = CancellationToken::new();
    /// let stop_once_it_follows = async {
    ///     while replicator.status().await.remove(0)?.state != PipelineState::Following {
    ///         tokio::time::sleep(Duration::from_millis(50)).await;
    ///     }
    ///     stop.cancel();
    ///     Ok(())
    /// };
    /// tokio::try_join!(replicator.run(&stop), stop_once_it_follows)?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run(&self, stop: &CancellationToken) -> Result<()> {
        self.control(self.controller()?, stop).await
    }

    pub(crate) fn controller(&self) -> Result<DaemonController> {
        self.written.notify.require_readable()?;
        DaemonController::open(&self.written)
    }

    /// Runs `controller`, and its monitor beside it.
    pub(crate) async fn control(
        &self,
        controller: DaemonController,
        stop: &CancellationToken,
    ) -> Result<()> {
        let monitor = controller.monitor();
        let ended = monitor
            .during(Box::pin(self.overwrite_and_run(controller, stop)))
            .await;

        if let Err(error) = &ended
            && !stop.is_cancelled()
        {
            monitor.announce_end(error).await;
        }
        ended
    }

    /// A controller overwrites no primary, so a copy does that first, if the operator allows it.
    async fn overwrite_and_run(
        &self,
        controller: DaemonController,
        stop: &CancellationToken,
    ) -> Result<()> {
        if self.written.permissions.overwrite_live_cluster {
            let oriented = self.oriented_to_write().await?;
            for (pipeline, job) in oriented.config.pipelines.iter().zip(oriented.jobs()) {
                let view = ClusterSites::open(&oriented.config, pipeline)?
                    .observe()
                    .await;
                view.remember()?;
                if view
                    .decide(LifecycleCommand::Follow(pipeline.destination()))
                    .await
                    .is_err_and(|error| error.kind() == ErrorKind::Live)
                {
                    job.copy(stop).await?;
                }
            }
        }
        Box::pin(controller.run(stop)).await
    }

    /// Returns the status of each of [`Replicator::jobs`], whichever process runs it.
    pub async fn status(&self) -> Vec<Result<PipelineStatus>> {
        join_all(self.jobs().iter().map(PipelineJob::status)).await
    }

    /// Says whether the cluster is protected, as far as this machine can tell.
    ///
    /// # Examples
    /// ```
    /// # use std::sync::Arc;
    /// # use driftless::{Config, PipelineConfig, Replicator, sqlite::SqliteOptions};
    /// # use driftless_testkit::teleport::{SqliteDb, items};
    /// use driftless::ProtectionLevel;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> driftless::Result<()> {
    /// # let folder = tempfile::tempdir().unwrap();
    /// # SqliteDb::create(folder.path().join("src"), &items(5));
    /// # let [src, dst] = ["src", "dst"].map(|name| Arc::new(SqliteOptions::new(folder.path().join(name))));
    /// # let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    /// # config.state_dir = folder.path().join("state");
    /// # let replicator = Replicator::new(config)?;
    /// // Nothing was copied yet.
    /// assert_eq!(replicator.verdict().await.level, ProtectionLevel::Unprotected);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn verdict(&self) -> ProtectionVerdict {
        Box::pin(self.report()).await.0.verdict
    }

    /// Returns the verdict, and the status of every pipeline. If a status cannot be read, it shows the error. The first
    /// such error is also returned.
    pub(crate) async fn report(&self) -> (ProcessStatus, Result<()>) {
        // A failback may turn the pipelines between two looks.
        let oriented = self.oriented().await;
        let oriented = oriented.as_ref().unwrap_or(self);
        let (results, in_processes) = tokio::join!(
            oriented.status(),
            verdict_monitor::ask_processes(&self.written)
        );

        let row = |(name, result): (&str, &Result<PipelineStatus>)| match result {
            Ok(view) => view.clone(),
            Err(error) => PipelineStatus::new(
                name,
                PipelineState::Unknown,
                [StatusReason::Failed(error.to_string())],
            ),
        };
        let names = oriented.config.names();
        let mut rows: Vec<_> = names.into_iter().zip(&results).map(row).collect();
        for row in &mut rows {
            status::add_error_of_process(row, &in_processes);
        }

        let views = ProcessStatus {
            verdict: status::verdict(&self.written, &rows, &in_processes),
            pipelines: PipelineStatus::totals(&rows),
        };
        let known = results.into_iter().try_for_each(|result| result.map(drop));
        (views, known)
    }

    /// Sends a test to each address of `notify`, and returns what has become of it. The heartbeat is sent only if the
    /// cluster is protected.
    pub async fn test_notify(&self) -> Vec<CheckResult> {
        Box::pin(check::test_notify(self.config(), self.verdict())).await
    }

    /// Compares each replica with its source.
    ///
    /// # Errors
    /// The first of [`PipelineJob::verify`].
    ///
    /// # Examples
    /// See [`Replicator::copy`].
    pub async fn verify(&self, options: VerifyOptions) -> Result<Vec<VerifyReport>> {
        let mut all = Vec::new();
        for job in self.replicas()? {
            all.push(job.verify(options).await?);
        }
        Ok(all)
    }

    /// Finds out what a promotion of all replicas would do. [`PreparedFailover::promote`] then does it.
    ///
    /// # Errors
    /// If a replica does not answer. Config, if a cluster would get two live backends, or if the journal lacks the
    /// state.
    ///
    /// # Examples
    /// ```no_run
    /// use driftless::{FailoverOptions, Overrides};
    ///
    /// # async fn example(replicator: driftless::Replicator) -> driftless::Result<()> {
    /// let failover = replicator.prepare_failover(FailoverOptions::default()).await?;
    ///
    /// // Go on even if the source does not answer.
    /// let confirmed = Overrides { source_lost: true, ..Overrides::default() };
    /// failover.promote(confirmed, |_receipt| Ok(())).await?;
    ///
    /// // Later, when the old backend is back:
    /// replicator.failback().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn prepare_failover(&self, options: FailoverOptions) -> Result<PreparedFailover> {
        tracing::info!(
            "checking both sides; if the source is unreachable, that takes {} s",
            self.config.timing.limits.answer.as_secs_f64()
        );
        Box::pin(PreparedFailover::prepare(&self.written, options)).await
    }

    /// Clears the alarms about changed or removed audit events, and returns them by pipeline. The events stay.
    ///
    /// # Errors
    /// If a replica does not answer.
    pub async fn clear_alarms(&self) -> Result<Vec<(String, TamperAlarm)>> {
        Box::pin(crate::pipeline::tamper_alarm::clear(&self.config)).await
    }

    /// Finds out what the brake holds, so that an operator can see it before accepting it. Changes nothing.
    ///
    /// # Errors
    /// If a replica does not answer.
    pub async fn prepare_resume(&self) -> Result<PreparedResume> {
        Box::pin(PreparedResume::prepare(
            self.with_readers_of_primaries().await?,
        ))
        .await
    }

    /// Accepts the damage that the holds name. Returns the name of each held pipeline, and what was held. A backup
    /// without a replica holds nothing back, and accepts all changes so far.
    ///
    /// # Errors
    /// If a replica does not answer. Config, if the changes leave no cluster, without
    /// [`crate::Overrides::replace_copy`].
    pub async fn resume(&self) -> Result<Vec<(String, HeldChanges)>> {
        self.prepare_resume()
            .await?
            .accept(ConsentScope::Named)
            .await
    }

    /// After a promotion, turns the pipelines around, and makes the old backends a complete replica. The next promotion
    /// goes back. It may be cancelled, and repeated.
    ///
    /// # Errors
    /// Config, if nothing was promoted, or if a pipeline renames or masks. Transient, if a side does not answer.
    pub async fn failback(&self) -> Result<Vec<FailbackReport>> {
        self.failback_showing(&[]).await
    }

    /// Like [`Replicator::failback`]. Each pipeline reports to its status in `shown`.
    pub(crate) async fn failback_showing(
        &self,
        shown: &[LiveStatus],
    ) -> Result<Vec<FailbackReport>> {
        Box::pin(failback::failback(&self.written.with_replicas()?, shown)).await
    }

    /// Says whether auth servers may start on `dst`, whichever way the pipelines point.
    ///
    /// # Errors
    /// If `dst` does not answer. Config, if it is the primary and has lost the cluster.
    pub async fn gate(&self) -> Result<StartupGateDecision> {
        Box::pin(gate::gate(&self.written)).await
    }

    /// Adds a snapshot of the primary to each backup.
    ///
    /// # Errors
    /// Config, if no pipeline has a backup. Live, in a split brain. Those of the primary and of the bucket.
    pub async fn back_up(&self) -> Result<Vec<OnDemandBackup>> {
        let mut all = Vec::new();
        for (pipeline, backup) in backup::configured(&self.written)? {
            all.push(
                Box::pin(backup::back_up(
                    &self.written,
                    &pipeline,
                    &backup,
                    ProductionSourceEvidence::Unknown,
                ))
                .await?,
            );
        }
        Ok(all)
    }

    /// Gives one side an earlier state of the cluster, and makes it the primary of a new timeline. The
    /// other side keeps what it has until [`Replicator::failback`]. It may be cancelled, and repeated.
    ///
    /// # Errors
    /// Config, if the history lacks that state, or if a permission is missing.
    ///
    /// # Examples
    /// ```no_run
    /// use driftless::{Overrides, PipelineSide, RestoreOptions, RewindChoices};
    ///
    /// # async fn example(replicator: driftless::Replicator) -> driftless::Result<()> {
    /// let options = RestoreOptions {
    ///     to: PipelineSide::Source,
    ///     at: "2026-04-01T12:10:00Z".parse().ok(),
    ///     timeline: None,
    ///     identity: None,
    ///     permissions: Overrides { force: true, servers_stopped: true, ..Overrides::default() },
    ///     choices: RewindChoices::default(),
    /// };
    /// let restored = replicator.restore(options).await?;
    /// println!("{} is the primary of timeline {}", restored.primary, restored.timeline);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn restore(&self, options: RestoreOptions) -> Result<SiteRestoreReport> {
        Box::pin(restore_in_place(&self.written, options)).await
    }

    /// Removes the checkpoints, slots and journals of the pipelines. First calls `confirm` with the folders
    /// of these journals, if there are any. Returns each pipeline's name with what was removed.
    ///
    /// # Errors
    /// Those of `confirm`. Config, while a process runs a pipeline or the brake holds one.
    pub async fn forget(
        &self,
        confirm: impl FnOnce(&[PathBuf]) -> Result<()>,
    ) -> Result<Vec<(String, String)>> {
        Box::pin(forget::forget(
            &self.with_readers_of_primaries().await?,
            confirm,
        ))
        .await
    }

    /// Returns the pipelines as they point now, and those that read a primary without a replica.
    async fn with_readers_of_primaries(&self) -> Result<Config> {
        let mut directions = ClusterDirections::new();
        let mut readers = Vec::new();
        for sites in ClusterSites::all(&self.written)? {
            let view = sites.observe_briefly().await;
            view.try_to_remember();
            directions.insert(sites.name().to_owned(), view.direction());

            if let Some(primary) = view
                .topology
                .primary()
                .filter(|site| !view.topology.is_replica(site.other()))
            {
                readers.extend(primary_without_replica::readers(
                    &self.written,
                    sites.name(),
                    view.topology.direction_from(primary),
                ));
            }
        }

        let mut config = replication_direction::apply(&self.written, &directions)?;
        // Such a reader has left something only where it has run.
        readers.retain(|reader| source_readers::folder(&config, reader).is_dir());
        config.backup_pipelines.extend(readers);
        Ok(config)
    }

    /// Opens all pipelines, ready to run.
    pub(crate) fn open(&self) -> Result<OpenedPipelines> {
        OpenedPipelines::open(&self.config, &[], &mut LiveStatus::new)
    }
}
