//! Converts between the keys of a table's items and the common form that the rest of driftless uses.
//!
//! *Teleport*: every item has the same partition key, `HashKey` = `teleport`. The sort key `FullPath` is `teleport`
//! followed by the key: `teleport/nodes/…`, `teleport.locks/…`. So sort keys have the same order as the keys. If an
//! item's partition key or the start of its sort key is not `teleport`, the item belongs to another program.
//!
//! *Raw*: the key consists of the table's key attributes, partition key first. Each attribute is encoded as a type
//! letter (`S`, `N`, `B`), a length (u32 BE), and the value's bytes. A number is encoded as its canonical text.
//! DynamoDB cannot return items in the order of these keys. Pure.

use std::iter::once;

use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, SourceTable, shown};

use crate::canonical_number::canonical;
use crate::row_body::ItemAttributes;
use crate::table_definition::{DynamoTableDefinition, HASH, KeyAttributeDefinition, PATH};
/// The value of the partition key in all of Teleport's items. Every sort key begins with it, too.
pub(crate) const TELEPORT: &str = "teleport";
/// The exclusive upper bound of Teleport's sort keys.
pub(crate) const PATH_END: &str = "teleporu";
/// LIMIT: bytes of a sort key, set by DynamoDB.
const LONGEST_PATH: usize = 1024;

/// How the items of a table store their keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DynamoKeyCodec {
    /// The key is stored in `HashKey` and `FullPath`, as Teleport does it.
    Teleport,
    /// The key is stored in the table's own key attributes: the partition key, and the sort key if there is one.
    Raw(KeyAttributeDefinition, Option<KeyAttributeDefinition>),
}

impl DynamoKeyCodec {
    /// Returns the key format of `table`: Teleport's fixed one, or the table's own key attributes if `layout` is raw.
    pub(crate) fn of(layout: DataLayout, table: &SourceTable) -> Result<Self> {
        match layout {
            DataLayout::Cluster => Ok(Self::Teleport),
            DataLayout::Raw => Ok(Self::raw(&DynamoTableDefinition::decode(&table.shape)?)),
        }
    }

    /// Returns how a raw table of this `shape` stores keys.
    pub(crate) fn raw(shape: &DynamoTableDefinition) -> Self {
        Self::Raw(shape.hash.clone(), shape.range.clone())
    }

    /// Returns the names of the attributes that form the key.
    pub(crate) fn names(&self) -> Vec<&str> {
        match self {
            Self::Teleport => vec![HASH, PATH],
            Self::Raw(hash, range) => once(hash).chain(range).map(|part| &*part.name).collect(),
        }
    }

    /// Returns the key of `item`; `None` if another program wrote the item into Teleport's table.
    pub(crate) fn key(&self, item: &ItemAttributes) -> Result<Option<Vec<u8>>> {
        match self {
            Self::Teleport => Ok(match (item.get(HASH), item.get(PATH)) {
                (Some(AttributeValue::S(hash)), Some(AttributeValue::S(path)))
                    if hash == TELEPORT =>
                {
                    path.strip_prefix(TELEPORT)
                        .filter(|key| !key.is_empty())
                        .map(|key| key.as_bytes().to_vec())
                }
                _ => None,
            }),
            Self::Raw(hash, range) => {
                let mut key = Vec::new();
                for part in once(hash).chain(range) {
                    put(item.get(&part.name), part, &mut key)?;
                }
                Ok(Some(key))
            }
        }
    }

    /// Returns the attributes that store `key`.
    ///
    /// # Errors
    /// Rejected if the table cannot store the key.
    pub(crate) fn attributes(&self, key: &[u8]) -> Result<ItemAttributes> {
        let mut item = ItemAttributes::with_capacity(8);
        match self {
            Self::Teleport => {
                item.insert(HASH.to_owned(), AttributeValue::S(TELEPORT.to_owned()));
                item.insert(PATH.to_owned(), AttributeValue::S(sort_key(key)?));
            }
            Self::Raw(hash, range) => {
                let mut rest = key;
                for part in once(hash).chain(range) {
                    item.insert(part.name.clone(), take(&mut rest, part)?);
                }
                if !rest.is_empty() {
                    return Err(not_a_key());
                }
            }
        }
        Ok(item)
    }
}

/// Returns the first and the last sort key of a query for the keys from `from` to `to`; `None` if a bound is not text.
/// An empty bound is open. The query includes `to`, so a caller whose range ends before `to` must drop that key.
pub(crate) fn between(from: &[u8], to: &[u8]) -> Option<(String, String)> {
    let path = |key| {
        std::str::from_utf8(key)
            .ok()
            .map(|key| format!("{TELEPORT}{key}"))
    };
    Some((
        path(from)?,
        if to.is_empty() {
            PATH_END.to_owned()
        } else {
            path(to)?
        },
    ))
}

/// Whether a table in Teleport's layout can store `key`.
pub(crate) fn can_store(key: &[u8]) -> bool {
    sort_key(key).is_ok()
}

fn sort_key(key: &[u8]) -> Result<String> {
    let rejected =
        |what: &str| Error::rejected(format!("cannot write item {}: {what}", shown("", key)));
    if key.is_empty() {
        return Err(rejected("its key is empty"));
    }
    if TELEPORT.len() + key.len() > LONGEST_PATH {
        return Err(rejected(
            "its key is longer than the 1016 bytes that DynamoDB allows",
        ));
    }
    let text = std::str::from_utf8(key)
        .map_err(|_| rejected("its key is not UTF-8, which DynamoDB requires"))?;
    Ok(format!("{TELEPORT}{text}"))
}

fn put(
    value: Option<&AttributeValue>,
    part: &KeyAttributeDefinition,
    key: &mut Vec<u8>,
) -> Result<()> {
    let number;
    let bytes = match (part.kind, value) {
        ('S', Some(AttributeValue::S(text))) => text.as_bytes(),
        ('B', Some(AttributeValue::B(bytes))) => bytes.as_ref(),
        ('N', Some(AttributeValue::N(text))) => {
            number = canonical(text).ok_or_else(not_a_key)?;
            number.as_bytes()
        }
        _ => return Err(not_a_key()),
    };
    key.push(u8::try_from(part.kind).map_err(|_| not_a_key())?);
    key.extend_from_slice(
        &u32::try_from(bytes.len())
            .map_err(|_| not_a_key())?
            .to_be_bytes(),
    );
    key.extend_from_slice(bytes);
    Ok(())
}

fn take(rest: &mut &[u8], part: &KeyAttributeDefinition) -> Result<AttributeValue> {
    let (kind, tail) = rest.split_first().ok_or_else(not_a_key)?;
    let (length, tail) = tail.split_first_chunk().ok_or_else(not_a_key)?;
    let length = usize::try_from(u32::from_be_bytes(*length)).map_err(|_| not_a_key())?;
    let (bytes, tail) = tail.split_at_checked(length).ok_or_else(not_a_key)?;
    *rest = tail;
    if char::from(*kind) != part.kind {
        return Err(not_a_key());
    }
    let text = || {
        std::str::from_utf8(bytes)
            .map(str::to_owned)
            .map_err(|_| not_a_key())
    };
    Ok(match part.kind {
        'S' => AttributeValue::S(text()?),
        'N' => AttributeValue::N(text()?),
        _ => AttributeValue::B(Blob::new(bytes)),
    })
}

fn not_a_key() -> Error {
    Error::corrupt("cannot read the key of an item: it does not match the table's key schema")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn s(text: &str) -> AttributeValue {
        AttributeValue::S(text.into())
    }

    fn item(all: &[(&str, AttributeValue)]) -> ItemAttributes {
        all.iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect()
    }

    #[test]
    fn keys_are_stored_as_teleport_stores_them() {
        for (key, path) in [
            (
                "/authorities/host/example.com",
                "teleport/authorities/host/example.com",
            ),
            (".locks/athena_lock", "teleport.locks/athena_lock"),
            ("/a?>b/ÿ~", "teleport/a?>b/ÿ~"),
        ] {
            let stored = item(&[("HashKey", s("teleport")), ("FullPath", s(path))]);
            assert_eq!(
                DynamoKeyCodec::Teleport.attributes(key.as_bytes()).unwrap(),
                stored
            );
            assert_eq!(
                DynamoKeyCodec::Teleport.key(&stored).unwrap().as_deref(),
                Some(key.as_bytes())
            );
        }
    }

    #[test]
    fn items_of_other_applications_are_ignored() {
        for (hash, path) in [
            ("other", "teleport/a"),
            ("teleport", "/a"),
            ("teleport", "telepor/a"),
            ("teleport", "teleport"),
        ] {
            assert_eq!(
                DynamoKeyCodec::Teleport
                    .key(&item(&[("HashKey", s(hash)), ("FullPath", s(path))]))
                    .unwrap(),
                None
            );
        }
        assert_eq!(
            DynamoKeyCodec::Teleport
                .key(&item(&[("SessionID", s("x"))]))
                .unwrap(),
            None
        );
    }

    #[test]
    fn unstorable_key_is_refused_without_showing_it() {
        let long = [&b"/tokens/static/planted/"[..], &[b'x'; 1010]].concat();
        for key in [&b""[..], b"/tokens/static/planted/\xff", &long] {
            let said = DynamoKeyCodec::Teleport.attributes(key).unwrap_err();
            assert_eq!(said.kind(), driftless_core::error::ErrorKind::Rejected);
            assert!(!said.to_string().contains("planted"), "{said}");
        }
        assert!(DynamoKeyCodec::Teleport.attributes(&[b'/'; 1016]).is_ok());
    }

    #[test]
    fn key_ranges_become_sort_key_bounds() {
        let of = |from: &str, to: &str| between(from.as_bytes(), to.as_bytes()).unwrap();
        assert_eq!(of("", ""), ("teleport".into(), "teleporu".into()));
        assert_eq!(of("/a", "/b"), ("teleport/a".into(), "teleport/b".into()));
        assert_eq!(between(b"\xff", b""), None);
        assert!("teleport\u{10ffff}" < PATH_END);
    }

    fn audit() -> DynamoKeyCodec {
        let part = |name: &str, kind| KeyAttributeDefinition {
            name: name.into(),
            kind,
        };
        DynamoKeyCodec::Raw(part("SessionID", 'S'), Some(part("EventIndex", 'N')))
    }

    #[test]
    fn raw_key_encoding_is_stable() {
        let attributes = item(&[
            ("SessionID", s("7d0f")),
            ("EventIndex", AttributeValue::N("1E1".into())),
            ("x", s("y")),
        ]);
        let key = audit().key(&attributes).unwrap().unwrap();
        assert_eq!(key, b"S\0\0\0\x047d0fN\0\0\0\x0210");
        let back = item(&[
            ("SessionID", s("7d0f")),
            ("EventIndex", AttributeValue::N("10".into())),
        ]);
        assert_eq!(audit().attributes(&key).unwrap(), back);
        assert_eq!(audit().names(), ["SessionID", "EventIndex"]);
        for cut in 0..key.len() {
            assert!(audit().attributes(&key[..cut]).is_err());
        }
        assert!(audit().attributes(&[&key[..], b"x"].concat()).is_err());
        assert!(audit().key(&item(&[("SessionID", s("7d0f"))])).is_err());
    }

    proptest! {
        #[test]
        fn keys_keep_their_order_in_teleports_layout(a in "/\\PC{1,9}", b in "/\\PC{1,9}") {
            let path = |key: &str| match &DynamoKeyCodec::Teleport.attributes(key.as_bytes()).unwrap()[PATH] {
                AttributeValue::S(path) => path.clone(),
                other => panic!("{other:?}"),
            };
            prop_assert_eq!(path(&a).as_bytes().cmp(path(&b).as_bytes()), a.as_bytes().cmp(b.as_bytes()));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            drop(audit().attributes(&bytes));
            drop(DynamoKeyCodec::Teleport.attributes(&bytes));
        }
    }
}
