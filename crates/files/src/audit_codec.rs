//! Converts lines to events and back. Pure.
//!
//! A row's body is a line without its end, and its key is the event's id. The id of a line that Teleport wrote is a
//! hash of that line. An event from another backend keeps its id in a first field, which Teleport ignores. So each
//! backend recognizes its own events after a round trip.

use std::sync::Arc;

use driftless_core::convert::{
    AuditEventCodec, RowConversionResult, RowConverter, UnstorableReason,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{AuditEvent, RowChange, SourceTable, UnixMicros};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use uuid::Uuid;

/// Begins a line that has an [`AuditEventMetadata`].
const ORIGIN: &str = r#"{"driftless":"#;
/// The UUID namespace for the hashes of lines.
const LINES: Uuid = Uuid::from_u128(0x7be1_03c4_9a52_4f6d_8c17_d2e0_5b39_a4f8);
/// LIMIT: bytes of a line. Teleport's search skips the rest of a file after a longer one.
const LONGEST: usize = (64 << 10) - 1;

/// What another backend has stored beside an event's fields.
#[derive(Serialize, Deserialize)]
struct AuditEventMetadata {
    id: String,
    /// Set only if they do not follow from the fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    columns: Option<EventColumns>,
}

/// An event's time, type and session.
type EventColumns = (UnixMicros, String, Option<String>);

fn columns(fields: &Map<String, Value>) -> Option<EventColumns> {
    let time: Timestamp = fields.get("time")?.as_str()?.parse().ok()?;
    Some((
        time.as_microsecond(),
        fields.get("event")?.as_str()?.to_owned(),
        AuditEvent::sid(fields).map(str::to_owned),
    ))
}

/// Returns the origin of a line, and the text of its other fields.
fn origin(line: &[u8]) -> Option<(AuditEventMetadata, &[u8])> {
    let rest = line.strip_prefix(ORIGIN.as_bytes())?;
    let mut values = serde_json::Deserializer::from_slice(rest).into_iter();
    Some((
        values.next()?.ok()?,
        rest[values.byte_offset()..].strip_prefix(b",")?,
    ))
}

/// Returns the key of any line.
pub(crate) fn id(line: &[u8]) -> Uuid {
    origin(line)
        .and_then(|(origin, _)| origin.id.parse().ok())
        .unwrap_or_else(|| Uuid::new_v5(&LINES, line))
}

/// Returns the day in UTC, which names a file.
pub(crate) fn day(time: UnixMicros) -> Option<Date> {
    Some(
        Offset::UTC
            .to_datetime(Timestamp::from_microsecond(time).ok()?)
            .date(),
    )
    .filter(|day| day.year() >= 0)
}

/// Returns the event in a line, if it holds one.
pub(crate) fn event(line: &[u8]) -> Option<AuditEvent> {
    let (stored, text) = origin(line).map_or_else(
        || (None, line.to_vec()),
        |(origin, rest)| (origin.columns, [b"{", rest].concat()),
    );
    let fields = serde_json::from_slice(&text).ok()?;
    let (time, kind, session) = stored
        .or_else(|| columns(&fields))
        .filter(|(time, ..)| day(*time).is_some())?;
    let text = String::from_utf8(text).ok();
    Some(AuditEvent {
        time,
        id: id(line),
        kind,
        session,
        fields,
        text,
        created: time,
        expires: None,
    })
}

/// Whether two lines hold the same event, perhaps with its fields in another order.
pub(crate) fn is_same(one: &[u8], other: &[u8]) -> bool {
    one == other
        || event(one)
            .zip(event(other))
            .is_some_and(|(one, other)| one.is_same(&other))
}

#[derive(Default)]
pub(crate) struct LogLineAuditCodec(Arc<SourceTable>);

impl AuditEventCodec for LogLineAuditCodec {
    fn table(&self) -> &Arc<SourceTable> {
        &self.0
    }

    /// A log has no shape.
    fn refuse_other(&self, _: &SourceTable) -> Result<()> {
        Ok(())
    }

    fn has_kind(&self, row: RowChange<'_>, kinds: &[&str]) -> bool {
        str::from_utf8(row.body).is_ok_and(|line| kinds.iter().any(|kind| line.contains(kind)))
            && event(row.body).is_some_and(|event| kinds.contains(&&*event.kind))
    }

    fn decode(&self, row: RowChange<'_>) -> Option<AuditEvent> {
        event(row.body)
    }

    fn encode(&self, event: &AuditEvent) -> Result<(Vec<u8>, Vec<u8>), UnstorableReason> {
        // Teleport searches files by these fields alone.
        let implied = day(event.time)
            .and(columns(&event.fields))
            .ok_or(UnstorableReason::Malformed)?;
        let text = event
            .text
            .as_deref()
            .map(str::trim)
            .filter(|text| !text.contains('\n'));
        let mut line = text.map_or_else(
            || Value::from(event.fields.clone()).to_string(),
            str::to_owned,
        );
        let columns = Some((event.time, event.kind.clone(), event.session.clone()))
            .filter(|own| *own != implied);
        if columns.is_some() || Uuid::new_v5(&LINES, line.as_bytes()) != event.id {
            let origin = serde_json::json!(AuditEventMetadata {
                id: event.id.to_string(),
                columns
            });
            line.replace_range(..1, &format!("{ORIGIN}{origin},"));
        }
        if line.len() > LONGEST {
            Err(UnstorableReason::TooLarge)
        } else {
            Ok((event.id.into(), line.into()))
        }
    }
}

/// Copies lines between two folders unchanged.
impl RowConverter for LogLineAuditCodec {
    fn translate(
        &self,
        row: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(self
            .left_out(row)?
            .map_or(RowConversionResult::AsIs, RowConversionResult::LeaveOut))
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(Error::bug(
            "cannot complete a partial row: a log has only whole lines",
        ))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(is_same(source.body, sink.body))
    }

    fn expired(&self, row: RowChange<'_>, from_sink: bool, _: UnixMicros) -> Result<bool> {
        Ok(!from_sink && self.left_out(row)?.is_some())
    }

    fn left_out(&self, row: RowChange<'_>) -> Result<Option<UnstorableReason>> {
        if row.body.len() > LONGEST {
            return Ok(Some(UnstorableReason::TooLarge));
        }
        Ok(event(row.body)
            .is_none()
            .then_some(UnstorableReason::Malformed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = r#"{"time":"2026-04-01T12:00:00.5Z","event":"session.end","sid":"a"}"#;

    #[test]
    fn an_event_is_the_same_after_a_round_trip() {
        let own = event(LINE.as_bytes()).unwrap();
        assert_eq!(
            LogLineAuditCodec::default().encode(&own).unwrap().1,
            LINE.as_bytes()
        );
        for other in [
            AuditEvent {
                text: None,
                ..own.clone()
            },
            AuditEvent {
                text: Some(format!(" {}", LINE.replace(',', ",\n"))),
                ..own.clone()
            },
            AuditEvent {
                id: Uuid::max(),
                ..own.clone()
            },
            AuditEvent {
                time: 7,
                session: None,
                ..own
            },
        ] {
            let (key, line) = LogLineAuditCodec::default().encode(&other).unwrap();
            assert!(
                event(&line).unwrap().is_same(&other)
                    && key == id(&line).as_bytes()
                    && !line.contains(&b'\n')
            );
        }
    }
}
