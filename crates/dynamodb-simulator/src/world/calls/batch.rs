//! Answers BatchWriteItem and BatchGetItem. A part of a batch may come back unprocessed.

use std::collections::BTreeSet;

use serde_json::{Map, Value as Json, json};

use super::read::selected;
use super::transact::sized;
use super::write::units;
use crate::error::{Error, Result};
use crate::expression::project;
use crate::faults::InjectedFault;
use crate::input::CallParameters;
use crate::table::PrimaryKey;
use crate::value::{AttributeMap, item_size};
use crate::wire;
use crate::world::SimulatedService;

/// LIMIT: writes in a batch, as documented.
const WRITES: usize = 25;
/// LIMIT: keys in a batch, as documented.
const KEYS: usize = 100;
/// LIMIT: bytes that a batch writes or returns, as documented.
const BYTES: usize = 16 << 20;

struct BatchWrite<'a> {
    table: String,
    named: &'a str,
    request: &'a Json,
    key: PrimaryKey,
    item: Option<AttributeMap>,
}

fn duplicates() -> Error {
    Error::invalid("Provided list of item keys contains duplicates")
}

fn writes<'a>(world: &SimulatedService, input: &CallParameters<'a>) -> Result<Vec<BatchWrite<'a>>> {
    input.required("RequestItems")?;
    let mut writes = Vec::new();
    for (named, list) in input.map("RequestItems")?.into_iter().flatten() {
        let table = world.table(named)?;
        for request in list.as_array().into_iter().flatten() {
            let one = CallParameters::new(request)?;
            let (key, item) = match (one.part("PutRequest")?, one.part("DeleteRequest")?) {
                (Some(put), None) => {
                    let item = wire::item(put.required("Item")?)?;
                    table.check(&item)?;
                    (table.schema.key_of(&item)?, Some(item))
                }
                (None, Some(delete)) => (
                    table.schema.named(&wire::item(delete.required("Key")?)?)?,
                    None,
                ),
                _ => {
                    return Err(Error::invalid(
                        "Supplied AttributeValue has more than one datatypes set, must contain exactly one of the supported \
                         datatypes",
                    ));
                }
            };
            writes.push(BatchWrite {
                table: table.name.clone(),
                named,
                request,
                key,
                item,
            });
        }
    }
    sized("requestItems", writes.len(), WRITES)?;
    let places: BTreeSet<_> = writes
        .iter()
        .map(|write| (&write.table, &write.key))
        .collect();
    if places.len() < writes.len() {
        return Err(duplicates());
    }
    Ok(writes)
}

/// Answers a BatchWriteItem request.
pub fn write(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let writes = writes(world, input)?;
    let bytes: usize = writes
        .iter()
        .filter_map(|write| write.item.as_ref())
        .map(item_size)
        .sum();
    if bytes > BYTES {
        return Err(Error::invalid("The batch is larger than 16 MB"));
    }
    let some_left = world.fault == Some(InjectedFault::Unprocessed);
    let mut left: Map<String, Json> = Map::new();
    let mut refused = None;
    let count = writes.len();
    for (at, write) in writes.into_iter().enumerate() {
        // A call with the fault `Unprocessed` leaves at least one write undone.
        let skip = some_left && (world.rng.below(2) == 0 || at + 1 == count && left.is_empty());
        let there = world
            .item(&write.table, &write.key)
            .map_or(0, |item| item_size(item));
        let cost = units(there.max(write.item.as_ref().map_or(0, item_size)), 1024);
        let admitted = if skip {
            Ok(false)
        } else {
            world.charge(&write.table, cost, true).map(|()| true)
        };
        match admitted {
            Ok(true) => world.write(&write.table, &write.key.place(), write.item, false),
            other => {
                refused = refused.or(other.err());
                let list = left.entry(write.named).or_insert_with(|| json!([]));
                list.as_array_mut()
                    .expect("it was made as a list")
                    .push(write.request.clone());
            }
        }
    }
    // The call itself fails only if none of its writes could be done.
    let undone: usize = left.values().filter_map(Json::as_array).map(Vec::len).sum();
    match refused {
        Some(error) if undone == count => Err(error),
        _ => Ok(json!({ "UnprocessedItems": left })),
    }
}

/// Answers a BatchGetItem request.
pub fn get(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    input.required("RequestItems")?;
    let mut responses: Map<String, Json> = Map::new();
    let mut left: Map<String, Json> = Map::new();
    let mut count = 0;
    let mut bytes = 0;
    let some_left = world.fault == Some(InjectedFault::Unprocessed);
    for (named, part) in input.map("RequestItems")?.into_iter().flatten() {
        let one = CallParameters::new(part)?;
        let paths = selected(&one)?;
        let table = world.table(named)?.name.clone();
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        let mut later = Vec::new();
        for json in one.list("Keys")? {
            count += 1;
            let key = world.table(&table)?.schema.named(&wire::item(json)?)?;
            if !seen.insert(key.clone()) {
                return Err(duplicates());
            }
            let item = world.item(&table, &key).cloned();
            let size = item.as_deref().map_or(0, item_size);
            let skip = some_left && world.rng.below(2) == 0;
            if skip
                || bytes + size > BYTES
                || world.charge(&table, units(size, 4096), false).is_err()
            {
                later.push(json.clone());
                continue;
            }
            bytes += size;
            let shown = item.map(|item| {
                paths
                    .as_ref()
                    .map_or_else(|| (*item).clone(), |paths| project(&item, paths))
            });
            found.extend(shown.map(|item| wire::item_json(&item)));
        }
        responses.insert(named.clone(), found.into());
        if !later.is_empty() {
            let mut rest = part.clone();
            rest["Keys"] = later.into();
            left.insert(named.clone(), rest);
        }
    }
    sized("requestItems", count, KEYS)?;
    Ok(json!({ "Responses": responses, "UnprocessedKeys": left }))
}
