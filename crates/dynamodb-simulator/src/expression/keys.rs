//! Key conditions: they select one partition, and a range of its sort keys.

use super::condition::{Comparator, ComparisonOperand, ConditionExpression, begins_with};
use super::path::AttributePath;
use crate::error::{Error, Result};
use crate::value::SimulatedValue;

/// A condition on the sort key.
#[derive(Clone, Debug, PartialEq)]
pub enum SortCondition {
    /// The comparison of the sort key with the value holds.
    Compare(Comparator, SimulatedValue),
    /// The sort key is between two values, both included.
    Between(SimulatedValue, SimulatedValue),
    /// The sort key begins with this value.
    BeginsWith(SimulatedValue),
}

impl SortCondition {
    /// Whether a sort key meets the condition.
    pub fn holds(&self, key: &SimulatedValue) -> bool {
        match self {
            Self::Compare(how, value) => how.holds(Some(key), Some(value)),
            Self::Between(low, high) => (low..=high).contains(&key),
            Self::BeginsWith(start) => begins_with(Some(key), Some(start)),
        }
    }
}

/// Selects the items that a Query reads.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyCondition {
    /// The value of the partition key.
    pub hash: SimulatedValue,
    /// The condition on the sort key; `None` selects all items of the partition.
    pub sort: Option<SortCondition>,
}

impl KeyCondition {
    /// Reads the conditions on the partition key `hash` and the sort key `range`, which may be in any order.
    ///
    /// # Errors
    /// If the condition has any other part.
    pub fn of(condition: &ConditionExpression, hash: &str, range: Option<&str>) -> Result<Self> {
        let parts: Vec<&ConditionExpression> = match condition {
            ConditionExpression::And(a, b) => vec![a, b],
            one => vec![one],
        };
        let mut found: (Option<SimulatedValue>, Option<SortCondition>) = (None, None);
        for part in parts {
            let (name, sort) = one(part)?;
            let is_second = if name == hash {
                let SortCondition::Compare(Comparator::Equal, value) = sort else {
                    return Err(Error::invalid("Query key condition not supported"));
                };
                found.0.replace(value).is_some()
            } else if Some(name) == range {
                found.1.replace(sort).is_some()
            } else {
                return Err(missing(if found.0.is_some() {
                    range.unwrap_or(hash)
                } else {
                    hash
                }));
            };
            if is_second {
                return Err(Error::invalid(
                    "Invalid KeyConditionExpression: KeyConditionExpressions must only contain one condition per key",
                ));
            }
        }
        let hash = found.0.ok_or_else(|| missing(hash))?;
        Ok(Self {
            hash,
            sort: found.1,
        })
    }
}

fn missing(name: &str) -> Error {
    Error::invalid(format!("Query condition missed key schema element: {name}"))
}

/// Reads one part of a key condition: the name of a top-level attribute, and how it is compared with values from the
/// request.
fn one(condition: &ConditionExpression) -> Result<(&str, SortCondition)> {
    let unsupported = || Error::invalid("Query key condition not supported");
    match condition {
        ConditionExpression::Compare(
            how,
            ComparisonOperand::Path(path),
            ComparisonOperand::Value(value),
        ) if *how != Comparator::Different => {
            Ok((name(path)?, SortCondition::Compare(*how, value.clone())))
        }
        ConditionExpression::Compare(
            how,
            ComparisonOperand::Value(value),
            ComparisonOperand::Path(path),
        ) => {
            let turned = match how {
                Comparator::Equal => Comparator::Equal,
                Comparator::Less => Comparator::Greater,
                Comparator::AtMost => Comparator::AtLeast,
                Comparator::Greater => Comparator::Less,
                Comparator::AtLeast => Comparator::AtMost,
                Comparator::Different => return Err(unsupported()),
            };
            Ok((name(path)?, SortCondition::Compare(turned, value.clone())))
        }
        ConditionExpression::Between(
            ComparisonOperand::Path(path),
            ComparisonOperand::Value(low),
            ComparisonOperand::Value(high),
        ) => Ok((
            name(path)?,
            SortCondition::Between(low.clone(), high.clone()),
        )),
        ConditionExpression::BeginsWith(
            ComparisonOperand::Path(path),
            ComparisonOperand::Value(start),
        ) => Ok((name(path)?, SortCondition::BeginsWith(start.clone()))),
        _ => Err(Error::invalid(
            "Invalid operator used in KeyConditionExpression: OR, NOT, <> and IN are not allowed there",
        )),
    }
}

fn name(path: &AttributePath) -> Result<&str> {
    if path.steps.is_empty() {
        return Ok(&path.attribute);
    }
    Err(Error::invalid(
        "Invalid KeyConditionExpression: KeyConditionExpressions cannot have conditions on nested attributes",
    ))
}
