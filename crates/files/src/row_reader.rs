//! Reads the lines of all log files, as the rows of one table.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_core::endpoint::PipelineSide;
use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Position, SourceTable, versioned_document,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::source::BoxedFuture;
use jiff::civil::Date;
use parking_lot::Mutex;

use crate::audit_codec;
use crate::log_folder::{self, AuditLogFile, blocking, failed};
use crate::log_line_index::LogLineIndex;

#[derive(Clone)]
pub(crate) struct AuditLogFileStore {
    pub(crate) root: PathBuf,
    pub(crate) table: Arc<SourceTable>,
    side: PipelineSide,
    index: Arc<Mutex<LogLineIndex>>,
}

impl AuditLogFileStore {
    pub(crate) fn new(root: &Path, side: PipelineSide, state_dir: &Path) -> Self {
        Self {
            root: root.to_owned(),
            table: Arc::default(),
            side,
            index: Arc::new(LogLineIndex::new(root, state_dir).into()),
        }
    }

    /// Lists the files; `None` for a destination that does not exist yet.
    fn files(&self) -> Result<Option<Vec<AuditLogFile>>> {
        if self.side == PipelineSide::Sink
            && !self.root.try_exists().map_err(failed("open", &self.root))?
        {
            return Ok(None);
        }
        Ok(Some(log_folder::list(&self.root)?.files))
    }

    /// See [`LogLineIndex::find`].
    pub(crate) fn find(&self, since: Date, ids: &[&[u8]]) -> Result<Vec<Option<Vec<u8>>>> {
        self.index
            .lock()
            .find(&self.files()?.unwrap_or_default(), since, ids)
    }

    /// Reads a page. A row's cursor is the name of its file, and the offset after its line.
    fn page(
        &self,
        after: &Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> Result<ChangeBatch> {
        let cursor = String::from_utf8_lossy(after.boundary().unwrap_or_default());
        let (name, offset) = cursor.rsplit_once('+').unwrap_or(("", "0"));
        let offset = offset.parse().map_err(|_| versioned_document::damaged())?;
        let mut files = self.files()?.unwrap_or_default();
        let table = batch.table(&self.table);
        files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        batch.steps = ChangePositionScheme::Cursor;
        for file in files.iter().filter(|file| *file.name >= *name) {
            let last = file.read(&self.root, |opened| {
                let mut lines = file.lines(opened, if file.name == name { offset } else { 0 })?;
                while let Some(line) = lines.next()? {
                    let cursor = format!("{}+{:015}", file.name, lines.offset);
                    batch.push_scanned(
                        table,
                        audit_codec::id(&line).as_bytes(),
                        &line,
                        cursor.as_bytes(),
                    );
                    if batch.bytes() >= fill_bytes {
                        return Ok(Some(cursor));
                    }
                }
                Ok(None)
            })?;
            if let Some(cursor) = last {
                batch.resume_at(Position::at(cursor));
                return Ok(batch);
            }
        }
        batch.resume_at(Position::End);
        Ok(batch)
    }
}

impl RowStore for AuditLogFileStore {
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        let store = self.clone();
        blocking(move || Ok(Vec::from_iter(store.files()?.map(|_| store.table))))
    }

    fn ranges(&self, _: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(async {
            Ok(self
                .tables()
                .await?
                .into_iter()
                .map(|table| ScanRange {
                    name: "lines".into(),
                    table,
                })
                .collect())
        })
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async {
            Ok(ScanRange {
                name: name.to_owned(),
                table: Arc::clone(&self.table),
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
        let store = self.clone();
        let after = after.clone();
        blocking(move || store.page(&after, batch, fill_bytes))
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let store = self.clone();
        let table = batch.table(table);
        let keys = Vec::from_iter(keys.iter().map(|key| key.to_vec()));
        blocking(move || {
            let mut ids: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            // A log may repeat a line, and then so does a page of it.
            ids.sort_unstable();
            ids.dedup();
            for (id, line) in ids.iter().zip(store.find(Date::MIN, &ids)?) {
                line.iter()
                    .for_each(|line| batch.push(ChangeOp::Put, false, table, id, line, 0));
            }
            Ok(batch)
        })
    }
}
