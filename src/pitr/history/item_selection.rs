//! Names, selects and decodes the rows of a journal: a cluster's items, or the rows of a raw pipeline.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_core::convert::ItemCodec;
use driftless_core::convert::column_reader::{ColumnReader, ColumnType, text};
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeOp, DataLayout, RowChange, shown};
use driftless_teleport::filter::item_classes::{self, ItemClass};
use driftless_teleport::resource_name;
use serde_json::Value;

use crate::registry;

/// Reads the rows of one source.
pub(crate) enum HistoryRowReader {
    Cluster(Arc<dyn ItemCodec>),
    Raw(Arc<dyn ColumnReader>),
}

/// Which items the user asks for. It may hold a secret, such as the name of a token.
pub(crate) enum ItemSelector {
    /// This name, and the names below it: `role/dev`, `role`, `public.accounts`.
    Name(String),
    Key(String),
    Prefix(String),
}

impl ItemSelector {
    /// Whether a heartbeat can be among its items.
    pub(crate) fn may_select_heartbeats(&self) -> bool {
        match self {
            Self::Name(text) | Self::Key(text) | Self::Prefix(text) if text.contains('#') => true,
            Self::Name(name) => name
                .split(['/', ' '])
                .next()
                .is_some_and(resource_name::is_presence_kind),
            Self::Key(key) | Self::Prefix(key) => item_classes::prefixes(ItemClass::Presence)
                .any(|prefix| prefix.starts_with(key) || key.starts_with(prefix)),
        }
    }
}

impl HistoryRowReader {
    pub(crate) fn of(source: &dyn EndpointSettings) -> Result<Self> {
        if source.layout() == DataLayout::Cluster {
            return registry::codec(source).map(Self::Cluster);
        }
        let opaque = || {
            Error::config(format!(
                "cannot decode the raw rows of {}; use `restore`",
                source.backend()
            ))
        };
        source.columns().map(Self::Raw).ok_or_else(opaque)
    }

    /// Reads a selector. `of_key` says what a text that begins with `/` selects.
    pub(crate) fn selector(
        &self,
        text: &str,
        of_key: fn(String) -> ItemSelector,
    ) -> Result<ItemSelector> {
        if text.starts_with('/') {
            return Ok(of_key(text.to_owned()));
        }
        if matches!(self, Self::Raw(_))
            || text.contains('#')
            || resource_name::parts_of_bot(text).is_some()
        {
            return Ok(ItemSelector::Name(text.to_owned()));
        }
        let (word, name) = text.split_at(text.find(['/', ' ']).unwrap_or(text.len()));
        // `tctl` takes plurals, too.
        let kind = resource_name::kinds()
            .find(|kind| *kind == word || word.strip_suffix('s') == Some(*kind));
        kind.map(|kind| ItemSelector::Name(format!("{kind}{}", name.trim_end_matches('/')))).ok_or_else(|| {
            let kinds = resource_name::kinds().collect::<Vec<_>>().join(", ");
            Error::config(format!(
                "cannot find that kind of resource; give a key that begins with /, or one of {kinds}"
            ))
        })
    }

    /// Returns whether the change `row` concerns an item of `selector`.
    pub(crate) fn selects(&self, selector: &ItemSelector, row: RowChange<'_>) -> Result<bool> {
        let is_within = |name: &str, outer: &str| {
            name.strip_prefix(outer).is_some_and(|rest| {
                rest.is_empty() || rest.starts_with('/') || rest.starts_with(" /")
            })
        };
        let (ItemSelector::Name(text) | ItemSelector::Key(text) | ItemSelector::Prefix(text)) =
            selector;
        if row.op == ChangeOp::Clear {
            let rest = text.strip_prefix(&row.table.name);
            return Ok(row.table.name.is_empty()
                || matches!(self, Self::Cluster(_))
                || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', ' '])));
        }
        // What `history` prints instead of a secret name selects that item, too.
        if text.contains('#') && self.name(row, false)? == *text {
            return Ok(true);
        }
        if let (Some(parts), Self::Cluster(_)) = (resource_name::parts_of_bot(text), self) {
            return Ok(parts.contains(&self.name(row, true)?));
        }
        Ok(match (selector, self) {
            (ItemSelector::Name(_), _) => is_within(&self.name(row, true)?, text),
            (ItemSelector::Key(_), Self::Cluster(_)) => row.key == text.as_bytes(),
            (ItemSelector::Key(_), Self::Raw(_)) => self.name(row, true)? == *text,
            (ItemSelector::Prefix(_), Self::Cluster(_)) => row.key.starts_with(text.as_bytes()),
            (ItemSelector::Prefix(_), Self::Raw(_)) => self.name(row, true)?.starts_with(text),
        })
    }

    /// Returns the name of a row's item. For a raw row, that is its table and the columns of its key, joined by `/`.
    pub(crate) fn name(&self, row: RowChange<'_>, with_secrets: bool) -> Result<String> {
        let table = Some(&row.table.name).filter(|name| !name.is_empty());
        Ok(match self {
            _ if row.op == ChangeOp::Clear => table.map_or("everything", String::as_str).to_owned(),
            Self::Cluster(_) => resource_name::name(row.key, with_secrets),
            Self::Raw(_) if !with_secrets => shown(&row.table.name, row.key),
            Self::Raw(columns) => {
                let key = columns.key(row.table, row.key)?;
                let key = key.iter().map(|part| {
                    part.as_str()
                        .map_or_else(|| part.to_string(), str::to_owned)
                });
                table
                    .cloned()
                    .into_iter()
                    .chain(key)
                    .collect::<Vec<_>>()
                    .join("/")
            }
        })
    }

    /// Returns the class of a cluster's item.
    pub(crate) fn class(&self, row: RowChange<'_>) -> Option<ItemClass> {
        item_classes::of(row.key)
            .filter(|_| matches!(self, Self::Cluster(_)))
            .map(|known| known.class)
    }

    /// Returns whether `row` writes a node or a server that does not expire.
    pub(crate) fn is_static_presence(&self, row: RowChange<'_>) -> bool {
        let Self::Cluster(codec) = self else {
            return false;
        };
        row.op == ChangeOp::Put
            && self.class(row) == Some(ItemClass::Presence)
            && matches!(codec.expires(row), Ok(Some(false)))
    }

    /// Returns whether the value of `row` is known to hold no secret.
    pub(crate) fn is_public(&self, row: RowChange<'_>) -> bool {
        let Self::Cluster(codec) = self else {
            return false;
        };
        let may_embed_login = row.op == ChangeOp::Put && self.class(row) == Some(ItemClass::Users);
        let lacks_login = || codec.item(row).is_ok_and(|user| !embeds_login(&user.value));

        resource_name::is_public(row.key) && (!may_embed_login || lacks_login())
    }

    /// Returns the value of the put `row`. For a raw row, that is a JSON object of its columns.
    pub(crate) fn value(&self, row: RowChange<'_>) -> Result<Vec<u8>> {
        let columns = match self {
            Self::Cluster(codec) => return Ok(codec.item(row)?.value),
            Self::Raw(columns) => columns,
        };
        let readable = |((name, kind), value): ((String, ColumnType), Value)| {
            let coded = value.as_str().filter(|_| kind == ColumnType::Bytes);
            let bytes = coded.and_then(|coded| BASE64_STANDARD.decode(coded).ok());
            (name, bytes.map_or(value, |bytes| text(&bytes)))
        };
        let all = columns
            .describe(row.table)?
            .columns
            .into_iter()
            .zip(columns.values(row)?);
        Ok(all
            .map(readable)
            .collect::<Value>()
            .to_string()
            .into_bytes())
    }

    /// See [`ItemCodec::fill`].
    pub(crate) fn fill(
        &self,
        older: RowChange<'_>,
        patch: RowChange<'_>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        match self {
            Self::Cluster(codec) => codec.fill(older, patch, out),
            Self::Raw(columns) => columns.fill(older, patch, out),
        }
    }
}

/// Returns a value as lines of text: indented if it is JSON, and behind `base64:` if it is no text.
pub(crate) fn readable(value: &[u8]) -> String {
    match serde_json::from_slice::<Value>(value) {
        Ok(object @ Value::Object(_)) => format!("{object:#}\n"),
        _ => format!("{}\n", text(value).as_str().unwrap_or_default()),
    }
}

/// Whether a user's JSON has `spec.local_auth`, where old versions of Teleport kept the password's hash and the second
/// factors. Go reads the name in any case.
fn embeds_login(user: &[u8]) -> bool {
    const FIELD: &[u8] = b"\"local_auth\"";

    user.windows(FIELD.len())
        .any(|text| text.eq_ignore_ascii_case(FIELD))
}
