//! Turns messages of the output plugin into changes in a batch. It does no I/O and reads no clock.
//!
//! A *mark* is a position in a batch from which the stream can resume. Invariants:
//! - Marks only move forward. A mark is set at the *end* of a commit record, or at a keepalive between transactions.
//! - A position between two marks is the earlier mark plus an *ordinal*: the number of changes since that mark. The
//!   count continues across batches.
//! - A transaction that is read again gives the same changes in the same order.
//! - Nothing is allocated per change: bodies are copied once, from the read buffer into the batch.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, PartitionId, Position, SourceTable, UnixMicros,
};

use super::relation_cache::{FollowedTable, RelationCache};
use crate::raw::sequences;
use crate::raw::sequences::sequence_replication::{
    DestinationSequenceTargets, SequenceReading, integer,
};
use crate::row_body::{self, ColumnValue, ColumnValueIter};
use crate::wire::Lsn;
use crate::wire::pgoutput::{OldTuple, PgoutputMessage, TupleData};

/// Turns messages into changes, and keeps the state of the stream between two messages.
pub(super) struct ChangeAssembler {
    partition: PartitionId,
    last_point: Position,
    lsn: Lsn,
    ordinal: u64,
    /// The commit time of the open transaction, if there is one.
    open: Option<UnixMicros>,
    /// Whether the stream resumes in the middle of a transaction. The sink already has the transaction's first changes,
    /// and their positions count from the last mark. A new mark would give them new positions, so the sink would get
    /// them again. Therefore the assembler sets no mark until the transaction ends.
    resumes_mid_transaction: bool,
    /// New values of sequences. They go into the batch before the next mark, as rows of `sequence_table`.
    sequences: DestinationSequenceTargets,
    sequence_table: Arc<SourceTable>,
    key: Vec<u8>,
    old_key: Vec<u8>,
    body: Vec<u8>,
}

impl ChangeAssembler {
    /// Creates an assembler for a stream that starts at the position `from` of the partition.
    pub(super) fn new(partition: PartitionId, from: &Position) -> Result<Self> {
        let lsn = Lsn::of(from)?;
        Ok(Self {
            partition,
            last_point: lsn.map_or(Position::Start, Lsn::position),
            lsn: lsn.unwrap_or_default(),
            ordinal: 0,
            open: None,
            resumes_mid_transaction: from.ordinal() > 0,
            sequences: DestinationSequenceTargets::default(),
            sequence_table: sequences::table(),
            key: Vec::new(),
            old_key: Vec::new(),
            body: Vec::new(),
        })
    }

    /// Returns the log position of the last mark.
    pub(super) fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Begins a batch at the stream's current position.
    pub(super) fn begin(&self, batch: &mut ChangeBatch) {
        let base = if self.ordinal > 0 {
            self.last_point.plus(self.ordinal)
        } else {
            self.last_point.clone()
        };
        batch.begin(&self.partition, base, ChangePositionScheme::Ordinal);
    }

    /// Begins a transaction that was committed at `at`.
    pub(super) fn open(&mut self, at: UnixMicros) -> Result<()> {
        match self.open.replace(at) {
            None => Ok(()),
            Some(_) => Err(out_of_order("a transaction begins within another")),
        }
    }

    /// Ends the open transaction at `end`.
    pub(super) fn close(&mut self, end: Lsn, batch: &mut ChangeBatch) -> Result<()> {
        if self.open.take().is_none() {
            return Err(out_of_order(
                "the server sent a commit without a transaction",
            ));
        }
        if self.ordinal > 0 {
            if end <= self.lsn {
                return Err(out_of_order(
                    "the server sent a transaction that was already processed",
                ));
            }
            self.resumes_mid_transaction = false;
        }
        self.resume_at(end, batch);
        Ok(())
    }

    /// Records that the log has no more changes before `end`. Does nothing while a transaction is open.
    pub(super) fn keepalive(&mut self, end: Lsn, batch: &mut ChangeBatch) {
        if self.open.is_none() {
            self.resume_at(end, batch);
        }
    }

    /// Adds values that were read from the source's sequences when the WAL ended at `at`. New values go into the batch
    /// before the next mark.
    pub(super) fn add_sequences(&mut self, at: Lsn, values: &[SequenceReading]) {
        self.sequences
            .read(values, self.open.is_none() && self.lsn <= at);
    }

    fn resume_at(&mut self, end: Lsn, batch: &mut ChangeBatch) {
        if end > self.lsn && !self.resumes_mid_transaction {
            // Put sequence values after the transaction's changes. So the changes have the same ordinals if the
            // transaction is read again.
            for (name, value) in self.sequences.take_pending() {
                let table = batch.table(&self.sequence_table);
                batch.push(
                    ChangeOp::Put,
                    false,
                    table,
                    name.as_bytes(),
                    value.to_string().as_bytes(),
                    0,
                );
            }
            self.lsn = end;
            self.last_point = end.position();
            self.ordinal = 0;
            batch.resume_at(self.last_point.clone());
        }
    }

    /// Appends the changes in `message` to the batch. Ignores a message without changes.
    #[inline]
    pub(super) fn change(
        &mut self,
        message: &PgoutputMessage<'_>,
        relations: &RelationCache,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        let Some(at) = self.open else {
            return Err(out_of_order(
                "the server sent a change without a transaction",
            ));
        };
        let before = batch.len();
        match message {
            PgoutputMessage::Insert { relation, new } => {
                if let Some(followed) = relations.get(*relation)? {
                    self.insert(followed, *new, at, batch)
                        .map_err(|error| in_table(error, followed))?;
                }
            }
            PgoutputMessage::Update { relation, old, new } => {
                if let Some(followed) = relations.get(*relation)? {
                    self.update(followed, *old, *new, at, batch)
                        .map_err(|error| in_table(error, followed))?;
                }
            }
            PgoutputMessage::Delete { relation, old } => {
                if let Some(followed) = relations.get(*relation)? {
                    self.delete(followed, *old, at, batch)
                        .map_err(|error| in_table(error, followed))?;
                }
            }
            PgoutputMessage::Truncate(oids) => {
                let is_followed = |oid: &u32| matches!(relations.get(*oid), Ok(Some(_)));
                let count = oids.oids().filter(is_followed).count();
                if batch.tables().len() + count > usize::from(u16::MAX) {
                    return Err(Error::rejected(format!(
                        "cannot read the PostgreSQL stream: one TRUNCATE empties {count} tables, more than a batch holds"
                    )));
                }
                for oid in oids.oids() {
                    if let Some(followed) = relations.get(oid)? {
                        let table = batch.table(&followed.table);
                        batch.push(ChangeOp::Clear, false, table, &[], &[], at);
                    }
                }
            }
            _ => {}
        }
        self.ordinal += (batch.len() - before) as u64;
        Ok(())
    }

    #[inline]
    fn insert(
        &mut self,
        followed: &FollowedTable,
        new: TupleData<'_>,
        at: UnixMicros,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        if new.has_omitted {
            return Err(Error::corrupt(
                "an inserted row marks a column as unchanged",
            ));
        }
        let mut space = Vec::new();
        let new = followed.normalize(new, &mut space)?;
        encode_key(followed, new, &mut self.key)?;
        for serial in &followed.serials {
            if let Some(value) = ColumnValueIter::of(new.body)?
                .nth(serial.column)
                .transpose()?
                .and_then(integer)
            {
                self.sequences.drawn(serial, value);
            }
        }
        let table = batch.table(&followed.table);
        batch.push(ChangeOp::Put, true, table, &self.key, new.body, at);
        Ok(())
    }

    fn update(
        &mut self,
        followed: &FollowedTable,
        old: OldTuple<'_>,
        new: TupleData<'_>,
        at: UnixMicros,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        let mut new_space = Vec::new();
        let mut old_space = Vec::new();
        let new = followed.normalize(new, &mut new_space)?;
        let older = old
            .tuple()
            .map(|older| followed.normalize(older, &mut old_space))
            .transpose()?;
        let mut body = new.body;
        let mut has_omitted = new.has_omitted;
        if let (true, Some(older)) = (has_omitted, older) {
            // If the server sent only the old key, all other columns of `older` are null. Then `older` can supply only
            // missing values of key columns.
            has_omitted = fill(
                followed,
                older,
                new,
                matches!(old, OldTuple::Row(_)),
                &mut self.body,
            )?;
            body = &self.body;
        }
        let new = TupleData {
            body,
            columns: new.columns,
            has_omitted,
        };
        encode_key(followed, new, &mut self.key)?;
        let mut moved = false;
        if let Some(older) = older {
            encode_key(followed, older, &mut self.old_key)?;
            moved = self.old_key != self.key;
        }
        let table = batch.table(&followed.table);
        if moved && has_omitted {
            // The sink takes the missing values from the row with the old key, so the patch comes before the delete.
            batch.push_moved(
                ChangeOp::Patch,
                false,
                table,
                &self.key,
                body,
                Some(&self.old_key),
                at,
            );
            batch.push(ChangeOp::Delete, false, table, &self.old_key, &[], at);
            return Ok(());
        }
        if moved {
            batch.push(ChangeOp::Delete, false, table, &self.old_key, &[], at);
        }
        let op = if has_omitted {
            ChangeOp::Patch
        } else {
            ChangeOp::Put
        };
        batch.push(op, false, table, &self.key, body, at);
        Ok(())
    }

    fn delete(
        &mut self,
        followed: &FollowedTable,
        old: OldTuple<'_>,
        at: UnixMicros,
        batch: &mut ChangeBatch,
    ) -> Result<()> {
        let older = old
            .tuple()
            .ok_or_else(|| Error::corrupt("a deleted row arrived without its key"))?;
        let mut space = Vec::new();
        let older = followed.normalize(older, &mut space)?;
        encode_key(followed, older, &mut self.old_key)?;
        let table = batch.table(&followed.table);
        batch.push(ChangeOp::Delete, false, table, &self.old_key, &[], at);
        Ok(())
    }
}

#[inline]
fn encode_key(followed: &FollowedTable, tuple: TupleData<'_>, out: &mut Vec<u8>) -> Result<()> {
    if usize::from(tuple.columns) != followed.shape.columns.len() {
        return Err(Error::corrupt(
            "a row does not have as many columns as its table",
        ));
    }
    out.clear();
    row_body::key_of(&followed.shape, tuple.body, out)
}

/// Writes the row `new` to `out`, and takes the values that it lacks from the row `older`. Unless `all` is set, fills
/// only key columns. Returns whether any value is still missing.
fn fill(
    followed: &FollowedTable,
    older: TupleData<'_>,
    new: TupleData<'_>,
    all: bool,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let count = followed.shape.columns.len();
    let pairs =
        ColumnValueIter::expect(new.body, count)?.zip(ColumnValueIter::expect(older.body, count)?);
    out.clear();
    row_body::begin(out, count);
    let mut has_omitted = false;
    for (index, (value, older)) in pairs.enumerate() {
        let mut value = value?;
        let older = older?;
        if value == ColumnValue::Unchanged && (all || followed.shape.key.contains(&index)) {
            value = older;
        }
        has_omitted |= value == ColumnValue::Unchanged;
        row_body::push(out, value);
    }
    Ok(has_omitted)
}

fn out_of_order(what: &str) -> Error {
    Error::corrupt(format!("cannot read the PostgreSQL stream: {what}"))
}

fn in_table(error: Error, followed: &FollowedTable) -> Error {
    error.during(format!(
        "read a change of table {:?}",
        followed.shape.full_name()
    ))
}

#[cfg(test)]
#[path = "change_assembler_tests.rs"]
mod tests;
