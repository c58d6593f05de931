//! Shows progress on stderr: bars on a terminal, log lines elsewhere.
//!
//! This file only reads the status of pipelines, so it never blocks one. [`ProgressAwareStderr`] keeps log lines from
//! overwriting the bars.

use std::collections::VecDeque;
use std::io::{IsTerminal as _, Write};
use std::sync::LazyLock;
use std::time::Duration;

use driftless_core::yaml::yaml_writer::printable;
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use tokio::time::Instant;

use crate::cli::result_printer::{number, size};
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::pipeline_status::{PipelineState, reasons};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// LIMIT: rates are averages over this time. It is long enough for a steady number, and short enough to show a stall.
const WINDOW: Duration = Duration::from_secs(5);

static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// A writer for stderr that hides the progress bars while it writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressAwareStderr;

impl Write for ProgressAwareStderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        BARS.suspend(|| std::io::stderr().write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stderr().flush()
    }
}

/// Runs `work`, and shows what the pipelines do until it ends. If `draw` is true and stderr is a terminal, shows bars.
pub(crate) async fn during<T>(
    pipelines: Vec<LiveStatus>,
    draw: bool,
    work: impl Future<Output = T>,
) -> T {
    let showing = tokio::spawn(show(pipelines, draw));
    let result = work.await;
    showing.abort();
    drop(showing.await);
    result
}

async fn show(pipelines: Vec<LiveStatus>, draw: bool) {
    let draw = draw && std::io::stderr().is_terminal();
    let mut lines: Vec<ProgressLine> = pipelines
        .into_iter()
        .map(|shared| ProgressLine::new(shared, draw))
        .collect();
    loop {
        tokio::time::sleep(if draw { REDRAW_INTERVAL } else { LOG_INTERVAL }).await;
        for line in &mut lines {
            line.tick(Instant::now());
        }
    }
}

struct ProgressLine {
    shared: LiveStatus,
    bar: Option<ProgressBar>,
    rows: RateMeter,
    changes: RateMeter,
    since: Instant,
    /// The pipeline's state, and when it last changed.
    state: (PipelineState, Instant),
    /// How long the pipeline had been in its state when `explain` last logged the reason.
    last_logged: Option<Duration>,
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl ProgressLine {
    fn new(shared: LiveStatus, draw: bool) -> Self {
        let bar = draw.then(|| {
            let style = ProgressStyle::with_template("{prefix:.bold} {bar:24} {msg}")
                .unwrap_or_else(|_| ProgressStyle::default_bar())
                .progress_chars("=> ");
            BARS.add(
                ProgressBar::new(1)
                    .with_style(style)
                    .with_prefix(shared.get().name),
            )
        });
        let now = shared.get();
        let rows = RateMeter::starting_at(now.progress.walk.rows);
        let changes = RateMeter::starting_at(now.progress.changes);
        let since = Instant::now();
        Self {
            shared,
            bar,
            rows,
            changes,
            since,
            state: (PipelineState::from(&now), since),
            last_logged: None,
        }
    }

    fn tick(&mut self, now: Instant) {
        let status = self.shared.get();
        let elapsed = now.saturating_duration_since(self.since);
        let rows = self.rows.rate(elapsed, status.progress.walk.rows);
        let changes = self.changes.rate(elapsed, status.progress.changes);
        let sentence = sentence(&status, rows, changes, elapsed);
        match &self.bar {
            Some(bar) => {
                let walk = &status.progress.walk;
                let walking = is_walking(status.progress.phase);
                bar.set_length(if walking {
                    walk.ranges.max(1) as u64
                } else {
                    1
                });
                bar.set_position(if walking {
                    walk.ranges_done as u64
                } else {
                    u64::from(status.progress.consistent)
                });
                bar.set_message(printable(&sentence));
            }
            // Without bars, log progress only during a first copy or a resync.
            None if is_walking(status.progress.phase) => {
                tracing::info!(pipeline = status.name, "{sentence}")
            }
            None => self.explain(&status, now),
        }
    }

    /// Logs why the pipeline is still in its current state, if [`is_due`] allows it.
    fn explain(&mut self, status: &EngineStatus, now: Instant) {
        let state = PipelineState::from(status);
        if self.state.0 != state {
            self.state = (state, now);
            self.last_logged = None;
        }
        let lasted = now.saturating_duration_since(self.state.1);
        let why = reasons(status);
        if !why.is_empty() && is_due(lasted, self.last_logged) {
            self.last_logged = Some(lasted);
            tracing::info!(
                pipeline = status.name,
                "{state} for {}: {why}",
                duration(lasted)
            );
        }
    }
}

/// Returns whether to log why the pipeline is still in its state: after 1 minute, then after 2, 4, 8 and so on. The
/// interval grows because a process may stand by for months.
fn is_due(lasted: Duration, last_logged: Option<Duration>) -> bool {
    lasted >= last_logged.map_or(Duration::from_secs(60), |last_logged| 2 * last_logged)
}

fn is_walking(state: PipelinePhase) -> bool {
    matches!(state, PipelinePhase::Snapshot | PipelinePhase::Gap)
}

/// Returns what a pipeline is doing, in one sentence. Pure.
fn sentence(status: &EngineStatus, rows: f64, changes: f64, elapsed: Duration) -> String {
    let per_second = |rate: f64| number(rate.round() as u64);
    match status.progress.phase {
        PipelinePhase::Snapshot | PipelinePhase::Gap => {
            let walk = &status.progress.walk;
            let left = left(walk.ranges_done, walk.ranges, elapsed)
                .map_or_else(String::new, |left| {
                    format!(", about {} left", duration(left))
                });
            let what = if status.progress.phase == PipelinePhase::Snapshot {
                "copying"
            } else {
                "resyncing after a gap"
            };
            let count = number(walk.rows);
            let bytes = size(walk.bytes);
            let rate = per_second(rows);
            if walk.ranges == 0 && walk.rows > 0 {
                // A listing of objects has no ranges.
                return format!("{what}: {count} objects, {bytes}, {rate} objects/s");
            }
            format!(
                "{what}: {}/{} ranges, {count} rows, {bytes}, {rate} rows/s{left}",
                walk.ranges_done, walk.ranges
            )
        }
        PipelinePhase::CatchingUp | PipelinePhase::Following => {
            let lag = status.progress.lag.map_or_else(
                || "unknown".into(),
                |lag| format!("{:.1} s", lag.as_secs_f64()),
            );
            let word = PipelineState::from(status);
            let why = reasons(status).to_string();
            let why = if why.is_empty() {
                why
            } else {
                format!("; {why}")
            };
            format!("{word}: lag {lag}, {} changes/s{why}", per_second(changes))
        }
        PipelinePhase::Starting
        | PipelinePhase::Passive
        | PipelinePhase::Held
        | PipelinePhase::Promoted
        | PipelinePhase::Stopped => match reasons(status) {
            why if why.is_empty() => PipelineState::from(status).to_string(),
            why => format!("{}: {why}", PipelineState::from(status)),
        },
    }
}

/// Estimates how long the remaining ranges take, from the speed of the finished ranges.
pub(super) fn left(done: usize, all: usize, elapsed: Duration) -> Option<Duration> {
    // One finished range is too small a sample: it may be much smaller than the others.
    if done < 2 || done > all {
        return None;
    }
    Some(elapsed.mul_f64((all - done) as f64 / done as f64))
}

fn duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..60 => format!("{seconds} s"),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// Measures a rate over the last few seconds.
#[derive(Debug)]
struct RateMeter(VecDeque<(Duration, u64)>);

impl RateMeter {
    /// Returns a meter that starts at `count`, so that the first rate does not include earlier work.
    fn starting_at(count: u64) -> Self {
        Self([(Duration::ZERO, count)].into())
    }

    fn rate(&mut self, now: Duration, count: u64) -> f64 {
        // Each copy or resync counts from 0 again.
        if self.0.back().is_some_and(|(_, last)| count < *last) {
            self.0.clear();
        }
        self.0.push_back((now, count));
        while self.0.len() > 2 && now.saturating_sub(self.0[1].0) >= WINDOW {
            self.0.pop_front();
        }
        let (first, before) = self.0[0];
        let seconds = now.saturating_sub(first).as_secs_f64();
        if seconds > 0.0 {
            (count - before) as f64 / seconds
        } else {
            0.0
        }
    }
}

#[cfg(test)]
mod tests {
    use driftless_engine::engine_status::ScanProgress;

    use driftless_engine::engine_status::PipelineProgress;

    use super::*;

    #[test]
    fn rate_covers_recent_seconds_and_survives_a_counter_reset() {
        let at = Duration::from_secs;
        assert_eq!(
            RateMeter::starting_at(500).rate(at(10), 1_500),
            100.0,
            "the first line already shows a rate"
        );
        let mut meter = RateMeter::starting_at(0);
        assert_eq!(meter.rate(at(0), 0), 0.0);
        for second in 1..=20 {
            meter.rate(at(second), second * 100);
        }
        assert_eq!(
            meter.rate(at(21), 2_000 + 600),
            200.0,
            "1 000 rows in four seconds, and 600 in the last one"
        );
        assert_eq!(meter.rate(at(22), 5), 0.0);
        assert_eq!(meter.rate(at(23), 15), 10.0);
    }

    #[test]
    fn long_state_is_explained_after_a_minute_then_less_often() {
        let mut last_logged = None;
        let mut times = Vec::new();
        for second in (0..1_000).step_by(10) {
            let lasted = Duration::from_secs(second);
            if is_due(lasted, last_logged) {
                last_logged = Some(lasted);
                times.push(second);
            }
        }
        assert_eq!(times, [60, 120, 240, 480, 960]);
    }

    #[test]
    fn copy_progress_shows_rate_and_time_left() {
        let walk = ScanProgress {
            ranges: 4,
            ranges_done: 2,
            rows: 12_000,
            bytes: 6 << 20,
        };
        let mut status = EngineStatus {
            progress: PipelineProgress {
                phase: PipelinePhase::Snapshot,
                walk,
                ..PipelineProgress::default()
            },
            ..EngineStatus::default()
        };
        assert_eq!(
            sentence(&status, 1_500.4, 0.0, Duration::from_secs(30)),
            "copying: 2/4 ranges, 12 000 rows, 6.0 MiB, 1 500 rows/s, about 30 s left"
        );
        status.progress.phase = PipelinePhase::Following;
        status.progress.lag = Some(Duration::from_millis(120));
        assert_eq!(
            sentence(&status, 0.0, 42.0, Duration::ZERO),
            "following: lag 0.1 s, 42 changes/s"
        );
    }
}
