//! Reads the keys that say what happens after a promotion: `standby` and `on_promote`.

use std::path::{Path, PathBuf};

use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use driftless_core::yaml::{ConfigSection, SecretString};
use driftless_teleport::standby::StandbyCluster;

/// What happens after a promotion.
#[derive(Clone, Debug, Default)]
pub struct StandbyConfig {
    /// The standby's `teleport.yaml` or Helm values.
    pub file: Option<PathBuf>,
    /// What is known of the standby's auth servers.
    pub servers: StandbyCluster,
    /// Why `file` could not be read. Only commands that need it say so: `run` may lack the right to read it.
    pub(crate) unreadable: Option<CheckFinding>,
    /// The role that a change freeze leaves unlocked.
    pub operator_role: Option<String>,
    /// A shell command that gets the receipt on its standard input.
    pub on_promote: Option<SecretString>,
}

pub(super) fn read(top: &ConfigSection<'_>) -> Result<StandbyConfig> {
    let mut standby = StandbyConfig {
        on_promote: top.secret("on_promote")?,
        ..StandbyConfig::default()
    };
    let Some(keys) = top.section("standby")? else {
        return Ok(standby);
    };
    standby.operator_role = keys.text("operator_role")?;
    standby.servers.host_ids = keys.texts("host_ids")?.unwrap_or_default();
    standby.servers.version = keys
        .number("version", 1, 999)?
        .map(|major| major.to_string());
    standby.file = keys
        .text("config")?
        .map(|file| Path::new(top.context.file).with_file_name("").join(file));
    if let Some(file) = &standby.file {
        let shown = file.display().to_string();
        standby.unreadable = match top.context.environment.file(file) {
            Ok(text) => standby.servers.read(&shown, &text).err().map(|error| {
                CheckFinding::error(
                    format!("the standby would not start: {error}"),
                    "correct that file",
                )
            }),
            Err(why) => Some(CheckFinding::warning(
                format!("the standby is not checked: cannot read {shown}: {why}"),
                "correct `config` in `standby`",
            )),
        };
    }
    keys.finish()?;
    Ok(standby)
}
