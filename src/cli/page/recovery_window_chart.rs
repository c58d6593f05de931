//! The page's picture of what can be restored: a lane each for journal, backup and brake, and a mark at each promotion.
//! Its coordinates are percentages.

use driftless_core::model::{UnixMicros, time};
use driftless_lifecycle::{TimelineFork, TimelineForkCause};
use serde::Serialize;

use super::span;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::pitr::restorable_periods::{HistoryPeriods, TimePeriod, without};

const SECOND: UnixMicros = 1_000_000;
/// LIMIT: the least time that the width stands for.
const MIN_WIDTH: UnixMicros = 60 * SECOND;
/// LIMIT: how many of the newest interruptions are also told in words.
const NOTES: usize = 6;

/// What the template draws.
#[derive(Debug, Serialize)]
pub(super) struct RecoveryWindowChart {
    /// How far back a restore can go.
    summary: String,
    lanes: Vec<RecoveryChartLane>,
    forks: Vec<RecoveryChartBar>,
    /// The ages at the left edge and in the middle.
    ages: [String; 2],
    /// Gaps, holds, rewinds and promotions, the newest first.
    notes: Vec<RecoveryChartBar>,
}

#[derive(Debug, Serialize)]
struct RecoveryChartLane {
    title: &'static str,
    bars: Vec<RecoveryChartBar>,
}

#[derive(Clone, Debug, Serialize)]
struct RecoveryChartBar {
    class: &'static str,
    left: String,
    width: String,
    text: String,
    #[serde(skip)]
    period: TimePeriod,
}

/// Returns the picture up to `now`, unless there is nothing to draw.
pub(super) fn recovery_window(
    history: &HistoryPeriods,
    backup: Option<&BackupStatus>,
    holds: &[TimePeriod],
    now: UnixMicros,
) -> Option<RecoveryWindowChart> {
    let restorable: Vec<_> = history
        .restorable
        .iter()
        .filter_map(in_whole_seconds)
        .collect();
    let backed_up = backup.map_or_else(Vec::new, |backup| backed_up(backup, history));
    let earliest = restorable
        .iter()
        .chain(&backed_up)
        .map(|one| one.from)
        .min();

    let last_fork = history
        .forks
        .last()
        .map(|(_, fork)| fork.began.as_microsecond());
    let beginning = earliest.or(last_fork)?.min(now - MIN_WIDTH);
    let axis = TimeAxis { beginning, now };

    let mut interruptions = axis.bars("gap", "Not observed", &gaps(history));
    interruptions.extend(axis.bars("abandoned", "Undone by a rewind", &history.abandoned));
    let holds = axis.bars("held", "Held by the brake", holds);
    let forks: Vec<_> = history
        .forks
        .iter()
        .filter_map(|(number, fork)| axis.mark(*number, fork))
        .collect();

    let mut notes = [&interruptions[..], &holds, &forks].concat();
    notes.sort_by_key(|note| std::cmp::Reverse(note.period.from));
    notes.truncate(NOTES);

    let journal = [
        axis.bars("restorable", "Restorable", &restorable),
        interruptions,
    ]
    .concat();
    let backup = axis.bars("restorable", "In the backup", &backed_up);
    let lanes = [("Journal", journal), ("Backup", backup), ("Brake", holds)]
        .into_iter()
        .filter(|(_, bars)| !bars.is_empty())
        .map(|(title, bars)| RecoveryChartLane { title, bars })
        .collect();

    let age = |since: UnixMicros| span((now - since) as f64 / 1e6);
    let summary = earliest.map_or_else(
        || "No time is known to be restorable yet.".to_owned(),
        |at| format!("A restore reaches back to {}, {} ago.", time(at), age(at)),
    );
    Some(RecoveryWindowChart {
        summary,
        lanes,
        forks,
        ages: [beginning, beginning.midpoint(now)].map(age),
        notes,
    })
}

/// Rounds inwards, so that both times can be pasted into `--at`.
fn in_whole_seconds(period: &TimePeriod) -> Option<TimePeriod> {
    let from = period.from + (-period.from).rem_euclid(SECOND);
    let until = period.until - period.until.rem_euclid(SECOND);
    (from <= until).then_some(TimePeriod { from, until })
}

/// A backup is the journal, shipped. So it lacks the same times.
fn backed_up(backup: &BackupStatus, history: &HistoryPeriods) -> Vec<TimePeriod> {
    let whole = backup
        .earliest
        .zip(backup.complete)
        .map(|(from, until)| TimePeriod {
            from: from.as_microsecond(),
            until: until.as_microsecond(),
        });
    let parts = without(Vec::from_iter(whole), &holes(history));
    parts.iter().filter_map(in_whole_seconds).collect()
}

/// Returns what lies between the restorable periods.
fn holes(history: &HistoryPeriods) -> Vec<TimePeriod> {
    let between = |pair: &[TimePeriod]| TimePeriod {
        from: pair[0].until,
        until: pair[1].from,
    };
    history.restorable.windows(2).map(between).collect()
}

/// Returns the holes that no rewind explains. Leaves out those of under a second.
fn gaps(history: &HistoryPeriods) -> Vec<TimePeriod> {
    let mut gaps = without(holes(history), &history.abandoned);
    gaps.retain(|gap| gap.until - gap.from >= SECOND);
    gaps
}

struct TimeAxis {
    beginning: UnixMicros,
    now: UnixMicros,
}

impl TimeAxis {
    fn bars(
        &self,
        class: &'static str,
        what: &str,
        periods: &[TimePeriod],
    ) -> Vec<RecoveryChartBar> {
        let bar = |period: &TimePeriod| {
            let until = if period.until >= self.now {
                "now".to_owned()
            } else {
                time(period.until)
            };
            let text = format!("{what} from {} to {until}", time(period.from));
            self.bar(class, *period, text)
        };
        periods.iter().filter_map(bar).collect()
    }

    fn mark(&self, number: u64, fork: &TimelineFork) -> Option<RecoveryChartBar> {
        let what = match fork.cause {
            TimelineForkCause::Promotion => "Promoted",
            TimelineForkCause::Restore => "Restored in place",
            TimelineForkCause::Overwrite => "Made the primary again",
        };
        let at = fork.began.as_microsecond();
        let text = format!(
            "{what} at {}: {}, timeline {number}",
            time(at),
            fork.location.address()
        );
        self.bar(
            "fork",
            TimePeriod {
                from: at,
                until: at,
            },
            text,
        )
    }

    /// Returns `None` for a period that has ended before the axis begins.
    fn bar(
        &self,
        class: &'static str,
        period: TimePeriod,
        text: String,
    ) -> Option<RecoveryChartBar> {
        let percent = |at: UnixMicros| {
            let share = (at - self.beginning) as f64 / (self.now - self.beginning) as f64;
            100.0 * share.clamp(0.0, 1.0)
        };
        let left = percent(period.from);

        (period.until >= self.beginning).then(|| RecoveryChartBar {
            class,
            left: format!("{left:.2}"),
            width: format!("{:.2}", percent(period.until) - left),
            text,
            period,
        })
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::commit_time;

    use super::*;

    fn period(from: f64, until: f64) -> TimePeriod {
        TimePeriod {
            from: (from * 1e6) as UnixMicros,
            until: (until * 1e6) as UnixMicros,
        }
    }

    #[test]
    fn a_hole_is_a_gap_as_far_as_no_rewind_explains_it() {
        let history = HistoryPeriods {
            restorable: vec![period(0.5, 20.5), period(30.0, 40.0), period(70.0, 99.0)],
            abandoned: vec![period(40.0, 65.0)],
            forks: Vec::new(),
        };
        let holds = [period(41.0, 101.0)];
        let backup = BackupStatus {
            earliest: commit_time(11 * SECOND),
            complete: commit_time(36 * SECOND),
            ..BackupStatus::default()
        };
        let window = recovery_window(&history, Some(&backup), &holds, 101 * SECOND).unwrap();

        let drawn = |lane: &RecoveryChartLane| {
            let bar = |bar: &RecoveryChartBar| format!("{} {}+{}", bar.class, bar.left, bar.width);
            lane.bars.iter().map(bar).collect::<Vec<_>>()
        };
        assert_eq!(
            drawn(&window.lanes[0]),
            [
                "restorable 0.00+19.00",
                "restorable 29.00+10.00",
                "restorable 69.00+29.00",
                "gap 19.50+9.50",
                "gap 64.00+5.00",
                "abandoned 39.00+25.00",
            ]
        );
        assert_eq!(
            drawn(&window.lanes[1]),
            ["restorable 10.00+9.00", "restorable 29.00+6.00"]
        );
        assert_eq!(drawn(&window.lanes[2]), ["held 40.00+60.00"]);
        assert_eq!(
            window.notes[1].text,
            "Held by the brake from 1970-01-01T00:00:41Z to now"
        );
        assert!(window.summary.contains("back to 1970-01-01T00:00:01Z"));
    }
}
