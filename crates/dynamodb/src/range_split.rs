//! Divides Teleport's keys into parts of about equal size, while reading only a few of the keys.
//!
//! DynamoDB cannot count keys without reading their items. A *probe* requests the first keys of a range. It returns
//! only keys, but costs read units for the whole items. To need few probes, [`cuts`] treats the keys as a prefix tree:
//! a *branch* holds all keys with the same prefix. A branch is *heavy* if it has enough keys to fill a probe. `cuts`
//! splits heavy branches, level by level, until there are several heavy branches per part. If a heavy branch stays
//! unsplit, `cuts` estimates its size from the sibling branches that were split.

use std::future::Future;

use driftless_core::error::Result;
use futures_util::future::try_join_all;
use parking_lot::Mutex;

/// LIMIT: keys that one probe of a range returns.
const PROBE_KEYS: usize = 50;
/// [`cuts`] stops splitting when there are this many heavy branches per part. A higher number makes the parts more even
/// in size.
const BRANCHES: usize = 4;
/// LIMIT: how many requests one call of [`cuts`] may send.
const REQUESTS: usize = 150;
/// LIMIT: branches that are split side by side.
const AT_ONCE: usize = 6;

/// LIMIT: the most keys that one call of [`cuts`] reads, even in a huge table.
pub(crate) const MAX_KEYS: usize = REQUESTS * PROBE_KEYS;

/// A range of keys that begin with the same characters.
struct KeyPrefixRange {
    first: String,
    /// The end of the range, exclusive.
    end: String,
    /// How many keys the branch has, counted or estimated.
    count: usize,
    is_split: bool,
}

impl KeyPrefixRange {
    fn heavy(&self) -> bool {
        self.count >= PROBE_KEYS
    }
}

/// Which keys of a range to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyProbeQuery {
    /// The first keys of the range, at most this many.
    First(usize),
    /// The last key of the range.
    Last,
}

/// Sends the requests for keys, and counts how many more are allowed.
struct RangeSplitKeyProber<A> {
    ask: A,
    left: Mutex<usize>,
}

impl<A, F> RangeSplitKeyProber<A>
where
    A: Fn(String, String, KeyProbeQuery) -> F,
    F: Future<Output = Result<Vec<String>>>,
{
    /// Returns `None` if no more requests are allowed.
    async fn ask(
        &self,
        from: &str,
        end: &str,
        query: KeyProbeQuery,
    ) -> Result<Option<Vec<String>>> {
        match &mut *self.left.lock() {
            0 => return Ok(None),
            left => *left -= 1,
        }
        (self.ask)(from.to_owned(), end.to_owned(), query)
            .await
            .map(Some)
    }

    /// Splits the branch `whole` at the first character in which its keys differ. Returns the new branches in order, or
    /// `None` if the requests run out.
    async fn split(&self, whole: &KeyPrefixRange) -> Result<Option<Vec<KeyPrefixRange>>> {
        let Some(last) = self
            .ask(&whole.first, &whole.end, KeyProbeQuery::Last)
            .await?
            .and_then(|mut keys| keys.pop())
        else {
            return Ok(None);
        };
        let depth = whole
            .first
            .chars()
            .zip(last.chars())
            .take_while(|(one, other)| one == other)
            .count();
        let mut found = Vec::new();
        let mut from = whole.first.clone();
        while from <= last {
            let Some(keys) = self
                .ask(&from, &whole.end, KeyProbeQuery::First(PROBE_KEYS))
                .await?
            else {
                return Ok(None);
            };
            let mut branches: Vec<_> = keys
                .chunk_by(|one, other| prefix_end(one, depth) > *other)
                .collect();
            // A full probe may end within a branch. The next one counts that.
            if keys.len() == PROBE_KEYS && branches.len() > 1 {
                branches.pop();
            }
            for keys in branches {
                from = prefix_end(&keys[0], depth);
                let end = from.clone().min(whole.end.clone());
                found.push(KeyPrefixRange {
                    first: keys[0].clone(),
                    end,
                    count: keys.len(),
                    is_split: false,
                });
            }
            if keys.len() < PROBE_KEYS {
                break;
            }
        }
        Ok(Some(found))
    }
}

/// Divides the keys from `from` up to `end` into at most `parts` parts. Returns the boundaries: the first key of each
/// part after the first. The callback `ask` reads the first keys or the last key of a range, as the [`KeyProbeQuery`] says.
pub(crate) async fn cuts<F>(
    from: &str,
    end: &str,
    parts: usize,
    ask: impl Fn(String, String, KeyProbeQuery) -> F,
) -> Result<Vec<String>>
where
    F: Future<Output = Result<Vec<String>>>,
{
    if parts < 2 {
        return Ok(Vec::new());
    }
    let prober = RangeSplitKeyProber {
        ask,
        left: Mutex::new(REQUESTS),
    };
    let seen = prober
        .ask(from, end, KeyProbeQuery::First(PROBE_KEYS))
        .await?
        .unwrap_or_default();
    let Some(first) = seen.first() else {
        return Ok(Vec::new());
    };
    let mut all = vec![KeyPrefixRange {
        first: first.clone(),
        end: end.to_owned(),
        count: seen.len(),
        is_split: false,
    }];
    let mut level = 0..1;
    let mut families = Vec::new();
    let heavy = |all: &[KeyPrefixRange]| all.iter().filter(|branch| branch.heavy()).count();
    while (1..parts.saturating_mul(BRANCHES)).contains(&heavy(&all[level.clone()])) {
        let next = all.len();
        for some in level
            .filter(|at| all[*at].heavy())
            .collect::<Vec<_>>()
            .chunks(AT_ONCE)
        {
            let split = try_join_all(some.iter().map(|at| prober.split(&all[*at]))).await?;
            for (at, inner) in some
                .iter()
                .zip(split)
                .filter_map(|(at, inner)| Some((*at, inner?)))
            {
                families.push((at, all.len()..all.len() + inner.len()));
                all.extend(inner);
            }
        }
        level = next..all.len();
    }
    // Count from the leaves up: a split branch has as many keys as its children together.
    for (parent, inner) in families.into_iter().rev() {
        all[parent].count = weigh(&mut all[inner]);
        all[parent].is_split = true;
    }
    all.retain(|branch| !branch.is_split);
    all.sort_unstable_by(|a, b| a.first.cmp(&b.first));
    all.dedup_by(|a, b| a.first == b.first);
    Ok(evenly(all, parts))
}

/// Returns how many keys `branches` have together. The count of a heavy branch that was not split is only a lower
/// bound, so this function first raises that count to the mean count of the split branches.
fn weigh(branches: &mut [KeyPrefixRange]) -> usize {
    let known: Vec<usize> = branches
        .iter()
        .filter(|branch| branch.is_split)
        .map(|branch| branch.count)
        .collect();
    let mean = known.iter().sum::<usize>() / known.len().max(1);
    for branch in branches
        .iter_mut()
        .filter(|branch| !branch.is_split && branch.heavy())
    {
        branch.count = branch.count.max(mean);
    }
    branches.iter().map(|branch| branch.count).sum()
}

fn evenly(branches: Vec<KeyPrefixRange>, parts: usize) -> Vec<String> {
    let part = branches
        .iter()
        .map(|branch| branch.count)
        .sum::<usize>()
        .div_ceil(parts)
        .max(1);
    let mut cuts = Vec::new();
    let mut passed = 0;
    for branch in branches {
        if passed >= part * (cuts.len() + 1) && cuts.len() + 1 < parts {
            cuts.push(branch.first);
        }
        passed += branch.count;
    }
    cuts
}

/// Returns the exclusive upper bound of the keys that begin with the first `depth + 1` characters of `key`.
fn prefix_end(key: &str, depth: usize) -> String {
    let Some((at, last)) = key.char_indices().nth(depth) else {
        // `key` has no character at `depth`, so the range holds only `key` itself.
        return format!("{key}\0");
    };
    let head = key.get(..at).unwrap_or_default();
    // Skips surrogates, which are not characters.
    let next = (u32::from(last) + 1..=u32::from(char::MAX)).find_map(char::from_u32);
    next.map_or_else(
        || format!("{head}{last}{}", char::MAX),
        |next| format!("{head}{next}"),
    )
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use super::*;

    fn cut(keys: &BTreeSet<String>, parts: usize) -> (Vec<usize>, usize) {
        let read = Cell::new(0);
        let ask = |from: String, end: String, query: KeyProbeQuery| {
            let range = keys.range(from..end);
            let found: Vec<_> = match query {
                KeyProbeQuery::First(most) => range.take(most).cloned().collect(),
                KeyProbeQuery::Last => range.last().cloned().into_iter().collect(),
            };
            read.set(read.get() + found.len());
            async move { Ok(found) }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let cuts = runtime.block_on(cuts("t", "u", parts, ask)).unwrap();
        assert!(cuts.is_sorted() && cuts.len() < parts.max(1));
        let begins = std::iter::once("t".to_owned()).chain(cuts.iter().cloned());
        let ends = cuts.iter().cloned().chain(["u".to_owned()]);
        let sizes: Vec<_> = begins
            .zip(ends)
            .map(|(from, end)| keys.range(from..end).count())
            .collect();
        assert_eq!(
            sizes.iter().sum::<usize>(),
            keys.len(),
            "the parts must contain every key"
        );
        (sizes, read.get())
    }

    #[test]
    fn parts_are_of_similar_size_and_few_keys_are_read() {
        let nodes = (0..40_000u32)
            .map(|n| format!("t/nodes/default/{:08x}", n.wrapping_mul(2_654_435_761)));
        let rest = (0..300).map(|n| format!("t/web/users/user-{n}/pwd"));
        let keys: BTreeSet<_> = nodes.chain(rest).collect();
        for parts in [2, 4, 16] {
            let (sizes, read) = cut(&keys, parts);
            assert_eq!(sizes.len(), parts);
            let most = *sizes.iter().max().unwrap();
            assert!(most <= 3 * 40_300 / parts, "{parts}: {sizes:?}");
            assert!(read <= MAX_KEYS + REQUESTS, "{parts}: {read}");
        }
    }

    #[test]
    fn unusual_keys_are_divided_without_loss() {
        let max = char::MAX;
        for keys in [
            vec![],
            vec!["t".to_owned()],
            vec!["t".into(), "t\0".into(), "t\0\0".into()],
            vec![
                format!("t{max}"),
                format!("t{max}{max}"),
                "t\u{d7ff}".into(),
                "t\u{e000}".into(),
            ],
        ] {
            let keys: BTreeSet<_> = keys.into_iter().collect();
            for parts in 1..5 {
                cut(&keys, parts);
            }
        }
        let many: BTreeSet<_> = (0..999).map(|n| format!("t{}", "x".repeat(n))).collect();
        cut(&many, 8);
        assert_eq!(cut(&many, 1).1, 0);
    }
}
