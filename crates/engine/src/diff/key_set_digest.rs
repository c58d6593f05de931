//! A digest of the keys of a copy. It shows whether another program has added or removed keys since `clone` finished
//! the copy.

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, RowChange};

use crate::key_hash::key_hash;

/// A digest of a set of keys, independent of their order. Items that expire are left out, because they disappear by
/// themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySetDigest {
    count: u64,
    sum: u64,
}

impl KeySetDigest {
    /// Adds the keys of a page.
    pub(crate) fn add(
        &mut self,
        page: &ChangeBatch,
        converter: &dyn RowConverter,
        from_sink: bool,
    ) -> Result<()> {
        for row in page.rows() {
            if let Some(hash) = hash(row, converter, from_sink)? {
                self.count = self.count.wrapping_add(1);
                self.sum = self.sum.wrapping_add(hash);
            }
        }
        Ok(())
    }

    /// Removes a row's key from the digest. The key must have been added before.
    pub(crate) fn remove(
        &mut self,
        row: RowChange<'_>,
        converter: &dyn RowConverter,
        from_sink: bool,
    ) -> Result<()> {
        if let Some(hash) = hash(row, converter, from_sink)? {
            self.count = self.count.wrapping_sub(1);
            self.sum = self.sum.wrapping_sub(hash);
        }
        Ok(())
    }
}

impl std::fmt::Display for KeySetDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:016x}", self.count, self.sum)
    }
}

/// Returns the hash of a row's key, or `None` for a row that the digest leaves out.
fn hash(row: RowChange<'_>, converter: &dyn RowConverter, from_sink: bool) -> Result<Option<u64>> {
    if row.table.is_pseudo() || converter.expires(row, from_sink)? {
        return Ok(None);
    }
    Ok(Some(key_hash(&row.table.name, row.key)))
}
