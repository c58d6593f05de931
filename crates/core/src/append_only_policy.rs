//! The contract of an append-only log, such as a cluster's audit events: which rows a replica must keep, whatever its
//! source does to them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{RowChange, SourceTable, UnixMicros};

/// Says which rows of a sink no pipeline may change or remove.
pub trait AppendOnlyPolicy: Send + Sync {
    /// Whether this table of the source is the log.
    fn covers(&self, table: &SourceTable) -> bool;

    /// Returns the age of a `row` of the sink at the time `now`.
    fn age(&self, row: RowChange<'_>, now: UnixMicros) -> EventExpiryStatus;

    /// Whether the sink must keep its `row`, which belongs to this `table` of the source, as it is.
    fn protects(&self, table: &SourceTable, row: RowChange<'_>, now: UnixMicros) -> bool {
        self.covers(table) && self.age(row, now) != EventExpiryStatus::Expired
    }

    /// Whether the source must have the event in `row` throughout a comparison that begins at `now`. The row has the
    /// [sink's own key](AppendOnlyPolicy::sink_key).
    fn is_owed(&self, row: RowChange<'_>, now: UnixMicros) -> bool;

    /// Returns the key under which the sink stores the source's row with this `key`.
    fn sink_key<'k>(&self, key: &'k [u8]) -> &'k [u8];

    /// Whether `change` deletes an event before its time, as far as that shows without the sink's row.
    fn is_early_delete(&self, change: RowChange<'_>) -> bool;

    /// Whether an event has the same key on both sides, so that the source can be asked for the sink's events.
    fn has_same_keys(&self) -> bool;

    /// Whether a write can harm a row of the sink. If not, nothing is looked up before a write.
    fn can_overwrite(&self) -> bool;
}

/// How far an event is through its retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventExpiryStatus {
    /// Both sides must keep it.
    Current,
    /// The source may delete it, but the replica keeps it longer.
    ExpiredAtSource,
    /// The replica may let it go.
    Expired,
}

/// Records attempts to change or remove events, until an operator clears it. An attempt counts each time it is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TamperAlarm {
    /// Refused deletes of single events.
    pub deletes: u64,
    /// Refused changes of single events.
    pub updates: u64,
    /// Refused deletes of the whole log.
    pub truncates: u64,
    /// Events that a comparison has found in the replica alone: the most that any has found.
    pub missing: u64,
}

/// What the last comparison of both logs has found. It has raised the alarm once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLogComparison {
    /// The id of the source's timeline.
    pub timeline: u64,
    /// The events that the source lacks, or has changed.
    pub found: TamperAlarm,
}

impl std::ops::Add for TamperAlarm {
    type Output = Self;

    fn add(self, more: Self) -> Self {
        Self {
            deletes: self.deletes.saturating_add(more.deletes),
            updates: self.updates.saturating_add(more.updates),
            truncates: self.truncates.saturating_add(more.truncates),
            missing: self.missing.max(more.missing),
        }
    }
}

impl fmt::Display for TamperAlarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.deletes, "delete"),
            (self.updates, "update"),
            (self.truncates, "truncate"),
        ];
        let refused: Vec<_> = counts
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" }))
            .collect();

        f.write_str("the replica kept its audit events")?;
        if !refused.is_empty() {
            write!(f, " against {}", refused.join(" and "))?;
        }
        if self.missing > 0 {
            write!(f, ", and the source lacks {} of them", self.missing)?;
        }
        Ok(())
    }
}
