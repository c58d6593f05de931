//! A table: its definition, its items, their expiry.

mod create;
mod describe;
mod schema;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

pub use create::{created, view_type};
pub use describe::{describe, key_schema, seconds, utc};
pub use schema::{KeySchema, PrimaryKey, ScanPosition};
use serde_json::Value as Json;

use crate::error::{Error, Result};
use crate::rng::{hash, mix};
use crate::value::{AttributeMap, SimulatedValue, item_size};

/// LIMIT: bytes of an item, as documented.
pub const LARGEST_ITEM: usize = 400 * 1024;
/// How many milliseconds after its expiry an item can still be deleted: five years, as documented.
const TOO_OLD: u64 = 5 * 365 * 24 * 3600 * 1000;

/// A secondary index.
#[derive(Clone, Debug, PartialEq)]
pub struct SecondaryIndex {
    pub name: String,
    /// The index's key.
    pub schema: KeySchema,
    /// Whether the index is local: it shares the table's partition key, and its reads can be consistent.
    pub local: bool,
    /// Which attributes the index holds, as requested.
    pub projection: Json,
    /// The index's throughput, as requested.
    pub throughput: Option<Json>,
}

impl SecondaryIndex {
    /// Returns the attributes that the index holds; `None` if it holds all of them.
    pub fn attributes(&self, table: &KeySchema) -> Option<BTreeSet<String>> {
        if self.projection["ProjectionType"] == "ALL" {
            return None;
        }
        let keys = self
            .schema
            .attributes()
            .chain(table.attributes())
            .map(|attribute| attribute.name.clone());
        let more = self.projection["NonKeyAttributes"]
            .as_array()
            .into_iter()
            .flatten();
        Some(
            keys.chain(more.filter_map(Json::as_str).map(str::to_owned))
                .collect(),
        )
    }
}

/// A table.
#[derive(Clone, Debug)]
pub struct SimulatedTable {
    pub name: String,
    pub arn: String,
    pub id: String,
    /// When the table was created, in milliseconds.
    pub created: u64,
    /// The table's key.
    pub schema: KeySchema,
    /// The key attributes of the table and its indexes, as requested.
    pub definitions: Json,
    /// The table's indexes.
    pub indexes: Vec<SecondaryIndex>,
    /// The provisioned throughput, as requested; `None` for an on-demand table.
    pub throughput: Option<Json>,
    /// The maximum throughput of an on-demand table, as requested. The simulator does not enforce it.
    pub most: Option<Json>,
    /// Whether DeleteTable is refused for this table.
    pub protected: bool,
    /// When the creation or update of the table ends, in milliseconds, and the table's status until then.
    pub busy: (u64, &'static str),
    /// The ARN of the table's stream; `None` while the stream is switched off.
    pub stream: Option<String>,
    /// The ARN of the stream that was switched on last.
    pub latest_stream: Option<String>,
    /// The attribute that holds an item's expiry; `None` if items do not expire.
    pub ttl: Option<String>,
    /// When point-in-time recovery was switched on, in milliseconds.
    pub recovery: Option<u64>,
    /// The sum of the sizes of all items, in bytes.
    pub bytes: usize,
    items: BTreeMap<ScanPosition, Arc<AttributeMap>>,
    expiring: BTreeSet<(u64, ScanPosition)>,
    /// The longest time from an item's expiry to its deletion, in seconds, and the seed that decides the exact time.
    pub ttl_delay: (u64, u64),
}

impl SimulatedTable {
    pub fn get(&self, place: &ScanPosition) -> Option<&Arc<AttributeMap>> {
        self.items.get(place)
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns all items, in the order of a Scan.
    pub fn items(&self) -> impl Iterator<Item = (&ScanPosition, &Arc<AttributeMap>)> {
        self.items.iter()
    }

    /// Returns the items between two places.
    pub fn between(
        &self,
        from: Bound<&ScanPosition>,
        to: Bound<&ScanPosition>,
    ) -> impl DoubleEndedIterator<Item = (&ScanPosition, &Arc<AttributeMap>)> {
        // `BTreeMap::range` would panic if `from` is after `to`.
        let turned = match (from, to) {
            (Bound::Included(a), Bound::Included(b)) => a > b,
            (Bound::Included(a) | Bound::Excluded(a), Bound::Excluded(b) | Bound::Included(b)) => {
                a >= b
            }
            _ => false,
        };
        (!turned)
            .then(|| self.items.range((from, to)))
            .into_iter()
            .flatten()
    }

    /// Writes an item at a place, or deletes the item there. Returns the old item.
    pub fn store(
        &mut self,
        place: &ScanPosition,
        item: Option<Arc<AttributeMap>>,
    ) -> Option<Arc<AttributeMap>> {
        if let Some(item) = &item {
            self.bytes += item_size(item);
            if let Some(due) = self.due(place, item) {
                self.expiring.insert((due, place.clone()));
            }
        }
        let old = match item {
            Some(item) => self.items.insert(place.clone(), item),
            None => self.items.remove(place),
        };
        if let Some(old) = &old {
            self.bytes -= item_size(old);
            let now = self.items.get(place).and_then(|item| self.due(place, item));
            if let Some(due) = self.due(place, old)
                && now != Some(due)
            {
                self.expiring.remove(&(due, place.clone()));
            }
        }
        old
    }

    /// Makes items expire by `attribute`, or never if it is `None`.
    pub fn expire_by(&mut self, attribute: Option<String>) {
        self.ttl = attribute;
        self.expiring = self
            .items
            .iter()
            .filter_map(|(place, item)| Some((self.due(place, item)?, place.clone())))
            .collect();
    }

    /// Returns when an item will be deleted because it has expired; `None` if that never happens.
    fn due(&self, place: &ScanPosition, item: &AttributeMap) -> Option<u64> {
        let Some(SimulatedValue::N(seconds)) = item.get(self.ttl.as_ref()?) else {
            return None;
        };
        let expires = u64::try_from(seconds.whole()?).ok()?.checked_mul(1000)?;
        let (delay, seed) = self.ttl_delay;
        let random = mix(seed ^ place.key.shard_token() ^ hash(self.name.as_bytes()));
        // Expiries are whole seconds. An item is never deleted before the second of its expiry is over.
        Some(expires + 1000 + random % (delay * 1000 + 1))
    }

    /// Returns the place of the next item that will be deleted because it has expired, and the time.
    pub fn next_expiry(&self) -> Option<(u64, &ScanPosition)> {
        self.expiring.first().map(|(due, place)| (*due, place))
    }

    /// Takes the next expired item off the list. Returns its place if the item must be deleted. An item that expired
    /// more than five years ago stays in the table.
    pub fn expire_first(&mut self, now: u64) -> Option<ScanPosition> {
        let (due, place) = self.expiring.pop_first()?;
        (due + TOO_OLD > now).then_some(place)
    }

    /// Fails for an item that the table or one of its indexes cannot hold.
    ///
    /// # Errors
    /// If the item is too large, or has a value that the key of an index cannot hold.
    pub fn check(&self, item: &AttributeMap) -> Result<()> {
        if item_size(item) > LARGEST_ITEM {
            return Err(Error::invalid(
                "Item size has exceeded the maximum allowed size",
            ));
        }
        for index in &self.indexes {
            for attribute in index.schema.attributes() {
                let Some(value) = item.get(&attribute.name) else {
                    continue;
                };
                if value.kind() != attribute.kind {
                    return Err(Error::parameter(format!(
                        "Type mismatch for Index Key {} Expected: {} Actual: {} IndexName: {}",
                        attribute.name,
                        attribute.kind,
                        value.kind(),
                        index.name
                    )));
                }
                if value.size() == 0 {
                    return Err(Error::invalid(format!(
                        "One or more parameter values are not valid. A value specified for a secondary index key is not \
                         supported. The AttributeValue for a key attribute cannot contain an empty string value. \
                         IndexName: {}, IndexKey: {}",
                        index.name, attribute.name
                    )));
                }
            }
        }
        Ok(())
    }

    /// Returns the index with this `name`.
    pub fn index(&self, name: &str) -> Result<&SecondaryIndex> {
        let found = self.indexes.iter().find(|index| index.name == name);
        found.ok_or_else(|| {
            Error::invalid(format!(
                "The table does not have the specified index: {name}"
            ))
        })
    }
}

/// Returns a schema whose key is one text attribute, for tests.
#[cfg(test)]
pub fn tests_schema(name: &str) -> KeySchema {
    KeySchema {
        hash: schema::KeyAttribute {
            name: name.into(),
            kind: "S".into(),
        },
        range: None,
    }
}
