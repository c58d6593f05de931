//! The changes that a lane gives to a sink in one commit: the final contents of each key.

use std::sync::Arc;

use crate::model::change_batch::ArenaSpan;
use crate::model::{ChangeBatch, ChangeOp, Checkpoint, PartitionId, RowChange};

/// An ordered selection of changes from batches. By the time a sink gets it, each key occurs only once. Bodies are not
/// copied out of their batches. This struct stores only rewritten bodies, such as those converted for another backend
/// and patches merged with their rows.
#[derive(Clone, Debug, Default)]
pub struct ChangeSelection {
    batches: Vec<Arc<ChangeBatch>>,
    picks: Vec<SelectedChange>,
    arena: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct SelectedChange {
    batch: u32,
    change: u32,
    op: ChangeOp,
    fresh: bool,
    /// See [`ChangeSelection::is_from_store`].
    is_from_store: bool,
    /// Bytes of `ChangeSelection::arena` that replace the body of the picked change.
    body: Option<ArenaSpan>,
}

impl ChangeSelection {
    /// Returns all changes of `batch`, in its order.
    pub fn of(batch: &Arc<ChangeBatch>) -> Self {
        let mut changes = Self::default();
        let held = changes.hold(batch);
        for index in 0..batch.len() as u32 {
            changes.pick(held, index);
        }
        changes
    }

    /// Keeps a batch alive, so that its changes can be picked. Returns the number of the batch for
    /// [`ChangeSelection::pick`].
    pub fn hold(&mut self, batch: &Arc<ChangeBatch>) -> u32 {
        let held = self
            .batches
            .iter()
            .rposition(|held| Arc::ptr_eq(held, batch));
        let index = held.unwrap_or_else(|| {
            self.batches.push(Arc::clone(batch));
            self.batches.len() - 1
        });
        index as u32
    }

    /// Appends the change at index `change` of the held batch `batch`. Returns its index in these changes.
    pub fn pick(&mut self, batch: u32, change: u32) -> usize {
        self.picks.push(self.picked(batch, change));
        self.picks.len() - 1
    }

    fn picked(&self, batch: u32, change: u32) -> SelectedChange {
        let held = &self.batches[batch as usize];
        let row = held.row(change as usize);
        SelectedChange {
            batch,
            change,
            op: row.op,
            fresh: row.fresh,
            is_from_store: held.partition.is_engine(),
            body: None,
        }
    }

    /// Replaces the change at `index` by another one of the same key, from a held batch.
    pub fn replace(&mut self, index: usize, batch: u32, change: u32, fresh: bool) {
        self.picks[index] = SelectedChange {
            fresh,
            ..self.picked(batch, change)
        };
    }

    /// Replaces the operation and body of the change at `index`, for example with a body converted for the sink.
    pub fn rewrite(&mut self, index: usize, op: ChangeOp, body: &[u8]) {
        let span = ArenaSpan::append(&mut self.arena, body);
        let pick = &mut self.picks[index];
        pick.op = op;
        pick.body = Some(span);
    }

    /// Copies all changes into a new batch, and releases the batches from which they were picked.
    pub fn compact(&mut self) {
        let mut own = ChangeBatch::unpooled();
        for row in self.iter() {
            own.push_row(row);
        }
        for (change, pick) in (0..).zip(&mut self.picks) {
            *pick = SelectedChange {
                batch: 0,
                change,
                body: None,
                ..*pick
            };
        }
        self.arena.clear();
        self.batches = vec![Arc::new(own)];
    }

    /// Keeps only the changes for which `keep` returns true, in order.
    pub fn retain(&mut self, mut keep: impl FnMut(usize) -> bool) {
        let mut index = 0;
        self.picks.retain(|_| {
            index += 1;
            keep(index - 1)
        });
    }

    /// Returns the change at `index`, with its bytes.
    pub fn row(&self, index: usize) -> RowChange<'_> {
        let pick = &self.picks[index];
        let row = self.batches[pick.batch as usize].row(pick.change as usize);
        let body = pick.body.map_or(row.body, |span| span.of(&self.arena));
        RowChange {
            op: pick.op,
            fresh: pick.fresh,
            body,
            ..row
        }
    }

    /// Returns whether the change at `index` was read from a store by a copy or resync, and not from the source's
    /// stream.
    pub fn is_from_store(&self, index: usize) -> bool {
        self.picks[index].is_from_store
    }

    /// Sorts `rows`, which are indices of changes, by the changes' keys. Neighbouring keys share pages of a table's
    /// index, so a database inserts them faster in this order.
    pub fn sort_by_key(&self, rows: &mut [u32]) {
        let key = |row: u32| {
            let pick = &self.picks[row as usize];
            self.batches[pick.batch as usize].key(pick.change as usize)
        };
        rows.sort_unstable_by(|&a, &b| key(a).cmp(key(b)));
    }

    /// Returns all changes, in order. A sink executes clears first, then reads the rows that patches need, then
    /// executes deletes and puts. The result is the same as in the given order, because each key occurs once, and a
    /// clear comes before all other changes of its table.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = RowChange<'_>> {
        (0..self.len()).map(|index| self.row(index))
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.picks.len()
    }

    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.picks.is_empty()
    }

    /// Returns the number of bytes of keys and bodies that a sink has to write.
    pub fn bytes(&self) -> usize {
        self.iter().map(|row| row.key.len() + row.body.len()).sum()
    }
}

/// One commit of one lane: what `SinkWriter::commit` makes durable, all or nothing.
#[derive(Debug)]
pub struct LaneCommit {
    /// Commit number. The commit is applied only if the lane's record is at `number - 1` under the writer's epoch.
    pub number: u64,
    /// The changes of the commit, except those that were staged before.
    pub changes: ChangeSelection,
    /// Partitions that the lane removes from its record *before* it writes `upto`. Examples are closed partitions, and
    /// partitions whose positions a gap has made obsolete.
    pub forget: Vec<PartitionId>,
    /// The partitions that advance, with their new positions.
    pub upto: Checkpoint,
}

impl LaneCommit {
    /// Returns the lane's checkpoint after this commit.
    pub fn checkpoint_after(&self, before: &Checkpoint) -> Checkpoint {
        let mut checkpoint = before.clone();
        checkpoint.retain(|partition| !self.forget.contains(partition));
        checkpoint.merge(&self.upto);
        checkpoint
    }
}
