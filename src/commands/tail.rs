//! `tail`: the changes of a source as they happen. Changes nothing there, and keeps nothing here.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::convert::columns::{Description, ItemColumns, Type};
use driftless_core::convert::envelope::EnvelopeWriter;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Dataset, Micros, Op, Row};
use driftless_core::source::{Feed, Source, Spectator};
use driftless_core::store::Store;
use driftless_teleport::filter::classes::{self, Class};
use driftless_teleport::resource;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::commands::history::items::{Items, Selector};
use crate::config::{self, AnyPipeline};

/// An open stream of changes, and how to show them.
pub(crate) struct ChangeFeed {
    /// The source's name in messages.
    pub place: String,
    source: Arc<dyn Source>,
    spectator: Box<dyn Spectator>,
    pipeline: AnyPipeline,
    /// What the keys of an etcd source lack.
    prefix: Vec<u8>,
    items: Items,
    selector: Option<Selector>,
    with_secrets: bool,
}

/// One change, for a person.
pub(crate) struct ShownChange {
    pub name: String,
    /// `None` if it is not a put, or if it may be a secret.
    pub value: Option<Vec<u8>>,
}

impl ChangeFeed {
    /// Begins to watch `src`. `what` selects items, as it does for `history`.
    ///
    /// # Errors
    /// Config, for a wrong URI or selector. Those of the source.
    pub(crate) async fn open(src: &str, what: Option<&str>, with_secrets: bool) -> Result<Self> {
        let pipeline = config::uris::reader_of(src).await?;
        let items = Items::of(&*pipeline.src)?;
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

    pub(crate) fn dataset(&self) -> Dataset {
        self.pipeline.src.dataset()
    }

    /// Says how a source that is polled gets its changes.
    pub(crate) fn polling(&self) -> Option<Feed> {
        self.source.feed()
    }

    /// Waits for the next changes. There may be none among them that [`ChangeFeed::selects`].
    pub(crate) async fn next(&mut self) -> Result<Batch> {
        self.spectator.next().await
    }

    /// Whether the user wants to see `row`. Heartbeats show only if they are asked for.
    pub(crate) fn selects(&self, row: Row<'_>) -> Result<bool> {
        match &self.selector {
            _ if row.table.is_pseudo() => Ok(false),
            Some(selector) => self.items.selects(selector, row),
            None => Ok(self.items.class(row) != Some(Class::Presence)
                || self.items.is_static_presence(row)),
        }
    }

    pub(crate) fn show(&self, row: Row<'_>) -> Result<ShownChange> {
        let is_hidden = self.is_hidden(row)?;
        let has_value = row.op == Op::Put && !is_hidden;
        let prefix = match self.items {
            Items::Cluster(_) => &[][..],
            Items::Raw(_) => &self.prefix,
        };
        let name = self.items.name(row, !is_hidden)?;
        Ok(ShownChange {
            name: format!("{}{name}", String::from_utf8_lossy(prefix)),
            value: has_value.then(|| self.readable_value(row)).transpose()?,
        })
    }

    /// Returns the value of `row`. A column of JSON stands in it as JSON, and not as a text full of backslashes.
    fn readable_value(&self, row: Row<'_>) -> Result<Vec<u8>> {
        let value = self.items.value(row)?;
        let Items::Raw(columns) = &self.items else {
            return Ok(value);
        };

        let mut all: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(&value)
            .map_err(|_| Error::bug("cannot read the columns of a change"))?;
        for (name, kind) in columns.describe(row.table)?.columns {
            if let (Type::Json, Some(column)) = (kind, all.get_mut(&name))
                && let Ok(nested) =
                    serde_json::from_str(column.get()).and_then(RawValue::from_string)
            {
                *column = nested;
            }
        }
        serde_json::to_vec(&all).map_err(|_| Error::bug("cannot write a change as JSON"))
    }

    /// Returns `row` as the JSON that a topic gets. Of a secret it has only the key, or a hash of that.
    pub(crate) fn envelope(&self, row: Row<'_>, now: Micros) -> Result<Vec<u8>> {
        let table = self.describe(row)?;
        let is_hidden = self.is_hidden(row)?;
        let has_value = row.op == Op::Put && !is_hidden;

        let mut values = match &self.items {
            Items::Cluster(codec) if has_value => ItemColumns::of_item(row.key, &codec.item(row)?),
            Items::Raw(columns) if has_value => columns.values(row)?,
            _ => vec![Value::Null; table.columns.len()],
        };
        for (index, key) in table.key.iter().zip(self.key(row, is_hidden)?) {
            values[*index] = key;
        }

        let mut json = Vec::new();
        EnvelopeWriter::new(&table, self.pipeline.src.backend().0, "tail")
            .write(row, &values, now, &mut json)
            .map_err(|_| Error::bug("cannot write a change as JSON"))?;
        Ok(json)
    }

    fn describe(&self, row: Row<'_>) -> Result<Description> {
        match &self.items {
            Items::Cluster(_) => Ok(ItemColumns::description()),
            Items::Raw(columns) => columns.describe(row.table),
        }
    }

    fn key(&self, row: Row<'_>, is_hidden: bool) -> Result<Vec<Value>> {
        let name = self.items.name(row, !is_hidden)?;
        match &self.items {
            _ if row.op == Op::Clear => Ok(Vec::new()),
            _ if name != self.items.name(row, true)? => Ok(vec![name.into()]),
            Items::Cluster(_) => Ok(vec![driftless_core::convert::columns::text(row.key)]),
            Items::Raw(columns) => columns.key(row.table, row.key),
        }
    }

    fn is_hidden(&self, row: Row<'_>) -> Result<bool> {
        Ok(match &self.items {
            _ if self.with_secrets => false,
            Items::Cluster(_) => !self.items.is_public(row),
            Items::Raw(_) => {
                may_be_teleports(&self.describe(row)?, &[&self.prefix, row.key].concat())
            }
        })
    }
}

/// Reads which items the user wants. A raw key may come with the source's `prefix`, and a table without its schema.
async fn selector(items: &Items, what: &str, prefix: &str, store: &dyn Store) -> Result<Selector> {
    if matches!(items, Items::Cluster(_)) {
        return items.selector(what, Selector::Prefix);
    }

    let tables = store.tables().await?;
    if tables.iter().any(|table| table.name.is_empty()) {
        let key = what.strip_prefix(prefix).unwrap_or(what);
        return Ok(Selector::Prefix(key.to_owned()));
    }

    let table = what.split('/').next().unwrap_or(what);
    let schema = if table.contains('.') { "" } else { "public." };
    if tables
        .iter()
        .all(|known| known.name != format!("{schema}{table}"))
    {
        tracing::warn!("the source has no table {schema}{table} with a key; check the name");
    }
    Ok(Selector::Name(format!("{schema}{what}")))
}

/// Whether a raw row may be a secret of a cluster that lives among other data.
fn may_be_teleports(table: &Description, key: &[u8]) -> bool {
    let has = |column: &str| table.columns.iter().any(|(name, _)| name == column);
    let is_secret_path = |at: usize| {
        let path = &key[at..];
        match classes::of(path)
            .filter(|_| path.starts_with(b"/"))
            .map(|known| known.class)
        {
            None | Some(Class::Presence) => false,
            // Only its value would tell, and a raw row has that in the backend's own form.
            Some(Class::Users) => true,
            Some(_) => !resource::is_public(path),
        }
    };

    (table.name == "kv" && has("revision"))
        || (has("HashKey") && has("FullPath"))
        || (table.schema.is_empty() && (0..key.len()).any(is_secret_path))
}
