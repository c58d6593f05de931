//! Leaves out deletes of keys that the sink cannot have. Pure.
//!
//! A filter turns each heartbeat into a delete, because the key may have held a lasting item before. Some sinks bill that.
//!
//! Invariant: `stored` has each picked key that the sink had after the claim, or that a lane has got since.

use std::collections::BTreeSet;

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeEdit, ChangeOp, RowChange};

use crate::key_hash::key_hash;
use crate::pipeline::KeyPredicate;

pub(crate) struct RedundantDeleteFilter {
    picks: KeyPredicate,
    /// Hashes of keys. None is ever removed: a lane may skip a delete that it has seen before a restart.
    stored: BTreeSet<u64>,
}

impl RedundantDeleteFilter {
    pub(crate) fn new(picks: KeyPredicate) -> Self {
        Self {
            picks,
            stored: BTreeSet::new(),
        }
    }

    /// Notes a row of the sink, or a change on its way there.
    pub(crate) fn note(&mut self, row: RowChange<'_>) {
        if row.op != ChangeOp::Delete && (self.picks)(row.key) {
            self.stored.insert(key_hash("", row.key));
        }
    }

    /// Notes the writes of `batch`. If it comes from the tail, leaves out its needless deletes.
    pub(crate) fn apply(&mut self, batch: &mut ChangeBatch) -> Result<()> {
        batch.rows().for_each(|row| self.note(row));
        if batch.partition.is_engine() {
            return Ok(());
        }

        batch.edit(|row, _| {
            let is_needless = row.op == ChangeOp::Delete
                && (self.picks)(row.key)
                && !self.stored.contains(&key_hash("", row.key));
            Ok(if is_needless {
                ChangeEdit::LeaveOut
            } else {
                ChangeEdit::Keep
            })
        })
    }
}
