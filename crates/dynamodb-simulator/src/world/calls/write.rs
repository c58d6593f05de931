//! Answers PutItem, UpdateItem and DeleteItem. Transactions write single items in the same way.
//!
//! A write has three steps: parse the request, check it against the present item, apply it. A transaction applies its
//! writes only after all of them were parsed and checked.

use std::sync::Arc;

use serde_json::Value as Json;

use crate::error::{Error, ExceptionKind, Result};
use crate::expression::{
    AttributePath, ConditionExpression, UpdateExpression, condition, project, update,
};
use crate::faults::InjectedFault;
use crate::input::CallParameters;
use crate::table::PrimaryKey;
use crate::value::{AttributeMap, item_size};
use crate::wire;
use crate::world::{SimulatedService, capacity};

/// What a write does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAction {
    /// Writes a whole item.
    Put,
    /// Changes attributes of an item.
    Update,
    /// Deletes an item.
    Delete,
    /// Writes nothing, and only checks the condition.
    Check,
}

/// A parsed write.
pub struct PreparedWrite {
    /// The name of the item's table.
    pub table: String,
    /// The item's key.
    pub key: PrimaryKey,
    action: WriteAction,
    item: AttributeMap,
    condition: Option<ConditionExpression>,
    update: Option<UpdateExpression>,
    gives_item: bool,
}

/// The item before and after a write.
pub struct EvaluatedWrite {
    /// The item before the write, if there was one.
    pub old: Option<Arc<AttributeMap>>,
    /// The item after the write, if there is one.
    pub new: Option<AttributeMap>,
}

/// Parses a write.
///
/// # Errors
/// If it breaks a rule that does not depend on the item.
pub fn prepare(
    world: &SimulatedService,
    action: WriteAction,
    input: &CallParameters<'_>,
) -> Result<PreparedWrite> {
    let table = world.table(input.required_text("TableName")?)?;
    let mut names = input.names()?;
    let condition = match input.text("ConditionExpression")? {
        Some(text) => Some(condition(text, "ConditionExpression", &mut names)?),
        None if action == WriteAction::Check => {
            input.required("ConditionExpression")?;
            None
        }
        None => None,
    };
    let update = match input.text("UpdateExpression")? {
        Some(text) if action == WriteAction::Update => Some(update(text, &mut names)?),
        _ => None,
    };
    names.all_used()?;
    let (key, item) = if action == WriteAction::Put {
        let item = wire::item(input.required("Item")?)?;
        let key = table.schema.key_of(&item)?;
        table.check(&item)?;
        (key, item)
    } else {
        (
            table.schema.named(&wire::item(input.required("Key")?)?)?,
            AttributeMap::new(),
        )
    };
    for path in update.iter().flat_map(UpdateExpression::paths) {
        if table.schema.has(&path.attribute) {
            return Err(Error::parameter(format!(
                "Cannot update attribute {}. This attribute is part of the key",
                path.attribute
            )));
        }
    }
    let gives_item = match input.text("ReturnValuesOnConditionCheckFailure")? {
        None | Some("NONE") => false,
        Some("ALL_OLD") => true,
        Some(_) => {
            return Err(Error::invalid(
                "ReturnValuesOnConditionCheckFailure must be NONE or ALL_OLD",
            ));
        }
    };
    Ok(PreparedWrite {
        table: table.name.clone(),
        key,
        action,
        item,
        condition,
        update,
        gives_item,
    })
}

impl PreparedWrite {
    /// Checks whether the write can be done, and computes the item after it.
    ///
    /// # Errors
    /// If the condition does not hold, or if the update does not fit the item.
    pub fn judge(&self, world: &SimulatedService) -> Result<EvaluatedWrite> {
        let old = world.item(&self.table, &self.key).cloned();
        let nothing = AttributeMap::new();
        let seen = old.as_deref().unwrap_or(&nothing);
        if self
            .condition
            .as_ref()
            .is_some_and(|condition| !condition.holds(seen))
        {
            return Err(Error::condition(
                old.filter(|_| self.gives_item).map(|item| (*item).clone()),
            ));
        }
        let new = match self.action {
            WriteAction::Put => Some(self.item.clone()),
            WriteAction::Delete => None,
            WriteAction::Check => old.as_deref().cloned(),
            WriteAction::Update => {
                let table = world.table(&self.table)?;
                let before = old
                    .as_deref()
                    .cloned()
                    .unwrap_or_else(|| table.schema.item(&self.key));
                let after = self
                    .update
                    .as_ref()
                    .map_or_else(|| Ok(before.clone()), |update| update.applied(&before))?;
                table
                    .check(&after)
                    .map_err(|error| match error.message.as_str() {
                        "Item size has exceeded the maximum allowed size" => Error::invalid(
                            "Item size to update has exceeded the maximum allowed size",
                        ),
                        _ => error,
                    })?;
                Some(after)
            }
        };
        Ok(EvaluatedWrite { old, new })
    }

    /// Returns the write units that the write takes.
    pub fn units(&self, judged: &EvaluatedWrite) -> u64 {
        let sizes = judged
            .old
            .as_deref()
            .into_iter()
            .chain(&judged.new)
            .map(item_size);
        units(sizes.max().unwrap_or(0), 1024)
    }

    /// Does the write.
    pub fn apply(&self, world: &mut SimulatedService, judged: EvaluatedWrite) {
        if self.action != WriteAction::Check {
            world.write(&self.table, &self.key.clone().place(), judged.new, false);
        }
    }
}

/// Returns how many units of `unit` bytes are needed for `bytes` bytes, at least one.
pub fn units(bytes: usize, unit: usize) -> u64 {
    bytes.div_ceil(unit).max(1) as u64
}

/// Answers a PutItem, UpdateItem or DeleteItem request.
pub fn one(
    world: &mut SimulatedService,
    action: WriteAction,
    input: &CallParameters<'_>,
) -> Result<Json> {
    let returns = input.text("ReturnValues")?.unwrap_or("NONE");
    let allowed: &[&str] = match action {
        WriteAction::Update => &["NONE", "ALL_OLD", "UPDATED_OLD", "ALL_NEW", "UPDATED_NEW"],
        _ => &["NONE", "ALL_OLD"],
    };
    if !allowed.contains(&returns) {
        return Err(Error::invalid("Return values set to invalid value"));
    }
    let prepared = prepare(world, action, input)?;
    if world.fault == Some(InjectedFault::TransactionConflict) {
        return Err(Error::new(
            ExceptionKind::TransactionConflict,
            "Transaction is ongoing for the item",
        ));
    }
    // Charge the write before its condition is checked: a refused write costs as much.
    let there = world
        .item(&prepared.table, &prepared.key)
        .map_or(0, |item| item_size(item));
    world.charge(
        &prepared.table,
        units(there.max(item_size(&prepared.item)), 1024),
        true,
    )?;
    let judged = prepared.judge(world)?;
    let old = judged.old.clone();
    let new = judged.new.clone();
    let consumed = prepared.units(&judged);
    prepared.apply(world, judged);

    let paths: Vec<AttributePath> = prepared
        .update
        .iter()
        .flat_map(UpdateExpression::paths)
        .cloned()
        .collect();
    let attributes = match returns {
        "ALL_OLD" => old.as_deref().cloned(),
        "ALL_NEW" => new,
        "UPDATED_OLD" => old.map(|item| updated(&item, &paths)),
        "UPDATED_NEW" => new.map(|item| updated(&item, &paths)),
        _ => None,
    };
    let attributes = attributes.filter(|attributes| !attributes.is_empty());
    Ok(wire::present([
        ("Attributes", attributes.as_ref().map(wire::item_json)),
        (
            "ConsumedCapacity",
            capacity(input, &prepared.table, consumed as f64)?,
        ),
    ]))
}

/// Returns the values that an item has at the `paths` of an update.
fn updated(item: &AttributeMap, paths: &[AttributePath]) -> AttributeMap {
    let there: Vec<AttributePath> = paths
        .iter()
        .filter(|path| path.find(item).is_some())
        .map(AttributePath::to_list)
        .collect();
    project(item, &there)
}
