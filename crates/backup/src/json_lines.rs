//! Encodes rows and files as JSON lines, and decodes them byte for byte. Pure.
//!
//! An item's value is cut out of its body and written as it is, so that `jq` reads it. A decoder puts it back, and needs
//! to know no backend.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position, RowChange,
    SourceTable, commit_time,
};
use driftless_journal::JournalItemReader;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::ser::Formatter;
use serde_json::value::RawValue;

use crate::heartbeat_backup::HeartbeatSet;
use crate::manifest_format::{BackedUpFile, OBJECT_BYTES};

/// LIMIT: bytes of a decoded batch. The allocator reuses buffers of this size at once.
const BATCH_BYTES: usize = 240 << 10;
/// LIMIT: tables of a decoded batch. A batch cannot name more than 65 536.
const BATCH_TABLES: usize = 1_024;

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum BackupLineKind {
    #[default]
    Put,
    Patch,
    Delete,
    Clear,
    /// Ends a transaction.
    Commit,
    /// Names a table without rows.
    Table,
    File,
}

#[derive(Default, Serialize, Deserialize)]
struct BackupLine<'a> {
    op: BackupLineKind,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<Base64Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<Timestamp>,
    /// A value that is a JSON object on one line.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    value: Option<&'a RawValue>,
    /// Any other value that is text.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    text: Option<Cow<'a, str>>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    expires: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Base64Bytes>,
    /// Where the value was cut out of `body`; `None` if `body` is whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Base64Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mode: Option<u32>,
    /// The name and the shape of the table. Like `partition`, it holds until a later line names another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<(String, Base64Bytes)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<String>,
}

#[derive(Default)]
struct Base64Bytes(Vec<u8>);

impl Serialize for Base64Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

/// Writes bytes in base64, which needs no search for characters to escape.
struct Base64Formatter;

impl Formatter for Base64Formatter {
    fn write_byte_array<W: ?Sized + io::Write>(
        &mut self,
        writer: &mut W,
        bytes: &[u8],
    ) -> io::Result<()> {
        write!(
            writer,
            "\"{}\"",
            base64_simd::STANDARD.encode_to_string(bytes)
        )
    }
}

impl<'de> Deserialize<'de> for Base64Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        base64_simd::STANDARD
            .decode_to_vec(<&str>::deserialize(deserializer)?)
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}

impl<'a> BackupLine<'a> {
    fn new(op: BackupLineKind, key: &'a [u8], body: &[u8], value: Option<&'a [u8]>) -> Self {
        let name = str::from_utf8(key).ok();
        let text = value.and_then(|value| str::from_utf8(value).ok());
        let is_object =
            |text: &&str| text.starts_with('{') && text.ends_with('}') && !text.contains('\n');
        let value = text
            .filter(is_object)
            .and_then(|text| serde_json::from_str(text).ok());
        let cut = text
            .and_then(|text| Some((body.element_offset(text.as_bytes().first()?)?, text.len())));
        let rest = cut.map_or_else(
            || body.to_vec(),
            |(at, length)| [&body[..at], &body[at + length..]].concat(),
        );
        Self {
            op,
            key: name.map(Cow::Borrowed),
            key_base64: name.is_none().then(|| Base64Bytes(key.to_vec())),
            text: text.filter(|_| value.is_none()).map(Cow::Borrowed),
            value,
            body: (!rest.is_empty()).then_some(Base64Bytes(rest)),
            offset: cut.map(|(at, _)| at),
            ..Self::default()
        }
    }

    fn take_body(&mut self) -> Option<Vec<u8>> {
        let Base64Bytes(rest) = self.body.take().unwrap_or_default();
        let Some(offset) = self.offset else {
            return Some(rest);
        };
        let (before, after) = rest.split_at_checked(offset)?;
        Some(
            [
                before,
                self.value
                    .map(RawValue::get)
                    .or(self.text.as_deref())?
                    .as_bytes(),
                after,
            ]
            .concat(),
        )
    }
}

/// Collects the lines of one object.
#[derive(Default)]
pub(crate) struct BackupLineEncoder {
    pub(crate) lines: Vec<u8>,
    /// Number of rows, without those of pseudo-tables.
    pub(crate) rows: u64,
    pub(crate) latest: Option<Timestamp>,
    /// The heartbeats of agents among the rows. They are in no line.
    pub(crate) heartbeats: HeartbeatSet,
    items: Option<JournalItemReader>,
    table: Option<Arc<SourceTable>>,
    partition: Option<PartitionId>,
}

impl BackupLineEncoder {
    pub(crate) fn new(items: Option<JournalItemReader>) -> Self {
        Self {
            items,
            // Growing would copy them, and leave twice their size.
            lines: Vec::with_capacity(OBJECT_BYTES * 3 / 2),
            ..Self::default()
        }
    }

    /// Lets a decoder begin at the next line. Returns its offset.
    pub(crate) fn restart(&mut self) -> usize {
        self.table = None;
        self.partition = None;
        self.lines.len()
    }

    /// Adds changes. `is_open` says whether the lines so far, in this object or an earlier one, end in a transaction.
    pub(crate) fn changes(&mut self, batch: &ChangeBatch, is_open: &mut bool) {
        let mut points = batch.resume_points().iter().peekable();
        for index in 0..=batch.len() {
            if points.next_if(|point| point.changes == index).is_some() && std::mem::take(is_open) {
                self.write(
                    BackupLine {
                        op: BackupLineKind::Commit,
                        ..BackupLine::default()
                    },
                    None,
                    Some(&batch.partition),
                );
            }
            *is_open |= index < batch.len() && self.row(batch.row(index), Some(&batch.partition));
        }
    }

    /// Adds the rows of a snapshot's page, and its empty tables.
    pub(crate) fn page(&mut self, page: &ChangeBatch) {
        for table in page
            .tables()
            .iter()
            .filter(|table| page.is_empty() && !table.name.is_empty())
        {
            self.write(
                BackupLine {
                    op: BackupLineKind::Table,
                    ..BackupLine::default()
                },
                Some(table),
                None,
            );
        }
        for row in page.rows() {
            self.row(row, None);
        }
    }

    pub(crate) fn file(
        &mut self,
        BackedUpFile {
            path,
            mode,
            contents,
        }: &BackedUpFile,
    ) {
        let line = BackupLine::new(
            BackupLineKind::File,
            path.as_os_str().as_encoded_bytes(),
            contents,
            Some(contents),
        );
        self.write(
            BackupLine {
                mode: Some(*mode),
                ..line
            },
            None,
            None,
        );
    }

    /// Adds a row, unless it is a heartbeat. A body that cannot be decoded is kept as it is.
    pub(crate) fn row(&mut self, row: RowChange<'_>, partition: Option<&PartitionId>) -> bool {
        if let Some(items) = self
            .items
            .as_ref()
            .filter(|items| (items.is_agent)(row.key))
        {
            self.heartbeats.note(row, items.is_heartbeat(row));
        }

        let mut value = None;
        let mut expires = None;
        if let (Some(items), ChangeOp::Put | ChangeOp::Patch) = (&self.items, row.op) {
            if items.is_heartbeat(row) {
                return false;
            }

            let codec = &items.codec;
            if matches!(codec.expires(row), Ok(Some(true))) {
                expires = codec
                    .item(row)
                    .ok()
                    .and_then(|item| commit_time((item.expires? / 1_000).try_into().ok()?));
            }
            value = codec.value(row).unwrap_or_default();
        }
        let op = match row.op {
            ChangeOp::Put => BackupLineKind::Put,
            ChangeOp::Patch => BackupLineKind::Patch,
            ChangeOp::Delete => BackupLineKind::Delete,
            ChangeOp::Clear => BackupLineKind::Clear,
        };
        let time = commit_time(row.at);
        let from = row.from.map(|from| Base64Bytes(from.to_vec()));
        self.rows += u64::from(!row.table.is_pseudo());
        self.latest = self.latest.max(time);
        let line = BackupLine {
            time,
            from,
            expires,
            ..BackupLine::new(op, row.key, row.body, value.as_deref())
        };
        self.write(line, Some(row.table), partition);
        true
    }

    fn write(
        &mut self,
        mut line: BackupLine<'_>,
        table: Option<&Arc<SourceTable>>,
        partition: Option<&PartitionId>,
    ) {
        if let Some(table) = table.filter(|_| table != self.table.as_ref()) {
            line.table = Some((table.name.clone(), Base64Bytes(table.shape.clone())));
            self.table = Some(Arc::clone(table));
        }
        if let Some(partition) = partition.filter(|_| partition != self.partition.as_ref()) {
            line.partition = Some(partition.as_str().to_owned());
            self.partition = Some(partition.clone());
        }
        let mut serializer =
            serde_json::Serializer::with_formatter(&mut self.lines, Base64Formatter);
        line.serialize(&mut serializer)
            .expect("a line must have only texts and numbers");
        self.lines.push(b'\n');
    }
}

/// Decodes the objects of a series in their order. A position is the number of transactions so far.
#[derive(Default)]
pub(crate) struct BackupLineDecoder {
    transactions: u64,
    reached: Checkpoint,
    /// The end of the last transaction of each partition.
    pub(crate) closed: Checkpoint,
    tables: Vec<Arc<SourceTable>>,
}

impl BackupLineDecoder {
    /// Returns the rows and the files of one object.
    pub(crate) fn decode(&mut self, lines: &[u8]) -> Result<(Vec<ChangeBatch>, Vec<BackedUpFile>)> {
        // The parser's error could quote a value.
        self.parse(lines)
            .ok_or_else(|| Error::corrupt("cannot read the backup: an object has a malformed line"))
    }

    fn parse(&mut self, lines: &[u8]) -> Option<(Vec<ChangeBatch>, Vec<BackedUpFile>)> {
        let mut batches = Vec::new();
        let mut files = Vec::new();
        let mut table = Arc::default();
        let mut batch = ChangeBatch::unpooled();
        for line in serde_json::Deserializer::from_str(str::from_utf8(lines).ok()?)
            .into_iter::<BackupLine<'_>>()
        {
            let mut line = line.ok()?;
            if let Some((name, Base64Bytes(shape))) = line.table.take() {
                table = self.table(SourceTable { name, shape });
            }
            let is_full = batch.bytes() >= BATCH_BYTES || batch.tables().len() >= BATCH_TABLES;
            let continued =
                (is_full && line.op != BackupLineKind::Commit).then(|| batch.partition.clone());
            if let Some(partition) = line.partition.take().map(PartitionId::new).or(continued) {
                batches.extend(self.finish(std::mem::take(&mut batch)));
                batch.begin(
                    &partition,
                    self.reached.get(&partition).clone(),
                    ChangePositionScheme::Ordinal,
                );
            }
            let body = line.take_body()?;
            let op = match line.op {
                BackupLineKind::Put => ChangeOp::Put,
                BackupLineKind::Patch => ChangeOp::Patch,
                BackupLineKind::Delete => ChangeOp::Delete,
                BackupLineKind::Clear => ChangeOp::Clear,
                BackupLineKind::Commit => {
                    self.transactions += 1;
                    batch.resume_at(Position::at(format!("{:012}", self.transactions)));
                    self.closed.advance(&batch.partition, batch.upto());
                    continue;
                }
                BackupLineKind::Table => {
                    batches.push_mut(ChangeBatch::unpooled()).table(&table);
                    continue;
                }
                BackupLineKind::File => {
                    files.push(BackedUpFile {
                        path: line.key?.into_owned().into(),
                        mode: line.mode?,
                        contents: body,
                    });
                    continue;
                }
            };
            let key = line
                .key
                .as_deref()
                .map(str::as_bytes)
                .or(line.key_base64.as_ref().map(|key| &*key.0))?;
            let table = batch.table(&table);
            let from = line.from.as_ref().map(|from| &*from.0);
            batch.push_moved(
                op,
                false,
                table,
                key,
                &body,
                from,
                line.time.map_or(0, Timestamp::as_microsecond),
            );
        }
        batches.extend(self.finish(batch));
        Some((batches, files))
    }

    fn table(&mut self, table: SourceTable) -> Arc<SourceTable> {
        let known = self.tables.iter().find(|known| ***known == table).cloned();
        known.unwrap_or_else(|| Arc::clone(self.tables.push_mut(Arc::new(table))))
    }

    fn finish(&mut self, batch: ChangeBatch) -> Option<ChangeBatch> {
        self.reached.advance(&batch.partition, &batch.reached());
        (!batch.is_empty() || !batch.resume_points().is_empty()).then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rows_of_many_tables_are_spread_over_batches() {
        let line = |table| format!(r#"{{"op":"clear","key":"","table":["{table}",""]}}"#);
        let lines: String = (0..1_500).map(line).collect();

        let (batches, _) = BackupLineDecoder::default()
            .decode(lines.as_bytes())
            .unwrap();
        let tables: Vec<_> = batches.iter().map(|batch| batch.tables().len()).collect();
        assert_eq!(tables, [1_024, 476]);
    }

    proptest! {
        #[test]
        fn a_body_comes_back_byte_for_byte(
            around in any::<[Vec<u8>; 3]>(),
            value in r#" ?\{"a": ?("\\u00e9\PC"|1\.50|null)\n?\} ?|null|\PC*"#,
        ) {
            let [key, before, after] = around;
            let body = [&before, value.as_bytes(), &after].concat();
            let mut encoder = BackupLineEncoder::default();
            for value in [&body[before.len()..][..value.len()], value.as_bytes(), &body] {
                encoder.write(BackupLine::new(BackupLineKind::Put, &key, &body, Some(value)), None, None);
            }
            prop_assert_eq!(encoder.lines.iter().filter(|byte| **byte == b'\n').count(), 3);
            let (batches, _) = BackupLineDecoder::default().decode(&encoder.lines).unwrap();
            prop_assert_eq!(batches[0].rows().map(|row| (row.key, row.body)).collect::<Vec<_>>(), [(&*key, &*body); 3]);
        }
    }
}
