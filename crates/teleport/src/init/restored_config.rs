//! Fits a backed-up `teleport.yaml` to the places to which a restore has brought its cluster. Pure.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use driftless_core::error::Result;
use driftless_core::yaml::yaml_editing;
use serde_json::{Value, json};

use super::backup_files::{candidates, paths_in};
use super::cluster_stores::ClusterStores;
use super::config_plan::{ConfigPlan, PlannedPipeline, from_option};
use super::ordered_yaml_map::OrderedYamlMap;
use super::store_description::ClusterDataKind;
use super::store_uri::{StoreUri, decode};
use super::{ClusterFileFormat, standby_config};
use crate::init::DEFAULT_DATA_DIR;

const FILE: &str = "teleport.yaml";

/// The `teleport.yaml` of an auth server, among the files of a backup.
pub struct BackedUpTeleportConfig {
    text: String,
    cluster: ClusterStores,
}

/// Where a restore has put the parts of a cluster.
pub struct RestoredStores<'a> {
    /// The absolute folder below which the files are.
    pub root: &'a Path,
    /// The paths that these files had.
    pub files: BTreeSet<&'a Path>,
    /// The URI of the state.
    pub state: &'a str,
    /// The URIs of the audit logs.
    pub audit: &'a [String],
    /// The URI of the recordings.
    pub recordings: Option<&'a str>,
    /// Whether those without a URI are in `data_dir`. If not, they keep their addresses.
    pub is_rest_local: bool,
}

impl BackedUpTeleportConfig {
    /// Returns `None` for any other file.
    pub fn parse(contents: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(contents).ok()?;
        let cluster =
            ClusterStores::parse(FILE, text, Some(ClusterFileFormat::TeleportConfig)).ok()?;
        Some(Self {
            text: text.to_owned(),
            cluster,
        })
    }

    /// Returns the files that its cluster may have.
    pub fn files(&self) -> BTreeSet<PathBuf> {
        candidates(&self.cluster.config)
    }

    /// Returns its `data_dir`, as it is below `root`.
    pub fn data_dir(&self, root: &Path) -> PathBuf {
        below(
            root,
            Path::new(
                self.cluster.config["teleport"]["data_dir"]
                    .as_str()
                    .unwrap_or(DEFAULT_DATA_DIR),
            ),
        )
    }

    /// Returns the URI of the recordings in that `data_dir`.
    pub fn local_recordings(&self, root: &Path) -> String {
        StoreUri::of_folder(&format!("{}/log/records", self.data_dir(root).display())).to_string()
    }

    /// Returns the text with the addresses of `to`. Comments and all other settings stay.
    ///
    /// # Errors
    /// Config, if a URI names no store, or if the text cannot be edited.
    pub fn fitted(&self, to: &RestoredStores<'_>) -> Result<String> {
        let mut text = self.text.clone();
        if to.root != Path::new("/") {
            text = move_paths(text, &mut Vec::new(), &self.cluster.config, to)?;
            text = yaml_editing::set(
                FILE,
                &text,
                &["teleport", "data_dir"],
                &json!(self.data_dir(to.root).display().to_string()),
            )?;
        }

        let cluster = ClusterStores::parse(FILE, &text, None)?;
        let mut plan = ConfigPlan::default();
        plan.pipelines.push(PlannedPipeline {
            name: "state".to_owned(),
            part: ClusterDataKind::State,
            layout: "teleport",
            src: cluster.state.clone(),
            dst: from_option(ClusterDataKind::State, to.state, &OrderedYamlMap::default())?,
            notes: Vec::new(),
        });
        (text, _) = standby_config::write(FILE, &text, &cluster, &plan, None)?;

        let mut set = |key, value: Value| {
            yaml_editing::set(FILE, &text, &["teleport", "storage", key], &value)
                .map(|new| text = new)
        };
        if !to.audit.is_empty() {
            set("audit_events_uri", json!(to.audit))?;
        } else if to.is_rest_local {
            set("audit_events_uri", Value::Null)?;
        }

        // The restored table is billed on demand. AWS refuses to scale it, and an auth server then does not start.
        let is_table =
            |uri: &String| StoreUri::parse(uri).is_ok_and(|uri| uri.scheme == "dynamodb");
        if cluster.has_auto_scaling() && to.audit.iter().any(is_table) {
            set("auto_scaling", json!(false))?;
        }

        // Teleport refuses an external audit log without this key.
        let is_unset = cluster.config["teleport"]["storage"]["audit_sessions_uri"].is_null();
        let local = (!to.audit.is_empty()).then(|| self.local_recordings(to.root));
        if to.recordings.is_some() || to.is_rest_local || is_unset {
            set(
                "audit_sessions_uri",
                json!(to.recordings.map(str::to_owned).or(local)),
            )?;
        }
        Ok(text)
    }
}

/// Returns the place of an absolute `path` below `root`. No part of it leads out.
pub fn below(root: &Path, path: &Path) -> PathBuf {
    let parts = path
        .components()
        .filter(|part| matches!(part, std::path::Component::Normal(_)));
    root.components().chain(parts).collect()
}

/// Edits each setting under `keys` that names a restored file.
fn move_paths<'v>(
    mut text: String,
    keys: &mut Vec<&'v str>,
    value: &'v Value,
    to: &RestoredStores<'_>,
) -> Result<String> {
    let Value::Object(fields) = value else {
        return yaml_editing::set(FILE, &text, keys, &moved(value, to));
    };

    for (key, value) in fields
        .iter()
        .filter(|(_, value)| moved(value, to) != **value)
    {
        keys.push(key);
        text = move_paths(text, keys, value, to)?;
        keys.pop();
    }
    Ok(text)
}

fn moved(value: &Value, to: &RestoredStores<'_>) -> Value {
    match value {
        Value::Array(all) => all.iter().map(|one| moved(one, to)).collect(),
        Value::Object(all) => all
            .iter()
            .map(|(key, one)| (key.clone(), moved(one, to)))
            .collect(),
        Value::String(setting) => {
            let restored =
                paths_in(setting).filter(|path| to.files.contains(Path::new(&decode(path))));
            let starts: BTreeSet<_> = restored
                .filter_map(|path| setting.as_bytes().element_offset(path.as_bytes().first()?))
                .collect();

            let mut setting = setting.clone();
            for start in starts.into_iter().rev() {
                setting.insert_str(start, to.root.to_string_lossy().trim_end_matches('/'));
            }
            setting.into()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_whose_audit_events_are_restored_into_dynamodb_gets_no_auto_scaling() {
        let text = "teleport:\n  storage:\n    type: dynamodb\n    table_name: state\n    auto_scaling: true\n    \
                    audit_events_uri: dynamodb://events\n    audit_sessions_uri: s3://tapes\n";
        let fitted = |state, audit: &str| {
            let stores = RestoredStores {
                root: Path::new("/"),
                files: BTreeSet::new(),
                state,
                audit: &[audit.to_owned()],
                recordings: None,
                is_rest_local: false,
            };
            let config = BackedUpTeleportConfig::parse(text.as_bytes()).unwrap();
            config.fitted(&stores).unwrap()
        };

        let table = "dynamodb://new?region=us-west-2";
        for state in [table, "postgresql://db/state"] {
            let text = fitted(state, "dynamodb://new-events?region=us-west-2");
            assert!(text.contains("auto_scaling: false"), "{text}");
        }
        assert!(fitted(table, "postgresql://db/audit").contains("auto_scaling: true"));
    }
}
