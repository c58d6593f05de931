//! Polls leases for renewals while the watch runs, and reads the rows of renewed leases again.
//!
//! One read runs at a time, concurrently with the watch. The stream delivers each row that a read returns, unless:
//! - The row is newer than the stream's revision. The watch will deliver the row later.
//! - The stream has already delivered a newer row of the same key.
//!
//! So no key goes back to an older row (decision 0015).

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use driftless_core::error::{ErrorKind, Result};
use driftless_core::source::BoxedFuture;
use etcd_client::proto::PbKeyValue;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::lease_schedule::LeasePollSchedule;
use super::poll;
use crate::connect::lease_expiry_reader::{LeaseExpiry, LeaseTtlResponse};
use crate::read_rows::EtcdRowReader;

/// LIMIT: the most leases that one read polls. The setting `lease_budget` limits the rate of these requests.
const AT_ONCE: usize = 16;
/// LIMIT: a [`LeaseRefreshJob`] with fewer keys than this also takes the keys of the next renewed lease, to save round
/// trips.
const KEYS_PER_JOB: usize = 1_000;
/// LIMIT: bytes of rows that are read at once. A new stream reports no head until it has scanned all keys for leases,
/// one page in each round trip.
const PAGE_BYTES: usize = 2 << 20;
/// Pause before the next read if the cluster did not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// LIMIT: keys in `LeaseRefresher::touched`. While a read runs, driftless remembers each key that the stream delivers,
/// to drop outdated rows from the read's result. If the stream delivers more keys than this, driftless repeats the
/// read.
const TOUCHED_MAX: usize = 100_000;

/// A queued read: the keys whose rows are still to be read.
enum LeaseRefreshJob {
    /// Scan all keys, starting at this stored key, and keep those that have one of these leases. `None`: keep every key
    /// that has a lease.
    Walk(Vec<u8>, Option<BTreeSet<i64>>),
    /// Read these stored keys. The map holds the end of each of their leases.
    Keys(HashMap<i64, LeaseExpiry>, Vec<Vec<u8>>),
}

/// The result of a read.
pub(super) enum LeaseRefreshResult {
    /// For each polled lease: its id, whether the request also asked for its keys, and etcd's answer.
    Asked(Vec<(i64, bool, Result<LeaseTtlResponse>)>),
    /// Rows with the ends of their leases, and what is left of the job.
    Rows(LeaseRefreshedRows, PendingRefreshKeys),
}

/// What is left to read of a job.
pub(super) enum PendingRefreshKeys {
    Nothing,
    /// The walk continues at this stored key.
    From(Vec<u8>),
    /// The read covered this many keys of the job.
    AfterKeys(usize),
}

/// Rows, and the ends of their leases.
pub(super) struct LeaseRefreshedRows {
    pub(super) rows: Vec<PbKeyValue>,
    pub(super) ends: HashMap<i64, LeaseExpiry>,
}

/// The steps of catching up on leases that became overdue while a slow consumer blocked the task.
enum LeaseCatchUpStep {
    /// First step: poll the leases that were overdue at this time.
    Leases(Instant),
    /// Second step: read the rows of the leases that were renewed. The step ends when `LeaseRefresher::done`, the count of
    /// finished jobs, reaches this number.
    Rows(u64),
}

/// Keeps the leases of one stream up to date.
pub(super) struct LeaseRefresher {
    reader: EtcdRowReader,
    pub(super) due: LeasePollSchedule,
    jobs: VecDeque<LeaseRefreshJob>,
    reading: Option<BoxedFuture<'static, LeaseRefreshResult>>,
    /// No read begins before this time, because the cluster did not answer the last one.
    paused_until: Option<Instant>,
    /// The keys that the stream delivered during the running read, with their revisions; `None` above [`TOUCHED_MAX`].
    touched: Option<HashMap<Vec<u8>, i64>>,
    /// The number of finished jobs.
    done: u64,
    /// Whether the initial scan, which finds all keys that have a lease, is still unfinished.
    first: bool,
    missed: Option<LeaseCatchUpStep>,
    /// Leases whose keys etcd refuses to list, because our etcd user may not read some keys or the list is too long.
    unlistable: BTreeSet<i64>,
    /// Whether the next read polls leases. Polls alternate with jobs, so that a long scan does not delay them.
    ask_next: bool,
    /// If the checkpoint lies inside a transaction, this is the revision before that transaction. The stream then
    /// delivers the rest of the transaction before any row of a renewed lease.
    partial: Option<i64>,
}

impl LeaseRefresher {
    /// Creates the state for a new stream, which first reads all keys that have a lease. If the checkpoint lies inside
    /// a transaction, `partial` is the revision before that transaction.
    pub(super) fn new(reader: &EtcdRowReader, partial: Option<i64>) -> Self {
        let walk = LeaseRefreshJob::Walk(reader.keys.first(b""), None);
        Self {
            reader: reader.clone(),
            due: LeasePollSchedule::default(),
            jobs: VecDeque::from([walk]),
            reading: None,
            paused_until: None,
            touched: None,
            done: 0,
            first: true,
            missed: None,
            unlistable: BTreeSet::new(),
            ask_next: false,
            partial,
        }
    }

    /// Returns whether any lease is overdue. Call this while a slow consumer blocks the task. The keys of an overdue
    /// lease may have expired at the destination, although they still exist at the source. So after a result of true,
    /// [`LeaseRefresher::is_settled`] returns false until the task has read the overdue leases again.
    pub(super) fn miss(&mut self, now: Instant) -> bool {
        let late = self.due.late(now) > 0;
        if late {
            self.missed = Some(LeaseCatchUpStep::Leases(now));
        }
        late
    }

    /// Returns whether driftless has caught up on leases. For that, the first scan of all leases must be done. Also,
    /// every lease that became overdue while the consumer paused must have been read again.
    pub(super) fn is_settled(&mut self) -> bool {
        if let Some(LeaseCatchUpStep::Leases(at)) = self.missed
            && self.due.late(at) == 0
        {
            self.missed = Some(LeaseCatchUpStep::Rows(self.done + self.jobs.len() as u64));
        }
        if matches!(self.missed, Some(LeaseCatchUpStep::Rows(jobs)) if jobs <= self.done) {
            self.missed = None;
        }
        !self.first && self.missed.is_none()
    }

    /// Notes that the stream delivers a key, written at `revision`.
    pub(super) fn touch(&mut self, key: &[u8], revision: i64) {
        if self.reading.is_none() {
            return;
        }
        if self
            .touched
            .as_ref()
            .is_some_and(|touched| touched.len() >= TOUCHED_MAX)
        {
            self.touched = None;
        } else if let Some(touched) = &mut self.touched {
            touched.insert(key.to_vec(), revision);
        }
    }

    /// Returns when to begin the next read; `None` while one is under way, or if there is nothing to read.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        let next = match (&self.reading, self.jobs.is_empty()) {
            (Some(_), _) => None,
            (None, false) => Some(now),
            (None, true) => self.due.next(),
        };
        next.map(|next| {
            self.paused_until
                .map_or(next, |paused_until| next.max(paused_until))
        })
    }

    /// Begins the next read, unless one is under way.
    pub(super) fn begin(&mut self, now: Instant) {
        if self.reading.is_some() {
            return;
        }
        let due = if self.ask_next || self.jobs.is_empty() {
            self.due.take(now, AT_ONCE)
        } else {
            Vec::new()
        };
        self.ask_next = !self.ask_next;
        self.touched = Some(HashMap::new());
        let reader = self.reader.clone();
        if !due.is_empty() {
            let due = due
                .into_iter()
                .map(|lease| (lease, !self.unlistable.contains(&lease)))
                .collect();
            self.reading = Some(Box::pin(async move { Ok(ask(&reader, due).await) }));
            return;
        }
        self.reading = match self.jobs.front() {
            None => None,
            Some(LeaseRefreshJob::Walk(from, only)) => {
                let from = from.clone();
                let only = only.clone();
                Some(Box::pin(async move {
                    walk(&reader, &from, only.as_ref()).await
                }))
            }
            Some(LeaseRefreshJob::Keys(ends, keys)) => {
                let ends = ends.clone();
                let count = reader.at_once(PAGE_BYTES).min(keys.len());
                let now: Vec<Vec<u8>> = keys.iter().take(count).cloned().collect();
                Some(Box::pin(async move {
                    let mut rows = reader.rows(&now).await?;
                    // Leave out a key that has another lease by now: the stream delivers that change.
                    rows.retain(|row| ends.contains_key(&row.lease));
                    Ok(LeaseRefreshResult::Rows(
                        LeaseRefreshedRows { rows, ends },
                        PendingRefreshKeys::AfterKeys(count),
                    ))
                }))
            }
        };
    }

    /// Waits for the read under way. Cancel-safe.
    pub(super) async fn found(&mut self) -> Result<LeaseRefreshResult> {
        let found = poll(&mut self.reading).await;
        self.reading = None;
        found
    }

    /// Handles the result of a read. Returns the rows that the stream may deliver at its current revision, `cursor`.
    pub(super) fn take(
        &mut self,
        found: Result<LeaseRefreshResult>,
        cursor: i64,
    ) -> Result<Option<LeaseRefreshedRows>> {
        let now = Instant::now();
        let wall = self.reader.cluster.lease_time();
        match found {
            Ok(LeaseRefreshResult::Asked(answers)) => {
                for (lease, listed, info) in answers {
                    self.answered(lease, info, listed, now, wall)?;
                }
                Ok(None)
            }
            Ok(LeaseRefreshResult::Rows(LeaseRefreshedRows { rows, ends }, left)) => {
                // Repeat the read if the stream delivered too many keys to remember. Also repeat it while the stream is
                // inside a transaction, because no other row may be delivered there.
                let touched = self.touched.take().filter(|_| self.partial != Some(cursor));
                let Some(touched) = touched else {
                    return Ok(None);
                };
                self.advance(left);
                for (lease, ends) in &ends {
                    self.due.delivered(*lease, *ends, now, wall);
                }
                let is_alive =
                    |row: &PbKeyValue| matches!(ends.get(&row.lease), Some(LeaseExpiry::At(..)));
                let rows = rows
                    .into_iter()
                    .filter(|row| is_newest(row, cursor, &touched) && is_alive(row))
                    .collect();
                Ok(Some(LeaseRefreshedRows { rows, ends }))
            }
            // The job stays in the queue, and is tried again after a pause.
            Err(error) if error.kind().is_transient() => {
                self.paused_until = Some(now + RETRY_PAUSE);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Notes the answer about a lease. If the lease was renewed, plans to read its keys. `listed`: whether the request
    /// also asked for the names of these keys.
    fn answered(
        &mut self,
        lease: i64,
        info: Result<LeaseTtlResponse>,
        listed: bool,
        now: Instant,
        wall: i64,
    ) -> Result<()> {
        let info = match info {
            Ok(info) => info,
            // The user may not read some of the lease's keys, or there are too many for one answer.
            Err(error)
                if matches!(error.kind(), ErrorKind::Refused | ErrorKind::Rejected) && listed =>
            {
                self.unlistable.insert(lease);
                self.due.failed(lease, now);
                return Ok(());
            }
            Err(error) if error.kind().is_recoverable() => {
                self.due.failed(lease, now);
                return if error.kind() == ErrorKind::Refused {
                    Err(error)
                } else {
                    Ok(())
                };
            }
            Err(error) => return Err(error),
        };
        if info.ends == LeaseExpiry::Gone {
            self.unlistable.remove(&lease);
        }
        if !self.due.answered(lease, info.ends, now, wall) {
            return Ok(());
        }
        if listed {
            let keys: Vec<Vec<u8>> = info
                .keys
                .into_iter()
                .filter(|key| self.reader.keys.key(key).is_some())
                .collect();
            match self.jobs.back_mut() {
                _ if keys.is_empty() => {}
                // Add the keys even while a read of this job is under way: it covers only the job's first keys.
                Some(LeaseRefreshJob::Keys(ends, others)) if others.len() < KEYS_PER_JOB => {
                    ends.insert(lease, info.ends);
                    others.extend(keys);
                }
                _ => self.jobs.push_back(LeaseRefreshJob::Keys(
                    HashMap::from([(lease, info.ends)]),
                    keys,
                )),
            }
            return Ok(());
        }
        // The server does not name this lease's keys, so only a walk over all keys finds them. Join a walk that has not
        // begun, or plan a new one.
        let first = self.reader.keys.first(b"");
        match self.jobs.back_mut() {
            Some(LeaseRefreshJob::Walk(from, Some(only))) if *from == first => {
                only.insert(lease);
            }
            _ => self
                .jobs
                .push_back(LeaseRefreshJob::Walk(first, Some(BTreeSet::from([lease])))),
        }
        Ok(())
    }

    /// Advances the oldest job past the keys that were just read. Drops the job if it is finished.
    fn advance(&mut self, left: PendingRefreshKeys) {
        let ended = match (self.jobs.front_mut(), left) {
            (Some(LeaseRefreshJob::Walk(from, _)), PendingRefreshKeys::From(next)) => {
                *from = next;
                false
            }
            (Some(LeaseRefreshJob::Keys(_, keys)), PendingRefreshKeys::AfterKeys(count)) => {
                keys.drain(..count.min(keys.len()));
                keys.is_empty()
            }
            _ => true,
        };
        if ended {
            self.done += 1;
            self.first &= !matches!(self.jobs.pop_front(), Some(LeaseRefreshJob::Walk(_, None)));
        }
    }
}

/// Returns whether `row` is the current version of its key at the stream's revision, `cursor`. `touched`: the keys that
/// the stream has delivered since the read began, with their revisions.
fn is_newest(row: &PbKeyValue, cursor: i64, touched: &HashMap<Vec<u8>, i64>) -> bool {
    row.mod_revision <= cursor
        && touched
            .get(&row.key)
            .is_none_or(|at| *at <= row.mod_revision)
}

async fn ask(reader: &EtcdRowReader, leases: Vec<(i64, bool)>) -> LeaseRefreshResult {
    let asked = leases.into_iter().map(|(lease, keys)| async move {
        let info = reader.leases.ask(lease, keys).await.map(|(_, info)| info);
        (lease, keys, info)
    });
    LeaseRefreshResult::Asked(join_all(asked).await)
}

/// Reads one page of a scan of all keys, and returns the rows that have a lease. If `only` is set, returns only the
/// rows of those leases.
async fn walk(
    reader: &EtcdRowReader,
    from: &[u8],
    only: Option<&BTreeSet<i64>>,
) -> Result<LeaseRefreshResult> {
    let (mut rows, next) = reader.page(from, &reader.keys.end(b""), PAGE_BYTES).await?;
    let left = next.map_or(PendingRefreshKeys::Nothing, PendingRefreshKeys::From);
    rows.retain(|row| {
        row.lease != 0
            && reader.keys.key(&row.key).is_some()
            && only.is_none_or(|only| only.contains(&row.lease))
    });
    let ends = reader
        .leases
        .ends(&rows.iter().map(|row| row.lease).collect())
        .await?;
    Ok(LeaseRefreshResult::Rows(
        LeaseRefreshedRows { rows, ends },
        left,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refresh_emits_only_the_newest_row_of_a_key() {
        let row = |mod_revision| PbKeyValue {
            key: b"k".to_vec(),
            mod_revision,
            ..PbKeyValue::default()
        };
        let touched = |at: i64| HashMap::from([(b"k".to_vec(), at)]);
        let none = HashMap::new();
        assert!(is_newest(&row(7), 7, &none) && is_newest(&row(7), 9, &none));
        assert!(
            !is_newest(&row(7), 6, &none),
            "a row must wait for the stream to deliver its revision"
        );
        assert!(
            !is_newest(&row(7), 9, &touched(8)),
            "a row must not enter if its key has changed since"
        );
        assert!(
            is_newest(&row(7), 9, &touched(7)),
            "a row must enter if the stream has just delivered it"
        );
        assert!(
            is_newest(&row(7), 9, &touched(5)),
            "a row must enter after an older revision of its key"
        );
        assert!(is_newest(
            &row(7),
            9,
            &HashMap::from([(b"other".to_vec(), 9)])
        ));
    }
}
