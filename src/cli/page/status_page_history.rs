//! The recent history of a pipeline, which the status page shows: samples for the charts, and events. The history is
//! kept only in memory, so a restart clears it.

use std::collections::VecDeque;
use std::time::Duration;

use driftless_core::model::{UnixMicros, commit_time};
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};

use crate::cli::progress::left;
use crate::pipeline::pipeline_status::{has_been_consistent, is_source_silent};
use crate::pitr::restorable_periods::TimePeriod;
use crate::verdict::PipelineSafeguards;

/// LIMIT: number of samples to keep. A sample covers one second at first. Whenever there are that many, each covers
/// twice as much, until they span six hours.
const SAMPLES: usize = 360;
const MAX_DOUBLINGS: u8 = 6;
/// LIMIT: number of events to keep, and of holds.
const EVENTS: usize = 8;

/// One point of the page's charts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ChartSample {
    /// The maximum of [`risk`] in this period, in seconds; NaN if unknown.
    pub risk: f64,
    /// Changes written to the copy per second.
    pub rate: f64,
}

/// An entry in the page's list of events, such as a takeover or a resync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatusPageEvent {
    /// When this process noticed the event.
    pub at: UnixMicros,
    /// What happened, in one sentence.
    pub what: String,
}

/// The chart samples and the events of one pipeline in the last hours.
#[derive(Debug, Default)]
pub(crate) struct StatusPageHistory {
    samples: VecDeque<ChartSample>,
    doublings: u8,
    events: VecDeque<StatusPageEvent>,
    /// The holds that have ended, the oldest first.
    holds: VecDeque<TimePeriod>,
    last: EngineStatus,
    /// When the pipeline entered its current state, and how many ranges of the copy were finished at that time.
    since: (UnixMicros, usize),
    /// The unfinished sample: its start time, the pipeline's count of changes at the start, and its highest [`risk`].
    open_sample: (UnixMicros, u64, f64),
}

/// Returns how many seconds of changes would be lost if the source failed now. Returns `None` if the copy is
/// incomplete, or if its age is not known yet.
fn risk(status: &EngineStatus, safeguards: &PipelineSafeguards, now: UnixMicros) -> Option<f64> {
    let complete = status
        .progress
        .complete
        .filter(|_| has_been_consistent(status));
    // A recovery takes the state before the damage.
    let before_damage = status
        .pending_hold()
        .and_then(|hold| safeguards.before_damage(hold, complete.and_then(commit_time)));
    let complete = before_damage.map(|at| at.as_microsecond()).or(complete);
    complete.map(|complete| (now - complete).max(0) as f64 / 1e6)
}

impl StatusPageHistory {
    /// Records the current status. Call it about once a second. Only a hold needs the pipeline's `safeguards`.
    pub(crate) fn note(
        &mut self,
        status: EngineStatus,
        safeguards: &PipelineSafeguards,
        now: UnixMicros,
    ) {
        if self.since.0 == 0 {
            self.open_sample = (now, status.progress.changes, f64::NAN);
        }
        for what in events(&self.last, &status) {
            self.events.push_front(StatusPageEvent { at: now, what });
            self.events.truncate(EVENTS);
        }
        if status.progress.phase != PipelinePhase::Held {
            self.holds.extend(hold_until(&self.last, now));
            self.holds.drain(..self.holds.len().saturating_sub(EVENTS));
        }
        if self.since.0 == 0 || self.last.progress.phase != status.progress.phase {
            self.since = (now, status.progress.walk.ranges_done);
        }
        let (begun, changes, most) = &mut self.open_sample;
        *most = most.max(risk(&status, safeguards, now).unwrap_or(f64::NAN));
        if matches!(
            status.progress.phase,
            PipelinePhase::Snapshot | PipelinePhase::Gap
        ) {
            // Do not count the rows of a first copy or a resync: they would dwarf the changes in the chart.
            *changes = status.progress.changes;
        }
        // The clock may be set back.
        if (now - *begun).abs() >= 1_000_000 << self.doublings {
            let seconds = (now - *begun).abs() as f64 / 1e6;
            let rate = status.progress.changes.saturating_sub(*changes) as f64 / seconds;
            self.samples.push_back(ChartSample { risk: *most, rate });
            if self.samples.len() == SAMPLES && self.doublings < MAX_DOUBLINGS {
                let merged = |[a, b]: &[ChartSample; 2]| ChartSample {
                    risk: a.risk.max(b.risk),
                    rate: a.rate.midpoint(b.rate),
                };
                self.samples = self
                    .samples
                    .make_contiguous()
                    .as_chunks()
                    .0
                    .iter()
                    .map(merged)
                    .collect();
                self.doublings += 1;
            } else if self.samples.len() > SAMPLES {
                self.samples.pop_front();
            }
            self.open_sample = (now, status.progress.changes, f64::NAN);
        }
        self.last = status;
    }

    /// Returns a field of the samples, the oldest first.
    pub(crate) fn samples(&self, field: fn(&ChartSample) -> f64) -> Vec<f64> {
        self.samples.iter().map(field).collect()
    }

    /// Returns the seconds that a sample covers.
    pub(crate) fn period(&self) -> f64 {
        f64::from(1 << self.doublings)
    }

    /// Returns the events, the newest first.
    pub(crate) fn events(&self) -> impl Iterator<Item = &StatusPageEvent> {
        self.events.iter()
    }

    /// Returns the holds that this process has seen up to `now`, the oldest first.
    pub(crate) fn holds(&self, now: UnixMicros) -> Vec<TimePeriod> {
        let ended = self.holds.iter().copied();
        ended.chain(hold_until(&self.last, now)).collect()
    }

    /// Estimates the seconds until the first copy is complete, from its average speed so far.
    pub(crate) fn seconds_left(&self, now: UnixMicros) -> Option<f64> {
        let walk = &self.last.progress.walk;
        let (since, begun) = self.since;
        let done = walk.ranges_done.saturating_sub(begun);
        let elapsed = Duration::from_micros((now - since).max(0).unsigned_abs());
        let left = left(done, walk.ranges.saturating_sub(begun), elapsed)?;
        (self.last.progress.phase == PipelinePhase::Snapshot).then_some(left.as_secs_f64())
    }
}

/// Returns the period of the hold that `status` shows, if it lasts `until` that time.
fn hold_until(status: &EngineStatus, until: UnixMicros) -> Option<TimePeriod> {
    let hold = status.pending_hold()?;
    Some(TimePeriod {
        from: hold.since.as_microsecond(),
        until,
    })
}

/// Returns one sentence for each event between two statuses of a pipeline.
fn events(before: &EngineStatus, now: &EngineStatus) -> Vec<String> {
    let mut all = Vec::new();
    let mut add_if = |happened: bool, what: String| all.extend(happened.then_some(what));
    let is_silent = is_source_silent(now);
    let was_silent = is_source_silent(before);
    add_if(
        before.progress.phase == PipelinePhase::Passive
            && !matches!(
                now.progress.phase,
                PipelinePhase::Passive | PipelinePhase::Stopped
            ),
        "This process took the pipeline over.".to_owned(),
    );
    add_if(
        before.progress.phase != PipelinePhase::Passive
            && now.progress.phase == PipelinePhase::Passive,
        "Another process runs the pipeline.".to_owned(),
    );
    let is_first = !has_been_consistent(before);
    add_if(
        is_first && !before.is_settled && now.is_settled,
        "The replica is complete.".to_owned(),
    );
    add_if(
        now.gaps > before.gaps,
        "The replica lacked changes, so a resync began.".to_owned(),
    );
    add_if(
        before.progress.phase != PipelinePhase::Held && now.progress.phase == PipelinePhase::Held,
        "The brake has tripped.".to_owned(),
    );
    let is_followed = matches!(
        now.progress.phase,
        PipelinePhase::CatchingUp | PipelinePhase::Following
    );
    add_if(
        before.progress.phase == PipelinePhase::Gap && is_followed,
        "The resync has ended.".to_owned(),
    );
    let repaired = now.repaired.saturating_sub(before.repaired);
    add_if(
        repaired > 0 && before.is_settled,
        format!("{repaired} rows of the replica were corrected."),
    );
    add_if(
        is_silent && !was_silent,
        "The source has stopped answering.".to_owned(),
    );
    add_if(
        was_silent && now.silence.is_zero(),
        format!(
            "The source answers again, after {} s.",
            before.silence.as_secs()
        ),
    );
    let refusal = now.refusal.as_deref().filter(|_| before.refusal.is_none());
    add_if(
        refusal.is_some(),
        format!(
            "The destination refused a commit: {}.",
            refusal.unwrap_or_default()
        ),
    );
    all
}

#[cfg(test)]
mod tests {
    use driftless_engine::engine_status::PipelineProgress;

    use super::*;

    #[test]
    fn samples_hold_the_greatest_risk_and_the_mean_rate() {
        let mut history = StatusPageHistory::default();
        for second in 1..=721 {
            let late = if second == 9 { 7 } else { 1 };
            let complete = Some((second - late) * 1_000_000);
            let changes = second as u64 * 10;
            let status = EngineStatus {
                progress: PipelineProgress {
                    phase: PipelinePhase::Following,
                    consistent: true,
                    changes,
                    complete,
                    ..PipelineProgress::default()
                },
                ..EngineStatus::default()
            };
            history.note(status, &PipelineSafeguards::default(), second * 1_000_000);
        }
        assert_eq!(
            (history.period(), history.samples(|one| one.rate)),
            (4.0, vec![10.0; 180])
        );
        assert_eq!(history.samples(|one| one.risk)[..3], [1.0, 7.0, 1.0]);
    }

    #[test]
    fn outage_and_repair_are_events() {
        let mut history = StatusPageHistory::default();
        let fine = EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::Following,
                ..PipelineProgress::default()
            },
            is_settled: true,
            ..EngineStatus::default()
        };
        let away = EngineStatus {
            silence: Duration::from_secs(42),
            ..fine.clone()
        };
        let repaired = EngineStatus {
            repaired: 3,
            ..fine.clone()
        };
        for (second, status) in [fine, away, repaired].into_iter().enumerate() {
            history.note(
                status,
                &PipelineSafeguards::default(),
                (second as UnixMicros + 1) * 1_000_000,
            );
        }
        let told: Vec<&str> = history.events().map(|event| event.what.as_str()).collect();
        let expected = [
            "The source answers again, after 42 s.",
            "3 rows of the replica were corrected.",
            "The source has stopped answering.",
            "The replica is complete.",
        ];
        assert_eq!(told, expected);
    }

    #[test]
    fn time_left_follows_from_the_finished_ranges() {
        let mut history = StatusPageHistory::default();
        let mut status = EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::Snapshot,
                ..PipelineProgress::default()
            },
            ..EngineStatus::default()
        };
        status.progress.walk.ranges = 4;
        status.progress.walk.ranges_done = 0;
        history.note(status.clone(), &PipelineSafeguards::default(), 1_000_000);
        assert_eq!(history.seconds_left(2_000_000), None);
        status.progress.walk.ranges_done = 2;
        history.note(status, &PipelineSafeguards::default(), 11_000_000);
        assert_eq!(history.seconds_left(11_000_000), Some(10.0));
    }
}
