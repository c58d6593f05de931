//! Computes a snapshot from the one before it and the changes since: a *roll-up*, like a compaction in Litestream.
//!
//! Roll-ups bound what a restore replays, and cost the source nothing. The journal is read twice: to find the last
//! change of each key, and to pass on the rows that no change has replaced. Blocks on the disk.

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::convert::ItemCodec;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, Position, RowChange, UnixMicros};

use crate::{
    JournalDisk, JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader,
    JournalSnapshot,
};

/// LIMIT: bytes of a page. It leaves room in its frame, which is therefore compressed.
const PAGE_BYTES: usize = 128 << 10;
/// LIMIT: about what a key costs beside its own bytes.
const OVERHEAD: usize = 128;

pub(super) struct SnapshotRollUp {
    pub(super) disk: Arc<dyn JournalDisk>,
    pub(super) keys: JournalKeyring,
    pub(super) codec: Arc<dyn ItemCodec>,
    /// Bytes for the changed keys and the patched bodies. For more, the source is scanned.
    pub(super) room: usize,
    pub(super) base: JournalSnapshot,
    /// The number of the new snapshot, which has begun.
    pub(super) id: u64,
}

/// The last change of a key.
struct LastKeyChange {
    /// Counts the changes since the base began.
    number: u64,
    op: ChangeOp,
    /// For a patch: the whole body so far.
    body: Option<Vec<u8>>,
}

impl SnapshotRollUp {
    /// Passes the pages to `write`. A cluster has one table, so a key names an item.
    ///
    /// # Errors
    /// Those of `write` and of the journal. Config, if only a scan can tell the state.
    pub(super) fn pages(&self, mut write: impl FnMut(ChangeBatch) -> Result<()>) -> Result<()> {
        let mut used = 0;
        let mut changed = self.last_changes(&mut used)?;

        let mut page = ChangeBatch::unpooled();
        let mut close = |mut page: ChangeBatch| {
            page.resume_at(Position::End);
            write(page)
        };
        let mut keep = |row: RowChange<'_>| {
            page.push_row(RowChange {
                op: ChangeOp::Put,
                fresh: false,
                at: 0,
                ..row
            });
            if page.bytes() >= PAGE_BYTES {
                close(std::mem::replace(&mut page, ChangeBatch::unpooled()))?;
            }
            Ok(())
        };

        self.read(|row, number| {
            let Some(last) = changed.get_mut(row.key) else {
                return keep(row);
            };
            let is_last = number == Some(last.number);
            if last.op != ChangeOp::Patch {
                return if is_last && last.op == ChangeOp::Put {
                    keep(row)
                } else {
                    Ok(())
                };
            }

            // A page may be older than a change before it.
            if number.is_some() || last.body.is_none() {
                let older = last.body.take();
                used -= older.as_ref().map_or(0, Vec::len);
                last.body = self.apply(older, row)?;
                self.spend(&mut used, last.body.as_ref().map_or(0, Vec::len))?;
            }
            match &last.body {
                Some(body) if is_last => keep(RowChange { body, ..row }),
                _ => Ok(()),
            }
        })?;
        close(page)
    }

    fn last_changes(&self, used: &mut usize) -> Result<HashMap<Vec<u8>, LastKeyChange>> {
        let mut changed = HashMap::new();
        self.read(|row, number| {
            let Some(number) = number else { return Ok(()) };
            if row.op == ChangeOp::Clear || row.from.is_some() {
                return Err(needs_scan(
                    "the table was emptied, or a row has changed its key",
                ));
            }

            let last = LastKeyChange {
                number,
                op: row.op,
                body: None,
            };
            match changed.insert(row.key.to_vec(), last) {
                None => self.spend(used, row.key.len() + OVERHEAD),
                Some(_) => Ok(()),
            }
        })?;
        Ok(changed)
    }

    fn spend(&self, used: &mut usize, bytes: usize) -> Result<()> {
        *used += bytes;
        if *used > self.room {
            return Err(needs_scan("too many items have changed"));
        }
        Ok(())
    }

    /// Returns the body that `row` makes of an `older` one.
    fn apply(&self, older: Option<Vec<u8>>, row: RowChange<'_>) -> Result<Option<Vec<u8>>> {
        let mut filled = Vec::new();
        match (row.op, &older) {
            (ChangeOp::Put, _) => Ok(Some(row.body.to_vec())),
            (ChangeOp::Delete | ChangeOp::Clear, _) => Ok(None),
            (ChangeOp::Patch, Some(body))
                if self.codec.fill(
                    RowChange {
                        op: ChangeOp::Put,
                        body,
                        ..row
                    },
                    row,
                    &mut filled,
                )? =>
            {
                Ok(Some(filled))
            }
            (ChangeOp::Patch, _) => {
                Err(needs_scan("an update lacks values that were not read yet"))
            }
        }
    }

    /// Visits the rows of the base, and with their numbers the changes until the new snapshot.
    fn read(&self, mut visit: impl FnMut(RowChange<'_>, Option<u64>) -> Result<()>) -> Result<()> {
        let mut reader =
            JournalReader::at_sequence(Arc::clone(&self.disk), self.keys.clone(), self.base.began)?;
        let mut changes = 0;
        loop {
            let mut batch = ChangeBatch::unpooled();
            let is_change = match reader.next(&mut batch, PAGE_BYTES, u64::MAX)? {
                JournalReadOutcome::Run => true,
                JournalReadOutcome::Page(id) if id == self.base.id => false,
                JournalReadOutcome::Note(JournalEventRecord::Began { snapshot, .. })
                    if snapshot == self.id =>
                {
                    return Ok(());
                }
                JournalReadOutcome::Note(JournalEventRecord::Gap { .. })
                | JournalReadOutcome::End
                | JournalReadOutcome::Torn(_) => {
                    return Err(needs_scan("changes are missing"));
                }
                JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => continue,
            };

            for row in batch.rows().filter(|row| !row.table.is_pseudo()) {
                changes += u64::from(is_change);
                visit(row, is_change.then_some(changes))?;
            }
        }
    }
}

/// Returns when the source was last scanned for `snapshot`, or for one that it rolls up.
pub(super) fn scanned_at(
    disk: Arc<dyn JournalDisk>,
    keys: JournalKeyring,
    snapshot: JournalSnapshot,
) -> Result<UnixMicros> {
    let mut found = snapshot.ended_at;
    JournalReader::at_sequence(disk, keys, snapshot.began)?.skip_until(
        snapshot.began,
        |fetched, _| {
            if let JournalReadOutcome::Note(JournalEventRecord::RolledUp { scanned_at }) = fetched {
                found = *scanned_at;
            }
            false
        },
    )?;
    Ok(found)
}

fn needs_scan(why: &str) -> Error {
    Error::config(format!("cannot roll up the journal: {why}"))
}
