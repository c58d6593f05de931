//! Derives the configuration of driftless from a cluster's `teleport.yaml` or Helm values. It connects to nothing.
//!
//! Only this file reads files. `cluster_stores` and `helm_values` find the stores of a cluster, `config_plan` gives
//! each store a destination, and `config_text` writes the YAML. A password goes only into a file with mode 0600, never
//! into a message.

mod backup_files;
pub(crate) mod cluster_stores;
mod config_additions;
mod config_plan;
mod config_text;
mod gitops_values;
mod helm_values;
pub(crate) mod ordered_yaml_map;
mod other_region;
mod restored_config;
mod restored_own_config;
mod standby_config;
pub(crate) mod store_description;
pub(crate) mod store_uri;
#[cfg(test)]
mod tests;
mod uri_endpoint;

use std::path::{Path, PathBuf};

use cluster_stores::ClusterStores;
use config_plan::{BackupOnlyPipeline, ConfigPlan, PlannedPipeline, StandbyLocation};
use driftless_core::error::{Error, Result};
use driftless_core::yaml::variable_expansion::read_text;

pub use self::backup_files::InitBackupOptions;
pub use self::config_additions::{ExtendedConfig, add_to};
pub use self::config_text::{default_log_of, side_of};
pub use self::restored_config::{
    BackedUpTeleportConfig, MovedFiles, RestoredLocation, RestoredMember, RestoredMemberKind,
    RestoredStores, below,
};
pub use self::restored_own_config::BackedUpOwnConfig;
pub use self::store_description::{ACTIVE_ACTIVE, NEW_TABLE};
pub use self::uri_endpoint::UriEndpoint;

/// The format of a file that describes a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFileFormat {
    /// The `teleport.yaml` of an auth server.
    TeleportConfig,
    /// The values of the Helm chart `teleport-cluster`.
    HelmValues,
}

/// The options of `init`.
pub struct InitRequest<'a> {
    /// The file that describes the cluster, and its format.
    pub input: (ClusterFileFormat, &'a Path),
    /// An AWS region, an absolute folder, or the file that describes the standby cluster.
    pub standby: Option<&'a str>,
    /// The URI of the state's destination. Overrides `standby`.
    pub to_state: Option<&'a str>,
    /// The URIs of the audit events' destinations. Each overrides `standby` for one store.
    pub to_audit: &'a [String],
    /// The URI of the recordings' destination. Overrides `standby`.
    pub to_recordings: Option<&'a str>,
    /// The file to create. Without it, the caller prints the configuration.
    pub output: Option<&'a Path>,
    /// The container image of driftless, with which the standby's Helm values run `gate`.
    pub gate_image: Option<&'a str>,
    /// Where to back up the cluster.
    pub backup: Option<InitBackupOptions<'a>>,
    /// The file with the key that encrypts the journals.
    pub journal_key: &'a Path,
    /// The name of this machine.
    pub host: &'a str,
}

/// The `data_dir` of a `teleport.yaml` that names none.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/teleport";

/// The only folder to which the packaged service may write.
pub const SERVICE_STATE_DIR: &str = "/var/lib/driftless";

/// Whether a configuration that is written to `output` is for the packaged service, which has its own in /etc.
pub fn is_for_service(output: Option<&Path>) -> bool {
    output.is_some_and(|file| file.starts_with("/etc"))
}

/// The result of `init`.
#[derive(Default)]
pub struct InitOutput {
    /// The configuration.
    pub text: String,
    /// The standby's file to create beside it, and its text, which may hold secrets.
    pub standby: Option<(PathBuf, String)>,
    /// The names of its pipelines.
    pub pipelines: Vec<String>,
    /// The files that its backup has.
    pub files: Vec<PathBuf>,
    /// Each backend that is not copied, and each setting that the operator must look at.
    pub warnings: Vec<String>,
}

/// Returns the configuration. If an audit table needs DynamoDB Streams, calls `may_enable_streams` once, to ask whether
/// driftless may turn them on.
///
/// # Errors
/// Config, if an input is invalid, or if no backend can be copied. Also if the configuration holds a password and the
/// request names no file.
pub fn configuration(
    request: &InitRequest<'_>,
    may_enable_streams: impl FnOnce() -> Result<bool>,
) -> Result<InitOutput> {
    let (format, file) = request.input;
    let (cluster, text) = read(file, Some(format))?;
    let to = request.standby.map(destination).transpose()?;
    let plan = ConfigPlan::new(&cluster, to.as_ref(), request)?;
    if request.output.is_none() && config_text::has_password(&plan) {
        return Err(Error::config(
            "cannot print the configuration: it holds a password; add `-o FILE` to write a file that only you can read",
        ));
    }
    let needs_stream = plan.pipelines.iter().any(PlannedPipeline::needs_stream)
        || plan.backed_up.iter().any(BackupOnlyPipeline::needs_stream);
    let enable_streams = needs_stream && may_enable_streams()?;
    let (files, unread) = if request.backup.is_some() {
        files(file, &cluster)
    } else {
        Default::default()
    };
    let mut written = config_text::write(&plan, request, enable_streams, files);
    written.warnings.extend(
        unread
            .iter()
            .map(|file| format!("{} is not backed up: you cannot read it", file.display())),
    );
    if request.backup.is_some() && cluster.chart.is_some() {
        written.warnings.push("the Helm values and their secrets are not backed up; keep them in version control, or \
         mount them into the pod of driftless and list them in `files`".to_owned());
    }
    if !cluster.config["teleport"]["storage"]["audit_retention_period"].is_null() {
        written.warnings.push(
            "Teleport ignores `audit_retention_period`; its key is `retention_period`".to_owned(),
        );
    }
    if plan
        .pipelines
        .iter()
        .all(|pipeline| pipeline.part != store_description::ClusterDataKind::State)
    {
        return Ok(written);
    }
    if let Some(own) = request.standby.map(Path::new).filter(|to| to.is_file()) {
        written.text +=
            &config_text::standby(&std::path::absolute(own).unwrap_or_else(|_| own.to_owned()));
    } else if let Some(output) = request.output {
        let name = format!(
            "{}-standby.yaml",
            output.file_stem().unwrap_or_default().display()
        );
        let (text, notes) = standby_config::write(
            &file.display().to_string(),
            &text,
            &cluster,
            &plan,
            Some(request),
        )?;
        written
            .warnings
            .extend(notes.iter().map(|note| format!("{name}: {note}")));
        written.text += &config_text::standby(Path::new(&name));
        written.standby = Some((output.with_file_name(name), text));
    } else {
        written.warnings.push(
            "with `-o FILE`, `init` also writes the configuration of the standby's auth servers"
                .to_owned(),
        );
    }
    Ok(written)
}

/// Returns the files of a cluster that this user can read on this machine, and the others that exist here.
fn files(input: &Path, cluster: &ClusterStores) -> (Vec<PathBuf>, Vec<PathBuf>) {
    // The paths in a chart are those of its pods, and its values are not where driftless will run.
    if cluster.chart.is_some() {
        return Default::default();
    }

    let mut all = backup_files::candidates(&cluster.config);
    all.extend(input.canonicalize());
    all.into_iter()
        .filter(|file| file.is_absolute() && file.is_file())
        .partition(|file| std::fs::File::open(file).is_ok())
}

fn read(file: &Path, format: Option<ClusterFileFormat>) -> Result<(ClusterStores, String)> {
    let shown = file.display().to_string();
    let text =
        read_text(file).map_err(|why| Error::config(format!("cannot read {shown}: {why}")))?;
    let text = gitops_values::values(&shown, &text)?.unwrap_or(text);
    Ok((ClusterStores::parse(&shown, &text, format)?, text))
}

/// Reads `--standby`. The error does not repeat the value, because it may be a URI with a password.
fn destination(to: &str) -> Result<StandbyLocation> {
    let path = Path::new(to);
    if other_region::is_region(to) {
        Ok(StandbyLocation::Region(to.to_owned()))
    } else if path.exists() && !path.is_dir() {
        Ok(StandbyLocation::Cluster(Box::new(read(path, None)?.0)))
    } else if path.is_absolute()
        && !path
            .extension()
            .is_some_and(|ending| ending == "yaml" || ending == "yml")
    {
        Ok(StandbyLocation::Cluster(Box::new(
            ClusterStores::in_folder(to),
        )))
    } else {
        Err(Error::config(
            "cannot read `--standby`: it must be an AWS region such as us-west-2, an absolute folder, or an existing YAML \
             file; for a URI, use `--to`, `--to-audit` or `--to-recordings`",
        ))
    }
}
