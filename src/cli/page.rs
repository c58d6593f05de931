//! The page of the status server: how much data would be lost now, and what each pipeline does. It is one HTML document
//! without scripts, which the browser reloads every second. It changes nothing and holds no secret.

use driftless_core::model::{Micros, time};
use driftless_engine::reason::Reason;
use driftless_engine::status::{Phase, Status};
use minijinja::{Environment, Value, context};

use crate::cli::history::{History, risk};
use crate::cli::print::number;
use crate::ops::reasons::Reasons;
use crate::ops::view::{State, has_been_consistent, is_source_silent, reasons};

/// The HTML template. It escapes every value.
const PAGE: &str = include_str!("page.html");
/// Width and height of a chart, in SVG units.
const CHART: (f64, f64) = (600.0, 80.0);

/// One pipeline, as the page shows it.
pub(crate) struct PipelineInfo<'p> {
    /// The pipeline's current status.
    pub status: Status,
    /// The names of the pipeline's source and destination.
    pub sides: &'p [String; 2],
    /// Why an operator cannot rely on the copy; `None` if the pipeline is ready.
    pub unready: Option<String>,
    /// What the pipeline did in the last hours.
    pub history: &'p History,
}

/// The summary at the top of the page.
#[derive(serde::Serialize)]
struct Headline {
    /// The colour: `ok`, `warn` or `bad`.
    class: &'static str,
    /// How much data would be lost if the source failed now.
    number: String,
    /// An explanation of `number`, and what the operator should do.
    sentence: String,
    /// Whether to suggest `promote`.
    may_promote: bool,
}

/// Returns the page.
pub(crate) fn page(pipelines: &[PipelineInfo<'_>], now: Micros) -> String {
    let (headline, version) = (headline(pipelines, now), env!("CARGO_PKG_VERSION"));
    let pipelines: Vec<Value> = pipelines.iter().map(|shown| section(shown, now)).collect();
    let values = context! { headline, pipelines, version, time => time(now) };
    Environment::new().render_named_str("page.html", PAGE, values).expect("the template is valid")
}

fn headline(pipelines: &[PipelineInfo<'_>], now: Micros) -> Headline {
    let made = |class, number: &str, sentence: String| Headline {
        class,
        number: number.to_owned(),
        sentence,
        may_promote: false,
    };
    let active: Vec<&PipelineInfo<'_>> = pipelines.iter().filter(|shown| is_active(&shown.status)).collect();
    if active.is_empty() {
        let what = "No pipeline runs in this process. If this process stands by, open the page of the active one.";
        return made("warn", "Unknown", what.to_owned());
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| shown.status.phase == Phase::Held) {
        return made(
            "bad",
            "Held",
            format!("The replica of {} waits for your decision: {}.", status.name, reasons(status)),
        );
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| is_source_silent(&shown.status)) {
        return without_source(status, now);
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| shown.status.phase == Phase::Gap) {
        let what = format!(
            "The replica of {} lacks changes, and driftless is correcting it. Do not fail over to it before that is \
             done.",
            status.name
        );
        return made("bad", "Unknown", what);
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| risk(&shown.status, now).is_none()) {
        let name = &status.name;
        return if status.epoch == 0 || has_been_consistent(status) {
            made("warn", "Unknown", format!("driftless does not know yet how old the replica of {name} is."))
        } else {
            made("bad", "Everything", format!("The replica of {name} is not complete yet. You cannot fail over to it."))
        };
    }
    let seconds = active.iter().filter_map(|shown| risk(&shown.status, now)).fold(0.0, f64::max);
    let lost = span(seconds);
    let is_odd = |shown: &&PipelineInfo<'_>| {
        shown.status.backup.as_ref().is_some_and(|backup| backup.error.is_some())
            || shown.unready.is_some()
            || !reasons(&shown.status).is_empty()
    };
    let (class, next) = match active.iter().any(is_odd) {
        true => ("warn", "Look at the reason below."),
        false => ("ok", "There is nothing to do."),
    };
    made(class, &lost, format!("If the source were lost now, you would lose the changes of the last {lost}. {next}"))
}

/// Returns the headline while the source of a pipeline does not answer.
fn without_source(status: &Status, now: Micros) -> Headline {
    let risk = risk(status, now).filter(|_| status.phase != Phase::Gap);
    let (number, next) = match risk.zip(status.complete) {
        Some((seconds, until)) => (span(seconds), format!("has everything up to {}", time(until))),
        None => ("Unknown".to_owned(), "is not complete".to_owned()),
    };
    let sentence = format!("The source of {} does not answer. The replica {next}.", status.name);
    Headline { class: "bad", number, sentence, may_promote: risk.is_some() }
}

/// Whether this process runs the pipeline.
fn is_active(status: &Status) -> bool {
    !matches!(status.phase, Phase::Passive | Phase::Stopped)
}

fn section(shown: &PipelineInfo<'_>, now: Micros) -> Value {
    let PipelineInfo { status, sides: [source, sink], unready, history } = shown;
    let (state, walk) = (State::from(status), &status.walk);
    let class = match state {
        State::Passive => "ok",
        State::SourceSilent | State::DestinationStalled | State::Held => "bad",
        _ if unready.is_some() => "warn",
        _ => "ok",
    };
    let copy = (state == State::Snapshot && walk.ranges > 0).then(|| {
        let left = history.seconds_left(now).map(span);
        context! { done => walk.ranges_done, all => walk.ranges, rows => number(walk.rows), left }
    });
    let why = match unready {
        Some(why) if state != State::SourceSilent => why.clone(),
        // The headline has the one number for an outage of the source.
        _ => reasons(status)
            .iter()
            .filter(|one| !matches!(one, Reason::SourceSilent(_)))
            .cloned()
            .collect::<Reasons>()
            .to_string(),
    };
    let charts = [
        chart("Seconds at risk", 10.0, history.samples().map(|sample| sample.risk)),
        chart("Changes per second", 1.0, history.samples().map(|sample| sample.rate)),
    ];
    let events: Vec<Value> =
        history.events().map(|event| context! { at => time(event.at), what => event.what }).collect();
    let backup = status.backup.as_ref().map(super::print::backup_sentence);
    context! { name => status.name, backup, class, state, source, sink, copy, why, charts, events }
}

/// Returns a line chart of `values`, with their maximum in the caption. The y-axis reaches at least `top`, so that
/// small values look small.
fn chart(title: &str, top: f64, values: impl ExactSizeIterator<Item = f64> + Clone) -> Value {
    let (width, height) = CHART;
    let most = values.clone().fold(0.0, f64::max);
    let step = width / values.len().saturating_sub(1).max(1) as f64;
    let at = |(index, value): (usize, f64)| {
        format!("{:.1},{:.1}", index as f64 * step, height - 2.0 - value / most.max(top) * (height - 4.0))
    };
    let points = values.enumerate().filter(|(_, value)| value.is_finite()).map(at).collect::<Vec<_>>().join(" ");
    context! { title, width, height, points, most => number(most.ceil() as u64) }
}

/// Formats seconds as `s`, `min` or `h`, with a non-breaking space before the unit.
fn span(seconds: f64) -> String {
    let said = match seconds {
        seconds if seconds < 10.0 => format!("{seconds:.1} s"),
        seconds if seconds < 120.0 => format!("{seconds:.0} s"),
        seconds if seconds < 7200.0 => format!("{:.0} min", seconds / 60.0),
        seconds => format!("{:.0} h", seconds / 3600.0),
    };
    said.replace(' ', "\u{a0}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: Micros = 1_000_000_000;

    fn shown(history: &History, status: Status, unready: Option<&str>) -> String {
        let sides = ["sqlite /a".to_owned(), "sqlite /<b>".to_owned()];
        let status = Status { name: "cluster".into(), ..status };
        page(&[PipelineInfo { status, sides: &sides, unready: unready.map(str::to_owned), history }], NOW)
    }

    #[test]
    fn headline_says_what_would_be_lost_and_what_to_do() {
        let history = History::default();
        let complete = Some(NOW - 1_200_000);
        let fine = Status { phase: Phase::Following, consistent: true, complete, epoch: 1, ..Status::default() };
        let copying = Status { phase: Phase::Snapshot, consistent: false, ..fine.clone() };
        for (status, unready, number, next) in [
            (fine.clone(), None, ">1.2\u{a0}s<", "There is nothing to do."),
            (fine.clone(), Some("late"), ">1.2\u{a0}s<", "Look at the reason below."),
            (Status { silence: Duration::from_secs(600), ..fine.clone() }, None, ">1.2\u{a0}s<", "driftless promote"),
            (copying, None, ">Everything<", "not complete yet"),
            (Status { phase: Phase::Gap, ..fine.clone() }, Some("gap"), ">Unknown<", "Do not fail over to it"),
            (Status { complete: None, ..fine.clone() }, None, ">Unknown<", "how old the replica of cluster is"),
            (Status { phase: Phase::Passive, epoch: 0, ..fine }, None, ">Unknown<", "stands by"),
        ] {
            let page = shown(&history, status, unready);
            assert!(page.contains(number) && page.contains(next), "{page}");
            assert!(page.contains("&lt;b&gt;") && !page.contains("<b>"), "{page}");
        }
    }
}
