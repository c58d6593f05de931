//! Fits driftless's own backed-up configuration to the places to which a restore has brought its cluster. Pure.

use std::path::{Path, PathBuf};

use driftless_core::error::Result;
use driftless_core::yaml::{yaml_editing, yaml_tree};
use serde_json::{Map, Value, json};

use super::backup_files::paths_in;
use super::config_plan::from_option;
use super::config_text::source_keys;
use super::ordered_yaml_map::OrderedYamlMap;
use super::restored_config::{
    BackedUpTeleportConfig, MovedFiles, RestoredLocation, RestoredMember, RestoredMemberKind,
    RestoredStores, below,
};
use super::store_description::{ClusterDataKind, StoreDescription};
use super::store_uri::decode;

/// The keys at the top of a file that mean the same for a cluster without a replica.
const SHARED_KEYS: [&str; 6] = [
    "brake",
    "journal",
    "listen",
    "memory",
    "notify",
    "state_dir",
];
/// The same for a pipeline.
const PIPELINE_KEYS: [&str; 4] = ["backup", "brake", "journal", "lag_budget"];

const HEADER: &str = "# Written by `driftless restore`. It backs up the restored cluster, which has no replica yet.\n\
                      # The earlier configuration is beside this file, with the ending `.orig`.\n";

/// The configuration of driftless, among the files of a backup.
pub struct BackedUpOwnConfig {
    text: String,
    top: Value,
    /// The name of the pipeline that writes the backup.
    name: String,
}

impl BackedUpOwnConfig {
    /// Returns `None` for any other file. The pipeline `name` has written the backup.
    pub fn parse(contents: &[u8], name: &str) -> Option<Self> {
        let text = std::str::from_utf8(contents).ok()?;
        let config = Self {
            text: text.to_owned(),
            top: yaml_tree::parse("a file of the backup", text)
                .ok()?
                .value
                .json(),
            name: name.to_owned(),
        };
        config.state_pipeline().is_some().then_some(config)
    }

    /// Returns the files that the sides of its pipelines name, such as certificates.
    pub fn inputs_of_sides(&self) -> Vec<PathBuf> {
        let sides = self
            .pipelines()
            .iter()
            .flat_map(|one| [&one["src"], &one["dst"]]);
        let settings = sides.filter_map(Value::as_object).flat_map(Map::values);
        let paths = settings.filter_map(Value::as_str).flat_map(paths_in);
        paths.map(|path| PathBuf::from(decode(path))).collect()
    }

    /// Returns the path of the standby's file, if this file is at `path`.
    pub fn standby_file(&self, path: &Path) -> Option<PathBuf> {
        Some(path.parent()?.join(self.top["standby"]["config"].as_str()?))
    }

    /// Returns a configuration that reads its certificates and keys from where they have `moved`, and that backs up the
    /// same `files`.
    pub fn with_moved_inputs(&self, moved: &MovedFiles<'_>) -> String {
        moved.apply_to_all(&self.top, Some("files")).to_string()
    }

    /// Returns the text with which `run` protects the cluster in `stores`. `teleport` is the restored server's file.
    ///
    /// If any address has changed, the result has only that cluster's backup. The old replica and all other pipelines
    /// belong to the installation that was left behind, which may still be production.
    ///
    /// # Errors
    /// Config, if a URI names no store.
    pub fn fitted(
        &self,
        stores: &RestoredStores<'_>,
        teleport: Option<&BackedUpTeleportConfig>,
    ) -> Result<String> {
        let is_unchanged =
            |member: &RestoredMember<'_>| *member.location == RestoredLocation::Unchanged;
        if stores.side.is_some() && stores.members.iter().all(is_unchanged) {
            return Ok(self.text.clone());
        }

        let written = self.state_pipeline().unwrap_or(&Value::Null);
        let mut state = select(written, &PIPELINE_KEYS);
        state.insert("name".into(), json!(self.name));
        let src = match (stores.state, stores.side) {
            (Some(uri), _) => keys_of(ClusterDataKind::State, uri)?,
            (None, side) => written[side.unwrap_or("src")].clone(),
        };
        state.insert("src".into(), src);

        let mut pipelines = vec![Value::Object(state)];
        for member in &stores.members {
            pipelines.extend(self.member_pipeline(member, stores, teleport)?);
        }

        let mut top = select(&self.top, &SHARED_KEYS);
        top.insert("pipelines".into(), pipelines.into());
        let mut top = stores.files.apply_to_all(&Value::Object(top), None);
        if let Some(state_dir) = top["state_dir"]
            .as_str()
            .map(Path::new)
            .filter(|folder| folder.is_absolute())
        {
            top["state_dir"] = json!(below(stores.files.root, state_dir));
        }
        let document =
            |keys: &Value| yaml_editing::document(keys.as_object().unwrap_or(&Map::new()));
        let pipelines = top
            .as_object_mut()
            .and_then(|top| top.remove("pipelines"))
            .unwrap_or_default();
        let mut text = format!("{HEADER}{}pipelines:\n", document(&top));
        for pipeline in pipelines.as_array().into_iter().flatten() {
            text += &format!(
                "- {}\n",
                document(pipeline).trim_end().replace('\n', "\n  ")
            );
        }
        Ok(text)
    }

    /// Returns the pipeline that backs up `member`, if its address is known.
    fn member_pipeline(
        &self,
        member: &RestoredMember<'_>,
        stores: &RestoredStores<'_>,
        teleport: Option<&BackedUpTeleportConfig>,
    ) -> Result<Option<Value>> {
        let written = self
            .pipelines()
            .iter()
            .find(|one| one["name"] == member.name);
        let root = stores.files.root;

        let src = match (member.location, member.kind, teleport) {
            (RestoredLocation::Unchanged, ..) => {
                let sides = written
                    .iter()
                    .flat_map(|one| [&one[stores.side.unwrap_or("src")], &one["src"]]);
                sides.into_iter().find(|side| !side.is_null()).cloned()
            }
            (RestoredLocation::Uri(uri), RestoredMemberKind::Events, _) => {
                Some(keys_of(ClusterDataKind::Audit, uri)?)
            }
            (RestoredLocation::Uri(uri), RestoredMemberKind::Recordings, _) => {
                Some(keys_of(ClusterDataKind::Recordings, uri)?)
            }
            (RestoredLocation::DataDir, RestoredMemberKind::Events, Some(teleport)) => {
                let keys = OrderedYamlMap::default()
                    .set_text("data_dir", teleport.data_dir(root).display().to_string());
                Some(source_keys(
                    &StoreDescription::Files(keys),
                    ClusterDataKind::Audit,
                ))
            }
            (RestoredLocation::DataDir, RestoredMemberKind::Recordings, Some(teleport)) => {
                Some(keys_of(
                    ClusterDataKind::Recordings,
                    &teleport.local_recordings(root),
                )?)
            }
            // The restored `teleport.yaml` does not write there.
            (RestoredLocation::Uri(_) | RestoredLocation::DataDir, ..) => None,
        };

        Ok(src.map(|src| {
            let mut pipeline = json!({"name": member.name, "src": src});
            // Teleport does not turn the stream of its audit table on.
            if pipeline["src"]["type"] == "dynamodb" {
                pipeline["manage"] = json!({"stream": true});
            }
            pipeline
        }))
    }

    fn pipelines(&self) -> &[Value] {
        self.top["pipelines"]
            .as_array()
            .map_or(std::slice::from_ref(&self.top), Vec::as_slice)
    }

    fn state_pipeline(&self) -> Option<&Value> {
        self.pipelines().iter().find(|one| {
            let is_named_so = one["name"].is_null() || one["name"] == self.name;
            is_named_so && one["src"].is_object() && !one["backup"]["recipients"].is_null()
        })
    }
}

fn keys_of(part: ClusterDataKind, uri: &str) -> Result<Value> {
    Ok(source_keys(
        &from_option(part, uri, &OrderedYamlMap::default())?,
        part,
    ))
}

fn select(from: &Value, keys: &[&str]) -> Map<String, Value> {
    let present = keys.iter().filter(|key| !from[**key].is_null());
    present
        .map(|key| ((*key).to_owned(), from[*key].clone()))
        .collect()
}
