//! Finds out whether a source is still what its replica was made from.

use driftless_core::error::Result;
use driftless_core::model::PipelineRecord;
use driftless_core::page_reader::any_row;
use driftless_engine::preflight;
use driftless_engine::write_admission::WriteRefusal;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::{pipeline_builder, progress_probe};

/// What `promote` has found at the source. Only a healthy source is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceHealth {
    /// It answers, nothing writes to it, and it shows no sign of harm.
    #[default]
    Healthy,
    /// Something still writes to it.
    Written,
    /// It does not answer, or refuses driftless.
    Silent,
    /// It holds nothing.
    Empty,
    /// It holds another cluster, or is another database than the one that was copied.
    OtherCluster,
    /// It has lost authorities, or fails its own integrity check.
    Damaged,
    /// It has gone back in time.
    RolledBack,
}

impl SourceHealth {
    /// Whether it answers, and may still have items of the cluster that was copied.
    pub(crate) fn may_have_cluster(self) -> bool {
        !matches!(self, Self::Silent | Self::Empty | Self::OtherCluster)
    }

    /// Returns the rest of a sentence that begins with "the source".
    pub(crate) fn describe(self, detail: Option<&str>) -> String {
        let state = match self {
            Self::Healthy => "is healthy",
            Self::Written => "is still being written",
            Self::Silent => "does not answer",
            Self::Empty => "is empty",
            Self::OtherCluster => "is not the one that was copied",
            Self::Damaged => "is damaged",
            Self::RolledBack => "was rolled back",
        };
        detail.map_or_else(|| state.to_owned(), |detail| format!("{state}: {detail}"))
    }
}

/// Returns the state of a source that is no longer what its replica was made from, and the evidence.
pub(crate) async fn harm(
    config: &Config,
    route: &OpenPipeline,
) -> Result<Option<(SourceHealth, Option<String>)>> {
    harm_since(
        config,
        route,
        progress_probe::inspect(route).await?.as_ref(),
    )
    .await
}

/// The same for a replica with this `record`.
pub(crate) async fn harm_since(
    config: &Config,
    route: &OpenPipeline,
    record: Option<&PipelineRecord>,
) -> Result<Option<(SourceHealth, Option<String>)>> {
    let Some(fact) =
        preflight::distrust(&pipeline_builder::observer(route, config), record).await?
    else {
        return Ok(None);
    };
    Ok(Some(match fact {
        WriteRefusal::DamagedSource(why) => (SourceHealth::Damaged, Some(why)),
        WriteRefusal::RolledBack(sign) => (SourceHealth::RolledBack, Some(sign)),
        WriteRefusal::ClusterGone if any_row(&*route.source.store, |_| Ok(true)).await? => (
            SourceHealth::Damaged,
            Some("it has lost the cluster's name".to_owned()),
        ),
        WriteRefusal::ClusterGone | WriteRefusal::EmptySource => (SourceHealth::Empty, None),
        _ => (
            SourceHealth::OtherCluster,
            route
                .is_cluster()
                .then(|| "it holds another cluster".to_owned()),
        ),
    }))
}
