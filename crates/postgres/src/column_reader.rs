//! Shows the rows of PostgreSQL tables as columns with JSON values. Pure.
//!
//! A body (an encoded row) holds each value in text or binary form. The `send` functions in PostgreSQL's
//! `src/backend/utils/adt` define the binary forms. For the types in [`TYPES`], both forms give the same JSON. A value
//! of any other type is not decoded: the JSON shows its text, or the bytes of its binary form. Only NULL is null.

use std::fmt::Write as _;
use std::sync::Arc;

use driftless_core::convert::column_reader::{ColumnReader, ColumnType, TableColumns, bytes, text};
use driftless_core::error::Result;
use driftless_core::model::{RowChange, SourceTable};
use fallible_iterator::FallibleIterator as _;
use serde_json::Value as Json;

use crate::row_body::{self, ColumnValue};
use crate::table_definition::{ColumnDefinition, TableDefinitionCache};

const JSONB: u32 = 3802;
const NUMERIC: u32 = 1700;
/// LIMIT: dimensions of an array, PostgreSQL's `MAXDIM`. Each is one more level of JSON, and of the stack.
const DIMENSIONS_MAX: usize = 6;

/// The object ids of a type and of its array type, and how its values are shown.
const TYPES: &[(u32, u32, ColumnType)] = &[
    (16, 1000, ColumnType::Boolean),
    (17, 1001, ColumnType::Bytes),
    (19, 1003, ColumnType::Text),
    (20, 1016, ColumnType::Int64),
    (21, 1005, ColumnType::Int16),
    (23, 1007, ColumnType::Int32),
    (25, 1009, ColumnType::Text),
    (114, 199, ColumnType::Json),
    (142, 143, ColumnType::Text),
    (700, 1021, ColumnType::Float),
    (701, 1022, ColumnType::Double),
    (1042, 1014, ColumnType::Text),
    (1043, 1015, ColumnType::Text),
    (1082, 1182, ColumnType::Date),
    (1083, 1183, ColumnType::Time),
    (1114, 1115, ColumnType::Timestamp),
    (1184, 1185, ColumnType::ZonedTimestamp),
    (NUMERIC, 1231, ColumnType::Text),
    (2950, 2951, ColumnType::Uuid),
    (JSONB, 3807, ColumnType::Json),
];

/// PostgreSQL counts time from the year 2000, which is this many days after 1970.
const DAYS_TO_2000: i64 = 10_957;
const DAY: i64 = 86_400_000_000;
/// The calendar repeats after 400 years. That maps PostgreSQL's years into the range of `jiff`.
const ERA: i64 = 146_097 * DAY;

/// Decodes the rows of any PostgreSQL table into JSON columns.
#[derive(Default)]
pub struct PostgresColumnReader(TableDefinitionCache);

impl ColumnReader for PostgresColumnReader {
    fn describe(&self, table: &Arc<SourceTable>) -> Result<TableColumns> {
        if table.is_pseudo() {
            let columns = vec![
                ("name".into(), ColumnType::Text),
                ("last_value".into(), ColumnType::Text),
            ];
            return Ok(TableColumns {
                name: table.name.clone(),
                columns,
                key: vec![0],
                ..TableColumns::default()
            });
        }
        let shape = self.0.get(table)?;
        let layout: Vec<_> = shape
            .columns
            .iter()
            .map(|one| (&one.name, one.type_oid, one.binary))
            .collect();
        Ok(TableColumns {
            schema: shape.schema.clone(),
            name: shape.name.clone(),
            columns: shape
                .columns
                .iter()
                .map(|column| (column.name.clone(), type_of(column)))
                .collect(),
            key: shape.key.clone(),
            signature: serde_json::json!([layout, shape.key]).to_string(),
        })
    }

    fn key(&self, table: &Arc<SourceTable>, key: &[u8]) -> Result<Vec<Json>> {
        if table.is_pseudo() {
            return Ok(vec![text(key)]);
        }
        let shape = self.0.get(table)?;
        let columns = row_body::key_columns(&shape, key).zip(&shape.key);
        // Two keys that cannot be decoded must still differ.
        let exact = |column: &ColumnDefinition, value| {
            json(column, value, column.binary).unwrap_or_else(|| text(value))
        };
        columns
            .map(|(value, index)| Ok(exact(&shape.columns[*index], value?)))
            .collect()
    }

    fn values(&self, row: RowChange<'_>) -> Result<Vec<Json>> {
        if row.table.is_pseudo() {
            return Ok(vec![text(row.key), text(row.body)]);
        }
        let shape = self.0.get(row.table)?;
        let shown = |column, value: ColumnValue<'_>| {
            json(
                column,
                value.bytes()?,
                matches!(value, ColumnValue::Binary(_)),
            )
        };
        let values =
            row_body::ColumnValueIter::expect(row.body, shape.columns.len())?.zip(&shape.columns);
        values
            .map(|(value, column)| Ok(shown(column, value?).unwrap_or_default()))
            .collect()
    }

    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool> {
        super::item_codec::fill(&self.0, older, patch, out)
    }
}

/// Returns the object id of the column's type, or of its base type if it is a domain.
fn oid(column: &ColumnDefinition) -> u32 {
    if column.base_oid == 0 {
        column.type_oid
    } else {
        column.base_oid
    }
}

fn type_of(column: &ColumnDefinition) -> ColumnType {
    let oid = oid(column);
    match TYPES
        .iter()
        .find(|(own, array, _)| *own == oid || (*array == oid && column.binary))
    {
        Some((own, _, kind)) if *own == oid => *kind,
        Some((_, _, element)) => ColumnType::List(element),
        // The binary form of enums and string types is their text.
        None if !column.binary || matches!(column.category, 'E' | 'S') => ColumnType::Text,
        None => ColumnType::Bytes,
    }
}

fn json(column: &ColumnDefinition, value: &[u8], is_binary: bool) -> Option<Json> {
    if is_binary {
        of_binary(type_of(column), oid(column), value)
    } else {
        of_text(type_of(column), value)
    }
}

fn of_binary(kind: ColumnType, oid: u32, value: &[u8]) -> Option<Json> {
    let int32 = || value.try_into().ok().map(i32::from_be_bytes);
    let int64 = || value.try_into().ok().map(i64::from_be_bytes);
    Some(match kind {
        ColumnType::Boolean => (value == [1]).into(),
        ColumnType::Int16 => i16::from_be_bytes(value.try_into().ok()?).into(),
        ColumnType::Int32 => int32()?.into(),
        ColumnType::Int64 | ColumnType::Time => int64()?.into(),
        // Go through the shortest text, so that 0.1 does not become 0.10000000149.
        ColumnType::Float => {
            return of_text(
                kind,
                f32::from_be_bytes(value.try_into().ok()?)
                    .to_string()
                    .as_bytes(),
            );
        }
        ColumnType::Double => float(f64::from_be_bytes(value.try_into().ok()?)),
        ColumnType::Text if oid == NUMERIC => numeric(value)?.into(),
        // Skip the version byte of `jsonb`.
        ColumnType::Json if oid == JSONB => text(value.get(1..)?),
        ColumnType::Text | ColumnType::Json => text(value),
        ColumnType::Bytes => bytes(value),
        ColumnType::Uuid => uuid::Uuid::from_slice(value).ok()?.to_string().into(),
        ColumnType::Date => date(int32()?),
        ColumnType::Timestamp => timestamp(int64()?)?,
        ColumnType::ZonedTimestamp => zoned(int64()?)?.into(),
        ColumnType::List(element) => {
            let array = postgres_protocol::types::array_from_sql(value).ok()?;
            // `collect` allocates for as many elements as the header claims. Each takes at least four bytes.
            let (elements, _) = array.values().size_hint();
            if elements > value.len() / 4 || array.dimensions().count().ok()? > DIMENSIONS_MAX {
                return None;
            }

            let one = |value: Option<&[u8]>| {
                Ok(value.and_then(|value| of_binary(*element, array.element_type(), value)))
            };
            let mut values: Vec<Json> = array
                .values()
                .map(one)
                .map(|value| Ok(value.into()))
                .collect()
                .ok()?;
            for inner in array
                .dimensions()
                .skip(1)
                .collect::<Vec<_>>()
                .ok()?
                .iter()
                .rev()
            {
                values = values
                    .chunks(usize::try_from(inner.len).ok()?.max(1))
                    .map(Json::from)
                    .collect();
            }
            values.into()
        }
    })
}

fn of_text(kind: ColumnType, value: &[u8]) -> Option<Json> {
    let Ok(form) = std::str::from_utf8(value) else {
        return Some(text(value));
    };
    let micros =
        |zone| Some(since_2000(form, zone)?.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
    Some(match kind {
        ColumnType::Boolean => (form == "t").into(),
        ColumnType::Int16 | ColumnType::Int32 | ColumnType::Int64 => {
            form.parse::<i64>().ok()?.into()
        }
        ColumnType::Float | ColumnType::Double => float(form.parse().ok()?),
        ColumnType::Bytes => bytes(&hex::decode(form.strip_prefix("\\x")?).ok()?),
        ColumnType::Date => date(
            since_2000(form, " 00:00Z")?
                .div_euclid(DAY.into())
                .clamp(i32::MIN.into(), i32::MAX.into()) as i32,
        ),
        ColumnType::Time if form == "24:00:00" => DAY.into(),
        ColumnType::Time => format!("1970-01-01 {form}Z")
            .parse::<jiff::Timestamp>()
            .ok()?
            .as_microsecond()
            .into(),
        ColumnType::Timestamp => timestamp(micros("Z")?)?,
        ColumnType::ZonedTimestamp => zoned(micros("")?)?.into(),
        ColumnType::Text | ColumnType::Json | ColumnType::Uuid | ColumnType::List(_) => text(value),
    })
}

/// JSON has only finite numbers. The others are texts, as Kafka Connect writes them.
fn float(number: f64) -> Json {
    if number.is_finite() {
        number.into()
    } else {
        number.to_string().replace("inf", "Infinity").into()
    }
}

/// Converts days since 2000. As in PostgreSQL, the least and the greatest number are the infinities.
fn date(days: i32) -> Json {
    if days == i32::MIN {
        days
    } else {
        days.saturating_add(DAYS_TO_2000 as i32)
    }
    .into()
}

/// Converts microseconds since 2000. The numbers for the infinities are Debezium's.
fn timestamp(micros: i64) -> Option<Json> {
    let since_1970 = match micros {
        i64::MIN => -9_223_372_036_832_400_000,
        i64::MAX => 9_223_372_036_825_200_000,
        _ => i128::from(micros) + i128::from(DAYS_TO_2000 * DAY),
    };
    serde_json::Number::from_i128(since_1970).map(Json::Number)
}

/// Writes microseconds since 2000 in ISO 8601, where 1 BC is the year 0.
fn zoned(micros: i64) -> Option<String> {
    let within = jiff::Timestamp::from_microsecond(micros.rem_euclid(ERA) + DAYS_TO_2000 * DAY)
        .ok()?
        .to_string();
    let (year, rest) = within.split_at_checked(4)?;
    Some(
        match (
            micros,
            year.parse::<i64>().ok()? + 400 * micros.div_euclid(ERA),
        ) {
            (i64::MIN, _) => "-infinity".into(),
            (i64::MAX, _) => "infinity".into(),
            (_, year @ 0..=9999) => format!("{year:04}{rest}"),
            (_, year) => format!("{year:+05}{rest}"),
        },
    )
}

/// Reads a date or a timestamp in the style `ISO` as microseconds since 2000. `end` is what it lacks to be a time in UTC.
fn since_2000(form: &str, end: &str) -> Option<i128> {
    if let Some(sign) = form.strip_suffix("infinity") {
        return Some(if sign.is_empty() {
            i128::MAX
        } else {
            i128::MIN
        });
    }
    let (year, rest) = form.trim_end_matches(" BC").split_once('-')?;
    let year = i128::from(year.parse::<u32>().ok()?);
    let years = if form.ends_with(" BC") {
        1 - year
    } else {
        year
    } - 2000;
    let within: jiff::Timestamp = format!("{}-{rest}{end}", 2000 + years.rem_euclid(400))
        .parse()
        .ok()?;
    Some(
        i128::from(within.as_microsecond() - DAYS_TO_2000 * DAY)
            + years.div_euclid(400) * i128::from(ERA),
    )
}

/// Converts a binary `numeric` to text. The input is a list of 16-bit numbers: digit count, weight of the first digit,
/// sign, decimal places, and then the digits in base 10 000.
fn numeric(value: &[u8]) -> Option<String> {
    let words: Vec<u16> = value
        .as_chunks::<2>()
        .0
        .iter()
        .copied()
        .map(u16::from_be_bytes)
        .collect();
    let ([_, weight, sign, places], digits) = words.split_first_chunk()?;
    let mut out = match sign {
        0 => String::new(),
        0x4000 => "-".to_owned(),
        0xd000 => return Some("Infinity".into()),
        0xf000 => return Some("-Infinity".into()),
        _ => return Some("NaN".into()),
    };
    let weight = i32::from(weight.cast_signed());
    let digit = |power: i32| {
        usize::try_from(weight - power)
            .ok()
            .and_then(|at| digits.get(at))
            .copied()
            .unwrap_or(0)
    };
    write!(out, "{}", digit(weight.max(0))).ok()?;
    (0..weight)
        .rev()
        .try_for_each(|power| write!(out, "{:04}", digit(power)))
        .ok()?;
    if *places > 0 {
        let end = out.len() + 1 + usize::from(*places);
        out.push('.');
        (1..=i32::from(places.div_ceil(4)))
            .try_for_each(|place| write!(out, "{:04}", digit(-place)))
            .ok()?;
        out.truncate(end);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_has_at_most_six_dimensions() {
        let shown = |dimensions: i32| {
            let mut words = vec![dimensions, 0, 23];
            words.extend([1, 1].repeat(dimensions as usize));
            words.extend([4, 7]);
            let value: Vec<_> = words.into_iter().flat_map(i32::to_be_bytes).collect();
            of_binary(ColumnType::List(&ColumnType::Int32), 1007, &value)
        };
        assert_eq!(shown(6).unwrap().to_string(), "[[[[[[7]]]]]]");
        assert_eq!(shown(7), None);
    }

    #[test]
    fn a_numeric_keeps_all_its_digits() {
        let shown = |words: &[u16]| {
            numeric(
                &words
                    .iter()
                    .flat_map(|word| word.to_be_bytes())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(shown(&[0, 0, 0, 0]).unwrap(), "0");
        assert_eq!(
            shown(&[3, 1, 0x4000, 2, 1, 2345, 6700]).unwrap(),
            "-12345.67"
        );
        assert_eq!(shown(&[1, 2, 0, 0, 7]).unwrap(), "700000000");
        assert_eq!(shown(&[1, 0xfffe, 0, 5, 1000]).unwrap(), "0.00001");
        assert_eq!(shown(&[0, 0]), None);
    }

    #[test]
    fn text_and_binary_forms_give_the_same_value() {
        let second_day = (DAY + 1_500_000).to_be_bytes();
        let cases: [(ColumnType, &str, &[u8]); 8] = [
            (ColumnType::Boolean, "t", &[1]),
            (ColumnType::Int16, "-2", &[0xff, 0xfe]),
            (ColumnType::Float, "0.1", &0.1_f32.to_be_bytes()),
            (ColumnType::Bytes, "\\x00ff", &[0, 0xff]),
            (ColumnType::Date, "1999-12-31", &(-1_i32).to_be_bytes()),
            (ColumnType::Time, "00:00:01.5", &1_500_000_i64.to_be_bytes()),
            (ColumnType::Timestamp, "2000-01-02 00:00:01.5", &second_day),
            (
                ColumnType::ZonedTimestamp,
                "2000-01-02 01:00:01.5+01",
                &second_day,
            ),
        ];
        for (kind, form, binary) in cases {
            assert_eq!(
                of_text(kind, form.as_bytes()).unwrap(),
                of_binary(kind, 0, binary).unwrap(),
                "{kind:?}"
            );
        }
    }
}
