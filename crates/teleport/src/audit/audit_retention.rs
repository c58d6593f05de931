//! Says how long a replica protects its audit events. Pure: the caller passes the time.

use std::sync::Arc;

use driftless_core::append_only_policy::{AppendOnlyPolicy, EventExpiryStatus};
use driftless_core::convert::AuditEventCodec;
use driftless_core::model::{AuditEvent, EventRetention, RowChange, SourceTable, UnixMicros};

use super::event_conversion::{is_early_delete, split};

/// LIMIT: how far the source's clock may be ahead of ours, in microseconds, before its expiry raises an alarm.
const CLOCK_SKEW: UnixMicros = 60_000_000;
/// LIMIT: how long a comparison may take, in microseconds. Events that expire meanwhile are not missed.
const LONGEST_COMPARISON: UnixMicros = 86_400_000_000;

/// One side of an audit pipeline.
pub struct AuditLogEndpoint {
    /// Reads the side's rows.
    pub events: Arc<dyn AuditEventCodec>,
    /// How long it keeps an event that has no expiry of its own.
    pub retention: EventRetention,
}

/// The audit log of a pipeline.
pub struct AuditRetention {
    /// The side that events come from.
    pub source: AuditLogEndpoint,
    /// The replica.
    pub sink: AuditLogEndpoint,
    /// Whether the sides have different backends, so that keys are [pairs](super::event_conversion).
    pub is_converted: bool,
    /// Whether the replica's backend can lose an event at all. Log files only grow.
    pub can_overwrite: bool,
}

impl AuditRetention {
    fn age_of(&self, event: &AuditEvent, now: UnixMicros) -> EventExpiryStatus {
        let expiry = |side: &AuditLogEndpoint| {
            event
                .expires
                .unwrap_or_else(|| end(event.created, side.retention))
        };

        if expiry(&self.sink) <= now {
            EventExpiryStatus::Expired
        } else if expiry(&self.source) <= now.saturating_add(CLOCK_SKEW) {
            EventExpiryStatus::ExpiredAtSource
        } else {
            EventExpiryStatus::Current
        }
    }
}

impl AppendOnlyPolicy for AuditRetention {
    fn covers(&self, table: &SourceTable) -> bool {
        table.name == self.source.events.table().name
    }

    fn age(&self, row: RowChange<'_>, now: UnixMicros) -> EventExpiryStatus {
        let key = self.sink_key(row.key);
        match self.sink.events.decode(RowChange { key, ..row }) {
            Some(event) => self.age_of(&event, now),
            // Nothing proves that an unreadable event has expired.
            None => EventExpiryStatus::Current,
        }
    }

    fn is_owed(&self, row: RowChange<'_>, now: UnixMicros) -> bool {
        self.sink.events.decode(row).is_some_and(|event| {
            event.created <= now
                && self.age_of(&event, now + LONGEST_COMPARISON) == EventExpiryStatus::Current
        })
    }

    fn sink_key<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        if self.is_converted { split(key).0 } else { key }
    }

    fn is_early_delete(&self, change: RowChange<'_>) -> bool {
        self.is_converted && is_early_delete(change)
    }

    fn has_same_keys(&self) -> bool {
        !self.is_converted
    }

    fn can_overwrite(&self) -> bool {
        self.can_overwrite
    }
}

fn end(created: UnixMicros, retention: EventRetention) -> UnixMicros {
    let period = retention
        .period()
        .and_then(|period| UnixMicros::try_from(period.as_micros()).ok());
    period.map_or(UnixMicros::MAX, |period| created.saturating_add(period))
}
