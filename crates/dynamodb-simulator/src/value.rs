//! Attribute values and items, and their sizes.
//!
//! Sets are kept sorted, so that two sets with the same members are equal.

use std::collections::{BTreeMap, BTreeSet};

use crate::number::DecimalNumber;

/// An item: its attributes by name.
pub type AttributeMap = BTreeMap<String, SimulatedValue>;

/// The value of an attribute, of one of ten types. Values are ordered as DynamoDB orders sort keys: texts by their
/// UTF-8 bytes, and bytes as unsigned numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SimulatedValue {
    /// Text.
    S(String),
    /// A number.
    N(DecimalNumber),
    /// Bytes.
    B(Vec<u8>),
    /// A boolean.
    Bool(bool),
    /// Null.
    Null,
    /// A set of texts.
    Ss(BTreeSet<String>),
    /// A set of numbers.
    Ns(BTreeSet<DecimalNumber>),
    /// A set of bytes.
    Bs(BTreeSet<Vec<u8>>),
    /// A list.
    L(Vec<SimulatedValue>),
    /// A map.
    M(AttributeMap),
}

impl SimulatedValue {
    /// Returns the name that the value's type has in requests.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::S(_) => "S",
            Self::N(_) => "N",
            Self::B(_) => "B",
            Self::Bool(_) => "BOOL",
            Self::Null => "NULL",
            Self::Ss(_) => "SS",
            Self::Ns(_) => "NS",
            Self::Bs(_) => "BS",
            Self::L(_) => "L",
            Self::M(_) => "M",
        }
    }

    /// Returns the name that the value's type has in errors about an operand.
    pub fn long_kind(&self) -> &'static str {
        match self {
            Self::S(_) => "STRING",
            Self::N(_) => "NUMBER",
            Self::B(_) => "BINARY",
            Self::Bool(_) => "BOOLEAN",
            Self::L(_) => "LIST",
            Self::M(_) => "MAP",
            Self::Null | Self::Ss(_) | Self::Ns(_) | Self::Bs(_) => self.kind(),
        }
    }

    /// Whether the value can be compared with `<`, `<=`, `>` and `>=`.
    pub fn is_scalar(&self) -> bool {
        matches!(self, Self::S(_) | Self::N(_) | Self::B(_))
    }

    /// Returns the value's size in bytes, by DynamoDB's rules.
    pub fn size(&self) -> usize {
        match self {
            Self::S(text) => text.len(),
            Self::N(number) => number.size(),
            Self::B(bytes) => bytes.len(),
            Self::Bool(_) | Self::Null => 1,
            Self::Ss(set) => set.iter().map(String::len).sum(),
            Self::Ns(set) => set.iter().map(DecimalNumber::size).sum(),
            Self::Bs(set) => set.iter().map(Vec::len).sum(),
            Self::L(list) => 3 + list.iter().map(|value| 1 + value.size()).sum::<usize>(),
            Self::M(map) => {
                3 + map
                    .iter()
                    .map(|(name, value)| 1 + name.len() + value.size())
                    .sum::<usize>()
            }
        }
    }

    /// Returns what `size(path)` gives for this value in an expression; `None` for a type without a size.
    pub fn length(&self) -> Option<usize> {
        match self {
            // Counts characters, not UTF-16 units: the documentation speaks of characters.
            Self::S(text) => Some(text.chars().count()),
            Self::B(bytes) => Some(bytes.len()),
            Self::Ss(set) => Some(set.len()),
            Self::Ns(set) => Some(set.len()),
            Self::Bs(set) => Some(set.len()),
            Self::L(list) => Some(list.len()),
            Self::M(map) => Some(map.len()),
            Self::N(_) | Self::Bool(_) | Self::Null => None,
        }
    }
}

/// Returns the size of an item in bytes: the lengths of its names and values.
pub fn item_size(item: &AttributeMap) -> usize {
    item.iter()
        .map(|(name, value)| name.len() + value.size())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_documented_sums() {
        let number = |text| SimulatedValue::N(DecimalNumber::parse(text).unwrap());
        assert_eq!(SimulatedValue::S("ä".into()).size(), 2);
        assert_eq!(number("1234").size(), 3);
        assert_eq!(SimulatedValue::L(vec![]).size(), 3);
        assert_eq!(
            SimulatedValue::L(vec![SimulatedValue::Null, SimulatedValue::Bool(true)]).size(),
            3 + 2 + 2
        );
        assert_eq!(
            SimulatedValue::M(AttributeMap::from([(
                "ab".into(),
                SimulatedValue::S("c".into())
            )]))
            .size(),
            3 + 1 + 2 + 1
        );
        assert_eq!(
            item_size(&AttributeMap::from([(
                "id".into(),
                SimulatedValue::B(vec![0; 10])
            )])),
            12
        );
    }
}
