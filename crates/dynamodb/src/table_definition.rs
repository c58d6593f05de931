//! Describes a table so that another one can be created like it: its key, indexes, billing, expiry, stream, encryption
//! and deletion protection.
//!
//! The description is stored as JSON in the source's `SourceTable`. Optional fields are written only if set. Pure.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::SourceTable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::options::DynamoBillingSetting;
use crate::teleport_item::EXPIRES;

/// The name of the partition key in Teleport's tables.
pub(crate) const HASH: &str = "HashKey";
/// The name of the sort key in Teleport's tables.
pub(crate) const PATH: &str = "FullPath";

/// An attribute of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyAttributeDefinition {
    /// The attribute's name.
    pub name: String,
    /// The attribute's type: `S`, `N` or `B`.
    pub kind: char,
}

/// An index of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecondaryIndexDefinition {
    /// The index's name.
    pub name: String,
    /// The attributes of the index's key, as (name, whether it is the partition key).
    pub key: Vec<(String, bool)>,
    /// Which attributes the index holds: `ALL`, `KEYS_ONLY` or `INCLUDE`.
    pub projection: String,
    /// The attributes that an `INCLUDE` index holds besides keys.
    pub include: Vec<String>,
    /// Provisioned read and write units; `None` for on-demand billing.
    pub units: Option<(i64, i64)>,
    /// The maximum throughput of an on-demand index.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub most: MaxThroughput,
}

/// LIMIT: AWS's default quota of write units for a table.
const MOST_UNITS: i64 = 40_000;

/// The maximum read and write units a second of an on-demand table. `None` means no limit.
pub(crate) type MaxThroughput = (Option<i64>, Option<i64>);

fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The description of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DynamoTableDefinition {
    /// The partition key.
    pub hash: KeyAttributeDefinition,
    /// The sort key, if the table has one.
    pub range: Option<KeyAttributeDefinition>,
    /// The attributes that are part of an index's key, but not of the table's key.
    pub others: Vec<KeyAttributeDefinition>,
    /// The global indexes.
    pub global: Vec<SecondaryIndexDefinition>,
    /// The local indexes.
    pub local: Vec<SecondaryIndexDefinition>,
    /// Provisioned read and write units; `None` for on-demand billing.
    pub units: Option<(i64, i64)>,
    /// The attribute that holds the expiry time of items; `None` if they do not expire.
    pub expiry: Option<String>,
    /// What the records of the table's stream hold: `NEW_IMAGE`, `NEW_AND_OLD_IMAGES`, … `None` if there is no stream.
    pub stream: Option<String>,
    /// Whether the table's class is Standard-Infrequent Access.
    pub infrequent: bool,
    /// The maximum throughput of an on-demand table.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub most: MaxThroughput,
    /// Whether deletion protection is on.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub protected: bool,
    /// Whether the table is encrypted with a KMS key, instead of DynamoDB's default key.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub kms: bool,
}

impl DynamoTableDefinition {
    /// Returns the shape of Teleport's own table, with these provisioned `units`.
    pub(crate) fn teleport(units: Option<(i64, i64)>) -> Self {
        let text = |name: &str| KeyAttributeDefinition {
            name: name.to_owned(),
            kind: 'S',
        };
        Self {
            hash: text(HASH),
            range: Some(text(PATH)),
            others: Vec::new(),
            global: Vec::new(),
            local: Vec::new(),
            units,
            expiry: Some(EXPIRES.to_owned()),
            stream: Some("NEW_IMAGE".to_owned()),
            infrequent: false,
            most: MaxThroughput::default(),
            protected: false,
            kms: false,
        }
    }

    /// Returns how many write units a second the table and its indexes accept; `None` if there is no limit. An index
    /// with far fewer units than the table slows down the table's writes.
    pub(crate) fn write_capacity(&self) -> Option<i64> {
        let table = self.units.map(|(_, write)| write).or(self.most.1);
        // LIMIT: assume that an index accepts 60 times its write units. It may hold only few of the items, and DynamoDB
        // keeps five minutes of burst capacity.
        let a_minute = |write: i64| write.saturating_mul(60);
        let indexes = self.global.iter().map(|index| {
            index
                .units
                .map(|(_, write)| write)
                .or(index.most.1)
                .map(a_minute)
        });
        std::iter::once(table).chain(indexes).flatten().min()
    }

    /// Encodes the shape for storage.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self)
            .map_err(|_| Error::bug("cannot encode the description of a table as JSON"))
    }

    /// Decodes what [`DynamoTableDefinition::encode`] wrote.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let read: Option<Self> = serde_json::from_slice(bytes).ok();
        let known = |part: &KeyAttributeDefinition| matches!(part.kind, 'S' | 'N' | 'B');
        read.filter(|shape| known(&shape.hash) && shape.range.as_ref().is_none_or(known))
            .ok_or_else(|| {
                Error::corrupt("cannot read the description of a table: it is not a DynamoDB table")
            })
    }

    /// Returns this shape with the billing in `capacity`. By default, the table gets twice the source's write units,
    /// because driftless writes in transactions, which cost twice as much as plain writes. The units of indexes are not
    /// doubled, because a transaction costs nothing extra in an index.
    pub(crate) fn with_billing(mut self, capacity: &DynamoBillingSetting) -> Self {
        let ours = |write: i64| write.saturating_mul(2).min(MOST_UNITS.max(write));
        self.units = capacity.units(self.units.map(|(read, write)| (read, ours(write))));
        for index in &mut self.global {
            index.units = capacity.units(index.units);
        }
        if self.units.is_some() {
            self.unlimited();
        }
        self
    }

    /// Removes the limits on the units of the table and its indexes.
    fn unlimited(&mut self) {
        self.most = MaxThroughput::default();
        self.global
            .iter_mut()
            .for_each(|index| index.most = MaxThroughput::default());
    }

    /// Whether the shapes are equal, ignoring the amount of capacity, deletion protection and encryption.
    pub(crate) fn equals_ignoring_capacity(&self, other: &Self) -> bool {
        let lasting = |shape: &Self| {
            let mut shape = shape.clone().with_billing(&DynamoBillingSetting {
                provisioned: Some(false),
                read: None,
                write: None,
            });
            shape.unlimited();
            Self {
                protected: false,
                kms: false,
                ..shape
            }
        };
        self.units.is_some() == other.units.is_some() && lasting(self) == lasting(other)
    }

    /// Whether the tables `self` and `other` have the same key.
    pub(crate) fn has_key_of(&self, other: &Self) -> bool {
        (&self.hash, &self.range) == (&other.hash, &other.range)
    }

    /// Returns the table's key as text for messages.
    pub(crate) fn key(&self) -> String {
        let part = |part: &KeyAttributeDefinition| format!("{} ({})", part.name, part.kind);
        let range = self
            .range
            .as_ref()
            .map(|range| format!(", {}", part(range)));
        format!("{}{}", part(&self.hash), range.unwrap_or_default())
    }
}

/// The attribute that holds the expiry time of a table's items; `None` if they do not expire.
type TtlAttribute = Option<Arc<str>>;

/// Caches the expiry attributes of tables, so that a description is not decoded for each row. Finds a table by the
/// address of its `Arc`.
#[derive(Debug, Default)]
pub(crate) struct TtlAttributeCache(Mutex<Vec<(Arc<SourceTable>, TtlAttribute)>>);

impl TtlAttributeCache {
    /// LIMIT: how many table descriptions are cached. A table whose description changes takes a new entry.
    const KEPT: usize = 16;

    /// Returns the expiry attribute of `table`; `None` if its items do not expire.
    ///
    /// # Errors
    /// As [`DynamoTableDefinition::decode`].
    pub(crate) fn get(&self, table: &Arc<SourceTable>) -> Result<TtlAttribute> {
        let mut known = self.0.lock();
        if let Some((_, found)) = known
            .iter()
            .rev()
            .find(|(held, _)| Arc::ptr_eq(held, table))
        {
            return Ok(found.clone());
        }
        let expiry = DynamoTableDefinition::decode(&table.shape)?
            .expiry
            .map(Arc::from);
        if known.len() == Self::KEPT {
            known.remove(0);
        }
        known.push((Arc::clone(table), expiry.clone()));
        Ok(expiry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(units: Option<(i64, i64)>) -> SecondaryIndexDefinition {
        let key = vec![];
        let include = vec![];
        SecondaryIndexDefinition {
            name: "i".into(),
            key,
            projection: "ALL".into(),
            include,
            units,
            most: MaxThroughput::default(),
        }
    }

    #[test]
    fn slowest_index_limits_the_write_rate() {
        let with = |units, all: &[SecondaryIndexDefinition]| DynamoTableDefinition {
            global: all.to_vec(),
            ..DynamoTableDefinition::teleport(units)
        };
        assert_eq!(
            with(
                Some((10, 500)),
                &[index(Some((1, 700))), index(Some((900, 5)))]
            )
            .write_capacity(),
            Some(300)
        );
        assert_eq!(with(Some((10, 500)), &[]).write_capacity(), Some(500));
        assert_eq!(
            with(None, &[index(None)]).write_capacity(),
            None,
            "an on-demand table must have no units"
        );
        let most = |write| (None, Some(write));
        let limited = DynamoTableDefinition {
            most: most(80),
            ..with(
                None,
                &[SecondaryIndexDefinition {
                    most: most(1),
                    ..index(None)
                }],
            )
        };
        assert_eq!(limited.write_capacity(), Some(60));
        let paid = limited.with_billing(&DynamoBillingSetting {
            provisioned: Some(true),
            read: None,
            write: Some(7),
        });
        assert_eq!(
            (paid.write_capacity(), paid.most, paid.global[0].most),
            (Some(7), MaxThroughput::default(), MaxThroughput::default())
        );
    }

    #[test]
    fn configured_capacity_overrides_that_of_the_source() {
        let paid = |source: Option<(i64, i64)>, provisioned, read, write| {
            let shape = DynamoTableDefinition {
                global: vec![index(source.map(|_| (7, 8)))],
                ..DynamoTableDefinition::teleport(source)
            };
            let shape = shape.with_billing(&DynamoBillingSetting {
                provisioned,
                read,
                write,
            });
            (shape.units, shape.global[0].units)
        };
        let each = None;
        let units = Some((20, 30));
        assert_eq!(
            paid(units, None, None, None),
            (Some((20, 60)), Some((7, 8))),
            "write units must be doubled for transactions"
        );
        assert_eq!(paid(units, Some(false), Some(1), None), (None, None));
        assert_eq!(
            paid(units, None, None, Some(5)),
            (Some((20, 5)), Some((7, 5)))
        );
        assert_eq!(
            paid(each, Some(true), Some(5), None),
            (Some((5, 10)), Some((5, 10)))
        );
        assert_eq!(
            paid(each, None, Some(5), None),
            (None, None),
            "an on-demand table must have no units"
        );
    }

    #[test]
    fn write_units_are_doubled_up_to_the_table_limit() {
        let paid = |write| {
            DynamoTableDefinition::teleport(Some((1, write)))
                .with_billing(&DynamoBillingSetting::default())
                .units
        };
        for (write, wanted) in [(1, 2), (20_000, 40_000), (30_000, 40_000), (50_000, 50_000)] {
            assert_eq!(paid(write), Some((1, wanted)));
        }
    }

    #[test]
    fn tables_that_differ_only_in_units_count_as_equal() {
        let table = DynamoTableDefinition::teleport(Some((10, 5)));
        assert!(table.equals_ignoring_capacity(&DynamoTableDefinition::teleport(Some((700, 5)))));
        assert!(
            !table.equals_ignoring_capacity(&DynamoTableDefinition::teleport(None)),
            "a provisioned table must differ from an on-demand one"
        );
        assert!(table.equals_ignoring_capacity(&DynamoTableDefinition {
            protected: true,
            kms: true,
            ..table.clone()
        }));
        assert!(!table.equals_ignoring_capacity(&DynamoTableDefinition {
            expiry: None,
            ..table.clone()
        }));
    }

    #[test]
    fn shape_encoding_is_stable() {
        let shape = DynamoTableDefinition::teleport(Some((10, 5)));
        let text = String::from_utf8(shape.encode().unwrap()).unwrap();
        assert_eq!(
            text,
            r#"{"hash":{"name":"HashKey","kind":"S"},"range":{"name":"FullPath","kind":"S"},"others":[],"global":[],"local":[],"units":[10,5],"expiry":"Expires","stream":"NEW_IMAGE","infrequent":false}"#
        );
        assert_eq!(
            DynamoTableDefinition::decode(text.as_bytes()).unwrap(),
            shape
        );
        assert_eq!(shape.key(), "HashKey (S), FullPath (S)");
        let more = DynamoTableDefinition {
            most: (None, Some(40)),
            protected: true,
            kms: true,
            ..DynamoTableDefinition::teleport(None)
        };
        let text = String::from_utf8(more.encode().unwrap()).unwrap();
        assert!(
            text.ends_with(r#""infrequent":false,"most":[null,40],"protected":true,"kms":true}"#),
            "{text}"
        );
        assert_eq!(
            DynamoTableDefinition::decode(text.as_bytes()).unwrap(),
            more
        );
        for broken in ["", "{}", &text.replace(r#""kind":"S""#, r#""kind":"X""#)] {
            assert!(DynamoTableDefinition::decode(broken.as_bytes()).is_err());
        }
    }
}
