//! The front of the library.

use std::sync::Arc;

use driftless_core::append_only::TamperAlarm;
use driftless_core::endpoint::Side;
use driftless_core::error::Result;
use driftless_core::model::Consent;
use driftless_core::model::Slice;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::ops::failback::{self, FailedBack};
use crate::ops::failover::{Failover, FailoverOptions};
use crate::ops::hold::{Held, Resumption};
use crate::ops::job::{Job, VerifyOptions};
use crate::ops::outcome::{CheckResult, Copied, Verified};
use crate::ops::run::Pipelines;
use crate::ops::view::View;
use crate::ops::{check, direction};

/// Checks, copies, runs, verifies and promotes the pipelines of a [`Config`]. Cheap to clone.
///
/// It needs tokio's multi-threaded runtime. It prints nothing and serves no port: logs go to `tracing`, and metrics to
/// `metrics`. An error's [`crate::Fault`] says how to react.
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
    pub fn new(mut config: Config) -> Result<Self> {
        config.check()?;
        let config = Arc::new(config);
        Ok(Self {
            written: Arc::clone(&config),
            config,
        })
    }

    /// Asks the backends which way the pipelines run, and returns them in that direction. It differs from the
    /// configuration's after [`Replicator::failback`]. Call it before you check, copy, run or verify.
    ///
    /// # Errors
    /// Config, if a reversed pipeline has got rules that rename, mask or leave out items.
    pub async fn oriented(&self) -> Result<Self> {
        let directions = Box::pin(direction::read(&self.written, false)).await;
        Ok(Self {
            written: Arc::clone(&self.written),
            config: Arc::new(direction::apply(&self.written, &directions)?),
        })
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the pipelines, to work on them one by one.
    pub fn jobs(&self) -> Vec<Job<'_>> {
        Job::all(&self.config)
    }

    /// Returns the pipelines that have a replica, and not only a backup.
    ///
    /// # Errors
    /// Config, if there is none.
    pub fn replicas(&self) -> Result<Vec<Job<'_>>> {
        let config = self.config.with_replicas()?;
        Ok(self
            .jobs()
            .into_iter()
            .filter(|job| config.names().contains(&job.name()))
            .collect())
    }

    /// Looks for everything that would keep a pipeline from running. Changes nothing.
    pub async fn check(&self) -> Vec<CheckResult> {
        let (jobs, mut all) = (self.jobs(), Vec::new());
        let pipelines: Vec<_> = jobs
            .chunk_by(|one, next| Slice::are_siblings(one.name(), next.name()))
            .collect();
        for slices in pipelines {
            all.extend(check::merged(join_all(slices.iter().map(Job::check)).await));
        }
        all
    }

    /// Copies each source to its replica once, one after the other.
    ///
    /// # Errors
    /// The first of [`Job::copy`].
    pub async fn copy(&self, stop: &CancellationToken) -> Result<Vec<Copied>> {
        let mut all = Vec::new();
        for job in self.replicas()? {
            all.push(job.copy(stop).await?);
        }
        Ok(all)
    }

    /// Copies each source and follows its changes, until `stop` is cancelled. Then finishes the writes in progress.
    /// Outages are retried, and a pipeline that fails stops only itself.
    ///
    /// # Errors
    /// The first error that ended a pipeline, once all have ended. Transient, if a promotion has stopped one.
    pub async fn run(&self, stop: &CancellationToken) -> Result<()> {
        Box::pin(self.open()?.run(stop.clone())).await
    }

    /// Returns the status of each of [`Replicator::jobs`], whichever process runs it.
    pub async fn status(&self) -> Vec<Result<View>> {
        join_all(self.jobs().iter().map(Job::status)).await
    }

    /// Compares each replica with its source.
    ///
    /// # Errors
    /// The first of [`Job::verify`].
    pub async fn verify(&self, options: VerifyOptions) -> Result<Vec<Verified>> {
        let mut all = Vec::new();
        for job in self.replicas()? {
            all.push(job.verify(options).await?);
        }
        Ok(all)
    }

    /// Finds out what a promotion of all replicas would do. [`Failover::promote`] then does it.
    ///
    /// # Errors
    /// If a replica does not answer. Config, if a cluster would get two live backends, or if the journal lacks the
    /// state.
    pub async fn prepare_failover(&self, options: FailoverOptions) -> Result<Failover> {
        tracing::info!(
            "asking both sides; a silent source takes {} s",
            self.config.timing.limits.answer.as_secs_f64()
        );
        let mut directions = Box::pin(direction::read(&self.written, true)).await;
        match options.to {
            Some(Side::Source) => directions = direction::all_reversed(&self.written),
            Some(Side::Sink) => directions
                .values_mut()
                .for_each(|is_reversed| *is_reversed = false),
            None => {}
        }
        Box::pin(Failover::prepare(
            &direction::apply(&self.written, &directions)?,
            options,
        ))
        .await
    }

    /// Clears the alarms about changed or removed audit events, and returns them by pipeline. The events stay.
    ///
    /// # Errors
    /// If a replica does not answer.
    pub async fn clear_alarms(&self) -> Result<Vec<(String, TamperAlarm)>> {
        Box::pin(crate::ops::tamper_alarm::clear(&self.config)).await
    }

    /// Finds out what the brake holds, so that an operator can see it before accepting it. Changes nothing.
    ///
    /// # Errors
    /// If a replica does not answer.
    pub async fn prepare_resume(&self) -> Result<Resumption<'_>> {
        Box::pin(Resumption::prepare(&self.config)).await
    }

    /// Accepts the damage that the holds name. Returns the name of each held pipeline, and what was held. A backup
    /// without a replica holds nothing back, and accepts all changes so far.
    ///
    /// # Errors
    /// If a replica does not answer. Config, if the changes leave no cluster, without
    /// [`crate::Permissions::replace_copy`].
    pub async fn resume(&self) -> Result<Vec<(String, Option<Held>)>> {
        self.prepare_resume().await?.accept(Consent::Named).await
    }

    /// After a promotion, turns the pipelines around, and makes the old backends a complete replica. The next promotion
    /// goes back. It may be cancelled, and repeated.
    ///
    /// # Errors
    /// Config, if nothing was promoted, or if a pipeline renames or masks. Transient, if a side does not answer.
    pub async fn failback(&self) -> Result<Vec<FailedBack>> {
        Box::pin(failback::failback(&self.written.with_replicas()?)).await
    }

    /// Opens all pipelines, ready to run.
    pub(crate) fn open(&self) -> Result<Pipelines> {
        Pipelines::open(&self.config, &[])
    }
}
