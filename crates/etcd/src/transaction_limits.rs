//! How much one transaction of a cluster can hold. etcd does not report its limits.
//!
//! To find the limit for operations, we send small transactions with different numbers of comparisons. The limit for
//! bytes is the configured one, or else etcd's default. Both drop when the cluster refuses a commit.

use driftless_core::convert::ItemSizeLimit;
use driftless_core::error::{Error, Result};
use driftless_core::model::DataLayout;
use driftless_core::sink::CommitLimits;
use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use parking_lot::Mutex;

use crate::checkpoint_records::{
    SLOTS, {self},
};
use crate::connect::EtcdCluster;
use crate::errors::{EtcdErrorCause, cause};
use crate::options::EtcdOptions;

/// The limits that etcd has by default.
const ETCD_DEFAULT: TransactionSizeLimit = TransactionSizeLimit {
    ops: 128,
    bytes: 1_572_864,
};
/// LIMIT: the largest transaction that driftless sends. A transaction of this size delays the cluster's other requests
/// by about ten milliseconds. Larger transactions would not make a copy faster.
const MAX_TXN: TransactionSizeLimit = TransactionSizeLimit {
    ops: 2_048,
    bytes: 3 << 20,
};
/// How many operations a commit needs besides its changes: for the lane's number and its positions.
const RECORD_OPS: usize = 1 + SLOTS;
/// LIMIT: the lowest `--max-txn-ops` that driftless accepts. A transaction needs room for changes besides the lane's
/// record.
const LEAST_OPS: usize = 16;
/// LIMIT: bytes of a request reserved for the lane's record and for framing.
const RECORD: usize = 96 << 10;
/// LIMIT: bytes of an operation besides its key and value.
const OP_OVERHEAD: usize = 40;
/// LIMIT: the smallest item, in bytes, that driftless may skip as too large. If the cluster refuses a smaller item,
/// driftless assumes that the size is not the cause.
const MIN_OVERSIZED_ITEM: usize = 64 << 10;
/// LIMIT: concurrent commits of a lane. The cluster receives the next commit while it writes the previous one to disk.
pub(crate) const IN_FLIGHT: usize = 2;

/// How much one transaction may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionSizeLimit {
    /// The number of operations.
    pub ops: usize,
    /// The size of the request in bytes.
    pub bytes: usize,
}

impl TransactionSizeLimit {
    /// Returns how many operations fit with [`TransactionSizeLimit::nest`].
    pub(crate) fn nested_ops(self) -> usize {
        (self.ops / 2).pow(2).min(MAX_TXN.ops)
    }

    /// Puts `ops` into inner transactions, if they are too many for one. The whole stays atomic. etcd limits the sum of
    /// the levels' lengths: see `checkTxnRequest` in its `v3rpc/key.go`.
    pub(crate) fn nest(self, ops: Vec<TxnOp>) -> Vec<TxnOp> {
        if ops.len() <= self.ops {
            return ops;
        }
        let width = self.ops / 2;
        let mut ops = ops.into_iter();
        let count = ops.len().div_ceil(width);
        (0..count)
            .map(|_| TxnOp::txn(Txn::new().and_then(ops.by_ref().take(width).collect::<Vec<_>>())))
            .collect()
    }
}

/// The limits of a cluster, as far as they are known.
#[derive(Debug, Default)]
pub(crate) struct MeasuredTransactionLimits {
    max_txn: Mutex<Option<TransactionSizeLimit>>,
    /// The size of the largest item that the cluster accepts, without the prefix.
    pub largest: ItemSizeLimit,
}

impl MeasuredTransactionLimits {
    /// Starts with the limits that `options` imply. A raw item may have any size, until the cluster refuses one.
    pub(crate) fn new(options: &EtcdOptions) -> Self {
        let limits = Self::default();
        if let Some(bytes) = options
            .max_message
            .or((options.layout == DataLayout::Cluster).then_some(ETCD_DEFAULT.bytes))
        {
            limits.largest.limit(
                bytes
                    .saturating_sub(options.prefix.len())
                    .max(MIN_OVERSIZED_ITEM),
            );
        }
        limits
    }

    /// Returns the measured limits, or etcd's defaults if they were not measured.
    pub(crate) fn max_txn(&self) -> TransactionSizeLimit {
        self.max_txn.lock().unwrap_or(ETCD_DEFAULT)
    }

    /// Measures the limits, unless they are known.
    pub(crate) async fn learn(&self, cluster: &EtcdCluster) -> Result<()> {
        if self.max_txn.lock().is_some() {
            return Ok(());
        }
        let bytes = cluster
            .options()
            .max_message
            .unwrap_or(ETCD_DEFAULT.bytes)
            .min(MAX_TXN.bytes);
        let max_txn = TransactionSizeLimit {
            ops: ops(cluster).await?,
            bytes,
        };
        if max_txn.ops < LEAST_OPS {
            return Err(Error::config(format!(
                "cannot write to the cluster: it accepts only {} operations in one transaction; set etcd's \
                 --max-txn-ops to {LEAST_OPS} or more",
                max_txn.ops
            )));
        }

        self.max_txn.lock().get_or_insert(max_txn);
        Ok(())
    }

    /// Lowers the item size limit after the cluster refused a single item of `item` bytes. If the item is too small to
    /// be the cause, changes nothing and returns false.
    pub(crate) fn refused(&self, item: usize) -> bool {
        let is_oversized = item >= MIN_OVERSIZED_ITEM;
        if is_oversized {
            self.largest.limit(item - 1);
        }
        is_oversized
    }

    /// Lowers the limits after the cluster refused a commit of `txn_size` as too large. This happens if etcd was
    /// restarted with lower limits. If the commit had too many operations (`too_many`), driftless measures the limits
    /// again. Otherwise the byte limit drops to half the size of the commit.
    pub(crate) fn shrink(&self, too_many: bool, txn_size: TransactionSizeLimit) {
        let known = self.max_txn();
        *self.max_txn.lock() = match too_many {
            true => None,
            false => Some(TransactionSizeLimit {
                bytes: known.bytes.min(txn_size.bytes / 2).max(64 << 10),
                ..known
            }),
        };
    }
}

/// Returns the size of an item as it is stored, without the prefix, in bytes.
pub(crate) fn stored(layout: DataLayout, key: &[u8], value: &[u8]) -> usize {
    // Base64 turns three bytes into four.
    let value = if layout == DataLayout::Cluster {
        value.len().div_ceil(3) * 4
    } else {
        value.len()
    };
    key.len() + value
}

/// Returns how many of the source's changes one commit can take. `prefix`: the length of the prefix. `most_bytes`: the
/// configured limit for a request.
pub(crate) fn limits(
    max_txn: TransactionSizeLimit,
    layout: DataLayout,
    prefix: usize,
    most_bytes: Option<usize>,
) -> CommitLimits {
    let bytes = most_bytes.map_or(max_txn.bytes, |most| max_txn.bytes.min(most));
    let changes = max_txn
        .nested_ops()
        .saturating_sub(RECORD_OPS)
        .min(bytes / 4 / (prefix + OP_OVERHEAD))
        .max(1);
    let bytes = bytes.saturating_sub(RECORD + changes * (prefix + OP_OVERHEAD));
    // Base64 turns three bytes into four.
    let bytes = if layout == DataLayout::Cluster {
        bytes / 4 * 3
    } else {
        bytes
    };
    CommitLimits {
        changes,
        bytes: bytes.max(4 << 10),
        stage: false,
        in_flight: IN_FLIGHT,
    }
}

/// Measures how many operations a transaction can have, up to etcd's default. That is enough for [`MAX_TXN`].
async fn ops(cluster: &EtcdCluster) -> Result<usize> {
    // The highest count known to be accepted, and the lowest known to be refused.
    let mut least = 0;
    let mut most = ETCD_DEFAULT.ops;
    if accepts_ops(cluster, most).await? {
        return Ok(most);
    }
    while most - least > 1 {
        let next = usize::midpoint(least, most);
        if accepts_ops(cluster, next).await? {
            least = next
        } else {
            most = next
        }
    }
    Ok(least)
}

async fn accepts_ops(cluster: &EtcdCluster, count: usize) -> Result<bool> {
    const ATTEMPT: &str = "find out how many operations a transaction may have";
    let compare = Compare::version(checkpoint_records::pipelines(), CompareOp::Equal, 0);
    match cluster
        .try_ask(ATTEMPT, |live| {
            live.txn(Txn::new().when(vec![compare.clone(); count]))
        })
        .await?
    {
        Ok(_) => Ok(true),
        Err(error)
            if matches!(
                cause(&error),
                EtcdErrorCause::TooManyOps | EtcdErrorCause::RequestTooLarge
            ) =>
        {
            Ok(false)
        }
        Err(error) => Err(cluster.translate_error(ATTEMPT, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_commit_fits_the_server_limits() {
        for max_txn in [
            ETCD_DEFAULT,
            MAX_TXN,
            TransactionSizeLimit {
                ops: 16,
                bytes: 300_000,
            },
        ] {
            for (layout, prefix) in [(DataLayout::Raw, 1), (DataLayout::Cluster, 200)] {
                let limits = limits(max_txn, layout, prefix, None);
                assert!(limits.changes + RECORD_OPS <= max_txn.nested_ops() && !limits.stage);
                let values = if layout == DataLayout::Raw {
                    limits.bytes
                } else {
                    limits.bytes.div_ceil(3) * 4
                };
                let request = values + limits.changes * (prefix + OP_OVERHEAD) + RECORD;
                assert!(request <= max_txn.bytes + 4, "{max_txn:?}: {request}");
            }
        }
        let less = limits(ETCD_DEFAULT, DataLayout::Raw, 1, Some(500_000));
        assert!(less.bytes < 500_000 && less.changes == 2_039);
    }

    #[test]
    fn limits_shrink_after_a_refusal() {
        let measured = MeasuredTransactionLimits::default();
        assert_eq!(measured.max_txn(), ETCD_DEFAULT);
        measured.shrink(
            false,
            TransactionSizeLimit {
                ops: 9,
                bytes: 1_000_000,
            },
        );
        assert_eq!(
            measured.max_txn(),
            TransactionSizeLimit {
                bytes: 500_000,
                ..ETCD_DEFAULT
            }
        );
        measured.shrink(true, ETCD_DEFAULT);
        assert_eq!(measured.max_txn(), ETCD_DEFAULT);
    }
}
