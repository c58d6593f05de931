//! Converts a commit's changes into operations of one transaction. Pure: the caller passes the clock and the leases.
//!
//! Invariants: no key appears in two operations, because etcd refuses that. No operation overwrites driftless' own
//! records. A put of a row that has already expired becomes a delete. Otherwise the expired row could stay forever, or
//! reappear.

use std::collections::{BTreeSet, HashMap};

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeOp, ChangeSelection, DataLayout, RowChange, UnixMicros};
use etcd_client::{DeleteOptions, PutOptions, TxnOp};

use crate::key_codec::{EtcdKeyCodec, OURS};
use crate::lease_grants::{ExpiryBucket, bucket};
use crate::row_body::EtcdRowBody;

/// What a commit does with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EtcdKeyWrite<'a> {
    Delete,
    Put(&'a [u8], Option<ExpiryBucket>),
}

/// The changes of a commit, folded so that there is at most one per key.
pub(crate) struct CoalescedKeyChanges<'a> {
    keys: &'a EtcdKeyCodec,
    /// Stored keys, each with what happens to it.
    rows: Vec<(Vec<u8>, EtcdKeyWrite<'a>)>,
    /// Whether the commit clears the destination: it deletes all keys of the layout, except those that it writes.
    pub clears: bool,
    /// The buckets of expiry times for which the rows need a lease.
    pub buckets: BTreeSet<ExpiryBucket>,
}

impl<'a> CoalescedKeyChanges<'a> {
    /// Folds the changes of a commit to at most one per key. `now`: the time of the write, which decides what has
    /// expired.
    pub(crate) fn of(
        changes: &'a ChangeSelection,
        keys: &'a EtcdKeyCodec,
        now: UnixMicros,
    ) -> Result<Self> {
        let mut folded = Self {
            keys,
            rows: Vec::new(),
            clears: false,
            buckets: BTreeSet::new(),
        };
        let mut index: HashMap<&[u8], usize> = HashMap::with_capacity(changes.len());
        for row in changes.iter() {
            if row.op == ChangeOp::Clear {
                if keys.layout() == DataLayout::Raw {
                    return Err(Error::bug(
                        "cannot write changes: a raw etcd source must not clear the destination",
                    ));
                }
                folded.clears = true;
                folded.rows.clear();
                index.clear();
                continue;
            }
            let what = what(row, keys.layout(), now)?;
            match index.get(row.key) {
                Some(&at) => folded.rows[at].1 = what,
                None => {
                    index.insert(row.key, folded.rows.len());
                    folded.rows.push((stored(row.key, keys)?, what));
                }
            }
        }
        let buckets = folded.rows.iter().filter_map(|(_, what)| match what {
            EtcdKeyWrite::Put(_, bucket) => *bucket,
            EtcdKeyWrite::Delete => None,
        });
        folded.buckets = buckets.collect();
        Ok(folded)
    }

    /// Returns an upper bound for the number of operations that the changes need. If the commit clears the destination,
    /// this includes the range deletes between the written keys.
    pub(crate) fn len(&self) -> usize {
        let puts = self
            .rows
            .iter()
            .filter(|(_, what)| *what != EtcdKeyWrite::Delete)
            .count();
        if self.clears {
            2 * puts + 1
        } else {
            self.rows.len()
        }
    }

    /// Returns the operation that deletes all keys of the layout, for a separate transaction before the commit.
    pub(crate) fn clear(&self) -> TxnOp {
        let from = self.keys.first(b"");
        let end = self.keys.end(b"");
        TxnOp::delete(from, Some(DeleteOptions::new().with_range(end)))
    }

    /// Appends the operations to `out`. `leases` has a lease for each bucket. `cleared`: a separate transaction has
    /// already deleted all keys.
    pub(crate) fn operations(
        mut self,
        leases: &HashMap<ExpiryBucket, i64>,
        cleared: bool,
        out: &mut Vec<TxnOp>,
    ) -> Result<()> {
        if self.clears {
            self.rows.retain(|(_, what)| *what != EtcdKeyWrite::Delete);
            if !cleared {
                self.clear_around(out);
            }
        }
        for (key, what) in self.rows {
            let options =
                |bucket: Option<ExpiryBucket>| match bucket.map(|bucket| leases.get(&bucket)) {
                    None => Ok(PutOptions::new()),
                    Some(Some(lease)) => Ok(PutOptions::new().with_lease(*lease)),
                    Some(None) => Err(Error::bug(
                        "cannot write changes: no lease was granted for a key that expires",
                    )),
                };
            out.push(match what {
                EtcdKeyWrite::Delete => TxnOp::delete(key, None),
                EtcdKeyWrite::Put(value, bucket) => {
                    let value = self.keys.stored_value(value);
                    let value = value.ok_or_else(|| {
                        Error::bug("cannot write changes: the value of a put is empty")
                    })?;
                    TxnOp::put(key, value, Some(options(bucket)?))
                }
            });
        }
        Ok(())
    }

    /// Appends operations that delete all keys except those that this commit writes. etcd refuses a transaction that
    /// writes a key and also deletes a range around it. So each operation deletes the range between two written keys.
    fn clear_around(&self, out: &mut Vec<TxnOp>) {
        let mut puts: Vec<&[u8]> = self.rows.iter().map(|(key, _)| &key[..]).collect();
        puts.sort_unstable();
        let mut from = self.keys.first(b"");
        for key in puts {
            if from[..] < *key {
                out.push(TxnOp::delete(
                    from,
                    Some(DeleteOptions::new().with_range(key)),
                ));
            }
            from = [key, b"\0"].concat();
        }
        out.push(TxnOp::delete(
            from,
            Some(DeleteOptions::new().with_range(self.keys.end(b""))),
        ));
    }
}

fn what<'a>(row: RowChange<'a>, layout: DataLayout, now: UnixMicros) -> Result<EtcdKeyWrite<'a>> {
    Ok(match row.op {
        ChangeOp::Delete | ChangeOp::Clear => EtcdKeyWrite::Delete,
        // An etcd source sends whole rows, and driftless completes the rows of other backends before this.
        ChangeOp::Patch => {
            return Err(Error::bug(
                "cannot write changes: etcd accepts only whole rows, not patches",
            ));
        }
        ChangeOp::Put => {
            let body = EtcdRowBody::decode(row.body)?;
            let unstorable = layout == DataLayout::Cluster && body.value.is_empty();
            let delete = unstorable || body.expired(now);
            if delete {
                EtcdKeyWrite::Delete
            } else {
                EtcdKeyWrite::Put(body.value, body.expires.map(bucket))
            }
        }
    })
}

fn stored(key: &[u8], keys: &EtcdKeyCodec) -> Result<Vec<u8>> {
    let stored = keys.stored(key);
    if stored.starts_with(OURS) {
        return Err(Error::rejected(
            "cannot write changes: a key would begin with /driftless/, which is for driftless' own records; change \
             `prefix`",
        ));
    }
    if stored.is_empty() {
        return Err(Error::rejected(
            "cannot write changes: a source key consists only of the source's `prefix`, so it would be an empty key in \
             the destination; set a `prefix` in `dst`",
        ));
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::model::ChangeBatch;

    use super::*;

    const NOW: UnixMicros = 1_775_044_800_000_000;

    fn put(expires: Option<UnixMicros>, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        EtcdRowBody {
            expires,
            revision: 0,
            granted: 0,
            value,
        }
        .encode(&mut out);
        out
    }

    fn changes(rows: &[(ChangeOp, &str, Vec<u8>)]) -> ChangeSelection {
        let mut batch = ChangeBatch::unpooled();
        let table = batch.table(&Arc::default());
        for (op, key, body) in rows {
            batch.push(*op, false, table, key.as_bytes(), body, 0);
        }
        ChangeSelection::of(&Arc::new(batch))
    }

    fn teleport() -> EtcdKeyCodec {
        EtcdKeyCodec::new(DataLayout::Cluster, b"/t/")
    }

    fn rows(rows: &[(ChangeOp, &str, Vec<u8>)]) -> Vec<String> {
        let changes = changes(rows);
        let keys = teleport();
        let folded = CoalescedKeyChanges::of(&changes, &keys, NOW).unwrap();
        folded
            .rows
            .iter()
            .map(|(key, what)| format!("{} {what:?}", String::from_utf8_lossy(key)))
            .collect()
    }

    #[test]
    fn last_change_of_each_key_wins() {
        let later = Some(NOW + 7_000_000);
        let all = [
            (ChangeOp::Put, "/a", put(None, b"1")),
            (ChangeOp::Put, "/b", put(None, b"1")),
            (ChangeOp::Delete, "/a", vec![]),
            (ChangeOp::Put, "/b", put(later, b"2")),
            (ChangeOp::Delete, "/c", vec![]),
            (ChangeOp::Put, "/c", put(None, b"3")),
        ];
        let end = bucket(NOW + 7_000_000);
        assert_eq!(
            rows(&all),
            [
                "/t//a Delete".into(),
                format!("/t//b Put([50], Some({end}))"),
                "/t//c Put([51], None)".into()
            ]
        );
    }

    #[test]
    fn expired_and_empty_values_are_deleted() {
        let all = [
            (ChangeOp::Put, "/past", put(Some(NOW), b"1")),
            (ChangeOp::Put, "/empty", put(None, b"")),
            (ChangeOp::Put, "/lives", put(Some(NOW + 1), b"1")),
        ];
        let end = bucket(NOW + 1);
        let live = format!("/t//lives Put([49], Some({end}))");
        assert_eq!(rows(&all), ["/t//past Delete", "/t//empty Delete", &live]);
        let changes = changes(&all);
        let keys = teleport();
        let folded = CoalescedKeyChanges::of(&changes, &keys, NOW).unwrap();
        assert_eq!(folded.buckets.len(), 1);
        let mut out = Vec::new();
        assert!(
            folded.operations(&HashMap::new(), false, &mut out).is_err(),
            "a key that expires must have a lease"
        );
        let holes = self::changes(&[(ChangeOp::Patch, "/a", vec![])]);
        assert!(CoalescedKeyChanges::of(&holes, &keys, NOW).is_err());
    }

    #[test]
    fn clear_keeps_only_later_puts() {
        let all = [
            (ChangeOp::Put, "/old", put(None, b"1")),
            (ChangeOp::Clear, "", vec![]),
            (ChangeOp::Put, "/b", put(None, b"2")),
            (ChangeOp::Put, "/a", put(None, b"1")),
            (ChangeOp::Delete, "/c", vec![]),
        ];
        let changes = changes(&all);
        let keys = teleport();
        let folded = CoalescedKeyChanges::of(&changes, &keys, NOW).unwrap();
        assert_eq!(folded.len(), 5);
        let mut out = Vec::new();
        folded.operations(&HashMap::new(), false, &mut out).unwrap();
        let text = format!("{out:?}");
        assert_eq!(out.len(), 5, "{text}");
        let bytes = |key: &[u8]| format!("key: {key:?}, range_end: ");
        for from in [&b"/t/."[..], b"/t//a\0", b"/t//b\0"] {
            assert!(text.contains(&bytes(from)), "{from:?} of {text}");
        }
        let folded = CoalescedKeyChanges::of(&changes, &keys, NOW).unwrap();
        let mut out = Vec::new();
        folded.operations(&HashMap::new(), true, &mut out).unwrap();
        assert_eq!(out.len(), 2);
        let raw = EtcdKeyCodec::new(DataLayout::Raw, b"");
        assert!(CoalescedKeyChanges::of(&changes, &raw, NOW).is_err());
    }

    #[test]
    fn own_records_are_never_overwritten() {
        let near = EtcdKeyCodec::new(DataLayout::Raw, b"/drift");
        for (key, refused) in [("less/lane/s/0/0/epoch", true), ("wood", false)] {
            let changes = changes(&[(ChangeOp::Put, key, put(None, b"1"))]);
            assert_eq!(
                CoalescedKeyChanges::of(&changes, &near, NOW).is_err(),
                refused
            );
        }
        let changes = changes(&[(ChangeOp::Put, "", put(None, b"1"))]);
        assert!(
            CoalescedKeyChanges::of(&changes, &EtcdKeyCodec::new(DataLayout::Raw, b""), NOW)
                .is_err()
        );
    }
}
