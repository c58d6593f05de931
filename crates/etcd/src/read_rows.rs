//! Reads rows from a cluster, by range or by key. A reader reads either at the newest revision or at a fixed revision.
//!
//! etcd limits a page by keys, not by bytes. So the reader chooses a page's key count from the size of recent rows. A
//! read at the newest revision sees every write that finished before the request. If a row's lease has already ended,
//! the reader reads the row again, because another write may have given the key a newer lease.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, DataLayout};
use driftless_core::telemetry;
use etcd_client::proto::{PbKeyValue, PbRangeResponse, PbTxnOpResponse};
use etcd_client::{Error as ClientError, GetOptions, GetResponse, Txn, TxnOp, TxnResponse};
use parking_lot::Mutex;

use crate::connect::lease_expiry_reader::{
    LeaseExpiry, LeaseExpiryReader, {self},
};
use crate::connect::{EtcdCluster, EtcdResult, MAX_ANSWER};
use crate::errors::{EtcdErrorCause, cause};
use crate::key_codec::EtcdKeyCodec;
use crate::page_bounds::{RangePageResponse, ScanPrefixTracker};
use crate::row_body;

/// LIMIT: keys of one page. The server builds the whole answer in memory before the client can refuse it as too large.
/// In the worst case, each value has 1.5 MiB, etcd's default limit. Then one page takes 750 MiB of the server's memory.
const MAX_KEYS: usize = 500;
/// LIMIT: the same in Teleport's layout. Its items are small, and its auth servers read whole prefixes at once.
const MAX_ITEMS: usize = 4_000;
/// LIMIT: bytes of one page, so that the answer stays far below [`MAX_ANSWER`] even if its values turn out large.
const PAGE_BYTES: usize = 2 << 20;
/// LIMIT: operations per transaction, etcd's default. If the server refuses that many, the reader sends fewer.
const MAX_OPS: usize = 128;

/// Reads rows of one prefix.
#[derive(Clone)]
pub(crate) struct EtcdRowReader {
    pub(crate) cluster: EtcdCluster,
    pub(crate) keys: Arc<EtcdKeyCodec>,
    pub(crate) leases: LeaseExpiryReader,
    /// The revision to read at; `None`: the newest.
    at: Option<i64>,
    guess: Arc<Mutex<PageSizeEstimates>>,
    branches: Arc<Mutex<ScanPrefixTracker>>,
}

/// Estimates for the size of the next request.
#[derive(Clone, Copy, Debug)]
struct PageSizeEstimates {
    /// The expected size of a row in bytes.
    row: usize,
    /// How many operations the server accepts in one transaction.
    ops: usize,
    /// Whether unreadable values were already reported.
    reported: bool,
}

impl EtcdCluster {
    /// Asks the cluster for its id. The id may have changed since driftless connected, because another cluster may have
    /// taken over the address.
    pub(crate) async fn current_id(&self) -> Result<u64> {
        EtcdRowReader::new(self)
            .newest()
            .await
            .map(|(cluster, _)| cluster)
    }
}

impl EtcdRowReader {
    pub(crate) fn new(cluster: &EtcdCluster) -> Self {
        let options = cluster.options();
        Self {
            cluster: cluster.clone(),
            keys: Arc::new(EtcdKeyCodec::new(options.layout, options.prefix.as_bytes())),
            leases: LeaseExpiryReader::new(cluster),
            at: None,
            // LIMIT: the first guess is high, so the first page is small. Its rows then correct the guess.
            guess: Arc::new(Mutex::new(PageSizeEstimates {
                row: 8 << 10,
                ops: MAX_OPS,
                reported: false,
            })),
            branches: Arc::default(),
        }
    }

    /// Returns a copy of this reader that reads at `revision`, or at the newest revision for `None`.
    pub(crate) fn at(&self, revision: Option<i64>) -> Self {
        Self {
            at: revision,
            ..self.clone()
        }
    }

    fn guess<T>(&self, f: impl FnOnce(&mut PageSizeEstimates) -> T) -> T {
        f(&mut self.guess.lock())
    }

    /// Fails if a cluster is under the prefix with a final slash added or removed, and none is under the prefix itself.
    /// Teleport does not normalize its prefix, so the two spellings have different keys.
    async fn refuse_misspelled_prefix(&self) -> Result<()> {
        let has_cluster = async |prefix: &str| {
            let name = format!("{prefix}/cluster_configuration/name").into_bytes();
            let end = [&name[..], b"\0"].concat();
            // The user may lack the right to read under the other prefix.
            matches!(self.count(name, end).await, Ok((1.., _)))
        };
        let prefix = &self.cluster.options().prefix;
        let other = prefix
            .strip_suffix('/')
            .map_or_else(|| format!("{prefix}/"), str::to_owned);
        if has_cluster(&other).await && !has_cluster(prefix).await {
            return Err(Error::refused(format!(
                "the Teleport cluster is under {other:?}, and not under {prefix:?}; write the prefix exactly as \
                 `storage.prefix` in teleport.yaml has it"
            )));
        }
        Ok(())
    }

    /// Fails if the layout is Teleport's, and there are keys under the prefix, but none that Teleport could read.
    pub(crate) async fn refuse_foreign_keys(&self) -> Result<()> {
        if self.keys.layout() != DataLayout::Cluster {
            return Ok(());
        }
        self.refuse_misspelled_prefix().await?;

        let end = self.keys.end(b"");
        let mut from = Some(self.keys.first(b""));
        while let Some(first) = from {
            let (rows, next) = self.page(&first, &end, 64 << 10).await?;
            if rows
                .iter()
                .any(|row| self.keys.value(&row.value, &mut Vec::new()))
            {
                return Ok(());
            }
            from = next;
        }

        let prefix = &self.cluster.options().prefix;
        let all = EtcdKeyCodec::new(DataLayout::Raw, prefix.as_bytes());
        match self.count(all.first(b""), all.end(b"")).await {
            Ok((count @ 1.., _)) => Err(Error::refused(format!(
                "found {count} {} under {prefix:?}, none of them Teleport's; set `layout: raw` in `src` and `dst`",
                if count == 1 { "key" } else { "keys" }
            ))),
            // The user may lack the right to read beyond Teleport's keys.
            _ => Ok(()),
        }
    }

    /// Asks for the cluster's identity and its newest revision.
    pub(crate) async fn newest(&self) -> Result<(u64, i64)> {
        const ATTEMPT: &str = "read the newest revision";
        let key = self.keys.first(b"");
        let options = GetOptions::new().with_count_only();
        let answer = self
            .cluster
            .ask(ATTEMPT, |live| live.get(key.clone(), options.clone()))
            .await?;
        let headless = || Error::corrupt(format!("cannot {ATTEMPT}: the response has no header"));
        let header = answer.header().ok_or_else(headless)?;
        Ok((header.cluster_id(), header.revision()))
    }

    /// Tries to read at `revision`. If the revision is compacted or in the future, the inner result has etcd's error.
    pub(crate) async fn probe_revision(
        &self,
        attempt: &str,
        revision: i64,
    ) -> Result<EtcdResult<()>> {
        let options = GetOptions::new().with_count_only().with_revision(revision);
        Ok(self
            .get_once(attempt, &self.keys.first(b""), &options)
            .await?
            .map(drop))
    }

    /// Returns the number of stored keys from `from` to `end` (exclusive), and the first of them.
    pub(crate) async fn count(
        &self,
        from: Vec<u8>,
        end: Vec<u8>,
    ) -> Result<(u64, Option<Vec<u8>>)> {
        let options = self
            .options()
            .with_keys_only()
            .with_limit(1)
            .with_range(end);
        let mut answer = self
            .get_once("count keys", &from, &options)
            .await?
            .map_err(|e| self.failed("count keys", &e))?;
        let count = u64::try_from(answer.count()).unwrap_or_default();
        Ok((count, answer.0.kvs.pop().map(|row| row.key)))
    }

    /// Reads a page of rows, which begins at the stored key `from` and has up to about `bytes` bytes. It may be empty.
    /// Also returns the key at which the next page begins, unless this is the last page before `end`.
    pub(crate) async fn page(
        &self,
        from: &[u8],
        end: &[u8],
        bytes: usize,
    ) -> Result<(Vec<PbKeyValue>, Option<Vec<u8>>)> {
        const ATTEMPT: &str = "scan keys";
        let branch = self.branches.lock().take(from);
        let most = if self.keys.layout() == DataLayout::Cluster {
            MAX_ITEMS
        } else {
            MAX_KEYS
        };
        loop {
            let limit = self.guess(|guess| (bytes.min(PAGE_BYTES) / guess.row).clamp(1, most));
            let until = branch.until(from, end);
            let options = self
                .options()
                .with_limit(i64::try_from(limit).unwrap_or(1))
                .with_range(until.clone());
            match self.get_once(ATTEMPT, from, &options).await? {
                Ok(answer) => {
                    let more = answer.more();
                    let count = answer.count();
                    let rows = answer.0.kvs;
                    self.learn(&rows);
                    let keys = rows
                        .first()
                        .zip(rows.last())
                        .map(|(first, last)| (&first.key[..], &last.key[..]));
                    let next = self.branches.lock().next(
                        branch,
                        RangePageResponse {
                            until,
                            keys,
                            more,
                            count,
                        },
                        end,
                    );
                    return Ok((rows, next));
                }
                Err(error) if cause(&error) == EtcdErrorCause::AnswerTooLarge && limit > 1 => {
                    self.guess(|guess| guess.row = (MAX_ANSWER / limit).max(guess.row) * 2);
                }
                Err(error) => return Err(self.failed(ATTEMPT, &error)),
            }
        }
    }

    /// Reads the rows of these stored keys, in any order. Leaves out keys that do not exist.
    pub(crate) async fn rows(&self, stored: &[Vec<u8>]) -> Result<Vec<PbKeyValue>> {
        const ATTEMPT: &str = "read keys";
        let mut found = Vec::new();
        let mut left = stored;
        while !left.is_empty() {
            let count = self
                .guess(|guess| (MAX_ANSWER / 4 / guess.row).clamp(1, guess.ops))
                .min(left.len());
            let (now, later) = left.split_at(count);
            let gets: Vec<TxnOp> = now
                .iter()
                .map(|key| TxnOp::get(key.clone(), Some(self.options())))
                .collect();
            match self
                .cluster
                .try_ask(ATTEMPT, |live| live.txn(Txn::new().and_then(gets.clone())))
                .await?
            {
                Ok(answer) => {
                    found.extend(ranges(answer).into_iter().flatten());
                    left = later;
                }
                Err(error) if count > 1 => match cause(&error) {
                    EtcdErrorCause::TooManyOps | EtcdErrorCause::RequestTooLarge => {
                        self.guess(|guess| guess.ops = count / 2)
                    }
                    EtcdErrorCause::AnswerTooLarge => {
                        self.guess(|guess| guess.row = (MAX_ANSWER / count).max(guess.row) * 2)
                    }
                    _ => return Err(self.failed(ATTEMPT, &error)),
                },
                Err(error) => return Err(self.failed(ATTEMPT, &error)),
            }
        }
        self.learn(&found);
        Ok(found)
    }

    /// Appends rows to a batch, in their order, as puts.
    pub(crate) async fn push(
        &self,
        mut rows: Vec<PbKeyValue>,
        batch: &mut ChangeBatch,
        table: u16,
    ) -> Result<()> {
        // Rows of another layout are dropped first, because they need no expiry.
        rows.retain(|row| self.keys.key(&row.key).is_some());
        let mut ends = self.leases.ends(&leases_of(rows.iter())).await?;
        let gone = |row: &PbKeyValue, ends: &HashMap<i64, LeaseExpiry>| {
            ends.get(&row.lease) == Some(&LeaseExpiry::Gone)
        };
        let again: Vec<Vec<u8>> = rows
            .iter()
            .filter(|row| gone(row, &ends))
            .map(|row| row.key.clone())
            .collect();
        if !again.is_empty() {
            let present = self.at(None);
            let mut newer: HashMap<_, _> = present
                .rows(&again)
                .await?
                .into_iter()
                .map(|row| (row.key.clone(), row))
                .collect();
            ends.extend(self.leases.ends(&leases_of(newer.values())).await?);
            let newest = |row: PbKeyValue| {
                if gone(&row, &ends) {
                    newer.remove(&row.key)
                } else {
                    Some(row)
                }
            };
            rows = rows.into_iter().filter_map(newest).collect();
        }
        let mut bytes = Vec::new();
        let mut unreadable = 0;
        for row in &rows {
            let Some(key) = self.keys.key(&row.key) else {
                continue;
            };
            bytes.clear();
            if self.body(row, &ends, &mut bytes)? {
                batch.push(ChangeOp::Put, false, table, key, &bytes, 0);
            } else {
                unreadable += 1;
            }
        }
        self.report_unreadable(unreadable);
        Ok(())
    }

    /// Appends the body of a row to `out`. Returns false if the row's value cannot be read.
    pub(crate) fn body(
        &self,
        row: &PbKeyValue,
        ends: &HashMap<i64, LeaseExpiry>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        let (expires, granted) = match ends.get(&row.lease) {
            _ if row.lease == 0 => (None, 0),
            Some(LeaseExpiry::At(at, granted)) => (Some(*at), *granted),
            Some(LeaseExpiry::Gone) | None => (
                Some(lease_expiry_reader::imminent_end(self.cluster.lease_time())),
                0,
            ),
        };
        row_body::begin(expires, row.mod_revision, granted, out);
        Ok(self.keys.value(&row.value, out))
    }

    /// Reports how many rows had a value that could not be read.
    pub(crate) fn report_unreadable(&self, unreadable: u64) {
        if unreadable > 0 {
            let first = self.guess(|guess| !std::mem::replace(&mut guess.reported, true));
            let pipeline = &self.cluster.options().pipeline;
            telemetry::left_out(pipeline, "unreadable", unreadable);
            if first {
                tracing::warn!(
                    pipeline,
                    "values that are empty or not base64 are left out: Teleport could not read them either"
                );
            }
        }
    }

    /// Returns how many rows to read at once, to get about `bytes` bytes.
    pub(crate) fn at_once(&self, bytes: usize) -> usize {
        self.guess(|guess| (bytes / guess.row).clamp(1, guess.ops))
    }

    fn options(&self) -> GetOptions {
        // Revision 0 is the newest.
        GetOptions::new().with_revision(self.at.unwrap_or(0))
    }

    async fn get_once(
        &self,
        attempt: &str,
        from: &[u8],
        options: &GetOptions,
    ) -> Result<EtcdResult<GetResponse>> {
        self.cluster
            .try_ask(attempt, |live| live.get(from.to_vec(), options.clone()))
            .await
    }

    /// Translates an error. If this reader reads at a fixed revision that is now compacted, the error is transient: the
    /// caller continues at a newer revision. Rows that were already read stay valid, because the watch delivers their
    /// later changes.
    fn failed(&self, attempt: &str, error: &ClientError) -> Error {
        match (cause(error), self.at) {
            (EtcdErrorCause::Compacted, Some(revision)) => Error::transient(format!(
                "cannot {attempt}: the cluster compacted revision {revision} during the read; retrying with a newer one"
            )),
            _ => self.cluster.translate_error(attempt, error),
        }
    }

    fn learn(&self, rows: &[PbKeyValue]) {
        let bytes: usize = rows
            .iter()
            .map(|row| row.key.len() + row.value.len() + 64)
            .sum();
        if let Some(row) = bytes.checked_div(rows.len()) {
            // The guess rises at once and falls in steps: unexpectedly large rows cost memory, small ones only time.
            self.guess(|guess| guess.row = row.max(guess.row / 2));
        }
    }
}

fn leases_of<'a>(rows: impl Iterator<Item = &'a PbKeyValue>) -> BTreeSet<i64> {
    rows.map(|row| row.lease)
        .filter(|lease| *lease != 0)
        .collect()
}

/// Returns the rows that each read of a transaction has found.
pub(crate) fn ranges(answer: TxnResponse) -> Vec<Vec<PbKeyValue>> {
    let range = |part: PbTxnOpResponse| match part {
        PbTxnOpResponse::ResponseRange(PbRangeResponse { kvs, .. }) => Some(kvs),
        _ => None,
    };
    answer
        .0
        .responses
        .into_iter()
        .filter_map(|part| part.response.and_then(range))
        .collect()
}
