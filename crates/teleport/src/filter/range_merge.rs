//! Merges two adjacent ranges if the bound between them is a key that the filter must hide. Pure.
//!
//! A range's name is its table, followed by the bounds `<from>..<to>` in hexadecimal. The sink stores these names.
//! Ranges are in order, and each begins where the one before it ends.

use driftless_core::row_store::{between, bounds};

/// Returns the names of the ranges, but joins two ranges if the key at which they meet is secret. `may_show` says
/// whether a key may be shown. Returns `None` if a name has another form, or if a name would still reveal a secret key.
pub(super) fn hide_secret_bounds(
    names: &[String],
    may_show: impl Fn(&[u8]) -> bool,
) -> Option<Vec<String>> {
    let mut joined: Vec<FilteredRangeName<'_>> = Vec::with_capacity(names.len());
    for name in names {
        let name = FilteredRangeName::read(name)?;
        match joined.last_mut().filter(|last| {
            last.table == name.table && last.to == name.from && !name.from.is_empty()
        }) {
            Some(last) if !may_show(&name.from) => last.to = name.to,
            _ => joined.push(name),
        }
    }
    let is_public = |bound: &[u8]| bound.is_empty() || may_show(bound);
    let all = joined
        .iter()
        .all(|name| is_public(&name.from) && is_public(&name.to));
    all.then(|| {
        joined
            .iter()
            .map(|name| format!("{}{}", name.table, between(&name.from, &name.to)))
            .collect()
    })
}

struct FilteredRangeName<'a> {
    table: &'a str,
    from: Vec<u8>,
    to: Vec<u8>,
}

impl<'a> FilteredRangeName<'a> {
    fn read(name: &'a str) -> Option<Self> {
        let (table, keys) = name.split_at(name.rfind('/').map_or(0, |slash| slash + 1));
        let (from, to) = bounds(keys)?;
        Some(Self { table, from, to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(names: &[&str]) -> Option<Vec<String>> {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        hide_secret_bounds(&names, |key| !key.starts_with(b"s"))
    }

    #[test]
    fn ranges_that_meet_at_a_secret_key_are_joined() {
        // Names have keys in hexadecimal: 61 is `a`, 73 is `s`.
        assert_eq!(
            joined(&["..61", "61..7374", "7374..75", "75.."]).unwrap(),
            ["..61", "61..75", "75.."]
        );
        assert_eq!(
            joined(&["t/..73", "t/73..74", "t/74..7375", "t/7375.."]).unwrap(),
            ["t/..74", "t/74.."]
        );
        assert_eq!(
            joined(&["a/..73", "a/73..", "b/..61", "b/61.."]).unwrap(),
            ["a/..", "b/..61", "b/61.."]
        );
        assert_eq!(joined(&[".."]).unwrap(), [".."]);
        assert_eq!(joined(&[]).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn names_that_may_reveal_a_key_are_refused() {
        for names in [
            &["whole"][..],
            &["..7", "7.."],
            &["..zz", "zz.."],
            &["..73", "74.."],
        ] {
            assert_eq!(joined(names), None, "{names:?}");
        }
    }
}
