//! Writes each commit of the capture as one transaction of Kafka: first the changes, then the state.
//!
//! The topic gets only whole rows and deletes of single keys. So compaction loses nothing, and no partition depends on
//! another. The writer turns a patch into a whole row, using the previous row in the topic. It turns a clear into one
//! delete for each key.
//!
//! After any error the writer is unusable. The next claim makes Kafka end the open transaction. The state then shows
//! whether that transaction was committed.

use std::sync::Arc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::lane_ownership::CommitSequenceState;
use driftless_core::model::{
    ChangeOp, ChangeSelection, CheckpointMarker, DataLayout, LaneCommit, LaneRecord, Position,
    RowChange, SourceTable, TopicPartition, UnixMicros, shown,
};
use driftless_core::sink::SinkWriter;
use driftless_core::source::BoxedFuture;
use foldhash::HashMap;
use parking_lot::Mutex;
use rdkafka::message::{self, OwnedHeaders};
use rdkafka::producer::BaseRecord;

use crate::capture_state::{
    RecordSequenceNumber, TableId, TopicCaptureState, {self},
};
use crate::record_format::{
    HEADER, KafkaRecordFormat, KafkaRecordHeader, KafkaRecordOperation, TableRecordEncoder,
};
use crate::record_seal::RecordSealer;
use crate::row_index::ExistingTopicContents;
use crate::row_integrity::RowIntegrityIndex;
use crate::sink::KafkaSink;
use crate::transactional_producer::{GROUP, TransactionalProducer};
use crate::{connect, item_codec, topic_admin};

/// LIMIT: bytes that Kafka adds to a record: lengths, the names of headers, and the head of its batch.
const OVERHEAD: usize = 256;
/// LIMIT: heartbeats in the state. A cluster has few auth servers, but every replaced server leaves an entry behind.
const MAX_HEARTBEATS: usize = 32;

/// The id and the encoder of a table.
type TableEncoder = (TableId, Arc<TableRecordEncoder>);

/// Writes the commits of the capture. All methods block.
struct KafkaLaneWriter {
    sink: KafkaSink,
    transactions: TransactionalProducer,
    state: TopicCaptureState,
    record: LaneRecord,
    seal: RecordSealer,
    census: Option<RowIntegrityIndex>,
    /// Where each partition ends if no other program has written since the survey. Empty without a survey.
    expected: HashMap<i32, i64>,
    /// The encoder of each table that this lane has written, by the table's name.
    encoders: HashMap<String, (Arc<SourceTable>, TableEncoder)>,
    /// The tables that the open transaction adds to the state topic.
    new_tables: Vec<(TableId, Arc<SourceTable>)>,
    /// The tables of the state that the last call of `prepare` did not have.
    unlisted: Vec<String>,
    /// The key, the value and the header of the record that is being written.
    buffers: [Vec<u8>; 3],
    /// The time of the last [`KafkaLaneWriter::inspect`], and the number of partitions that it found.
    inspected: Option<(Instant, usize)>,
    /// Why the stream must start again before the next commit.
    restart: Option<String>,
}

impl KafkaLaneWriter {
    fn commit(&mut self, commit: &LaneCommit) -> Result<()> {
        // `record` is this writer's own count, so it is never beyond what the engine has sent.
        let last = self.record.number;
        if CommitSequenceState::of(last, commit.number, last)? == CommitSequenceState::Landed {
            return Ok(());
        }
        if let Some(why) = &self.restart {
            return Err(self.lost_lane(why));
        }
        self.write(commit).map_err(|error| {
            if error.kind() == ErrorKind::Rejected {
                // End the transaction now. While it is open, consumers wait for it.
                self.transactions.abort();
            }
            self.restart = Some(error.to_string());
            if error.kind().is_transient() {
                self.lost_lane(&error.to_string())
            } else {
                error
            }
        })
    }

    /// Returns the error of a writer that cannot go on, for the reason `why`.
    fn lost_lane(&self, why: &str) -> Error {
        // Kafka also fences a producer whose transaction has timed out. The next session finds out whether another
        // process has claimed the stream, unless the state shows it already.
        if self.transactions.has_failed_for_good() && self.is_claimed_again() {
            Error::fenced("another process has claimed the lane")
                .during(self.sink.topic.attempt("write to"))
        } else {
            Error::new(ErrorKind::StageLost, why)
        }
    }

    /// Whether the topic shows a later claim than this writer's.
    fn is_claimed_again(&self) -> bool {
        let state = self
            .sink
            .topic
            .read()
            .ok()
            .and_then(|metadata| metadata.state);
        let owner = state.as_ref().and_then(|state| state.pipeline.as_ref());
        owner.is_some_and(|owner| owner.lane.epoch > self.record.epoch)
    }

    fn write(&mut self, commit: &LaneCommit) -> Result<()> {
        self.inspect()?;
        self.record
            .checkpoint
            .retain(|partition| !commit.forget.contains(partition));
        self.record.checkpoint.merge(&commit.upto);
        self.note_tables(commit.upto.is_empty() && commit.changes.is_empty())?;
        self.write_changes(&commit.changes)?;
        self.state.advance(commit.number, &self.record.checkpoint);
        self.finish()?;
        self.record.number = commit.number;
        Ok(())
    }

    /// Continues the census of `survey`, and writes each covered row and table again before compaction removes it.
    fn uncover(
        &mut self,
        ExistingTopicContents { mut rows, ends }: ExistingTopicContents,
    ) -> Result<()> {
        self.census = rows.census.take();
        self.expected = ends.into_iter().collect();
        let now = driftless_core::timing_settings::wall_clock();
        let mut metadata = self.sink.topic.read()?;
        self.new_tables
            .extend(std::mem::take(&mut metadata.covered));
        self.transactions.open()?;
        while let Some((id, key)) = self
            .census
            .as_ref()
            .map_or(Ok(None), RowIntegrityIndex::take_covered)?
        {
            let table = self.sink.topic.table(&mut metadata, id)?;
            let (op, (id, table, body)) = match rows.get(&table.name, &key)? {
                Some(row) => (ChangeOp::Put, row),
                None => (ChangeOp::Delete, (id, table, Vec::new())),
            };
            let row = RowChange {
                op,
                fresh: false,
                by_client: false,
                table: &table,
                key: &key,
                body: &body,
                from: None,
                at: 0,
            };
            self.write_to(
                self.partition(row),
                &(id, self.new_encoder(&table)?),
                row,
                now,
            )?;
        }
        self.finish()
    }

    /// Adds the state to the open transaction, and commits it.
    fn finish(&mut self) -> Result<()> {
        for (partition, offset) in self.transactions.flush()? {
            // The marker that ends the transaction takes an offset, too.
            self.expected.entry(partition).and_modify(|end| *end += 1);
            if let Some(end) = self.state.ends.get_mut(partition as usize) {
                end.offset = offset;
            }
        }
        for (id, table) in std::mem::take(&mut self.new_tables) {
            let key = format!("{}{id}", capture_state::TABLE);
            self.transactions
                .send_to_state_topic(&key, capture_state::encode_table(&table))?;
        }
        if let Some((lag, complete)) = *self.sink.catalog.progress.lock() {
            self.state.lag_ms = lag.as_millis() as u64;
            self.state.complete = Some(complete);
        }
        self.state.digests = self
            .census
            .as_ref()
            .map(|census| census.digests.clone())
            .unwrap_or_default();
        self.transactions.commit(&self.state)?;
        self.sink.index.note_committed(&self.state.ends);
        Ok(())
    }

    /// Fails if the topic has lost records, or has got some from another program; the next claim then repairs the
    /// topic. Warns if the topic has new partitions.
    fn inspect(&mut self) -> Result<()> {
        if self
            .inspected
            .is_some_and(|(last, _)| last.elapsed() < self.sink.topic.timing().periods.topic)
        {
            return Ok(());
        }
        self.sink.index.drop_if_idle();
        let topic = &self.sink.topic;
        let lost =
            || Error::transient("the topic has lost records").during(topic.attempt("write to"));
        let partitions = topic
            .cluster
            .describe(&topic.options.topic)?
            .1
            .ok_or_else(lost)?;
        for (index, start) in self.state.starts.iter().enumerate() {
            // An earlier end is no loss: the brokers may not show the last transaction yet.
            let (first, end) = topic.cluster.offsets(&topic.options.topic, index as i32)?;
            if first > *start {
                return Err(lost());
            }
            // Not in the first commit, or a program that writes all the time would prevent every commit.
            if self.inspected.is_some()
                && self
                    .expected
                    .get(&(index as i32))
                    .is_some_and(|expected| end > *expected)
            {
                let what =
                    "another program has written to it; driftless checks its rows, and continues";
                return Err(Error::transient(what).during(topic.attempt("write to")));
            }
        }
        self.new_tables.extend(topic.read()?.covered);
        let before = self.inspected.replace((Instant::now(), partitions));
        let has_changed = before.is_none_or(|(_, had)| had != partitions);
        if let Some(grown) =
            topic_admin::unused_partitions(topic, partitions).filter(|_| has_changed)
        {
            tracing::warn!(fix = grown.advice, "{}", grown.what);
        }
        Ok(())
    }

    /// Adds the tables from the last calls of `prepare` and `refit` to the state, and removes others unless they are
    /// stale. A commit that `is_idle` removes none: it may come before the one that says which tables are stale.
    fn note_tables(&mut self, is_idle: bool) -> Result<()> {
        let prepared = self.sink.catalog.prepared.lock().take();
        if prepared.is_some() {
            self.unlisted = self.state.tables.keys().cloned().collect();
        }
        let tables = [
            prepared.unwrap_or_default(),
            std::mem::take(&mut self.sink.catalog.refitted.lock()),
        ]
        .concat();
        self.unlisted
            .retain(|name| tables.iter().all(|table| table.name != *name));
        if !is_idle {
            let is_stale = |name: &str| {
                self.record
                    .checkpoint
                    .stale_tables()
                    .any(|stale| stale == name)
            };
            for name in self.unlisted.drain(..).filter(|name| !is_stale(name)) {
                self.state.tables.remove(&name);
            }
        }
        if tables.is_empty() {
            return Ok(());
        }
        let recorded = self.sink.topic.cached().tables;
        for table in tables {
            let id = self.sink.catalog.id(&table)?;
            self.state.tables.insert(table.name.clone(), id);
            self.new_tables
                .extend((recorded.get(&id) != Some(&table)).then_some((id, table)));
        }
        Ok(())
    }

    /// Opens a transaction, and sends `changes`.
    fn write_changes(&mut self, changes: &ChangeSelection) -> Result<()> {
        let now = driftless_core::timing_settings::wall_clock();
        let index = Arc::clone(&self.sink.index);
        if changes
            .iter()
            .all(|row| matches!(row.op, ChangeOp::Put | ChangeOp::Delete))
        {
            self.transactions.open()?;
            return self.write_by_partition(changes, now);
        }
        // The index may have to read the whole topic first, and a transaction would time out meanwhile.
        index.with(|rows| {
            self.transactions.open()?;
            for row in rows_of(changes) {
                match row.op {
                    ChangeOp::Put | ChangeOp::Delete => self.write_row(row, now)?,
                    ChangeOp::Clear => {
                        rows.scan(&row.table.name, None, |key, (_, table, _)| {
                            // An unnamed table cannot be altered, so the table of the clear describes all its rows.
                            let table = if table.name.is_empty() {
                                row.table
                            } else {
                                &table
                            };
                            self.write_row(
                                RowChange {
                                    op: ChangeOp::Delete,
                                    table,
                                    key,
                                    ..row
                                },
                                now,
                            )
                            .map(|()| true)
                        })?;
                    }
                    ChangeOp::Patch => {
                        rows.keep();
                        let key = row.from.unwrap_or(row.key);
                        let mut body = Vec::new();
                        let is_whole = match rows.get(&row.table.name, key)? {
                            Some((_, table, older)) => {
                                let older = RowChange {
                                    op: ChangeOp::Put,
                                    table: &table,
                                    key,
                                    body: &older,
                                    ..row
                                };
                                self.sink.catalog.columns.fill(older, row, &mut body)?
                            }
                            None => false,
                        };
                        if is_whole {
                            self.write_row(
                                RowChange {
                                    op: ChangeOp::Put,
                                    body: &body,
                                    ..row
                                },
                                now,
                            )?;
                        } else {
                            let key = shown(&row.table.name, key);
                            self.resync(
                                &row.table.name,
                                &format!(
                                    "a change of {key} is partial, and the topic lacks the rest"
                                ),
                            );
                        }
                    }
                }
            }
            Ok(())
        })
    }

    /// Sends puts and deletes in groups: takes up to [`GROUP`] changes of one table, and sorts them by partition. The
    /// records of a partition then lie together in memory, which makes the client faster. The changes of a partition
    /// keep their order.
    fn write_by_partition(&mut self, changes: &ChangeSelection, now: UnixMicros) -> Result<()> {
        let mut rows = rows_of(changes).peekable();
        let mut group = Vec::new();
        while let Some(&RowChange { table, .. }) = rows.peek() {
            let of_table = std::iter::from_fn(|| rows.next_if(|row| Arc::ptr_eq(row.table, table)));
            group.extend(of_table.take(GROUP).map(|row| (self.partition(row), row)));
            group.sort_by_cached_key(|(partition, _)| *partition);
            let encoder = self.encoder(table)?;
            group
                .drain(..)
                .try_for_each(|(partition, row)| self.write_to(partition, &encoder, row, now))?;
        }
        Ok(())
    }

    fn partition(&self, row: RowChange<'_>) -> u16 {
        TopicPartition::of(&row.table.name, row.key, self.sink.topic.options.partitions).index
    }

    /// Has `table` resynced after this commit. `why` says what is wrong with the topic.
    fn resync(&mut self, table: &str, why: &str) {
        let entry = if table.is_empty() {
            CheckpointMarker::Replaced
        } else {
            CheckpointMarker::Stale(table)
        };
        self.record.checkpoint.advance(&entry.id(), &Position::End);
        let attempt = self.sink.topic.attempt("write to");
        self.restart = Some(format!(
            "cannot {attempt}: {why}; a resync writes the rows again"
        ));
    }

    fn encoder(&mut self, table: &Arc<SourceTable>) -> Result<TableEncoder> {
        if let Some((_, encoder)) = self
            .encoders
            .get(&table.name)
            .filter(|(cached, _)| Arc::ptr_eq(cached, table))
        {
            return Ok(encoder.clone());
        }
        let id = self.sink.catalog.id(table)?;
        if self.sink.catalog.layout == DataLayout::Raw
            && self.state.tables.get(&table.name) != Some(&id)
        {
            self.new_tables.push((id, Arc::clone(table)));
            if self.state.tables.insert(table.name.clone(), id).is_some() {
                self.resync(
                    &table.name,
                    &format!("its rows of table {} have outdated columns", table.name),
                );
            }
        }
        let encoder = self.new_encoder(table)?;
        self.encoders.insert(
            table.name.clone(),
            (Arc::clone(table), (id, Arc::clone(&encoder))),
        );
        Ok((id, encoder))
    }

    fn new_encoder(&self, table: &Arc<SourceTable>) -> Result<Arc<TableRecordEncoder>> {
        let catalog = &self.sink.catalog;
        let options = &self.sink.topic.options;
        let columns = Arc::clone(&catalog.columns);
        let names = (catalog.backend.0, options.topic.as_str());
        let described = columns.describe(table)?;
        Ok(Arc::new(TableRecordEncoder::new(
            options.format,
            columns,
            &described,
            catalog.layout == DataLayout::Cluster,
            names,
        )))
    }

    /// Sends the records for a put or a delete.
    fn write_row(&mut self, row: RowChange<'_>, now: UnixMicros) -> Result<()> {
        let encoder = self.encoder(row.table)?;
        self.write_to(self.partition(row), &encoder, row, now)
    }

    /// Sends the records for a put or a delete to `partition`.
    fn write_to(
        &mut self,
        partition: u16,
        (table, encoder): &TableEncoder,
        row: RowChange<'_>,
        now: UnixMicros,
    ) -> Result<()> {
        let table = *table;
        let [key, value, _] = &mut self.buffers;
        let effect = encoder.encode(row, now, key, value)?;
        self.seal.hide(key);
        let header = KafkaRecordHeader {
            digest: 0,
            table,
            at: row.at,
            fresh: row.fresh,
            key: row.key,
            effect,
        };
        let is_binary = self.sink.topic.options.format == KafkaRecordFormat::Binary;
        self.send(
            partition,
            row,
            header,
            row.op == ChangeOp::Put || !is_binary,
        )?;
        if row.op == ChangeOp::Delete && !is_binary {
            self.send(
                partition,
                row,
                KafkaRecordHeader {
                    effect: KafkaRecordOperation::Tombstone,
                    ..header
                },
                false,
            )?;
        }
        if table == 0
            && row.op == ChangeOp::Put
            && row.key.starts_with(self.sink.catalog.heartbeat_prefix)
        {
            self.note_heartbeat(row);
        }
        Ok(())
    }

    /// Sends the key and the value in the buffers as one record, with the next sequence number of its partition.
    fn send(
        &mut self,
        partition: u16,
        row: RowChange<'_>,
        header: KafkaRecordHeader<'_>,
        has_value: bool,
    ) -> Result<()> {
        let options = &self.sink.topic.options;
        let end = &mut self.state.ends[usize::from(partition)];
        end.serial = RecordSequenceNumber {
            epoch: self.transactions.epoch(),
            sequence: end.serial.sequence + 1,
        };
        self.expected
            .entry(partition.into())
            .and_modify(|end| *end += 1);
        let [key, value, encoded] = &mut self.buffers;
        let at = (partition.into(), &key[..]);
        let value = if has_value { &mut value[..] } else { &mut [] };
        let digest = self
            .census
            .as_mut()
            .map_or(Ok(0), |census| census.accept(at, end.serial, &header))?;
        KafkaRecordHeader { digest, ..header }.encode(encoded)?;
        self.seal.close(end.serial, at, encoded, value)?;
        let size = key.len() + value.len() + encoded.len() + OVERHEAD;
        let limit = self.transactions.max_record;
        if size > limit {
            return Err(Error::rejected(format!(
                "cannot write {0} to topic {1}: its record has {size} bytes, but the topic takes only {limit}; run \
                 `kafka-configs.sh --bootstrap-server {2} --alter --topic {1} --add-config max.message.bytes={3}`, and \
                 start again; if the brokers do not allow that, leave the row or its table out of the pipeline",
                self.new_encoder(row.table)?.describe(row),
                options.topic,
                options.connection.brokers,
                size.next_multiple_of(1 << 20)
            )));
        }
        let mut headers = OwnedHeaders::new_with_capacity(2).insert(message::Header {
            key: HEADER,
            value: Some(&encoded[..]),
        });
        if options.format != KafkaRecordFormat::Binary {
            let name = message::Header {
                key: "__debezium.context.connectorLogicalName",
                value: Some(&options.topic),
            };
            headers = headers.insert(name);
        }
        let record = BaseRecord::to(&options.topic)
            .partition(partition.into())
            .key(&key[..])
            .headers(headers);
        self.transactions.send(if has_value {
            record.payload(&value[..])
        } else {
            record
        })
    }

    /// Adds an auth server's heartbeat to the state. The entry stays even after the source deletes the row, because a
    /// destination may still have that row.
    fn note_heartbeat(&mut self, row: RowChange<'_>) {
        let all = &mut self.state.heartbeats;
        all.insert(
            String::from_utf8_lossy(row.key).into_owned(),
            STANDARD.encode(row.body),
        );
        if all.len() > MAX_HEARTBEATS {
            let expires =
                |body: &String| item_codec::item(&STANDARD.decode(body).ok()?).ok()?.expires;
            let oldest = all
                .iter()
                .min_by_key(|(_, body)| expires(body))
                .map(|(key, _)| key.clone());
            all.retain(|key, _| Some(key) != oldest.as_ref());
        }
    }
}

/// Returns the changes in order. If a row was read from a store, sets its commit time to 0. The encoder then marks the
/// row's record as part of a snapshot.
fn rows_of(changes: &ChangeSelection) -> impl Iterator<Item = RowChange<'_>> {
    changes.iter().enumerate().map(|(index, row)| {
        if changes.is_from_store(index) {
            RowChange { at: 0, ..row }
        } else {
            row
        }
    })
}

/// Runs the commits of a [`KafkaLaneWriter`] on threads of their own.
pub(crate) struct KafkaWriter(Arc<Mutex<KafkaLaneWriter>>);

impl KafkaWriter {
    pub(crate) fn new(
        sink: KafkaSink,
        transactions: TransactionalProducer,
        state: TopicCaptureState,
        record: LaneRecord,
        survey: Option<ExistingTopicContents>,
    ) -> Result<Self> {
        let (census, expected, encoders, new_tables, unlisted, buffers, inspected, restart) =
            Default::default();
        let seal = sink.topic.seal(&state);
        let mut lane = KafkaLaneWriter {
            sink,
            transactions,
            state,
            record,
            seal,
            census,
            expected,
            encoders,
            new_tables,
            unlisted,
            buffers,
            inspected,
            restart,
        };
        if let Some(survey) = survey {
            lane.uncover(survey)
                .inspect_err(|_| lane.transactions.abort())?;
        }
        Ok(Self(Arc::new(Mutex::new(lane))))
    }
}

impl SinkWriter for KafkaWriter {
    fn stage<'a>(&'a mut self, _: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            Err(Error::bug(
                "cannot stage changes: a topic takes only whole commits",
            ))
        })
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        let lane = Arc::clone(&self.0);
        connect::blocking(move || lane.lock().commit(&commit))
    }
}
