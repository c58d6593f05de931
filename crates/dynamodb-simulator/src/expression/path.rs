//! Paths into an item: find the value at a path, and the part of an item that several paths select.

use std::collections::BTreeMap;
use std::fmt;

use crate::value::{AttributeMap, SimulatedValue};

/// One step of a path into a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathSegment {
    /// To a member of a map.
    Field(String),
    /// To an element of a list.
    Index(usize),
}

/// A path from an item to one of its values; its first step is an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttributePath {
    /// The attribute at which the path begins.
    pub attribute: String,
    /// The steps after the attribute.
    pub steps: Vec<PathSegment>,
}

impl AttributePath {
    /// Returns the value at the path, if there is one.
    pub fn find<'a>(&self, item: &'a AttributeMap) -> Option<&'a SimulatedValue> {
        let mut value = item.get(&self.attribute)?;
        for step in &self.steps {
            value = match (step, value) {
                (PathSegment::Field(name), SimulatedValue::M(map)) => map.get(name)?,
                (PathSegment::Index(index), SimulatedValue::L(list)) => list.get(*index)?,
                _ => return None,
            };
        }
        Some(value)
    }

    /// Returns the path up to the first list. The answer to an update contains whole lists, never single elements.
    pub fn to_list(&self) -> Self {
        let steps = self
            .steps
            .iter()
            .take_while(|step| matches!(step, PathSegment::Field(_)));
        Self {
            attribute: self.attribute.clone(),
            steps: steps.cloned().collect(),
        }
    }

    /// Whether the paths are equal, or one leads into the value of the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        let common = self.steps.len().min(other.steps.len());
        self.attribute == other.attribute && self.steps[..common] == other.steps[..common]
    }

    /// Whether the paths treat one value differently: one as a list, the other as a map.
    pub fn conflicts(&self, other: &Self) -> bool {
        let apart = self.steps.iter().zip(&other.steps).find(|(a, b)| a != b);
        self.attribute == other.attribute
            && apart.is_some_and(|pair| {
                matches!(
                    pair,
                    (PathSegment::Field(_), PathSegment::Index(_))
                        | (PathSegment::Index(_), PathSegment::Field(_))
                )
            })
    }
}

impl fmt::Display for AttributePath {
    /// Writes the path as the service's errors do: `[a, b, [1]]`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}", self.attribute)?;
        for step in &self.steps {
            match step {
                PathSegment::Field(name) => write!(f, ", {name}")?,
                PathSegment::Index(index) => write!(f, ", [{index}]")?,
            }
        }
        f.write_str("]")
    }
}

/// The parts of a value that several paths select. Without any steps, the whole value is selected.
#[derive(Default)]
struct PathProjection<'a> {
    below: BTreeMap<&'a PathSegment, PathProjection<'a>>,
}

impl<'a> PathProjection<'a> {
    fn add(&mut self, steps: &'a [PathSegment]) {
        if let Some((first, rest)) = steps.split_first() {
            self.below.entry(first).or_default().add(rest);
        }
    }

    fn of(&self, value: &SimulatedValue) -> Option<SimulatedValue> {
        if self.below.is_empty() {
            return Some(value.clone());
        }
        match value {
            SimulatedValue::M(map) => {
                let chosen = self.below.iter().filter_map(|(step, below)| match step {
                    PathSegment::Field(name) => Some((name.clone(), below.of(map.get(name)?)?)),
                    PathSegment::Index(_) => None,
                });
                let chosen: AttributeMap = chosen.collect();
                (!chosen.is_empty()).then_some(SimulatedValue::M(chosen))
            }
            SimulatedValue::L(list) => {
                let chosen = self.below.iter().filter_map(|(step, below)| match step {
                    PathSegment::Index(index) => below.of(list.get(*index)?),
                    PathSegment::Field(_) => None,
                });
                let chosen: Vec<SimulatedValue> = chosen.collect();
                (!chosen.is_empty()).then_some(SimulatedValue::L(chosen))
            }
            _ => None,
        }
    }
}

/// Returns the part of an item that the paths select. A list keeps only its selected elements, without gaps between
/// them.
pub fn project(item: &AttributeMap, paths: &[AttributePath]) -> AttributeMap {
    let mut wanted: BTreeMap<&str, PathProjection<'_>> = BTreeMap::new();
    for path in paths {
        wanted.entry(&path.attribute).or_default().add(&path.steps);
    }
    wanted
        .into_iter()
        .filter_map(|(name, selection)| Some((name.to_owned(), selection.of(item.get(name)?)?)))
        .collect()
}
