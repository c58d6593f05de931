//! Sends the commits of one lane. [`driftless_core::conditional_sink`] decides which commit is next.
//!
//! The cluster applies a commit only while this writer still owns the lane. A retry sends the same transaction, except
//! that new leases replace those that have expired.

use std::sync::Arc;

use driftless_core::conditional_sink::{CommitResponse, LaneCommitSender};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeOp, Checkpoint, LaneClaim, LaneCommit, PipelineId, shown};
use etcd_client::{Compare, CompareOp, Error as ClientError, Txn, TxnOp};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::checkpoint_records::{
    LaneRecordKeys, {self},
};
use crate::errors::{EtcdErrorCause, cause};
use crate::key_codec::EtcdKeyCodec;
use crate::lease_repair;
use crate::read_rows::ranges;
use crate::row_body::EtcdRowBody;
use crate::sink::EtcdDestinationPrefix;
use crate::transaction_builder::CoalescedKeyChanges;
use crate::transaction_limits::{TransactionSizeLimit, stored};

/// LIMIT: how many times the writer retries a commit that failed because a lease no longer existed. A new lease lives
/// for at least a second, so a few retries are enough.
const LEASE_TRIES: u32 = 3;
const ATTEMPT: &str = "send a transaction";

/// Sends the commits of one lane, under the epoch of one claim.
pub struct EtcdLaneWriter {
    prefix: Arc<EtcdDestinationPrefix>,
    pipeline: PipelineId,
    names: LaneRecordKeys,
    epoch: u64,
    create_revision: i64,
    /// The background task that repairs leases after an election. Dropping the writer aborts it.
    repair_task: Mutex<JoinSet<()>>,
}

impl LaneCommitSender for EtcdLaneWriter {
    type Positions = Checkpoint;

    fn positions_after(&self, before: &Checkpoint, commit: &LaneCommit) -> Checkpoint {
        commit.checkpoint_after(before)
    }

    async fn send(&self, commit: &LaneCommit, positions: &Checkpoint) -> Result<CommitResponse> {
        for _ in 0..=LEASE_TRIES {
            if let Some(answer) = self.send_once(commit, positions).await? {
                return Ok(answer);
            }
        }
        Err(Error::transient(format!(
            "cannot {ATTEMPT}: the leases of its keys keep expiring before etcd receives the transaction"
        )))
    }

    async fn read_state(&self) -> Result<CommitResponse> {
        let txn = Txn::new().and_then(self.gets());
        let answer = self
            .prefix
            .cluster
            .ask("read the record of a lane", |live| live.txn(txn.clone()));
        self.read(answer.await?)
    }
}

impl EtcdLaneWriter {
    /// Creates the writer of a lane that was just claimed. `found` is its record after the claim.
    pub fn new(
        prefix: &Arc<EtcdDestinationPrefix>,
        claim: &LaneClaim,
        names: LaneRecordKeys,
        found: &checkpoint_records::EtcdLaneRecord,
    ) -> Self {
        let prefix = Arc::clone(prefix);
        let pipeline = claim.pipeline.clone();
        let epoch = found.epoch;
        let create_revision = found.create_revision;
        Self {
            prefix,
            pipeline,
            names,
            epoch,
            create_revision,
            repair_task: Mutex::default(),
        }
    }

    /// Sends a commit once. Returns `None` if one of its leases no longer exists; the next attempt uses new leases.
    async fn send_once(
        &self,
        commit: &LaneCommit,
        positions: &Checkpoint,
    ) -> Result<Option<CommitResponse>> {
        let prefix = &self.prefix;
        let folded =
            CoalescedKeyChanges::of(&commit.changes, &prefix.keys, prefix.cluster.lease_time())?;
        let leases = prefix.grants.leases(&folded.buckets).await?;
        let mut ops = vec![TxnOp::put(
            self.names.number(),
            checkpoint_records::text(commit.number),
            None,
        )];
        let moved = commit.upto.iter().map(|(partition, _)| partition);
        for slot in checkpoint_records::slots(commit.forget.iter().chain(moved)) {
            let key = self.names.at(slot);
            ops.push(match checkpoint_records::slot(positions, slot)? {
                Some(value) => TxnOp::put(key, value, None),
                None => TxnOp::delete(key, None),
            });
        }
        let apart =
            folded.clears && folded.len() + ops.len() > prefix.measured.max_txn().nested_ops();
        if apart {
            // The clear does not fit into one transaction with the changes after it.
            match self.compare(commit.number, vec![folded.clear()]).await? {
                Ok(CommitResponse::Applied) => tracing::warn!(
                    pipeline = self.pipeline.as_str(),
                    "deleted the destination's items in a separate transaction, because the delete and the new items \
                     did not fit into one"
                ),
                Ok(other) => return Ok(Some(other)),
                Err(error) => return Err(prefix.cluster.translate_error(ATTEMPT, &error)),
            }
        }
        folded.operations(&leases, apart, &mut ops)?;
        let count = ops.len();
        match self
            .compare(commit.number, prefix.measured.max_txn().nest(ops))
            .await?
        {
            Ok(answer) => Ok(Some(answer)),
            Err(error) if cause(&error) == EtcdErrorCause::NoLease => {
                prefix.grants.forget(&leases);
                Ok(None)
            }
            Err(error) => Err(self.refused(
                commit,
                &error,
                TransactionSizeLimit {
                    ops: count,
                    bytes: size(commit, &prefix.keys)?,
                },
            )),
        }
    }

    /// Sends the operations in one transaction. The cluster applies it only if this writer owns the lane and the last
    /// commit was `number - 1`.
    async fn compare(
        &self,
        number: u64,
        ops: Vec<TxnOp>,
    ) -> Result<Result<CommitResponse, ClientError>> {
        let before = number
            .checked_sub(1)
            .ok_or_else(|| Error::bug("commit numbers must start at 1"))?;
        let [epoch, create_revision] = self.fence();
        let compares = [
            epoch,
            create_revision,
            Compare::value(
                self.names.number(),
                CompareOp::Equal,
                checkpoint_records::text(before),
            ),
        ];
        let txn = Txn::new().when(compares).and_then(ops).or_else(self.gets());
        let answer = self
            .prefix
            .cluster
            .once(ATTEMPT, |live| live.txn(txn))
            .await?;
        if let Some(header) = answer.as_ref().ok().and_then(|answer| answer.header()) {
            self.start_lease_repair(header.raft_term());
        }
        Ok(match answer {
            Ok(answer) if answer.succeeded() => Ok(CommitResponse::Applied),
            Ok(answer) => Ok(self.read(answer)?),
            Err(error) => Err(error),
        })
    }

    /// Returns the operations that read the lane's record.
    fn gets(&self) -> Vec<TxnOp> {
        vec![
            TxnOp::get(self.names.epoch(), None),
            TxnOp::get(self.names.number(), None),
        ]
    }

    /// Decodes the lane's record: whether this writer still owns the lane, and the number of the last commit.
    fn read(&self, answer: etcd_client::TxnResponse) -> Result<CommitResponse> {
        let rows: Vec<_> = ranges(answer).into_iter().flatten().collect();
        if rows.is_empty() {
            return Ok(CommitResponse::Gone);
        }
        let lane = checkpoint_records::EtcdLaneRecord::read(&self.names, &rows)?;
        let is_ours = (lane.epoch, lane.create_revision) == (self.epoch, self.create_revision);
        Ok(if is_ours {
            CommitResponse::At(lane.number)
        } else {
            CommitResponse::Superseded
        })
    }

    /// Returns the conditions that hold until another process claims the lane.
    fn fence(&self) -> [Compare; 2] {
        [
            Compare::value(
                self.names.epoch(),
                CompareOp::Equal,
                checkpoint_records::text(self.epoch),
            ),
            Compare::create_revision(self.names.epoch(), CompareOp::Equal, self.create_revision),
        ]
    }

    /// Starts the repair of leases if a new leader may have extended them. `term`: the Raft term of etcd's last answer.
    fn start_lease_repair(&self, term: u64) {
        self.prefix.grants.observe_term(term);
        if !self.prefix.repaired.begin(term) {
            return;
        }
        let prefix = Arc::clone(&self.prefix);
        let fence = self.fence();
        let mut repair_task = self.repair_task.lock();
        // Dropping the old set aborts an earlier repair.
        *repair_task = JoinSet::new();
        repair_task.spawn(async move {
            lease_repair::repair_all(
                &prefix.cluster,
                &prefix.grants,
                &prefix.repaired,
                &fence,
                term,
            )
            .await
        });
    }

    /// Returns the error for a transaction that the cluster refused. If it was too large, also lowers the limits.
    fn refused(
        &self,
        commit: &LaneCommit,
        error: &ClientError,
        txn_size: TransactionSizeLimit,
    ) -> Error {
        let translated = self.prefix.cluster.translate_error(ATTEMPT, error);
        match cause(error) {
            cause @ (EtcdErrorCause::TooManyOps | EtcdErrorCause::RequestTooLarge)
                if commit.changes.len() > 1 =>
            {
                self.prefix
                    .measured
                    .shrink(cause == EtcdErrorCause::TooManyOps, txn_size);
                // This error makes the lane start again from its checkpoint, with smaller commits.
                Error::new(
                    ErrorKind::StageLost,
                    "the destination now accepts only smaller commits",
                )
                .because(translated)
            }
            EtcdErrorCause::RequestTooLarge if self.prefix.measured.refused(txn_size.bytes) => {
                let what = format!(
                    "the destination does not accept an item of {} bytes; driftless leaves it out from now on",
                    txn_size.bytes
                );
                Error::new(ErrorKind::StageLost, what).because(translated)
            }
            EtcdErrorCause::RequestTooLarge => {
                let key = commit
                    .changes
                    .iter()
                    .next()
                    .map(|row| shown(&row.table.name, row.key))
                    .unwrap_or_default();
                Error::rejected(format!("{key} is too large ({} bytes)", txn_size.bytes))
                    .because(translated)
            }
            _ => translated,
        }
    }
}

/// Returns the stored size of all items that a commit writes, in bytes.
fn size(commit: &LaneCommit, keys: &EtcdKeyCodec) -> Result<usize> {
    let puts = commit.changes.iter().filter(|row| row.op == ChangeOp::Put);
    puts.map(|row| {
        Ok(stored(
            keys.layout(),
            row.key,
            EtcdRowBody::decode(row.body)?.value,
        ))
    })
    .sum()
}
