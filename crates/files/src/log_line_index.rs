//! Finds the line of an event. A log may have any size, so the index is a temporary database on disk. It holds only
//! ids and offsets, and is built when it is first needed.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use driftless_core::disk_reserve::{DiskUse, GrowthGuard};
use driftless_core::error::{Error, Result};
use jiff::civil::Date;
use rusqlite::{Connection, OptionalExtension as _};
use tempfile::NamedTempFile;

use crate::audit_codec;
use crate::log_folder::{AuditLogFile, failed, fingerprint};

pub(crate) struct LogLineIndex {
    root: PathBuf,
    state_dir: PathBuf,
    built: Option<BuiltLineIndex>,
}

struct BuiltLineIndex {
    database: Connection,
    growth: GrowthGuard,
    files: HashMap<String, IndexedFileOffset>,
}

/// How far the index has a file.
#[derive(Clone, Copy)]
struct IndexedFileOffset {
    number: u32,
    offset: u64,
    fingerprint: u64,
}

/// About how many bytes the index takes for one line.
const ENTRY_BYTES: usize = 64;

fn unusable(error: impl std::fmt::Display) -> Error {
    Error::transient(format!(
        "cannot index the log files: {error}; check the disk of `state_dir`"
    ))
}

impl LogLineIndex {
    pub(crate) fn new(root: &Path, state_dir: &Path) -> Self {
        Self {
            root: root.to_owned(),
            state_dir: state_dir.to_owned(),
            built: None,
        }
    }

    /// Returns the last line with each of `ids`. Searches at least those of `files` from the day `since` on.
    pub(crate) fn find(
        &mut self,
        files: &[AuditLogFile],
        since: Date,
        ids: &[&[u8]],
    ) -> Result<Vec<Option<Vec<u8>>>> {
        let mut built = match self.built.take() {
            Some(built) if built.fits(&self.root, files, since)? => built,
            _ => BuiltLineIndex::new(&self.state_dir)?,
        };
        files
            .iter()
            .filter(|file| file.day >= since)
            .try_for_each(|file| built.extend(&self.root, file))?;
        let built = self.built.insert(built);
        let numbered: HashMap<_, _> = files
            .iter()
            .filter_map(|file| Some((built.files.get(&file.name)?.number, file)))
            .collect();
        let mut select = built
            .database
            .prepare("select file, offset from lines where id = ?")
            .map_err(unusable)?;
        let line = |id: &&[u8]| {
            let found = select
                .query_row([id], |row| <(u32, i64)>::try_from(row))
                .optional()
                .map_err(unusable)?;
            let Some((file, offset)) = found.map(|(number, offset)| (numbered[&number], offset))
            else {
                return Ok(None);
            };
            let line = file.read(&self.root, |opened| {
                file.lines(opened, offset.cast_unsigned())?.next()
            })?;
            Ok(line.filter(|line| audit_codec::id(line).as_bytes() == id))
        };
        ids.iter().map(line).collect()
    }
}

impl BuiltLineIndex {
    fn new(state_dir: &Path) -> Result<Self> {
        // The file loses its name on return, so that a crash leaves nothing behind.
        let file = NamedTempFile::new_in(state_dir).or_else(|_| NamedTempFile::new());
        let file = file.map_err(failed("create a file in", state_dir))?;
        let database = Connection::open(file.path()).map_err(unusable)?;
        let schema = "pragma journal_mode = off; pragma synchronous = off; pragma cache_size = -4096; begin;
                      create table lines (id blob primary key, file integer, offset integer) without rowid";
        database.execute_batch(schema).map_err(unusable)?;
        Ok(Self {
            database,
            growth: GrowthGuard::new(file.path(), DiskUse::Temporary),
            files: HashMap::new(),
        })
    }

    /// Whether the indexed files have only grown. Opens only those from the day `since` on.
    fn fits(&self, root: &Path, files: &[AuditLogFile], since: Date) -> Result<bool> {
        let mut fitting = 0;
        for file in files {
            if let Some(known) = self
                .files
                .get(&file.name)
                .filter(|known| known.offset <= file.size)
                && (file.day < since
                    || file.read(root, |opened| fingerprint(opened, known.offset))?
                        == known.fingerprint)
            {
                fitting += 1;
            }
        }
        Ok(fitting == self.files.len())
    }

    fn extend(&mut self, root: &Path, file: &AuditLogFile) -> Result<()> {
        let known = self
            .files
            .get(&file.name)
            .map(|known| (known.number, known.offset));
        let (number, mut offset) = known.unwrap_or((self.files.len() as u32, 0));
        if offset == file.size {
            return Ok(());
        }
        let mut insert = self
            .database
            .prepare("replace into lines values (?, ?, ?)")
            .map_err(unusable)?;
        let indexed = file.read(root, |opened| {
            let mut lines = file.lines(opened, offset)?;
            while let Some(line) = lines.next()? {
                if let Err(error) = self.growth.grow(ENTRY_BYTES) {
                    return Ok(Err(unusable(error)));
                }
                if let Err(error) = insert.execute((
                    audit_codec::id(&line).as_bytes(),
                    number,
                    offset.cast_signed(),
                )) {
                    return Ok(Err(unusable(error)));
                }
                offset = lines.offset;
            }
            io::Result::Ok(Ok(IndexedFileOffset {
                number,
                offset,
                fingerprint: fingerprint(opened, offset)?,
            }))
        })?;
        self.files.insert(file.name.clone(), indexed?);
        Ok(())
    }
}
