//! Answers GetItem. Transactions read single items in the same way.

use serde_json::Value as Json;

use super::write::units;
use crate::error::Result;
use crate::expression::{Path, project, projection};
use crate::input::Input;
use crate::table::Key;
use crate::value::{Item, item_size};
use crate::wire;
use crate::world::{World, capacity};

/// A parsed read of one item.
pub struct Prepared {
    /// The name of the item's table.
    pub table: String,
    /// The item's key.
    pub key: Key,
    projection: Option<Vec<Path>>,
}

/// Parses the projection of a request; `None` if the request has none.
pub fn selected(input: &Input<'_>) -> Result<Option<Vec<Path>>> {
    let mut names = input.names()?;
    let paths = input
        .text("ProjectionExpression")?
        .map(|text| projection(text, &mut names))
        .transpose()?;
    names.all_used()?;
    Ok(paths)
}

/// Parses a read of one item.
pub fn prepare(world: &World, input: &Input<'_>) -> Result<Prepared> {
    let table = world.table(input.required_text("TableName")?)?;
    let projection = selected(input)?;
    let key = table.schema.named(&wire::item(input.required("Key")?)?)?;
    Ok(Prepared {
        table: table.name.clone(),
        key,
        projection,
    })
}

impl Prepared {
    /// Returns the selected part of the item, and the size of the whole item in bytes.
    pub fn read(&self, world: &World) -> (Option<Item>, usize) {
        let Some(item) = world.item(&self.table, &self.key) else {
            return (None, 0);
        };
        let seen = self
            .projection
            .as_ref()
            .map_or_else(|| (**item).clone(), |paths| project(item, paths));
        (Some(seen), item_size(item))
    }
}

/// Returns the read units for `bytes` bytes. An eventually consistent read takes half as many.
pub fn read_units(bytes: usize, consistent: bool) -> f64 {
    let whole = units(bytes, 4096) as f64;
    if consistent { whole } else { whole / 2.0 }
}

/// Answers a GetItem request.
pub fn get_item(world: &mut World, input: &Input<'_>) -> Result<Json> {
    let prepared = prepare(world, input)?;
    let (item, size) = prepared.read(world);
    world.charge(&prepared.table, units(size, 4096), false)?;
    let consumed = read_units(size, input.flag("ConsistentRead")?);
    Ok(wire::present([
        ("Item", item.as_ref().map(wire::item_json)),
        (
            "ConsumedCapacity",
            capacity(input, &prepared.table, consumed)?,
        ),
    ]))
}
