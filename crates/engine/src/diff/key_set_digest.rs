//! A digest of the keys of a copy. It shows whether another program has added or removed keys since `clone` finished
//! the copy.

use std::collections::BTreeMap;

use driftless_core::convert::RowConverter;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, RowChange};

use crate::key_hash::key_hash;

/// A digest of a set of keys, independent of their order. Items that expire are left out, because they disappear by
/// themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeySetDigest {
    tables: BTreeMap<String, KeySum>,
}

/// The number of some keys, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeySum {
    count: u64,
    sum: u64,
}

impl KeySum {
    fn add(&mut self, count: u64, sum: u64) {
        self.count = self.count.wrapping_add(count);
        self.sum = self.sum.wrapping_add(sum);
    }
}

impl std::fmt::Display for KeySum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:016x}", self.count, self.sum)
    }
}

impl KeySetDigest {
    /// Adds the keys of a page.
    pub(crate) fn add(
        &mut self,
        page: &ChangeBatch,
        converter: &dyn RowConverter,
        from_sink: bool,
    ) -> Result<()> {
        let mut rows = page.rows().peekable();
        while let Some(table) = rows.peek().map(|row| row.table) {
            let sum = self.tables.entry(table.name.clone()).or_default();
            while let Some(row) = rows.next_if(|row| row.table.name == table.name) {
                if let Some(hash) = hash(row, converter, from_sink)? {
                    sum.add(1, hash);
                }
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
        if let Some(hash) = hash(row, converter, from_sink)?
            && let Some(sum) = self.tables.get_mut(&row.table.name)
        {
            sum.add(1_u64.wrapping_neg(), hash.wrapping_neg());
        }
        Ok(())
    }

    /// Returns the digest of all keys.
    pub(crate) fn total(&self) -> KeySum {
        let mut total = KeySum::default();
        for table in self.tables.values() {
            total.add(table.count, table.sum);
        }
        total
    }

    /// Returns the name and the digest of each table that has keys.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&str, KeySum)> {
        let filled = self.tables.iter().filter(|(_, keys)| keys.count > 0);
        filled.map(|(name, keys)| (name.as_str(), *keys))
    }
}

/// Returns the hash of a row's key, or `None` for a row that the digest leaves out.
fn hash(row: RowChange<'_>, converter: &dyn RowConverter, from_sink: bool) -> Result<Option<u64>> {
    if row.table.is_pseudo() || converter.expires(row, from_sink)? {
        return Ok(None);
    }
    Ok(Some(key_hash(&row.table.name, row.key)))
}
