//! Converts audit events between two backends, and compares them. Pure: the caller passes the time.
//!
//! The key of a converted row is a *pair* of keys. It consists of the length of the destination's key (u32,
//! big-endian), the destination's key, and the source's key. The row's body is in the destination's encoding. If the
//! event is skipped, the destination's key is empty, and the body is one byte that gives the reason. Pairs exist only
//! in memory: the journal stores the source's own rows.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::convert::{
    AuditEventCodec, RowConversionResult, RowConverter, UnstorableReason,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeEdit, ChangeOp, ChangeReplacementParts, ChangeSelection, RowChange,
    SourceTable, UnixMicros,
};

/// The reasons to skip an event. The converted row of a skipped event has one of these bytes as its body.
const EXPIRED: u8 = b'x';
const TOO_LARGE: u8 = b'l';
const MALFORMED: u8 = b'm';
const DELETED_EARLY: u8 = b'd';

/// LIMIT: how far an event's own time may be after its creation, in microseconds. It comes from an agent's clock.
const AGENT_CLOCK_SKEW: UnixMicros = 86_400_000_000;

/// Converts the events of one backend to another.
pub struct AuditEventConverter {
    /// Reads the source's rows.
    pub source: Arc<dyn AuditEventCodec>,
    /// Reads and writes the destination's rows.
    pub sink: Arc<dyn AuditEventCodec>,
    /// How long the destination keeps an event. Set only if the destination stores an expiry time with each event.
    pub retention: Option<Duration>,
    /// How long the source keeps an event; `None` for ever.
    pub source_retention: Option<Duration>,
}

/// Splits the key of a converted row into the destination's key and the source's key.
pub fn split(pair: &[u8]) -> (&[u8], &[u8]) {
    let keys = pair
        .split_first_chunk()
        .and_then(|(len, rest)| rest.split_at_checked(u32::from_be_bytes(*len) as usize));
    keys.expect("a converted row must have a pair of keys")
}

fn pair(sink: &[u8], source: &[u8]) -> Vec<u8> {
    let len = u32::try_from(sink.len()).expect("a key must be shorter than 4 GiB");
    [&len.to_be_bytes(), sink, source].concat()
}

/// Returns why the event in a converted row is skipped; `None` if it is not skipped.
fn skipped(row: RowChange<'_>) -> Option<u8> {
    row.body
        .first()
        .copied()
        .filter(|_| split(row.key).0.is_empty())
}

/// Whether a converted row stands for the delete of an event that the source had to keep.
pub(super) fn is_early_delete(row: RowChange<'_>) -> bool {
    row.op == ChangeOp::Delete && skipped(row) == Some(DELETED_EARLY)
}

impl AuditEventConverter {
    /// Converts a change of the source. Keeps puts, and what must raise the alarm. Leaves out the deletes of expired
    /// events, because each side has its own retention period.
    ///
    /// # Errors
    /// None in practice: a malformed event is left out, so that it cannot stop the stream.
    pub(crate) fn edit(
        &self,
        row: RowChange<'_>,
        now: UnixMicros,
        draft: &mut ChangeReplacementParts,
    ) -> Result<ChangeEdit> {
        if row.table.name != self.source.table().name {
            return Ok(ChangeEdit::LeaveOut);
        }

        let converted = match row.op {
            ChangeOp::Put => self.convert(row, now),
            ChangeOp::Clear => return Ok(ChangeEdit::Keep),
            ChangeOp::Delete if self.source.is_early_delete(row, self.kept_since(now)) => {
                Err(DELETED_EARLY)
            }
            ChangeOp::Delete | ChangeOp::Patch => return Ok(ChangeEdit::LeaveOut),
        };
        let (key, body) = converted.unwrap_or_else(|why| (Vec::new(), vec![why]));
        draft.key(&pair(&key, row.key));
        draft.body(|out| {
            out.extend_from_slice(&body);
            Ok(true)
        })?;
        Ok(ChangeEdit::Draft)
    }

    /// Returns the time after which no event of the source can have expired by `now`.
    fn kept_since(&self, now: UnixMicros) -> UnixMicros {
        self.source_retention
            .and_then(|period| UnixMicros::try_from(period.as_micros()).ok())
            .map_or(UnixMicros::MIN, |period| now - period + AGENT_CLOCK_SKEW)
    }

    /// Returns the key and the body of an event in the destination, or why the destination does not get it.
    fn convert(&self, row: RowChange<'_>, now: UnixMicros) -> Result<(Vec<u8>, Vec<u8>), u8> {
        let mut event = self.source.decode(row).ok_or(MALFORMED)?;
        let retention = self
            .retention
            .map(|period| UnixMicros::try_from(period.as_micros()).unwrap_or(UnixMicros::MAX));
        event.expires = event
            .expires
            .or(retention.map(|period| event.created.saturating_add(period)));
        if event.expires.is_some_and(|at| at <= now) {
            return Err(EXPIRED);
        }
        self.sink.encode(&event).map_err(|why| {
            if why == UnstorableReason::TooLarge {
                TOO_LARGE
            } else {
                MALFORMED
            }
        })
    }
}

/// The rows passed to these methods are already converted, by `AuditEventConverter::edit`.
impl RowConverter for AuditEventConverter {
    fn translate(
        &self,
        row: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(match (self.left_out(row)?, skipped(row)) {
            (Some(why), _) => RowConversionResult::LeaveOut(why),
            (None, Some(_)) => RowConversionResult::Delete,
            (None, None) => RowConversionResult::AsIs,
        })
    }

    /// `tables` is empty while the source does not answer.
    fn sink_tables<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> &'a [Arc<SourceTable>] {
        if tables.is_empty() {
            tables
        } else {
            std::slice::from_ref(self.sink.table())
        }
    }

    /// Keeps only the puts.
    fn rekey(&self, changes: &ChangeSelection) -> Option<ChangeSelection> {
        let mut batch = ChangeBatch::unpooled();
        let mut seen = HashSet::new();
        let table = batch.table(self.sink.table());
        for row in changes.iter().filter(|row| row.op == ChangeOp::Put) {
            // A sink takes each key once. Two rows of the source share a key only if they are copies of one event.
            let key = split(row.key).0;
            if seen.insert(key) {
                batch.push(ChangeOp::Put, row.fresh, table, key, row.body, row.at);
            }
        }
        let batch = Arc::new(batch);
        let mut puts = ChangeSelection::default();
        let held = puts.hold(&batch);
        for change in (0..).take(batch.len()) {
            puts.pick(held, change);
        }
        Some(puts)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(Error::bug(
            "cannot complete a partial row: only whole audit events are converted",
        ))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        if source.body == sink.body {
            return Ok(true);
        }
        let key = split(source.key).0;
        let wanted = self.sink.decode(RowChange {
            table: self.sink.table(),
            key,
            ..source
        });
        Ok(wanted
            .zip(self.sink.decode(RowChange { key, ..sink }))
            .is_some_and(|(wanted, found)| wanted.is_same(&found)))
    }

    fn expired(&self, row: RowChange<'_>, from_sink: bool, _: UnixMicros) -> Result<bool> {
        Ok(!from_sink && skipped(row).is_some())
    }

    fn left_out(&self, row: RowChange<'_>) -> Result<Option<UnstorableReason>> {
        Ok(match skipped(row) {
            Some(TOO_LARGE) => Some(UnstorableReason::TooLarge),
            Some(MALFORMED) => Some(UnstorableReason::Malformed),
            _ => None,
        })
    }

    /// Always true: every event expires when its retention period ends.
    fn expires(&self, _: RowChange<'_>, _: bool) -> Result<bool> {
        Ok(true)
    }
}
