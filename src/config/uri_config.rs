//! Makes the configuration of a command that has two URIs in place of a file.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::endpoint::{EndpointSettings, PipelineSide};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::DatasetKind;
use driftless_core::yaml::yaml_tree::{YamlKey, YamlNode, YamlValue};
use driftless_core::yaml::{ConfigSection, ExpansionEnvironment as _, ProcessEnvironment};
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
    let state_dir = state_dir()?;

    // A source that is lost or wiped would no longer be recognised.
    let remembered = StateDir::new(&state_dir, &name).state().copied_dataset;
    let dataset = match src.dataset()?.or(dst.dataset()?).or(remembered) {
        Some(dataset) => dataset,
        None => Box::pin(recognise(&src)).await?,
    };

    let tree = pipeline_keys(name, &src, &dst, dataset)?;
    let config = read_tree(
        ConfigCollector::default(),
        &generated(ORIGIN, empty()?.timing),
        &tree,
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
    let dataset = match src.dataset()? {
        Some(dataset) => dataset,
        None => Box::pin(recognise(&src)).await?,
    };
    reader(&src, dataset)
}

/// Asks a source whether it is a Teleport cluster's state. Changes nothing.
async fn recognise(src: &UriEndpoint) -> Result<DatasetKind> {
    let pipeline = reader(src, DatasetKind::Cluster)?;
    let backend = pipeline.src.registration();
    if backend.raw.is_none() {
        return Ok(DatasetKind::Cluster);
    }

    let store = empty()?.open_source(&pipeline)?.store;
    let is_cluster = match store.tables().await {
        // Any other reason for a refusal shows again at the next request.
        Err(error) if matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused) => false,
        Err(error) => return Err(error),
        // etcd has no tables, whose shape would tell.
        Ok(_) if backend.backend.0 == "etcd" => {
            let codec = registry::codec(&*pipeline.src)?;
            let contents = cluster_summary::read_authorities(&*store, &*codec).await?;
            !contents.authorities.is_empty() || !contents.cluster.is_empty()
        }
        Ok(_) => true,
    };
    pipeline.src.close_idle();

    Ok(if is_cluster {
        DatasetKind::Cluster
    } else {
        DatasetKind::Raw
    })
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

/// Returns the user's own folder for state, so that a command finds the running process from any directory.
/// See <https://specifications.freedesktop.org/basedir-spec/latest/>.
fn state_dir() -> Result<PathBuf> {
    let absolute = |name| {
        let path = PathBuf::from(ProcessEnvironment.variable(name)?);
        path.is_absolute().then_some(path)
    };
    let base = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")));
    base.map(|base| base.join("driftless")).ok_or_else(|| {
        Error::config("cannot find a folder for the pipeline's state; set XDG_STATE_HOME or HOME")
    })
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
