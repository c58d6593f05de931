//! Converts between Teleport's items and SQLite bodies. Expiry times keep their nanoseconds. Revisions can be any text.

use std::borrow::Cow;

use driftless_core::convert::{ItemBodyEditor, ItemCodec};
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, RowChange, UnixMicros};

use crate::row_body;

pub(crate) struct SqliteItemCodec;

impl ItemBodyEditor for SqliteItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        row_body::expires(row.body).map(Some)
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        row_body::value(row.body).map(|value| Some(Cow::Borrowed(value)))
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The body does not contain the key, so a new key does not change the body.
        value.map_or(Ok(false), |value| {
            row_body::with_value(row.body, value, out).map(|()| true)
        })
    }
}

impl ItemCodec for SqliteItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        row_body::to_item(row.body)
    }

    fn encode(
        &self,
        row: RowChange<'_>,
        item: &BackendItem,
        _: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        row_body::from_item(item, row.at, out)
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        row_body::expired(row.body, now)
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        row_body::same(source.body, sink.body)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(Error::bug(
            "cannot complete a partial row: a SQLite source sends only whole rows",
        ))
    }

    fn unit(&self) -> i128 {
        1
    }

    fn holds_revision(&self, _: &[u8]) -> bool {
        true
    }
}
