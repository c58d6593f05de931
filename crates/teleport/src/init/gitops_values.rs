//! Takes the values of the chart out of a Flux `HelmRelease` or an Argo CD `Application`.
//!
//! The standby gets plain values too. A copy of the manifest would name production's release, and applying it would
//! point production at the replica.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::{yaml_editing, yaml_tree};
use serde_json::Value;

use crate::init::helm_values;
use crate::init::ordered_yaml_map::OrderedYamlMap;

/// The keys with which a release takes values from elsewhere: Flux's first, then Argo CD's.
const OTHER_SOURCES: [&str; 5] = [
    "/valuesFrom",
    "/chart/spec/valuesFiles",
    "/valueFiles",
    "/parameters",
    "/fileParameters",
];

/// Returns the values as YAML, or `None` if no document of `text` is such a manifest.
///
/// # Errors
/// Config, unless exactly one release has values of `teleport-cluster`, and all of them.
pub(super) fn values(file: &str, text: &str) -> Result<Option<String>> {
    let documents = text
        .split("\n---")
        .filter_map(|document| yaml_tree::parse(file, document).ok());
    let releases: Vec<_> = documents
        .flat_map(|document| releases(&document.value.json()))
        .collect();
    if releases.is_empty() {
        return Ok(None);
    }

    let mut of_teleport = Vec::new();
    for release in &releases {
        // Argo CD prefers `valuesObject`, and has `values` as a text.
        let text = match release.get("valuesObject").unwrap_or(&release["values"]) {
            Value::String(text) if !text.trim().is_empty() => text.clone(),
            Value::Object(values) if !values.is_empty() => yaml_editing::document(values),
            _ => continue,
        };
        let top = OrderedYamlMap::of(&yaml_tree::parse(file, &text)?.value).unwrap_or_default();
        if helm_values::values(&top).is_some() {
            of_teleport.push((release, text));
        }
    }

    let wrong = match &of_teleport[..] {
        [] => "no release in it has the values of the chart teleport-cluster".to_owned(),
        [(release, text)] => {
            let is_used = |key: &&str| {
                release
                    .pointer(key)
                    .is_some_and(|list| list.get(0).is_some())
            };
            match OTHER_SOURCES.into_iter().find(is_used) {
                Some(key) => format!(
                    "its release takes more values from `{}`",
                    key[1..].replace('/', ".")
                ),
                None => return Ok(Some(text.clone())),
            }
        }
        _ => "several releases in it may be Teleport's".to_owned(),
    };
    Err(Error::config(format!(
        "cannot read {file}: {wrong}; pass a file with all values of one release, or pass the teleport.yaml in the \
         ConfigMap of its auth servers with `--teleport-config`"
    )))
}

/// Returns the part of `manifest` that has the values, for each of its Helm releases.
fn releases(manifest: &Value) -> Vec<Value> {
    let spec = &manifest["spec"];
    match (manifest["kind"].as_str(), spec["sources"].as_array()) {
        (Some("HelmRelease"), _) => vec![spec.clone()],
        (Some("Application"), Some(sources)) => sources
            .iter()
            .map(|source| source["helm"].clone())
            .collect(),
        (Some("Application"), None) => vec![spec["source"]["helm"].clone()],
        _ => Vec::new(),
    }
}
