//! Converts the bodies (encoded rows) of PostgreSQL. In the Teleport layout, an item is a row of table `kv`. Its expiry
//! is exact to the microsecond, and its revision is a UUID or blank. In the raw layout, rows are copied unchanged.
//!
//! A revision that is not a canonical UUID is hashed to a UUID, see `kv_row`.

use std::borrow::Cow;

use driftless_core::convert::{
    ItemBodyEditor, ItemCodec, RowConversionResult, RowConverter, same_item,
};
use driftless_core::error::Result;
use driftless_core::model::{BackendItem, RowChange, UnixMicros};

use crate::kv_row::{self, KvColumnIndexes};
use crate::raw::sequences;
use crate::row_body;
use crate::table_definition::TableDefinitionCache;

pub(crate) struct PostgresItemCodec {
    shapes: TableDefinitionCache,
    /// The column order of Teleport's `kv`, used to encode items that come from another backend.
    teleport_kv: KvColumnIndexes,
}

impl PostgresItemCodec {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            shapes: TableDefinitionCache::default(),
            teleport_kv: KvColumnIndexes::of(&kv_row::shape("public"))?,
        })
    }

    fn columns(&self, row: RowChange<'_>) -> Result<KvColumnIndexes> {
        KvColumnIndexes::of(&*self.shapes.get(row.table)?)
    }
}

impl ItemCodec for PostgresItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        self.columns(row)?.to_item(row.body)
    }

    fn encode(
        &self,
        row: RowChange<'_>,
        item: &BackendItem,
        _: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.teleport_kv.from_item(row.key, item, out);
        Ok(())
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        self.columns(row)?.expired(row.body, now)
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        // Compare the rows as items, because one side may hold text and the other binary: old servers stream text.
        Ok(same_item(
            &self.item(source)?,
            &self.item(sink)?,
            self.unit(),
            true,
        ))
    }

    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool> {
        fill(&self.shapes, older, patch, out)
    }

    fn unit(&self) -> i128 {
        1_000
    }

    fn holds_revision(&self, revision: &[u8]) -> bool {
        revision.is_empty()
            || uuid::Uuid::try_parse_ascii(revision).is_ok_and(|uuid| {
                let mut buffer = uuid::Uuid::encode_buffer();
                uuid.hyphenated().encode_lower(&mut buffer).as_bytes() == revision
            })
    }
}

impl ItemBodyEditor for PostgresItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        self.columns(row)?.expires(row.body)
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        self.columns(row)?.value(row.body)
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        self.columns(row)?
            .rewrite(row.body, key, value, out)
            .map(|()| true)
    }
}

pub(crate) fn fill(
    shapes: &TableDefinitionCache,
    older: RowChange<'_>,
    patch: RowChange<'_>,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let old = shapes.get(older.table)?;
    let new = shapes.get(patch.table)?;
    row_body::fill((&old, older.body), (&new, patch.body), out)
}

/// The converter of the raw layout: copies the rows of any PostgreSQL table unchanged. No row expires.
#[derive(Default)]
pub(crate) struct RawPostgresConverter {
    shapes: TableDefinitionCache,
}

impl RowConverter for RawPostgresConverter {
    fn translate(
        &self,
        _: RowChange<'_>,
        _: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        Ok(RowConversionResult::AsIs)
    }

    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool> {
        fill(&self.shapes, older, patch, out)
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        if source.table.is_pseudo() {
            return sequences::is_covered(source.body, sink.body);
        }
        let ours = self.shapes.get(source.table)?;
        let theirs = self.shapes.get(sink.table)?;
        row_body::same((&ours, source.body), (&theirs, sink.body))
    }

    fn expired(&self, _: RowChange<'_>, _: bool, _: UnixMicros) -> Result<bool> {
        Ok(false)
    }
}
