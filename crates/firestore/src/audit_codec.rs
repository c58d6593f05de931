//! Converts the documents of Teleport's audit log (`lib/events/firestoreevents`) to events and back. Pure.
//!
//! An event's id is the id of its document, a UUID. So it is the same after a round trip through another backend.

use std::sync::Arc;

use driftless_core::convert::{
    AuditEventCodec, RowConversionResult, RowConverter, UnstorableReason,
};
use driftless_core::error::Result;
use driftless_core::model::{AuditEvent, RowChange, SourceTable, UnixMicros};
use uuid::Uuid;

use crate::api::value::ValueType::{IntegerValue, StringValue};
use crate::item_codec::no_patches;
use crate::row_body::{CREATED, FirestoreDocumentFields, KIND, LARGEST, SECOND};

/// For an event outside a session, Teleport stores a random UUID here, and driftless the event's id.
const SESSION: &str = "sessionID";
const FIELDS: &str = "fields";
/// The event's time in microseconds. It is written only if the time or the session does not follow from the event's
/// own fields. Teleport ignores it.
const ORIGIN: &str = "driftlessOrigin";

#[derive(Default)]
pub(crate) struct FirestoreAuditCodec(Arc<SourceTable>);

impl AuditEventCodec for FirestoreAuditCodec {
    fn table(&self) -> &Arc<SourceTable> {
        &self.0
    }

    /// A collection has no shape.
    fn refuse_other(&self, _: &SourceTable) -> Result<()> {
        Ok(())
    }

    fn has_kind(&self, row: RowChange<'_>, kinds: &[&str]) -> bool {
        FirestoreDocumentFields::decode(row.body)
            .is_ok_and(|stored| stored.text(KIND).is_some_and(|kind| kinds.contains(&kind)))
    }

    fn decode(&self, row: RowChange<'_>) -> Option<AuditEvent> {
        let stored = FirestoreDocumentFields::decode(row.body).ok()?;
        let text = stored.text(FIELDS)?;
        let created = stored.integer(CREATED)?.checked_mul(SECOND)?;
        let fields = serde_json::from_str(text).ok()?;
        let (time, session) = match stored.integer(ORIGIN) {
            Some(time) => (
                time,
                stored
                    .text(SESSION)
                    .filter(|session| session.as_bytes() != row.key),
            ),
            None => (
                AuditEvent::time_within(&fields, created),
                AuditEvent::sid(&fields),
            ),
        };
        let id = Uuid::try_parse_ascii(row.key)
            .unwrap_or_else(|_| Uuid::new_v5(&Uuid::NAMESPACE_OID, row.key));
        let kind = stored.text(KIND)?.to_owned();
        let session = session.map(str::to_owned);
        Some(AuditEvent {
            time,
            id,
            kind,
            session,
            fields,
            text: Some(text.to_owned()),
            created,
            expires: None,
        })
    }

    fn encode(&self, event: &AuditEvent) -> Result<(Vec<u8>, Vec<u8>), UnstorableReason> {
        let id = event.id.to_string();
        let created = event.time.div_euclid(SECOND);
        let text = event
            .text
            .clone()
            .map_or_else(|| serde_json::to_string(&event.fields), Ok);
        let implied = (
            AuditEvent::time_within(&event.fields, created * SECOND),
            AuditEvent::sid(&event.fields),
        );
        let index = event
            .fields
            .get("ei")
            .and_then(serde_json::Value::as_i64)
            .filter(|index| *index != 0);
        let body = FirestoreDocumentFields::default()
            .with(
                SESSION,
                StringValue(event.session.as_ref().unwrap_or(&id).clone()),
            )
            .with("eventIndex", index.map(IntegerValue))
            .with(KIND, StringValue(event.kind.clone()))
            .with("eventNamespace", StringValue("default".into()))
            .with(CREATED, IntegerValue(created))
            .with(
                FIELDS,
                StringValue(text.map_err(|_| UnstorableReason::Malformed)?),
            )
            .with(
                ORIGIN,
                (implied != (event.time, event.session.as_deref()))
                    .then_some(IntegerValue(event.time)),
            )
            .encode();
        if body.len() > LARGEST {
            Err(UnstorableReason::TooLarge)
        } else {
            Ok((id.into_bytes(), body))
        }
    }
}

/// Copies events between two collections unchanged.
impl RowConverter for FirestoreAuditCodec {
    fn translate(
        &self,
        _: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(RowConversionResult::AsIs)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    /// A document holds no expiry: auth servers delete old events.
    fn expired(&self, _: RowChange<'_>, _: bool, _: UnixMicros) -> Result<bool> {
        Ok(false)
    }
}
