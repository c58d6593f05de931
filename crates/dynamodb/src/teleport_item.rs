//! Converts between Teleport's items and row bodies. The attributes are `Value`, `Expires`, `Revision` and `Timestamp`.
//!
//! `Expires` is in whole seconds. If it is missing, null or 0, the item never expires. The AWS library that Teleport
//! uses writes an empty value as null. A blank revision has no attribute. driftless copies any other attribute, such as
//! the legacy `ID`, but does not interpret it. Pure.

use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, UnixMicros};

use crate::canonical_number;
use crate::row_body::{
    DynamoAttributeRef, ItemAttributes, {self},
};

/// The attribute that holds the value.
pub const VALUE: &str = "Value";
/// The attribute that holds the expiry time. It is also the table's TTL attribute in DynamoDB.
pub(crate) const EXPIRES: &str = "Expires";
const REVISION: &str = "Revision";
const TIMESTAMP: &str = "Timestamp";
/// The nil UUID, which Teleport shows for a blank revision.
const NIL: &[u8] = b"00000000-0000-0000-0000-000000000000";
const SECOND: i128 = 1_000_000_000;

/// The parts of an item that Teleport reads, borrowed from the item's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct TeleportItemRef<'a> {
    /// The item's value.
    pub value: &'a [u8],
    /// The item's expiry time, in seconds since the Unix epoch; `None` if it never expires.
    pub expires: Option<i64>,
    /// The item's revision; empty if it is blank.
    pub revision: &'a str,
}

impl<'a> TeleportItemRef<'a> {
    /// Finds the parts of an item in the body `bytes`.
    pub fn of(bytes: &'a [u8]) -> Result<Self> {
        let mut view = Self::default();
        let mut readable = true;
        row_body::each(bytes, |name, value| match (name, value) {
            (VALUE, DynamoAttributeRef::B(value)) => view.value = value,
            (VALUE, DynamoAttributeRef::S(value)) => view.value = value.as_bytes(),
            (REVISION, DynamoAttributeRef::S(revision)) => view.revision = revision,
            (EXPIRES, DynamoAttributeRef::N(text)) => {
                view.expires = canonical_number::seconds(text).filter(|at| *at != 0)
            }
            (VALUE, DynamoAttributeRef::Null) | (EXPIRES | REVISION, _) => {}
            (VALUE, _) => readable = false,
            _ => {}
        })?;
        let broken = || {
            Error::corrupt("cannot read a Teleport item: its `Value` is not bytes, text or null")
        };
        readable.then_some(view).ok_or_else(broken)
    }

    /// Whether the item has expired at `now`.
    pub fn expired(&self, now: UnixMicros) -> bool {
        self.expires
            .is_some_and(|at| i128::from(at) * 1_000_000 <= i128::from(now))
    }
}

/// LIMIT: DynamoDB's TTL ignores an expiry time that is more than this many seconds in the past, and keeps the item.
/// <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/ttl-expired-items.html>
const REMOVED_FOR: i64 = 5 * 365 * 24 * 3600;

/// Whether DynamoDB's TTL treats the item in the body `bytes` as expired at `now`. `attribute` is the TTL attribute.
pub(crate) fn expired_on(attribute: &str, bytes: &[u8], now: UnixMicros) -> Result<bool> {
    let now = now.div_euclid(1_000_000);
    let is_past = |at: i64| at <= now && at > now.saturating_sub(REMOVED_FOR);
    Ok(expiry_on(attribute, bytes)?.is_some_and(is_past))
}

/// Reads the TTL attribute `attribute` from the body `bytes`. Returns the expiry time in seconds since the Unix epoch.
pub(crate) fn expiry_on(attribute: &str, bytes: &[u8]) -> Result<Option<i64>> {
    let mut expiry = None;
    row_body::each(bytes, |name, value| {
        if let (true, DynamoAttributeRef::N(text)) = (name == attribute, value) {
            expiry = canonical_number::seconds(text);
        }
    })?;
    Ok(expiry)
}

/// Decodes the item in the body `bytes`.
pub fn to_item(bytes: &[u8]) -> Result<BackendItem> {
    let view = TeleportItemRef::of(bytes)?;
    Ok(BackendItem {
        value: view.value.to_vec(),
        expires: view.expires.map(|at| i128::from(at) * SECOND),
        revision: view.revision.as_bytes().to_vec(),
    })
}

/// Encodes an item of another backend, and appends the body to `out`. `at` is the time at which the item was written.
/// The expiry is rounded up to a second.
pub fn from_item(item: &BackendItem, at: UnixMicros, out: &mut Vec<u8>) -> Result<()> {
    let mut all = ItemAttributes::with_capacity(4);
    let mut put = |name: &str, value| drop(all.insert(name.to_owned(), value));
    let number = |seconds: i64| AttributeValue::N(seconds.to_string());
    put(VALUE, AttributeValue::B(Blob::new(item.value.as_slice())));
    put(TIMESTAMP, number(at.div_euclid(1_000_000)));
    if let Some(nanos) = item.expires {
        let seconds = i64::try_from((nanos + SECOND - 1).div_euclid(SECOND)).unwrap_or(i64::MAX);
        // Teleport would read 0 as "never expires".
        put(EXPIRES, number(seconds.max(1)));
    }
    if can_store(&item.revision) && !item.revision.is_empty() && item.revision != NIL {
        put(
            REVISION,
            AttributeValue::S(String::from_utf8_lossy(&item.revision).into_owned()),
        );
    }
    row_body::encode(&all, &[], out)
}

/// Whether the table can store `revision` unchanged, which requires valid UTF-8.
pub(crate) fn can_store(revision: &[u8]) -> bool {
    std::str::from_utf8(revision).is_ok()
}

/// Appends the body `bytes` to `out`, with `value` instead of the item's value.
pub(crate) fn with_value(bytes: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let mut all = row_body::decode(bytes)?;
    all.insert(VALUE.to_owned(), AttributeValue::B(Blob::new(value)));
    row_body::encode(&all, &[], out)
}

#[cfg(test)]
mod tests {
    use super::*;

    const E: i64 = 1_775_045_430;

    fn encoded(all: &[(&str, AttributeValue)]) -> Vec<u8> {
        let all = all
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect();
        let mut out = Vec::new();
        row_body::encode(&all, &[], &mut out).unwrap();
        out
    }

    fn n(text: impl ToString) -> AttributeValue {
        AttributeValue::N(text.to_string())
    }

    #[test]
    fn teleport_item_is_decoded() {
        let revision = "6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42";
        let bytes = encoded(&[
            (
                "Value",
                AttributeValue::B(Blob::new(*b"{\"kind\":\"node\"}")),
            ),
            ("Timestamp", n(1_775_044_800)),
            ("Expires", n(E)),
            ("Revision", AttributeValue::S(revision.into())),
        ]);
        let item = to_item(&bytes).unwrap();
        assert_eq!(item.value, b"{\"kind\":\"node\"}");
        assert_eq!(item.expires, Some(i128::from(E) * SECOND));
        assert_eq!(item.revision, revision.as_bytes());
        let view = TeleportItemRef::of(&bytes).unwrap();
        assert!(view.expired(E * 1_000_000) && !view.expired(E * 1_000_000 - 1));
    }

    #[test]
    fn missing_attributes_are_blank() {
        let old = encoded(&[
            ("Value", AttributeValue::B(Blob::new("v"))),
            ("ID", n("1775044800000000000")),
        ]);
        assert_eq!(
            TeleportItemRef::of(&old).unwrap(),
            TeleportItemRef {
                value: b"v",
                expires: None,
                revision: ""
            }
        );
        for never in [n(0), AttributeValue::Null(true)] {
            let bytes = encoded(&[("Value", AttributeValue::Null(true)), ("Expires", never)]);
            assert_eq!(
                TeleportItemRef::of(&bytes).unwrap(),
                TeleportItemRef::default()
            );
        }
        assert!(TeleportItemRef::of(&encoded(&[("Value", AttributeValue::L(vec![]))])).is_err());
    }

    #[test]
    fn converted_item_has_the_attributes_that_teleport_reads() {
        let item = BackendItem {
            value: b"v".to_vec(),
            expires: Some(i128::from(E) * SECOND + 1),
            revision: b"17".to_vec(),
        };
        let mut out = Vec::new();
        from_item(&item, 1_775_044_800_999_999, &mut out).unwrap();
        let all = row_body::decode(&out).unwrap();
        assert_eq!(all["Expires"], n(E + 1), "an expiry must be rounded up");
        assert_eq!(all["Timestamp"], n(1_775_044_800));
        assert_eq!(all["Revision"], AttributeValue::S("17".into()));
        assert_eq!(all["Value"], AttributeValue::B(Blob::new("v")));
        for revision in [&b""[..], NIL, b"\xff"] {
            let item = BackendItem {
                value: vec![],
                expires: None,
                revision: revision.to_vec(),
            };
            let mut out = Vec::new();
            from_item(&item, 0, &mut out).unwrap();
            let mut names: Vec<_> = row_body::decode(&out).unwrap().into_keys().collect();
            names.sort();
            assert_eq!(
                names,
                ["Timestamp", "Value"],
                "a blank revision and a missing expiry must not be stored"
            );
        }
        for (nanos, seconds) in [(0, 1), (-5, 1), (i128::MAX / 2, i64::MAX)] {
            let mut out = Vec::new();
            from_item(
                &BackendItem {
                    expires: Some(nanos),
                    ..BackendItem::default()
                },
                0,
                &mut out,
            )
            .unwrap();
            assert_eq!(TeleportItemRef::of(&out).unwrap().expires, Some(seconds));
        }
    }

    #[test]
    fn raw_item_expires_by_its_tables_ttl_attribute() {
        let body = encoded(&[
            ("ttl", n(E)),
            ("text", AttributeValue::S("1".into())),
            ("old", n(1)),
        ]);
        let expired =
            |attribute: &str, now: i64| expired_on(attribute, &body, now * 1_000_000).unwrap();
        assert!(expired("ttl", E) && !expired("ttl", E - 1));
        assert!(
            !expired("text", E) && !expired("none", E),
            "only a number must count as an expiry"
        );
        assert!(
            !expired("old", E),
            "an item that expired years ago must stay, as in DynamoDB"
        );
    }

    #[test]
    fn new_value_keeps_all_other_attributes() {
        let of = |value: &str| {
            encoded(&[
                ("Value", AttributeValue::B(Blob::new(value))),
                ("ID", n(7)),
                ("Expires", n(E)),
            ])
        };
        let mut out = Vec::new();
        with_value(&of("old"), b"new", &mut out).unwrap();
        assert_eq!(out, of("new"));
    }
}
