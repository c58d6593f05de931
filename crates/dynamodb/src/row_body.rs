//! Encodes the attributes of an item as the body of a row, and decodes them. The body leaves out the key attributes and
//! the `aws:rep:*` attributes of global tables. Equal items give equal bytes.
//!
//! ```text
//! u8 version = 1
//! u32 LE count, then that many attributes, in the order of their names' bytes: text name, value
//! text, bytes: u32 LE length, then that many bytes
//! value: a tag byte, then
//!   'S' text      'N' text (the canonical text of a number)      'B' bytes
//!   't' true, 'f' false, '0' null: no more bytes
//!   'M' u32 LE count, then that many of: text name, value; in the order of the names' bytes
//!   'L' u32 LE count, then that many values
//!   's' 'n' 'b' a set of texts, numbers, bytes: u32 LE count, then that many, in the order of their bytes
//! ```
//!
//! DynamoDB returns attributes and members of sets in any order, and may write the same number in several ways. A body
//! has one order, and one text for each number. So rows can be compared without decoding. Types, empty values and all
//! 38 digits of a number are kept. Pure.

use std::collections::HashMap;

use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::error::{Error, Result};

use crate::canonical_number::canonical;

const VERSION: u8 = 1;
/// LIMIT: nested levels of maps and lists. DynamoDB allows 32.
pub(crate) const DEPTH: u32 = 40;

/// The attributes of an item, by name.
pub(crate) type ItemAttributes = HashMap<String, AttributeValue>;

/// The attributes that DynamoDB itself writes into each item of a global table of version 2017. They are not copied,
/// because they describe only the source's own replication.
const OF_REPLICATION: [&str; 3] = [
    "aws:rep:deleting",
    "aws:rep:updateregion",
    "aws:rep:updatetime",
];

/// Encodes `attributes` and appends them to `out`. Leaves out the attributes in `leave` and in `OF_REPLICATION`.
pub(crate) fn encode(attributes: &ItemAttributes, leave: &[&str], out: &mut Vec<u8>) -> Result<()> {
    out.push(VERSION);
    let is_left = |name: &str| leave.contains(&name) || OF_REPLICATION.contains(&name);
    let kept = attributes.iter().filter(|(name, _)| !is_left(name));
    put_map(kept.collect(), 0, out)
}

/// Decodes what [`encode`] wrote.
pub(crate) fn decode(bytes: &[u8]) -> Result<ItemAttributes> {
    let mut read = AttributeDecoder::begin(bytes)?;
    let attributes = read.map(0)?;
    if read.0.is_empty() {
        Ok(attributes)
    } else {
        Err(broken())
    }
}

/// An attribute's value, as [`each`] passes it to its callback. Only texts, numbers, bytes and null are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DynamoAttributeRef<'a> {
    /// Text.
    S(&'a str),
    /// A number, as its canonical text.
    N(&'a str),
    /// Bytes.
    B(&'a [u8]),
    /// Null.
    Null,
    /// A value of any other type.
    Other,
}

/// Calls `take` with the name and the value of each attribute in a body, in the order of names.
pub(crate) fn each<'a>(
    bytes: &'a [u8],
    mut take: impl FnMut(&'a str, DynamoAttributeRef<'a>),
) -> Result<()> {
    let mut read = AttributeDecoder::begin(bytes)?;
    for _ in 0..read.number()? {
        take(read.text()?, read.simple(0)?);
    }
    if read.0.is_empty() {
        Ok(())
    } else {
        Err(broken())
    }
}

fn put_map(
    mut members: Vec<(&String, &AttributeValue)>,
    depth: u32,
    out: &mut Vec<u8>,
) -> Result<()> {
    members.sort_unstable_by_key(|(name, _)| name.as_bytes());
    put_number(members.len(), out)?;
    for (name, value) in members {
        put_bytes(name.as_bytes(), out)?;
        put_value(value, depth, out)?;
    }
    Ok(())
}

fn put_value(value: &AttributeValue, depth: u32, out: &mut Vec<u8>) -> Result<()> {
    if depth > DEPTH {
        return Err(Error::corrupt(
            "cannot read an item: its maps and lists are nested deeper than DynamoDB allows",
        ));
    }
    match value {
        AttributeValue::S(text) => put_tagged(b'S', text.as_bytes(), out)?,
        AttributeValue::N(text) => put_tagged(b'N', number(text)?.as_bytes(), out)?,
        AttributeValue::B(bytes) => put_tagged(b'B', bytes.as_ref(), out)?,
        AttributeValue::Bool(true) => out.push(b't'),
        AttributeValue::Bool(false) => out.push(b'f'),
        AttributeValue::Null(_) => out.push(b'0'),
        AttributeValue::M(members) => {
            out.push(b'M');
            put_map(members.iter().collect(), depth + 1, out)?;
        }
        AttributeValue::L(values) => {
            out.push(b'L');
            put_number(values.len(), out)?;
            values
                .iter()
                .try_for_each(|value| put_value(value, depth + 1, out))?;
        }
        AttributeValue::Ss(texts) => put_set(
            b's',
            texts.iter().map(|text| text.as_bytes().to_vec()).collect(),
            out,
        )?,
        AttributeValue::Bs(all) => put_set(
            b'b',
            all.iter().map(|bytes| bytes.as_ref().to_vec()).collect(),
            out,
        )?,
        AttributeValue::Ns(texts) => {
            let numbers = texts
                .iter()
                .map(|text| number(text).map(String::into_bytes));
            put_set(b'n', numbers.collect::<Result<_>>()?, out)?;
        }
        _ => {
            return Err(Error::corrupt(
                "cannot read an item: an attribute has a type that driftless does not know",
            ));
        }
    }
    Ok(())
}

fn put_set(tag: u8, mut members: Vec<Vec<u8>>, out: &mut Vec<u8>) -> Result<()> {
    members.sort_unstable();
    out.push(tag);
    put_number(members.len(), out)?;
    members.iter().try_for_each(|member| put_bytes(member, out))
}

fn put_tagged(tag: u8, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    out.push(tag);
    put_bytes(bytes, out)
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    put_number(bytes.len(), out)?;
    out.extend_from_slice(bytes);
    Ok(())
}

fn put_number(number: usize, out: &mut Vec<u8>) -> Result<()> {
    let number = u32::try_from(number)
        .map_err(|_| Error::corrupt("cannot read an item: it is larger than 4 GiB"))?;
    out.extend_from_slice(&number.to_le_bytes());
    Ok(())
}

fn number(text: &str) -> Result<String> {
    // The error does not show the text, because an item's values may be secret.
    canonical(text)
        .ok_or_else(|| Error::corrupt("cannot read an item: one of its numbers is not valid"))
}

/// Decodes a body. Holds the bytes that are not decoded yet.
struct AttributeDecoder<'a>(&'a [u8]);

impl<'a> AttributeDecoder<'a> {
    fn begin(bytes: &'a [u8]) -> Result<Self> {
        match bytes.split_first() {
            Some((&VERSION, rest)) => Ok(Self(rest)),
            Some((version, _)) => Err(Error::corrupt(format!(
                "cannot read a stored DynamoDB item: this version of driftless does not know its format {version}"
            ))),
            None => Err(broken()),
        }
    }

    fn number(&mut self) -> Result<usize> {
        let (number, rest) = self.0.split_first_chunk().ok_or_else(broken)?;
        self.0 = rest;
        usize::try_from(u32::from_le_bytes(*number)).map_err(|_| broken())
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.number()?;
        self.0.split_off(..length).ok_or_else(broken)
    }

    fn text(&mut self) -> Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_| broken())
    }

    fn owned(&mut self) -> Result<String> {
        self.text().map(str::to_owned)
    }

    fn tag(&mut self) -> Result<u8> {
        self.0.split_off_first().copied().ok_or_else(broken)
    }

    fn map(&mut self, depth: u32) -> Result<ItemAttributes> {
        let count = self.number()?;
        let mut members = HashMap::with_capacity(count.min(self.0.len() / 5));
        for _ in 0..count {
            let name = self.owned()?;
            members.insert(name, self.value(depth)?);
        }
        Ok(members)
    }

    fn many<T>(&mut self, mut one: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.number()?).map(|_| one(self)).collect()
    }

    fn value(&mut self, depth: u32) -> Result<AttributeValue> {
        if depth > DEPTH {
            return Err(broken());
        }
        Ok(match self.tag()? {
            b'S' => AttributeValue::S(self.owned()?),
            b'N' => AttributeValue::N(self.owned()?),
            b'B' => AttributeValue::B(Blob::new(self.bytes()?)),
            b't' => AttributeValue::Bool(true),
            b'f' => AttributeValue::Bool(false),
            b'0' => AttributeValue::Null(true),
            b'M' => AttributeValue::M(self.map(depth + 1)?),
            b'L' => AttributeValue::L(self.many(|read| read.value(depth + 1))?),
            b's' => AttributeValue::Ss(self.many(Self::owned)?),
            b'n' => AttributeValue::Ns(self.many(Self::owned)?),
            b'b' => AttributeValue::Bs(self.many(|read| read.bytes().map(Blob::new))?),
            _ => return Err(broken()),
        })
    }

    fn simple(&mut self, depth: u32) -> Result<DynamoAttributeRef<'a>> {
        if depth > DEPTH {
            return Err(broken());
        }
        Ok(match self.tag()? {
            b'S' => DynamoAttributeRef::S(self.text()?),
            b'N' => DynamoAttributeRef::N(self.text()?),
            b'B' => DynamoAttributeRef::B(self.bytes()?),
            b'0' => DynamoAttributeRef::Null,
            b't' | b'f' => DynamoAttributeRef::Other,
            tag @ (b'M' | b'L') => {
                for _ in 0..self.number()? {
                    if tag == b'M' {
                        self.text()?;
                    }
                    self.simple(depth + 1)?;
                }
                DynamoAttributeRef::Other
            }
            b's' | b'n' | b'b' => {
                for _ in 0..self.number()? {
                    self.bytes()?;
                }
                DynamoAttributeRef::Other
            }
            _ => return Err(broken()),
        })
    }
}

/// Returns how many bytes DynamoDB counts for an attribute and its name.
/// <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/CapacityUnitCalculations.html>
pub(crate) fn size(name: &str, value: &AttributeValue) -> usize {
    name.len() + size_of(value)
}

fn size_of(value: &AttributeValue) -> usize {
    // DynamoDB counts one byte for every two significant digits, and one more. This result must not be too high, or we
    // would refuse items that DynamoDB accepts.
    let number = |text: &String| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        let significant = mantissa.trim_matches(['-', '+', '.', '0']);
        significant
            .bytes()
            .filter(u8::is_ascii_digit)
            .count()
            .div_ceil(2)
            + 1
    };
    match value {
        AttributeValue::S(text) => text.len(),
        AttributeValue::N(text) => number(text),
        AttributeValue::B(bytes) => bytes.as_ref().len(),
        AttributeValue::M(members) => {
            3 + members
                .iter()
                .map(|(name, value)| 1 + size(name, value))
                .sum::<usize>()
        }
        AttributeValue::L(values) => {
            3 + values.iter().map(|value| 1 + size_of(value)).sum::<usize>()
        }
        AttributeValue::Ss(texts) => texts.iter().map(String::len).sum(),
        AttributeValue::Ns(texts) => texts.iter().map(number).sum(),
        AttributeValue::Bs(all) => all.iter().map(|bytes| bytes.as_ref().len()).sum(),
        _ => 1,
    }
}

fn broken() -> Error {
    Error::corrupt("cannot read a stored DynamoDB item: it is truncated or damaged")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(attributes: &ItemAttributes) -> Vec<u8> {
        let mut out = Vec::new();
        encode(attributes, &[], &mut out).unwrap();
        out
    }

    fn item(all: &[(&str, AttributeValue)]) -> ItemAttributes {
        all.iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect()
    }

    fn n(text: &str) -> AttributeValue {
        AttributeValue::N(text.into())
    }

    #[test]
    fn encoding_is_stable() {
        let all = item(&[
            ("b", AttributeValue::B(Blob::new([0, 255]))),
            ("a", n("1E2")),
            (
                "c",
                AttributeValue::M(item(&[
                    ("y", AttributeValue::Bool(true)),
                    ("x", AttributeValue::Null(true)),
                ])),
            ),
            (
                "d",
                AttributeValue::L(vec![
                    AttributeValue::S(String::new()),
                    AttributeValue::Bool(false),
                ]),
            ),
            ("e", AttributeValue::Ns(vec!["2".into(), "10".into()])),
            ("left out", n("1")),
        ]);
        let mut out = Vec::new();
        encode(&all, &["left out"], &mut out).unwrap();
        let wanted = b"\x01\x05\0\0\0\
            \x01\0\0\0aN\x03\0\0\x00100\
            \x01\0\0\0bB\x02\0\0\0\0\xff\
            \x01\0\0\0cM\x02\0\0\0\x01\0\0\0x0\x01\0\0\0yt\
            \x01\0\0\0dL\x02\0\0\0S\0\0\0\0f\
            \x01\0\0\0en\x02\0\0\0\x02\0\0\x0010\x01\0\0\x002";
        assert_eq!(out, wanted);
        assert!(decode(&[9]).unwrap_err().to_string().contains("format 9"));
        for cut in 0..out.len() {
            assert!(
                decode(&out[..cut]).is_err() && each(&out[..cut], |_, _| ()).is_err(),
                "{cut}"
            );
        }
        assert!(decode(&[&out[..], b"x"].concat()).is_err());
    }

    #[test]
    fn equal_items_have_equal_bytes_in_any_order() {
        let one = item(&[
            ("s", AttributeValue::Ss(vec!["a".into(), "b".into()])),
            ("n", n("1.0")),
        ]);
        let other = item(&[
            ("n", n("10E-1")),
            ("s", AttributeValue::Ss(vec!["b".into(), "a".into()])),
        ]);
        assert_eq!(encoded(&one), encoded(&other));
        let list = |a: &str, b: &str| item(&[("l", AttributeValue::L(vec![n(a), n(b)]))]);
        assert_ne!(
            encoded(&list("1", "2")),
            encoded(&list("2", "1")),
            "the bytes must keep the order of a list"
        );
    }

    #[test]
    fn simple_attributes_are_read_among_nested_ones() {
        let all = item(&[
            (
                "a",
                AttributeValue::M(item(&[("x", AttributeValue::L(vec![n("1")]))])),
            ),
            ("b", AttributeValue::Bs(vec![Blob::new("x")])),
            ("c", AttributeValue::S("text".into())),
            ("d", AttributeValue::Null(true)),
        ]);
        let bytes = encoded(&all);
        let mut found = Vec::new();
        each(&bytes, |name, value| found.push((name, value))).unwrap();
        let wanted = [
            ("a", DynamoAttributeRef::Other),
            ("b", DynamoAttributeRef::Other),
            ("c", DynamoAttributeRef::S("text")),
            ("d", DynamoAttributeRef::Null),
        ];
        assert_eq!(found, wanted);
    }

    #[test]
    fn too_deep_nesting_is_refused() {
        let deep = |levels| {
            (0..levels).fold(AttributeValue::Null(true), |inner, _| {
                AttributeValue::L(vec![inner])
            })
        };
        let bytes = encoded(&item(&[("x", deep(32))]));
        assert!(decode(&bytes).is_ok());
        assert!(encode(&item(&[("x", deep(100))]), &[], &mut Vec::new()).is_err());
        let mut hostile = b"\x01\x01\0\0\0\x01\0\0\0x".to_vec();
        for _ in 0..100_000 {
            hostile.extend_from_slice(b"L\x01\0\0\0");
        }
        assert!(decode(&hostile).is_err() && each(&hostile, |_, _| ()).is_err());
    }

    #[test]
    fn encoding_error_shows_no_value() {
        let said = encode(&item(&[("x", n("planted"))]), &[], &mut Vec::new())
            .unwrap_err()
            .to_string();
        assert!(!said.contains("planted"), "{said}");
    }

    fn value() -> impl Strategy<Value = AttributeValue> {
        let text = "\\PC{0,6}";
        let number = (any::<i64>(), -90i32..90)
            .prop_map(|(n, power)| canonical(&format!("{n}E{power}")).unwrap());
        let leaf = prop_oneof![
            text.prop_map(AttributeValue::S),
            number.prop_map(AttributeValue::N),
            proptest::collection::vec(any::<u8>(), 0..9)
                .prop_map(|bytes| AttributeValue::B(Blob::new(bytes))),
            any::<bool>().prop_map(AttributeValue::Bool),
            Just(AttributeValue::Null(true)),
            proptest::collection::btree_set(text, 1..4)
                .prop_map(|set| AttributeValue::Ss(set.into_iter().collect())),
            proptest::collection::btree_set(proptest::collection::vec(any::<u8>(), 0..5), 1..4)
                .prop_map(|set| AttributeValue::Bs(set.into_iter().map(Blob::new).collect())),
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(AttributeValue::L),
                proptest::collection::hash_map("\\PC{0,6}", inner, 0..4)
                    .prop_map(AttributeValue::M),
            ]
        })
    }

    proptest! {
        #[test]
        fn items_survive_a_round_trip(all in proptest::collection::hash_map("\\PC{0,6}", value(), 0..6)) {
            prop_assert_eq!(decode(&encoded(&all)).unwrap(), all);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..60), whole in any::<bool>()) {
            if whole && let Some(first) = bytes.first_mut() {
                *first = VERSION;
            }
            drop(decode(&bytes));
            drop(each(&bytes, |_, _| ()));
        }
    }
}
