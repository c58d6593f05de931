//! `init`: writes the configuration that copies all three backends of a Teleport cluster. It connects to nothing.

use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::model::DatasetKind;
use driftless_core::yaml::variable_expansion::read_text;
use driftless_core::yaml::{ProcessEnvironment, yaml_tree};
use driftless_objects::config_keys::ObjectEndpointSettings;
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::init::{
    ExtendedConfig, InitBackupOptions, InitOutput, InitRequest, add_to, configuration, side_of,
};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::commands::journal_key::JournalKeyFile;
use crate::config;
use crate::service_setup::ServiceSetup;

/// Returns the [`configuration`] for a cluster, and saves it if the request names a file. Also returns whether its
/// journal `key` is new.
///
/// # Errors
/// Those of [`configuration`] and of [`JournalKeyFile::create_if_missing`]. Config, if the file exists.
pub(crate) fn init(
    request: &InitRequest<'_>,
    key: &JournalKeyFile,
    is_for_service: bool,
    may_enable_streams: impl FnOnce() -> Result<bool>,
) -> Result<(InitOutput, bool)> {
    let written = configuration(request, may_enable_streams)?;
    let service = is_for_service
        .then(|| ServiceSetup::of(&written.text))
        .transpose()?;
    // The check reads the key.
    let is_new_key = key.create_if_missing()?;
    config::check_generated(
        &format!("a configuration for {}", request.input.1.display()),
        &written.text,
    )?;
    if let Some(file) = request.output {
        save(file, &written.text)?;
        if let Some((standby, text)) = &written.standby {
            save(standby, text).inspect_err(|_| drop(std::fs::remove_file(file)))?;
        }
        if let Some(service) = service {
            hand_to_service(&service, file, &written, key)?;
        }
    }
    Ok((written, is_new_key))
}

fn hand_to_service(
    service: &ServiceSetup,
    file: &Path,
    written: &InitOutput,
    key: &JournalKeyFile,
) -> Result<()> {
    let key = key.path();
    let mut private = vec![file, &key];
    private.extend(
        written
            .standby
            .as_ref()
            .map(|(standby, _)| standby.as_path()),
    );
    service.apply(&private)
}

/// Returns what `init --add-to` adds if no file describes the cluster: the replica `to`, or a backup.
///
/// # Errors
/// Config, if `to` names no backend.
pub(crate) fn without_cluster(
    to: Option<&str>,
    backup: Option<InitBackupOptions<'_>>,
    journal_key: &Path,
) -> Result<InitOutput> {
    let mut pipeline = json!({});
    let mut wanted = json!({});
    if let Some(uri) = to {
        let side =
            side_of(uri, DatasetKind::Cluster).map_err(|error| error.during("read `--to`"))?;
        pipeline = side.value.json();
    }
    if let Some(InitBackupOptions { uri, recipients }) = backup {
        pipeline["backup"] = json!({"uri": uri.replace("${", "$${"), "recipients": recipients});
        wanted["journal"] = json!({"key": format!("${{file:{}}}", journal_key.display())});
    }
    wanted["pipelines"] = json!([pipeline]);
    Ok(InitOutput {
        text: wanted.to_string(),
        ..InitOutput::default()
    })
}

/// Adds to the configuration `file` what `written` has and it lacks. Replaces the file in one step.
///
/// # Errors
/// Those of [`add_to`]. Config, if the result would be invalid; the file is then unchanged.
pub(crate) fn add(
    file: &Path,
    written: &InitOutput,
    key: &JournalKeyFile,
    is_for_service: bool,
) -> Result<ExtendedConfig> {
    let shown = file.display().to_string();
    let existing = read_text(file)
        .map_err(|why| Error::config(format!("cannot read configuration {shown}: {why}")))?;
    let wanted = yaml_tree::parse("the additions", &written.text)?
        .value
        .json();
    let mut extended = add_to(&shown, &existing, &wanted)?;
    let service = is_for_service
        .then(|| ServiceSetup::of(&extended.text))
        .transpose()?;
    if extended.added.iter().any(|what| what == "`journal`") {
        key.create_if_missing()?;
    }
    config::parse(&shown, &extended.text, &ProcessEnvironment)?;

    let standby = written
        .standby
        .as_ref()
        .filter(|_| extended.added.iter().any(|what| what == "`standby`"));
    if let Some((standby, text)) = standby {
        save(standby, text)?;
    }
    replace(file, &extended.text).map_err(|error| {
        standby.inspect(|(standby, _)| drop(std::fs::remove_file(standby)));
        Error::config(format!("cannot write {shown}")).because(error)
    })?;
    if let Some(service) = service {
        hand_to_service(&service, file, written, key)?;
    }
    extended
        .added
        .extend(standby.map(|(standby, _)| format!("the standby's file {}", standby.display())));
    Ok(extended)
}

/// Keeps the file's owner and group. Other users lose their access, because it may have secrets now.
fn replace(file: &Path, text: &str) -> std::io::Result<()> {
    let file = file.canonicalize()?;
    let old = file.metadata()?;
    let mut new = NamedTempFile::new_in(file.parent().unwrap_or(&file))?;
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file()
        .set_permissions(Permissions::from_mode(old.mode() & 0o770))?;
    new.write_all(text.as_bytes())?;
    new.as_file().sync_all()?;
    new.persist(&file)
        .map(drop)
        .map_err(|refused| refused.error)
}

/// Writes the variables of the Terraform module beside the new configuration `file`, if it has a replica at AWS.
/// Returns their file.
pub(crate) fn save_terraform_variables(file: &Path) -> Result<Option<PathBuf>> {
    let Some(variables) = super::iam_policies::terraform_variables(&config::load(file)?)? else {
        return Ok(None);
    };
    let path = file.with_extension("auto.tfvars.json");
    save(&path, &format!("{variables:#}\n")).map(|_| Some(path))
}

/// Returns the permissions of a backup's writer, and the commands that lock its bucket; `None` for a folder.
pub(crate) fn protection(uri: &str) -> Option<(String, [String; 2])> {
    let _location = ObjectEndpointSettings::parse(uri, ObjectLayout::Backup).ok()?;
    cfg_select! {
        feature = "buckets" => { driftless_objects::bucket::iam_policy::protection(&_location) }
        _ => { None }
    }
}

/// Creates the file with mode 0600. Fails if the file exists.
pub(crate) fn save(path: &Path, text: &str) -> Result<std::fs::File> {
    let failed = format!("cannot write {}", path.display());
    let created = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file = created.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Error::config(format!(
            "{failed}: the file exists; remove it, or name another one"
        )),
        _ => Error::config(&failed).because(error),
    })?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(|error| {
            // Half a file may be a valid configuration that lacks a pipeline.
            drop(std::fs::remove_file(path));
            Error::transient(failed).because(error)
        })?;
    Ok(file)
}
