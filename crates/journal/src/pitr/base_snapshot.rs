//! Finds the snapshot from which a state can be restored.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, Position};

use super::batch_split;
use super::recovery_point::{RecoveryPoint, RecoveryTarget};
use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::journal_records::JournalEventRecord;
use crate::{
    JournalDisk, JournalKeyring, JournalSnapshot, SnapshotTableCoverage, snapshots, unbroken,
};

/// The snapshot from which a restore starts, and the changes that make it consistent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseSnapshot {
    /// The snapshot.
    pub snapshot: JournalSnapshot,
    /// A restore applies the changes after this checkpoint on top of the snapshot's pages.
    pub begin: Checkpoint,
    /// From this checkpoint on, the restored state is consistent.
    pub whole: Checkpoint,
}

/// Returns the newest complete snapshot that becomes consistent at or before `end`, or `None` if there is none.
/// Compares positions in the journal. Only a migration has no position, so if `end` was found for a time in `bound`,
/// prefers a snapshot of tables that has begun before that.
///
/// # Errors
/// Corrupt, when the search reads a damaged part of the journal.
pub fn base(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    bound: &RecoveryTarget,
    end: &RecoveryPoint,
) -> Result<Option<BaseSnapshot>> {
    let mut all = snapshots(disk, keys)?;
    while let Some(snapshot) = all.pop() {
        // A snapshot that began after `end` may hold changes that are too new.
        if snapshot.began > end.frame {
            continue;
        }
        if matches!(bound, RecoveryTarget::Time(time) if snapshot.began_at > *time)
            && let Some(older) = all.last()
            && SnapshotTableCoverage::read(disk, keys, &snapshot)?
                != SnapshotTableCoverage::default()
            && unbroken(disk, keys, older.began, snapshot.began)?
        {
            continue;
        }
        let (whole, _) = note(disk, keys, snapshot.ended, |note| match note {
            JournalEventRecord::Ended {
                snapshot: id,
                whole: true,
                head,
                ..
            } if *id == snapshot.id => Some(head.clone()),
            _ => None,
        })?;
        // `end` may not name a closed partition, because the journal may have forgotten it. The positions of its
        // children decide instead.
        let knows =
            |(partition, at): (&_, &Position)| end.at.names(partition) || *at == Position::End;
        if !whole.iter().all(knows) || !end.at.covers_open_partitions(&whole) {
            continue;
        }
        // The pages show everything that the journal held when the snapshot began.
        let (_, held) = note(disk, keys, snapshot.began, |note| match note {
            JournalEventRecord::Began { snapshot: id, .. } if *id == snapshot.id => {
                Some(Checkpoint::default())
            }
            _ => None,
        })?;
        let begin = held
            .iter()
            .map(|(partition, at)| (partition.clone(), batch_split::closed(at)))
            .collect();
        return Ok(Some(BaseSnapshot {
            snapshot,
            begin,
            whole,
        }));
    }
    Ok(None)
}

/// Calls `wanted` on each note in `frame`, until `wanted` returns a checkpoint. Returns that checkpoint, and the
/// journal's positions at that note.
fn note(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    frame: u64,
    wanted: impl Fn(&JournalEventRecord) -> Option<Checkpoint>,
) -> Result<(Checkpoint, Checkpoint)> {
    let mut reader = JournalReader::at_sequence(Arc::clone(disk), keys.clone(), frame)?;
    let mut head = None;
    reader.skip_until(frame, |fetched, _| {
        if let JournalReadOutcome::Note(note) = fetched {
            head = wanted(note);
        }
        head.is_some()
    })?;
    let lacks = || {
        Error::corrupt(format!(
            "cannot read the journal: frame {frame} lacks a snapshot's start or end"
        ))
    };
    Ok((head.ok_or_else(lacks)?, reader.reached().clone()))
}
