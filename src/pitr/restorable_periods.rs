//! Says which times this machine's journals can restore, across all timelines. It is an overview for people: a command
//! asks the [resolver](super::time_resolver), which may prove more. Everything here blocks on the disk.

use driftless_core::model::UnixMicros;
use driftless_journal::pitr::restorable_periods;
use driftless_lifecycle::{TimelineFork, TimelineSpan};
use jiff::Timestamp;

use crate::config::{AnyPipeline, Config};
use crate::pipeline::source_readers;
use crate::pitr::time_resolver::JournalHistory;
use crate::sites::replication_direction::readers_by_timeline;

/// The times between two moments, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimePeriod {
    pub from: UnixMicros,
    pub until: UnixMicros,
}

/// Returns what is left of `periods` without the insides of `holes`. Pure.
pub(crate) fn without(mut periods: Vec<TimePeriod>, holes: &[TimePeriod]) -> Vec<TimePeriod> {
    for hole in holes {
        let around = |period: &TimePeriod| {
            let before = TimePeriod {
                until: period.until.min(hole.from),
                ..*period
            };
            let after = TimePeriod {
                from: period.from.max(hole.until),
                ..*period
            };
            [before, after]
        };
        periods = periods.iter().flat_map(around).collect();
        periods.retain(|period| period.from < period.until);
    }
    periods
}

/// The history of one source. Each list has the oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryPeriods {
    /// What `restore --at` can bring back.
    pub restorable: Vec<TimePeriod>,
    /// What a rewind has undone. Only `--timeline` reads it.
    pub abandoned: Vec<TimePeriod>,
    /// How each timeline began, with its number.
    pub forks: Vec<(u64, TimelineFork)>,
}

impl HistoryPeriods {
    /// Reads the history of a pipeline of the `written` file. What cannot be read is not restorable, and in a split
    /// brain nothing is.
    pub(crate) fn read(written: &Config, pipeline: &AnyPipeline) -> Self {
        let mut periods = Self::default();
        for (timeline, _) in readers_by_timeline(written, pipeline) {
            let fork = timeline.fork().cloned();
            periods
                .forks
                .extend(fork.map(|fork| (timeline.number(), fork)));
        }

        let Ok(history) = JournalHistory::open(written, pipeline, None) else {
            return periods;
        };
        for span in history.timelines.ancestry().unwrap_or_default() {
            let restorable = restorable_in(written, &history, &span);
            periods.restorable.extend(restorable.unwrap_or_default());

            if let Some((from, until)) = span.until.zip(span.abandoned_until) {
                periods.abandoned.push(TimePeriod {
                    from: from.as_microsecond(),
                    until: until.as_microsecond(),
                });
            }
        }
        periods
    }
}

fn restorable_in(
    written: &Config,
    history: &JournalHistory<'_>,
    span: &TimelineSpan,
) -> Option<Vec<TimePeriod>> {
    let (reader, log) = history.of_span(span).ok()?;
    // Before the journal, so that it cannot reach beyond a gap that was recorded in between.
    let observed = source_readers::observed(written, &reader);
    let end = observed.paused_since.or(observed.complete)?;

    let first = span.from.map_or(UnixMicros::MIN, Timestamp::as_microsecond);
    let last = span
        .until
        .map_or(UnixMicros::MAX, Timestamp::as_microsecond);
    let periods: Vec<_> = restorable_periods(&log.disk, &log.keys)
        .ok()?
        .into_iter()
        .map(|period| TimePeriod {
            from: period.from.max(first),
            until: period.until.unwrap_or(end).min(last),
        })
        .filter(|period| period.from < period.until)
        .collect();

    let unfollowed = observed.pauses.iter().chain(&observed.backlogs);
    let holes = unfollowed.map(|pause| TimePeriod {
        from: pause.from,
        until: pause.until,
    });
    Some(without(periods, &Vec::from_iter(holes)))
}
