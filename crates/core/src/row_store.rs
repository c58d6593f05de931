//! The contract of a store: reads the current rows of a source or a sink, for copies, comparisons and repairs.

use std::sync::Arc;

use crate::model::{ChangeBatch, Checkpoint, Position, SourceTable};
use crate::source::BoxedFuture;

/// A part of a store that is scanned in key order, from its first key to its last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// Name of the range, made of the table and the bounds (keys in hexadecimal). The engine saves the scan's progress
    /// in a partition such as `!snapshot/1/<name>`. After a restart the store rebuilds the range from this name alone.
    pub name: String,
    /// The table whose rows are in the range.
    pub table: Arc<SourceTable>,
}

/// The identity and definition of a table, recorded when the table is copied. A later comparison of two stamps shows
/// whether the stream may have missed changes of the table.
#[derive(Clone, Debug)]
pub struct TableFingerprint {
    /// Identity of the table. It changes if the table is dropped and created again under the same name.
    pub id: String,
    /// The parts of the table's definition and publication that decide which row changes the stream delivers. Empty if
    /// the store does not know them.
    pub fingerprint: String,
    /// A function that compares an older and a newer fingerprint of one table. It returns whether the stream has
    /// delivered every row change between the two.
    pub is_continuous: fn(&str, &str) -> bool,
    /// A digest of all that is needed to create the table again. `None` if the store does not know all of it.
    pub definition: Option<String>,
}

/// Returns the name of a range of keys: `<from>..<to>` in hexadecimal. The range includes the key `from` and excludes
/// the key `to`. If `from` or `to` is empty, the range is unbounded at that end.
pub fn between(from: &[u8], to: &[u8]) -> String {
    format!("{}..{}", hex::encode(from), hex::encode(to))
}

/// Returns the two keys in a name that [`between`] made, or `None` for any other name.
pub fn bounds(name: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (from, to) = name.split_once("..")?;
    Some((hex::decode(from).ok()?, hex::decode(to).ok()?))
}

impl ScanRange {
    /// Returns the name of the subrange between the keys `from` and `to`, for [`RowStore::range`]. The store decides which
    /// of the two bounds is inclusive. Returns `None` unless `self` is the full range of a key-value layout.
    pub fn part(&self, from: &[u8], to: &[u8]) -> Option<String> {
        Some(format!(
            "{}{}",
            self.name.strip_suffix("..")?,
            between(from, to)
        ))
    }

    /// Returns the lower bound of `part`, or `None` if `part` is not a subrange of `self`; see [`ScanRange::part`].
    pub fn start_of(&self, part: &Self) -> Option<Vec<u8>> {
        Some(bounds(part.name.strip_prefix(self.name.strip_suffix("..")?)?)?.0)
    }
}

/// Reads the current rows of a source or a sink.
pub trait RowStore: Send + Sync {
    /// Checks that every configured table can be copied. Called before the first copy of a stream. If some tables
    /// cannot be copied, fails with [`crate::error::ErrorKind::Config`] and names them all. After the first copy, the store
    /// leaves such tables out instead of failing.
    fn begin(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the tables of the store that are within the stream's scope. A key-value layout has one table, without a
    /// name. A destination that does not exist yet has none. A source that does not exist is an error.
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>>;

    /// Returns the current [`TableFingerprint`] of `table`, which must come from [`RowStore::tables`]. Returns `None`
    /// if the store has no stamp for this table.
    fn stamp(&self, _table: &SourceTable) -> Option<TableFingerprint> {
        None
    }

    /// Divides the store into about `count` ranges of similar size, at least one per table. Together they cover every
    /// possible key exactly once, including keys that do not exist yet.
    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>>;

    /// Rebuilds a range of [`RowStore::ranges`] from its name.
    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange>;

    /// Fills `batch` with puts: the rows of `range` after the position `after`, in scan order, up to about `fill_bytes`
    /// bytes. Marks the position of the last row in the batch, or [`Position::End`] if the range is done. The caller
    /// must first call [`ChangeBatch::begin`] with [`crate::model::ChangePositionScheme::Key`]. The store may then
    /// change [`ChangeBatch::steps`] to [`crate::model::ChangePositionScheme::Cursor`].
    ///
    /// Each call returns one *page* of the scan. A row that does not change during the scan is in exactly one page. A
    /// row that is added after the first page may be missing. So if the store can change, start to follow its changes
    /// before you scan it.
    ///
    /// Each call must read the current rows; `crates/engine/src/flow/changed_key_window.rs` depends on that. Only a
    /// store from [`RowStore::frozen`] may continue its last query instead, which makes the first copy faster.
    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch>;

    /// Whether a row has the same position in every scan. If not, a resumed scan writes again what only some lanes have.
    fn has_stable_positions(&self) -> bool {
        true
    }

    /// Fills `batch` with one put for each of `keys` that exists in `table`, in any order.
    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch>;

    /// Waits until `scan` and `get` see every change that is in the source's log now, even if the tail has not returned
    /// that change yet. A commit may be in the log before other sessions see it. So this waits for the
    /// transactions that are in the log but not yet visible.
    fn visible(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns a view for an initial snapshot that the tail from `_from` will follow, if the store needs one. The view
    /// may omit rows that this tail is certain to bring before the source's next head.
    fn before_tail(&self, _from: &Checkpoint) -> Option<Arc<dyn RowStore>> {
        None
    }

    /// Returns a view of the same store as it was at one moment. The view lasts as long as the returned store lives.
    /// Returns `None` if the backend has no such view.
    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async { Ok(None) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_range_names_are_parsed() {
        for (from, to) in [
            (&b""[..], &b""[..]),
            (b"/a", b""),
            (b"", b"b"),
            (b"/a\0\xff", b"/b"),
        ] {
            assert_eq!(
                bounds(&between(from, to)),
                Some((from.to_vec(), to.to_vec()))
            );
        }
        for broken in ["", "2f", "2f..3", "xx..yy", "é..", "2f....", "+1..", "2f."] {
            assert_eq!(bounds(broken), None, "{broken}");
        }
    }
}
