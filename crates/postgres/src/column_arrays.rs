//! Encodes columns of rows as array parameters in PostgreSQL's binary form, and rows as COPY data.
//!
//! An array is: dimensions (i32), whether it has nulls (i32), the elements' type (u32), number of elements (i32), lower
//! bound (i32), then each element as a length (i32, -1 for NULL) and its bytes (`array_send` in PostgreSQL's
//! `arrayfuncs.c`). PostgreSQL's reference page about COPY describes its text and binary form.
//!
//! Invariant: nothing is allocated per row. A buffer returns to its [`BufferPool`] when the driver has copied its
//! bytes.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use driftless_core::error::{Error, Result};
use parking_lot::Mutex;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type};

use crate::row_body::ColumnValue;

/// Bytes of an array before its first element.
const HEADER: usize = 20;
/// OID of type `text`, for the elements of text arrays.
pub(crate) const TEXT_OID: u32 = 25;
const LEFT_OUT: &str = "cannot write a row: the stream left out a value";
const MIXED_FORMS: &str = "cannot write rows: a column is text in one row and binary in another";

/// The form in which a column's values are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum ValueEncoding {
    /// In the type's binary form.
    Binary,
    /// In the type's text form.
    Text,
}

/// Keeps buffers for reuse.
#[derive(Clone, Default)]
pub(crate) struct BufferPool(Arc<Mutex<Vec<Vec<u8>>>>);

impl BufferPool {
    /// LIMIT: number of buffers that are kept for reuse, enough for the columns of a wide table. Others are freed.
    const KEPT: usize = 64;
    /// LIMIT: size of the largest buffer that is kept for reuse, in bytes. A large value can make a buffer larger.
    const LARGEST: usize = 4 << 20;

    fn take(&self) -> Vec<u8> {
        self.0.lock().pop().unwrap_or_default()
    }

    fn give(&self, mut buffer: Vec<u8>) {
        let mut kept = self.0.lock();
        if kept.len() < Self::KEPT && buffer.capacity() <= Self::LARGEST {
            buffer.clear();
            kept.push(buffer);
        }
    }
}

/// The values of one column in several rows, encoded as an array.
pub(crate) struct ColumnArray {
    bytes: Vec<u8>,
    rows: u32,
    nulls: bool,
    form: Option<ValueEncoding>,
    buffers: BufferPool,
}

impl ColumnArray {
    /// Creates an empty array, in a buffer from `buffers`.
    pub(crate) fn new(buffers: &BufferPool) -> Self {
        let mut bytes = buffers.take();
        bytes.resize(HEADER, 0);
        Self {
            bytes,
            rows: 0,
            nulls: false,
            form: None,
            buffers: buffers.clone(),
        }
    }

    /// Appends the value of the next row.
    ///
    /// # Errors
    /// Corrupt for a value that the stream left out, and if text values and binary values are mixed.
    pub(crate) fn push(&mut self, value: ColumnValue<'_>) -> Result<()> {
        self.rows += 1;
        let (form, bytes) = match value {
            ColumnValue::Binary(bytes) => (ValueEncoding::Binary, bytes),
            ColumnValue::Text(bytes) => (ValueEncoding::Text, bytes),
            ColumnValue::Null => {
                self.nulls = true;
                self.bytes.put_i32(-1);
                return Ok(());
            }
            ColumnValue::Unchanged => return Err(Error::corrupt(LEFT_OUT)),
        };
        if *self.form.get_or_insert(form) != form {
            return Err(Error::corrupt(MIXED_FORMS));
        }
        put_bytes(&mut self.bytes, bytes)
    }

    /// Returns the form of the values, or `unknown` if all are NULL.
    pub(crate) fn form(&self, unknown: ValueEncoding) -> ValueEncoding {
        self.form.unwrap_or(unknown)
    }

    /// Returns the array as a parameter. The elements have the type with OID `element` if the values are binary, and
    /// otherwise the type `text`. If all values are NULL, `unknown` says whether they count as binary or as text.
    pub(crate) fn finish(mut self, element: u32, unknown: ValueEncoding) -> EncodedParameter {
        if self.rows == 0 {
            // An array without elements has no dimensions.
            self.bytes.truncate(HEADER - 8);
            self.bytes[8..].copy_from_slice(&element.to_be_bytes());
        } else {
            let element = if self.form(unknown) == ValueEncoding::Binary {
                element
            } else {
                TEXT_OID
            };
            let mut header = &mut self.bytes[..HEADER];
            header.put_i32(1);
            header.put_i32(i32::from(self.nulls));
            header.put_u32(element);
            header.put_u32(self.rows);
            header.put_i32(1);
        }
        EncodedParameter {
            bytes: self.bytes,
            buffers: self.buffers,
        }
    }
}

fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) -> Result<()> {
    out.put_i32(
        i32::try_from(bytes.len())
            .map_err(|_| Error::corrupt("cannot send a value: it is over 2 GiB"))?,
    );
    out.put_slice(bytes);
    Ok(())
}

/// A statement parameter, already encoded in binary form. The driver does not check the parameter's type.
pub(crate) struct EncodedParameter {
    bytes: Vec<u8>,
    buffers: BufferPool,
}

impl EncodedParameter {
    /// Creates a parameter from its encoded bytes.
    pub(crate) fn raw(bytes: &[u8], buffers: &BufferPool) -> Self {
        let mut taken = buffers.take();
        taken.extend_from_slice(bytes);
        Self {
            bytes: taken,
            buffers: buffers.clone(),
        }
    }

    /// Creates a parameter that is an array of texts.
    pub(crate) fn texts<'t>(
        texts: impl IntoIterator<Item = &'t str>,
        buffers: &BufferPool,
    ) -> Result<Self> {
        let mut array = ColumnArray::new(buffers);
        texts
            .into_iter()
            .try_for_each(|text| array.push(ColumnValue::Text(text.as_bytes())))?;
        Ok(array.finish(TEXT_OID, ValueEncoding::Text))
    }
}

impl Drop for EncodedParameter {
    fn drop(&mut self) {
        self.buffers.give(std::mem::take(&mut self.bytes));
    }
}

impl fmt::Debug for EncodedParameter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The driver prints parameters into its debug log, and they are user data.
        write!(f, "Parameter({} bytes)", self.bytes.len())
    }
}

impl ToSql for EncodedParameter {
    fn to_sql(
        &self,
        _: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn StdError + Sync + Send>> {
        out.extend_from_slice(&self.bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Binary
    }

    tokio_postgres::types::to_sql_checked!();
}

/// A value in the server's answer, as raw bytes.
pub(crate) struct RawValue<'a>(pub &'a [u8]);

impl<'a> FromSql<'a> for RawValue<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn StdError + Sync + Send>> {
        Ok(Self(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// Writes the beginning of COPY data to `out`.
pub(crate) fn copy_header(out: &mut BytesMut, form: ValueEncoding) {
    if form == ValueEncoding::Binary {
        out.put_slice(b"PGCOPY\n\xff\r\n\0");
        out.put_u64(0);
    }
}

/// Writes the end of COPY data to `out`.
pub(crate) fn copy_trailer(out: &mut BytesMut, form: ValueEncoding) {
    if form == ValueEncoding::Binary {
        out.put_i16(-1);
    }
}

/// Writes the beginning of a row of COPY data to `out`.
pub(crate) fn copy_row(out: &mut BytesMut, form: ValueEncoding, columns: usize) -> Result<()> {
    if form == ValueEncoding::Binary {
        let too_many = |_| Error::corrupt("cannot write a row: it has more than 32 767 columns");
        out.put_i16(i16::try_from(columns).map_err(too_many)?);
    }
    Ok(())
}

/// Appends a value to a row of COPY data. `form` is the format of the whole COPY (text or binary), and `own` is the
/// format of this column's values. A binary COPY can carry a text value only for a column of type `text`. Set `last`
/// for the last value of the row.
///
/// # Errors
/// Corrupt for a value that the stream left out, and for a value that is not in the form `own`.
pub(crate) fn copy_value(
    out: &mut BytesMut,
    form: ValueEncoding,
    own: Option<ValueEncoding>,
    value: ColumnValue<'_>,
    last: bool,
) -> Result<()> {
    match (form, own, value) {
        (ValueEncoding::Binary, _, ColumnValue::Null) => out.put_i32(-1),
        (ValueEncoding::Text, _, ColumnValue::Null) => out.put_slice(b"\\N"),
        (ValueEncoding::Binary, Some(ValueEncoding::Binary), ColumnValue::Binary(bytes)) => {
            put_bytes(out, bytes)?
        }
        (ValueEncoding::Binary, Some(ValueEncoding::Text), ColumnValue::Text(bytes)) => {
            put_bytes(out, bytes)?
        }
        (ValueEncoding::Text, Some(ValueEncoding::Text), ColumnValue::Text(bytes)) => {
            escape(out, bytes)
        }
        (_, _, ColumnValue::Unchanged) => return Err(Error::corrupt(LEFT_OUT)),
        _ => return Err(Error::corrupt(MIXED_FORMS)),
    }
    if form == ValueEncoding::Text {
        out.put_u8(if last { b'\n' } else { b'\t' });
    }
    Ok(())
}

fn escape(out: &mut BytesMut, bytes: &[u8]) {
    let mut rest = bytes;
    while let Some(position) = rest
        .iter()
        .position(|byte| matches!(byte, b'\\' | b'\n' | b'\r' | b'\t'))
    {
        let (plain, special) = rest.split_at(position);
        out.put_slice(plain);
        out.put_u8(b'\\');
        out.put_u8(match special.first() {
            Some(b'\n') => b'n',
            Some(b'\r') => b'r',
            Some(b'\t') => b't',
            _ => b'\\',
        });
        rest = special.get(1..).unwrap_or_default();
    }
    out.put_slice(rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_has_the_servers_binary_layout() {
        let buffers = BufferPool::default();
        let mut array = ColumnArray::new(&buffers);
        array
            .push(ColumnValue::Binary(&7i32.to_be_bytes()))
            .unwrap();
        array.push(ColumnValue::Null).unwrap();
        let mut out = BytesMut::new();
        array
            .finish(23, ValueEncoding::Text)
            .to_sql(&Type::INT4_ARRAY, &mut out)
            .unwrap();
        let mut wanted = vec![];
        for number in [1, 1, 23, 2, 1, 4, 7, -1] {
            wanted.put_i32(number);
        }
        assert_eq!(&out[..], &wanted[..]);
        assert_eq!(
            ColumnArray::new(&buffers).bytes.len(),
            HEADER,
            "a reused buffer is empty"
        );
    }

    #[test]
    fn mixed_formats_and_unchanged_values_are_corrupt() {
        let mut array = ColumnArray::new(&BufferPool::default());
        array.push(ColumnValue::Text(b"7")).unwrap();
        assert!(array.push(ColumnValue::Binary(b"7")).is_err());
        assert!(array.push(ColumnValue::Unchanged).is_err());
        assert!(
            copy_value(
                &mut BytesMut::new(),
                ValueEncoding::Binary,
                Some(ValueEncoding::Binary),
                ColumnValue::Text(b"7"),
                false
            )
            .is_err()
        );
    }

    #[test]
    fn copy_text_escapes_field_and_row_separators() {
        let mut out = BytesMut::new();
        copy_value(
            &mut out,
            ValueEncoding::Text,
            Some(ValueEncoding::Text),
            ColumnValue::Text(b"a\tb\\N\r\n"),
            false,
        )
        .unwrap();
        copy_value(
            &mut out,
            ValueEncoding::Text,
            Some(ValueEncoding::Text),
            ColumnValue::Null,
            true,
        )
        .unwrap();
        assert_eq!(&out[..], b"a\\tb\\\\N\\r\\n\t\\N\n");
    }
}
