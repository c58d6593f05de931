//! Reads table `kv` in the order of its keys, one page at a time.

use driftless_core::error::{Error, Result};
use driftless_core::model::Position;
use driftless_core::row_store::{ScanRange, bounds};

use crate::errors::translate_error;
use crate::file_reader::ReadTransaction;
use crate::row_buffer::{RowBuffer, SqliteTextKey};

pub(crate) struct KeyRangePage {
    after: Option<Vec<u8>>,
    from: Vec<u8>,
    to: Vec<u8>,
}

impl KeyRangePage {
    pub(crate) fn new(range: &ScanRange, after: &Position) -> Result<Self> {
        let (from, to) = bounds_of(&range.name)?;
        let after = match after {
            Position::Start => None,
            Position::At { at, .. } => Some(at.to_vec()),
            Position::End => {
                return Err(Error::bug(
                    "cannot scan table kv: the range was already read to its end",
                ));
            }
        };
        Ok(Self { after, from, to })
    }

    /// Reads the rows of the page, up to about `fill_bytes` bytes. Returns true if the range has no further rows.
    pub(crate) fn read(
        &self,
        view: &ReadTransaction<'_>,
        fill_bytes: usize,
    ) -> Result<(RowBuffer, bool)> {
        const ATTEMPT: &str = "scan table kv";
        let (low, bound) = match &self.after {
            Some(after) => ("key > ?1", after),
            None => ("key >= ?1", &self.from),
        };
        let high = if self.to.is_empty() {
            "?2 = ''"
        } else {
            "key < ?2"
        };
        let sql = format!(
            "select key, modified, expires, value, {} from kv where {low} and {high} order by key",
            view.revision
        );
        let failed = |error| translate_error(ATTEMPT, error);
        let mut statement = view.connection.prepare_cached(&sql).map_err(failed)?;
        let mut found = statement
            .query((SqliteTextKey(bound), SqliteTextKey(&self.to)))
            .map_err(failed)?;
        let mut rows = RowBuffer::default();
        while let Some(row) = found.next().map_err(failed)? {
            rows.add(ATTEMPT, row)?;
            if rows.bytes() >= fill_bytes {
                return Ok((rows, false));
            }
        }
        Ok((rows, true))
    }
}

pub(crate) fn bounds_of(name: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    // The error does not show the range's name, because the name contains keys.
    bounds(name).ok_or_else(|| {
        Error::corrupt("cannot read a range in the checkpoint: it is not a range of table kv")
    })
}
