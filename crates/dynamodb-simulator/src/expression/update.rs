//! Updates: lists of actions that change an item.
//!
//! Every right-hand side sees the item as it was before the update; the order of the clauses does not matter.

use super::path::{AttributePath, PathSegment};
use crate::error::{Error, Result};
use crate::value::{AttributeMap, SimulatedValue};

/// The right-hand side of a `SET`.
#[derive(Clone, Debug, PartialEq)]
pub enum SetOperand {
    /// The value at a path.
    Path(AttributePath),
    /// A value from the request.
    Value(SimulatedValue),
    /// The value at the path, or the value of the term if the path has none.
    IfNotExists(AttributePath, Box<SetOperand>),
    /// The elements of two lists, one list after the other.
    ListAppend(Box<SetOperand>, Box<SetOperand>),
    /// The sum of two numbers.
    Plus(Box<SetOperand>, Box<SetOperand>),
    /// The difference of two numbers.
    Minus(Box<SetOperand>, Box<SetOperand>),
}

/// An update of an item, by its clauses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpdateExpression {
    /// `SET path = term`
    pub sets: Vec<(AttributePath, SetOperand)>,
    /// `REMOVE path`
    pub removes: Vec<AttributePath>,
    /// `ADD path value`
    pub adds: Vec<(AttributePath, SimulatedValue)>,
    /// `DELETE path value`
    pub deletes: Vec<(AttributePath, SimulatedValue)>,
}

fn invalid(text: &str) -> Error {
    Error::invalid(format!("Invalid UpdateExpression: {text}"))
}

fn wrong_operand(operator: &str, value: &SimulatedValue) -> Error {
    invalid(&format!(
        "Incorrect operand type for operator or function; operator: {operator}, operand type: {}",
        value.long_kind()
    ))
}

fn mismatch() -> Error {
    Error::invalid("An operand in the update expression has an incorrect data type")
}

fn no_way() -> Error {
    Error::invalid("The document path provided in the update expression is invalid for update")
}

impl UpdateExpression {
    /// Returns the paths that the update writes.
    pub fn paths(&self) -> impl Iterator<Item = &AttributePath> {
        let sets = self.sets.iter().map(|(path, _)| path);
        let changed = self.adds.iter().chain(&self.deletes).map(|(path, _)| path);
        sets.chain(&self.removes).chain(changed)
    }

    /// Checks the parts of the update that do not depend on the item.
    ///
    /// # Errors
    /// If one path leads through another, or if an operand has a type that its action does not take.
    pub fn check(&self) -> Result<()> {
        let paths: Vec<&AttributePath> = self.paths().collect();
        for (at, a) in paths.iter().enumerate() {
            for b in &paths[..at] {
                let both = format!(
                    "must remove or rewrite one of these paths; path one: {b}, path two: {a}"
                );
                if a.overlaps(b) {
                    return Err(invalid(&format!(
                        "Two document paths overlap with each other; {both}"
                    )));
                }
                if a.conflicts(b) {
                    return Err(invalid(&format!(
                        "Two document paths conflict with each other; {both}"
                    )));
                }
            }
        }
        for (_, value) in &self.adds {
            if !matches!(
                value,
                SimulatedValue::N(_)
                    | SimulatedValue::Ss(_)
                    | SimulatedValue::Ns(_)
                    | SimulatedValue::Bs(_)
            ) {
                return Err(wrong_operand("ADD", value));
            }
        }
        for (_, value) in &self.deletes {
            if !matches!(
                value,
                SimulatedValue::Ss(_) | SimulatedValue::Ns(_) | SimulatedValue::Bs(_)
            ) {
                return Err(wrong_operand("DELETE", value));
            }
        }
        self.sets.iter().try_for_each(|(_, term)| term.check())
    }

    /// Returns the item after the update.
    ///
    /// # Errors
    /// If the update does not fit the item.
    pub fn applied(&self, before: &AttributeMap) -> Result<AttributeMap> {
        let mut after = before.clone();
        let mut writes: Vec<(&AttributePath, Option<SimulatedValue>)> = Vec::new();
        for (path, term) in &self.sets {
            writes.push((path, Some(term.of(before)?)));
        }
        for (path, value) in &self.adds {
            writes.push((path, Some(sum(path.find(before), value)?)));
        }
        for (path, value) in &self.deletes {
            match path.find(before) {
                None => {}
                Some(set) => writes.push((path, rest(set, value)?)),
            }
        }
        // Append elements in the order of their indexes, and remove elements from the back. So each index means the
        // same element as before the update.
        writes.sort_by(|(a, _), (b, _)| a.steps.cmp(&b.steps));
        let (writes, emptied): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|(_, value)| value.is_some());
        for (path, value) in writes {
            write(&mut after, path, value)?;
        }
        let mut removes: Vec<&AttributePath> = self
            .removes
            .iter()
            .chain(emptied.into_iter().map(|(path, _)| path))
            .collect();
        removes.sort_by(|a, b| b.steps.cmp(&a.steps));
        for path in removes {
            write(&mut after, path, None)?;
        }
        Ok(after)
    }
}

impl SetOperand {
    fn check(&self) -> Result<()> {
        let (operator, kind, terms) = match self {
            Self::Path(_) | Self::Value(_) => return Ok(()),
            Self::IfNotExists(_, term) => return term.check(),
            Self::ListAppend(a, b) => ("list_append", "L", [a, b]),
            Self::Plus(a, b) => ("+", "N", [a, b]),
            Self::Minus(a, b) => ("-", "N", [a, b]),
        };
        for term in terms {
            match term.as_ref() {
                Self::Value(value) if value.kind() != kind => {
                    return Err(wrong_operand(operator, value));
                }
                term => term.check()?,
            }
        }
        Ok(())
    }

    fn of(&self, item: &AttributeMap) -> Result<SimulatedValue> {
        match self {
            Self::Path(path) => path.find(item).cloned().ok_or_else(|| {
                Error::invalid("The provided expression refers to an attribute that does not exist in the item")
            }),
            Self::Value(value) => Ok(value.clone()),
            Self::IfNotExists(path, term) => path.find(item).cloned().map_or_else(|| term.of(item), Ok),
            Self::ListAppend(a, b) => match (a.of(item)?, b.of(item)?) {
                (SimulatedValue::L(mut a), SimulatedValue::L(b)) => {
                    a.extend(b);
                    Ok(SimulatedValue::L(a))
                }
                _ => Err(mismatch()),
            },
            Self::Plus(a, b) => sum_of_numbers(&a.of(item)?, &b.of(item)?, false),
            Self::Minus(a, b) => sum_of_numbers(&a.of(item)?, &b.of(item)?, true),
        }
    }
}

fn sum_of_numbers(a: &SimulatedValue, b: &SimulatedValue, minus: bool) -> Result<SimulatedValue> {
    let (SimulatedValue::N(a), SimulatedValue::N(b)) = (a, b) else {
        return Err(mismatch());
    };
    let sum = if minus {
        a.plus(&b.negated())
    } else {
        a.plus(b)
    };
    sum.map(SimulatedValue::N)
        .map_err(|wrong| Error::invalid(wrong.sentence("")))
}

/// Returns the value of an attribute after `ADD`. `there` is its value before, if it has one.
fn sum(there: Option<&SimulatedValue>, value: &SimulatedValue) -> Result<SimulatedValue> {
    match (there, value) {
        (None, value) => Ok(value.clone()),
        (Some(number @ SimulatedValue::N(_)), SimulatedValue::N(_)) => {
            sum_of_numbers(number, value, false)
        }
        (Some(SimulatedValue::Ss(a)), SimulatedValue::Ss(b)) => {
            Ok(SimulatedValue::Ss(a.union(b).cloned().collect()))
        }
        (Some(SimulatedValue::Ns(a)), SimulatedValue::Ns(b)) => {
            Ok(SimulatedValue::Ns(a.union(b).cloned().collect()))
        }
        (Some(SimulatedValue::Bs(a)), SimulatedValue::Bs(b)) => {
            Ok(SimulatedValue::Bs(a.union(b).cloned().collect()))
        }
        _ => Err(mismatch()),
    }
}

/// Returns the set `there` after `DELETE` has removed the members of `value`; `None` if no member is left.
fn rest(there: &SimulatedValue, value: &SimulatedValue) -> Result<Option<SimulatedValue>> {
    let rest = match (there, value) {
        (SimulatedValue::Ss(a), SimulatedValue::Ss(b)) => {
            SimulatedValue::Ss(a.difference(b).cloned().collect())
        }
        (SimulatedValue::Ns(a), SimulatedValue::Ns(b)) => {
            SimulatedValue::Ns(a.difference(b).cloned().collect())
        }
        (SimulatedValue::Bs(a), SimulatedValue::Bs(b)) => {
            SimulatedValue::Bs(a.difference(b).cloned().collect())
        }
        _ => return Err(mismatch()),
    };
    Ok(rest.length().is_some_and(|n| n > 0).then_some(rest))
}

/// Writes the value at a path, or removes it if `value` is `None`.
fn write(
    item: &mut AttributeMap,
    path: &AttributePath,
    value: Option<SimulatedValue>,
) -> Result<()> {
    let Some((last, way)) = path.steps.split_last() else {
        set(item, &path.attribute, value);
        return Ok(());
    };
    let there = item.get_mut(&path.attribute).ok_or_else(no_way)?;
    match (last, along(there, way).ok_or_else(no_way)?) {
        (PathSegment::Field(name), SimulatedValue::M(map)) => set(map, name, value),
        (PathSegment::Index(index), SimulatedValue::L(list)) => match value {
            Some(value) if *index < list.len() => list[*index] = value,
            Some(value) => list.push(value),
            None if *index < list.len() => drop(list.remove(*index)),
            None => {}
        },
        _ => return Err(no_way()),
    }
    Ok(())
}

fn set(map: &mut AttributeMap, name: &str, value: Option<SimulatedValue>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

fn along<'a>(value: &'a mut SimulatedValue, way: &[PathSegment]) -> Option<&'a mut SimulatedValue> {
    way.iter()
        .try_fold(value, |value, step| match (step, value) {
            (PathSegment::Field(name), SimulatedValue::M(map)) => map.get_mut(name),
            (PathSegment::Index(index), SimulatedValue::L(list)) => list.get_mut(*index),
            _ => None,
        })
}
