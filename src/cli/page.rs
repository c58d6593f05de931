//! The page of the status server: how much data would be lost now, and what each pipeline does. It is one HTML document
//! without scripts, which the browser reloads every second. It changes nothing and holds no secret.

use driftless_core::model::{Micros, time};
use driftless_engine::status::{State, Status};

use crate::cli::history::{Event, History, risk};
use crate::cli::print::number;
use crate::cli::watch::state_label;
use crate::ops::view::{View, has_been_consistent, reason};

/// The HTML template. Its placeholders are names in braces.
const PAGE: &str = include_str!("page.html");
/// Width and height of a chart, in SVG units.
const CHART: (f64, f64) = (600.0, 80.0);

/// One pipeline, as the page shows it.
pub struct PipelineInfo<'p> {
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
#[derive(Debug, PartialEq, Eq)]
struct Headline {
    /// The colour: `ok`, `warn` or `bad`.
    class: &'static str,
    /// How much data would be lost if the source failed now.
    number: String,
    /// An explanation of `number`, and what the operator should do.
    sentence: String,
}

/// Returns the page.
pub fn page(pipelines: &[PipelineInfo<'_>], now: Micros) -> String {
    let Headline { class, number, sentence } = headline(pipelines, now);
    let sections: String = pipelines.iter().map(|shown| section(shown, now)).collect();
    let values = [
        ("{title}", format!("{number} at risk: driftless")),
        ("{class}", class.to_owned()),
        ("{number}", number),
        ("{sentence}", sentence),
        ("{version}", env!("CARGO_PKG_VERSION").to_owned()),
        ("{time}", time(now)),
        // Replace this placeholder last, because a pipeline's text may itself look like a placeholder.
        ("{pipelines}", sections),
    ];
    values.iter().fold(PAGE.to_owned(), |page, (name, value)| page.replacen(name, value, 1))
}

fn headline(pipelines: &[PipelineInfo<'_>], now: Micros) -> Headline {
    let made = |class, number: &str, sentence: String| Headline { class, number: number.to_owned(), sentence };
    let active: Vec<&PipelineInfo<'_>> = pipelines.iter().filter(|shown| is_active(&shown.status)).collect();
    if active.is_empty() {
        let what = "No pipeline runs in this process. If this process stands by, open the page of the active one.";
        return made("warn", "Unknown", what.to_owned());
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| !shown.status.silence.is_zero()) {
        return without_source(status, now);
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| shown.status.state == State::Gap) {
        let what = format!(
            "The copy of {} lacks changes, and driftless is correcting it. Do not fail over to it before that is done.",
            escaped(&status.name)
        );
        return made("bad", "Unknown", what);
    }
    if let Some(PipelineInfo { status, .. }) = active.iter().find(|shown| risk(&shown.status, now).is_none()) {
        let name = escaped(&status.name);
        return if status.epoch == 0 || has_been_consistent(status) {
            made("warn", "Unknown", format!("driftless does not know yet how old the copy of {name} is."))
        } else {
            made("bad", "Everything", format!("The copy of {name} is not complete yet. You cannot fail over to it."))
        };
    }
    let seconds = active.iter().filter_map(|shown| risk(&shown.status, now)).fold(0.0, f64::max);
    let lost = span(seconds);
    let is_odd = |shown: &&PipelineInfo<'_>| shown.unready.is_some() || !reason(&shown.status).is_empty();
    let (class, next) = match active.iter().any(is_odd) {
        true => ("warn", "Look at the reason below."),
        false => ("ok", "There is nothing to do."),
    };
    made(class, &lost, format!("If the source were lost now, you would lose the changes of the last {lost}. {next}"))
}

/// Returns the headline while the source of a pipeline does not answer.
fn without_source(status: &Status, now: Micros) -> Headline {
    let (name, silence) = (escaped(&status.name), span(status.silence.as_secs_f64()));
    let (number, next) = match risk(status, now).filter(|_| status.state != State::Gap) {
        Some(seconds) => (
            span(seconds),
            format!(
                "The copy has everything up to {}. If the source is lost for good, run <code>driftless promote</code> \
                 with its configuration.",
                time(now - (seconds * 1e6) as Micros)
            ),
        ),
        None => ("Unknown".to_owned(), "The copy is not complete.".to_owned()),
    };
    let sentence = format!("The source of {name} has not answered for {silence}. {next}");
    Headline { class: "bad", number, sentence }
}

/// Whether this process runs the pipeline. That includes waiting for the source after a claim.
fn is_active(status: &Status) -> bool {
    match status.state {
        State::Standby => status.epoch > 0,
        State::Stopped => false,
        _ => true,
    }
}

fn section(shown: &PipelineInfo<'_>, now: Micros) -> String {
    let PipelineInfo { status, sides: [source, sink], unready, history } = shown;
    let is_silent = is_active(status) && !status.silence.is_zero();
    let class = match status.state {
        State::Standby => "ok",
        _ if is_silent => "bad",
        _ if unready.is_some() => "warn",
        _ => "ok",
    };
    let view = View::from(status);
    let mut out = format!(
        "<section>\n<h2>{} <span class=\"{class}\">{}</span></h2>\n<p class=\"dim\">{} → {}</p>\n",
        escaped(&status.name),
        if is_silent { "the source does not answer" } else { state_label(&view) },
        escaped(source),
        escaped(sink)
    );
    let walk = &status.walk;
    if status.state == State::Snapshot && walk.ranges > 0 {
        let left = history.seconds_left(now).map(|left| format!(", about {} left", span(left))).unwrap_or_default();
        let (done, all, rows) = (walk.ranges_done, walk.ranges, number(walk.rows));
        out += &format!("<progress max=\"{all}\" value=\"{done}\"></progress><p>{rows} rows read{left}</p>\n");
    }
    let why = unready.clone().unwrap_or_else(|| reason(status));
    if !why.is_empty() {
        out += &format!("<p>{}</p>\n", escaped(&why));
    }
    out += "<div class=\"charts\">\n";
    out += &chart("Seconds at risk", 10.0, history.samples().map(|sample| sample.risk));
    out += &chart("Changes per second", 1.0, history.samples().map(|sample| sample.rate));
    out += "</div>\n<ul>\n";
    let item = |event: &Event| format!("<li><time>{}</time>{}</li>\n", time(event.at), escaped(&event.what));
    out.extend(history.events().map(item));
    out + "</ul>\n</section>\n"
}

/// Returns a line chart of `values`, with their maximum in the caption. The y-axis reaches at least `top`, so that
/// small values look small.
fn chart(title: &str, top: f64, values: impl ExactSizeIterator<Item = f64> + Clone) -> String {
    let (width, height) = CHART;
    let most = values.clone().fold(0.0, f64::max);
    let step = width / values.len().saturating_sub(1).max(1) as f64;
    let at = |(index, value): (usize, f64)| {
        format!("{:.1},{:.1}", index as f64 * step, height - 2.0 - value / most.max(top) * (height - 4.0))
    };
    let points = values.enumerate().filter(|(_, value)| value.is_finite()).map(at).collect::<Vec<_>>().join(" ");
    format!(
        "<figure><svg viewBox=\"0 0 {width} {height}\" preserveAspectRatio=\"none\" role=\"img\" \
         aria-label=\"{title}\"><polyline points=\"{points}\"/></svg><figcaption class=\"dim\">{title}, up to \
         {}</figcaption></figure>\n",
        number(most.ceil() as u64)
    )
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

/// Escapes `text` for HTML.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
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
        let fine = Status { state: State::Following, consistent: true, complete, epoch: 1, ..Status::default() };
        let copying = Status { state: State::Snapshot, consistent: false, ..fine.clone() };
        for (status, unready, number, next) in [
            (fine.clone(), None, ">1.2\u{a0}s<", "There is nothing to do."),
            (fine.clone(), Some("late"), ">1.2\u{a0}s<", "Look at the reason below."),
            (Status { silence: Duration::from_secs(600), ..fine.clone() }, None, ">1.2\u{a0}s<", "driftless promote"),
            (copying, None, ">Everything<", "not complete yet"),
            (Status { state: State::Gap, ..fine.clone() }, Some("gap"), ">Unknown<", "Do not fail over to it"),
            (Status { complete: None, ..fine.clone() }, None, ">Unknown<", "how old the copy of cluster is"),
            (Status { state: State::Standby, epoch: 0, ..fine }, None, ">Unknown<", "stands by"),
        ] {
            let page = shown(&history, status, unready);
            assert!(page.contains(number) && page.contains(next), "{page}");
            assert!(page.contains("sqlite /&lt;b&gt;") && !page.contains("{pipelines}"), "{page}");
        }
    }
}
