//! Encodes and decodes the body of a SQLite item: all columns of a row of `kv` except the key, each with its SQLite
//! type. So a copy from SQLite to SQLite writes exactly what it read (NULL stays NULL, and a time keeps its format).
//!
//! ```text
//! u8 version = 1, then the cells modified, expires, value, revision, each:
//!   0                      NULL
//!   1  i64 LE              INTEGER
//!   2  f64 LE              REAL
//!   3  u32 LE length bytes TEXT
//!   4  u32 LE length bytes BLOB
//! ```
//!
//! For other backends, a body is converted to a [`BackendItem`]: a NULL value becomes an empty one, and `modified` is
//! dropped. In the other direction, `modified` becomes the commit time at the source, or 0 if that is unknown: Teleport
//! stores the column, but does not use it. Pure.

use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, UnixMicros};
use rusqlite::types::ValueRef;

use crate::time_format;

const VERSION: u8 = 1;

/// A row of `kv` without its key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SqliteRowBody<'a> {
    /// When the row was written, in nanoseconds since the Unix epoch.
    pub modified: ValueRef<'a>,
    /// When the item expires, in the form that Teleport's SQLite driver writes; NULL if it never does.
    pub expires: ValueRef<'a>,
    /// The item's value.
    pub value: ValueRef<'a>,
    /// The item's revision.
    pub revision: ValueRef<'a>,
}

impl<'a> SqliteRowBody<'a> {
    /// Appends the encoded body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.push(VERSION);
        for cell in [self.modified, self.expires, self.value, self.revision] {
            encode_cell(cell, out)?;
        }
        Ok(())
    }

    /// Decodes a body.
    pub fn decode(bytes: &'a [u8]) -> Result<Self> {
        let (&version, mut rest) = bytes.split_first().ok_or_else(broken)?;
        if version != VERSION {
            let what = format!(
                "cannot decode a SQLite row: this version of driftless does not know format {version}"
            );
            return Err(Error::corrupt(what));
        }
        let body = Self {
            modified: decode_cell(&mut rest)?,
            expires: decode_cell(&mut rest)?,
            value: decode_cell(&mut rest)?,
            revision: decode_cell(&mut rest)?,
        };
        if rest.is_empty() {
            Ok(body)
        } else {
            Err(broken())
        }
    }

    /// Returns the item's expiry in nanoseconds since the Unix epoch; `None` if it never expires.
    pub(crate) fn expires_at(&self) -> Result<Option<i128>> {
        let unreadable =
            |why: &str| Error::corrupt(format!("cannot read the expiry of a SQLite row: {why}"));
        match self.expires {
            ValueRef::Null => Ok(None),
            ValueRef::Integer(value) => Ok(Some(time_format::from_integer(value))),
            ValueRef::Text(text) => time_format::parse(text).map(Some).ok_or_else(|| {
                unreadable("the text is not a time in any form that Teleport writes")
            }),
            ValueRef::Real(_) | ValueRef::Blob(_) => {
                Err(unreadable("it is neither text, a whole number nor NULL"))
            }
        }
    }

    /// Returns when the row was written, in microseconds since the Unix epoch; 0 if the column has no whole number.
    pub fn modified_at(&self) -> UnixMicros {
        match self.modified {
            ValueRef::Integer(nanos) => nanos.div_euclid(1_000),
            _ => 0,
        }
    }
}

/// Converts a body to the form that other backends understand.
pub fn to_item(body: &[u8]) -> Result<BackendItem> {
    let body = SqliteRowBody::decode(body)?;
    Ok(BackendItem {
        value: bytes_of(body.value).to_vec(),
        expires: body.expires_at()?,
        revision: bytes_of(body.revision).to_vec(),
    })
}

/// Appends the SQLite body of an item from another backend to `out`. `at`: the item's commit time at the source; 0 if
/// unknown.
pub fn from_item(item: &BackendItem, at: UnixMicros, out: &mut Vec<u8>) -> Result<()> {
    let expires = item.expires.map(time_format::format);
    let revision = String::from_utf8_lossy(&item.revision);
    SqliteRowBody {
        modified: ValueRef::Integer(at.saturating_mul(1_000)),
        expires: expires
            .as_ref()
            .map_or(ValueRef::Null, |text| ValueRef::Text(text.as_bytes())),
        value: ValueRef::Blob(&item.value),
        revision: ValueRef::Text(revision.as_bytes()),
    }
    .encode(out)
}

/// Returns whether two SQLite bodies have the same value, expiry time and revision. NULL differs from an empty value.
pub fn same(a: &[u8], b: &[u8]) -> Result<bool> {
    let a = SqliteRowBody::decode(a)?;
    let b = SqliteRowBody::decode(b)?;
    // Equal texts are equal times, even if they cannot be read: one broken time must not stop a comparison.
    let expires = a.expires == b.expires
        || matches!((a.expires_at(), b.expires_at()), (Ok(a), Ok(b)) if a == b);
    Ok(expires && a.value == b.value && a.revision == b.revision)
}

/// Returns whether the item has expired at `now`. If its expiry cannot be read, it counts as not expired.
pub fn expired(body: &[u8], now: UnixMicros) -> Result<bool> {
    let expires = SqliteRowBody::decode(body)?.expires_at().unwrap_or(None);
    Ok(expires.is_some_and(|at| at <= i128::from(now) * 1_000))
}

/// Returns whether the item has an expiry time. An unreadable expiry time counts, too.
pub fn expires(body: &[u8]) -> Result<bool> {
    Ok(!matches!(
        SqliteRowBody::decode(body)?.expires_at(),
        Ok(None)
    ))
}

/// Returns the item's value. It is empty for NULL, and for a number, which Teleport never writes.
pub fn value(body: &[u8]) -> Result<&[u8]> {
    SqliteRowBody::decode(body).map(|body| bytes_of(body.value))
}

/// Appends `body` to `out`, with `value` in place of its own value.
pub(crate) fn with_value(body: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let body = SqliteRowBody::decode(body)?;
    let value = match body.value {
        ValueRef::Text(_) => ValueRef::Text(value),
        _ => ValueRef::Blob(value),
    };
    SqliteRowBody { value, ..body }.encode(out)
}

fn bytes_of(cell: ValueRef<'_>) -> &[u8] {
    match cell {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes,
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => &[],
    }
}

fn encode_cell(cell: ValueRef<'_>, out: &mut Vec<u8>) -> Result<()> {
    out.push(match cell {
        ValueRef::Null => 0,
        ValueRef::Integer(_) => 1,
        ValueRef::Real(_) => 2,
        ValueRef::Text(_) => 3,
        ValueRef::Blob(_) => 4,
    });
    match cell {
        ValueRef::Null => {}
        ValueRef::Integer(value) => out.extend_from_slice(&value.to_le_bytes()),
        ValueRef::Real(value) => out.extend_from_slice(&value.to_le_bytes()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
            let len = u32::try_from(bytes.len()).map_err(|_| {
                Error::rejected("cannot encode a SQLite row: a cell is larger than 4 GiB")
            })?;
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(bytes);
        }
    }
    Ok(())
}

fn decode_cell<'a>(rest: &mut &'a [u8]) -> Result<ValueRef<'a>> {
    let tag = *rest.split_off_first().ok_or_else(broken)?;
    Ok(match tag {
        0 => ValueRef::Null,
        1 => ValueRef::Integer(i64::from_le_bytes(array(rest)?)),
        2 => ValueRef::Real(f64::from_le_bytes(array(rest)?)),
        3 => ValueRef::Text(counted(rest)?),
        4 => ValueRef::Blob(counted(rest)?),
        _ => return Err(broken()),
    })
}

fn array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N]> {
    let (head, tail) = rest.split_first_chunk::<N>().ok_or_else(broken)?;
    *rest = tail;
    Ok(*head)
}

fn counted<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = u32::from_le_bytes(array(rest)?) as usize;
    rest.split_off(..len).ok_or_else(broken)
}

fn broken() -> Error {
    Error::corrupt(
        "cannot decode a SQLite row: its data is cut short, or driftless did not write it",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const E: i128 = 1_775_045_430_000_000_000;

    fn encoded(expires: ValueRef<'_>, value: ValueRef<'_>, revision: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        SqliteRowBody {
            modified: ValueRef::Integer(1),
            expires,
            value,
            revision: ValueRef::Text(revision),
        }
        .encode(&mut out)
        .unwrap();
        out
    }

    #[test]
    fn null_empty_text_and_bytes_are_distinct() {
        let bodies = [
            ValueRef::Null,
            ValueRef::Blob(b""),
            ValueRef::Blob(b"x"),
            ValueRef::Text(b"x"),
        ]
        .map(|value| encoded(ValueRef::Null, value, b"r"));
        for (i, a) in bodies.iter().enumerate() {
            for (j, b) in bodies.iter().enumerate() {
                assert_eq!(same(a, b).unwrap(), i == j);
            }
        }
        assert_eq!(to_item(&bodies[0]).unwrap(), to_item(&bodies[1]).unwrap());
    }

    #[test]
    fn expiry_is_compared_as_an_instant_and_kept_as_text() {
        let ours = encoded(
            ValueRef::Text(b"2026-04-01 12:10:30+00:00"),
            ValueRef::Null,
            b"",
        );
        let odd = encoded(
            ValueRef::Text(b"2026-04-01T14:10:30+02:00"),
            ValueRef::Null,
            b"",
        );
        let later = encoded(
            ValueRef::Text(b"2026-04-01 12:10:30.12+00:00"),
            ValueRef::Null,
            b"",
        );
        assert!(same(&ours, &odd).unwrap());
        assert!(!same(&ours, &later).unwrap());
        assert_eq!(
            SqliteRowBody::decode(&odd).unwrap().expires,
            ValueRef::Text(b"2026-04-01T14:10:30+02:00")
        );
        assert_eq!(to_item(&odd).unwrap().expires, Some(E));
        let micros = (E / 1_000) as UnixMicros;
        assert!(!expired(&ours, micros - 1).unwrap());
        assert!(expired(&ours, micros).unwrap());
        let unreadable = encoded(ValueRef::Text(b"soon"), ValueRef::Null, b"");
        assert!(to_item(&unreadable).is_err());
        assert!(same(&unreadable, &unreadable).unwrap());
        assert!(!expired(&unreadable, UnixMicros::MAX).unwrap());
    }

    #[test]
    fn new_value_keeps_expiry_and_revision() {
        let expires = ValueRef::Text(b"2026-04-01T14:10:30+02:00");
        for old in [ValueRef::Null, ValueRef::Blob(b"old"), ValueRef::Integer(7)] {
            let mut out = Vec::new();
            with_value(&encoded(expires, old, b"r"), b"new", &mut out).unwrap();
            assert_eq!(out, encoded(expires, ValueRef::Blob(b"new"), b"r"));
            assert_eq!(value(&out).unwrap(), b"new");
        }
        let mut out = Vec::new();
        with_value(
            &encoded(expires, ValueRef::Text(b"old"), b"r"),
            b"new",
            &mut out,
        )
        .unwrap();
        assert_eq!(out, encoded(expires, ValueRef::Text(b"new"), b"r"));
        for (cell, wanted) in [
            (ValueRef::Null, false),
            (expires, true),
            (ValueRef::Text(b"soon"), true),
        ] {
            assert_eq!(
                super::expires(&encoded(cell, ValueRef::Null, b"")).unwrap(),
                wanted
            );
        }
    }

    #[test]
    fn encoding_is_stable() {
        let body = encoded(ValueRef::Null, ValueRef::Blob(b"v"), b"r");
        assert_eq!(
            body,
            [
                1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, b'v', 3, 1, 0, 0, 0, b'r'
            ]
        );
        assert!(
            SqliteRowBody::decode(&[9])
                .unwrap_err()
                .to_string()
                .contains("format 9")
        );
    }

    proptest! {
        #[test]
        fn items_survive_a_round_trip(value in proptest::collection::vec(any::<u8>(), 0..50),
            expires in proptest::option::of(time_format::FIRST..time_format::LAST), revision in "[a-f0-9-]{0,36}", at in any::<i32>())
        {
            let item = BackendItem { value, expires, revision: revision.into_bytes() };
            let mut body = Vec::new();
            from_item(&item, i64::from(at), &mut body).unwrap();
            prop_assert_eq!(to_item(&body).unwrap(), item);
            prop_assert_eq!(SqliteRowBody::decode(&body).unwrap().modified_at(), i64::from(at));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            drop(to_item(&bytes));
        }

        #[test]
        fn a_body_cut_short_is_an_error(cut in 0usize..22) {
            let body = encoded(ValueRef::Null, ValueRef::Blob(b"v"), b"r");
            prop_assert!(SqliteRowBody::decode(&body[..cut]).is_err());
        }
    }
}
