//! Saves items to the file `replaced.jsonl` when the first copy overwrites or removes them in a cluster's old store,
//! and when a rewind or a repair does so in a replica on which an auth server has run.
//!
//! After a failover, auth servers may have kept writing to the old store for a while. driftless cannot merge these
//! writes into the new cluster. But an operator can look them up in the file, and re-enter the important ones.
//!
//! The file is not encrypted. So if an item may hold credentials, the file has its key but not its value.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_core::convert::ItemCodec;
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, ChangeBatch, ChangeOp, RowChange, UnixMicros};
use driftless_engine::engine_status::EngineStatusHandle;
use driftless_engine::pipeline::ReplacedRowLog;
use driftless_teleport::filter::item_classes::{self, ItemClass};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::pipeline::replaced_keys::SavedCopyKey;
use crate::state_dir::{StateDir, unusable};

/// The name of the file, in the pipeline's directory for local state.
pub(crate) const FILE: &str = "replaced.jsonl";
/// The stem of the files beside it that have the resources that a failback has removed, for `tctl create`.
const OF_FAILBACK: &str = "only-old";
/// The same for a rewind, which a failback follows.
const OF_REWIND: &str = "only-replica";

/// Whether the entry `name` of a pipeline's directory has replaced items, or says how to read them.
pub(crate) fn is_saved_entry(name: &str) -> bool {
    name.starts_with("replaced") || name.starts_with("only-")
}

/// When a destination may have items that its source never had.
pub(crate) struct ItemSaveTrigger {
    /// Whether its first copy begins with an older state.
    pub is_seeded: bool,
    /// Says whether others have written to it since.
    pub status: EngineStatusHandle,
}

/// Appends replaced items to a file that only its user may read.
pub(crate) struct ReplacedItemsFile {
    local: StateDir,
    bodies: [Arc<dyn ItemCodec>; 2],
    occasion: ItemSaveTrigger,
    file: Mutex<Option<File>>,
}

impl ReplacedItemsFile {
    /// Returns a writer that creates its file when the first item arrives. `bodies` decode the items of source and
    /// destination.
    pub(crate) fn new(
        local: &StateDir,
        bodies: [Arc<dyn ItemCodec>; 2],
        occasion: ItemSaveTrigger,
    ) -> Self {
        Self {
            local: local.clone(),
            bodies,
            occasion,
            file: Mutex::default(),
        }
    }

    /// Any other resync replaces only older items of the source.
    fn is_needed(&self) -> bool {
        let ItemSaveTrigger { is_seeded, status } = &self.occasion;
        (*is_seeded && self.local.complete().is_none())
            || status.read(|status| status.difference.is_some())
    }
}

impl ReplacedRowLog for ReplacedItemsFile {
    fn keep(
        &self,
        rows: &ChangeBatch,
        indices: &[usize],
        source: Option<&ChangeBatch>,
    ) -> Result<()> {
        if indices.is_empty() || !self.is_needed() {
            return Ok(());
        }
        let mut text = String::new();
        for row in indices.iter().map(|&index| rows.row(index)) {
            let value = self.bodies[1].value(row)?;
            let newer = source.and_then(|rows| rows.rows().find(|one| one.key == row.key));
            // Another backend may have changed only the revision.
            if let Some(newer) = newer
                && self.bodies[0].value(newer)? == value
            {
                continue;
            }
            let line = dated_line(row.key, &value.unwrap_or_default(), source.is_none());
            text += &format!("{line}\n");
        }
        if text.is_empty() {
            return Ok(());
        }
        let mut file = self.file.lock();
        if file.is_none() {
            tracing::warn!(
                file = %self.local.file(FILE).display(),
                "saving items of the destination before the replica replaces or removes them"
            );
            *file = Some(self.local.open(FILE)?);
        }
        file.iter_mut()
            .try_for_each(|file| append(&self.local, file, &text))
    }
}

/// Adds lines to [`FILE`], durably.
fn append(local: &StateDir, file: &mut File, text: &str) -> Result<()> {
    let failed = |error: std::io::Error| {
        let path = local.file(FILE);
        Error::transient(format!("cannot save replaced items in {}", path.display())).because(error)
    };

    file.seek(SeekFrom::End(0))
        .and_then(|_| file.write_all(text.as_bytes()))
        .and_then(|()| file.sync_data())
        .map_err(failed)
}

/// Finds the items of a replica that a rewind would destroy for good, because no history has them. An auth server has
/// written them there, or the history does not reach the replica's state.
///
/// Pass the earlier state, then the replica, and then the later changes.
#[derive(Default)]
pub(crate) struct ReplicaOnlyItemFinder {
    /// The hash of each earlier value, by that of its key.
    earlier: HashMap<u64, u64>,
    /// The replica's values, by their keys.
    found: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl ReplicaOnlyItemFinder {
    pub(crate) fn note_earlier(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec) {
        if !is_passing(row.key)
            && let Ok(Some(value)) = codec.value(row)
        {
            self.earlier.insert(hash(row.key), hash(&value));
        }
    }

    pub(crate) fn note_site(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec, now: UnixMicros) {
        if !is_passing(row.key)
            && let Ok(Some(value)) = codec.value(row)
            && self.earlier.get(&hash(row.key)) != Some(&hash(&value))
            && !matches!(codec.expired(row, now), Ok(true))
        {
            self.found.insert(row.key.to_vec(), value.into_owned());
        }
    }

    pub(crate) fn note_later(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec) {
        if row.op == ChangeOp::Put
            && let Some(found) = self.found.get(row.key)
            && matches!(codec.value(row), Ok(Some(value)) if *value == **found)
        {
            self.found.remove(row.key);
        }
    }

    /// Leaves out what the rewind keeps.
    pub(crate) fn spare(&mut self, kept: &BTreeMap<Vec<u8>, BackendItem>) {
        self.found
            .retain(|key, value| kept.get(key).is_none_or(|item| item.value != *value));
    }

    fn lines(&self) -> impl Iterator<Item = Value> {
        self.found.iter().map(|(key, value)| {
            let is_removed = !self.earlier.contains_key(&hash(key));
            dated_line(key, value, is_removed)
        })
    }

    /// Names them, if there are any.
    pub(crate) fn summary(&self) -> Option<OverwrittenItems> {
        Some(OverwrittenItems::of_lines(self.lines())).filter(|lost| !lost.is_empty())
    }

    /// Saves them before a rewind to the time `at`, with the URI and key of their `backup`. Returns all that was saved
    /// for that rewind, also by an interrupted command.
    ///
    /// # Errors
    /// If the files cannot be written.
    pub(crate) fn save(
        &self,
        local: &StateDir,
        at: Timestamp,
        backup: Option<(&str, &SavedCopyKey)>,
    ) -> Result<Option<OverwrittenItems>> {
        let mut text = String::new();
        for mut line in self.lines() {
            line["rewound_to"] = json!(at);
            line["backup"] = json!(backup.map(|(uri, _)| uri));
            line["backup_key"] = json!(backup.map(|(_, key)| key));
            text += &format!("{line}\n");
        }
        if !text.is_empty() {
            append(local, &mut local.open(FILE)?, &text)?;
        }

        let lines = saved_lines(local)?.filter(|line| line["rewound_to"] == json!(at));
        let mut lost = OverwrittenItems::of_lines(lines);
        lost.write_resources(local, OF_REWIND)?;
        Ok(Some(lost).filter(|lost| !lost.is_empty()))
    }
}

pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Returns the line of an item that is replaced or removed now.
fn dated_line(key: &[u8], value: &[u8], is_removed: bool) -> Value {
    let mut line = line(key, value);
    line["removed"] = is_removed.into();
    line["at"] = json!(Timestamp::now());
    line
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
pub(crate) fn may_hold_credentials(key: &[u8]) -> bool {
    let Some(class) = item_classes::of(key).map(|known| known.class) else {
        return true;
    };
    let is_plain = matches!(
        class,
        ItemClass::Locks
            | ItemClass::Requests
            | ItemClass::Updates
            | ItemClass::Presence
            | ItemClass::Migrations
    );
    // Classes for test clusters hold no credentials either.
    !is_plain && !class.is_for_tests()
}

/// Whether nobody misses the item with this key: a heartbeat, a login, or what an auth server writes when it starts.
pub(crate) fn is_passing(key: &[u8]) -> bool {
    matches!(
        item_classes::of(key).map(|known| known.class),
        Some(
            ItemClass::Presence
                | ItemClass::Logins
                | ItemClass::Sessions
                | ItemClass::Migrations
                | ItemClass::Cluster
                | ItemClass::Namespaces
        )
    )
}

/// What a backend had before a failback or a rewind overwrote it. Heartbeats and logins are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OverwrittenItems {
    /// The resources that the live backend lacks, as `kind/name`, locks first. They were lost, or deleted while no
    /// history was kept.
    pub only_old: Vec<String>,
    /// The resources that the live backend's history shows as deleted since the promotion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_since: Vec<String>,
    /// The file that has them for `tctl create`.
    pub file: Option<PathBuf>,
    /// The resources themselves, in the same order.
    pub resources: Vec<Value>,
    /// The resources that both had, with other contents.
    pub differed: Vec<String>,
    /// How many other items of each class were removed or replaced. Their values may be credentials, and are not saved.
    pub unsaved: BTreeMap<String, u64>,
    /// The URI of an encrypted backup that has those too. A rewind makes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// What reads that backup, unless that is the identity of the cluster's own backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_key: Option<SavedCopyKey>,
}

/// Reads the items that the pipelines in `folders` have replaced `since` a promotion, and writes
/// [`OverwrittenItems::file`]. That leaves out the items whose keys the live backend has `deleted`.
///
/// # Errors
/// If that file cannot be written.
pub(crate) fn lost(
    folders: &[StateDir],
    since: Option<Timestamp>,
    deleted: &BTreeSet<Vec<u8>>,
) -> Result<OverwrittenItems> {
    let mut lines = Vec::new();
    for local in folders {
        let is_wanted = |line: &Value| line["at"].as_str().and_then(|at| at.parse().ok()) >= since;
        lines.extend(saved_lines(local)?.filter(is_wanted));
    }

    let is_deleted = |line: &Value| {
        line["removed"] == true
            && line["key"]
                .as_str()
                .is_some_and(|key| deleted.contains(key.as_bytes()))
    };
    let (deleted, others): (Vec<_>, Vec<_>) = lines.into_iter().partition(is_deleted);
    let mut lost = OverwrittenItems {
        deleted_since: OverwrittenItems::of_lines(deleted).only_old,
        ..OverwrittenItems::of_lines(others)
    };
    if let Some(local) = folders.first() {
        lost.write_resources(local, OF_FAILBACK)?;
    }
    Ok(lost)
}

/// Reads [`FILE`], if it exists. A crash may have cut a line, and its item is then saved again.
fn saved_lines(local: &StateDir) -> Result<impl Iterator<Item = Value>> {
    let file = local
        .file(FILE)
        .exists()
        .then(|| local.open(FILE))
        .transpose()?;
    let lines = file
        .into_iter()
        .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    Ok(lines.filter_map(|line| serde_json::from_str(&line).ok()))
}

impl OverwrittenItems {
    fn of_lines(lines: impl IntoIterator<Item = Value>) -> Self {
        let mut lost = Self::default();
        let mut items = BTreeMap::new();
        for item in lines {
            // A later one is of a replica that was set back in part.
            if lost.backup.is_none() {
                lost.backup = item["backup"].as_str().map(str::to_owned);
                lost.backup_key = SavedCopyKey::deserialize(&item["backup_key"])
                    .ok()
                    .filter(|key| *key != SavedCopyKey::BackupIdentity);
            }

            let key = item["key"].as_str().unwrap_or_default().to_owned();
            let class = item_classes::of(key.as_bytes()).map(|known| known.class);
            if !is_passing(key.as_bytes()) {
                // By key, roles come before the users who need them.
                items.insert((class != Some(ItemClass::Locks), key), (class, item));
            }
        }

        for (class, item) in items.into_values() {
            let resource: Value = serde_json::from_str(item["value"].as_str().unwrap_or_default())
                .unwrap_or_default();
            let name = resource["kind"]
                .as_str()
                .zip(resource["metadata"]["name"].as_str())
                .map(|(kind, name)| format!("{kind}/{name}").escape_debug().to_string());

            match name {
                None => {
                    let class = class.map_or("other", ItemClass::name);
                    *lost.unsaved.entry(class.to_owned()).or_default() += 1;
                }
                Some(name) if item["removed"] != true || class == Some(ItemClass::Requests) => {
                    lost.differed.push(name)
                }
                Some(name) => {
                    lost.resources.push(resource);
                    lost.only_old.push(name);
                }
            }
        }
        lost
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Writes the removed resources, if there are any, to `STEM.yaml`. If that has others, to `STEM-2.yaml`, and so on.
    fn write_resources(&mut self, local: &StateDir, stem: &str) -> Result<()> {
        if self.only_old.is_empty() {
            return Ok(());
        }

        let document = |(name, resource)| format!("# {name}\n{resource:#}\n");
        let documents = Vec::from_iter(self.only_old.iter().zip(&self.resources).map(document));
        let text = format!(
            "# Only the overwritten backend had these. Remove what was deleted on purpose, and give the rest to `tctl create`.\n{}",
            documents.join("---\n")
        );

        let mut name = format!("{stem}.yaml");
        let mut number = 1;
        // A repeated command finds its own file, unless the operator has edited that.
        while local.file(&name).exists() && local.read(&name).as_ref() != Some(&text) {
            number += 1;
            name = format!("{stem}-{number}.yaml");
        }

        let path = local.file(&name);
        local
            .open(&name)?
            .write_all(text.as_bytes())
            .map_err(|error| unusable("write", &path, error))?;
        self.file = Some(path);
        Ok(())
    }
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
