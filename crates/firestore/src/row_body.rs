//! Converts documents to rows and back. Pure.
//!
//! A body is the document's fields, as the protobuf message `MapValue` with sorted names. An event's key is the id of
//! its document. An item's id is its key in URL-safe base64, and its body lacks the field `key`.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;
use prost::Message as _;
use prost_types::Timestamp;

use crate::api::value::ValueType::{
    self, ArrayValue, BytesValue, IntegerValue, NullValue, StringValue,
};
use crate::api::{Document, MapValue, Value};

pub(crate) const SECOND: UnixMicros = 1_000_000;
pub(crate) const KEY: &str = "key";
pub(crate) const VALUE: &str = "value";
pub(crate) const EXPIRES: &str = "expires";
pub(crate) const REVISION: &str = "revision";
pub(crate) const KIND: &str = "eventType";
pub(crate) const CREATED: &str = "createdAt";
/// Teleport takes a revision without this prefix for an update time, and could never update that item conditionally.
pub(crate) const REVISION_PREFIX: &str = "f2:";
/// LIMIT: bytes of a key. Firestore allows ids of 1500 bytes.
pub(crate) const LONGEST_KEY: usize = 1125;
/// LIMIT: bytes of a value, or of an event. Firestore allows 1 MiB with the document's name and all its fields.
pub(crate) const LARGEST: usize = (1 << 20) - (4 << 10);

/// The fields of a document. They have no `Debug`, because they hold private keys.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct FirestoreDocumentFields(pub(crate) BTreeMap<String, Value>);

impl FirestoreDocumentFields {
    pub(crate) fn decode(body: &[u8]) -> Result<Self> {
        let map = MapValue::decode(body)
            .map_err(|_| Error::corrupt("cannot read a row of Firestore: it is damaged"))?;
        Ok(Self(map.fields))
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        MapValue { fields: self.0 }.encode_to_vec()
    }

    /// Sets a field, or removes it for `None`.
    pub(crate) fn with(mut self, name: &str, value: impl Into<Option<ValueType>>) -> Self {
        match value.into() {
            None => self.0.remove(name),
            value_type => self.0.insert(name.to_owned(), Value { value_type }),
        };
        self
    }

    pub(crate) fn integer(&self, name: &str) -> Option<i64> {
        if let Some(IntegerValue(number)) = self.0.get(name)?.value_type {
            Some(number)
        } else {
            None
        }
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        if let Some(StringValue(text)) = &self.0.get(name)?.value_type {
            Some(text)
        } else {
            None
        }
    }

    /// Removes a field with bytes in any form that a release of Teleport has written. A missing field is empty.
    pub(crate) fn take_bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        let byte = |value: Value| {
            if let Some(IntegerValue(number)) = value.value_type {
                number.try_into().ok()
            } else {
                None
            }
        };
        match self.0.remove(name).and_then(|value| value.value_type) {
            None | Some(NullValue(_)) => Some(Vec::new()),
            Some(BytesValue(bytes)) => Some(bytes),
            Some(StringValue(text)) => Some(text.into_bytes()),
            Some(ArrayValue(array)) => array.values.into_iter().map(byte).collect(),
            Some(_) => None,
        }
    }
}

/// The documents of a collection that belong to a side. One collection may hold both (teleport#4142).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CollectionDocumentKind {
    State,
    Events,
}

impl CollectionDocumentKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Events => "events",
        }
    }

    /// Returns the id of the document with this key; `None` if there can be no such document.
    pub(crate) fn id(self, key: &[u8]) -> Option<String> {
        match self {
            Self::State => (1..=LONGEST_KEY)
                .contains(&key.len())
                .then(|| BASE64_URL_SAFE.encode(key)),
            Self::Events => String::from_utf8(key.to_vec()).ok(),
        }
    }

    /// The inverse of [`CollectionDocumentKind::id`].
    pub(crate) fn key(self, id: &str) -> Option<Vec<u8>> {
        match self {
            Self::State => BASE64_URL_SAFE.decode(id).ok(),
            Self::Events => Some(id.into()),
        }
    }

    /// Returns the key and the body of a document; `None` if it is something else.
    pub(crate) fn row(self, document: Document) -> Option<(Vec<u8>, Vec<u8>)> {
        let key = self.key(id_of(&document.name))?;
        let mut fields = FirestoreDocumentFields(document.fields);
        if self == Self::Events {
            return fields.text(KIND).is_some().then(|| (key, fields.encode()));
        }
        fields.take_bytes(KEY).filter(|stored| *stored == key)?;
        let value = fields.take_bytes(VALUE)?;
        // Teleport 14 would purge an item that expires at 0.
        let expires = fields.integer(EXPIRES).filter(|second| *second != 0);
        let revision = match fields
            .text(REVISION)
            .filter(|revision| !revision.is_empty())
        {
            Some(revision) => prefixed(revision),
            None => prefixed(&format!("{}000", micros(document.update_time?))),
        };
        let fields = fields
            .with(VALUE, BytesValue(value))
            .with(EXPIRES, expires.map(IntegerValue));
        Some((key, fields.with(REVISION, StringValue(revision)).encode()))
    }

    /// Returns the fields of the document that stores a row.
    pub(crate) fn fields(self, key: &[u8], body: &[u8]) -> Result<FirestoreDocumentFields> {
        let fields = FirestoreDocumentFields::decode(body)?;
        Ok(if self == Self::State {
            fields.with(KEY, BytesValue(key.to_vec()))
        } else {
            fields
        })
    }
}

/// Returns a revision as a document stores it.
pub(crate) fn prefixed(revision: &str) -> String {
    format!(
        "{REVISION_PREFIX}{}",
        revision.strip_prefix(REVISION_PREFIX).unwrap_or(revision)
    )
}

/// Returns the last part of a document's name.
pub(crate) fn id_of(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, id)| id)
}

/// Converts a time. Those of Firestore are whole microseconds.
pub(crate) fn micros(time: Timestamp) -> UnixMicros {
    time.seconds
        .saturating_mul(SECOND)
        .saturating_add(i64::from(time.nanos / 1_000))
}

pub(crate) fn timestamp(at: UnixMicros) -> Timestamp {
    Timestamp {
        seconds: at.div_euclid(SECOND),
        nanos: at.rem_euclid(SECOND) as i32 * 1_000,
    }
}
