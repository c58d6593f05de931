//! Saves items to the file `replaced.jsonl` when the first copy overwrites or removes them in a cluster's old store.
//!
//! After a failover, auth servers may have kept writing to the old store for a while. driftless cannot merge these
//! writes into the new cluster. But an operator can look them up in the file, and re-enter the important ones.
//!
//! The file is not encrypted. So if an item may hold credentials, the file has its key but not its value.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_core::convert::Codec;
use driftless_core::error::{Error, Result};
use driftless_core::model::Batch;
use driftless_engine::pipeline::Keep;
use driftless_teleport::filter::classes::{self, Class};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use crate::state_dir::{StateDir, unusable};

/// The name of the file, in the pipeline's directory for local state.
pub(crate) const FILE: &str = "replaced.jsonl";
/// The file beside it that has the removed resources, in the form that `tctl create` takes.
const RESOURCES: &str = "only-old.yaml";

/// Appends replaced items to a file that only its user may read.
pub(crate) struct Replaced {
    local: StateDir,
    bodies: [Arc<dyn Codec>; 2],
    file: Mutex<Option<File>>,
}

impl Replaced {
    /// Returns a writer that creates its file when the first item arrives. `bodies` decode the items of source and
    /// destination.
    pub(crate) fn new(local: &StateDir, bodies: [Arc<dyn Codec>; 2]) -> Self {
        Self {
            local: local.clone(),
            bodies,
            file: Mutex::default(),
        }
    }
}

impl Keep for Replaced {
    fn keep(&self, rows: &Batch, indices: &[usize], source: Option<&Batch>) -> Result<()> {
        // After the first complete copy, the destination has only items of the source, so there is nothing to save.
        if indices.is_empty() || self.local.complete().is_some() {
            return Ok(());
        }
        let mut text = String::new();
        for row in indices.iter().map(|&index| rows.row(index)) {
            let (value, newer) = (
                self.bodies[1].value(row)?,
                source.and_then(|rows| rows.rows().find(|one| one.key == row.key)),
            );
            // Another backend may have changed only the revision.
            if let Some(newer) = newer
                && self.bodies[0].value(newer)? == value
            {
                continue;
            }
            let mut line = line(row.key, &value.unwrap_or_default());
            (line["removed"], line["at"]) = (source.is_none().into(), json!(Timestamp::now()));
            text += &format!("{line}\n");
        }
        if text.is_empty() {
            return Ok(());
        }
        let mut file = self.file.lock();
        let path = self.local.file(FILE);
        let failed = |error: std::io::Error| {
            Error::transient(format!("cannot save replaced items in {}", path.display()))
                .because(error)
        };
        if file.is_none() {
            tracing::warn!(
                file = %path.display(),
                "saving items of the destination before the replica replaces or removes them"
            );
            let mut opened = self.local.open(FILE)?;
            std::io::Seek::seek(&mut opened, std::io::SeekFrom::End(0)).map_err(failed)?;
            *file = Some(opened);
        }
        let Some(file) = file.as_mut() else {
            return Ok(());
        };
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_data())
            .map_err(failed)
    }
}

/// Returns an item as JSON.
fn line(key: &[u8], value: &[u8]) -> Value {
    let shown = String::from_utf8_lossy(key);
    match std::str::from_utf8(value) {
        _ if may_hold_credentials(key) => json!({ "key": shown }),
        Ok(value) => json!({ "key": shown, "value": value }),
        Err(_) => json!({ "key": shown, "base64": BASE64_STANDARD.encode(value) }),
    }
}

/// Whether the item with this key may hold credentials. True if the item's class is unknown.
fn may_hold_credentials(key: &[u8]) -> bool {
    let Some(class) = classes::of(key).map(|known| known.class) else {
        return true;
    };
    let is_plain = matches!(
        class,
        Class::Locks | Class::Requests | Class::Updates | Class::Presence | Class::Migrations
    );
    // Classes for test clusters hold no credentials either.
    !is_plain && !class.is_for_tests()
}

/// What an old backend had when it became the replica again. Heartbeats and logins are left out.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LostItems {
    /// The resources that the live backend lacks, as `kind/name`, locks first. They were lost, or deleted since.
    pub only_old: Vec<String>,
    /// The file that has them for `tctl create`.
    pub file: Option<PathBuf>,
    /// The resources themselves, in the same order.
    pub resources: Vec<Value>,
    /// The resources that both had, with other contents.
    pub differed: Vec<String>,
    /// How many other items of each class were removed or replaced. Their values may be credentials, and are not saved.
    pub unsaved: BTreeMap<&'static str, u64>,
}

/// Reads the items that the pipelines in `folders` have replaced `since` a promotion, and writes [`LostItems::file`].
///
/// # Errors
/// If that file cannot be written.
pub(crate) fn lost(folders: &[StateDir], since: Option<Timestamp>) -> Result<LostItems> {
    let (mut lost, mut items) = (LostItems::default(), BTreeMap::new());
    let files = folders
        .iter()
        .filter(|local| local.file(FILE).exists())
        .map(|local| local.open(FILE));
    for line in files
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
    {
        // A crash may have cut a line, and its item is then saved again.
        let Ok(item) = serde_json::from_str::<Value>(&line) else {
            continue;
        };
        let key = item["key"].as_str().unwrap_or_default().to_owned();
        let class = classes::of(key.as_bytes()).map(|known| known.class);
        let is_passing = matches!(
            class,
            Some(
                Class::Presence
                    | Class::Logins
                    | Class::Sessions
                    | Class::Migrations
                    | Class::Cluster
                    | Class::Namespaces
            )
        );
        if !is_passing && item["at"].as_str().and_then(|at| at.parse().ok()) >= since {
            // By key, roles come before the users who need them.
            items.insert((class != Some(Class::Locks), key), (class, item));
        }
    }
    let mut text =
        "# Only the old backend had these. Remove what was deleted on purpose, and give the rest to `tctl create`.\n"
            .to_owned();
    for (class, item) in items.into_values() {
        let resource: Value =
            serde_json::from_str(item["value"].as_str().unwrap_or_default()).unwrap_or_default();
        let name = resource["kind"]
            .as_str()
            .zip(resource["metadata"]["name"].as_str())
            .map(|(kind, name)| format!("{kind}/{name}").escape_debug().to_string());
        match name {
            None => {
                *lost
                    .unsaved
                    .entry(class.map_or("other", Class::name))
                    .or_default() += 1
            }
            Some(name) if item["removed"] != true || class == Some(Class::Requests) => {
                lost.differed.push(name)
            }
            Some(name) => {
                text += &format!(
                    "{}# {name}\n{resource:#}\n",
                    if lost.only_old.is_empty() {
                        ""
                    } else {
                        "---\n"
                    }
                );
                lost.resources.push(resource);
                lost.only_old.push(name);
            }
        }
    }
    if let Some(local) = folders.first().filter(|_| !lost.only_old.is_empty()) {
        let (mut file, path) = (local.open(RESOURCES)?, local.file(RESOURCES));
        file.set_len(0)
            .and_then(|()| file.write_all(text.as_bytes()))
            .map_err(|error| unusable("write", &path, error))?;
        lost.file = Some(path);
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_saved() {
        assert_eq!(
            line(b"/roles/a", b"{}"),
            json!({"key": "/roles/a", "value": "{}"})
        );
        assert_eq!(line(b"/locks/a", b"\xff")["base64"], "/w==");
        for key in [
            "/authorities/host/a",
            "/web/users/a/pwd",
            "/web/users/a/mfa/b",
            "/unknown/a",
        ] {
            assert_eq!(line(key.as_bytes(), b"planted"), json!({ "key": key }));
        }
    }
}
