//! The status of a pipeline, as `status --json` and `/status.json` show it. Field names are stable, because scripts
//! read them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use driftless_core::model::BrakeHold;
use driftless_core::model::{Checkpoint, Position, TopicPartition, commit_time};
use driftless_core::source::{CaptureMethod, PollingCaptureProfile};
use driftless_core::telemetry::wait_registry;
use driftless_engine::engine_status::{EngineStatus, LoginProbeStatus, PipelinePhase};
use driftless_engine::session_plan;
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::ConfiguredSite;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::pipeline::status_reasons::StatusReasons;
use crate::state_dir::ObjectReplicaStatus;

/// Follows the number in [`PipelineStatus::left_out`].
pub(crate) const LEFT_OUT: &str = "changes were left out since the start, because the destination cannot hold them; the log of `run` says why";

/// The state of a pipeline. It has one name in `status`, on the page, in logs and in metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PipelineState {
    /// The process connects to both sides, and claims the pipeline.
    Starting,
    /// Another process owns the pipeline; this one waits.
    Passive,
    /// The first copy is under way.
    Snapshot,
    /// The pipeline follows the source, but is behind.
    CatchingUp,
    /// The pipeline follows the source, and has every change that it knows of.
    Following,
    /// The source has stopped answering.
    SourceSilent,
    /// The destination has stopped confirming commits.
    DestinationStalled,
    /// The source has lost changes that the destination lacks; a resync is running.
    Gap,
    /// The brake holds the changes, until an operator runs `resume` or `promote`.
    Held,
    /// The process does not answer; it may be frozen.
    Unresponsive,
    /// No process runs the pipeline.
    Stopped,
    /// The destination is the live store.
    Promoted,
    /// Neither a process nor the destination answers.
    #[default]
    Unknown,
}

impl From<PipelinePhase> for PipelineState {
    fn from(phase: PipelinePhase) -> Self {
        match phase {
            PipelinePhase::Starting => Self::Starting,
            PipelinePhase::Passive => Self::Passive,
            PipelinePhase::Snapshot => Self::Snapshot,
            PipelinePhase::CatchingUp => Self::CatchingUp,
            PipelinePhase::Following => Self::Following,
            PipelinePhase::Gap => Self::Gap,
            PipelinePhase::Held => Self::Held,
            PipelinePhase::Promoted => Self::Promoted,
            PipelinePhase::Stopped => Self::Stopped,
        }
    }
}

impl From<&EngineStatus> for PipelineState {
    fn from(status: &EngineStatus) -> Self {
        match status.progress.phase {
            // While the destination is away, no session asks the source.
            PipelinePhase::Starting | PipelinePhase::CatchingUp | PipelinePhase::Following
                if !status.stall.is_zero() =>
            {
                Self::DestinationStalled
            }
            PipelinePhase::Starting | PipelinePhase::CatchingUp | PipelinePhase::Following
                if !status.silence.is_zero() =>
            {
                Self::SourceSilent
            }
            phase => phase.into(),
        }
    }
}

impl std::fmt::Display for PipelineState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// A restore in place of this site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreOffer {
    FromJournal(ConfiguredSite),
    /// It needs the backup's identity.
    FromBackup(ConfiguredSite),
}

/// The status of one pipeline at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PipelineStatus {
    /// Pipeline name.
    pub name: String,
    /// What the pipeline is doing.
    pub state: PipelineState,
    /// The host or pod that runs the pipeline; null if none is known. For a topic, those of all its partitions.
    pub host: Option<String>,
    /// The side that is the primary, while it has no replica. Only a running process reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lone_primary: Option<ConfiguredSite>,
    /// The restore in place that would undo the damage. Only `status` looks for one.
    #[serde(skip)]
    pub(crate) restore_offer: Option<RestoreOffer>,
    /// Whether the destination equals a state that the source had, with nothing missing.
    pub consistent: bool,
    /// Whether the destination was consistent at its last write. If so, it holds the state that the source had at
    /// `frontier`, whatever happened to the source since, except for tables that `reasons` names.
    pub was_consistent: bool,
    /// The time up to which the destination has every change; null if unknown.
    #[serde(default)]
    pub complete: Option<Timestamp>,
    /// Age in seconds of the oldest change that the destination lacks; null if unknown.
    pub lag_seconds: Option<f64>,
    /// Number of changes that were read but are not in the destination yet; null if unknown.
    pub lag_changes: Option<u64>,
    /// How a source that is polled gets its changes, and whether `lag_seconds` is an estimate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<PollingCaptureProfile>,
    /// For each partition, the position up to which the destination has all changes.
    pub frontier: String,
    /// The newest position of the source, per partition.
    pub head: String,
    /// How many times the source has reported its newest position since the process started.
    pub heads: u64,
    /// The pipeline's epoch, a number that rises each time a process claims the pipeline.
    pub epoch: u64,
    /// Why the pipeline is not ready, or what it waits for. Empty otherwise.
    #[serde(flatten)]
    pub reasons: StatusReasons,
    /// Number of key ranges in the copy, resync or repair that is running, or that ran last.
    pub ranges: usize,
    /// How many of `ranges` are finished.
    pub ranges_done: usize,
    /// Number of rows that the copy has read.
    pub rows: u64,
    /// Number of bytes that the copy has read.
    pub bytes: u64,
    /// Number of changes committed since the process started.
    pub changes: u64,
    /// Number of gaps since the process started.
    pub gaps: u64,
    /// Number of changes left out since the process started, because the destination cannot hold their items.
    /// For objects, the number that the last listing has left out.
    pub left_out: u64,
    /// Set if the pipeline copies objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects: Option<ObjectReplicaStatus>,
    /// Why no auth server may start on the replica, if the process of this machine has found a reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfit: Option<String>,
    /// How current the backup is, if a process ships one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// If this is the total of a pipeline that applies a topic: the status of each partition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<PipelineStatus>,
}

impl PipelineStatus {
    /// Returns one status for each pipeline: that of a topic's partitions becomes their total. Pure.
    pub fn totals(all: &[Self]) -> Vec<Self> {
        let total = |parts: &[Self]| {
            if parts[0].name == TopicPartition::pipeline(&parts[0].name) {
                parts[0].clone()
            } else {
                Self::total(parts)
            }
        };
        all.chunk_by(|one, next| TopicPartition::are_siblings(&one.name, &next.name))
            .map(total)
            .collect()
    }

    fn total(parts: &[Self]) -> Self {
        const BEST_FIRST: [PipelineState; 5] = [
            PipelineState::Following,
            PipelineState::CatchingUp,
            PipelineState::Passive,
            PipelineState::Starting,
            PipelineState::Snapshot,
        ];
        let state = |one: &Self| match one.state {
            PipelineState::Passive | PipelineState::Following | PipelineState::CatchingUp
                if one
                    .reasons
                    .iter()
                    .any(|why| matches!(why, StatusReason::SourceFailed(_))) =>
            {
                PipelineState::SourceSilent
            }
            PipelineState::Passive if one.reasons.contains(&StatusReason::AssignedElsewhere) => {
                if one.consistent {
                    PipelineState::Following
                } else {
                    PipelineState::CatchingUp
                }
            }
            state => state,
        };
        let worst = parts.iter().map(state).max_by_key(|state| {
            BEST_FIRST
                .iter()
                .position(|known| known == state)
                .unwrap_or(usize::MAX)
        });
        let mut reasons: Vec<StatusReason> = Vec::new();
        for reason in parts
            .iter()
            .flat_map(|one| one.reasons.iter())
            .filter(|why| {
                !matches!(
                    why,
                    StatusReason::AssignedElsewhere | StatusReason::RunElsewhere(_)
                )
            })
        {
            if reasons
                .iter()
                .all(|known| discriminant(known) != discriminant(reason))
            {
                reasons.push(reason.clone());
            }
        }
        let unknown = parts.iter().filter(|one| one.lag_seconds.is_none()).count();
        reasons.extend(
            (1..parts.len())
                .contains(&unknown)
                .then_some(StatusReason::UnknownPartitions(unknown)),
        );
        let sum = |field: fn(&Self) -> u64| parts.iter().map(field).sum();
        let hosts: BTreeSet<_> = parts.iter().filter_map(|one| one.host.clone()).collect();
        Self {
            host: hosts
                .into_iter()
                .reduce(|all, next| format!("{all}, {next}")),
            consistent: parts.iter().all(|one| one.consistent),
            was_consistent: parts.iter().all(|one| one.was_consistent),
            complete: parts.iter().map(|one| one.complete).min().flatten(),
            lag_seconds: parts
                .iter()
                .filter_map(|one| one.lag_seconds)
                .reduce(f64::max),
            lag_changes: parts.iter().map(|one| one.lag_changes).sum(),
            rows: sum(|one| one.rows),
            bytes: sum(|one| one.bytes),
            changes: sum(|one| one.changes),
            gaps: sum(|one| one.gaps),
            left_out: sum(|one| one.left_out),
            unfit: parts[0].unfit.clone(),
            partitions: parts.to_vec(),
            ..Self::new(
                TopicPartition::pipeline(&parts[0].name),
                worst.unwrap_or_default(),
                reasons,
            )
        }
    }

    /// Returns the status of a pipeline of which only this is known.
    pub(crate) fn new(
        name: &str,
        state: PipelineState,
        reasons: impl IntoIterator<Item = StatusReason>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            state,
            reasons: reasons.into_iter().collect(),
            ..Self::default()
        }
    }
}

impl From<&EngineStatus> for PipelineStatus {
    fn from(status: &EngineStatus) -> Self {
        Self {
            name: status.name.clone(),
            state: status.into(),
            host: match (&status.progress.reason, status.progress.phase) {
                (Some(StatusReason::OwnedBy(host)), _) => Some(host.clone()),
                (_, PipelinePhase::Passive | PipelinePhase::Stopped) => None,
                _ => Some(crate::pipeline_ownership::host()),
            },
            lone_primary: None,
            restore_offer: None,
            consistent: status.is_known_consistent(),
            was_consistent: has_been_consistent(status),
            complete: status.complete_in_all().and_then(commit_time),
            lag_seconds: status.progress.lag.map(|lag| lag.as_secs_f64()),
            lag_changes: status.progress.lag_changes,
            feed: status.feed,
            frontier: positions(&status.progress.frontier),
            head: positions(&status.head),
            heads: status.progress.heads,
            epoch: status.epoch,
            reasons: reasons(status),
            ranges: status.progress.walk.ranges,
            ranges_done: status.progress.walk.ranges_done,
            rows: status.progress.walk.rows,
            bytes: status.progress.walk.bytes,
            changes: status.progress.changes,
            gaps: status.gaps,
            left_out: status.progress.left_out,
            objects: None,
            backup: None,
            unfit: None,
            partitions: Vec::new(),
        }
    }
}

/// Returns the positions of the source's open partitions as text.
pub(crate) fn positions(checkpoint: &Checkpoint) -> String {
    let tail = checkpoint.tail();
    let open = tail.iter().filter(|(_, at)| **at != Position::End);
    open.map(|(partition, at)| (partition.clone(), at.clone()))
        .collect::<Checkpoint>()
        .to_string()
}

/// Returns whether the copy of a pipeline is or was consistent, see [`was_consistent`].
pub(crate) fn has_been_consistent(status: &EngineStatus) -> bool {
    status.progress.consistent || was_consistent(&status.progress.frontier)
}

/// Returns whether the copy has ever been consistent, and has not been overwritten with other data since. `frontier` is
/// the checkpoint that all lanes have passed.
pub(crate) fn was_consistent(frontier: &Checkpoint) -> bool {
    let all = std::slice::from_ref(frontier);
    session_plan::was_consistent(all) && !session_plan::is_replaced(all)
}

/// Returns the reason why an operator cannot rely on a pipeline yet, in one line, or `None` if the pipeline is ready.
/// `budget` is the lag that the configuration allows.
pub(crate) fn unready(status: &EngineStatus, budget: std::time::Duration) -> Option<String> {
    let why = match status.progress.phase {
        PipelinePhase::Passive
            if status.progress.reason == Some(StatusReason::AssignedElsewhere) =>
        {
            return None;
        }
        PipelinePhase::Starting => "starting".to_owned(),
        PipelinePhase::Stopped => "stopped".to_owned(),
        PipelinePhase::Passive => "standing by while another process owns the pipeline".to_owned(),
        PipelinePhase::Snapshot => "the initial snapshot is under way".to_owned(),
        PipelinePhase::Held => "held".to_owned(),
        PipelinePhase::Promoted => "no replica".to_owned(),
        PipelinePhase::Gap => "resyncing after a gap".to_owned(),
        PipelinePhase::CatchingUp | PipelinePhase::Following => {
            let lag = match status.progress.lag {
                _ if !status.stall.is_zero()
                    || status.difference.is_some()
                    || login_problem(status).is_some()
                    || status.is_any_table_stopped() =>
                {
                    return Some(reasons(status).to_string());
                }
                _ if !status.is_consistent_as_last_seen() => {
                    return Some(because("not consistent yet", &reasons(status)));
                }
                None => return Some("the source's newest position is not known yet".to_owned()),
                Some(lag) if lag > budget && !status.silence.is_zero() => {
                    return Some(reasons(status).to_string());
                }
                Some(lag) if lag > budget + status.feed_delay() => lag,
                Some(_) => return status.progress.problem.clone(),
            };
            format!(
                "{:.1} s behind; `lag_budget` allows {:.1} s",
                lag.as_secs_f64(),
                budget.as_secs_f64()
            )
        }
    };
    Some(because(&why, &reasons(status)))
}

/// Returns why a pipeline is in its state: what it waits for, what its destination refuses, and what its source warns
/// of.
pub(crate) fn reasons(status: &EngineStatus) -> StatusReasons {
    let waits = if status.refusal.is_some() || !status.silence.is_zero() {
        None
    } else {
        wait_registry::long(&status.name)
    };
    // Under load, a topic is always a few seconds behind.
    let delay =
        Some(status.delay.as_secs()).filter(|seconds| *seconds >= 5 && status.silence.is_zero());
    let others = [
        status
            .pending_hold()
            .map(|hold| StatusReason::Held(hold.clone().into())),
        status.tamper_alarm.map(StatusReason::Tampered),
        delay.map(StatusReason::TopicBehind),
        backlog(status),
        (status.progress.consistent && status.is_unconfirmed() && status.silence.is_zero())
            .then_some(StatusReason::QuietStretch),
        status.difference.clone().map(StatusReason::Differs),
        status.progress.reason.clone(),
        status.refusal.clone().map(StatusReason::Refused),
        status.progress.problem.clone().map(StatusReason::Problem),
        login_problem(status).map(StatusReason::Problem),
        waits.map(StatusReason::Waiting),
    ];
    outage(status)
        .into_iter()
        .chain(stale_tables(status))
        .chain(others.into_iter().flatten())
        .collect()
}

/// Returns what a fresh login has shown, unless the pipeline has met that failure itself.
fn login_problem(status: &EngineStatus) -> Option<String> {
    let is_known = !status.silence.is_zero()
        || !status.stall.is_zero()
        || matches!(status.progress.reason, Some(StatusReason::Failed(_)));
    [&status.source_login, &status.sink_login]
        .into_iter()
        .filter(|login| !(is_known && login.is_doubtful()))
        .find_map(LoginProbeStatus::problem)
}

/// Returns one reason for the tables that are being resynced, and one for each error that stops some.
pub(crate) fn stale_tables(status: &EngineStatus) -> impl Iterator<Item = StatusReason> {
    let mut by_error = BTreeMap::<_, Vec<_>>::new();
    for (name, table) in &status.stale_tables {
        by_error
            .entry(table.error.clone())
            .or_default()
            .push(name.clone());
    }
    by_error.into_iter().map(|(error, names)| match error {
        Some(error) => StatusReason::StoppedTables(names, error),
        None => StatusReason::StaleTables(names),
    })
}

/// Whether the source is known to be silent. While the destination is away, no session asks the source.
pub(crate) fn is_source_silent(status: &EngineStatus) -> bool {
    !status.silence.is_zero() && status.stall.is_zero()
}

/// Returns which side does not answer, for how long, and whether the copy has all received changes.
fn outage(status: &EngineStatus) -> Vec<StatusReason> {
    let silent = StatusReason::SourceSilent(status.silence.as_secs());
    match status.progress.phase {
        PipelinePhase::Stopped | PipelinePhase::Promoted => Vec::new(),
        _ if !status.stall.is_zero() => {
            vec![StatusReason::DestinationStalled(status.stall.as_secs())]
        }
        _ if status.silence.is_zero() => Vec::new(),
        PipelinePhase::Passive => Vec::new(),
        PipelinePhase::CatchingUp | PipelinePhase::Following => {
            vec![
                silent,
                if status.drained {
                    StatusReason::Drained
                } else {
                    StatusReason::Draining
                },
            ]
        }
        PipelinePhase::Starting
        | PipelinePhase::Snapshot
        | PipelinePhase::Gap
        | PipelinePhase::Held => vec![silent],
    }
}

/// LIMIT: below this lag, a copy counts as up to date. Under load, some changes are always in flight.
const CURRENT: std::time::Duration = std::time::Duration::from_secs(2);

/// Returns what the copy still lacks while it catches up. Returns `None` if the lag is
/// small, or if the status already has another reason.
fn backlog(status: &EngineStatus) -> Option<StatusReason> {
    let has_reason =
        status.progress.reason.is_some() || status.refusal.is_some() || !status.silence.is_zero();
    // After a restart of the pipeline, a lag of zero is stale: a failing source may have caused the restart.
    let is_unconfirmed = status.progress.lag.is_some_and(|lag| lag.is_zero());
    let is_current = status.progress.consistent
        && !is_unconfirmed
        && status
            .progress
            .lag
            .is_some_and(|lag| lag < CURRENT + status.delay);
    let is_paused = status
        .feed
        .is_some_and(|feed| feed.way == CaptureMethod::Paused);
    if status.progress.phase != PipelinePhase::CatchingUp
        || has_reason
        || is_paused
        || is_current
        || !status.stale_tables.is_empty()
    {
        return None;
    }
    Some(match status.progress.lag_changes {
        Some(changes @ 1..) => StatusReason::Unwritten(changes),
        _ if !status.progress.consistent => StatusReason::Unsettled,
        _ if is_unconfirmed => StatusReason::Unconfirmed,
        _ => StatusReason::Unread,
    })
}

fn because(why: &str, reason: &StatusReasons) -> String {
    if reason.is_empty() {
        why.to_owned()
    } else {
        format!("{why}: {reason}")
    }
}

/// How current the backup of a pipeline is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// Whether the pipeline has a replica, too. If not, its lag is that of the backup.
    pub has_replica: bool,
    /// The time up to which the backup has every change; `None` until this process knows one.
    pub complete: Option<jiff::Timestamp>,
    /// The time from which on it has them without a gap. It may also have earlier periods.
    pub earliest: Option<jiff::Timestamp>,
    /// Whether its newest snapshot should hold a cluster, and has no item at all.
    #[serde(default)]
    pub is_empty: bool,
    /// Whether another installation is production, so that a plain restore does not take this one's changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_branch: bool,
    /// The time up to which it has the cluster's audit events and recordings, by the names of their pipelines.
    pub members: BTreeMap<String, Option<jiff::Timestamp>>,
    /// The damage before which a restore stops, unless the brake of a replica holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// Why the last attempt has failed, or has left something out.
    pub error: Option<String>,
}

/// Makes `view` the status of a pipeline under this `hold`.
pub(crate) fn show_hold(view: &mut PipelineStatus, hold: BrakeHold) {
    view.state = PipelineState::Held;
    view.consistent = false;
    view.lag_seconds = None;
    view.lag_changes = None;
    view.reasons = std::iter::once(StatusReason::Held(hold.into()))
        .chain(view.reasons.iter().cloned())
        .collect();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use driftless_engine::engine_status::PipelineProgress;

    use super::*;

    #[test]
    fn ready_means_consistent_with_lag_within_the_limit() {
        let status = |phase, consistent, lag: Option<u64>| EngineStatus {
            progress: PipelineProgress {
                phase,
                consistent,
                lag: lag.map(Duration::from_secs),
                ..PipelineProgress::default()
            },
            ..EngineStatus::default()
        };
        for (phase, consistent, lag, why) in [
            (PipelinePhase::Following, true, Some(0), None),
            (PipelinePhase::CatchingUp, true, Some(5), None),
            (
                PipelinePhase::Following,
                true,
                Some(6),
                Some("6.0 s behind; `lag_budget` allows 5.0 s"),
            ),
            (
                PipelinePhase::Following,
                true,
                None,
                Some("the source's newest position is not known yet"),
            ),
            (
                PipelinePhase::Following,
                false,
                Some(0),
                Some("not consistent yet"),
            ),
            (
                PipelinePhase::Snapshot,
                false,
                Some(0),
                Some("the initial snapshot is under way"),
            ),
            (
                PipelinePhase::Gap,
                true,
                Some(0),
                Some("resyncing after a gap"),
            ),
            (
                PipelinePhase::Passive,
                true,
                Some(0),
                Some("standing by while another process owns the pipeline"),
            ),
            (PipelinePhase::Stopped, true, Some(0), Some("stopped")),
        ] {
            assert_eq!(
                unready(&status(phase, consistent, lag), Duration::from_secs(5)).as_deref(),
                why
            );
        }
        let troubled = EngineStatus {
            progress: PipelineProgress {
                problem: Some("fix this".into()),
                ..status(PipelinePhase::Following, true, Some(0)).progress
            },
            ..EngineStatus::default()
        };
        assert_eq!(
            unready(&troubled, Duration::from_secs(5)).as_deref(),
            Some("fix this")
        );
        assert_eq!(
            PipelineStatus::from(&troubled).reasons.to_string(),
            "fix this"
        );
        let late = EngineStatus {
            progress: PipelineProgress {
                reason: Some(StatusReason::Failed("catching up".into())),
                lag: Some(Duration::from_secs(6)),
                ..troubled.progress
            },
            ..troubled
        };
        let why = unready(&late, Duration::from_secs(5));
        assert_eq!(
            why.as_deref(),
            Some("6.0 s behind; `lag_budget` allows 5.0 s: catching up; fix this")
        );
        let refused = EngineStatus {
            refusal: Some("no room".into()),
            ..late
        };
        assert_eq!(
            PipelineStatus::from(&refused).reasons.to_string(),
            "catching up; no room; fix this"
        );
    }

    #[test]
    fn silence_of_the_source_is_reported_with_its_duration() {
        let following = EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::Following,
                consistent: true,
                ..PipelineProgress::default()
            },
            drained: true,
            ..EngineStatus::default()
        };
        assert!(PipelineStatus::from(&following).consistent);
        let away = EngineStatus {
            silence: Duration::from_secs(137),
            ..following
        };
        let view = PipelineStatus::from(&away);
        assert_eq!(
            view.reasons.to_string(),
            "the source has not answered for 137 s; everything that was received is in the replica"
        );
        assert_eq!((view.consistent, view.was_consistent), (false, true));
        let writing = PipelineStatus::from(&EngineStatus {
            drained: false,
            ..away.clone()
        });
        assert!(
            writing
                .reasons
                .to_string()
                .ends_with("what was received is still being written to the replica"),
            "{}",
            writing.reasons.to_string()
        );
        let copying = PipelineStatus::from(&EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::Snapshot,
                ..away.progress
            },
            ..away
        });
        assert_eq!(
            copying.reasons.to_string(),
            "the source has not answered for 137 s"
        );
    }

    #[test]
    fn restarted_pipeline_is_not_up_to_date_before_its_source_answers() {
        let lag = Some(Duration::ZERO);
        let restarted = EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::CatchingUp,
                consistent: true,
                lag,
                ..PipelineProgress::default()
            },
            ..EngineStatus::default()
        };
        assert_eq!(
            reasons(&restarted).to_string(),
            "waiting for the source to report its newest position"
        );
        assert_eq!(
            reasons(&EngineStatus {
                progress: PipelineProgress {
                    lag: Some(Duration::from_millis(300)),
                    ..restarted.progress
                },
                ..restarted
            })
            .to_string(),
            ""
        );
    }

    #[test]
    fn lagging_pipeline_reports_what_the_copy_lacks() {
        let behind = |consistent, lag_changes| {
            let status = EngineStatus {
                progress: PipelineProgress {
                    phase: PipelinePhase::CatchingUp,
                    consistent,
                    lag_changes,
                    ..PipelineProgress::default()
                },
                ..EngineStatus::default()
            };
            PipelineStatus::from(&status).reasons.to_string()
        };
        assert_eq!(
            behind(true, Some(3_000)),
            "3000 changes were received and are not in the replica yet"
        );
        assert_eq!(
            behind(true, None),
            "the source has changes that have not arrived yet"
        );
        assert_eq!(
            behind(false, Some(0)),
            "the replica is not complete until it has the newest change of the source"
        );
    }
}
