//! Converts rows of Teleport's table `kv` to items and back.
//!
//! The table has `key bytea`, `value bytea`, `expires timestamptz` (NULL = never) and `revision uuid`, in any order.
//! Rows are read in text and in binary form, and always written in binary. An expiry is rounded up to a whole
//! microsecond, so nothing expires earlier at the sink than at the source. The stream may omit a large value that did
//! not change, see `rowcodec`.
//!
//! **Revisions.** The column can hold only a UUID. A blank revision is the nil UUID, in both directions. A canonical
//! UUID is kept. Any other revision (etcd's numbers) becomes the version 5 UUID of its bytes in a fixed namespace.
//! So equal revisions stay equal and different ones stay different, at every run and on every machine. Teleport
//! compares revisions only for equality.

use std::borrow::Cow;

use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, UnixMicros};
use uuid::Uuid;

use crate::row_body::{self, ColumnValue, ColumnValueIter};
use crate::sql_name::qualified;
use crate::table_definition::{
    ColumnDefinition, IndexDefinition, ReplicaIdentity, TableConstraint, TableDefinition,
};
use crate::wire::message_framing::EPOCH_MICROS;

/// Namespace of the UUIDs that replace revisions in another form, such as etcd's numbers.
const REVISION_NAMESPACE: Uuid = Uuid::from_u128(0x9d1c_1f5e_70c6_4f3b_9a56_5a0e_6d2f_b3c1);
/// The earliest finite instant of PostgreSQL, 4714-11-24 BC, in microseconds since 2000.
const EARLIEST: i64 = -211_813_488_000_000_000;
/// The first instant that is too late for PostgreSQL, 294277-01-01, in microseconds since 2000.
const TOO_LATE: i64 = 9_223_371_331_200_000_000;

const BYTEA: u32 = 17;
const TIMESTAMPTZ: u32 = 1184;
const UUID: u32 = 2950;

/// The index of each column of `kv` within a row, from 0 to 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvColumnIndexes {
    key: usize,
    value: usize,
    expires: usize,
    revision: usize,
}

/// Returns the definition of table `kv` as Teleport creates it in schema version 2.
pub fn shape(schema: &str) -> TableDefinition {
    let columns = [
        ("key", BYTEA, "bytea", "byteaout", true),
        ("value", BYTEA, "bytea", "byteaout", true),
        (
            "expires",
            TIMESTAMPTZ,
            "timestamp with time zone",
            "timestamptz_out",
            false,
        ),
        ("revision", UUID, "uuid", "uuid_out", true),
    ];
    let columns =
        (1..)
            .zip(columns)
            .map(
                |(number, (name, type_oid, type_name, output, not_null))| ColumnDefinition {
                    not_null,
                    ..ColumnDefinition::built_in(number, name, type_oid, type_name, output)
                },
            );
    TableDefinition {
        schema: schema.into(),
        name: "kv".into(),
        binary: true,
        flat_key: true,
        columns: columns.collect(),
        key: vec![0],
        key_index: "kv_pkey".into(),
        portable: true,
        identity: ReplicaIdentity::Full,
        constraints: vec![TableConstraint {
            name: "kv_pkey".into(),
            kind: 'p',
            definition: "PRIMARY KEY (key)".into(),
        }],
        indexes: vec![IndexDefinition {
            name: "kv_expires_idx".into(),
            unique: false,
            definition: format!(
                "CREATE INDEX kv_expires_idx ON {} USING btree (expires) WHERE (expires IS NOT NULL)",
                qualified(schema, "kv")
            ),
        }],
        ..TableDefinition::default()
    }
}

impl KvColumnIndexes {
    /// Finds the columns of `kv` in a shape.
    ///
    /// # Errors
    /// Config if the table is not Teleport's: a column is missing or has another type, or there are more columns.
    pub fn of(shape: &TableDefinition) -> Result<Self> {
        let find = |name: &str, oid: u32| {
            let index = shape
                .columns
                .iter()
                .position(|column| column.name == name && column.type_oid == oid);
            index.ok_or_else(|| {
                not_teleports(
                    shape,
                    &format!("column {name} is missing or has another type"),
                )
            })
        };
        let kv = Self {
            key: find("key", BYTEA)?,
            value: find("value", BYTEA)?,
            expires: find("expires", TIMESTAMPTZ)?,
            revision: find("revision", UUID)?,
        };
        match shape.columns.len() {
            4 => Ok(kv),
            count => Err(not_teleports(
                shape,
                &format!("it has {count} columns instead of 4"),
            )),
        }
    }

    /// Reads Teleport's item from `body`, which must have no omitted values.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn to_item(&self, body: &[u8]) -> Result<BackendItem> {
        let columns = columns_of(body)?;
        let revision = revision_of(columns[self.revision])?;
        Ok(BackendItem {
            value: bytea(columns[self.value])?.into_owned(),
            expires: expires_of(columns[self.expires])?
                .map(|at| (i128::from(at) + i128::from(EPOCH_MICROS)) * 1_000),
            revision: if revision.is_nil() {
                Vec::new()
            } else {
                revision.hyphenated().to_string().into_bytes()
            },
        })
    }

    /// Appends the body of the row for `key` and `item` to `out`.
    pub fn from_item(&self, key: &[u8], item: &BackendItem, out: &mut Vec<u8>) {
        let expires = item.expires.map(|nanos| to_postgres(nanos).to_be_bytes());
        let revision = parse_revision(&item.revision);
        let mut columns = [ColumnValue::Null; 4];
        columns[self.key] = ColumnValue::Binary(key);
        columns[self.value] = ColumnValue::Binary(&item.value);
        columns[self.expires] = expires
            .as_ref()
            .map_or(ColumnValue::Null, |at| ColumnValue::Binary(at));
        columns[self.revision] = ColumnValue::Binary(revision.as_bytes());
        row_body::begin(out, 4);
        columns
            .into_iter()
            .for_each(|value| row_body::push(out, value));
    }

    /// Converts the row `body` to binary form and appends it to `out`. Servers before version 14 stream text. Omitted
    /// values stay omitted.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub(crate) fn to_binary(self, body: &[u8], out: &mut Vec<u8>) -> Result<()> {
        row_body::begin(out, 4);
        for (index, value) in ColumnValueIter::expect(body, 4)?.enumerate() {
            let value = value?;
            match value {
                ColumnValue::Text(_) if index == self.expires => {
                    let at = expires_of(value)?.unwrap_or(i64::MAX);
                    row_body::push(out, ColumnValue::Binary(&at.to_be_bytes()));
                }
                ColumnValue::Text(_) if index == self.revision => {
                    row_body::push(out, ColumnValue::Binary(revision_of(value)?.as_bytes()));
                }
                ColumnValue::Text(_) => row_body::push(out, ColumnValue::Binary(&bytea(value)?)),
                _ => row_body::push(out, value),
            }
        }
        Ok(())
    }

    /// Returns the key of the row `body`.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn key<'a>(&self, body: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        bytea(columns_of(body)?[self.key])
    }

    /// Whether the row `body` has expired at `now`. False if the stream omitted its expiry.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn expired(&self, body: &[u8], now: UnixMicros) -> Result<bool> {
        let expires = columns_of(body)?[self.expires];
        Ok(expires != ColumnValue::Unchanged
            && expires_of(expires)?.is_some_and(|at| at <= now.saturating_sub(EPOCH_MICROS)))
    }

    /// Whether the row `body` ever expires; `None` if the stream omitted its expiry.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn expires(&self, body: &[u8]) -> Result<Option<bool>> {
        match columns_of(body)?[self.expires] {
            ColumnValue::Unchanged => Ok(None),
            value => Ok(Some(expires_of(value)?.is_some())),
        }
    }

    /// Returns the value of the row `body`; `None` if the stream omitted the value.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn value<'a>(&self, body: &'a [u8]) -> Result<Option<Cow<'a, [u8]>>> {
        match columns_of(body)?[self.value] {
            ColumnValue::Unchanged => Ok(None),
            value => bytea(value).map(Some),
        }
    }

    /// Appends the row `body` to `out`, and replaces its key by `key` and its value by `value` if they are given. Each
    /// column keeps its form (text or binary), and omitted values stay omitted.
    ///
    /// # Errors
    /// Corrupt if `body` is not a row of `kv`.
    pub fn rewrite(
        &self,
        body: &[u8],
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        row_body::begin(out, 4);
        for (index, column) in ColumnValueIter::expect(body, 4)?.enumerate() {
            let other = if index == self.key {
                key
            } else {
                value.filter(|_| index == self.value)
            };
            match (column?, other) {
                (ColumnValue::Text(_), Some(bytes)) => {
                    row_body::push(out, ColumnValue::Text(&hex(bytes)))
                }
                (ColumnValue::Binary(_) | ColumnValue::Null, Some(bytes)) => {
                    row_body::push(out, ColumnValue::Binary(bytes))
                }
                (column, _) => row_body::push(out, column),
            }
        }
        Ok(())
    }
}

/// Returns the error for a table that differs from Teleport's `kv`.
pub(crate) fn not_teleports(shape: &TableDefinition, why: &str) -> Error {
    Error::config(format!(
        "cannot read table {:?} as a Teleport backend of schema version 2: {why}; for other tables use layout: raw",
        shape.full_name()
    ))
}

/// Reads the columns of the row `body`, in the order of the table.
fn columns_of(body: &[u8]) -> Result<[ColumnValue<'_>; 4]> {
    let mut columns = [ColumnValue::Null; 4];
    for (slot, value) in columns.iter_mut().zip(ColumnValueIter::expect(body, 4)?) {
        *slot = value?;
    }
    Ok(columns)
}

fn broken(what: &str) -> Error {
    Error::corrupt(format!("cannot read a row of kv: {what}"))
}

fn bytea(value: ColumnValue<'_>) -> Result<Cow<'_, [u8]>> {
    match value {
        ColumnValue::Binary(bytes) => Ok(Cow::Borrowed(bytes)),
        ColumnValue::Text(text) => text
            .strip_prefix(b"\\x")
            .and_then(|digits| hex::decode(digits).ok())
            .map(Cow::Owned)
            .ok_or_else(|| broken("a bytea is not in hex")),
        ColumnValue::Null | ColumnValue::Unchanged => Err(broken("key or value is missing")),
    }
}

/// Returns bytes in the text form of a `bytea`, as a server prints them: `\x` and hexadecimal digits.
fn hex(bytes: &[u8]) -> Vec<u8> {
    let digit =
        |nibble: u8| char::from_digit(u32::from(nibble), 16).map_or(b'?', |digit| digit as u8);
    let digits = bytes
        .iter()
        .flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]);
    b"\\x".iter().copied().chain(digits).collect()
}

fn revision_of(value: ColumnValue<'_>) -> Result<Uuid> {
    match value {
        ColumnValue::Binary(bytes) => {
            Uuid::from_slice(bytes).map_err(|_| broken("its revision does not have 16 bytes"))
        }
        ColumnValue::Text(text) => {
            Uuid::try_parse_ascii(text).map_err(|_| broken("its revision is not a UUID"))
        }
        ColumnValue::Null | ColumnValue::Unchanged => Err(broken("its revision is missing")),
    }
}

fn parse_revision(revision: &[u8]) -> Uuid {
    if revision.is_empty() {
        return Uuid::nil();
    }
    match Uuid::try_parse_ascii(revision) {
        Ok(uuid) if uuid.hyphenated().to_string().as_bytes() == revision => uuid,
        _ => Uuid::new_v5(&REVISION_NAMESPACE, revision),
    }
}

/// Reads an expiry, in microseconds since 2000. `None` means never: NULL or `infinity`. `-infinity` becomes the
/// earliest instant that PostgreSQL can hold.
fn expires_of(value: ColumnValue<'_>) -> Result<Option<i64>> {
    let at = match value {
        ColumnValue::Null => return Ok(None),
        ColumnValue::Unchanged => return Err(broken("its expiry is missing")),
        ColumnValue::Binary(bytes) => i64::from_be_bytes(
            bytes
                .try_into()
                .map_err(|_| broken("its expiry does not have 8 bytes"))?,
        ),
        ColumnValue::Text(b"infinity") => i64::MAX,
        ColumnValue::Text(b"-infinity") => i64::MIN,
        ColumnValue::Text(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse::<jiff::Timestamp>().ok())
            .map(|at| at.as_microsecond() - EPOCH_MICROS)
            .ok_or_else(|| broken("its expiry is not an instant in the years 1 to 9999"))?,
    };
    Ok((at != i64::MAX).then_some(at.max(EARLIEST)))
}

/// Converts nanoseconds since 1970 to microseconds since 2000, rounded up. An instant that is too late for PostgreSQL
/// becomes `infinity`. One that is too early becomes the earliest instant that PostgreSQL can hold.
fn to_postgres(nanos: i128) -> i64 {
    let micros = nanos.div_euclid(1_000) + i128::from(nanos.rem_euclid(1_000) != 0)
        - i128::from(EPOCH_MICROS);
    match i64::try_from(micros) {
        Ok(at) if at < TOO_LATE => at.max(EARLIEST),
        _ if micros > 0 => i64::MAX,
        _ => EARLIEST,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REVISION: &str = "6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42";
    /// 2026-04-01T12:10:30Z.
    const E: i128 = 1_775_045_430_000_000_000;

    fn kv() -> KvColumnIndexes {
        KvColumnIndexes::of(&shape("public")).unwrap()
    }

    fn body(key: &[u8], item: &BackendItem) -> Vec<u8> {
        let mut out = Vec::new();
        kv().from_item(key, item, &mut out);
        row_body::check(&shape("public"), &out).unwrap();
        out
    }

    fn item(expires: Option<i128>, revision: &str) -> BackendItem {
        BackendItem {
            value: b"{}".to_vec(),
            expires,
            revision: revision.as_bytes().to_vec(),
        }
    }

    fn text(values: [ColumnValue<'_>; 4]) -> Vec<u8> {
        let mut out = Vec::new();
        row_body::begin(&mut out, 4);
        values
            .into_iter()
            .for_each(|value| row_body::push(&mut out, value));
        out
    }

    #[test]
    fn known_rows_are_encoded_byte_for_byte() {
        type Vector<'a> = (&'a [u8], &'a [u8], Option<i128>, &'a str, &'a str);
        let cases: [Vector<'_>; 4] = [
            (
                b"/authorities/host/example.com",
                br#"{"kind":"cert_authority"}"#,
                None,
                "2f617574686f7269746965732f686f73742f6578616d706c652e636f6d",
                "7b226b696e64223a22636572745f617574686f72697479227d",
            ),
            (
                b"/nodes/default/4f1c0f5e-8d3c-4f0a-9b0e-2a6c7f1d9e55",
                br#"{"kind":"node"}"#,
                Some(E),
                "2f6e6f6465732f64656661756c742f34663163306635652d386433632d346630612d396230652d326136633766316439653535",
                "7b226b696e64223a226e6f6465227d",
            ),
            (
                b"/semaphores/connection/alice/lock1",
                b"\x00\xff\x10",
                Some(E),
                "2f73656d6170686f7265732f636f6e6e656374696f6e2f616c6963652f6c6f636b31",
                "00ff10",
            ),
            (
                b".locks/athena_lock",
                b"hello",
                Some(E),
                "2e6c6f636b732f617468656e615f6c6f636b",
                "68656c6c6f",
            ),
        ];
        for (key, value, expires, key_hex, value_hex) in cases {
            let item = BackendItem {
                value: value.to_vec(),
                expires,
                revision: REVISION.into(),
            };
            let made = body(key, &item);
            let key_text = format!("\\x{key_hex}");
            let value_text = format!("\\x{value_hex}");
            let streamed = text([
                ColumnValue::Text(key_text.as_bytes()),
                ColumnValue::Text(value_text.as_bytes()),
                expires.map_or(ColumnValue::Null, |_| {
                    ColumnValue::Text(b"2026-04-01 12:10:30+00")
                }),
                ColumnValue::Text(REVISION.as_bytes()),
            ]);
            assert_eq!(kv().to_item(&made).unwrap(), item);
            assert_eq!(kv().to_item(&streamed).unwrap(), item);
            assert_eq!(kv().key(&streamed).unwrap(), key);
            let mut binary = Vec::new();
            kv().to_binary(&streamed, &mut binary).unwrap();
            assert_eq!(binary, made);
        }
    }

    #[test]
    fn expiry_is_rounded_up_to_microseconds() {
        for (nanos, expected) in [
            (E + 1, E + 1_000),
            (E, E),
            (E + 999, E + 1_000),
            (-1, 0),
            (-1_000, -1_000),
        ] {
            let read = kv().to_item(&body(b"k", &item(Some(nanos), ""))).unwrap();
            assert_eq!(read.expires, Some(expected), "{nanos}");
        }
    }

    #[test]
    fn expiry_out_of_range_becomes_never_or_long_ago() {
        assert_eq!(
            kv().to_item(&body(b"k", &item(Some(i128::MAX), "")))
                .unwrap()
                .expires,
            None
        );
        let early = kv()
            .to_item(&body(b"k", &item(Some(i128::MIN), "")))
            .unwrap()
            .expires
            .unwrap();
        assert!(early < -200_000_000_000_000_000_000);
        let infinite = text([
            ColumnValue::Text(b"\\x6b"),
            ColumnValue::Text(b"\\x"),
            ColumnValue::Text(b"infinity"),
            ColumnValue::Binary(&[0; 16]),
        ]);
        assert_eq!(kv().to_item(&infinite).unwrap().expires, None);
    }

    #[test]
    fn row_expires_exactly_at_its_expiry() {
        let row = body(b"k", &item(Some(E), ""));
        let at = i64::try_from(E / 1_000).unwrap();
        assert!(!kv().expired(&row, at - 1).unwrap());
        assert!(kv().expired(&row, at).unwrap());
        assert!(
            !kv()
                .expired(&body(b"k", &item(None, "")), i64::MAX)
                .unwrap()
        );
    }

    #[test]
    fn revision_that_is_no_uuid_gets_a_stable_one() {
        let revision = |text: &str| {
            let read = kv().to_item(&body(b"k", &item(None, text))).unwrap();
            String::from_utf8(read.revision).unwrap()
        };
        assert_eq!(revision(""), "");
        assert_eq!(revision(REVISION), REVISION);
        assert_eq!(revision("4711"), revision("4711"));
        assert_ne!(revision("4711"), revision("4712"));
        assert_ne!(
            revision(&REVISION.to_uppercase()),
            REVISION,
            "another text is another revision"
        );
        assert_eq!(revision("4711"), "916ed100-9279-53b7-9ced-b951f0a9c5ba");
        assert_eq!(
            revision(&Uuid::nil().to_string()),
            "",
            "the nil UUID means a blank revision"
        );
    }

    #[test]
    fn table_with_other_column_types_is_refused() {
        let mut other = shape("public");
        other.columns[3].type_oid = 25;
        let error = KvColumnIndexes::of(&other).unwrap_err();
        assert_eq!(error.kind(), driftless_core::error::ErrorKind::Config);
        assert!(error.to_string().contains("revision"), "{error}");
    }

    proptest! {
        #[test]
        fn items_survive_a_round_trip(key: Vec<u8>, value: Vec<u8>, expires: Option<i32>, uuid: u128) {
            let revision = Uuid::from_u128(uuid | 1).hyphenated().to_string();
            let item = BackendItem { value, expires: expires.map(|s| i128::from(s) * 1_000_000_000), revision: revision.into() };
            let body = body(&key, &item);
            prop_assert_eq!(kv().to_item(&body).unwrap(), item);
            let mut cut = Vec::new();
            row_body::key_of(&shape("public"), &body, &mut cut).unwrap();
            prop_assert_eq!(cut, key);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>, texts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 4)) {
            let row = text([ColumnValue::Text(&texts[0]), ColumnValue::Text(&texts[1]), ColumnValue::Text(&texts[2]), ColumnValue::Text(&texts[3])]);
            for body in [&bytes[..], &row] {
                drop((kv().to_item(body), kv().expired(body, 0), kv().to_binary(body, &mut Vec::new())));
            }
        }
    }
}
