//! The status of a pipeline, as `status --json` and `/status.json` show it. Field names are stable, because scripts
//! read them.

use driftless_core::model::{Checkpoint, Position};
use driftless_core::telemetry::waits;
use driftless_engine::plan;
use driftless_engine::status::{State, Status};
use serde::{Deserialize, Serialize};

/// The status of one pipeline at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// Stream name.
    pub name: String,
    /// `standby`, `snapshot`, `catching_up`, `following`, `gap`, `stopped` or `promoted`; `unknown` if the status could
    /// not be read.
    pub state: String,
    /// Whether the destination equals a state that the source had, with nothing missing.
    pub consistent: bool,
    /// Whether the destination was consistent at its last write. If so, it holds the state that the source had at
    /// `frontier`, whatever happened to the source since.
    #[serde(default)]
    pub was_consistent: bool,
    /// Age in seconds of the oldest change that the destination lacks; null if unknown.
    pub lag_seconds: Option<f64>,
    /// Number of changes that were read but are not in the destination yet; null if unknown.
    pub lag_changes: Option<u64>,
    /// For each partition, the position up to which the destination has all changes.
    pub frontier: String,
    /// The newest position of the source, per partition.
    pub head: String,
    /// How many times the source has reported its newest position since the process started.
    #[serde(default)]
    pub heads: u64,
    /// The pipeline's epoch, a number that rises each time a process claims the pipeline.
    pub epoch: u64,
    /// Why the pipeline is not ready, or what it waits for. Empty otherwise.
    #[serde(default)]
    pub reason: String,
    /// Number of key ranges in the copy, resync or repair that is running, or that ran last.
    #[serde(default)]
    pub ranges: usize,
    /// How many of `ranges` are finished.
    #[serde(default)]
    pub ranges_done: usize,
    /// Number of rows that the copy has read.
    #[serde(default)]
    pub rows: u64,
    /// Number of bytes that the copy has read.
    #[serde(default)]
    pub bytes: u64,
    /// Number of changes committed since the process started.
    #[serde(default)]
    pub changes: u64,
    /// Number of gaps since the process started.
    #[serde(default)]
    pub gaps: u64,
    /// Number of changes left out since the process started, because the destination cannot hold their items.
    #[serde(default)]
    pub left_out: u64,
}

impl View {
    /// Whether the source does not answer.
    pub fn is_silent(&self) -> bool {
        self.reason.starts_with(SILENT)
    }
}

impl From<&Status> for View {
    fn from(status: &Status) -> Self {
        Self {
            name: status.name.clone(),
            state: status.state.word().to_owned(),
            consistent: status.is_known_consistent(),
            was_consistent: has_been_consistent(status),
            lag_seconds: status.lag.map(|lag| lag.as_secs_f64()),
            lag_changes: status.lag_changes,
            frontier: positions(&status.frontier),
            head: positions(&status.head),
            heads: status.heads,
            epoch: status.epoch,
            reason: reason(status),
            ranges: status.walk.ranges,
            ranges_done: status.walk.ranges_done,
            rows: status.walk.rows,
            bytes: status.walk.bytes,
            changes: status.changes,
            gaps: status.gaps,
            left_out: status.left_out,
        }
    }
}

/// Returns the positions of the source's open partitions as text.
pub fn positions(checkpoint: &Checkpoint) -> String {
    let tail = checkpoint.tail();
    let open = tail.iter().filter(|(_, at)| **at != Position::End);
    open.map(|(partition, at)| (partition.clone(), at.clone())).collect::<Checkpoint>().to_string()
}

/// Returns whether the copy of a pipeline is or was consistent, see [`was_consistent`].
pub fn has_been_consistent(status: &Status) -> bool {
    status.consistent || was_consistent(&status.frontier)
}

/// Returns whether the copy has ever been consistent, and has not been overwritten with other data since. `frontier` is
/// the checkpoint that all lanes have passed.
pub(super) fn was_consistent(frontier: &Checkpoint) -> bool {
    let all = std::slice::from_ref(frontier);
    plan::was_consistent(all) && !plan::is_replaced(all)
}

/// The status of all pipelines of a process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Views {
    /// One entry for each pipeline, in the order of the configuration.
    pub pipelines: Vec<View>,
}

/// Returns the reason why an operator cannot rely on a pipeline yet, in one line, or `None` if the pipeline is ready.
/// `budget` is the lag that the configuration allows.
pub fn unready(status: &Status, budget: std::time::Duration) -> Option<String> {
    let why = match status.state {
        State::Standby if status.is_elsewhere => return None,
        State::Stopped => "stopped".to_owned(),
        State::Standby => "standing by while another process owns the pipeline".to_owned(),
        State::Snapshot => "the first copy is under way".to_owned(),
        State::Gap => "resyncing after a gap".to_owned(),
        State::CatchingUp | State::Following => {
            let lag = match status.lag {
                _ if !status.consistent => return Some(because("not consistent yet", &reason(status))),
                None => return Some("the source's newest position is not known yet".to_owned()),
                Some(lag) if lag > budget => lag,
                Some(_) => return status.problem.clone(),
            };
            format!("{:.1} s behind; `lag_budget` allows {:.1} s", lag.as_secs_f64(), budget.as_secs_f64())
        }
    };
    Some(because(&why, &reason(status)))
}

/// Returns why a pipeline is in its state: what it waits for, what its destination refuses, and what its source warns
/// of.
pub fn reason(status: &Status) -> String {
    let of_sides = [status.refusal.clone(), status.problem.clone()];
    let waits = if status.refusal.is_some() || !status.silence.is_zero() { None } else { waits::long(&status.name) };
    let all = [silence(status), topic_lag(status), backlog(status), Some(status.reason.clone())]
        .into_iter()
        .chain(of_sides)
        .chain([waits]);
    let said: Vec<String> = all.flatten().filter(|text| !text.is_empty()).collect();
    said.join("; ")
}

/// If the pipeline reads a topic, returns a sentence about how far the topic lags behind the database that fills it.
/// Returns `None` for a lag below five seconds, which is normal under load.
fn topic_lag(status: &Status) -> Option<String> {
    let seconds = status.delay.as_secs();
    (seconds >= 5 && status.silence.is_zero())
        .then(|| format!("the topic is {seconds} s behind its source; check the pipeline that fills it"))
}

/// The words with which [`View::reason`] begins while the source does not answer.
const SILENT: &str = "the source has not answered";

/// Returns a sentence that says how long the source has not answered, and whether the copy has all received changes.
/// Returns `None` if the source answers or the pipeline does not run.
fn silence(status: &Status) -> Option<String> {
    if status.silence.is_zero() || matches!(status.state, State::Stopped | State::Standby) {
        return None;
    }
    let what = match status.state {
        State::CatchingUp | State::Following if status.drained => "; everything that was received is in the copy",
        State::CatchingUp | State::Following => "; what was received is still being written to the copy",
        _ => "",
    };
    Some(format!("{SILENT} for {} s{what}", status.silence.as_secs()))
}

/// LIMIT: below this lag, a copy counts as up to date. Under load, some changes are always in flight.
const CURRENT: std::time::Duration = std::time::Duration::from_secs(2);

/// Returns a sentence about the changes that the copy still lacks while it catches up. Returns `None` if the lag is
/// small, or if the status already has another reason.
fn backlog(status: &Status) -> Option<String> {
    let has_reason = !status.reason.is_empty() || status.refusal.is_some() || !status.silence.is_zero();
    // After a restart of the pipeline, a lag of zero is stale: a failing source may have caused the restart.
    let is_unconfirmed = status.lag.is_some_and(|lag| lag.is_zero());
    let is_current = status.consistent && !is_unconfirmed && status.lag.is_some_and(|lag| lag < CURRENT + status.delay);
    if status.state != State::CatchingUp || has_reason || is_current {
        return None;
    }
    Some(match status.lag_changes {
        Some(1) => "1 change was received and is not in the copy yet".to_owned(),
        Some(changes @ 2..) => format!("{changes} changes were received and are not in the copy yet"),
        _ if !status.consistent => "the copy is not complete until it has the newest change of the source".to_owned(),
        _ if is_unconfirmed => "waiting for the source to report its newest position".to_owned(),
        _ => "the source has changes that have not arrived yet".to_owned(),
    })
}

fn because(why: &str, reason: &str) -> String {
    if reason.is_empty() { why.to_owned() } else { format!("{why}: {reason}") }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ready_means_consistent_with_lag_within_the_limit() {
        let status = |state, consistent, lag: Option<u64>| Status {
            state,
            consistent,
            lag: lag.map(Duration::from_secs),
            ..Status::default()
        };
        for (state, consistent, lag, why) in [
            (State::Following, true, Some(0), None),
            (State::CatchingUp, true, Some(5), None),
            (State::Following, true, Some(6), Some("6.0 s behind; `lag_budget` allows 5.0 s")),
            (State::Following, true, None, Some("the source's newest position is not known yet")),
            (State::Following, false, Some(0), Some("not consistent yet")),
            (State::Snapshot, false, Some(0), Some("the first copy is under way")),
            (State::Gap, true, Some(0), Some("resyncing after a gap")),
            (State::Standby, true, Some(0), Some("standing by while another process owns the pipeline")),
            (State::Stopped, true, Some(0), Some("stopped")),
        ] {
            assert_eq!(unready(&status(state, consistent, lag), Duration::from_secs(5)).as_deref(), why);
        }
        let troubled = Status { problem: Some("fix this".into()), ..status(State::Following, true, Some(0)) };
        assert_eq!(unready(&troubled, Duration::from_secs(5)).as_deref(), Some("fix this"));
        assert_eq!(View::from(&troubled).reason, "fix this");
        let late = Status { reason: "catching up".into(), lag: Some(Duration::from_secs(6)), ..troubled };
        let why = unready(&late, Duration::from_secs(5));
        assert_eq!(why.as_deref(), Some("6.0 s behind; `lag_budget` allows 5.0 s: catching up; fix this"));
        let refused = Status { refusal: Some("no room".into()), ..late };
        assert_eq!(View::from(&refused).reason, "catching up; no room; fix this");
    }

    #[test]
    fn silence_of_the_source_is_reported_with_its_duration() {
        let following = Status { state: State::Following, consistent: true, drained: true, ..Status::default() };
        assert!(View::from(&following).consistent);
        let away = Status { silence: Duration::from_secs(137), ..following };
        let view = View::from(&away);
        assert_eq!(view.reason, "the source has not answered for 137 s; everything that was received is in the copy");
        assert_eq!((view.consistent, view.was_consistent), (false, true));
        let writing = View::from(&Status { drained: false, ..away.clone() });
        assert!(writing.reason.ends_with("what was received is still being written to the copy"), "{}", writing.reason);
        let copying = View::from(&Status { state: State::Snapshot, ..away });
        assert_eq!(copying.reason, "the source has not answered for 137 s");
    }

    #[test]
    fn restarted_pipeline_is_not_up_to_date_before_its_source_answers() {
        let lag = Some(Duration::ZERO);
        let restarted = Status { state: State::CatchingUp, consistent: true, lag, ..Status::default() };
        assert_eq!(reason(&restarted), "waiting for the source to report its newest position");
        assert_eq!(reason(&Status { lag: Some(Duration::from_millis(300)), ..restarted }), "");
    }

    #[test]
    fn lagging_stream_reports_what_the_copy_lacks() {
        let behind = |consistent, lag_changes| {
            let status = Status { state: State::CatchingUp, consistent, lag_changes, ..Status::default() };
            View::from(&status).reason
        };
        assert_eq!(behind(true, Some(3_000)), "3000 changes were received and are not in the copy yet");
        assert_eq!(behind(true, None), "the source has changes that have not arrived yet");
        assert_eq!(behind(false, Some(0)), "the copy is not complete until it has the newest change of the source");
    }
}
