//! Adds a replica or a backup to an existing configuration. Pure.
//!
//! Invariant: no key that the file has changes, and the user's comments stay.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::{yaml_editing, yaml_tree};
use serde_json::Value;

use super::store_description::ClusterDataKind;

/// The keys that a pipeline may gain.
const OF_PIPELINE: [&str; 4] = ["dst", "backup", "manage", "announced_by"];

/// An existing configuration, with what was added to it.
pub struct ExtendedConfig {
    /// The new text of the file.
    pub text: String,
    /// What it has gained, such as "`dst` of pipeline state".
    pub added: Vec<String>,
    /// The pipelines that could not be added.
    pub warnings: Vec<String>,
}

/// Adds to the `existing` text of `file` what the configuration `wanted` has, and it lacks. A pipeline of `wanted` without
/// a `src` stands for the file's main one: that of the cluster's state, or its only one.
///
/// # Errors
/// Config, if the file is for another kind of backend, or has everything already.
pub fn add_to(file: &str, existing: &str, wanted: &Value) -> Result<ExtendedConfig> {
    let refused = |why: &str| Error::config(format!("cannot add to {file}: {why}"));
    let top = yaml_tree::parse(file, existing)?.value.json();
    let list = top["pipelines"].as_array();
    let pipelines = list.map_or(std::slice::from_ref(&top), Vec::as_slice);
    let mut extended = ExtendedConfig {
        text: existing.to_owned(),
        added: Vec::new(),
        warnings: Vec::new(),
    };

    let mut length = pipelines.len();
    for new in wanted["pipelines"].as_array().into_iter().flatten() {
        let name = new["name"].as_str().unwrap_or_default();
        let Some(index) = counterpart(pipelines, new) else {
            if layout(new) == "teleport" {
                return Err(refused(
                    "it has no single pipeline that reads this cluster's state",
                ));
            }
            if list.is_some() {
                extended.set(file, &["pipelines", &length.to_string()], new)?;
                extended.added.push(format!("pipeline {name}"));
                length += 1;
            } else {
                let why = format!(
                    "{file} has no list of `pipelines`, so the pipeline {name} was not added"
                );
                extended.warnings.push(why);
            }
            continue;
        };

        let old = &pipelines[index];
        let place = index.to_string();
        let path: &[&str] = if list.is_some() {
            &["pipelines", &place]
        } else {
            &[]
        };
        let of_pipeline = old["name"]
            .as_str()
            .map(|name| format!(" to pipeline {name}"))
            .unwrap_or_default();
        let mut new = new.clone();
        if !new["announced_by"].is_null()
            && let Some(announcer) = wanted["pipelines"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|one| one["name"] == new["announced_by"])
            && let Some(known) = counterpart(pipelines, announcer)
        {
            new["announced_by"] = pipelines[known]["name"].clone();
        }
        if layout(old) == "raw" && new["dst"].is_object() {
            new["dst"]["layout"] = "raw".into();
        }
        for key in OF_PIPELINE.into_iter().filter(|key| !new[key].is_null()) {
            if old[key].is_null() {
                extended.set(file, &[path, &[key]].concat(), &new[key])?;
                extended.added.push(format!("`{key}`{of_pipeline}"));
                if key == "dst" {
                    extended.remove_outdated_comment(layout(old));
                }
            } else if key == "backup" || key == "dst" && layout(&new) == "teleport" {
                return Err(refused(&format!(
                    "it has a `{key}` already; to replace that, edit the file"
                )));
            }
        }
    }
    if extended.added.is_empty() {
        return Err(refused("it has all of this already"));
    }

    let has_journal = pipelines
        .iter()
        .chain([&top])
        .any(|one| !one["journal"].is_null());
    for key in ["journal", "standby"] {
        if top[key].is_null() && !wanted[key].is_null() && !(key == "journal" && has_journal) {
            extended.set(file, &[key], &wanted[key])?;
            extended.added.push(format!("`{key}`"));
        }
    }
    Ok(extended)
}

impl ExtendedConfig {
    /// Removes the comment in which `init` has said that a store of this `layout` has no replica.
    fn remove_outdated_comment(&mut self, layout: &str) {
        let part = match layout {
            "teleport" => ClusterDataKind::State,
            "recordings" => ClusterDataKind::Recordings,
            _ => ClusterDataKind::Audit,
        };
        let Some(start) = self.text.find(&format!("#\n# only in the backup: {part}")) else {
            return;
        };
        let lines = self.text[start..].split_inclusive('\n').skip(1);
        let length: usize = lines
            .take_while(|line| line.starts_with("# "))
            .map(str::len)
            .sum();
        self.text
            .replace_range(start..start + "#\n".len() + length, "");
    }

    fn set(&mut self, file: &str, path: &[&str], value: &Value) -> Result<()> {
        self.text = yaml_editing::set(file, &self.text, path, value)?;
        Ok(())
    }
}

fn layout(pipeline: &Value) -> &str {
    pipeline["src"]["layout"].as_str().unwrap_or("teleport")
}

/// Returns the place of the pipeline that reads the same store as `new`.
fn counterpart(pipelines: &[Value], new: &Value) -> Option<usize> {
    let backend = |pipeline: &Value| {
        let name = pipeline["src"]["type"].as_str().unwrap_or_default();
        name.trim_end_matches("ql").replace("dir", "sqlite")
    };
    if new["src"].is_null() && pipelines.len() == 1 {
        return Some(0);
    }
    let is_alike = |index: &usize| {
        let old = &pipelines[*index];
        layout(old) == layout(new) && (new["src"].is_null() || backend(old) == backend(new))
    };
    match Vec::from_iter((0..pipelines.len()).filter(is_alike))[..] {
        [only] if layout(new) == "teleport" || !new["name"].as_str()?.contains('-') => Some(only),
        ref several => several
            .iter()
            .copied()
            .find(|index| pipelines[*index]["name"] == new["name"]),
    }
}
