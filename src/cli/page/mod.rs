//! The page of the status server. It answers "could I recover now?", changes nothing, holds no secret, and loads nothing
//! from elsewhere. Its script fetches it again every second, and turns it red while that fails.

mod chart;
pub(super) mod history;
mod safeguards;

use std::collections::BTreeSet;
use std::time::Duration;

use driftless_core::model::{Micros, Slice, time};
use driftless_engine::reason::Reason;
use driftless_engine::status::{Phase, Status};
use minijinja::{Environment, HtmlEscape, Value, context};

use self::chart::chart;
use self::history::{History, risk};
use crate::cli::print::number;
use crate::owner::host;
use crate::pipeline::overview::Overview;
use crate::pipeline::reasons::Reasons;
use crate::pipeline::view::{State, has_been_consistent, is_source_silent, reasons, unready};

/// The HTML template. It escapes every value.
const PAGE: &str = include_str!("page.html");

/// One pipeline, as the page shows it.
pub(crate) struct PipelineInfo<'p> {
    /// The pipeline's current status.
    pub status: Status,
    /// The names of the pipeline's source and destination.
    pub sides: &'p [String; 2],
    /// Its `lag_budget`.
    pub budget: Duration,
    /// `None` for a pipeline that copies objects.
    pub overview: Option<&'p Overview>,
    /// What the pipeline did in the last hours.
    pub history: &'p History,
}

/// The summary at the top of the page.
#[derive(serde::Serialize)]
struct Headline {
    /// The colour: `ok`, `warn` or `bad`.
    class: &'static str,
    /// Whether the operator could recover now.
    answer: &'static str,
    /// How much data would be lost if the source failed now.
    number: String,
    /// An explanation of `number`, and what the operator should do.
    sentence: String,
}

/// Returns the page.
pub(crate) fn page(pipelines: &[PipelineInfo<'_>], now: Micros) -> String {
    let (headline, version) = (headline(pipelines, now), env!("CARGO_PKG_VERSION"));
    let clusters = pipelines
        .iter()
        .filter_map(|shown| Some(&*shown.overview?.cluster.as_ref()?.cluster));
    let mut names: BTreeSet<_> = clusters.filter(|name| !name.is_empty()).collect();
    if names.is_empty() {
        names.extend(
            pipelines
                .iter()
                .map(|shown| Slice::pipeline(&shown.status.name)),
        );
    }
    let name = Vec::from_iter(names).join(", ");
    let pipelines: Vec<Value> = pipelines.iter().map(|shown| section(shown, now)).collect();
    let values = context! { name, headline, pipelines, version, host => host(), time => time(now) };
    let mut templates = Environment::new();
    templates.add_filter("code", code);
    templates
        .render_named_str("page.html", PAGE, values)
        .expect("the template is valid")
}

/// Escapes a sentence, and marks what is in backticks as code.
fn code(text: &str) -> Value {
    let parts = text
        .split('`')
        .map(HtmlEscape)
        .zip([false, true].into_iter().cycle());
    Value::from_safe_string(
        parts
            .map(|(part, is_code)| {
                if is_code {
                    format!("<code>{part}</code>")
                } else {
                    part.to_string()
                }
            })
            .collect(),
    )
}

/// Answers for the pipeline that is worst off.
fn headline(pipelines: &[PipelineInfo<'_>], now: Micros) -> Headline {
    let made = |class, answer, number: &str, sentence| Headline {
        class,
        answer,
        number: number.to_owned(),
        sentence,
    };
    let active = || pipelines.iter().filter(|shown| is_active(&shown.status));
    let find = |is: &dyn Fn(&Status) -> bool| {
        active()
            .map(|shown| &shown.status)
            .find(|status| is(status))
    };
    let overviews = || active().filter_map(|shown| shown.overview);
    if let Some(PipelineInfo { status, .. }) = pipelines
        .iter()
        .find(|shown| shown.status.phase == Phase::Stopped)
    {
        return made(
            "bad",
            "Unknown",
            "Unknown",
            format!("{} has stopped. Look at the reason below.", status.name),
        );
    }
    if let Some(status) = find(&|status| status.phase == Phase::Promoted) {
        let backup = status
            .backup
            .as_ref()
            .filter(|backup| backup.error.is_none());
        let what = format!(
            "The primary of {} has no replica. Run `driftless failback` when the other side answers.",
            status.name
        );
        return match backup.and_then(|backup| backup.complete) {
            Some(at) => made(
                "warn",
                "From the backup",
                &span((now - at.as_microsecond()).max(0) as f64 / 1e6),
                what,
            ),
            None => made("bad", "No replica", "Unknown", what),
        };
    }
    if active().next().is_none() {
        let what = "No pipeline runs in this process. If this process stands by, open the page of the active one.";
        return made("warn", "Unknown", "Unknown", what.to_owned());
    }
    if let Some(Status { name, .. }) = find(&|status| status.phase == Phase::Held) {
        let what = format!(
            "The brake keeps a disaster from the replica of {name}. Your two choices are below."
        );
        return made("bad", "Your choice", "Held", what);
    }
    if let Some(Status { name, .. }) =
        find(&|status| status.phase == Phase::Gap || status.difference.is_some())
    {
        let what = format!(
            "The replica of {name} differs from its source. Do not fail over to it before its resync."
        );
        return made("bad", "Not now", "Unknown", what);
    }
    if let Some(status @ Status { name, .. }) = find(&|status| risk(status, now).is_none()) {
        let class = if is_source_silent(status) {
            "bad"
        } else {
            "warn"
        };
        return if status.epoch == 0 || has_been_consistent(status) {
            made(
                class,
                "Unknown",
                "Unknown",
                format!("driftless does not know yet how old the replica of {name} is."),
            )
        } else {
            made(
                "bad",
                "Not yet",
                "Everything",
                format!("The replica of {name} is not complete yet."),
            )
        };
    }
    let lost = span(
        active()
            .filter_map(|shown| risk(&shown.status, now))
            .fold(0.0, f64::max),
    );
    if let Some((name, why)) = overviews().find_map(|one| Some((&one.pipeline.name, one.unfit()?)))
    {
        return made("bad", "No", &lost, format!("Pipeline {name}: {why}."));
    }
    if active().any(|shown| !shown.status.stall.is_zero()) {
        return made(
            "bad",
            "Not now",
            &lost,
            "The replica takes no changes. Look at the reason below.".to_owned(),
        );
    }
    let (class, answer, command) = recovery(&active().collect::<Vec<_>>());
    if let Some(Status {
        name,
        complete: Some(until),
        ..
    }) = find(&is_source_silent)
    {
        let what = format!(
            "The source of {name} does not answer. Everything up to {} is safe. If the source is lost for good, run \
             {command}.",
            time(*until)
        );
        return made("bad", answer, &lost, what);
    }
    let is_odd = |PipelineInfo { status, budget, .. }: &PipelineInfo<'_>| {
        status
            .backup
            .as_ref()
            .is_some_and(|backup| backup.error.is_some())
            || unready(status, *budget).is_some()
            || !reasons(status).is_empty()
    };
    let what =
        format!("If the source were lost now, you would lose the changes of the last {lost}.");
    match active().any(is_odd) {
        true => made("warn", answer, &lost, what + " Look at the reason below."),
        false => made(class, answer, &lost, what),
    }
}

/// Returns the colour and the answer for pipelines that are up to date, and the command that recovers.
fn recovery(active: &[&PipelineInfo<'_>]) -> (&'static str, &'static str, &'static str) {
    let overviews = || active.iter().filter_map(|shown| shown.overview);
    let replicas = overviews()
        .filter(|one| one.pipeline.rules.profile.is_none())
        .filter_map(|one| one.pipeline.dst.as_ref());
    let backups = active
        .iter()
        .filter_map(|shown| shown.status.backup.as_ref());
    let is_unread = overviews().any(|one| one.pipeline.is_standby() && one.cluster.is_none());
    match (
        replicas.map(|dst| dst.is_topic()).min(),
        backups.map(|backup| backup.error.is_none()).min(),
    ) {
        _ if is_unread => ("warn", "Unknown", "`driftless promote`"),
        (Some(true), _) => (
            "ok",
            "Ask the appliers",
            "`driftless promote` with the configuration of the appliers",
        ),
        (None, Some(is_sound)) => (
            "ok",
            if is_sound {
                "From the backup"
            } else {
                "Unknown"
            },
            "`driftless restore`",
        ),
        (None, None) if overviews().next().is_some() => {
            ("warn", "Not from a test cluster", "`driftless restore`")
        }
        _ => ("ok", "Yes", "`driftless promote`"),
    }
}

/// Whether this process runs the pipeline.
fn is_active(status: &Status) -> bool {
    !matches!(status.phase, Phase::Passive | Phase::Stopped)
}

fn section(shown: &PipelineInfo<'_>, now: Micros) -> Value {
    let PipelineInfo {
        status,
        sides: [source, sink],
        budget,
        overview,
        history,
    } = shown;
    let unready = unready(status, *budget);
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
        Some(why) if !matches!(state, State::SourceSilent | State::Held) => why,
        // The headline has the one number for an outage of the source.
        _ => reasons(status)
            .iter()
            .filter(|one| !matches!(one, Reason::SourceSilent(_)))
            .cloned()
            .collect::<Reasons>()
            .to_string(),
    };
    let charts = [
        chart(
            "Data at risk",
            " s",
            Some(budget.as_secs_f64()),
            history.period(),
            &history.samples(|one| one.risk),
        ),
        chart(
            "Changes written to the replica",
            "/s",
            None,
            history.period(),
            &history.samples(|one| one.rate),
        ),
    ];
    let events: Vec<Value> = history
        .events()
        .map(|event| context! { at => time(event.at), what => event.what })
        .collect();
    let safeguards = overview
        .filter(|_| is_active(status))
        .map_or(context! {}, |one| safeguards::safeguards(one, status, now));
    context! { name => status.name, safeguards, class, state, source, sink, copy, why, charts, events }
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
    use super::*;

    const NOW: Micros = 1_000_000_000;

    #[test]
    fn headline_says_what_would_be_lost_and_what_to_do() {
        let (history, sides) = (
            &History::default(),
            &["sqlite /a".to_owned(), "sqlite /<i>".to_owned()],
        );
        let (complete, lag, long) = (
            Some(NOW - 1_200_000),
            Some(Duration::ZERO),
            Duration::from_secs(600),
        );
        let fine = Status {
            phase: Phase::Following,
            consistent: true,
            complete,
            lag,
            epoch: 1,
            ..Status::default()
        };
        let copying = Status {
            phase: Phase::Snapshot,
            consistent: false,
            ..fine.clone()
        };
        for (status, answer, number, next) in [
            (fine.clone(), "Yes", "1.2\u{a0}s", "answer ok"),
            (
                Status {
                    problem: Some("`<i>`".into()),
                    ..fine.clone()
                },
                "Yes",
                "1.2\u{a0}s",
                "Look at the reason below.",
            ),
            (
                Status {
                    silence: long,
                    ..fine.clone()
                },
                "Yes",
                "1.2\u{a0}s",
                "<code>driftless promote</code>",
            ),
            (
                Status {
                    stall: long,
                    ..fine.clone()
                },
                "Not now",
                "1.2\u{a0}s",
                "takes no changes",
            ),
            (copying, "Not yet", "Everything", "not complete yet"),
            (
                Status {
                    phase: Phase::Gap,
                    ..fine.clone()
                },
                "Not now",
                "Unknown",
                "Do not fail over to it",
            ),
            (
                Status {
                    complete: None,
                    ..fine.clone()
                },
                "Unknown",
                "Unknown",
                "how old the replica",
            ),
            (
                Status {
                    phase: Phase::Passive,
                    epoch: 0,
                    ..fine
                },
                "Unknown",
                "Unknown",
                "stands by",
            ),
        ] {
            let page = page(
                &[PipelineInfo {
                    status,
                    sides,
                    budget: long,
                    overview: None,
                    history,
                }],
                NOW,
            );
            let texts = [
                &format!(">{answer}</p>"),
                &format!(">{number}</h1>"),
                next,
                "&lt;i&gt;",
            ];
            assert!(
                texts.iter().all(|text| page.contains(text)),
                "{texts:?}: {page}"
            );
            assert!(!page.contains("<i>") && !page.contains('`'), "{page}");
        }
    }
}
