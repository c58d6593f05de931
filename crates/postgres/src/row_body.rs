//! Encodes and decodes bodies and raw keys. A body is a row as the replication stream sends it. Reading its columns
//! copies nothing.
//!
//! A body is the `TupleData` of pgoutput: the number of columns (u16), then a tag for each column. The tags are `n`
//! null, `u` unchanged, `t` text and `b` binary. After `t` and `b` follow a length (u32) and that many bytes. All
//! numbers are big-endian.
//!
//! A raw key is a row's key columns, in key order. Each column is a length (u32), then the column's bytes from the
//! body. In the Teleport layout the key has one column, and the raw key is that column's bytes, without a length.
//!
//! The server omits a large value that an UPDATE did not change, and sends `u` instead. A body with omitted values is a
//! patch.
//!
//! This module interprets no value. Malformed bytes never cause a panic: the result is Corrupt.

use driftless_core::error::{Error, Result};

use crate::table_definition::TableDefinition;

/// The value of one column of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnValue<'a> {
    /// NULL.
    Null,
    /// Omitted from the stream, because the update did not change the value.
    Unchanged,
    /// The value in text form, in the server's encoding (UTF-8).
    Text(&'a [u8]),
    /// The value in binary form.
    Binary(&'a [u8]),
}

impl<'a> ColumnValue<'a> {
    /// Returns the value's bytes, in either form. `None` if the value is NULL or omitted.
    pub fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Text(bytes) | Self::Binary(bytes) => Some(bytes),
            Self::Null | Self::Unchanged => None,
        }
    }
}

fn broken(what: &str) -> Error {
    Error::corrupt(format!("cannot read a row: {what}"))
}

/// Iterates over the columns of a body, in order. Ends after the first error.
#[derive(Clone, Debug)]
pub struct ColumnValueIter<'a> {
    left: u16,
    rest: &'a [u8],
}

impl<'a> ColumnValueIter<'a> {
    /// Begins to read the columns of `body`.
    ///
    /// # Errors
    /// Corrupt if `body` is too short for a column count.
    pub fn of(body: &'a [u8]) -> Result<Self> {
        let (count, rest) = body
            .split_first_chunk()
            .ok_or_else(|| broken("it has no column count"))?;
        Ok(Self {
            left: u16::from_be_bytes(*count),
            rest,
        })
    }

    /// Begins to read the columns of `body`, which must have `count` columns.
    ///
    /// # Errors
    /// Corrupt if it has another number of columns.
    pub fn expect(body: &'a [u8], count: usize) -> Result<Self> {
        let columns = Self::of(body)?;
        if usize::from(columns.left) == count {
            return Ok(columns);
        }
        Err(broken(&format!(
            "it has {} columns, but its table has {count}",
            columns.left
        )))
    }

    fn step(&mut self) -> Result<ColumnValue<'a>> {
        let (&tag, rest) = self
            .rest
            .split_first()
            .ok_or_else(|| broken("it ends within its columns"))?;
        self.rest = rest;
        match tag {
            b'n' => Ok(ColumnValue::Null),
            b'u' => Ok(ColumnValue::Unchanged),
            b't' => take(&mut self.rest).map(ColumnValue::Text),
            b'b' => take(&mut self.rest).map(ColumnValue::Binary),
            _ => Err(broken("a column has an unknown tag")),
        }
    }
}

impl<'a> Iterator for ColumnValueIter<'a> {
    type Item = Result<ColumnValue<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let value = self.step();
        if value.is_err() {
            self.left = 0;
        }
        Some(value)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (usize::from(self.left), Some(usize::from(self.left)))
    }
}

impl ExactSizeIterator for ColumnValueIter<'_> {}

/// Removes a length, and then that many bytes, from the start of `rest`. Returns these bytes.
fn take<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8]> {
    let (len, tail) = rest
        .split_first_chunk()
        .ok_or_else(|| broken("it ends within a length"))?;
    let (bytes, tail) = tail
        .split_at_checked(u32::from_be_bytes(*len) as usize)
        .ok_or_else(|| broken("it ends within a value"))?;
    *rest = tail;
    Ok(bytes)
}

/// Writes the beginning of a body of `count` columns to `out`. Then call [`push`] once for each column.
///
/// # Panics
/// If there are more than 65 535 columns; PostgreSQL allows at most 1 600.
pub fn begin(out: &mut Vec<u8>, count: usize) {
    let count = u16::try_from(count).expect("a table must have fewer than 65 536 columns");
    out.extend_from_slice(&count.to_be_bytes());
}

/// Appends the value of the next column to the body in `out`.
pub fn push(out: &mut Vec<u8>, value: ColumnValue<'_>) {
    out.push(match value {
        ColumnValue::Null => b'n',
        ColumnValue::Unchanged => b'u',
        ColumnValue::Text(_) => b't',
        ColumnValue::Binary(_) => b'b',
    });
    if let Some(bytes) = value.bytes() {
        push_bytes(out, bytes);
    }
}

/// Appends the length of `bytes`, and then `bytes`, to `out`. This is one column of a raw key, or a value in a body.
pub(crate) fn push_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u32::try_from(bytes.len()).expect("a PostgreSQL value must be smaller than 1 GiB");
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(bytes);
}

/// Reads the raw key from `body` and appends it to `out`. Also works for the key tuples of the stream, in which all
/// columns outside the key are null.
///
/// # Errors
/// Corrupt if `body` is not a body of the table, or if a key column is null or omitted.
pub fn key_of(shape: &TableDefinition, body: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let columns = ColumnValueIter::expect(body, shape.columns.len())?;
    // Nearly all keys have their columns in table order, which takes one pass over the body. Other keys take one pass
    // per key column.
    if shape.key.is_sorted() {
        let mut key_indexes = shape.key.iter().copied().peekable();
        for (index, value) in columns.enumerate() {
            let value = value?;
            while key_indexes.next_if_eq(&index).is_some() {
                push_key(shape, value, out)?;
            }
            if key_indexes.peek().is_none() {
                break;
            }
        }
        return Ok(());
    }
    for &index in &shape.key {
        let value = columns
            .clone()
            .nth(index)
            .ok_or_else(|| broken("the key names a missing column"))??;
        push_key(shape, value, out)?;
    }
    Ok(())
}

fn push_key(shape: &TableDefinition, value: ColumnValue<'_>, out: &mut Vec<u8>) -> Result<()> {
    let why = if value == ColumnValue::Null {
        "a key column is null"
    } else {
        "a key column is missing"
    };
    let bytes = value.bytes().ok_or_else(|| broken(why))?;
    if shape.flat_key {
        out.extend_from_slice(bytes);
    } else {
        push_bytes(out, bytes);
    }
    Ok(())
}

/// Iterates over the columns of the raw key `key`, in key order.
///
/// # Errors
/// The iterator yields Corrupt if `key` is not a key of a table with this `shape`.
pub fn key_columns<'a>(
    shape: &TableDefinition,
    key: &'a [u8],
) -> impl Iterator<Item = Result<&'a [u8]>> + use<'a> {
    let flat = shape.flat_key;
    let mut left = shape.key.len();
    let mut rest = key;
    std::iter::from_fn(move || {
        left = left.checked_sub(1)?;
        if flat {
            return Some(Ok(rest));
        }
        let column = take(&mut rest).and_then(|bytes| {
            if left > 0 || rest.is_empty() {
                Ok(bytes)
            } else {
                Err(broken("extra bytes follow its key"))
            }
        });
        if column.is_err() {
            left = 0;
        }
        Some(column)
    })
}

/// Fills the omitted values of the row `patch` from the row `older`, and appends the result to `out`. Returns whether
/// the result has all values. If the shapes differ, columns are matched by name.
///
/// # Errors
/// Corrupt if `older` or `patch` is not a body of its shape.
pub fn fill(
    older: (&TableDefinition, &[u8]),
    patch: (&TableDefinition, &[u8]),
    out: &mut Vec<u8>,
) -> Result<bool> {
    let (older_shape, older_body) = older;
    let (shape, body) = patch;
    let columns = ColumnValueIter::expect(body, shape.columns.len())?;
    let older_columns = ColumnValueIter::expect(older_body, older_shape.columns.len())?;
    let mut whole = true;
    begin(out, shape.columns.len());
    if std::ptr::eq(shape, older_shape) || shape.aligned(older_shape) {
        for (value, older) in columns.zip(older_columns) {
            let value = value?;
            let older = older?;
            let value = if value == ColumnValue::Unchanged {
                older
            } else {
                value
            };
            whole &= value != ColumnValue::Unchanged;
            push(out, value);
        }
        return Ok(whole);
    }
    for (value, column) in columns.zip(&shape.columns) {
        let mut value = value?;
        if value == ColumnValue::Unchanged
            && let Some(index) = older_shape.column(&column.name)
        {
            value = older_columns
                .clone()
                .nth(index)
                .ok_or_else(|| broken("it ends within its columns"))??;
        }
        whole &= value != ColumnValue::Unchanged;
        push(out, value);
    }
    Ok(whole)
}

/// Whether a row of the sink has the same values as a row of the source. Columns are matched by name. Columns that only
/// the sink has do not count.
///
/// # Errors
/// Corrupt if a row does not match its shape or has an omitted value. Also if a column is text in one row and binary in
/// the other.
pub fn same(source: (&TableDefinition, &[u8]), sink: (&TableDefinition, &[u8])) -> Result<bool> {
    let (shape, body) = source;
    let (other_shape, other_body) = sink;
    let columns = ColumnValueIter::expect(body, shape.columns.len())?;
    let others = ColumnValueIter::expect(other_body, other_shape.columns.len())?;
    if std::ptr::eq(shape, other_shape) || shape.aligned(other_shape) {
        if body == other_body {
            return Ok(true);
        }
        for (value, other) in columns.zip(others) {
            if !same_value(value?, other?)? {
                return Ok(false);
            }
        }
        return Ok(true);
    }
    for (value, column) in columns.zip(&shape.columns) {
        let Some(index) = other_shape.column(&column.name) else {
            return Ok(false);
        };
        let other = others
            .clone()
            .nth(index)
            .ok_or_else(|| broken("it ends within its columns"))??;
        if !same_value(value?, other)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn same_value(value: ColumnValue<'_>, other: ColumnValue<'_>) -> Result<bool> {
    match (value, other) {
        (ColumnValue::Null, ColumnValue::Null) => Ok(true),
        (ColumnValue::Unchanged, _) | (_, ColumnValue::Unchanged) => {
            Err(broken("a row to compare lacks a value"))
        }
        (ColumnValue::Null, _) | (_, ColumnValue::Null) => Ok(false),
        (ColumnValue::Text(a), ColumnValue::Text(b))
        | (ColumnValue::Binary(a), ColumnValue::Binary(b)) => Ok(a == b),
        (ColumnValue::Text(_), ColumnValue::Binary(_))
        | (ColumnValue::Binary(_), ColumnValue::Text(_)) => Err(broken(
            "a column is text on one side and binary on the other",
        )),
    }
}

/// Fails unless `body` is one complete body of a table with this `shape`.
#[cfg(test)]
pub(crate) fn check(shape: &TableDefinition, body: &[u8]) -> Result<()> {
    let mut columns = ColumnValueIter::expect(body, shape.columns.len())?;
    for value in columns.by_ref() {
        value?;
    }
    if columns.rest.is_empty() {
        Ok(())
    } else {
        Err(broken("extra bytes follow its last column"))
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use proptest::prelude::*;

    use super::*;
    use crate::table_definition::ColumnDefinition;

    fn shape(names: &[&str], key: &[usize]) -> TableDefinition {
        let column = |name: &&str| ColumnDefinition {
            name: (*name).to_owned(),
            ..ColumnDefinition::default()
        };
        TableDefinition {
            columns: names.iter().map(column).collect(),
            key: key.to_vec(),
            binary: true,
            ..TableDefinition::default()
        }
    }

    fn body(values: &[ColumnValue<'_>]) -> Vec<u8> {
        let mut out = Vec::new();
        begin(&mut out, values.len());
        values.iter().for_each(|value| push(&mut out, *value));
        out
    }

    fn key(shape: &TableDefinition, body: &[u8]) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        key_of(shape, body, &mut out).map(|()| out)
    }

    #[derive(Clone, Debug)]
    enum Owned {
        Null,
        Unchanged,
        Text(Vec<u8>),
        Binary(Vec<u8>),
    }

    impl Owned {
        fn value(&self) -> ColumnValue<'_> {
            match self {
                Self::Null => ColumnValue::Null,
                Self::Unchanged => ColumnValue::Unchanged,
                Self::Text(bytes) => ColumnValue::Text(bytes),
                Self::Binary(bytes) => ColumnValue::Binary(bytes),
            }
        }
    }

    fn values() -> impl Strategy<Value = Vec<Owned>> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..40);
        let value = prop_oneof![
            Just(Owned::Null),
            Just(Owned::Unchanged),
            bytes().prop_map(Owned::Text),
            bytes().prop_map(Owned::Binary)
        ];
        proptest::collection::vec(value, 0..12)
    }

    proptest! {
        #[test]
        fn columns_survive_a_round_trip(values in values(), trailer in proptest::collection::vec(any::<u8>(), 0..3)) {
            let values: Vec<_> = values.iter().map(Owned::value).collect();
            let mut bytes = body(&values);
            bytes.extend_from_slice(&trailer);
            let mut columns = ColumnValueIter::of(&bytes).unwrap();
            let read: Vec<_> = columns.by_ref().map(Result::unwrap).collect();
            prop_assert_eq!(read, values);
            prop_assert_eq!(columns.rest, trailer);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60), columns in 0usize..5, flat: bool) {
            let mut shape = shape(&["a", "b", "c", "d", "e"][..columns], &(0..columns).rev().collect::<Vec<_>>());
            shape.flat_key = flat;
            let mut bodies = vec![bytes.clone()];
            // Most random bytes fail at the column count, so also try them with the right one.
            bodies.push([&(columns as u16).to_be_bytes()[..], &bytes].concat());
            for bytes in bodies {
                let mut out = Vec::new();
                drop((check(&shape, &bytes), key_of(&shape, &bytes, &mut out)));
                drop(ColumnValueIter::of(&bytes).map(Iterator::count));
                drop(key_columns(&shape, &bytes).take(9).collect::<Vec<_>>());
                drop((fill((&shape, &bytes), (&shape, &bytes), &mut out), same((&shape, &bytes), (&shape, &bytes))));
            }
        }

        #[test]
        fn key_splits_into_its_columns(parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..9), 3), order in Just(vec![0usize, 1, 2]).prop_shuffle()) {
            let shape = shape(&["a", "b", "c"], &order);
            let values: Vec<_> = parts.iter().map(|part| ColumnValue::Binary(part)).collect();
            let key = key(&shape, &body(&values)).unwrap();
            let columns: Vec<_> = key_columns(&shape, &key).map(Result::unwrap).collect();
            prop_assert_eq!(columns, order.iter().map(|&i| &parts[i][..]).collect::<Vec<_>>());
        }

        #[test]
        fn patch_takes_unchanged_columns_from_the_older_row(patch in values(), older in values()) {
            let count = patch.len().min(older.len());
            let names: Vec<_> = (0..count).map(|i| i.to_string()).collect();
            let shape = shape(&names.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
            let patch: Vec<_> = patch[..count].iter().map(Owned::value).collect();
            let older: Vec<_> = older[..count].iter().map(Owned::value).collect();
            let expected: Vec<_> = patch.iter().zip(&older).map(|(p, o)| if *p == ColumnValue::Unchanged { *o } else { *p }).collect();
            let mut out = Vec::new();
            let whole = fill((&shape, &body(&older)), (&shape, &body(&patch)), &mut out).unwrap();
            prop_assert_eq!(whole, !expected.contains(&ColumnValue::Unchanged));
            prop_assert_eq!(out, body(&expected));
        }
    }

    #[test]
    fn a_flat_key_is_the_bytes_of_its_column() {
        let mut shape = shape(&["value", "key"], &[1]);
        shape.flat_key = true;
        let key = key(
            &shape,
            &body(&[ColumnValue::Null, ColumnValue::Binary(b"/a")]),
        )
        .unwrap();
        assert_eq!(key, b"/a");
        assert_eq!(
            key_columns(&shape, &key)
                .map(Result::unwrap)
                .collect::<Vec<_>>(),
            [b"/a"]
        );
    }

    #[test]
    fn a_key_that_is_null_or_missing_is_corrupt() {
        let shape = shape(&["a", "b"], &[1]);
        for value in [ColumnValue::Null, ColumnValue::Unchanged] {
            assert_eq!(
                key(&shape, &body(&[ColumnValue::Null, value]))
                    .unwrap_err()
                    .kind(),
                ErrorKind::Corrupt
            );
        }
        assert_eq!(
            key(&shape, &body(&[ColumnValue::Null])).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
    }

    #[test]
    fn a_new_column_is_filled_and_compared_by_name() {
        let old = shape(&["b", "a"], &[1]);
        let new = shape(&["a", "b", "c"], &[0]);
        let older = body(&[ColumnValue::Binary(b"B"), ColumnValue::Binary(b"A")]);
        let patch = body(&[
            ColumnValue::Binary(b"A"),
            ColumnValue::Unchanged,
            ColumnValue::Null,
        ]);
        let mut out = Vec::new();
        assert!(fill((&old, &older), (&new, &patch), &mut out).unwrap());
        assert_eq!(
            out,
            body(&[
                ColumnValue::Binary(b"A"),
                ColumnValue::Binary(b"B"),
                ColumnValue::Null
            ])
        );
        assert!(
            same((&old, &older), (&new, &out)).unwrap(),
            "a column that only the sink has is ignored"
        );
        assert!(
            !same((&new, &out), (&old, &older)).unwrap(),
            "the sink lacks a column of the source"
        );

        let hole = body(&[
            ColumnValue::Binary(b"A"),
            ColumnValue::Null,
            ColumnValue::Unchanged,
        ]);
        assert!(
            !fill((&old, &older), (&new, &hole), &mut Vec::new()).unwrap(),
            "the older row does not have this column"
        );
    }

    #[test]
    fn text_and_binary_are_never_compared() {
        let shape = shape(&["a"], &[0]);
        let text = body(&[ColumnValue::Text(b"1")]);
        let binary = body(&[ColumnValue::Binary(b"1")]);
        assert_eq!(
            same((&shape, &text), (&shape, &binary)).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        assert!(same((&shape, &text), (&shape, &text)).unwrap());
        assert!(!same((&shape, &text), (&shape, &body(&[ColumnValue::Null]))).unwrap());
        assert!(!same((&shape, &text), (&shape, &body(&[ColumnValue::Text(b"2")]))).unwrap());
    }
}
