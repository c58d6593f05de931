//! `tail`: the changes of a source as they happen. Changes nothing there, and keeps nothing here.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::convert::column_reader::{ColumnType, ItemColumns, TableColumns};
use driftless_core::convert::debezium_envelope::DebeziumEnvelopeWriter;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, DatasetKind, RowChange, UnixMicros};
use driftless_core::row_store::RowStore;
use driftless_core::source::{ChangeObserver, PollingCaptureProfile, Source};
use driftless_teleport::filter::item_classes::{self, ItemClass};
use driftless_teleport::resource_name;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::config::{self, AnyPipeline};
use crate::pitr::history::item_selection::{HistoryRowReader, ItemSelector};

/// An open stream of changes, and how to show them.
pub(crate) struct TailCommandFeed {
    /// The source's name in messages.
    pub place: String,
    source: Arc<dyn Source>,
    spectator: Box<dyn ChangeObserver>,
    pipeline: AnyPipeline,
    /// What the keys of an etcd source lack.
    prefix: Vec<u8>,
    items: HistoryRowReader,
    selector: Option<ItemSelector>,
    with_secrets: bool,
}

/// One change, for a person.
pub(crate) struct DisplayedChange {
    pub name: String,
    /// `None` if it is not a put, or if it may be a secret.
    pub value: Option<Vec<u8>>,
}

impl TailCommandFeed {
    /// Begins to watch `src`. `what` selects items, as it does for `history`.
    ///
    /// # Errors
    /// Config, for a wrong URI or selector. Those of the source.
    pub(crate) async fn open(src: &str, what: Option<&str>, with_secrets: bool) -> Result<Self> {
        let pipeline = config::uri_config::reader_of(src).await?;
        let items = HistoryRowReader::of(&*pipeline.src)?;
        let storage = pipeline.src.storage();
        let prefix = storage.iter().find(|(key, _)| *key == "prefix");
        let prefix = prefix
            .and_then(|(_, prefix)| prefix.as_str())
            .unwrap_or_default();

        let source = config::empty()?.open_source(&pipeline)?;
        let selector = match what {
            Some(what) => Some(selector(&items, what, prefix, &*source.store).await?),
            None => None,
        };
        Ok(Self {
            spectator: source.source.spectate().await?,
            source: source.source,
            place: source.place,
            prefix: prefix.into(),
            pipeline,
            items,
            selector,
            with_secrets,
        })
    }

    pub(crate) fn dataset(&self) -> DatasetKind {
        self.pipeline.src.dataset()
    }

    /// Says how a source that is polled gets its changes.
    pub(crate) fn polling(&self) -> Option<PollingCaptureProfile> {
        self.source.feed()
    }

    /// Waits for the next changes. There may be none among them that [`TailCommandFeed::selects`].
    pub(crate) async fn next(&mut self) -> Result<ChangeBatch> {
        self.spectator.next().await
    }

    /// Whether the user wants to see `row`. Heartbeats show only if they are asked for.
    pub(crate) fn selects(&self, row: RowChange<'_>) -> Result<bool> {
        match &self.selector {
            _ if row.table.is_pseudo() => Ok(false),
            Some(selector) => self.items.selects(selector, row),
            None => Ok(self.items.class(row) != Some(ItemClass::Presence)
                || self.items.is_static_presence(row)),
        }
    }

    pub(crate) fn show(&self, row: RowChange<'_>) -> Result<DisplayedChange> {
        let is_hidden = self.is_hidden(row)?;
        let has_value = row.op == ChangeOp::Put && !is_hidden;
        let prefix = match self.items {
            HistoryRowReader::Cluster(_) => &[][..],
            HistoryRowReader::Raw(_) => &self.prefix,
        };
        let name = self.items.name(row, !is_hidden)?;
        Ok(DisplayedChange {
            name: format!("{}{name}", String::from_utf8_lossy(prefix)),
            value: has_value.then(|| self.readable_value(row)).transpose()?,
        })
    }

    /// Returns the value of `row`. A column of JSON stands in it as JSON, and not as a text full of backslashes.
    fn readable_value(&self, row: RowChange<'_>) -> Result<Vec<u8>> {
        let value = self.items.value(row)?;
        let HistoryRowReader::Raw(columns) = &self.items else {
            return Ok(value);
        };

        let mut all: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(&value)
            .map_err(|_| Error::bug("cannot read the columns of a change"))?;
        for (name, kind) in columns.describe(row.table)?.columns {
            if let (ColumnType::Json, Some(column)) = (kind, all.get_mut(&name))
                && let Ok(nested) =
                    serde_json::from_str(column.get()).and_then(RawValue::from_string)
            {
                *column = nested;
            }
        }
        serde_json::to_vec(&all).map_err(|_| Error::bug("cannot write a change as JSON"))
    }

    /// Returns `row` as the JSON that a topic gets. Of a secret it has only the key, or a hash of that.
    pub(crate) fn envelope(&self, row: RowChange<'_>, now: UnixMicros) -> Result<Vec<u8>> {
        let table = self.describe(row)?;
        let is_hidden = self.is_hidden(row)?;
        let has_value = row.op == ChangeOp::Put && !is_hidden;

        let mut values = match &self.items {
            HistoryRowReader::Cluster(codec) if has_value => {
                ItemColumns::of_item(row.key, &codec.item(row)?)
            }
            HistoryRowReader::Raw(columns) if has_value => columns.values(row)?,
            _ => vec![Value::Null; table.columns.len()],
        };
        for (index, key) in table.key.iter().zip(self.key(row, is_hidden)?) {
            values[*index] = key;
        }

        let mut json = Vec::new();
        DebeziumEnvelopeWriter::new(&table, self.pipeline.src.backend().0, "tail")
            .write(row, &values, now, &mut json)
            .map_err(|_| Error::bug("cannot write a change as JSON"))?;
        Ok(json)
    }

    fn describe(&self, row: RowChange<'_>) -> Result<TableColumns> {
        match &self.items {
            HistoryRowReader::Cluster(_) => Ok(ItemColumns::description()),
            HistoryRowReader::Raw(columns) => columns.describe(row.table),
        }
    }

    fn key(&self, row: RowChange<'_>, is_hidden: bool) -> Result<Vec<Value>> {
        let name = self.items.name(row, !is_hidden)?;
        match &self.items {
            _ if row.op == ChangeOp::Clear => Ok(Vec::new()),
            _ if name != self.items.name(row, true)? => Ok(vec![name.into()]),
            HistoryRowReader::Cluster(_) => {
                Ok(vec![driftless_core::convert::column_reader::text(row.key)])
            }
            HistoryRowReader::Raw(columns) => columns.key(row.table, row.key),
        }
    }

    fn is_hidden(&self, row: RowChange<'_>) -> Result<bool> {
        Ok(match &self.items {
            _ if self.with_secrets => false,
            HistoryRowReader::Cluster(_) => !self.items.is_public(row),
            HistoryRowReader::Raw(_) => {
                may_be_teleports(&self.describe(row)?, &[&self.prefix, row.key].concat())
            }
        })
    }
}

/// Reads which items the user wants. A raw key may come with the source's `prefix`, and a table without its schema.
async fn selector(
    items: &HistoryRowReader,
    what: &str,
    prefix: &str,
    store: &dyn RowStore,
) -> Result<ItemSelector> {
    if matches!(items, HistoryRowReader::Cluster(_)) {
        return items.selector(what, ItemSelector::Prefix);
    }

    let tables = store.tables().await?;
    if tables.iter().any(|table| table.name.is_empty()) {
        let key = what.strip_prefix(prefix).unwrap_or(what);
        return Ok(ItemSelector::Prefix(key.to_owned()));
    }

    let table = what.split('/').next().unwrap_or(what);
    let schema = if table.contains('.') { "" } else { "public." };
    if tables
        .iter()
        .all(|known| known.name != format!("{schema}{table}"))
    {
        tracing::warn!("the source has no table {schema}{table} with a key; check the name");
    }
    Ok(ItemSelector::Name(format!("{schema}{what}")))
}

/// Whether a raw row may be a secret of a cluster that lives among other data.
fn may_be_teleports(table: &TableColumns, key: &[u8]) -> bool {
    let has = |column: &str| table.columns.iter().any(|(name, _)| name == column);
    let is_secret_path = |at: usize| {
        let path = &key[at..];
        match item_classes::of(path)
            .filter(|_| path.starts_with(b"/"))
            .map(|known| known.class)
        {
            None | Some(ItemClass::Presence) => false,
            // Only its value would tell, and a raw row has that in the backend's own form.
            Some(ItemClass::Users) => true,
            Some(_) => !resource_name::is_public(path),
        }
    };

    (table.name == "kv" && has("revision"))
        || (has("HashKey") && has("FullPath"))
        || (table.schema.is_empty() && (0..key.len()).any(is_secret_path))
}
