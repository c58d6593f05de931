//! The harness with which `make fuzz` tests the records of a topic.

use std::sync::Arc;

use driftless_core::convert::column_reader::{ColumnReader as _, ItemColumns};
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, ChangePositionScheme, DataLayout, RowChange};
use driftless_core::timing_settings::TimingSettings;
use memchr::memmem;

use crate::capture_state::{self, PartitionPosition, RecordSequenceNumber, TopicCaptureState};
use crate::connect::KafkaConnectionSettings;
use crate::item_codec;
use crate::partition_handle::PartitionHandle;
use crate::record_format::{KafkaRecordFormat, KafkaRecordHeader, TableRecordEncoder};
use crate::record_seal::{RecordAddress, TopicEncryptionKeys, UnsealedRecord};
use crate::source::PartitionFollower;
use crate::topic::{KafkaTopic, TopicCaptureMetadata, TopicOptions};

const SEPARATOR: &[u8] = b"\n--\n";
const ADDRESS: RecordAddress<'static> = (0, b"key");

/// Follows a partition as an applier does. A line `--` separates the parts of the input:
///
/// 1. `key` if the topic has one, and `raw` if that is its layout;
/// 2. the capture's state;
/// 3. the description of its tables;
/// 4. the header and the value of each record. A header is a byte, the serial, and the contents; the harness seals it.
///
/// # Errors
/// If a record is refused.
///
/// # Panics
/// That is a finding.
pub fn kafka_records(input: &[u8]) -> Result<()> {
    let parts = split(input);
    let [settings, state, table, records @ ..] = &parts[..] else {
        return Err(Error::corrupt("the topic has no state"));
    };
    let topic = Arc::new(topic(settings));

    let state = Arc::new(TopicCaptureState::decode(state)?);
    state.delay(0);
    state.has_lost(0, (0, 0));
    assert_eq!(
        PartitionPosition::of(&state.ends[0].position()),
        Some(state.ends[0])
    );

    let table = capture_state::decode_table(table)?;
    let again = capture_state::decode_table(capture_state::encode_table(&table).as_bytes());
    assert_eq!(again.ok().as_ref(), Some(&table));
    let tables = state.tables.values().map(|id| (*id, Arc::clone(&table)));
    let metadata = TopicCaptureMetadata {
        state: Some(Arc::clone(&state)),
        tables: Arc::new(tables.collect()),
        ..TopicCaptureMetadata::default()
    };

    let partition = Arc::new(PartitionHandle {
        topic: Arc::clone(&topic),
        index: 0,
        contents: state.contents.clone(),
    });
    let from = partition.end(&state);
    let mut follower = PartitionFollower::new(partition, &state, metadata, &from)?;
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &state.partition(0),
        state.ends[0].position(),
        ChangePositionScheme::Ordinal,
    );

    let mut seal = topic.seal(&state);
    let mut last = state.ends[0].serial;
    let mut plain = Vec::new();
    for (offset, [header, value]) in (0..).zip(records.as_chunks().0) {
        // First as a stranger has written it.
        seal.open(ADDRESS, header, value, &mut plain);

        let record =
            unsealed(header, value).ok_or_else(|| Error::corrupt("a header is too short"))?;
        let mut header = record.header.to_vec();
        let mut value = record.value.to_vec();
        seal.close(record.serial, ADDRESS, &mut header, &mut value)?;
        let opened = seal.open(ADDRESS, &header, &value, &mut plain);
        assert_eq!(opened.as_ref(), Some(&record));

        if record.serial > last {
            follower.accept(&record, offset, &mut batch)?;
            last = record.serial;
        }
    }

    let is_item = |row: &RowChange<'_>| row.op == ChangeOp::Put && row.table.name.is_empty();
    batch.rows().filter(is_item).try_for_each(check_round_trip)
}

fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(at) = memmem::find(input, SEPARATOR) {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// Returns a topic that is never opened, so that it connects to nothing.
fn topic(settings: &[u8]) -> KafkaTopic {
    let has = |word: &[u8]| memmem::find(settings, word).is_some();
    KafkaTopic::new(TopicOptions {
        connection: KafkaConnectionSettings {
            brokers: String::new(),
            properties: Vec::new(),
            timing: TimingSettings::default(),
        },
        topic: "fuzz".to_owned(),
        layout: if has(b"raw") {
            DataLayout::Raw
        } else {
            DataLayout::Cluster
        },
        partitions: 1,
        replication_factor: None,
        format: KafkaRecordFormat::default(),
        key: has(b"key").then(|| Arc::new(TopicEncryptionKeys::new(&[7; 32]))),
        compression: "none",
        group: None,
    })
}

fn unsealed<'a>(header: &'a [u8], value: &'a [u8]) -> Option<UnsealedRecord<'a>> {
    let (epoch, rest) = header.get(1..)?.split_first_chunk()?;
    let (sequence, header) = rest.split_first_chunk()?;
    let serial = RecordSequenceNumber {
        epoch: u64::from_be_bytes(*epoch),
        sequence: u64::from_be_bytes(*sequence),
    };
    Some(UnsealedRecord {
        serial,
        header,
        value,
    })
}

/// Writes an item as a record again, and reads it back.
fn check_round_trip(row: RowChange<'_>) -> Result<()> {
    let columns = Arc::new(ItemColumns(item_codec::item));
    let table = columns.describe(row.table)?;
    let encoder = TableRecordEncoder::new(
        KafkaRecordFormat::Json,
        columns,
        &table,
        true,
        ("etcd", "fuzz"),
    );

    let mut value = Vec::new();
    let header = KafkaRecordHeader {
        digest: 0,
        table: 0,
        at: row.at,
        fresh: row.fresh,
        key: row.key,
        effect: encoder.encode(row, 0, &mut Vec::new(), &mut value)?,
    };
    let mut bytes = Vec::new();
    header.encode(&mut bytes)?;

    assert_eq!(KafkaRecordHeader::decode(&bytes).ok(), Some(header));
    assert_eq!(
        header.body(&value, &mut Vec::new()).ok(),
        Some(Some(row.body))
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_record_of_the_corpus_causes_a_panic() {
        replay("kafka_records", "valid", kafka_records);
    }
}
