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
use super::store_description::{ClusterDataKind, StoreDescription};
use super::store_uri::{StoreUri, decode};
use super::{ClusterFileFormat, standby_config};
use crate::init::DEFAULT_DATA_DIR;

const FILE: &str = "teleport.yaml";

/// The `teleport.yaml` of an auth server, among the files of a backup.
pub struct BackedUpTeleportConfig {
    text: String,
    cluster: ClusterStores,
}

/// Files that are below another folder than before.
pub struct MovedFiles<'a> {
    /// That folder, as an absolute path.
    pub root: &'a Path,
    /// The paths that the files had.
    pub paths: BTreeSet<&'a Path>,
}

/// Where a restore has put the parts of a cluster.
pub struct RestoredStores<'a> {
    /// Its files.
    pub files: MovedFiles<'a>,
    /// The URI of the state, unless the operator has named a side of the configuration.
    pub state: Option<&'a str>,
    /// `src` or `dst`, if the state has the address of that side. What the backup lacks then keeps its address too.
    pub side: Option<&'static str>,
    /// Its audit logs and recordings, as far as they are restored.
    pub members: Vec<RestoredMember<'a>>,
}

/// An audit log or the recordings of a restored cluster.
pub struct RestoredMember<'a> {
    /// The name of its pipeline.
    pub name: &'a str,
    /// What it holds.
    pub kind: RestoredMemberKind,
    /// Where it is now.
    pub location: &'a RestoredLocation,
}

/// What a [`RestoredMember`] holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RestoredMemberKind {
    /// Audit events.
    Events,
    /// Session recordings.
    Recordings,
    /// Athena's objects.
    OtherObjects,
}

/// Where a [`RestoredMember`] is.
#[derive(Clone, PartialEq, Eq)]
pub enum RestoredLocation {
    /// At this URI.
    Uri(String),
    /// Where it was.
    Unchanged,
    /// In the `data_dir` of the restored server.
    DataDir,
}

impl RestoredStores<'_> {
    fn uris_of(&self, kind: RestoredMemberKind) -> Vec<&str> {
        let of_kind = self.members.iter().filter(|member| member.kind == kind);
        let uris = of_kind.filter_map(|member| match member.location {
            RestoredLocation::Uri(uri) => Some(uri.as_str()),
            RestoredLocation::Unchanged | RestoredLocation::DataDir => None,
        });
        uris.collect()
    }

    /// Whether the cluster goes on with its old stores of this `kind`.
    fn keeps(&self, kind: RestoredMemberKind) -> bool {
        let mut of_kind = self.members.iter().filter(|member| member.kind == kind);
        self.side.is_some() && of_kind.all(|member| *member.location == RestoredLocation::Unchanged)
    }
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

    /// Returns the folder of its state, if that is in SQLite.
    pub fn sqlite_folder(&self) -> Option<PathBuf> {
        match &self.cluster.state {
            StoreDescription::Sqlite(keys) => keys.str("path").map(PathBuf::from),
            _ => None,
        }
    }

    /// Returns the folders that its settings name for the state, the audit events and the recordings.
    pub fn local_folders(&self) -> Vec<PathBuf> {
        let logs = self.cluster.audit.iter().chain([&self.cluster.recordings]);
        let folders = logs.filter_map(|store| match store {
            StoreDescription::Files(keys) => keys.str("path").map(PathBuf::from),
            StoreDescription::Objects(uri) if uri.scheme == "file" => {
                Some(decode(&uri.path).into())
            }
            _ => None,
        });
        folders.chain(self.sqlite_folder()).collect()
    }

    /// Returns the URI of the recordings in that `data_dir`.
    pub fn local_recordings(&self, root: &Path) -> String {
        StoreUri::of_folder(&format!("{}/log/records", self.data_dir(root).display())).to_string()
    }

    /// Returns the text with the addresses of `to`, and without any other of the old cluster's stores. Comments and all
    /// other settings stay.
    ///
    /// # Errors
    /// Config, if a URI names no store, or if the text cannot be edited.
    pub fn fitted(&self, to: &RestoredStores<'_>) -> Result<String> {
        let root = to.files.root;
        let mut text = self.text.clone();
        if root != Path::new("/") {
            text = move_paths(text, &mut Vec::new(), &self.cluster.config, &to.files)?;
            let data_dir = json!(self.data_dir(root).display().to_string());
            text = yaml_editing::set(FILE, &text, &["teleport", "data_dir"], &data_dir)?;
        }

        let cluster = ClusterStores::parse(FILE, &text, None)?;
        if let Some(uri) = to.state {
            let mut plan = ConfigPlan::default();
            plan.pipelines.push(PlannedPipeline {
                name: "state".to_owned(),
                part: ClusterDataKind::State,
                layout: "teleport",
                src: cluster.state.clone(),
                dst: from_option(
                    ClusterDataKind::State,
                    &to.files.apply_to(uri),
                    &OrderedYamlMap::default(),
                )?,
                notes: Vec::new(),
            });
            (text, _) = standby_config::write(FILE, &text, &cluster, &plan, None)?;
        }

        let logs = to.uris_of(RestoredMemberKind::Events);
        if !logs.is_empty() {
            text = set_storage(
                &text,
                "audit_events_uri",
                &to.files.apply_to_all(&json!(logs), None),
            )?;
        } else if !to.keeps(RestoredMemberKind::Events) {
            text = set_storage(&text, "audit_events_uri", &Value::Null)?;
        }
        // The restored table is billed on demand. AWS refuses to scale it, and an auth server then does not start.
        let is_table = |uri: &&str| StoreUri::parse(uri).is_ok_and(|uri| uri.scheme == "dynamodb");
        if cluster.has_auto_scaling() && logs.iter().any(is_table) {
            text = set_storage(&text, "auto_scaling", &json!(false))?;
        }

        if !to.keeps(RestoredMemberKind::Recordings) {
            let recordings = to.uris_of(RestoredMemberKind::Recordings);
            text = set_storage(&text, "audit_sessions_uri", &json!(recordings.first()))?;
        }
        // Teleport refuses an external audit log without this key.
        let storage = ClusterStores::parse(FILE, &text, None)?;
        if storage.lacks_sessions_uri() {
            text = set_storage(
                &text,
                "audit_sessions_uri",
                &json!(self.local_recordings(root)),
            )?;
        }
        Ok(text)
    }
}

fn set_storage(text: &str, key: &str, value: &Value) -> Result<String> {
    yaml_editing::set(FILE, text, &["teleport", "storage", key], value)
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
    to: &MovedFiles<'_>,
) -> Result<String> {
    let Value::Object(fields) = value else {
        return yaml_editing::set(FILE, &text, keys, &to.apply_to_all(value, None));
    };

    for (key, value) in fields
        .iter()
        .filter(|(_, value)| to.apply_to_all(value, None) != **value)
    {
        keys.push(key);
        text = move_paths(text, keys, value, to)?;
        keys.pop();
    }
    Ok(text)
}

impl MovedFiles<'_> {
    /// Returns `setting` with the new path of each file that it names.
    pub fn apply_to(&self, setting: &str) -> String {
        let moved = paths_in(setting).filter(|path| self.paths.contains(Path::new(&decode(path))));
        let starts: BTreeSet<_> = moved
            .filter_map(|path| setting.as_bytes().element_offset(path.as_bytes().first()?))
            .collect();

        let mut setting = setting.to_owned();
        for start in starts.into_iter().rev() {
            setting.insert_str(start, self.root.to_string_lossy().trim_end_matches('/'));
        }
        setting
    }

    /// The same for every setting in `value`, except those under the key `spared`.
    pub(super) fn apply_to_all(&self, value: &Value, spared: Option<&str>) -> Value {
        match value {
            Value::Array(all) => all
                .iter()
                .map(|one| self.apply_to_all(one, spared))
                .collect(),
            Value::Object(all) => {
                let apply = |(key, one): (&String, &Value)| {
                    let is_spared = Some(key.as_str()) == spared;
                    (
                        key.clone(),
                        if is_spared {
                            one.clone()
                        } else {
                            self.apply_to_all(one, spared)
                        },
                    )
                };
                all.iter().map(apply).collect()
            }
            Value::String(setting) => self.apply_to(setting).into(),
            other => other.clone(),
        }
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
            let location = RestoredLocation::Uri(audit.to_owned());
            let stores = RestoredStores {
                files: MovedFiles {
                    root: Path::new("/"),
                    paths: BTreeSet::new(),
                },
                state: Some(state),
                side: None,
                members: vec![RestoredMember {
                    name: "audit",
                    kind: RestoredMemberKind::Events,
                    location: &location,
                }],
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
