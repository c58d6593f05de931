//! Presents a snapshot in the journal as a store, which is read once from end to end.
//!
//! A position in this store is a frame and a row of that frame. So after a crash, reading resumes at that row.
//! Invariant: the store refuses to look up a single row. A row that is missing in the snapshot may still exist at the
//! source, so the answer "not found" could be wrong.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::source::BoxedFuture;
use parking_lot::Mutex;

use super::span_reader::add_tables;
use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::relay::blocking;
use crate::{JournalDisk, JournalKeyring, JournalSnapshot};

/// The name of the store's only range, which covers all tables.
const ALL: &str = "..";
/// LIMIT: about how many bytes of rows are read at a time.
const FILL: usize = 1 << 20;

/// A snapshot in a journal, as a store. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotStore(Arc<SnapshotStoreInner>);

struct SnapshotStoreInner {
    disk: Arc<dyn JournalDisk>,
    keys: JournalKeyring,
    snapshot: JournalSnapshot,
    tables: Vec<Arc<SourceTable>>,
    items: u64,
    /// The position at which the last read stopped, and the open reader that can continue from there.
    open: Mutex<Option<(Position, SnapshotScan)>>,
}

impl SnapshotStore {
    /// Checks a whole snapshot for damage, and returns it as a store. The store also lists `tables`, which are the
    /// tables of the changes after the snapshot.
    ///
    /// # Errors
    /// Corrupt, when the snapshot is damaged; PositionLost, when it is no longer there.
    pub fn open(
        disk: &Arc<dyn JournalDisk>,
        keys: &JournalKeyring,
        snapshot: JournalSnapshot,
        tables: &[Arc<SourceTable>],
    ) -> Result<Self> {
        let mut walk = SnapshotScan::open(disk, keys, snapshot.began)?;
        let mut all = Vec::new();
        let mut items = 0;
        while let Some((page, _)) = walk.next(&snapshot, FILL)? {
            items += page.rows().filter(|row| !row.table.is_pseudo()).count() as u64;
            // An empty page comes from an empty table. The page does not name that table, but the segment defines it.
            let known = if page.is_empty() {
                walk.reader.tables()
            } else {
                page.tables()
            };
            add_tables(&mut all, known);
        }
        // Later changes may have newer definitions of the snapshot's tables. List only the newer ones.
        add_tables(&mut all, tables);
        let disk = Arc::clone(disk);
        let keys = keys.clone();
        Ok(Self(Arc::new(SnapshotStoreInner {
            disk,
            keys,
            snapshot,
            tables: all,
            items,
            open: Mutex::default(),
        })))
    }

    /// Returns the number of items in the snapshot.
    pub fn items(&self) -> u64 {
        self.0.items
    }

    /// Fills `batch` with about `fill` bytes of rows after the position `after`.
    fn fill(&self, after: &Position, mut batch: ChangeBatch, fill: usize) -> Result<ChangeBatch> {
        let inner = &*self.0;
        let (frame, row) = parse_cursor(after)?;
        let left = inner.open.lock().take();
        let mut walk = match left {
            Some((at, walk)) if at == *after => walk,
            _ => SnapshotScan::open(&inner.disk, &inner.keys, frame.max(inner.snapshot.began))?,
        };
        batch.steps = ChangePositionScheme::Cursor;
        let mut last = None;
        while batch.bytes() < fill {
            let Some((page, first)) = walk.next(&inner.snapshot, fill.min(FILL))? else {
                batch.resume_at(Position::End);
                return Ok(batch);
            };
            let at = walk.reader.sequence();
            for (index, item) in page.rows().enumerate() {
                let number = first + index as u64;
                if (at, number) <= (frame, row) {
                    continue;
                }
                let table = batch.table(item.table);
                let cursor = cursor(at, number);
                batch.push_scanned(table, item.key, item.body, cursor.as_bytes());
                last = Some(cursor);
            }
        }
        if let Some(last) = last {
            let at = Position::at(last);
            batch.resume_at(at.clone());
            *inner.open.lock() = Some((at, walk));
        }
        Ok(batch)
    }
}

/// Returns the position of a row as hexadecimal digits, which sort in reading order.
fn cursor(frame: u64, row: u64) -> String {
    format!("{frame:016x}.{row:08x}")
}

/// Returns the frame and the row that the position `at` names. Rows are counted from 1.
fn parse_cursor(at: &Position) -> Result<(u64, u64)> {
    let broken = || {
        Error::corrupt(
            "cannot read a snapshot of the journal: the saved position in the snapshot is invalid",
        )
    };
    let text = std::str::from_utf8(at.boundary().ok_or_else(broken)?).map_err(|_| broken())?;
    if text.is_empty() {
        return Ok((0, 0));
    }
    let (frame, row) = text.split_once('.').ok_or_else(broken)?;
    let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| broken());
    Ok((number(frame)?, number(row)?))
}

/// Reads one snapshot from end to end.
struct SnapshotScan {
    reader: JournalReader,
    frame: u64,
    /// How many rows of `frame` were returned.
    rows: u64,
}

impl SnapshotScan {
    fn open(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring, frame: u64) -> Result<Self> {
        let reader = JournalReader::at_sequence(Arc::clone(disk), keys.clone(), frame)?;
        Ok(Self {
            reader,
            frame: 0,
            rows: 0,
        })
    }

    /// Returns the next rows of `snapshot`, and the number that the first of these rows has within its frame. Returns
    /// `None` at the end.
    fn next(
        &mut self,
        snapshot: &JournalSnapshot,
        fill: usize,
    ) -> Result<Option<(ChangeBatch, u64)>> {
        loop {
            let mut page = ChangeBatch::unpooled();
            match self.reader.next(&mut page, fill, snapshot.ended)? {
                JournalReadOutcome::Page(id) if id == snapshot.id => {
                    let frame = self.reader.sequence();
                    if frame != self.frame {
                        self.frame = frame;
                        self.rows = 0;
                    }
                    let first = self.rows + 1;
                    self.rows += page.len() as u64;
                    return Ok(Some((page, first)));
                }
                JournalReadOutcome::Run
                | JournalReadOutcome::Page(_)
                | JournalReadOutcome::Note(_) => {}
                JournalReadOutcome::End => return Ok(None),
                JournalReadOutcome::Torn(cut) => return Err(cut.into_error()),
            }
        }
    }
}

impl RowStore for SnapshotStore {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(self.0.tables.clone()) })
    }

    fn ranges(&self, _count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async {
            Ok(vec![ScanRange {
                name: ALL.to_owned(),
                table: Arc::default(),
            }])
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            if name != ALL {
                return Err(Error::corrupt(
                    "cannot read a snapshot of the journal: the snapshot has no such range",
                ));
            }
            Ok(ScanRange {
                name: ALL.to_owned(),
                table: Arc::default(),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        _: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let pages = self.clone();
        let after = after.clone();
        Box::pin(blocking("read a snapshot of the journal", move || {
            pages.fill(&after, batch, fill_bytes)
        }))
    }

    fn get<'a>(
        &'a self,
        _: &'a Arc<SourceTable>,
        _: &'a [&'a [u8]],
        _: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async {
            Err(Error::corrupt(
                "cannot restore an earlier state: the key of a row changed while driftless took the snapshot, so the \
                 rest of that row is unknown; choose a time that uses another snapshot",
            ))
        })
    }

    fn frozen(&self) -> BoxedFuture<'_, Option<Box<dyn RowStore>>> {
        Box::pin(async { Ok(Some(Box::new(self.clone()) as Box<dyn RowStore>)) })
    }
}

/// An empty store, for replaying changes onto a destination that already has the earlier rows.
pub struct EmptyStore;

impl RowStore for EmptyStore {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn ranges(&self, _count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn range<'a>(&'a self, _name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async {
            Err(Error::bug(
                "cannot find a range of a store: the store holds nothing",
            ))
        })
    }

    fn scan<'a>(
        &'a self,
        _: &'a ScanRange,
        _: &'a Position,
        _: ChangeBatch,
        _: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async { Err(Error::bug("cannot scan a store: the store holds nothing")) })
    }

    fn get<'a>(
        &'a self,
        _: &'a Arc<SourceTable>,
        _: &'a [&'a [u8]],
        _: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(async { Err(Error::bug("cannot look up a row: the store holds nothing")) })
    }
}
