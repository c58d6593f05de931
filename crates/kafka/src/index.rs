//! An index that holds the newest row of each key, for a set of partitions. Kafka cannot look up a key, so driftless
//! reads the partitions into a temporary SQLite file. All functions block.
//!
//! Only copies, comparisons, clears and patches need the file. The file holds secrets, so only its owner may read it.
//! driftless unlinks the file at once, so that the space is freed when the process ends, even after a crash.

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::model::Table;
use parking_lot::Mutex;
use rdkafka::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};

use crate::state::{LogPosition, TableId};
use crate::topic::reader::{
    PartitionReader, {self},
};
use crate::topic::{Metadata, Topic};

/// LIMIT: how long an unused file is kept.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// LIMIT: bytes that the reader may read ahead.
const PREFETCH: usize = 4 << 20;

/// Creates the table. The pragmas turn durability off, because the file need not survive a crash.
const SCHEMA: &str = "pragma journal_mode = off; pragma synchronous = off; pragma locking_mode = exclusive;
    pragma cache_size = -4096; pragma temp_store = memory;
    create table rows (name text, key blob, id integer, body blob, primary key (name, key))";

/// The rows of some partitions. Reads nothing before its first use.
pub(crate) struct Index {
    topic: Arc<Topic>,
    partitions: Vec<i32>,
    /// The folder for the file. If it does not exist, the file goes into the system's folder for temporary files.
    folder: PathBuf,
    rows: Mutex<Option<Rows>>,
    /// The end of each partition after this process's last commit. Before a read, the index catches up to these ends.
    /// That may mean a short wait, because Kafka acknowledges a commit before consumers can see it.
    written: Mutex<Vec<LogPosition>>,
}

/// The file, and the reader that fills it.
pub(crate) struct Rows {
    topic: Arc<Topic>,
    file: Connection,
    /// The reader that fills the file; `None` while the topic does not exist.
    reader: Option<PartitionReader>,
    metadata: Metadata,
    /// When the file was last used; `None` if it is kept for as long as the index lives.
    used: Option<Instant>,
}

/// A row without its key: the id of its table, the table, and the body.
pub(crate) type IndexedRow = (TableId, Arc<Table>, Vec<u8>);

impl Index {
    pub(crate) fn new(topic: &Arc<Topic>, partitions: impl Iterator<Item = u16>, folder: PathBuf) -> Self {
        Self {
            topic: Arc::clone(topic),
            partitions: partitions.map(i32::from).collect(),
            folder,
            rows: Mutex::default(),
            written: Mutex::default(),
        }
    }

    /// Makes later reads wait for the records up to `ends`, which this process has committed.
    pub(crate) fn note_committed(&self, ends: &[LogPosition]) {
        ends.clone_into(&mut self.written.lock());
    }

    /// Reads all records that are committed now, and then calls `read` with the rows.
    pub(crate) fn with<T>(&self, read: impl FnOnce(&mut Rows) -> Result<T>) -> Result<T> {
        let mut slot = self.rows.lock();
        let metadata = self.topic.read()?;
        let lineage = |metadata: &Metadata| metadata.state.as_ref().map(|state| state.lineage.clone());
        // After an error the file is dropped, because it may lack records that the reader has already consumed.
        let mut rows = match slot.take().filter(|rows| lineage(&rows.metadata) == lineage(&metadata)) {
            Some(rows) => Rows { metadata, used: rows.used.map(|_| Instant::now()), ..rows },
            None => {
                let (topic, file) = (Arc::clone(&self.topic), create(&self.folder)?);
                Rows { topic, file, reader: None, metadata, used: Some(Instant::now()) }
            }
        };
        let written = self.written.lock().clone();
        rows.catch_up(&self.partitions, &written)?;
        read(slot.insert(rows))
    }

    /// Drops the file if it has been unused for [`MAX_IDLE`].
    pub(crate) fn drop_if_idle(&self) {
        if let Some(mut slot) = self.rows.try_lock() {
            slot.take_if(|rows| rows.used.is_some_and(|used| used.elapsed() > MAX_IDLE));
        }
    }
}

fn create(folder: &Path) -> Result<Connection> {
    let folder = if folder.is_dir() { folder.to_owned() } else { std::env::temp_dir() };
    let path = folder.join(format!("driftless-rows-{}", uuid::Uuid::new_v4().simple()));
    let failed =
        |error| Error::transient(format!("cannot create a temporary file in {}", folder.display())).because(error);
    std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;
    let file = Connection::open(&path).and_then(|file| file.execute_batch(SCHEMA).map(|()| file));
    std::fs::remove_file(&path).map_err(failed)?;
    file.map_err(fault)
}

fn fault(error: rusqlite::Error) -> Error {
    Error::transient("cannot index the topic in a temporary file under `state_dir`").because(error)
}

impl Rows {
    fn catch_up(&mut self, partitions: &[i32], written: &[LogPosition]) -> Result<()> {
        let Self { topic, file, reader, metadata, .. } = self;
        let (cluster, name) = (&topic.cluster, &topic.options.topic);
        if reader.is_none() && cluster.describe(name)?.1.is_some() {
            let from: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
            *reader = Some(PartitionReader::open(cluster, name, &from, PREFETCH)?);
        }
        let Some(reader) = reader else { return Ok(()) };
        let mut targets = Vec::new();
        for &partition in partitions {
            // A transaction's state and its changes become visible at slightly different times, in either order.
            let recorded = metadata.state.as_ref().and_then(|state| state.ends.get(partition as usize));
            let ends = recorded.into_iter().chain(written.get(partition as usize)).map(|end| end.offset);
            targets.push((partition, ends.fold(cluster.offsets(name, partition)?.1, i64::max)));
        }
        let (mut scratch, transaction) = (Vec::new(), file.transaction().map_err(fault)?);
        let mut put = transaction.prepare("insert or replace into rows values (?1, ?2, ?3, ?4)").map_err(fault)?;
        let mut delete = transaction.prepare("delete from rows where name = ?1 and key = ?2").map_err(fault)?;
        reader.read_to(&targets, |record| {
            let Some(header) = reader::header(record)? else {
                let taken = || Error::config("another program has written to the topic; capture into an unused topic");
                return if metadata.state.is_some() { Ok(()) } else { Err(taken()) };
            };
            let table = topic.table(metadata, header.table)?;
            let done = match header.body(record.payload().unwrap_or_default(), &mut scratch)? {
                Some(body) => put.execute(params![table.name, header.key, header.table.cast_signed(), body]),
                None => delete.execute(params![table.name, header.key]),
            };
            done.map(drop).map_err(fault)
        })?;
        drop((put, delete));
        transaction.commit().map_err(fault)
    }

    /// Keeps the file for as long as the index lives, because it will be needed again.
    pub(crate) fn keep(&mut self) {
        self.used = None;
    }

    /// Returns the row of `key` in the table `name`.
    pub(crate) fn get(&mut self, name: &str, key: &[u8]) -> Result<Option<IndexedRow>> {
        let mut query =
            self.file.prepare_cached("select id, body from rows where name = ?1 and key = ?2").map_err(fault)?;
        let found = query.query_row(params![name, key], |row| Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?)));
        let Some((id, body)) = found.optional().map_err(fault)? else { return Ok(None) };
        Ok(Some((id, self.topic.table(&mut self.metadata, id)?, body)))
    }

    /// Calls `each` for every row of the table `name` after the key `after`, in key order. Stops if `each` returns
    /// false. Returns whether the scan reached the end of the table.
    pub(crate) fn scan(
        &mut self,
        name: &str,
        after: Option<&[u8]>,
        mut each: impl FnMut(&[u8], IndexedRow) -> Result<bool>,
    ) -> Result<bool> {
        // The key with a zero byte at its end is the next possible key.
        let from = after.map(|after| [after, &[0]].concat()).unwrap_or_default();
        let text = "select key, id, body from rows where name = ?1 and key >= ?2 order by key";
        let mut query = self.file.prepare_cached(text).map_err(fault)?;
        let read = |row: &rusqlite::Row<'_>| {
            Ok((row.get::<_, Vec<u8>>(0)?, row.get::<_, i64>(1)?.cast_unsigned(), row.get(2)?))
        };
        for row in query.query_map(params![name, from], read).map_err(fault)? {
            let (key, id, body) = row.map_err(fault)?;
            if !each(&key, (id, self.topic.table(&mut self.metadata, id)?, body))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
