//! Converts the bodies of DynamoDB's rows, both for Teleport's table and for raw tables. In Teleport's table, an expiry
//! time is in whole seconds, and a revision can be any text.

use std::borrow::Cow;

use driftless_core::convert::{
    ItemBodyEditor, ItemCodec, RowConversionResult, RowConverter, UnstorableReason,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, RowChange, UnixMicros};

use crate::capacity_units;
use crate::table_definition::TtlAttributeCache;
use crate::teleport_item::{
    TeleportItemRef, {self},
};

/// A timestamp with many digits. The size check assumes this timestamp, to avoid underestimating an item's size.
const LONGEST_TIME: UnixMicros = 1_999_999_999_000_000;

pub(crate) struct DynamoItemCodec;

impl ItemCodec for DynamoItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        teleport_item::to_item(row.body)
    }

    fn encode(
        &self,
        row: RowChange<'_>,
        item: &BackendItem,
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        // In a first copy, `row.at` is 0, because the time of writing is not known. As a time, that would be 1970.
        teleport_item::from_item(item, if row.at == 0 { now } else { row.at }, out)
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        TeleportItemRef::of(row.body).map(|view| view.expired(now))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        // Equal content has equal bytes.
        Ok(source.body == sink.body)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn unit(&self) -> i128 {
        1_000_000_000
    }

    fn may_leave_out(&self, row: RowChange<'_>) -> bool {
        !capacity_units::surely_fits(row.key, row.body)
    }

    fn left_out(&self, key: &[u8], item: &BackendItem) -> Result<Option<UnstorableReason>> {
        // Nearly all items are small enough to fit in any case. Only the others are encoded and measured.
        if capacity_units::surely_fits(key, &item.value) {
            return Ok(None);
        }
        let mut body = Vec::new();
        teleport_item::from_item(item, LONGEST_TIME, &mut body)?;
        let fits = capacity_units::size(key, &body)?.is_some_and(capacity_units::fits);
        Ok((!fits).then_some(UnstorableReason::TooLarge))
    }

    fn holds_revision(&self, revision: &[u8]) -> bool {
        teleport_item::can_store(revision)
    }
}

impl ItemBodyEditor for DynamoItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        TeleportItemRef::of(row.body).map(|view| Some(view.expires.is_some()))
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        TeleportItemRef::of(row.body).map(|view| Some(Cow::Borrowed(view.value)))
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The key is not part of the body, so a new key changes nothing here.
        value.map_or(Ok(false), |value| {
            teleport_item::with_value(row.body, value, out).map(|()| true)
        })
    }
}

/// Copies the items of raw tables unchanged. Leaves out expired items, because DynamoDB deletes them from source and
/// destination at different times.
#[derive(Default)]
pub(crate) struct RawDynamoConverter {
    expiries: TtlAttributeCache,
}

impl RowConverter for RawDynamoConverter {
    fn translate(
        &self,
        row: RowChange<'_>,
        now: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(if self.expired(row, false, now)? {
            RowConversionResult::Delete
        } else {
            RowConversionResult::AsIs
        })
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    fn expired(&self, row: RowChange<'_>, _: bool, now: UnixMicros) -> Result<bool> {
        match self.expiries.get(row.table)? {
            Some(attribute) => teleport_item::expired_on(&attribute, row.body, now),
            None => Ok(false),
        }
    }

    fn expires(&self, row: RowChange<'_>, _: bool) -> Result<bool> {
        match self.expiries.get(row.table)? {
            Some(attribute) => {
                teleport_item::expiry_on(&attribute, row.body).map(|expiry| expiry.is_some())
            }
            None => Ok(false),
        }
    }
}

pub(crate) fn no_patches() -> Error {
    Error::bug("cannot complete a partial row: a DynamoDB source sends only whole rows")
}
