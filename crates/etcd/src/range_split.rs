//! Divides a range of keys into parts with about the same number of keys. Only counts keys, and reads no values.
//!
//! One request returns the key count and the first key of a range. `cuts` treats the keys as a tree with one level for
//! each byte. In each round it splits all branches that alone would fill more than half of a part, and counts their
//! pieces side by side.

use driftless_core::error::Result;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::key_codec::after_all;

/// LIMIT: the most count requests for dividing one range. The server answers each from its in-memory index.
const MAX_REQUESTS: usize = 2_000;
/// LIMIT: levels by which one round goes down a branch, and neighbours that it splits off at the top level.
const FAN_OUT: usize = 16;
/// LIMIT: concurrent requests.
const AT_ONCE: usize = 64;

/// Divides the keys from `from` to `end` into at most `parts` parts, and returns the keys at which to split. `end` is
/// exclusive; a single zero byte means unbounded. A part should have at least `least` keys. The callback
/// `ask` returns the key count and the first key of a range.
pub(crate) async fn cuts<F>(
    (from, end): (Vec<u8>, Vec<u8>),
    least: u64,
    parts: usize,
    ask: impl Fn(Vec<u8>, Vec<u8>) -> F,
) -> Result<Vec<Vec<u8>>>
where
    F: Future<Output = Result<(u64, Option<Vec<u8>>)>>,
{
    if parts < 2 {
        return Ok(Vec::new());
    }
    let mut uncounted = vec![(from, end)];
    let mut branches = Vec::new();
    let mut part = None;
    let mut left = MAX_REQUESTS;
    while !uncounted.is_empty() {
        let asked: Vec<_> = uncounted
            .iter()
            .map(|(from, end)| ask(from.clone(), end.clone()))
            .collect();
        let counted: Vec<_> = stream::iter(asked).buffered(AT_ONCE).try_collect().await?;
        for ((_, end), (count, first)) in std::mem::take(&mut uncounted).into_iter().zip(counted) {
            if part.is_none() && count < 2 * least {
                return Ok(Vec::new());
            }
            let (part, Some(first)) = (
                *part.get_or_insert(count.div_ceil(parts as u64).max(least)),
                first,
            ) else {
                continue;
            };
            if count > part.div_ceil(2) && left > 0 {
                let bounds = [vec![first.clone()], inner_bounds(&first, &end), vec![end]].concat();
                left = left.saturating_sub(bounds.len());
                uncounted.extend(
                    bounds
                        .windows(2)
                        .map(|pair| (pair[0].clone(), pair[1].clone())),
                );
            } else {
                branches.push((first, count));
            }
        }
    }
    branches.sort();
    let mut cuts = Vec::new();
    let mut passed = 0;
    for (first, count) in branches {
        if part.is_some_and(|part| passed >= part * (cuts.len() as u64 + 1))
            && cuts.len() + 1 < parts
        {
            cuts.push(first);
        }
        passed += count;
    }
    Ok(cuts)
}

/// Returns the keys at which to split the branch from its `first` key to `end`, in their order.
fn inner_bounds(first: &[u8], end: &[u8]) -> Vec<Vec<u8>> {
    let is_inside = |bound: &Vec<u8>| **bound > *first && (end == b"\0" || **bound < *end);
    let levels = (1..=first.len())
        .map(|length| after_all(&first[..length]))
        .chain([[first, b"\0"].concat()]);
    let mut bounds: Vec<_> = levels.filter(is_inside).take(FAN_OUT).collect();
    let neighbours = std::iter::successors(bounds.first().cloned(), |bound| {
        Some(after_all(bound)).filter(is_inside)
    });
    bounds.extend(neighbours.take(FAN_OUT));
    bounds.sort();
    bounds.dedup();
    bounds
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::ops::Bound;

    use super::*;

    /// Returns the cuts of a set of keys, the sizes of the parts, and the number of requests.
    fn cut(
        keys: &BTreeSet<Vec<u8>>,
        from: &[u8],
        end: &[u8],
        parts: usize,
    ) -> (Vec<Vec<u8>>, Vec<usize>, usize) {
        let asked = Cell::new(0);
        let range = |from: &[u8], end: &[u8]| {
            let end = if end == b"\0" {
                Bound::Unbounded
            } else {
                Bound::Excluded(end.to_vec())
            };
            keys.range((Bound::Included(from.to_vec()), end))
                .cloned()
                .collect::<Vec<_>>()
        };
        let ask = |from: Vec<u8>, end: Vec<u8>| {
            asked.set(asked.get() + 1);
            let found = range(&from, &end);
            async move { Ok((found.len() as u64, found.first().cloned())) }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let cuts = runtime
            .block_on(cuts((from.to_vec(), end.to_vec()), 1, parts, ask))
            .unwrap();
        assert!(cuts.is_sorted() && cuts.len() < parts.max(1));
        let begins = std::iter::once(from.to_vec()).chain(cuts.iter().cloned());
        let ends = cuts.iter().cloned().chain([end.to_vec()]);
        let sizes: Vec<_> = begins
            .zip(ends)
            .map(|(from, end)| range(&from, &end).len())
            .collect();
        assert_eq!(
            sizes.iter().sum::<usize>(),
            range(from, end).len(),
            "the parts must contain every key"
        );
        (cuts, sizes, asked.get())
    }

    #[test]
    fn parts_have_similar_sizes_and_need_few_requests() {
        let nodes = (0..20_000u32).map(|n| {
            format!("/t//nodes/default/{:08x}", n.wrapping_mul(2_654_435_761)).into_bytes()
        });
        let rest = (0..5_000).map(|n| format!("/t//web/users/user-{n}/pwd").into_bytes());
        let keys: BTreeSet<_> = nodes.chain(rest).collect();
        for parts in [2, 4, 16, 64] {
            let (_, sizes, asked) = cut(&keys, b"/t/.", b"/t/0", parts);
            assert_eq!(sizes.len(), parts);
            let most = *sizes.iter().max().unwrap();
            assert!(most <= 2 * 25_000 / parts, "{parts}: {sizes:?}");
            assert!(asked < 120 * parts, "{parts}: {asked} requests");
        }
    }

    #[test]
    fn unusual_keys_are_divided_without_loss() {
        let set =
            |keys: &[&[u8]]| -> BTreeSet<Vec<u8>> { keys.iter().map(|key| key.to_vec()).collect() };
        for keys in [
            set(&[]),
            set(&[b"a"]),
            set(&[b"a", b"a\0", b"a\0\0"]),
            set(&[b"\xff", b"\xff\xff", b"\xff\xff\xff"]),
            set(&[b"k", b"ka", b"kb", b"kba", b"kbb", b"l"]),
        ] {
            for parts in 1..6 {
                let (cuts, ..) = cut(&keys, b"\0", b"\0", parts);
                assert!(cuts.len() < keys.len().max(1));
            }
        }
        let (cuts, sizes, _) = cut(&set(&[b"k", b"ka", b"kb", b"kc"]), b"\0", b"\0", 2);
        assert_eq!((cuts, sizes), (vec![b"kb".to_vec()], vec![2, 2]));
        let (cuts, _, asked) = cut(&set(&[b"k", b"ka", b"kb", b"kc"]), b"\0", b"\0", 1);
        assert_eq!((cuts.len(), asked), (0, 0));
    }
}
