//! Divides tables into ranges, each for one scan, and names the ranges.
//!
//! A name is `<table>/<from>..<to>`. The bounds are cursors in hexadecimal: `from` is exclusive, `to` is inclusive, and
//! an empty bound means no limit. Cursors depend only on keys, so a name keeps its meaning as long as the types of the
//! key stay the same.

use driftless_core::error::{Error, Result};
use driftless_core::row_store;

/// The name of Teleport's table in range names. In the Teleport layout, `SourceTable::name` is empty.
const TELEPORT: &str = "kv";

/// The bounds of a range within its table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeBounds {
    /// The range begins after this cursor.
    pub from: Option<Vec<u8>>,
    /// The range ends with this cursor.
    pub to: Option<Vec<u8>>,
}

impl RangeBounds {
    /// Returns the name of this range of `table`.
    pub(crate) fn name(&self, table: &str) -> String {
        let table = if table.is_empty() { TELEPORT } else { table };
        let from = self.from.as_deref().unwrap_or_default();
        let to = self.to.as_deref().unwrap_or_default();
        format!("{table}/{}", row_store::between(from, to))
    }

    /// Reads the table and the bounds from a name.
    ///
    /// # Errors
    /// Corrupt if driftless did not make the name.
    pub(crate) fn parse(name: &str, teleport: bool) -> Result<(&str, Self)> {
        // The error does not repeat the name, because its bounds are keys.
        let broken =
            || Error::corrupt("cannot resume a scan: the checkpoint has an invalid range name");
        let (table, bounds) = name.rsplit_once('/').ok_or_else(broken)?;
        let (from, to) = row_store::bounds(bounds).ok_or_else(broken)?;
        let bound = |cursor: Vec<u8>| Some(cursor).filter(|cursor| !cursor.is_empty());
        let bounds = Self {
            from: bound(from),
            to: bound(to),
        };
        match (teleport, table) {
            (true, TELEPORT) => Ok(("", bounds)),
            (true, _) | (false, "") => Err(broken()),
            (false, table) => Ok((table, bounds)),
        }
    }

    /// Cuts a table into about `count` ranges, at some of the sorted `cursors`.
    pub(crate) fn cut(cursors: &[Vec<u8>], count: usize) -> Vec<Self> {
        let mut bounds = vec![Self::default()];
        for piece in 1..count {
            let Some(cursor) = cursors
                .get(cursors.len() * piece / count)
                .filter(|cursor| !cursor.is_empty())
            else {
                continue;
            };
            let last = bounds.last_mut().expect("there is always a last range");
            if last.from.as_ref().is_none_or(|from| from < cursor) {
                last.to = Some(cursor.clone());
                bounds.push(Self {
                    from: Some(cursor.clone()),
                    to: None,
                });
            }
        }
        bounds
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn range_name_holds_table_and_bounds() {
        let bounds = RangeBounds {
            from: Some(vec![0, 0xff]),
            to: None,
        };
        for (table, teleport, name) in [
            ("", true, "kv/00ff.."),
            ("a/b..c.d", false, "a/b..c.d/00ff.."),
        ] {
            assert_eq!(bounds.name(table), name);
            assert_eq!(
                RangeBounds::parse(name, teleport).unwrap(),
                (table, bounds.clone())
            );
        }
        for name in ["", "kv", "kv/", "kv/0..", "kv/zz..", "t/..", "/.."] {
            assert!(RangeBounds::parse(name, true).is_err(), "{name}");
        }
    }

    proptest! {
        #[test]
        fn each_cursor_is_in_exactly_one_range(mut cursors: Vec<Vec<u8>>, count in 1usize..9, probe: Vec<u8>) {
            cursors.sort();
            let ranges = RangeBounds::cut(&cursors, count);
            prop_assert!(ranges.len() <= count);
            let holds = |range: &&RangeBounds| {
                range.from.as_ref().is_none_or(|from| probe > *from) && range.to.as_ref().is_none_or(|to| probe <= *to)
            };
            prop_assert_eq!(ranges.iter().filter(holds).count(), 1);
        }
    }
}
