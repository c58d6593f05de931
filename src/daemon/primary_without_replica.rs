//! Keeps the history and the backup of a primary that has no replica, as from a promotion until its
//! failback.
//!
//! Without a replica there is no claim, so a lease in the primary's control record chooses one of
//! several processes. It only spares the source a reader: two writers do a backup no harm.

use std::sync::Arc;

use driftless_core::control_record::CaptureOwnerLease;
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, OwnerId};
use driftless_core::timing_settings::TimingSettings;
use driftless_engine::engine_status::PipelinePhase;
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::{ConfiguredSite, ReplicationDirection};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::{AnyPipeline, Config};
use crate::daemon::pipeline_runner::OpenedPipelines;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_builder::{PipelineStopTokens, halt_on};
use crate::pipeline_ownership;
use crate::sites::cluster_sites::ClusterSites;
use crate::sites::replication_direction;

/// Returns the pipelines that read the primary of `cluster` while it has no replica.
pub(crate) fn readers(
    written: &Config,
    cluster: &str,
    direction: ReplicationDirection,
) -> Vec<AnyPipeline> {
    let members = written
        .replicas()
        .into_iter()
        .map(|slices| &slices[0])
        .filter(|one| one.cluster_name() == cluster);
    // The capture of a topic, or a pipeline that shares the journal, reads `src` already.
    let unread = members.filter(|one| {
        direction.source == ConfiguredSite::Dst || (!one.src.is_topic() && one.shares.len() < 2)
    });

    unread
        .map(|one| replication_direction::reader_of(written, one, direction))
        .filter(|one| {
            one.backup.is_some()
                || one.is_member
                || (one.src.layout() == DataLayout::Cluster && one.is_journaled())
        })
        .collect()
}

/// Captures the source of `direction` whenever this process has the lease, until `stop` is
/// cancelled. Shows every error in `statuses`, and tries again.
pub(super) async fn protect(
    written: &Config,
    sites: &ClusterSites,
    direction: ReplicationDirection,
    statuses: &[LiveStatus],
    stop: &CancellationToken,
) {
    let config = Arc::new(Config {
        pipelines: Vec::new(),
        object_pipelines: Vec::new(),
        backup_pipelines: readers(written, sites.name(), direction),
        unselected: written.all_pipelines().cloned().collect(),
        ..written.clone()
    });
    let mut status_of = |name: &str| {
        let known = statuses.iter().find(|status| status.get().name == name);
        known.cloned().unwrap_or_else(|| LiveStatus::new(name))
    };

    let mut last_error = None;
    while !config.backup_pipelines.is_empty() && !stop.is_cancelled() {
        let attempt = async {
            let lease = CaptureLeaseHolder {
                sites,
                site: direction.source,
                owner: pipeline_ownership::identify(&sites.state_dir)?,
                timing: config.timing,
            };
            if stop
                .run_until_cancelled(lease.acquire())
                .await
                .transpose()?
                .is_none()
            {
                return Ok(());
            }

            let stops = PipelineStopTokens::below(stop);
            let pipelines = OpenedPipelines::open(&config, &[], &mut status_of)?;
            halt_on(lease.keep(), &stops.term, pipelines.run(&stops))
                .await
                .0
        };
        let error = Box::pin(attempt)
            .await
            .err()
            .map(|error: crate::Error| error.to_string());

        if error.is_some() && error != last_error {
            tracing::warn!(
                pipeline = sites.name(),
                error,
                "cannot keep the primary's history; retrying"
            );
        }
        for name in config.names() {
            let status = status_of(name);
            status.show(
                PipelinePhase::Promoted,
                error.clone().map(StatusReason::Failed),
            );
            // Without an error, another process has the lease, and this one no longer knows the backup.
            if error.is_none() {
                status.report(|reports| reports.backup = None);
            }
        }
        last_error = error;
        stop.run_until_cancelled(sleep(config.timing.periods.retry))
            .await;
    }
}

struct CaptureLeaseHolder<'a> {
    sites: &'a ClusterSites,
    site: ConfiguredSite,
    owner: OwnerId,
    timing: TimingSettings,
}

impl CaptureLeaseHolder<'_> {
    /// Waits until this process has the lease. Another's has expired once it has not changed for
    /// `PeerTimeouts::takeover`, by this machine's clock.
    async fn acquire(&self) -> Result<()> {
        let mut seen: Option<CaptureOwnerLease> = None;
        let mut since = Instant::now();
        loop {
            let expired = seen
                .as_ref()
                .filter(|_| since.elapsed() >= self.timing.limits.takeover);
            let lease = self
                .sites
                .renew_lease(self.site, &self.owner, expired)
                .await?;
            // A primary without a record has no place for a lease.
            if lease
                .as_ref()
                .is_none_or(|lease| lease.owner == self.owner.0)
            {
                return Ok(());
            }

            if lease != seen {
                seen = lease;
                since = Instant::now();
            }
            sleep(self.timing.periods.tick).await;
        }
    }

    /// Renews the lease. Returns when another process has it.
    async fn keep(&self) {
        loop {
            sleep(self.timing.limits.takeover / 3).await;
            if let Ok(Some(lease)) = self.sites.renew_lease(self.site, &self.owner, None).await
                && lease.owner != self.owner.0
            {
                return;
            }
        }
    }
}
