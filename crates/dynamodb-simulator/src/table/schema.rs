//! The keys of items: their attributes, their order and their limits.

use crate::error::{Error, Result};
use crate::rng::hash;
use crate::value::{AttributeMap, SimulatedValue};

/// LIMIT: bytes of a partition key, as documented.
const LONGEST_HASH: usize = 2048;
/// LIMIT: bytes of a sort key, as documented.
const LONGEST_RANGE: usize = 1024;

/// The key of an item. Its values are texts, numbers or bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrimaryKey {
    /// The partition key.
    pub hash: SimulatedValue,
    /// The sort key, if the table has one.
    pub range: Option<SimulatedValue>,
}

/// The place of an item in a Scan, which orders partitions by the hash of their key, and then items by sort key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanPosition {
    /// The hash of the partition key.
    pub token: u64,
    /// The item's key.
    pub key: PrimaryKey,
}

impl PrimaryKey {
    /// Returns the place of the item with this key.
    pub fn place(self) -> ScanPosition {
        ScanPosition {
            token: hash(&bytes(&self.hash)),
            key: self,
        }
    }

    /// Returns the hash of the whole key, which selects the shard for the item's records.
    pub fn shard_token(&self) -> u64 {
        let mut whole = bytes(&self.hash);
        whole.push(0);
        whole.extend(self.range.iter().flat_map(bytes));
        hash(&whole)
    }
}

fn bytes(value: &SimulatedValue) -> Vec<u8> {
    match value {
        SimulatedValue::S(text) => text.as_bytes().to_vec(),
        SimulatedValue::N(number) => number.to_string().into_bytes(),
        SimulatedValue::B(bytes) => bytes.clone(),
        _ => unreachable!("a key's values are texts, numbers or bytes"),
    }
}

/// One attribute of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyAttribute {
    pub name: String,
    /// The attribute's type: `S`, `N` or `B`.
    pub kind: String,
}

/// The key attributes of a table or an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySchema {
    /// The partition key.
    pub hash: KeyAttribute,
    /// The sort key, if there is one.
    pub range: Option<KeyAttribute>,
}

impl KeySchema {
    /// Returns the key attributes, partition key first.
    pub fn attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        std::iter::once(&self.hash).chain(&self.range)
    }

    /// Whether `name` is a key attribute.
    pub fn has(&self, name: &str) -> bool {
        self.attributes().any(|attribute| attribute.name == name)
    }

    /// Returns the key of an item that is to be written.
    ///
    /// # Errors
    /// If the item lacks a key attribute, or has a value there that cannot be a key.
    pub fn key_of(&self, item: &AttributeMap) -> Result<PrimaryKey> {
        for attribute in self.attributes() {
            let name = &attribute.name;
            let value = item
                .get(name)
                .ok_or_else(|| Error::parameter(format!("Missing the key {name} in the item")))?;
            if value.kind() != attribute.kind {
                return Err(Error::parameter(format!(
                    "Type mismatch for key {name} expected: {} actual: {}",
                    attribute.kind,
                    value.kind()
                )));
            }
        }
        self.checked(item)
    }

    /// Reads a key from a request. It must have the key attributes and no other.
    pub fn named(&self, key: &AttributeMap) -> Result<PrimaryKey> {
        let fits = |attribute: &KeyAttribute| {
            key.get(&attribute.name)
                .is_some_and(|value| value.kind() == attribute.kind)
        };
        if key.len() != self.attributes().count() || !self.attributes().all(fits) {
            return Err(Error::invalid(
                "The provided key element does not match the schema",
            ));
        }
        self.checked(key)
    }

    fn checked(&self, item: &AttributeMap) -> Result<PrimaryKey> {
        let part = |attribute: &KeyAttribute, limit: usize, what: &str| {
            let value = &item[&attribute.name];
            if value.size() == 0 {
                let kind = if attribute.kind == "S" {
                    "string"
                } else {
                    "binary"
                };
                return Err(Error::invalid(format!(
                    "One or more parameter values are not valid. The AttributeValue for a key attribute cannot contain an \
                     empty {kind} value. Key: {}",
                    attribute.name
                )));
            }
            if value.size() > limit {
                return Err(Error::parameter(format!("{what}{limit} bytes")));
            }
            Ok(value.clone())
        };
        let hash = part(
            &self.hash,
            LONGEST_HASH,
            "Size of hashkey has exceeded the maximum size limit of",
        )?;
        let range = self.range.as_ref().map(|range| {
            part(
                range,
                LONGEST_RANGE,
                "Aggregated size of all range keys has exceeded the size limit of ",
            )
        });
        Ok(PrimaryKey {
            hash,
            range: range.transpose()?,
        })
    }

    /// Returns the key of an item in an index; `None` if the index does not hold the item.
    pub fn index_key(&self, item: &AttributeMap) -> Option<PrimaryKey> {
        let part = |attribute: &KeyAttribute| {
            item.get(&attribute.name)
                .filter(|value| value.kind() == attribute.kind)
                .cloned()
        };
        let hash = part(&self.hash)?;
        match &self.range {
            Some(range) => Some(PrimaryKey {
                hash,
                range: Some(part(range)?),
            }),
            None => Some(PrimaryKey { hash, range: None }),
        }
    }

    /// Converts a key to the attributes of an item.
    pub fn item(&self, key: &PrimaryKey) -> AttributeMap {
        let values = std::iter::once(&key.hash).chain(&key.range);
        self.attributes()
            .zip(values)
            .map(|(attribute, value)| (attribute.name.clone(), value.clone()))
            .collect()
    }
}
