//! Reports the engine's events: one function per event writes the log line and updates the metric.

use std::time::Duration;

use driftless_core::append_only_policy::TamperAlarm;
use driftless_core::convert::UnstorableReason;
use driftless_core::error::Error;
use driftless_core::model::{BrakeHold, Checkpoint, LaneCommit, PartitionId, Position};
use driftless_core::telemetry::{self, names};
use metrics::{Counter, Gauge, counter, gauge};

use crate::diff::comparison_counts::ComparisonCounts;
use crate::engine_status::{EngineStatus, EngineStatusHandle};

/// Reports the commits of one lane.
pub struct LaneCommitReporter {
    pub(crate) pipeline: String,
    lane: u16,
    pub(crate) status: EngineStatusHandle,
    /// Whether the status says that the sink refuses commits.
    is_refused: bool,
    /// How many items the lane left out because their value is empty. The next two fields count the other reasons.
    empty: u32,
    too_large: u32,
    malformed: u32,
    // Keep the handles of the metrics: looking them up for each commit would cost more than all other accounting.
    changes: Counter,
    commits: Counter,
    bytes: Counter,
    retries: Counter,
    split: Counter,
}

impl LaneCommitReporter {
    /// Creates the reporter for one lane of a pipeline.
    pub fn new(pipeline: &str, lane: u16, status: EngineStatusHandle) -> Self {
        let pipeline = pipeline.to_owned();
        Self {
            lane,
            status,
            is_refused: false,
            empty: 0,
            too_large: 0,
            malformed: 0,
            changes: counter!(names::CHANGES, "pipeline" => pipeline.clone()),
            commits: counter!(names::COMMITS, "pipeline" => pipeline.clone()),
            bytes: counter!(names::BYTES, "pipeline" => pipeline.clone()),
            retries: counter!(names::RETRIES, "pipeline" => pipeline.clone()),
            split: counter!(names::SPLIT, "pipeline" => pipeline.clone()),
            pipeline,
        }
    }

    /// Reports that the lane has sent a commit.
    pub fn sent(&self, commit: &LaneCommit) {
        let pipeline = self.pipeline.as_str();
        let lane = self.lane;
        tracing::trace!(
            pipeline,
            lane,
            number = commit.number,
            changes = commit.changes.len(),
            "commit sent"
        );
    }

    /// Reports that the sink has applied a commit.
    pub fn landed(&mut self, commit: &LaneCommit) {
        self.commits.increment(1);
        self.changes.increment(commit.changes.len() as u64);
        if !commit.changes.is_empty() {
            self.bytes.increment(commit.changes.bytes() as u64);
        }
        if self.no_longer_refused() {
            tracing::info!(
                pipeline = self.pipeline,
                lane = self.lane,
                "the destination accepts commits again"
            );
        }
        let pipeline = self.pipeline.as_str();
        let lane = self.lane;
        let number = commit.number;
        let changes = commit.changes.len();
        // Positions of a walk are keys, which may contain tokens. So only the source's own positions are logged.
        tracing::trace!(pipeline, lane, number, changes, upto = %commit.upto.tail(), "commit landed");
    }

    /// Reports items that are left out because the sink cannot hold them.
    pub fn left_out(&mut self, items: &[(UnstorableReason, String)]) {
        for (why, item) in items {
            let (label, what, count) = match why {
                UnstorableReason::Empty => (
                    "empty",
                    "the destination cannot hold an empty value",
                    &mut self.empty,
                ),
                UnstorableReason::TooLarge => (
                    "too_large",
                    "it is larger than the destination takes",
                    &mut self.too_large,
                ),
                UnstorableReason::Malformed => (
                    "malformed",
                    "it is not a valid audit event",
                    &mut self.malformed,
                ),
            };
            // Of the items with an empty value, log only the first, because a cluster may have many.
            let is_logged = *count == 0 || (*why != UnstorableReason::Empty && should_log(*count));
            *count = count.saturating_add(1);
            self.status.update(|status| status.progress.left_out += 1);
            telemetry::unstorable(&self.pipeline, label, (item, what), is_logged);
        }
    }

    /// Reports a source transaction that does not fit into one commit of the sink. For a moment, readers may see a part
    /// of it.
    pub fn split(&self, partition: &PartitionId, at: &Position) {
        self.split.increment(1);
        tracing::warn!(
            pipeline = self.pipeline, lane = self.lane, %partition, %at,
            "a source transaction is larger than the destination accepts in one commit; writing it in parts"
        );
    }

    /// Reports a commit that the sink refused or did not answer. The lane retries it after `pause`.
    pub fn refused(&mut self, error: &Error, attempt: u32, pause: Duration) {
        self.retries.increment(1);
        self.is_refused = true;
        self.status.update(|status| {
            status.refusal = Some(format!("the destination did not accept a commit: {error}"))
        });
        if should_log(attempt) {
            tracing::warn!(
                pipeline = self.pipeline, lane = self.lane, attempt, ?pause, %error,
                "the destination did not accept a commit; retrying"
            );
        }
    }

    /// Reports that the process stops although the sink has not accepted the last commits.
    pub(crate) fn gave_up(&self) {
        tracing::warn!(
            pipeline = self.pipeline,
            lane = self.lane,
            "stopping although the destination did not accept the last commits; the next start reads their changes \
             again"
        );
    }

    fn no_longer_refused(&mut self) -> bool {
        let was_refused = std::mem::take(&mut self.is_refused);
        if was_refused {
            self.status.update(|status| status.refusal = None);
        }
        was_refused
    }
}

impl Drop for LaneCommitReporter {
    fn drop(&mut self) {
        self.no_longer_refused();
    }
}

/// Decides whether to log a failure, from the number of failures so far. The source or the destination may be
/// unreachable for an hour, which must not fill the log. So the first failures are logged, then one a minute.
fn should_log(failures: u32) -> bool {
    failures <= 3 || failures.is_multiple_of(12)
}

/// Reports that a session has failed, and that the next one starts after `pause`.
pub(crate) fn attempt_ended(pipeline: &str, error: &Error, failures: u32, pause: Duration) {
    if should_log(failures) {
        tracing::warn!(
            pipeline, ?pause, %error,
            "the pipeline was interrupted; starting again from the destination's checkpoint"
        );
    }
}

/// Reports that a pipeline could not list or copy objects, and retries.
pub fn objects_failed(pipeline: &str, error: &Error, failures: u32) {
    counter!(names::RETRIES, "pipeline" => pipeline.to_owned()).increment(1);
    if should_log(failures) {
        tracing::warn!(pipeline, %error, "objects could not be copied; retrying");
    }
}

/// Reports that `side`, the source or the destination, answers again after it was silent for the time `away`.
pub(crate) fn answers_again(pipeline: &str, side: &str, away: Duration) {
    tracing::info!(
        pipeline,
        seconds = away.as_secs(),
        "the {side} answers again"
    );
}

/// Reports a gap: the source has lost changes that the sink lacks.
pub(crate) fn gap_opened(pipeline: &str, reason: &str) {
    counter!(names::GAPS, "pipeline" => pipeline.to_owned()).increment(1);
    tracing::error!(
        pipeline,
        reason,
        "gap: the replica lacks changes that the source no longer sends; starting a resync"
    );
}

pub(crate) fn tables_stale(pipeline: &str, tables: &str, reason: &str) {
    tracing::info!(
        pipeline,
        tables,
        reason,
        "resyncing some tables; the others continue"
    );
}

pub(crate) fn table_stopped(pipeline: &str, table: &str, error: &Error) {
    tracing::error!(pipeline, table, %error, "one table is stopped until this is corrected; the others continue");
}

pub(crate) fn table_resynced(pipeline: &str, table: &str) {
    tracing::info!(pipeline, table, "the table is resynced");
}

/// Reports that a lane has refused to change or remove events.
pub fn tampered(pipeline: &str, alarm: TamperAlarm) {
    tracing::error!(pipeline, "{alarm}");
}

/// Reports that the brake holds the changes of a pipeline.
pub(crate) fn held(pipeline: &str, hold: &BrakeHold) {
    tracing::error!(pipeline, "{hold}");
}

/// Reports that an operator has accepted them.
pub(crate) fn resumed(pipeline: &str) {
    tracing::warn!(pipeline, "the held changes were accepted; applying them");
}

/// Reports that the source went back in time, as `sign` shows, and that the pipeline goes on.
pub(crate) fn harmless_rollback(pipeline: &str, sign: &str) {
    tracing::warn!(
        pipeline,
        sign,
        "the source went back in time, and has lost nothing that lasts"
    );
}

/// Reports that the source was pinned for a new generation, which is a first copy or a resync.
pub fn began(pipeline: &str, generation: u64, resync: bool, snapshot_position: &Checkpoint) {
    tracing::info!(pipeline, generation, resync, %snapshot_position, "recorded the source's position");
}

/// Reports that the first copy is complete.
pub fn loaded(pipeline: &str, rows: u64, bytes: u64) {
    tracing::info!(pipeline, rows, bytes, "the initial snapshot is complete");
}

/// Reports the result of a finished comparison of both stores.
pub fn compared(pipeline: &str, tally: &ComparisonCounts) {
    let ComparisonCounts {
        compared,
        missing,
        different,
        extra,
        kept,
    } = *tally;
    counter!(names::REPAIRED, "pipeline" => pipeline.to_owned()).increment(tally.repaired());
    tracing::info!(
        pipeline,
        compared,
        missing,
        different,
        extra,
        kept,
        "compared both sides and corrected the replica"
    );
}

/// Reports that a repair has failed.
pub(crate) fn not_repaired(pipeline: &str, error: &Error) {
    tracing::warn!(pipeline, %error, "the replica could not be repaired");
}

/// Warns that a resync has kept rows that only the sink has. Another program may own them, or the source may have
/// removed them during the gap.
pub fn kept(pipeline: &str, kept: u64) {
    if kept > 0 {
        tracing::warn!(
            pipeline,
            kept,
            "driftless kept rows that only the destination has; the source may have removed some of them during the \
             gap; to remove them all, set `prune: true` and run `driftless verify --repair`"
        );
    }
}

/// Warns that the destination holds another writer's data, and that `force` allows the pipeline to overwrite it.
pub(crate) fn written_over(pipeline: &str) {
    tracing::warn!(
        pipeline,
        "the destination holds data that this pipeline did not write; `force` is set, so driftless overwrites items \
         with the same keys, which may include a cluster's certificate authorities"
    );
}

/// Reports that another process owns the pipeline, so that this one stands by.
pub fn passive(pipeline: &str, owner: &str, takeover: Duration) {
    tracing::warn!(
        pipeline,
        owner,
        "another process owns this pipeline; standing by; this process takes over if the owner is silent for {} s",
        takeover.as_secs_f64()
    );
}

/// Reports that the configuration has another number of lanes, and the `obstacle` to changing it now.
pub(crate) fn lane_count(pipeline: &str, from: u16, to: u16, obstacle: Option<&Error>) {
    match obstacle {
        None => tracing::warn!(
            pipeline,
            from,
            to,
            "`lanes` has changed; resyncing the replica"
        ),
        Some(error) => {
            tracing::warn!(pipeline, from, to, %error, "keeping the old `lanes` for now")
        }
    }
}

/// Reports that this process has claimed the pipeline.
pub fn claimed(pipeline: &str, epoch: u64) {
    tracing::info!(pipeline, epoch, "claimed the pipeline");
}

/// Reports that the sink has become consistent, or no longer is.
pub(crate) fn consistency(pipeline: &str, consistent: bool) {
    if consistent {
        tracing::info!(pipeline, "the replica is consistent");
    } else {
        tracing::warn!(pipeline, "the replica is not consistent");
    }
}

pub(crate) fn unconfirmed(pipeline: &str) {
    tracing::info!(
        pipeline,
        "following the stream; older changes may still wait behind a quiet stretch"
    );
}

/// Updates the gauges from the status, once a second.
pub fn status(gauges: &PipelineGauges, status: &EngineStatus) {
    gauges.consistent.set(if status.is_known_consistent() {
        1.0
    } else {
        0.0
    });
    gauges.lag_seconds.set(
        status
            .progress
            .lag
            .map_or(f64::NAN, |lag| lag.as_secs_f64()),
    );
    gauges.epoch.set(status.epoch as f64);
    gauges.rows.set(status.progress.walk.rows as f64);
}

/// The gauges of one pipeline.
pub struct PipelineGauges {
    consistent: Gauge,
    lag_seconds: Gauge,
    epoch: Gauge,
    rows: Gauge,
}

impl PipelineGauges {
    /// Creates the gauges of a pipeline.
    pub fn new(pipeline: &str) -> Self {
        let pipeline = pipeline.to_owned();
        // Create the counter now: monitoring sees no increase in a counter that first appears with its first gap.
        counter!(names::GAPS, "pipeline" => pipeline.clone()).increment(0);
        Self {
            consistent: gauge!(names::CONSISTENT, "pipeline" => pipeline.clone()),
            lag_seconds: gauge!(names::LAG_SECONDS, "pipeline" => pipeline.clone()),
            epoch: gauge!(names::EPOCH, "pipeline" => pipeline.clone()),
            rows: gauge!(names::WALK_ROWS, "pipeline" => pipeline),
        }
    }
}
