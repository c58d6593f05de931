//! Converts the bodies of DynamoDB's rows, both for Teleport's table and for raw tables. In Teleport's table, an expiry
//! time is in whole seconds, and a revision can be any text.

use std::borrow::Cow;

use driftless_core::convert::{Bodies, Codec, Converter, LeftOut, Verdict};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Item, Micros, Row};

use crate::item::{
    View, {self},
};
use crate::shape::Expiries;
use crate::units;

/// A timestamp with many digits. The size check assumes this timestamp, to avoid underestimating an item's size.
const LONGEST_TIME: Micros = 1_999_999_999_000_000;

pub(crate) struct Dynamodb;

impl Codec for Dynamodb {
    fn item(&self, row: Row<'_>) -> Result<Item> {
        item::to_item(row.body)
    }

    fn encode(&self, row: Row<'_>, item: &Item, now: Micros, out: &mut Vec<u8>) -> Result<()> {
        // In a first copy, `row.at` is 0, because the time of writing is not known. As a time, that would be 1970.
        item::from_item(item, if row.at == 0 { now } else { row.at }, out)
    }

    fn expired(&self, row: Row<'_>, now: Micros) -> Result<bool> {
        View::of(row.body).map(|view| view.expired(now))
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        // Equal content has equal bytes.
        Ok(source.body == sink.body)
    }

    fn fill(&self, _: Row<'_>, _: Row<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn unit(&self) -> i128 {
        1_000_000_000
    }

    fn may_leave_out(&self, row: Row<'_>) -> bool {
        !units::surely_fits(row.key, row.body)
    }

    fn left_out(&self, key: &[u8], item: &Item) -> Result<Option<LeftOut>> {
        // Nearly all items are small enough to fit in any case. Only the others are encoded and measured.
        if units::surely_fits(key, &item.value) {
            return Ok(None);
        }
        let mut body = Vec::new();
        item::from_item(item, LONGEST_TIME, &mut body)?;
        let fits = units::size(key, &body)?.is_some_and(units::fits);
        Ok((!fits).then_some(LeftOut::TooLarge))
    }

    fn holds_revision(&self, revision: &[u8]) -> bool {
        item::can_store(revision)
    }
}

impl Bodies for Dynamodb {
    fn expires(&self, row: Row<'_>) -> Result<Option<bool>> {
        View::of(row.body).map(|view| Some(view.expires.is_some()))
    }

    fn value<'a>(&self, row: Row<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        View::of(row.body).map(|view| Some(Cow::Borrowed(view.value)))
    }

    fn rewrite(
        &self,
        row: Row<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The key is not part of the body, so a new key changes nothing here.
        value.map_or(Ok(false), |value| {
            item::with_value(row.body, value, out).map(|()| true)
        })
    }
}

/// Copies the items of raw tables unchanged. Leaves out expired items, because DynamoDB deletes them from source and
/// destination at different times.
#[derive(Default)]
pub(crate) struct Raw {
    expiries: Expiries,
}

impl Converter for Raw {
    fn translate(&self, row: Row<'_>, now: Micros, _: &mut Vec<u8>) -> Result<Verdict> {
        Ok(if self.expired(row, false, now)? {
            Verdict::Delete
        } else {
            Verdict::AsIs
        })
    }

    fn fill(&self, _: Row<'_>, _: Row<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    fn expired(&self, row: Row<'_>, _: bool, now: Micros) -> Result<bool> {
        match self.expiries.get(row.table)? {
            Some(attribute) => item::expired_on(&attribute, row.body, now),
            None => Ok(false),
        }
    }

    fn expires(&self, row: Row<'_>, _: bool) -> Result<bool> {
        match self.expiries.get(row.table)? {
            Some(attribute) => item::expiry_on(&attribute, row.body).map(|expiry| expiry.is_some()),
            None => Ok(false),
        }
    }
}

pub(crate) fn no_patches() -> Error {
    Error::bug("cannot complete a partial row: a DynamoDB source sends only whole rows")
}
