//! Makes and reads the names of ranges: `<table>/<first key>..<first key after the range>`, with keys in hexadecimal.
//! An empty key means that the range has no bound on that side.
//!
//! Pure. After a restart, the name alone is enough to rebuild the range.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;
use driftless_core::row_store::{ScanRange, between, bounds};

/// The keys of one range: from `first` (included) to `end` (excluded). Without `end`, the range reaches to the last
/// key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeySpan {
    pub(super) table: String,
    pub(super) first: Vec<u8>,
    pub(super) end: Option<Vec<u8>>,
}

/// Divides a table into at most `count` ranges with about the same number of keys. `keys` must be sorted.
pub(super) fn cut(table: &Arc<SourceTable>, keys: &[&[u8]], count: usize) -> Vec<ScanRange> {
    let count = count.clamp(1, keys.len().max(1));
    let cuts: Vec<_> = (1..count).map(|i| keys[i * keys.len() / count]).collect();
    let firsts = std::iter::once(&[][..]).chain(cuts.iter().copied());
    let ends = cuts.iter().copied().chain(std::iter::once(&[][..]));
    let name = |(first, end): (&[u8], &[u8])| format!("{}/{}", table.name, between(first, end));
    firsts
        .zip(ends)
        .map(|bounds| ScanRange {
            name: name(bounds),
            table: Arc::clone(table),
        })
        .collect()
}

/// Reads the table and the bounds from the name of a range.
pub(super) fn read(name: &str) -> Result<KeySpan> {
    let broken = || {
        Error::corrupt(format!(
            "cannot read memory range {name:?}: it is not a table and two keys"
        ))
    };
    let (table, keys) = name.rsplit_once('/').ok_or_else(broken)?;
    let (first, end) = bounds(keys).ok_or_else(broken)?;
    Ok(KeySpan {
        table: table.to_owned(),
        first,
        end: Some(end).filter(|end| !end.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_touch_and_cover_everything() {
        let table = Arc::new(SourceTable {
            name: "t".into(),
            shape: vec![],
        });
        let keys: Vec<&[u8]> = vec![b"a", b"b", b"c", b"d", b"e"];
        let spans: Vec<_> = cut(&table, &keys, 3)
            .iter()
            .map(|range| read(&range.name).unwrap())
            .collect();
        assert_eq!(spans.len(), 3);
        assert_eq!(spans[0].first, b"");
        assert!(
            spans
                .windows(2)
                .all(|pair| pair[0].end.as_ref() == Some(&pair[1].first))
        );
        assert_eq!(spans[2].end, None);
        assert_eq!(cut(&table, &[], 9).len(), 1);
    }
}
