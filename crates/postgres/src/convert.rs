//! Converts the bodies (encoded rows) of PostgreSQL. In the Teleport layout, an item is a row of table `kv`. Its expiry
//! is exact to the microsecond, and its revision is a UUID or blank. In the raw layout, rows are copied unchanged.
//!
//! A revision that is not a canonical UUID is hashed to a UUID, see `postgres::kvrow`.

use std::borrow::Cow;

use driftless_core::convert::{Bodies, Codec, Converter, Verdict, same_item};
use driftless_core::error::Result;
use driftless_core::model::{Item, Micros, Row};

use crate::kvrow::{self, Kv};
use crate::shape::Shapes;
use crate::{rowcodec, sequence};

pub(crate) struct Postgresql {
    shapes: Shapes,
    /// The column order of Teleport's `kv`, used to encode items that come from another backend.
    teleport_kv: Kv,
}

impl Postgresql {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            shapes: Shapes::default(),
            teleport_kv: Kv::of(&kvrow::shape("public"))?,
        })
    }

    fn columns(&self, row: Row<'_>) -> Result<Kv> {
        Kv::of(&*self.shapes.get(row.table)?)
    }
}

impl Codec for Postgresql {
    fn item(&self, row: Row<'_>) -> Result<Item> {
        self.columns(row)?.to_item(row.body)
    }

    fn encode(&self, row: Row<'_>, item: &Item, _: Micros, out: &mut Vec<u8>) -> Result<()> {
        self.teleport_kv.from_item(row.key, item, out);
        Ok(())
    }

    fn expired(&self, row: Row<'_>, now: Micros) -> Result<bool> {
        self.columns(row)?.expired(row.body, now)
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        // Compare the rows as items, because one side may hold text and the other binary: old servers stream text.
        Ok(same_item(
            &self.item(source)?,
            &self.item(sink)?,
            self.unit(),
            true,
        ))
    }

    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool> {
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

impl Bodies for Postgresql {
    fn expires(&self, row: Row<'_>) -> Result<Option<bool>> {
        self.columns(row)?.expires(row.body)
    }

    fn value<'a>(&self, row: Row<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        self.columns(row)?.value(row.body)
    }

    fn rewrite(
        &self,
        row: Row<'_>,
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
    shapes: &Shapes,
    older: Row<'_>,
    patch: Row<'_>,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let (old, new) = (shapes.get(older.table)?, shapes.get(patch.table)?);
    rowcodec::fill((&old, older.body), (&new, patch.body), out)
}

/// The converter of the raw layout: copies the rows of any PostgreSQL table unchanged. No row expires.
#[derive(Default)]
pub(crate) struct Raw {
    shapes: Shapes,
}

impl Converter for Raw {
    fn translate(&self, _: Row<'_>, _: Micros, _: &mut Vec<u8>) -> Result<Verdict> {
        Ok(Verdict::AsIs)
    }

    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool> {
        fill(&self.shapes, older, patch, out)
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        if source.table.is_pseudo() {
            return sequence::is_covered(source.body, sink.body);
        }
        let (ours, theirs) = (self.shapes.get(source.table)?, self.shapes.get(sink.table)?);
        rowcodec::same((&ours, source.body), (&theirs, sink.body))
    }

    fn expired(&self, _: Row<'_>, _: bool, _: Micros) -> Result<bool> {
        Ok(false)
    }
}
