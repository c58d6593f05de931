//! Presents a snapshot in the journal as a store, which is read once from end to end.
//!
//! A position in this store is a frame and a row of that frame. So after a crash, reading resumes at that row.
//! Invariant: the store refuses to look up a single row. A row that is missing in the snapshot may still exist at the
//! source, so the answer "not found" could be wrong.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Position, Steps, Table};
use driftless_core::source::Fut;
use driftless_core::store::{Range, Store};
use parking_lot::Mutex;

use super::span_reader::add_tables;
use crate::reader::{Fetched, Reader};
use crate::{Disk, Keys, Snapshot};

/// The name of the store's only range, which covers all tables.
const ALL: &str = "..";
/// LIMIT: about how many bytes of rows are read at a time.
const FILL: usize = 1 << 20;

/// A snapshot in a journal, as a store. Cheap to clone.
#[derive(Clone)]
pub struct Pages(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    keys: Keys,
    snapshot: Snapshot,
    tables: Vec<Arc<Table>>,
    items: u64,
    /// The position at which the last read stopped, and the open reader that can continue from there.
    open: Mutex<Option<(Position, Walk)>>,
}

impl Pages {
    /// Checks a whole snapshot for damage, and returns it as a store. The store also lists `tables`, which are the
    /// tables of the changes after the snapshot.
    ///
    /// # Errors
    /// Corrupt, when the snapshot is damaged; PositionLost, when it is no longer there.
    pub fn open(
        disk: &Arc<dyn Disk>,
        keys: &Keys,
        snapshot: Snapshot,
        tables: &[Arc<Table>],
    ) -> Result<Self> {
        let mut walk = Walk::open(disk, keys, snapshot.began)?;
        let (mut all, mut items) = (Vec::new(), 0);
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
        let (disk, keys) = (Arc::clone(disk), keys.clone());
        Ok(Self(Arc::new(Inner {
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
    fn fill(&self, after: &Position, mut batch: Batch, fill: usize) -> Result<Batch> {
        let inner = &*self.0;
        let (frame, row) = parse_cursor(after)?;
        let left = inner.open.lock().take();
        let mut walk = match left {
            Some((at, walk)) if at == *after => walk,
            _ => Walk::open(&inner.disk, &inner.keys, frame.max(inner.snapshot.began))?,
        };
        batch.steps = Steps::Cursor;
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
struct Walk {
    reader: Reader,
    frame: u64,
    /// How many rows of `frame` were returned.
    rows: u64,
}

impl Walk {
    fn open(disk: &Arc<dyn Disk>, keys: &Keys, frame: u64) -> Result<Self> {
        let reader = Reader::at_sequence(Arc::clone(disk), keys.clone(), frame)?;
        Ok(Self {
            reader,
            frame: 0,
            rows: 0,
        })
    }

    /// Returns the next rows of `snapshot`, and the number that the first of these rows has within its frame. Returns
    /// `None` at the end.
    fn next(&mut self, snapshot: &Snapshot, fill: usize) -> Result<Option<(Batch, u64)>> {
        loop {
            let mut page = Batch::unpooled();
            match self.reader.next(&mut page, fill, snapshot.ended)? {
                Fetched::Page(id) if id == snapshot.id => {
                    let frame = self.reader.sequence();
                    if frame != self.frame {
                        (self.frame, self.rows) = (frame, 0);
                    }
                    let first = self.rows + 1;
                    self.rows += page.len() as u64;
                    return Ok(Some((page, first)));
                }
                Fetched::Run | Fetched::Page(_) | Fetched::Note(_) => {}
                Fetched::End => return Ok(None),
                Fetched::Torn(cut) => return Err(cut.into_error()),
            }
        }
    }
}

impl Store for Pages {
    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(async { Ok(self.0.tables.clone()) })
    }

    fn ranges(&self, _count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async {
            Ok(vec![Range {
                name: ALL.to_owned(),
                table: Arc::default(),
            }])
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> Fut<'a, Range> {
        Box::pin(async move {
            if name != ALL {
                return Err(Error::corrupt(
                    "cannot read a snapshot of the journal: the snapshot has no such range",
                ));
            }
            Ok(Range {
                name: ALL.to_owned(),
                table: Arc::default(),
            })
        })
    }

    fn scan<'a>(
        &'a self,
        _: &'a Range,
        after: &'a Position,
        batch: Batch,
        fill_bytes: usize,
    ) -> Fut<'a, Batch> {
        let (pages, after) = (self.clone(), after.clone());
        Box::pin(async move {
            let read =
                tokio::task::spawn_blocking(move || pages.fill(&after, batch, fill_bytes)).await;
            read.map_err(|_| {
                Error::bug("cannot read a snapshot of the journal: the reader has panicked")
            })?
        })
    }

    fn get<'a>(&'a self, _: &'a Arc<Table>, _: &'a [&'a [u8]], _: Batch) -> Fut<'a, Batch> {
        Box::pin(async {
            Err(Error::corrupt(
                "cannot restore an earlier state: the key of a row changed while driftless took the snapshot, so the \
                 rest of that row is unknown; choose a time that uses another snapshot",
            ))
        })
    }

    fn frozen(&self) -> Fut<'_, Option<Box<dyn Store>>> {
        Box::pin(async { Ok(Some(Box::new(self.clone()) as Box<dyn Store>)) })
    }
}

/// An empty store, for replaying changes onto a destination that already has the earlier rows.
pub struct EmptyStore;

impl Store for EmptyStore {
    fn tables(&self) -> Fut<'_, Vec<Arc<Table>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn ranges(&self, _count: usize) -> Fut<'_, Vec<Range>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn range<'a>(&'a self, _name: &'a str) -> Fut<'a, Range> {
        Box::pin(async {
            Err(Error::bug(
                "cannot find a range of a store: the store holds nothing",
            ))
        })
    }

    fn scan<'a>(&'a self, _: &'a Range, _: &'a Position, _: Batch, _: usize) -> Fut<'a, Batch> {
        Box::pin(async { Err(Error::bug("cannot scan a store: the store holds nothing")) })
    }

    fn get<'a>(&'a self, _: &'a Arc<Table>, _: &'a [&'a [u8]], _: Batch) -> Fut<'a, Batch> {
        Box::pin(async { Err(Error::bug("cannot look up a row: the store holds nothing")) })
    }
}
