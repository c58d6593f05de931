//! `init`: writes the configuration that copies all three backends of a Teleport cluster. It connects to nothing.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_objects::config_keys::ObjectEndpointSettings;
use driftless_objects::object_layout::ObjectLayout;
use driftless_teleport::init::{InitOutput, InitRequest, configuration};

use crate::commands::journal_key::JournalKeyFile;
use crate::config;

/// Returns the [`configuration`] for a cluster, and saves it if the request names a file. Also returns whether its
/// journal `key` is new.
///
/// # Errors
/// Those of [`configuration`] and of [`JournalKeyFile::create_if_missing`]. Config, if the file exists.
pub(crate) fn init(
    request: &InitRequest<'_>,
    key: &JournalKeyFile,
    may_enable_streams: impl FnOnce() -> Result<bool>,
) -> Result<(InitOutput, bool)> {
    let written = configuration(request, may_enable_streams)?;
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
    }
    Ok((written, is_new_key))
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
