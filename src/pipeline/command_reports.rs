//! Results of `clone`, `verify`, `check`, `forget --slot-only`, `replay` and `restore`. Field names are stable: scripts
//! read them.

use driftless_core::model::FindingSeverity;
use jiff::Timestamp;
use serde::Serialize;

/// The last line of `clone --json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct CloneReport {
    /// Pipeline name.
    pub name: String,
    /// Number of the source's items that the copy has now.
    pub items: u64,
    /// How many of `items` were written. The destination already had the others.
    pub written: u64,
    /// Items removed because the source does not have them.
    pub removed: u64,
    /// Bytes of the keys and bodies of `items`.
    pub bytes: u64,
    /// Duration of the copy in seconds.
    pub seconds: f64,
    /// Items left out because they had expired.
    pub skipped_expired: u64,
    /// Items that the configured filter left out, or whose key begins with `.locks/`.
    pub skipped_excluded: u64,
    /// Items left out because the destination cannot hold them.
    pub skipped_unstorable: u64,
}

/// Result of `verify`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct VerifyReport {
    /// Pipeline name.
    pub name: String,
    /// Whether no difference is left, and every table that the configuration asks for was compared.
    pub equal: bool,
    /// Whether a process was running the pipeline. If not, both sides were compared as they were.
    pub live: bool,
    /// Rows of the source that were compared.
    pub compared: u64,
    /// Rows that only the source has.
    pub missing: u64,
    /// Rows that only the destination has.
    pub extra: u64,
    /// Rows that differ.
    pub different: u64,
    /// Audit events that the replica keeps although the source lacks them. They are no difference.
    pub kept_removed: u64,
    /// Audit events that the replica keeps although the source has another version. They are no difference.
    pub kept_changed: u64,
    /// Rows that could not be compared because they kept changing.
    pub unsettled: u64,
    /// Rows that the repair wrote or removed.
    pub repaired: u64,
    /// Items of the source that the copy leaves out because the destination cannot hold them.
    pub left_out: u64,
    /// One sentence for each kind of data that `verify` did not compare row by row.
    pub unseen: Vec<String>,
    /// Some of the differences: `missing`, `extra` or `different`, and the key without its secret parts.
    #[serde(skip)]
    pub samples: Vec<(&'static str, String)>,
    /// The position of the source up to which both sides were compared.
    pub head: String,
    /// Duration of the comparison in seconds.
    pub seconds: f64,
}

/// A finding of `check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    /// Pipeline name.
    pub name: String,
    /// The side that the finding is about: `src`, `dst`, `journal` or `standby`. Empty if it is about both sides.
    pub side: String,
    /// How bad the finding is.
    pub severity: FindingSeverity,
    /// What was found, in one sentence.
    pub what: String,
    /// How to fix it: a statement to run or a key to change; empty if there is no advice.
    #[serde(rename = "fix")]
    pub advice: String,
}

/// What `--print-iam` prints for one role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct IamPolicyReport {
    /// Who needs the policy: `driftless`, the `auth_servers` that use the replica after `promote`, whoever runs
    /// `restore`, or a `backup_bucket` in another account.
    pub role: &'static str,
    /// The policy document.
    pub policy: serde_json::Value,
}

/// Result of `forget --slot-only`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct DroppedSlotReport {
    /// Pipeline name.
    pub name: String,
    /// What was done, in one sentence.
    pub what: String,
    /// The SQL statement that an administrator must run, because the setting `manage` does not let driftless run it.
    /// Empty if there is none.
    #[serde(rename = "fix")]
    pub advice: String,
    /// Whether the slot still exists. If so, the server still retains WAL for it.
    pub stays: bool,
}

/// Result of `replay`. With `--dry-run`, what the replay would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ReplayReport {
    /// The pipeline whose source was replayed.
    pub name: String,
    /// Position at which the replay starts, per partition.
    pub from: String,
    /// Position at which the replay ends, per partition.
    pub until: String,
    /// Number of changes of the source between the two positions.
    pub changes: u64,
    /// Commit time of the first change; null if unknown.
    pub first: Option<Timestamp>,
    /// Commit time of the last change; null if unknown.
    pub last: Option<Timestamp>,
}

/// The changes that a replay would write to one table or class of items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct PlannedChanges {
    /// The name of the table, or of the class of Teleport items. For keys without a class, the first part of the key.
    pub what: String,
    /// Number of writes of whole rows.
    pub puts: u64,
    /// Number of writes of parts of rows.
    pub patches: u64,
    /// Number of removals.
    pub deletes: u64,
    /// Number of times that a whole table is emptied.
    pub clears: u64,
}

/// The last line of `restore --json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoreReport {
    /// The pipeline whose source was restored.
    pub name: String,
    /// The time or position that the user asked for.
    pub at: String,
    /// Number of the snapshot that the restore began with.
    pub snapshot: u64,
    /// When the journal completed that snapshot; null if unknown.
    pub snapshot_ended: Option<Timestamp>,
    /// Number of items in the snapshot.
    pub items: u64,
    /// Number of changes of the source after the snapshot.
    pub changes: u64,
    /// Commit time of the last change; null if unknown, or if there was none.
    pub last: Option<Timestamp>,
    /// For each partition of the source, the position up to which changes were restored.
    pub place: String,
    /// Whether the journal has changes after `at`. If false, the journal may have stopped recording before `at`. The
    /// restored state may then lack the last changes before `at`.
    pub later: bool,
    /// The tables that are missing, because the source did not stream them.
    pub left_out: Vec<String>,
    /// The tables that are missing, because the source has dropped them since the snapshot before.
    pub dropped: Vec<String>,
    /// The tables that a migration changed or dropped before the next snapshot. They may not be as they were at `at`.
    pub altered: Vec<String>,
}

/// LIMIT: how many names a field shows. After a wipe, every user may be among them.
pub(crate) const LISTED_NAMES: usize = 20;

/// Returns the first of `names`, and how many more there are.
pub(crate) fn some_of(names: &[String]) -> String {
    match names.split_at_checked(LISTED_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
