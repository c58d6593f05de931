//! Decides in which order a table is scanned, and encodes the cursor that says how far a scan has come.
//!
//! A cursor holds the values of a row's key columns, concatenated. Each value can be turned back into an SQL literal.
//! The engine compares cursors as bytes, so a scan must return its rows in the byte order of their cursors:
//! - For `bytea`, `uuid` and text of collation `C`, the binary form already sorts like PostgreSQL's index.
//! - For numbers and instants, the binary form sorts like the index once its sign bit is flipped.
//! - Other types are scanned in the byte order of their text form. No index has that order, so the server sorts.
//!
//! In a key of several columns, a value of variable length ends with `00 01`, and a zero byte within the value becomes
//! `00 FF`. So no encoded value is a prefix of another. The last column needs neither an end mark nor escaping.

use driftless_core::error::{Error, Result};

use super::time_format;
use crate::sql_name;
use crate::table_definition::{ColumnDefinition, TableDefinition};

/// How a cursor encodes a column's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanCursorEncoding {
    /// The binary form of a signed number of this many bytes, with the sign bit flipped.
    Signed(usize),
    /// The unchanged binary form, of this many bytes.
    Fixed(usize),
    /// The bytes of a `bytea`.
    Bytes,
    /// The bytes of a text whose collation sorts bytewise, such as `C`.
    Text,
    /// The value's text form, in UTF-8. Used for all types that have no encoding of their own here.
    AsText,
}

/// A column of the key, as the scan uses it.
#[derive(Clone, Debug)]
struct SortKeyColumn {
    /// Index of the column in the table's definition.
    column: usize,
    oid: u32,
    form: ScanCursorEncoding,
    /// The expression that SQL sorts by.
    expression: String,
    /// Whether the scan selects the column a second time, because the cursor and the body encode it differently.
    extra: bool,
}

/// The order in which a table is scanned.
#[derive(Clone, Debug)]
pub(crate) struct ScanOrder {
    parts: Vec<SortKeyColumn>,
}

const INT2: u32 = 21;
const INT4: u32 = 23;
const INT8: u32 = 20;
const DATE: u32 = 1082;
const TIME: u32 = 1083;
const TIMESTAMP: u32 = 1114;
const TIMESTAMPTZ: u32 = 1184;
const OID: u32 = 26;
const BOOL: u32 = 16;
const UUID: u32 = 2950;
const BYTEA: u32 = 17;
const NAME: u32 = 19;
const TEXT: u32 = 25;
const VARCHAR: u32 = 1043;

fn form(column: &ColumnDefinition) -> ScanCursorEncoding {
    match column.base_oid {
        INT2 => ScanCursorEncoding::Signed(2),
        INT4 | DATE => ScanCursorEncoding::Signed(4),
        INT8 | TIME | TIMESTAMP | TIMESTAMPTZ => ScanCursorEncoding::Signed(8),
        OID => ScanCursorEncoding::Fixed(4),
        BOOL => ScanCursorEncoding::Fixed(1),
        UUID => ScanCursorEncoding::Fixed(16),
        BYTEA => ScanCursorEncoding::Bytes,
        TEXT | VARCHAR | NAME if column.bytewise => ScanCursorEncoding::Text,
        _ => ScanCursorEncoding::AsText,
    }
}

impl ScanOrder {
    pub(crate) fn of(shape: &TableDefinition) -> Result<Self> {
        let part = |&index: &usize| {
            let missing = || Error::bug("cannot scan a table: its key names a missing column");
            let column = shape.columns.get(index).ok_or_else(missing)?;
            let form = form(column);
            let expression = match form {
                ScanCursorEncoding::AsText => {
                    format!("pg_catalog.convert_to({}, 'UTF8')", column.as_text())
                }
                _ => sql_name::quoted(&column.name),
            };
            // The cursor needs binary values. If rows are read as text, only text types have the same bytes in both
            // forms.
            let extra = form == ScanCursorEncoding::AsText
                || (!column.binary && form != ScanCursorEncoding::Text);
            Ok(SortKeyColumn {
                column: index,
                oid: column.base_oid,
                form,
                expression,
                extra,
            })
        };
        Ok(Self {
            parts: shape.key.iter().map(part).collect::<Result<_>>()?,
        })
    }

    /// Whether an index can deliver rows in this order. Otherwise the server sorts.
    pub(crate) fn is_indexed(&self) -> bool {
        self.parts
            .iter()
            .all(|part| part.form != ScanCursorEncoding::AsText)
    }

    /// Returns the SQL expressions for `order by`, separated by commas. A query can also select these expressions, to
    /// get the values from which [`ScanOrder::cursor_of_all`] builds a cursor.
    pub(crate) fn by(&self) -> String {
        let expressions: Vec<_> = self
            .parts
            .iter()
            .map(|part| part.expression.as_str())
            .collect();
        expressions.join(", ")
    }

    /// Returns the extra expressions that a scan needs for the cursor. The scan selects them after the body's columns.
    pub(crate) fn extras(&self) -> impl Iterator<Item = &str> {
        self.parts
            .iter()
            .filter(|part| part.extra)
            .map(|part| part.expression.as_str())
    }

    /// Returns an SQL condition that compares a row's key with `cursor`. `operator` is `>` or `<=`.
    ///
    /// # Errors
    /// Corrupt if the cursor does not belong to this table.
    pub(crate) fn compare(&self, operator: &str, cursor: &[u8]) -> Result<String> {
        Ok(format!(
            "({}) {operator} ({})",
            self.by(),
            self.literals(cursor)?.join(", ")
        ))
    }

    /// Appends the cursor of a row to `out`. `field(i)` returns field `i` of the row. The first `columns` fields are
    /// the row's body. The fields of [`ScanOrder::extras`] follow.
    ///
    /// # Errors
    /// Corrupt if a column of the key is null, missing, or of the wrong length.
    pub(crate) fn cursor<'f>(
        &self,
        columns: usize,
        field: impl Fn(usize) -> Option<&'f [u8]>,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let mut extras = columns..;
        self.write(out, |part| {
            field(if part.extra {
                extras.next().unwrap_or_default()
            } else {
                part.column
            })
        })
    }

    /// Appends the cursor of a row to `out`. `field` returns the row's fields, as [`ScanOrder::by`] selects them.
    ///
    /// # Errors
    /// As [`ScanOrder::cursor`].
    pub(crate) fn cursor_of_all<'f>(
        &self,
        field: impl Fn(usize) -> Option<&'f [u8]>,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let mut index = 0..;
        self.write(out, |_| index.next().and_then(&field))
    }

    fn write<'f>(
        &self,
        out: &mut Vec<u8>,
        mut field: impl FnMut(&SortKeyColumn) -> Option<&'f [u8]>,
    ) -> Result<()> {
        let last = self.parts.len().saturating_sub(1);
        for (index, part) in self.parts.iter().enumerate() {
            let bytes = field(part)
                .ok_or_else(|| Error::corrupt("cannot scan a table: a key column is null"))?;
            match part.form {
                ScanCursorEncoding::Signed(width) | ScanCursorEncoding::Fixed(width)
                    if bytes.len() != width =>
                {
                    return Err(Error::corrupt(
                        "cannot scan a table: a key column has the wrong length for its type",
                    ));
                }
                ScanCursorEncoding::Signed(_) => {
                    let start = out.len();
                    out.extend_from_slice(bytes);
                    out[start] ^= 0x80;
                }
                ScanCursorEncoding::Fixed(_) => out.extend_from_slice(bytes),
                ScanCursorEncoding::Bytes
                | ScanCursorEncoding::Text
                | ScanCursorEncoding::AsText
                    if index == last =>
                {
                    out.extend_from_slice(bytes)
                }
                ScanCursorEncoding::Bytes
                | ScanCursorEncoding::Text
                | ScanCursorEncoding::AsText => {
                    for &byte in bytes {
                        out.push(byte);
                        if byte == 0 {
                            out.push(0xff);
                        }
                    }
                    out.extend_from_slice(&[0, 1]);
                }
            }
        }
        Ok(())
    }

    fn literals(&self, cursor: &[u8]) -> Result<Vec<String>> {
        let broken = || {
            Error::corrupt("cannot resume a scan: the saved position does not belong to this table")
        };
        let mut rest = cursor;
        let mut literals = Vec::new();
        for (index, part) in self.parts.iter().enumerate() {
            let (value, tail) = match part.form {
                ScanCursorEncoding::Signed(width) | ScanCursorEncoding::Fixed(width) => {
                    let (value, tail) = rest.split_at_checked(width).ok_or_else(broken)?;
                    (value.to_vec(), tail)
                }
                _ if index + 1 == self.parts.len() => (rest.to_vec(), &[][..]),
                _ => unescape(rest).ok_or_else(broken)?,
            };
            rest = tail;
            literals.push(part.literal(&value).ok_or_else(broken)?);
        }
        if rest.is_empty() {
            Ok(literals)
        } else {
            Err(broken())
        }
    }
}

/// Reads an escaped value up to its end mark. Returns the value, and the bytes after the mark.
fn unescape(bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut value = Vec::new();
    let mut rest = bytes;
    loop {
        match rest {
            [0, 1, tail @ ..] => return Some((value, tail)),
            [0, 0xff, tail @ ..] => {
                value.push(0);
                rest = tail;
            }
            [0, ..] | [] => return None,
            [byte, tail @ ..] => {
                value.push(*byte);
                rest = tail;
            }
        }
    }
}

impl SortKeyColumn {
    /// Turns a value of a cursor into an SQL literal.
    fn literal(&self, value: &[u8]) -> Option<String> {
        Some(match self.form {
            ScanCursorEncoding::Signed(width) => {
                let mut wide = [0; 8];
                wide[..width].copy_from_slice(value.get(..width)?);
                wide[0] ^= 0x80;
                let number = i64::from_be_bytes(wide) >> (64 - 8 * width);
                match self.oid {
                    DATE => format!("'{}'::pg_catalog.date", time_format::date(number)),
                    TIME => format!("'{}'::pg_catalog.time", time_format::time(number)),
                    TIMESTAMP => {
                        format!("'{}'::pg_catalog.timestamp", time_format::timestamp(number))
                    }
                    TIMESTAMPTZ => format!(
                        "'{}'::pg_catalog.timestamptz",
                        time_format::timestamp(number)
                    ),
                    INT2 => format!("'{number}'::pg_catalog.int2"),
                    INT4 => format!("'{number}'::pg_catalog.int4"),
                    _ => format!("'{number}'::pg_catalog.int8"),
                }
            }
            ScanCursorEncoding::Fixed(_) => match self.oid {
                BOOL => format!(
                    "'{}'::pg_catalog.bool",
                    if value == [0] { 'f' } else { 't' }
                ),
                OID => format!(
                    "'{}'::pg_catalog.oid",
                    u32::from_be_bytes(value.try_into().ok()?)
                ),
                _ => format!("'{}'::pg_catalog.uuid", hex::encode(value)),
            },
            ScanCursorEncoding::Bytes | ScanCursorEncoding::AsText => {
                format!("'\\x{}'::pg_catalog.bytea", hex::encode(value))
            }
            ScanCursorEncoding::Text => {
                let text = std::str::from_utf8(value)
                    .ok()
                    .filter(|text| !text.contains('\0'))?;
                format!("{}::pg_catalog.text", sql_name::literal(text))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn order(oids: &[u32]) -> ScanOrder {
        let column = |oid: &u32| ColumnDefinition {
            base_oid: *oid,
            bytewise: true,
            binary: true,
            ..ColumnDefinition::default()
        };
        ScanOrder::of(&TableDefinition {
            columns: oids.iter().map(column).collect(),
            key: (0..oids.len()).collect(),
            ..TableDefinition::default()
        })
        .unwrap()
    }

    fn cursor(order: &ScanOrder, fields: &[&[u8]]) -> Vec<u8> {
        let fields: Vec<_> = fields.iter().map(|field| Some(*field)).collect();
        let mut out = Vec::new();
        order
            .cursor(fields.len(), |index| fields[index], &mut out)
            .unwrap();
        out
    }

    #[test]
    fn cursor_becomes_the_sql_literals_of_its_key() {
        let order = order(&[INT8, TEXT, BYTEA, UUID, BOOL, TIMESTAMPTZ, DATE, INT2]);
        let fields: [&[u8]; 8] = [
            &(-5i64).to_be_bytes(),
            "it's \\ ü".as_bytes(),
            b"a\0\xff",
            &[0xab; 16],
            &[1],
            &(-1i64).to_be_bytes(),
            &0i32.to_be_bytes(),
            &i16::MIN.to_be_bytes(),
        ];
        let literals = order.literals(&cursor(&order, &fields)).unwrap();
        assert_eq!(
            literals,
            [
                "'-5'::pg_catalog.int8",
                "E'it''s \\\\ ü'::pg_catalog.text",
                "'\\x6100ff'::pg_catalog.bytea",
                "'abababababababababababababababab'::pg_catalog.uuid",
                "'t'::pg_catalog.bool",
                "'1999-12-31 23:59:59.999999'::pg_catalog.timestamptz",
                "'2000-01-01'::pg_catalog.date",
                "'-32768'::pg_catalog.int2"
            ]
        );
    }

    #[test]
    fn invalid_cursor_is_refused() {
        for bytes in [
            &b""[..],
            b"\0",
            b"1234567",
            b"\0\0\0\0\0\0\0\0a\0",
            b"\0\0\0\0\0\0\0\0a\0\x02\0\x01",
        ] {
            assert!(
                order(&[INT8, TEXT, TEXT]).compare(">", bytes).is_err(),
                "{bytes:?}"
            );
        }
        let mut out = Vec::new();
        assert!(order(&[INT8]).cursor(1, |_| None, &mut out).is_err());
        assert!(
            order(&[INT8])
                .cursor(1, |_| Some(b"123"), &mut out)
                .is_err()
        );
    }

    proptest! {
            #[test]
            fn number_cursors_preserve_order(a: (i64, i32, i16), b: (i64, i32, i16)) {
                let order = order(&[INT8, INT4, INT2]);
                let cursor = |(x, y, z): (i64, i32, i16)| cursor(&order, &[&x.to_be_bytes(), &y.to_be_bytes(), &z.to_be_bytes()]);
                prop_assert_eq!(cursor(a).cmp(&cursor(b)), a.cmp(&b));
            }

            #[test]
            fn byte_cursors_preserve_order(
                a in (proptest::collection::vec(0u8..3, 0..4), proptest::collection::vec(0u8..3, 0..4)),
                b in (proptest::collection::vec(0u8..3, 0..4), proptest::collection::vec(0u8..3, 0..4)),
            ) {
                let order = order(&[BYTEA, BYTEA]);
                let ca = cursor(&order, &[&a.0, &a.1]);
    let cb = cursor(&order, &[&b.0, &b.1]);
                prop_assert_eq!(ca.cmp(&cb), a.cmp(&b));
                let literals = [&a.0, &a.1].map(|part| format!("'\\x{}'::pg_catalog.bytea", hex::encode(part)));
                prop_assert_eq!(order.literals(&ca).unwrap(), literals);
            }

            #[test]
            fn arbitrary_cursor_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
                for oids in [&[INT8, TEXT][..], &[TEXT, DATE], &[BYTEA, BOOL], &[TIMESTAMPTZ], &[TIME, OID], &[1700]] {
                    drop(order(oids).compare(">", &bytes));
                }
            }
        }
}
