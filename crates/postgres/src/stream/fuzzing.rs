//! The harness with which `make fuzz` tests the replication stream: a real tail, without a server.

use std::sync::{Arc, LazyLock};

use driftless_core::batch_pool::BatchPool;
use driftless_core::convert::ItemCodec as _;
use driftless_core::convert::column_reader::ColumnReader as _;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, Checkpoint, PartitionId, RowChange, SourceTable,
};
use driftless_core::source::{BoxedFuture, ChangeStream as _};

use super::change_stream::PostgresChangeStream;
use super::relation_cache::TableDefinitionLookup;
use super::wal_receiver_channel::{DisconnectReason, WalReceiverChannel};
use crate::catalog;
use crate::column_reader::PostgresColumnReader;
use crate::item_codec::PostgresItemCodec;
use crate::kv_row;
use crate::raw::sequences::sequence_lookup::DiscoveredSequences;
use crate::table_definition::{ColumnDefinition, TableDefinition};
use crate::wire::message_framing::{self, ErrorResponseFields, ReplicationServerMessage};
use crate::wire::{Lsn, test_decoding};

/// Stands before each message of the output plugin. The harness replaces it by the header of a frame.
const SEPARATOR: &[u8] = b"\n--\n";
/// LIMIT: bytes of a batch. So few that most streams fill several.
const BATCH_BYTES: usize = 512;

/// The tables by their oid modulo 4: Teleport's `kv` in binary and in text form, and a raw table in both.
static TABLES: LazyLock<[TableDefinition; 4]> = LazyLock::new(|| {
    let raw = TableDefinition {
        schema: "public".into(),
        name: "raw".into(),
        // The stream may add columns of any type.
        columns: vec![ColumnDefinition::built_in(
            1, "id", 23, "integer", "int4out",
        )],
        key: vec![0],
        ..TableDefinition::default()
    };
    let kv = kv_row::shape("public");
    let forms = [(&kv, true), (&kv, false), (&raw, true), (&raw, false)];
    forms.map(|(shape, is_binary)| {
        let mut shape = shape.clone();
        catalog::set_form(&mut shape, is_binary);
        shape
    })
});

/// Follows a stream, and reads each row as an item or as columns. The input is the server's own bytes, up to the first
/// line `--`. Each such line begins a message of the output plugin, which the harness puts into a frame.
///
/// # Errors
/// If the stream or a row is refused.
///
/// # Panics
/// That is a finding.
pub fn pgoutput(input: &[u8]) -> Result<()> {
    if let Ok(line) = str::from_utf8(input) {
        drop(test_decoding::parse(line));
    }
    if let Ok(Some((ReplicationServerMessage::Error(body), _))) = message_framing::next(input) {
        ErrorResponseFields::parse(body);
    }

    let link = Arc::new(WalReceiverChannel::default());
    let frames = framed(input);
    let length = frames.len();
    // The tail itself never stops a pipeline, so this error means that it has found nothing wrong.
    link.finish(frames, length, DisconnectReason::Failed(Error::stopped()));
    let mut tail = PostgresChangeStream::new(
        link,
        PartitionId::new("fuzz"),
        &Checkpoint::default(),
        BatchPool::new(2, BATCH_BYTES),
        Arc::new(FixedCatalog),
        None,
        // No file can be created there. Only a transaction that is far larger than an input needs one.
        "/dev/null".into(),
    )?;

    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.expect("a runtime without I/O must start");
    loop {
        match runtime.block_on(tail.next()) {
            Ok(batch) => read_rows(&batch)?,
            Err(error) if error.kind() == ErrorKind::Stopped => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

fn framed(input: &[u8]) -> Vec<u8> {
    let next = |bytes: &[u8]| {
        let found = bytes
            .windows(SEPARATOR.len())
            .position(|window| window == SEPARATOR);
        found.unwrap_or(bytes.len())
    };

    let (unframed, mut rest) = input.split_at(next(input));
    let mut frames = unframed.to_vec();
    while let Some(messages) = rest.strip_prefix(SEPARATOR) {
        let (message, later) = messages.split_at(next(messages));
        let length = message_framing::DATA_HEADER - 1 + message.len();
        frames.push(b'd');
        frames.extend((length as u32).to_be_bytes());
        frames.push(b'w');
        frames.extend([0; 24]);
        frames.extend(message);
        rest = later;
    }
    frames
}

fn read_rows(batch: &ChangeBatch) -> Result<()> {
    let items = PostgresItemCodec::new()?;
    let columns = PostgresColumnReader::default();

    for row in batch.rows().filter(|row| row.op == ChangeOp::Put) {
        if row.table.name.is_empty() {
            let item = items.item(row)?;
            items.expired(row, row.at)?;
            items.encode(row, &item, row.at, &mut Vec::new())?;
        } else {
            let table = as_in_catalog(row.table)?;
            columns.key(row.table, row.key)?;
            columns.values(RowChange {
                table: &table,
                ..row
            })?;
        }
    }
    Ok(())
}

/// Returns `table` as a real catalog describes it. That also knows the form of the columns that the stream has added.
fn as_in_catalog(table: &SourceTable) -> Result<Arc<SourceTable>> {
    let mut shape = Arc::unwrap_or_clone(TableDefinition::of(table)?);
    for column in &mut shape.columns {
        column.binary = shape.binary;
    }
    Ok(shape.table())
}

/// A catalog that has [`TABLES`].
struct FixedCatalog;

impl TableDefinitionLookup for FixedCatalog {
    fn shape(&self, oid: u32) -> BoxedFuture<'_, Option<TableDefinition>> {
        Box::pin(async move { Ok(self.shape_at_open(oid).cloned()) })
    }

    fn shape_at_open(&self, oid: u32) -> Option<&TableDefinition> {
        (oid != 0).then(|| &TABLES[oid as usize % TABLES.len()])
    }

    fn withdraw(&self, _: u32) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn type_name(&self, oid: u32, _: i32) -> BoxedFuture<'_, String> {
        Box::pin(async move { Ok(format!("type {oid}")) })
    }

    fn sequences(&self) -> BoxedFuture<'_, (Lsn, DiscoveredSequences)> {
        Box::pin(async { Ok(Default::default()) })
    }

    fn is_replicated(&self, schema: &str, _: &str) -> bool {
        schema == "public"
    }
}
