//! Answers GetItem. Transactions read single items in the same way.

use serde_json::Value as Json;

use super::write::units;
use crate::error::Result;
use crate::expression::{AttributePath, project, projection};
use crate::input::CallParameters;
use crate::table::PrimaryKey;
use crate::value::{AttributeMap, item_size};
use crate::wire;
use crate::world::{SimulatedService, capacity};

/// A parsed read of one item.
pub struct PreparedRead {
    /// The name of the item's table.
    pub table: String,
    /// The item's key.
    pub key: PrimaryKey,
    projection: Option<Vec<AttributePath>>,
}

/// Parses the projection of a request; `None` if the request has none.
pub fn selected(input: &CallParameters<'_>) -> Result<Option<Vec<AttributePath>>> {
    let mut names = input.names()?;
    let paths = input
        .text("ProjectionExpression")?
        .map(|text| projection(text, &mut names))
        .transpose()?;
    names.all_used()?;
    Ok(paths)
}

/// Parses a read of one item.
pub fn prepare(world: &SimulatedService, input: &CallParameters<'_>) -> Result<PreparedRead> {
    let table = world.table(input.required_text("TableName")?)?;
    let projection = selected(input)?;
    let key = table.schema.named(&wire::item(input.required("Key")?)?)?;
    Ok(PreparedRead {
        table: table.name.clone(),
        key,
        projection,
    })
}

impl PreparedRead {
    /// Returns the selected part of the item, and the size of the whole item in bytes.
    pub fn read(&self, world: &SimulatedService) -> (Option<AttributeMap>, usize) {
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
pub fn get_item(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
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
