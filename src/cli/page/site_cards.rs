//! The two sites of a pipeline on the page: which one is the primary, and what this process last heard of each.

use driftless_engine::engine_status::{EngineStatus, PipelinePhase};
use serde::Serialize;

use crate::config::AnyPipeline;
use crate::pipeline::pipeline_status::is_source_silent;
use crate::verdict::DestinationRole;

/// One site, as the page shows it.
#[derive(Debug, Serialize)]
pub(super) struct StatusPageSiteCard<'p> {
    address: &'p str,
    role: &'static str,
    /// The style of `news`.
    class: &'static str,
    news: &'static str,
}

/// Returns both sites. They are in the order of their addresses, so that a failover changes their roles and not their
/// places.
pub(super) fn sites<'p>(
    pipeline: &AnyPipeline,
    status: &EngineStatus,
    [source, destination]: &'p [String; 2],
) -> [StatusPageSiteCard<'p>; 2] {
    let card = |address: &'p String, role, (class, news)| StatusPageSiteCard {
        address,
        role,
        class,
        news,
    };

    let mut both = match status.progress.phase {
        // The source is still read, for the history and the backup.
        PipelinePhase::Promoted => [
            card(source, "Primary", ("ok", "auth servers run only here")),
            card(
                destination,
                "Not a replica",
                ("warn", "keeps what it has until `driftless failback`"),
            ),
        ],
        // The records are not read yet, or contradict each other.
        PipelinePhase::Starting | PipelinePhase::Stopped => [source, destination]
            .map(|address| card(address, "Unknown", ("dim", "see `driftless status`"))),
        _ => [
            card(source, source_role(pipeline), source_news(status)),
            card(
                destination,
                destination_role(pipeline),
                destination_news(status),
            ),
        ],
    };
    both.sort_by_key(|card| card.address);
    both
}

fn source_role(pipeline: &AnyPipeline) -> &'static str {
    if pipeline.src.is_topic() {
        "Topic"
    } else {
        "Primary"
    }
}

fn destination_role(pipeline: &AnyPipeline) -> &'static str {
    match DestinationRole::of(pipeline) {
        DestinationRole::None => "Backup",
        DestinationRole::Topic => "Topic",
        DestinationRole::TestCluster => "Test cluster",
        DestinationRole::Replica => "Replica",
    }
}

fn source_news(status: &EngineStatus) -> (&'static str, &'static str) {
    match status.progress.phase {
        PipelinePhase::Passive => ("dim", "another process reads it"),
        _ if is_source_silent(status) => ("bad", "does not answer"),
        _ if !status.stall.is_zero() => ("dim", "unknown while the other side is away"),
        PipelinePhase::Held => ("bad", "has tripped the brake"),
        _ => ("ok", "answers"),
    }
}

fn destination_news(status: &EngineStatus) -> (&'static str, &'static str) {
    match status.progress.phase {
        PipelinePhase::Passive => ("dim", "another process writes it"),
        _ if !status.stall.is_zero() => ("bad", "takes no changes"),
        PipelinePhase::Held => ("warn", "gets no changes until you decide"),
        PipelinePhase::Snapshot => ("warn", "gets its initial snapshot"),
        PipelinePhase::Gap => ("warn", "is being corrected"),
        _ if is_source_silent(status) => ("warn", "gets no new changes"),
        _ => ("ok", "follows"),
    }
}
