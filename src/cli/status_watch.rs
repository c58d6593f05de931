//! `status --watch` on a terminal: a clock, the verdict, and one line for each pipeline, drawn again every second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use driftless_core::error::Result;
use driftless_core::model::time;
use driftless_core::timing_settings::wall_clock;
use driftless_core::yaml::yaml_writer::printable;
use driftless_engine::status_reason::StatusReason;
use jiff::Timestamp;

use crate::cli::message::{self, TerminalColour, TerminalStyle, terminal_width};
use crate::cli::progress::left;
use crate::cli::result_printer::{ResultPrinter, cut, lag, number, stdout_style, write};
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus};
use crate::verdict::ProcessStatus;

/// Clears the screen and moves to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J";
/// The title and the maximum width of each column, in characters. A last column, without a title, explains the state.
const HEAD: [(&str, usize); 5] = [
    ("PIPELINE", 20),
    ("STATE", 19),
    ("LAG", 9),
    ("CHANGES/S", 9),
    ("LEFT", 7),
];

/// Earlier readings of a pipeline, from which the screen computes its rate and time left.
struct PreviousStatusReadings {
    /// The time of the last refresh, and the number of changes that the pipeline had written.
    last: (Instant, u64),
    /// When this screen first saw the first copy in progress, and how many ranges were finished at that time.
    copy: (Instant, usize),
}

/// Draws the status of all pipelines, and remembers what it needs for rates.
#[derive(Default)]
pub(crate) struct StatusWatchScreen {
    seen: BTreeMap<String, PreviousStatusReadings>,
}

impl StatusWatchScreen {
    /// Returns the screen for a terminal with `width` columns. `clock` is the time to show.
    pub(crate) fn draw(
        &mut self,
        views: &ProcessStatus,
        width: usize,
        clock: &str,
        now: Instant,
    ) -> String {
        let mut out = format!("{CLEAR}{clock}  Ctrl-C closes this view; replication continues\n");
        out += &message::verdict(&views.verdict, Timestamp::now()).render(TerminalStyle {
            columns: Some(width),
            ..stdout_style()
        });
        out += "\n";

        let mut head = HEAD;
        // Leave room for the reasons.
        let names = views.pipelines.iter().map(|view| view.name.chars().count());
        head[0].1 = names.max().unwrap_or(0).clamp(head[0].0.len(), head[0].1);
        let cells = head.map(|(name, width)| format!("{name:width$}"));
        out += &format!("{}\n", cells.join(" ").trim_end());
        for view in &views.pipelines {
            let seen = self
                .seen
                .entry(view.name.clone())
                .or_insert(PreviousStatusReadings {
                    last: (now, view.changes),
                    copy: (now, view.ranges_done),
                });
            let (before, changes) = std::mem::replace(&mut seen.last, (now, view.changes));
            let rate = per_second(view.changes.saturating_sub(changes), now - before);
            if view.state != PipelineState::Snapshot || view.ranges_done < seen.copy.1 {
                seen.copy = (now, view.ranges_done);
            }
            let left = time_left(view, now - seen.copy.0, seen.copy.1);
            out += &line(view, [&rate, &left], &head, width);
        }
        out
    }
}

fn per_second(changes: u64, span: Duration) -> String {
    let seconds = span.as_secs_f64();
    if seconds == 0.0 {
        String::new()
    } else {
        number((changes as f64 / seconds).round() as u64)
    }
}

/// Estimates the time until the first copy is complete; empty if unknown. The speed comes from the ranges that were
/// finished during the last `span`. `begun` is the number of ranges that were finished before that.
fn time_left(view: &PipelineStatus, span: Duration, begun: usize) -> String {
    let left = left(
        view.ranges_done.saturating_sub(begun),
        view.ranges.saturating_sub(begun),
        span,
    );
    match left
        .filter(|_| view.state == PipelineState::Snapshot)
        .map(|left| left.as_secs_f64())
    {
        None => String::new(),
        Some(seconds) if seconds < 90.0 => format!("{seconds:.0} s"),
        Some(seconds) => format!("{:.0} min", seconds / 60.0),
    }
}

/// Returns the line of one pipeline. The reason for its state comes last, and is cut at `width`.
fn line(
    view: &PipelineStatus,
    [rate, left]: [&str; 2],
    head: &[(&str, usize); 5],
    width: usize,
) -> String {
    let lag = lag(view);
    let state = view.state.to_string();
    let cells = [view.name.as_str(), &state, &lag, rate, left];
    let cells = cells
        .iter()
        .zip(head)
        .map(|(cell, (_, width))| format!("{:width$}", cut(cell, *width)));
    let text = cells
        .chain([view.reasons.to_string()])
        .collect::<Vec<_>>()
        .join(" ");
    let text = cut(&printable(&text), width);
    format!("\x1b[{}m{}\x1b[0m\n", colour(view) as u8, text.trim_end())
}

/// Returns the colour of a pipeline: green if it is healthy, yellow while it copies or catches up, and red if it
/// needs an operator.
fn colour(view: &PipelineStatus) -> TerminalColour {
    let is_cut_off = matches!(
        view.reasons.first(),
        Some(StatusReason::SourceSilent(_) | StatusReason::DestinationStalled(_))
    );
    let has_failed_backup = view
        .backup
        .as_ref()
        .is_some_and(|backup| backup.error.is_some());

    match view.state {
        _ if is_cut_off || has_failed_backup => TerminalColour::Red,
        PipelineState::Following | PipelineState::CatchingUp
            if view.consistent && view.reasons.is_empty() =>
        {
            TerminalColour::Green
        }
        PipelineState::Passive => TerminalColour::Plain,
        PipelineState::Promoted
        | PipelineState::Starting
        | PipelineState::Snapshot
        | PipelineState::CatchingUp
        | PipelineState::Gap
        | PipelineState::Following => TerminalColour::Yellow,
        _ => TerminalColour::Red,
    }
}

impl ResultPrinter {
    /// Draws the status of every pipeline on `screen`, if stdout is a terminal, and otherwise prints it. Returns false
    /// if stdout is closed.
    pub(crate) fn draw(
        self,
        views: &ProcessStatus,
        screen: &mut StatusWatchScreen,
    ) -> Result<bool> {
        match terminal_width(std::io::stdout()).filter(|_| !self.json) {
            Some(width) => write(&screen.draw(views, width, &time(wall_clock()), Instant::now())),
            None => self.status(views),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a line without colours and other control sequences, which end with a letter.
    fn plain(line: &str) -> String {
        let mut parts = line.split('\x1b');
        let first = parts.next().unwrap_or_default().to_owned();
        first
            + &parts
                .filter_map(|part| Some(part.split_once(|c: char| c.is_alphabetic())?.1))
                .collect::<String>()
    }

    #[test]
    fn each_pipeline_has_one_line_that_fits_the_terminal() {
        let view = |name: &str, state, changes, ranges_done, reason: Option<StatusReason>| {
            PipelineStatus {
                name: name.into(),
                state,
                consistent: true,
                lag_seconds: Some(0.0),
                was_consistent: true,
                ranges: 4,
                ranges_done,
                reasons: reason.into_iter().collect(),
                changes,
                ..PipelineStatus::default()
            }
        };
        let views = |changes, ranges_done| ProcessStatus {
            verdict: crate::verdict::judge(&[], Timestamp::now()),
            pipelines: vec![
                view("cluster", PipelineState::Following, changes, 4, None),
                view(
                    "a-very-long-name-of-a-pipeline",
                    PipelineState::Snapshot,
                    0,
                    ranges_done,
                    Some(StatusReason::Failed("why ".repeat(60))),
                ),
                view(
                    "events",
                    PipelineState::SourceSilent,
                    0,
                    4,
                    Some(StatusReason::SourceSilent(20)),
                ),
            ],
        };
        let mut screen = StatusWatchScreen::default();
        let begun = Instant::now();
        screen.draw(&views(100, 1), 80, "12:00:00", begun);
        for width in [80, 200] {
            let shown = screen.draw(
                &views(3_100, 3),
                width,
                "12:00:02",
                begun + Duration::from_secs(2),
            );
            let lines: Vec<String> = shown.lines().skip(2).map(plain).collect();
            assert!(
                lines.len() == 5 && lines.iter().all(|line| line.chars().count() <= width),
                "{lines:?}"
            );
            assert!(
                lines[3].starts_with("a-very-long-name-of… snapshot") && lines[3].contains(" 1 s "),
                "{lines:?}"
            );
            assert!(
                lines[4].starts_with("events               source_silent "),
                "{lines:?}"
            );
        }
        let shown = screen.draw(
            &views(6_100, 3),
            80,
            "12:00:04",
            begun + Duration::from_secs(4),
        );
        assert!(
            shown.contains(
                "\x1b[32mcluster              following           0.0 s     1 500\x1b[0m\n"
            ),
            "{shown}"
        );
    }
}
