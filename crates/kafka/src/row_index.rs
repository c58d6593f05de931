//! An index that holds the newest row of each key, for a set of partitions. Kafka cannot look up a key, so driftless
//! reads the partitions into a temporary SQLite file. All functions block.
//!
//! Only copies, comparisons, clears and patches need the file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::disk_reserve::GrowthGuard;
use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::SourceTable;
use parking_lot::Mutex;
use rdkafka::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};

use crate::capture_state::{PartitionPosition, RecordSequenceNumber, TableId, TopicCaptureState};
use crate::record_format::KafkaRecordHeader;
use crate::row_integrity::RowIntegrityIndex;
use crate::temporary_database::{self, translate_error};
use crate::topic::partition_reader::{
    PartitionOffset, PartitionReader, {self},
};
use crate::topic::{KafkaTopic, TopicCaptureMetadata};

/// LIMIT: how long an unused file is kept.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// LIMIT: bytes that the reader may read ahead.
const PREFETCH: usize = 4 << 20;

const SCHEMA: &str =
    "create table rows (name text, key blob, id integer, body blob, primary key (name, key))";

/// The rows of some partitions. Reads nothing before its first use.
pub(crate) struct TopicRowIndex {
    topic: Arc<KafkaTopic>,
    partitions: Vec<i32>,
    /// Whether reads fail if rows are missing. The capture must see such a topic as it is, to repair it.
    must_be_whole: bool,
    folder: PathBuf,
    rows: Mutex<Option<IndexedRowFile>>,
    /// The end of each partition after this process's last commit. Before a read, the index catches up to these ends.
    /// That may mean a short wait, because Kafka acknowledges a commit before consumers can see it.
    written: Mutex<Vec<PartitionPosition>>,
}

/// The file, and the reader that fills it.
pub(crate) struct IndexedRowFile {
    topic: Arc<KafkaTopic>,
    file: Connection,
    /// Covers the file of the census, too.
    growth: GrowthGuard,
    /// The reader that fills the file; `None` while the topic does not exist.
    reader: Option<PartitionReader>,
    metadata: TopicCaptureMetadata,
    /// For each partition: the serial and the digest in the last record that was accepted.
    pub(crate) last: Vec<(RecordSequenceNumber, u64)>,
    pub(crate) census: Option<RowIntegrityIndex>,
    /// When the file was last used; `None` if it is kept for as long as the index lives.
    used: Option<Instant>,
}

/// The whole topic, as the capture finds it when it claims it.
pub(crate) struct ExistingTopicContents {
    pub(crate) rows: IndexedRowFile,
    /// How far each partition was read.
    pub(crate) ends: Vec<PartitionOffset>,
}

/// A row without its key: the id of its table, the table, and the body.
pub(crate) type IndexedRow = (TableId, Arc<SourceTable>, Vec<u8>);

impl TopicRowIndex {
    /// Creates the index of an applier's `partition`, or with `None` the capture's index of all partitions.
    pub(crate) fn new(topic: &Arc<KafkaTopic>, partition: Option<u16>, folder: PathBuf) -> Self {
        Self {
            topic: Arc::clone(topic),
            partitions: partition
                .map_or(0..topic.options.partitions, |one| one..one + 1)
                .map(i32::from)
                .collect(),
            must_be_whole: partition.is_some(),
            folder,
            rows: Mutex::default(),
            written: Mutex::default(),
        }
    }

    /// Makes later reads wait for the records up to `ends`, which this process has committed.
    pub(crate) fn note_committed(&self, ends: &[PartitionPosition]) {
        ends.clone_into(&mut self.written.lock());
    }

    /// Reads all records that are committed now, and then calls `read` with the rows.
    pub(crate) fn with<T>(&self, read: impl FnOnce(&mut IndexedRowFile) -> Result<T>) -> Result<T> {
        let mut slot = self.rows.lock();
        let metadata = self.topic.read()?;
        let lineage = |metadata: &TopicCaptureMetadata| {
            metadata.state.as_ref().map(|state| state.lineage.clone())
        };
        // After an error the file is dropped, because it may lack records that the reader has already consumed.
        let mut rows = match slot
            .take()
            .filter(|rows| lineage(&rows.metadata) == lineage(&metadata))
        {
            Some(rows) => IndexedRowFile {
                metadata,
                used: rows.used.map(|_| Instant::now()),
                ..rows
            },
            None => self.empty(metadata, self.must_be_whole)?,
        };
        // A transaction's state and its changes become visible at slightly different times, in either order.
        let state = rows.metadata.state.clone();
        let written = self.written.lock().clone();
        rows.catch_up(
            &self.partitions,
            &[&written, state.as_ref().map_or(&[], |state| &state.ends)],
        )?;
        if state.is_some_and(|state| {
            !self
                .partitions
                .iter()
                .all(|partition| rows.is_whole(&state, *partition as usize))
        }) {
            let what = "records of another program have displaced some of its rows; driftless waits until the capture \
                        has written them again; if this lasts, restart the capture";
            return Err(Error::transient(what).during(self.topic.attempt("apply")));
        }
        read(slot.insert(rows))
    }

    fn empty(&self, metadata: TopicCaptureMetadata, has_census: bool) -> Result<IndexedRowFile> {
        failpoint::reach("kafka-index-begun");
        let topic = Arc::clone(&self.topic);
        let file = temporary_database::create(&self.folder, SCHEMA)?;
        let key = topic.options.key.clone().filter(|_| has_census);
        let count = topic.options.partitions;
        let census = key
            .map(|key| RowIntegrityIndex::new(key, count, &self.folder))
            .transpose()?;
        let last = vec![Default::default(); count.into()];
        Ok(IndexedRowFile {
            topic,
            file,
            growth: temporary_database::growth_guard(&self.folder),
            reader: None,
            metadata,
            last,
            census,
            used: Some(Instant::now()),
        })
    }

    /// If the topic has a key, reads it as a new applier would find it, with a census. Continues an `earlier` survey.
    pub(crate) fn survey(
        &self,
        earlier: Option<ExistingTopicContents>,
    ) -> Result<Option<ExistingTopicContents>> {
        if self.topic.options.key.is_none() {
            return Ok(None);
        }
        let mut rows = earlier.map_or_else(
            || self.empty(TopicCaptureMetadata::default(), true),
            |earlier| Ok(earlier.rows),
        )?;
        rows.metadata = self.topic.read()?;
        Ok(Some(ExistingTopicContents {
            ends: rows.catch_up(&self.partitions, &[])?,
            rows,
        }))
    }

    /// Drops the file if it has been unused for [`MAX_IDLE`].
    pub(crate) fn drop_if_idle(&self) {
        if let Some(mut slot) = self.rows.try_lock() {
            slot.take_if(|rows| rows.used.is_some_and(|used| used.elapsed() > MAX_IDLE));
        }
    }
}

impl IndexedRowFile {
    /// Reads the `partitions` to their ends, and at least to the `known` ends. Returns how far it has read.
    fn catch_up(
        &mut self,
        partitions: &[i32],
        known: &[&[PartitionPosition]],
    ) -> Result<Vec<PartitionOffset>> {
        let Self {
            topic,
            file,
            growth,
            reader,
            metadata,
            last,
            census,
            ..
        } = self;
        let cluster = &topic.cluster;
        let name = &topic.options.topic;
        if reader.is_none() && cluster.describe(name)?.1.is_some() {
            let from: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
            *reader = Some(PartitionReader::open(cluster, name, &from, PREFETCH)?);
        }
        let Some(reader) = reader else {
            return Ok(Vec::new());
        };
        let mut targets = Vec::new();
        for &partition in partitions {
            let ends = known
                .iter()
                .filter_map(|ends| ends.get(partition as usize))
                .map(|end| end.offset);
            targets.push((
                partition,
                ends.fold(cluster.offsets(name, partition)?.1, i64::max),
            ));
        }
        let mut scratch = Vec::new();
        let transaction = file.transaction().map_err(translate_error)?;
        let mut put = transaction
            .prepare("insert or replace into rows values (?1, ?2, ?3, ?4)")
            .map_err(translate_error)?;
        let mut delete = transaction
            .prepare("delete from rows where name = ?1 and key = ?2")
            .map_err(translate_error)?;
        let mut seal = metadata.state.as_ref().map(|state| topic.seal(state));
        let mut plain = Vec::new();
        reader.read_to(&targets, |record| {
            let Some(seal) = &mut seal else {
                return Err(match topic.read()?.state {
                    Some(_) => Error::transient("a capture has just claimed the topic"),
                    None => Error::config(
                        "another program has written to the topic; capture into an unused topic",
                    ),
                });
            };
            let at = partition_reader::address(record);
            let last = &mut last[record.partition() as usize];
            let opened = partition_reader::open(seal, record, &mut plain);
            let header = opened
                .as_ref()
                .map(|opened| KafkaRecordHeader::decode(opened.header))
                .transpose()?;
            let Some((opened, header)) = opened.filter(|opened| opened.serial > last.0).zip(header)
            else {
                topic.reject(record);
                return census
                    .as_ref()
                    .map_or(Ok(()), |census| census.reject(at, header));
            };
            *last = (opened.serial, header.digest);
            if let Some(census) = census {
                census.accept(at, opened.serial, &header)?;
            }
            let table = topic.table(metadata, header.table)?;
            let body = header.body(opened.value, &mut scratch)?;
            growth
                .grow(header.key.len() + body.map_or(0, <[u8]>::len))
                .map_err(translate_error)?;
            let done = match body {
                Some(body) => put.execute(params![
                    table.name,
                    header.key,
                    header.table.cast_signed(),
                    body
                ]),
                None => delete.execute(params![table.name, header.key]),
            };
            done.map(drop).map_err(translate_error)
        })?;
        drop((put, delete));
        transaction
            .commit()
            .map(|()| targets)
            .map_err(translate_error)
    }

    /// Returns false if the census shows that `partition` has other rows than the capture wrote. The rows may be newer
    /// than `state`.
    pub(crate) fn is_whole(&self, state: &TopicCaptureState, partition: usize) -> bool {
        let (serial, digest) = self.last[partition];
        let is_newer = state
            .ends
            .get(partition)
            .is_some_and(|end| serial > end.serial);
        let written = if is_newer {
            Some(&digest)
        } else {
            state.digests.get(partition)
        };
        self.census
            .as_ref()
            .is_none_or(|census| census.digests.get(partition) == written)
    }

    /// Keeps the file for as long as the index lives, because it will be needed again.
    pub(crate) fn keep(&mut self) {
        self.used = None;
    }

    /// Returns the row of `key` in the table `name`.
    pub(crate) fn get(&mut self, name: &str, key: &[u8]) -> Result<Option<IndexedRow>> {
        let mut query = self
            .file
            .prepare_cached("select id, body from rows where name = ?1 and key = ?2")
            .map_err(translate_error)?;
        let found = query.query_row(params![name, key], |row| {
            Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?))
        });
        let Some((id, body)) = found.optional().map_err(translate_error)? else {
            return Ok(None);
        };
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
        let from = after
            .map(|after| [after, &[0]].concat())
            .unwrap_or_default();
        let text = "select key, id, body from rows where name = ?1 and key >= ?2 order by key";
        let mut query = self.file.prepare_cached(text).map_err(translate_error)?;
        let read = |row: &rusqlite::Row<'_>| {
            Ok((
                row.get::<_, Vec<u8>>(0)?,
                row.get::<_, i64>(1)?.cast_unsigned(),
                row.get(2)?,
            ))
        };
        for row in query
            .query_map(params![name, from], read)
            .map_err(translate_error)?
        {
            let (key, id, body) = row.map_err(translate_error)?;
            if !each(&key, (id, self.topic.table(&mut self.metadata, id)?, body))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
