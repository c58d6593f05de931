//! Finds out which state a source is in: healthy, silent, still written, or no longer the cluster. Only reads.

use driftless_core::endpoint::CAPTURE_SILENCE;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::time;
use driftless_core::timing_settings::wall_clock;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};
use futures_util::future::try_join_all;

use super::SourceHealth;
use super::source_activity::{self, SourceActivity};
use crate::config::{Config, PipelineConfig};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe;
use crate::pipeline::source_health::harm;

/// The state of a source, with the evidence.
#[derive(Default)]
pub(super) struct ProbedSource {
    pub state: SourceHealth,
    pub detail: Option<String>,
    /// Its auth servers whose last heartbeat is still valid.
    pub servers: Vec<String>,
    /// Whether it is a topic that answers and can be trusted, whatever became of the cluster behind it.
    pub has_topic: bool,
    /// Whether it answers with a refusal, as another server behind its name would.
    pub has_refused: bool,
}

impl ProbedSource {
    fn set(&mut self, state: SourceHealth, detail: impl Into<Option<String>>) {
        self.state = state;
        self.detail = detail.into();
    }
}

/// How much is asked of a source. Each includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SourceProbeDepth {
    /// Whether it answers, and is still what the replica was made from.
    Trust,
    /// Which auth servers it has.
    Servers,
    /// Whether anything writes to it.
    Writes,
}

/// Returns the worst state among the sources of `slices`. If the operator has declared the source lost, the answer is
/// only news, and may take no longer than a silent source does.
pub(super) async fn probe(
    config: &Config,
    slices: &[PipelineConfig],
    source_lost: bool,
    depth: SourceProbeDepth,
) -> Result<ProbedSource> {
    let one = |pipeline| async move {
        Result::Ok(
            ask(
                config,
                &OpenPipeline::open(config, pipeline)?,
                source_lost,
                depth,
            )
            .await,
        )
    };
    let all = try_join_all(slices.iter().map(one)).await?;
    let has_topic = all.iter().all(|one| one.has_topic);
    Ok(ProbedSource {
        has_topic,
        ..all
            .into_iter()
            .max_by_key(|one| one.state)
            .unwrap_or_default()
    })
}

/// Fails if a source that was healthy can no longer be trusted.
pub(super) async fn refuse_changed(config: &Config, pipeline: &PipelineConfig) -> Result<()> {
    let found = ask(
        config,
        &OpenPipeline::open(config, pipeline)?,
        false,
        SourceProbeDepth::Trust,
    )
    .await;
    let fact = objection(found.state, found.detail.as_deref());
    admit(
        &format!("promote {}", pipeline.name),
        fact,
        Overrides::default(),
    )
}

/// Like [`refuse_changed`], beside a running pipeline, which notices a silent source.
pub(super) async fn refuse_harmed(config: &Config, route: &OpenPipeline) -> Result<()> {
    let fact = harm(config, route)
        .await?
        .and_then(|(state, detail)| objection(state, detail.as_deref()));
    admit(&format!("promote {}", route.id), fact, Overrides::default())
}

/// Watches a source, and returns whether nothing writes there. Fails if it can no longer be trusted.
pub(super) async fn is_quiet(config: &Config, route: &OpenPipeline) -> Result<bool> {
    let found = ask(config, route, false, SourceProbeDepth::Writes).await;
    let fact = objection(found.state, found.detail.as_deref())
        .filter(|_| found.state != SourceHealth::Written);
    admit(&format!("promote {}", route.id), fact, Overrides::default())
        .map(|()| found.state == SourceHealth::Healthy)
}

/// Returns what speaks against a promotion that uses a source in this state.
pub(super) fn objection(state: SourceHealth, detail: Option<&str>) -> Option<WriteRefusal> {
    match state {
        SourceHealth::Healthy => None,
        SourceHealth::Written => Some(WriteRefusal::SourceWritten(
            detail.unwrap_or_default().to_owned(),
        )),
        SourceHealth::RolledBack => Some(WriteRefusal::SourceUnusable(format!(
            "{} (if it has lost nothing, `run` follows it within a minute)",
            state.describe(detail)
        ))),
        _ => Some(WriteRefusal::SourceUnusable(state.describe(detail))),
    }
}

async fn ask(
    config: &Config,
    route: &OpenPipeline,
    is_lost: bool,
    depth: SourceProbeDepth,
) -> ProbedSource {
    /// LIMIT: how often a source that still answers gets more time. A far one needs it.
    const EXTENSIONS: u32 = 3;
    let limits = config.timing.limits;
    let mut found = ProbedSource::default();
    let (limit, extensions) = if is_lost {
        (limits.answer, 0)
    } else {
        (limits.progress, EXTENSIONS)
    };
    found.set(
        SourceHealth::Silent,
        format!("no answer within {} s", limit.as_secs_f64()),
    );
    let late = async {
        for left in (0..=extensions).rev() {
            tokio::time::sleep(limit).await;
            if left > 0 && progress_probe::head(route).await.is_err() {
                break;
            }
        }
    };
    let examined = tokio::select! {
        examined = Box::pin(examine(config, route, depth, &mut found)) => examined,
        () = late => Ok(()),
    };
    if let Err(error) = examined {
        found.has_refused = error.kind() == ErrorKind::Refused;
        found.set(
            if error.kind() == ErrorKind::Corrupt {
                SourceHealth::Damaged
            } else {
                SourceHealth::Silent
            },
            error.to_string(),
        );
    }
    found
}

/// Keeps `found` at what is known so far, because time may run out at any step.
async fn examine(
    config: &Config,
    route: &OpenPipeline,
    depth: SourceProbeDepth,
    found: &mut ProbedSource,
) -> Result<()> {
    let begun = wall_clock();
    progress_probe::head(route).await?;
    if let Some((state, detail)) = harm(config, route).await? {
        found.set(state, detail);
        return Ok(());
    }
    if let Some(topic) = &route.source.topic {
        found.has_topic = true;
        while topic.complete() < Some(begun) {
            let since = topic
                .complete()
                .map(|at| format!(" since {}", time(at)))
                .unwrap_or_default();
            found.set(
                SourceHealth::Silent,
                format!("its topic answers, but has had no news from the capture{since}"),
            );
            if topic
                .complete()
                .is_none_or(|at| wall_clock() - at > CAPTURE_SILENCE)
            {
                return Ok(());
            }
            tokio::time::sleep(route.timing.periods.tick).await;
            progress_probe::head(route).await?;
        }
    }
    if let Some(guard) = route
        .heartbeats()
        .filter(|_| depth >= SourceProbeDepth::Servers)
    {
        found.servers = guard.source_servers().await?;
    }
    found.set(SourceHealth::Healthy, None);
    // The state of a cluster shows the same writers, and is far smaller than its audit log.
    if depth == SourceProbeDepth::Writes && !route.pipeline.is_audit() {
        // For the comparison that follows.
        route.source.inspector.open_ahead(2);
        found.detail = Some("it was not watched long enough to rule out writes".to_owned());
        match source_activity::watch(route).await? {
            SourceActivity::Changed(what) => found.set(SourceHealth::Written, what),
            SourceActivity::Quiet => found.detail = None,
            SourceActivity::QuietSample(rows) => {
                found.detail = Some(format!("no write was seen in a sample of {rows} rows"))
            }
        }
    }
    Ok(())
}
