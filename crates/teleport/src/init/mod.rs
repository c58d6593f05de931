//! Derives the configuration of driftless from a cluster's `teleport.yaml` or Helm values. It connects to nothing.
//!
//! Only this file reads files. `cluster` and `helm` find the stores of a cluster, `plan` gives each store a
//! destination, and `text` writes the YAML. A password goes only into a file with mode 0600, never into a message.

mod cluster;
mod helm;
mod keys;
mod plan;
mod region;
mod store;
#[cfg(test)]
mod tests;
mod text;
mod uri;

use std::path::Path;

use cluster::Cluster;
use driftless_core::error::{Error, Result};
use driftless_core::yaml::expand::read_text;
use plan::{Pipeline, Plan, To};

pub use self::store::{ACTIVE_ACTIVE, NEW_TABLE};

/// The format of a file that describes a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The `teleport.yaml` of an auth server.
    TeleportConfig,
    /// The values of the Helm chart `teleport-cluster`.
    HelmValues,
}

/// The options of `init`.
pub struct Request<'a> {
    /// The file that describes the cluster, and its format.
    pub input: (Input, &'a Path),
    /// An AWS region, an absolute folder, or the file that describes the standby cluster.
    pub to: Option<&'a str>,
    /// The URI of the state's destination. Overrides `to`.
    pub to_state: Option<&'a str>,
    /// The URIs of the audit events' destinations. Each overrides `to` for one store.
    pub to_audit: &'a [String],
    /// The URI of the recordings' destination. Overrides `to`.
    pub to_recordings: Option<&'a str>,
    /// The file to create. Without it, the caller prints the configuration.
    pub output: Option<&'a Path>,
}

/// The result of `init`.
pub struct Written {
    /// The configuration.
    pub text: String,
    /// The names of its pipelines.
    pub pipelines: Vec<String>,
    /// Each backend that is not copied, and each setting that the operator must look at.
    pub warnings: Vec<String>,
}

/// Returns the configuration. If an audit table needs DynamoDB Streams, calls `may_enable_streams` once, to ask whether
/// driftless may turn them on.
///
/// # Errors
/// Config, if an input is invalid, or if no backend can be copied. Also if the configuration holds a password and the
/// request names no file.
pub fn configuration(request: &Request<'_>, may_enable_streams: impl FnOnce() -> Result<bool>) -> Result<Written> {
    let (format, file) = request.input;
    let (cluster, to) = (read(file, Some(format))?, request.to.map(destination).transpose()?);
    let plan = Plan::new(&cluster, to.as_ref(), request)?;
    if request.output.is_none() && text::has_password(&plan) {
        return Err(Error::config(
            "cannot print the configuration: it holds a password; add `-o FILE` to write a file that only you can read",
        ));
    }
    let enable_streams = plan.pipelines.iter().any(Pipeline::needs_stream) && may_enable_streams()?;
    Ok(text::write(&plan, request, enable_streams))
}

fn read(file: &Path, format: Option<Input>) -> Result<Cluster> {
    let shown = file.display().to_string();
    let text = read_text(file).map_err(|why| Error::config(format!("cannot read {shown}: {why}")))?;
    Cluster::parse(&shown, &text, format)
}

/// Reads `--to`. The error does not repeat the value, because it may be a URI with a password.
fn destination(to: &str) -> Result<To> {
    let path = Path::new(to);
    if region::is_region(to) {
        Ok(To::Region(to.to_owned()))
    } else if path.exists() && !path.is_dir() {
        Ok(To::Cluster(Box::new(read(path, None)?)))
    } else if path.is_absolute() && !path.extension().is_some_and(|ending| ending == "yaml" || ending == "yml") {
        Ok(To::Cluster(Box::new(Cluster::in_folder(to))))
    } else {
        Err(Error::config(
            "cannot read `--to`: it must be an AWS region such as us-west-2, an absolute folder, or an existing YAML \
             file; for a URI, use `--to-state`, `--to-audit` or `--to-recordings`",
        ))
    }
}
