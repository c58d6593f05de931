//! Reads and writes Teleport's items as bodies. Pure.

use std::borrow::Cow;

use driftless_core::convert::{ItemBodyEditor, ItemCodec, UnstorableReason};
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, RowChange, UnixMicros};

use crate::api::value::ValueType::{BytesValue, IntegerValue, StringValue};
use crate::row_body::{
    CollectionDocumentKind, EXPIRES, FirestoreDocumentFields, LARGEST, LONGEST_KEY, REVISION,
    REVISION_PREFIX, SECOND, VALUE, prefixed,
};

/// Nanoseconds in the unit of `expires`.
const UNIT: i128 = 1_000_000_000;

pub(crate) struct FirestoreItemCodec;

impl ItemCodec for FirestoreItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        let mut fields = FirestoreDocumentFields::decode(row.body)?;
        Ok(BackendItem {
            value: fields
                .take_bytes(VALUE)
                .ok_or_else(|| Error::corrupt("cannot read an item: its value has no bytes"))?,
            expires: fields
                .integer(EXPIRES)
                .map(|second| i128::from(second) * UNIT),
            revision: fields.text(REVISION).unwrap_or_default().into(),
        })
    }

    fn encode(
        &self,
        row: RowChange<'_>,
        item: &BackendItem,
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let expires = item
            .expires
            .map(|at| i64::try_from((at + UNIT - 1).div_euclid(UNIT)).unwrap_or(i64::MAX));
        let revision =
            Some(String::from_utf8_lossy(&item.revision)).filter(|revision| !revision.is_empty());
        let fields = FirestoreDocumentFields::default()
            .with(VALUE, BytesValue(item.value.clone()))
            .with(EXPIRES, expires.map(IntegerValue))
            .with(
                REVISION,
                revision.map(|revision| StringValue(prefixed(&revision))),
            )
            .with(
                "timestamp",
                IntegerValue(if row.at == 0 { now } else { row.at } / SECOND),
            );
        out.extend(fields.encode());
        Ok(())
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        Ok(self.item(row)?.expired(now))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(self.item(source)? == self.item(sink)?)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn unit(&self) -> i128 {
        UNIT
    }

    fn may_leave_out(&self, row: RowChange<'_>) -> bool {
        row.body.len() > LARGEST || !(1..=LONGEST_KEY).contains(&row.key.len())
    }

    fn left_out(&self, key: &[u8], item: &BackendItem) -> Result<Option<UnstorableReason>> {
        let is_too_large = item.value.len() + item.revision.len() > LARGEST
            || CollectionDocumentKind::State.id(key).is_none();
        Ok(is_too_large.then_some(UnstorableReason::TooLarge))
    }

    fn holds_revision(&self, revision: &[u8]) -> bool {
        revision.starts_with(REVISION_PREFIX.as_bytes())
    }
}

impl ItemBodyEditor for FirestoreItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        Ok(Some(self.item(row)?.expires.is_some()))
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        Ok(Some(self.item(row)?.value.into()))
    }

    /// The body does not contain the key, so a new key does not change it.
    fn rewrite(
        &self,
        row: RowChange<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        let Some(value) = value else { return Ok(false) };
        out.extend(
            FirestoreDocumentFields::decode(row.body)?
                .with(VALUE, BytesValue(value.to_vec()))
                .encode(),
        );
        Ok(true)
    }
}

pub(crate) fn no_patches() -> Error {
    Error::bug("cannot complete a partial row: Firestore sends and takes whole documents")
}
