//! Narrows the key range of each page request, so that the server has few keys to count.
//!
//! For every answer etcd counts all keys of the requested range, however small the page, and it accepts no writes while
//! it counts. So if there are many keys, a request covers only one *branch*: the keys that share a prefix with the
//! previous page. At the end of a branch, the next request covers the rest of the larger branch around it. Pure.

use std::collections::VecDeque;

use crate::key_codec::after_all;

/// LIMIT: how many keys the server should count for one request. Counting them takes a few milliseconds, about as long
/// as reading a full page.
const MAX_COUNTED: i64 = 10_000;
/// LIMIT: the most scans that [`ScanPrefixTracker`] remembers. A forgotten scan requests its whole remaining range next.
const MAX_SCANS: usize = 64;

/// Remembers which [`SharedKeyPrefix`] each running scan reads next. A scan is identified by the first key of its next
/// page.
#[derive(Debug, Default)]
pub(crate) struct ScanPrefixTracker(VecDeque<(Vec<u8>, SharedKeyPrefix)>);

/// A branch: keys that begin with the same bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedKeyPrefix {
    /// How many leading bytes all keys of the branch share.
    shared: usize,
    /// How many bytes to subtract from `shared` at the end of this branch, to get the larger branch around it.
    up: usize,
}

/// A requested page, and the server's answer.
pub(crate) struct RangePageResponse<'a> {
    /// The end of the requested range, exclusive.
    pub(crate) until: Vec<u8>,
    /// The first and the last key of the page, if it has any.
    pub(crate) keys: Option<(&'a [u8], &'a [u8])>,
    /// Whether the requested range has more keys after this page.
    pub(crate) more: bool,
    /// Number of keys in the requested range.
    pub(crate) count: i64,
}

impl ScanPrefixTracker {
    /// Removes and returns the branch of the page that begins at `from`. If none is stored, returns the root branch.
    pub(crate) fn take(&mut self, from: &[u8]) -> SharedKeyPrefix {
        let found = self.0.iter().position(|(begins, _)| begins == from);
        found
            .and_then(|at| self.0.remove(at))
            .map_or(SharedKeyPrefix { shared: 0, up: 1 }, |(_, branch)| branch)
    }

    /// Returns the key at which the scan's next page begins, and remembers the branch of that page. Returns `None` if
    /// the scan has reached `end`.
    pub(crate) fn next(
        &mut self,
        branch: SharedKeyPrefix,
        answer: RangePageResponse<'_>,
        end: &[u8],
    ) -> Option<Vec<u8>> {
        let (from, branch) = match answer.keys {
            Some((first, last)) if answer.more => {
                let mut shared = branch.shared;
                if answer.count > MAX_COUNTED && first != last {
                    shared = shared.max(first.iter().zip(last).take_while(|(a, b)| a == b).count());
                }
                ([last, b"\0"].concat(), SharedKeyPrefix { shared, up: 1 })
            }
            _ if answer.until == end => return None,
            keys => {
                let shared = branch.shared.saturating_sub(branch.up);
                (
                    answer.until,
                    SharedKeyPrefix {
                        shared,
                        up: if keys.is_some() { 1 } else { 2 * branch.up },
                    },
                )
            }
        };
        if self.0.len() == MAX_SCANS {
            self.0.pop_front();
        }
        self.0.push_back((from.clone(), branch));
        Some(from)
    }
}

impl SharedKeyPrefix {
    /// Returns the end (exclusive) of the range to request for a page that begins at the key `from`. That is the end of
    /// this branch, or `end` if that comes first. `end`: the end of the whole scan; a single zero byte means unbounded.
    pub(crate) fn until(self, from: &[u8], end: &[u8]) -> Vec<u8> {
        let branch = after_all(from.get(..self.shared).unwrap_or(from));
        let within = branch != b"\0" && (end == b"\0" || branch.as_slice() < end);
        if within { branch } else { end.to_vec() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Bound;

    use super::*;

    /// Reads a set page by page, as from a server. Returns the number of requests, and how many keys the server
    /// counted.
    fn read(keys: &BTreeSet<Vec<u8>>, from: &[u8], end: &[u8], limit: usize) -> (usize, usize) {
        let bounds = |from: &[u8], end: &[u8]| {
            let end = if end == b"\0" {
                Bound::Unbounded
            } else {
                Bound::Excluded(end.to_vec())
            };
            (Bound::Included(from.to_vec()), end)
        };
        let mut branches = ScanPrefixTracker::default();
        let mut found = Vec::new();
        let mut next = Some(from.to_vec());
        let mut asked = 0;
        let mut counted = 0;
        while let Some(from) = next {
            let branch = branches.take(&from);
            let until = branch.until(&from, end);
            assert!(
                until == b"\0" || until > from,
                "each page must start after the last one"
            );
            let all: Vec<_> = keys.range(bounds(&from, &until)).collect();
            let page = all.get(..limit).unwrap_or(&all);
            asked += 1;
            counted += all.len();
            found.extend(page.iter().map(|key| (*key).clone()));
            let keys = page
                .first()
                .zip(page.last())
                .map(|(first, last)| (first.as_slice(), last.as_slice()));
            let answer = RangePageResponse {
                until,
                keys,
                more: all.len() > page.len(),
                count: all.len() as i64,
            };
            next = branches.next(branch, answer, end);
        }
        assert!(
            found.iter().eq(keys.range(bounds(from, end))),
            "each key must be read once, in order"
        );
        (asked, counted)
    }

    #[test]
    fn pages_do_not_count_the_remaining_keys_again() {
        let nodes = (0..200_000u32)
            .map(|n| format!("/t/nodes/default/{:08x}-1", n.wrapping_mul(2_654_435_761)));
        let users = (0..50_000)
            .flat_map(|n| ["pwd", "mfa/0"].map(|what| format!("/t/web/users/user-{n}/{what}")));
        let other = (0..300).map(|n| format!("/t/{n}/only"));
        let keys: BTreeSet<_> = nodes
            .chain(users)
            .chain(other)
            .map(String::into_bytes)
            .collect();
        for (from, end) in [(&b"/t/."[..], &b"/t0"[..]), (b"\0", b"\0")] {
            let (asked, counted) = read(&keys, from, end, 500);
            assert!(asked < 2 * keys.len() / 500, "{asked} requests");
            // Counting everything after each page would make 90 million.
            assert!(counted < 30 * keys.len(), "{counted} keys");
        }
    }

    #[test]
    fn small_ranges_need_one_request_per_page() {
        let keys: BTreeSet<_> = (0..9_000)
            .map(|n| format!("/t/{n:05}/{}", n % 7).into_bytes())
            .collect();
        assert_eq!(read(&keys, b"/t/", b"/t0", 500).0, 18);
        assert_eq!(read(&BTreeSet::new(), b"\0", b"\0", 500), (1, 0));
    }

    #[test]
    fn unusual_keys_are_read_without_loss() {
        let mut keys: BTreeSet<Vec<u8>> = BTreeSet::new();
        for a in [0, 1, 0x7f, 0xfe, 0xff] {
            for b in 0..=u8::MAX {
                keys.extend((0..40).map(|n| [&[a][..], &vec![b; n % 4], &[n as u8; 2]].concat()));
            }
        }
        assert!(keys.len() > 3 * MAX_COUNTED as usize);
        // Small pages of all keys would take minutes.
        let few: BTreeSet<_> = keys.iter().step_by(97).cloned().collect();
        for (keys, limit) in [(&few, 1), (&few, 2), (&few, 7), (&keys, 500)] {
            read(keys, b"\0", b"\0", limit);
            read(keys, b"\x01", b"\xff\xff", limit);
        }
    }
}
