//! Joins the runs of a backlog, which the journal has cut into frames, into full batches.
//!
//! A pipeline has a fixed number of batches. With one frame in each, its commits would be a quarter of their size.

use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangePositionScheme};

use crate::{JournalReadOutcome, JournalReader};

/// LIMIT: whole transactions with fewer bytes are no part of a backlog, and stay as they were captured.
const BACKLOG_BYTES: usize = 64 << 10;

/// What was read beyond the last batch.
#[derive(Default)]
pub(super) struct BacklogBatchJoiner {
    fetched: Option<Result<JournalReadOutcome>>,
    next: ChangeBatch,
    /// Whether the last batch was full. The next one then begins with the rest of a run, however small.
    was_full: bool,
}

impl BacklogBatchJoiner {
    /// Like [`JournalReader::next`]. `through` must stay the same until this has returned the end.
    pub(super) fn next(
        &mut self,
        reader: &mut JournalReader,
        batch: &mut ChangeBatch,
        fill: usize,
        through: u64,
    ) -> Result<JournalReadOutcome> {
        let fetched = match self.fetched.take() {
            Some(fetched) => fetched.inspect(|_| batch.copy_from(&self.next))?,
            None => reader.next(batch, fill, through)?,
        };

        let is_cut = |batch: &ChangeBatch| batch.is_open() || batch.bytes() >= BACKLOG_BYTES;
        while fetched == JournalReadOutcome::Run
            && batch.bytes() < fill
            && (self.was_full || is_cut(batch))
        {
            self.next.clear();
            match reader.next(&mut self.next, fill - batch.bytes(), through) {
                Ok(JournalReadOutcome::Run) if self.continues(batch) => batch.append(&self.next),
                other => {
                    self.fetched = Some(other);
                    break;
                }
            }
        }
        self.was_full = batch.bytes() >= fill;
        Ok(fetched)
    }

    fn continues(&self, batch: &ChangeBatch) -> bool {
        self.next.partition == batch.partition
            && [batch.steps, self.next.steps] == [ChangePositionScheme::Ordinal; 2]
            && *self.next.base() == batch.reached()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::model::{ChangeOp, PartitionId, Position};

    use super::*;
    use crate::{JournalDisk, JournalKeyring, JournalOptions, JournalWriter, LocalJournalDisk};

    /// Returns what a lane sees of `batches`: each change with its position, and the end of each transaction.
    fn changes(batches: &[ChangeBatch]) -> Vec<(PartitionId, Position, Vec<u8>)> {
        let mut all = Vec::new();
        for batch in batches {
            let rows = (0..batch.len()).map(|at| (batch.position(at), batch.key(at).to_vec()));
            let ends = batch
                .resume_points()
                .iter()
                .map(|end| (end.upto.clone(), Vec::new()));
            all.extend(
                rows.chain(ends)
                    .map(|(at, key)| (batch.partition.clone(), at, key)),
            );
        }
        all.sort();
        all
    }

    #[test]
    fn a_backlog_comes_in_full_batches_with_the_positions_that_it_had() {
        let folder = tempfile::tempdir().unwrap();
        let disk: Arc<dyn JournalDisk> =
            Arc::new(LocalJournalDisk::own(&folder.path().join("journal")).unwrap());
        let (writer, _) =
            JournalWriter::open(Arc::clone(&disk), JournalOptions::new("test")).unwrap();

        let written = ["a", "b"].map(|partition| {
            let mut batch = ChangeBatch::unpooled();
            batch.begin(
                &PartitionId::new(partition),
                Position::Start,
                ChangePositionScheme::Ordinal,
            );
            let table = batch.table(&Arc::default());
            for n in 1..=1_500_u32 {
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    &n.to_be_bytes(),
                    &[0; 1_000],
                    1,
                );
                if n % 100 == 0 {
                    batch.resume_at(Position::at(n.to_be_bytes()));
                }
            }
            writer.append(&batch, 1).unwrap();
            batch
        });
        writer.close().unwrap();

        let mut reader = JournalReader::at_beginning(disk, JournalKeyring::default()).unwrap();
        let mut joiner = BacklogBatchJoiner::default();
        let mut read = Vec::new();
        loop {
            let mut batch = ChangeBatch::unpooled();
            match joiner
                .next(&mut reader, &mut batch, 1 << 20, u64::MAX)
                .unwrap()
            {
                JournalReadOutcome::Run => read.push(batch),
                JournalReadOutcome::End => break,
                _ => {}
            }
        }

        assert_eq!(changes(&read), changes(&written));
        let rows: Vec<_> = read.iter().map(ChangeBatch::len).collect();
        assert!(rows.len() <= 5, "12 frames came as {rows:?}");
    }
}
