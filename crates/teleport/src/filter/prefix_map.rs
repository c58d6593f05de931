//! A sorted table of prefixes. A lookup finds all entries that are prefixes of a key, the longest first.
//!
//! A binary search finds the last entry that is not greater than the key. Each entry links to its own longest prefix in
//! the table, such as `/a/b/` to `/a/`. All prefixes of the key lie on this chain of links, so the lookup follows the
//! chain. It allocates nothing.

/// A table of prefixes, each with a value.
#[derive(Clone, Debug)]
pub(crate) struct PrefixMap<T> {
    entries: Vec<PrefixLookupEntry<T>>,
}

#[derive(Clone, Debug)]
struct PrefixLookupEntry<T> {
    /// See [`head`].
    head: u64,
    prefix: Vec<u8>,
    /// The index of the longest other entry that is a prefix of this entry.
    within: Option<usize>,
    value: T,
}

/// Returns the first bytes as a number. Two that differ are in the order of their keys, and far cheaper to compare.
fn head(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

impl<T> PrefixMap<T> {
    /// Creates a table of the prefixes in `all`. If two are equal, only one of them can be found.
    pub(crate) fn new(all: impl IntoIterator<Item = (Vec<u8>, T)>) -> Self {
        let mut entries: Vec<PrefixLookupEntry<T>> = all
            .into_iter()
            .map(|(prefix, value)| PrefixLookupEntry {
                head: head(&prefix),
                prefix,
                within: None,
                value,
            })
            .collect();
        entries.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        // The entries that the current one begins with, the longest last.
        let mut open: Vec<usize> = Vec::new();
        for index in 0..entries.len() {
            while open
                .pop_if(|outer| !entries[index].prefix.starts_with(&entries[*outer].prefix))
                .is_some()
            {}
            entries[index].within = open.last().copied();
            open.push(index);
        }
        Self { entries }
    }

    /// Returns the prefixes with which `key` begins, with their lengths and values, the longest first.
    pub(crate) fn of<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (usize, &'a T)> {
        let wanted = (head(key), key);
        let last = self
            .entries
            .partition_point(|entry| (entry.head, entry.prefix.as_slice()) <= wanted)
            .checked_sub(1);
        let up =
            move |entry: &&'a PrefixLookupEntry<T>| entry.within.map(|outer| &self.entries[outer]);
        std::iter::successors(last.map(|last| &self.entries[last]), up)
            .filter(move |entry| key.starts_with(&entry.prefix))
            .map(|entry| (entry.prefix.len(), &entry.value))
    }

    /// Returns the length and the value of the longest prefix with which `key` begins.
    pub(crate) fn longest(&self, key: &[u8]) -> Option<(usize, &T)> {
        self.of(key).next()
    }

    /// Returns whether the table is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Compares the result with that of the simple method, which checks every prefix.
        #[test]
        fn all_prefixes_of_a_key_are_found_longest_first(
            prefixes in proptest::collection::btree_set("[ab/]{0,4}", 0..12), key in "[ab/]{0,7}")
        {
            let table = PrefixMap::new(prefixes.iter().map(|prefix| (prefix.as_bytes().to_vec(), prefix.clone())));
            let found: Vec<String> = table.of(key.as_bytes()).map(|(_, prefix)| prefix.clone()).collect();
            let mut wanted: Vec<String> = prefixes.into_iter().filter(|prefix| key.starts_with(prefix)).collect();
            wanted.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));
            prop_assert_eq!(table.longest(key.as_bytes()).map(|(len, _)| len), wanted.first().map(String::len));
            prop_assert_eq!(found, wanted);
        }
    }
}
