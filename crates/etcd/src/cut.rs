//! Divides a range of keys into parts with about the same number of keys. Only counts keys, and reads no values.
//!
//! One request returns the key count and the first key of a range. `cuts` treats the keys as a tree with one level for
//! each byte. It splits a branch further if the branch alone would fill more than half of a part.

use driftless_core::error::Result;

use crate::layout::after_all;

/// LIMIT: the most count requests for dividing one range. The server answers each from its in-memory index.
const MAX_REQUESTS: usize = 2_000;

/// A branch of the tree: keys that begin with the same bytes.
struct Branch {
    first: Vec<u8>,
    /// The end of the branch's key range, exclusive.
    end: Vec<u8>,
    count: u64,
    /// How many leading bytes all keys of the branch share.
    depth: usize,
}

/// Divides the keys from `from` to `end` into at most `parts` parts, and returns the keys at which to split. `end` is
/// exclusive; a single zero byte means unbounded. `depth` is the length of the prefix that all keys share. The callback
/// `ask` returns the key count and the first key of a range.
pub(crate) async fn cuts<F>(
    (from, end): (Vec<u8>, Vec<u8>),
    depth: usize,
    parts: usize,
    ask: impl Fn(Vec<u8>, Vec<u8>) -> F,
) -> Result<Vec<Vec<u8>>>
where
    F: Future<Output = Result<(u64, Option<Vec<u8>>)>>,
{
    let (total, first) = ask(from, end.clone()).await?;
    let (Some(first), true) = (first, parts > 1) else { return Ok(Vec::new()) };
    let part = total.div_ceil(parts as u64).max(1);
    let mut left = MAX_REQUESTS;
    let mut open = vec![Branch { first, end, count: total, depth }];
    let (mut cuts, mut passed) = (Vec::new(), 0);
    while let Some(branch) = open.pop() {
        if branch.count > part.div_ceil(2) && branch.count > 1 && left > 0 {
            let mut inner = branches(branch, &mut left, &ask).await?;
            inner.reverse();
            open.extend(inner);
            continue;
        }
        if passed >= part * (cuts.len() as u64 + 1) && cuts.len() + 1 < parts {
            cuts.push(branch.first);
        }
        passed += branch.count;
    }
    Ok(cuts)
}

/// Splits the branch `whole` into sub-branches, one for each value of the byte after its shared prefix. Returns them in
/// key order. `left`: how many more count requests this function may send.
async fn branches<F>(whole: Branch, left: &mut usize, ask: &impl Fn(Vec<u8>, Vec<u8>) -> F) -> Result<Vec<Branch>>
where
    F: Future<Output = Result<(u64, Option<Vec<u8>>)>>,
{
    let mut found = Vec::new();
    let (mut first, mut remaining) = (whole.first, whole.count);
    loop {
        let next = match first.get(..=whole.depth) {
            Some(head) => after_all(head),
            // The first key is exactly the shared bytes. It becomes a branch of its own.
            None => [&first[..], b"\0"].concat(),
        };
        let ended = next == b"\0" || (whole.end != b"\0" && next >= whole.end);
        let (later, key) = if ended || *left == 0 {
            (0, None)
        } else {
            *left -= 1;
            ask(next.clone(), whole.end.clone()).await?
        };
        let end = if key.is_some() { next } else { whole.end.clone() };
        // Clients write keys between two counts, so `later` may be larger than `remaining`.
        let count = remaining.saturating_sub(later);
        found.push(Branch { first, end, count, depth: whole.depth + 1 });
        let Some(key) = key else { return Ok(found) };
        (first, remaining) = (key, later);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;
    use std::ops::Bound;

    use super::*;

    /// Returns the cuts of a set of keys, the sizes of the parts, and the number of requests.
    fn cut(keys: &BTreeSet<Vec<u8>>, from: &[u8], end: &[u8], parts: usize) -> (Vec<Vec<u8>>, Vec<usize>, usize) {
        let asked = Cell::new(0);
        let range = |from: &[u8], end: &[u8]| {
            let end = if end == b"\0" { Bound::Unbounded } else { Bound::Excluded(end.to_vec()) };
            keys.range((Bound::Included(from.to_vec()), end)).cloned().collect::<Vec<_>>()
        };
        let ask = |from: Vec<u8>, end: Vec<u8>| {
            asked.set(asked.get() + 1);
            let found = range(&from, &end);
            async move { Ok((found.len() as u64, found.first().cloned())) }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let cuts = runtime.block_on(cuts((from.to_vec(), end.to_vec()), 0, parts, ask)).unwrap();
        assert!(cuts.is_sorted() && cuts.len() < parts.max(1));
        let begins = std::iter::once(from.to_vec()).chain(cuts.iter().cloned());
        let ends = cuts.iter().cloned().chain([end.to_vec()]);
        let sizes: Vec<_> = begins.zip(ends).map(|(from, end)| range(&from, &end).len()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), range(from, end).len(), "the parts must contain every key");
        (cuts, sizes, asked.get())
    }

    #[test]
    fn parts_have_similar_sizes_and_need_few_requests() {
        let nodes =
            (0..20_000u32).map(|n| format!("/t//nodes/default/{:08x}", n.wrapping_mul(2_654_435_761)).into_bytes());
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
        let set = |keys: &[&[u8]]| -> BTreeSet<Vec<u8>> { keys.iter().map(|key| key.to_vec()).collect() };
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
        assert_eq!((cuts.len(), asked), (0, 1));
    }
}
