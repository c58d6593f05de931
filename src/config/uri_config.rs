//! Makes the configuration of a command that has two URIs in place of a file.

use std::sync::Arc;

use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::DatasetKind;
use driftless_core::yaml::ConfigSection;
use driftless_core::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue};
use driftless_teleport::cluster_summary;
use driftless_teleport::init::UriEndpoint;

use super::{
    AnyPipeline, Config, ConfigCollector, PipelineConfig, backend_selection, empty, generated,
    read_tree,
};
use crate::registry::{self, BackendRegistry};
use crate::state_dir::StateDir;

/// Names the URIs in an error about their keys.
const ORIGIN: &str = "a configuration for these URIs";

/// Returns the configuration of one pipeline from `src` to `dst`, with the defaults of a file.
///
/// # Errors
/// Config, for a wrong URI. Those of the source, if it has to be asked for its layout.
pub(crate) async fn between(src: &str, dst: &str) -> Result<Config> {
    let src = UriEndpoint::parse(src).map_err(|error| error.during("read SRC"))?;
    let dst = UriEndpoint::parse(dst).map_err(|error| error.during("read DST"))?;
    let name = UriEndpoint::pipeline_name(&src, &dst);
    let state_dir = super::default_state_dir::of_user()?;

    // A source that is lost or wiped would no longer be recognised.
    let local = StateDir::new(&state_dir, &name);
    let remembered = local.state().copied_dataset;
    let (src, dataset) = match (src.dataset()?.or(dst.dataset()?), remembered) {
        (None | Some(DatasetKind::Cluster), Some(DatasetKind::Cluster)) => {
            (spelling_among(src, &local.sides())?, DatasetKind::Cluster)
        }
        (Some(dataset), _) | (None, Some(dataset)) => (src, dataset),
        (None, None) => Box::pin(recognise(src)).await?,
    };
    let dst = dst.spelled_like(&src);

    let tree = pipeline_keys(name, &src, &dst, dataset)?;
    let config = read_tree(
        ConfigCollector::default(),
        &generated(ORIGIN, empty()?.timing),
        &tree,
        "",
    )?;
    Ok(Config {
        state_dir,
        ..config
    })
}

/// Returns the keys that a file would have for the pipeline `name`.
pub(super) fn pipeline_keys(
    name: String,
    src: &UriEndpoint,
    dst: &UriEndpoint,
    dataset: DatasetKind,
) -> Result<YamlNode> {
    Ok(map([
        ("name", node(YamlValue::Text(name))),
        ("src", src.keys(PipelineSide::Source, dataset)?),
        ("dst", dst.keys(PipelineSide::Sink, dataset)?),
    ]))
}

/// Returns a pipeline that only reads `src`.
///
/// # Errors
/// As [`between`].
pub(crate) async fn reader_of(src: &str) -> Result<AnyPipeline> {
    let src = UriEndpoint::parse(src).map_err(|error| error.during("read SRC"))?;
    let (src, dataset) = match src.dataset()? {
        Some(dataset) => (src, dataset),
        None => Box::pin(recognise(src)).await?,
    };
    reader(&src, dataset)
}

/// Returns sentences that say which layout [`between`] has chosen for `config`, and what that leaves out. Returns none
/// if a URI names the layout, or if the backend has no other.
///
/// # Errors
/// Config, for a wrong URI.
pub(crate) async fn explain_layout(config: &Config, src: &str, dst: &str) -> Result<Vec<String>> {
    let src = UriEndpoint::parse(src)?;
    let is_named = src
        .dataset()?
        .or(UriEndpoint::parse(dst)?.dataset()?)
        .is_some();
    let Some(pipeline) = config.pipelines.first().filter(|_| !is_named) else {
        return Ok(Vec::new());
    };
    let backend = pipeline.src.registration();
    if backend.raw.is_none() {
        return Ok(Vec::new());
    }
    let from = config.open_source(pipeline)?.place;
    if pipeline.src.dataset() != DatasetKind::Cluster {
        return Ok(vec![format!(
            "Layout raw: {from} is copied byte for byte, without a brake. If it holds a Teleport cluster, add \
             #layout=teleport to SRC."
        )]);
    }

    let to = config.open_sink(pipeline)?.place;
    let mut lines = vec![format!(
        "Layout teleport: {from} holds a Teleport cluster, and only its items are copied to {to}. To copy everything \
         byte for byte, add #layout=raw to SRC."
    )];
    if backend.backend.0 == "postgresql" {
        // The command itself reports a source that does not answer.
        let listing = tokio::time::timeout(config.timing.limits.facts, other_tables(&src));
        if let Ok(Ok(left_out)) = Box::pin(listing).await {
            lines.extend(left_out);
        }
    }
    Ok(lines)
}

/// Returns a sentence for each table that a cluster's database has beside Teleport's own state.
async fn other_tables(src: &UriEndpoint) -> Result<Vec<String>> {
    let pipeline = reader(src, DatasetKind::Raw)?;
    let source = empty()?.open_source(&pipeline)?;
    let found = tokio::try_join!(source.store.tables(), source.inspector.unseen(true));
    pipeline.src.close_idle();

    let (tables, uncopyable) = found?;
    let is_teleports = |name: &str| name.ends_with(".kv") || name.ends_with(".backend_version");
    let others = tables
        .iter()
        .filter(|table| !table.is_pseudo() && !is_teleports(&table.name))
        .map(|table| format!("table {} is not copied", table.name));
    let all = others.chain(uncopyable.into_iter().map(|data| data.what));
    Ok(all.map(|what| format!("  {what}")).collect())
}

/// Returns the spelling of `src` that an earlier `run` has saved among its `sides`.
fn spelling_among(src: UriEndpoint, sides: &str) -> Result<UriEndpoint> {
    for spelling in src.spellings() {
        let pipeline = reader(&spelling, DatasetKind::Cluster)?;
        let place = empty()?.open_source(&pipeline)?.place;
        if sides.lines().any(|side| side == place) {
            return Ok(spelling);
        }
    }
    Ok(src)
}

/// Finds out what a source holds. For a cluster, returns the spelling of the URI that leads to it.
async fn recognise(src: UriEndpoint) -> Result<(UriEndpoint, DatasetKind)> {
    for spelling in src.spellings() {
        if is_cluster(&spelling).await? {
            return Ok((spelling, DatasetKind::Cluster));
        }
    }
    Ok((src, DatasetKind::Raw))
}

/// Asks a source whether it is a Teleport cluster's state. Changes nothing.
async fn is_cluster(src: &UriEndpoint) -> Result<bool> {
    let pipeline = reader(src, DatasetKind::Cluster)?;
    let backend = pipeline.src.registration();
    if backend.raw.is_none() {
        return Ok(true);
    }

    let store = empty()?.open_source(&pipeline)?.store;
    let found: Result<bool> = async {
        store.tables().await?;
        // etcd has no tables, whose shape would tell.
        if backend.backend.0 != "etcd" {
            return Ok(true);
        }
        let codec = registry::codec(&*pipeline.src)?;
        let contents = cluster_summary::read_authorities(&*store, &*codec).await?;
        Ok(!contents.authorities.is_empty() || !contents.cluster.is_empty())
    }
    .await;
    pipeline.src.close_idle();

    match found {
        // Any other reason for a refusal shows again at the next request.
        Err(error) if matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) => Ok(false),
        found => found,
    }
}

fn reader(src: &UriEndpoint, dataset: DatasetKind) -> Result<AnyPipeline> {
    let context = generated(ORIGIN, empty()?.timing);
    let tree = map([("src", src.keys(PipelineSide::Source, dataset)?)]);
    let section = ConfigSection::new(&context, "", &tree)?;

    let settings: Arc<dyn EndpointSettings> = backend_selection::read(
        &section,
        PipelineSide::Source,
        &BackendRegistry::default(),
        false,
    )?;
    Ok(PipelineConfig::with_defaults("tail", settings, None))
}

fn node(value: YamlValue) -> YamlNode {
    YamlNode { line: 0, value }
}

fn map<const N: usize>(entries: [(&str, YamlNode); N]) -> YamlNode {
    let entry = |(name, value): (&str, YamlNode)| {
        let name = name.to_owned();
        (YamlKey { name, line: 0 }, value)
    };
    node(YamlValue::Map(entries.map(entry).into()))
}
