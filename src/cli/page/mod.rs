//! The page of the status server. It answers "could I recover now?", changes nothing, holds no secret, and loads nothing
//! from elsewhere. Its script fetches it again every second, and turns it red while that fails.

mod line_chart;
mod recovery_window_chart;
mod safeguards_panel;
mod site_cards;
pub(super) mod status_page_history;

use std::time::Duration;

use driftless_core::model::{UnixMicros, time};
use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use driftless_engine::status_reason::StatusReason;
use jiff::Timestamp;
use minijinja::value::Serde;
use minijinja::{Environment, HtmlEscape, Value, context};

use self::line_chart::chart;
use self::recovery_window_chart::recovery_window;
use self::site_cards::sites;
use self::status_page_history::StatusPageHistory;
use crate::cli::result_printer::number;
use crate::pipeline::pipeline_status::BackupStatus;
use crate::pipeline::pipeline_status::{PipelineState, reasons, unready};
use crate::pipeline::protection_overview::{self, ProtectionOverview};
use crate::pipeline::status_reasons::StatusReasons;
use crate::pipeline_ownership::host;
use crate::pitr::restorable_periods::HistoryPeriods;
use crate::verdict::{self, CopyKind, ProtectionLevel, ProtectionVerdict};

/// The HTML template. It escapes every value.
const PAGE: &str = include_str!("page.html");

/// One pipeline, as the page shows it.
pub(crate) struct StatusPagePipeline<'p> {
    /// The pipeline's current status.
    pub status: EngineStatus,
    /// How current its backup is, if it has one.
    pub backup: Option<BackupStatus>,
    /// The names of the pipeline's source and destination.
    pub sides: &'p [String; 2],
    /// Its `lag_budget`.
    pub budget: Duration,
    /// `None` for a pipeline that copies objects.
    pub overview: Option<&'p ProtectionOverview>,
    /// What the pipeline did in the last hours.
    pub history: &'p StatusPageHistory,
    /// What its journals can restore; `None` until they have been read.
    pub periods: Option<&'p HistoryPeriods>,
}

/// Returns the page.
pub(crate) fn page(
    verdict: &ProtectionVerdict,
    pipelines: &[StatusPagePipeline<'_>],
    now: Timestamp,
) -> String {
    let headline = headline(verdict, now);
    let version = env!("CARGO_PKG_VERSION");
    let now = now.as_microsecond();

    let name = protection_overview::title(
        pipelines.iter().filter_map(|shown| shown.overview),
        pipelines.iter().map(|shown| &*shown.status.name),
    );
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

/// Returns the top of the page: the verdict, what a recovery would give, and what helps.
fn headline(verdict: &ProtectionVerdict, now: Timestamp) -> Value {
    let class = match verdict.level {
        ProtectionLevel::Protected => "ok",
        ProtectionLevel::Unknown => "dim",
        ProtectionLevel::Degraded => "warn",
        ProtectionLevel::Unprotected => "bad",
    };
    // A passive process knows what the replica once was, and not whether it answers.
    let recovery = verdict.recovery.filter(|_| !verdict.is_delegated);
    let (answer_class, answer) = match recovery.map(|copy| copy.from) {
        Some(CopyKind::Replica) => ("ok", "Yes"),
        Some(CopyKind::Backup) => ("ok", "From the backup"),
        Some(CopyKind::Topic) => ("dim", "Ask the appliers"),
        None if verdict.level == ProtectionLevel::Unprotected => ("bad", "Not now"),
        None => ("dim", "Unknown"),
    };

    context! {
        class,
        level => verdict.level.to_string(),
        answer,
        answer_class,
        outlook => verdict.outlook(now),
        risk => recovery.and(verdict.seconds_at_risk(now)).map_or_else(|| "Unknown".to_owned(), span),
        reasons => Serde(&verdict.reasons),
        remedies => Serde(verdict.remedies()),
    }
}

/// Whether this process runs the pipeline.
fn is_active(status: &EngineStatus) -> bool {
    !matches!(
        status.progress.phase,
        PipelinePhase::Passive | PipelinePhase::Stopped
    )
}

fn section(shown: &StatusPagePipeline<'_>, now: UnixMicros) -> Value {
    let StatusPagePipeline {
        status,
        backup,
        sides,
        budget,
        overview,
        history,
        periods,
    } = shown;
    let unready = unready(status, *budget);
    let state = PipelineState::from(status);
    let walk = &status.progress.walk;
    let class = match state {
        PipelineState::Passive => "ok",
        PipelineState::SourceSilent | PipelineState::DestinationStalled | PipelineState::Held => {
            "bad"
        }
        _ if unready.is_some() => "warn",
        _ => "ok",
    };
    let copy = (state == PipelineState::Snapshot && walk.ranges > 0).then(|| {
        let left = history.seconds_left(now).map(span);
        context! { done => walk.ranges_done, all => walk.ranges, rows => number(walk.rows), left }
    });
    let why = match unready {
        Some(why) if !matches!(state, PipelineState::SourceSilent | PipelineState::Held) => why,
        // The headline has the one number for an outage of the source.
        _ => reasons(status)
            .iter()
            .filter(|one| !matches!(one, StatusReason::SourceSilent(_)))
            .cloned()
            .collect::<StatusReasons>()
            .to_string(),
    };
    let mut charts = vec![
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
    // Both are about the replica.
    if state == PipelineState::Promoted {
        charts.clear();
    }

    let events: Vec<Value> = history
        .events()
        .map(|event| context! { at => time(event.at), what => &event.what })
        .collect();
    let safeguards = overview
        .filter(|_| is_active(status))
        .map_or(context! {}, |one| {
            safeguards_panel::safeguards(one, status, backup.as_ref(), now)
        });

    // Audit events and recordings are where the cluster's state is.
    let leading = overview
        .map(|one| &one.pipeline)
        .filter(|one| one.leader.is_none() && !one.is_member);
    let sites = leading.map(|pipeline| sites(pipeline, status, sides));
    let window = periods
        .filter(|_| leading.is_some())
        .and_then(|periods| recovery_window(periods, backup.as_ref(), &history.holds(now), now));
    let route = match state {
        PipelineState::Promoted => sides[0].clone(),
        _ => sides.join(" → "),
    };

    context! {
        name => &*status.name,
        state => Serde(state),
        sites => Serde(sites),
        window => Serde(window),
        safeguards,
        class,
        route,
        copy,
        why,
        charts,
        events,
    }
}

/// Formats seconds with a non-breaking space before the unit.
fn span(seconds: f64) -> String {
    verdict::span(seconds).replace(' ', "\u{a0}")
}

#[cfg(test)]
mod tests {
    use driftless_engine::engine_status::PipelineProgress;

    use super::*;
    use crate::pipeline::pipeline_status::PipelineStatus;
    use crate::verdict::PipelineSafeguards;

    const NOW: Timestamp = Timestamp::constant(1_000, 0);

    fn page_of(status: EngineStatus) -> String {
        let budget = Duration::from_secs(600);
        let safeguards = PipelineSafeguards {
            lag_budget: budget,
            ..PipelineSafeguards::default()
        };
        let verdict = verdict::judge(&[(PipelineStatus::from(&status), safeguards)], NOW);

        let pipeline = StatusPagePipeline {
            status,
            backup: None,
            sides: &["sqlite /a".to_owned(), "sqlite /<i>".to_owned()],
            budget,
            overview: None,
            history: &StatusPageHistory::default(),
            periods: None,
        };
        page(&verdict, &[pipeline], NOW)
    }

    #[test]
    fn headline_says_what_would_be_lost_and_what_to_do() {
        const RISK: &str = "1.2\u{a0}s";
        const LONG: Duration = Duration::from_secs(600);

        type Change = fn(&mut EngineStatus);
        let cases: [(Change, [&str; 4]); 7] = [
            (|_| {}, ["Protected", "Yes", RISK, "every change up to"]),
            (
                |status| status.progress.problem = Some("`<i>`".into()),
                ["Degraded", "Yes", RISK, "<code>driftless check</code>"],
            ),
            (
                |status| status.silence = LONG,
                [
                    "Degraded",
                    "Yes",
                    RISK,
                    "<code>driftless promote --source-lost</code>",
                ],
            ),
            (
                |status| status.stall = LONG,
                ["Unprotected", "Not now", "Unknown", "takes no changes"],
            ),
            (
                |status| {
                    status.progress.phase = PipelinePhase::Snapshot;
                    status.progress.consistent = false;
                },
                ["Unprotected", "Not now", "Unknown", "is not finished"],
            ),
            (
                |status| status.progress.phase = PipelinePhase::Gap,
                [
                    "Unprotected",
                    "Not now",
                    "Unknown",
                    "differs from the source",
                ],
            ),
            (
                |status| {
                    status.progress.phase = PipelinePhase::Passive;
                    status.progress.consistent = false;
                },
                ["Unknown", "Unknown", "Unknown", "Ask the active process"],
            ),
        ];

        for (change, [level, answer, risk, more]) in cases {
            let mut status = EngineStatus {
                progress: PipelineProgress {
                    phase: PipelinePhase::Following,
                    consistent: true,
                    complete: Some(NOW.as_microsecond() - 1_200_000),
                    lag: Some(Duration::ZERO),
                    ..PipelineProgress::default()
                },
                epoch: 1,
                ..EngineStatus::default()
            };
            change(&mut status);

            let page = page_of(status);
            let texts = [
                &format!(">{level}</h1>"),
                &format!(">{answer}</p>"),
                &format!(">{risk}</p>"),
                more,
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
