//! Shows the rows of PostgreSQL tables as columns with JSON values. Pure.
//!
//! A body (an encoded row) holds each value in text or binary form. The `send` functions in PostgreSQL's
//! `src/backend/utils/adt` define the binary forms. For the types in [`TYPES`], both forms give the same JSON. A value
//! of any other type is not decoded: the JSON shows its text, or the bytes of its binary form. Only NULL is null.

use std::fmt::Write as _;
use std::sync::Arc;

use driftless_core::convert::columns::{Columns, Description, Type, bytes, text};
use driftless_core::error::Result;
use driftless_core::model::{Row, Table};
use fallible_iterator::FallibleIterator as _;
use serde_json::Value as Json;

use crate::rowcodec::{self, Value};
use crate::shape::{Column, Shapes};

const JSONB: u32 = 3802;
const NUMERIC: u32 = 1700;

/// The object ids of a type and of its array type, and how its values are shown.
const TYPES: &[(u32, u32, Type)] = &[
    (16, 1000, Type::Boolean),
    (17, 1001, Type::Bytes),
    (19, 1003, Type::Text),
    (20, 1016, Type::Int64),
    (21, 1005, Type::Int16),
    (23, 1007, Type::Int32),
    (25, 1009, Type::Text),
    (114, 199, Type::Json),
    (142, 143, Type::Text),
    (700, 1021, Type::Float),
    (701, 1022, Type::Double),
    (1042, 1014, Type::Text),
    (1043, 1015, Type::Text),
    (1082, 1182, Type::Date),
    (1083, 1183, Type::Time),
    (1114, 1115, Type::Timestamp),
    (1184, 1185, Type::ZonedTimestamp),
    (NUMERIC, 1231, Type::Text),
    (2950, 2951, Type::Uuid),
    (JSONB, 3807, Type::Json),
];

/// PostgreSQL counts time from the year 2000, which is this many days after 1970.
const DAYS_TO_2000: i64 = 10_957;
const DAY: i64 = 86_400_000_000;
/// The calendar repeats after 400 years. That maps PostgreSQL's years into the range of `jiff`.
const ERA: i64 = 146_097 * DAY;

/// Decodes the rows of any PostgreSQL table into JSON columns.
#[derive(Default)]
pub(crate) struct PgColumns(Shapes);

impl Columns for PgColumns {
    fn describe(&self, table: &Arc<Table>) -> Result<Description> {
        if table.is_pseudo() {
            let columns = vec![
                ("name".into(), Type::Text),
                ("last_value".into(), Type::Text),
            ];
            return Ok(Description {
                name: table.name.clone(),
                columns,
                key: vec![0],
                ..Description::default()
            });
        }
        let shape = self.0.get(table)?;
        let layout: Vec<_> = shape
            .columns
            .iter()
            .map(|one| (&one.name, one.type_oid, one.binary))
            .collect();
        Ok(Description {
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

    fn key(&self, table: &Arc<Table>, key: &[u8]) -> Result<Vec<Json>> {
        if table.is_pseudo() {
            return Ok(vec![text(key)]);
        }
        let shape = self.0.get(table)?;
        let columns = rowcodec::key_columns(&shape, key).zip(&shape.key);
        // Two keys that cannot be decoded must still differ.
        let exact = |column: &Column, value| {
            json(column, value, column.binary).unwrap_or_else(|| text(value))
        };
        columns
            .map(|(value, index)| Ok(exact(&shape.columns[*index], value?)))
            .collect()
    }

    fn values(&self, row: Row<'_>) -> Result<Vec<Json>> {
        if row.table.is_pseudo() {
            return Ok(vec![text(row.key), text(row.body)]);
        }
        let shape = self.0.get(row.table)?;
        let shown = |column, value: Value<'_>| {
            json(column, value.bytes()?, matches!(value, Value::Binary(_)))
        };
        let values = rowcodec::Columns::expect(row.body, shape.columns.len())?.zip(&shape.columns);
        values
            .map(|(value, column)| Ok(shown(column, value?).unwrap_or_default()))
            .collect()
    }

    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool> {
        super::convert::fill(&self.0, older, patch, out)
    }
}

/// Returns the object id of the column's type, or of its base type if it is a domain.
fn oid(column: &Column) -> u32 {
    if column.base_oid == 0 {
        column.type_oid
    } else {
        column.base_oid
    }
}

fn type_of(column: &Column) -> Type {
    let oid = oid(column);
    match TYPES
        .iter()
        .find(|(own, array, _)| *own == oid || (*array == oid && column.binary))
    {
        Some((own, _, kind)) if *own == oid => *kind,
        Some((_, _, element)) => Type::List(element),
        // The binary form of enums and string types is their text.
        None if !column.binary || matches!(column.category, 'E' | 'S') => Type::Text,
        None => Type::Bytes,
    }
}

fn json(column: &Column, value: &[u8], is_binary: bool) -> Option<Json> {
    if is_binary {
        of_binary(type_of(column), oid(column), value)
    } else {
        of_text(type_of(column), value)
    }
}

fn of_binary(kind: Type, oid: u32, value: &[u8]) -> Option<Json> {
    let int32 = || value.try_into().ok().map(i32::from_be_bytes);
    let int64 = || value.try_into().ok().map(i64::from_be_bytes);
    Some(match kind {
        Type::Boolean => (value == [1]).into(),
        Type::Int16 => i16::from_be_bytes(value.try_into().ok()?).into(),
        Type::Int32 => int32()?.into(),
        Type::Int64 | Type::Time => int64()?.into(),
        // Go through the shortest text, so that 0.1 does not become 0.10000000149.
        Type::Float => {
            return of_text(
                kind,
                f32::from_be_bytes(value.try_into().ok()?)
                    .to_string()
                    .as_bytes(),
            );
        }
        Type::Double => float(f64::from_be_bytes(value.try_into().ok()?)),
        Type::Text if oid == NUMERIC => numeric(value)?.into(),
        // Skip the version byte of `jsonb`.
        Type::Json if oid == JSONB => text(value.get(1..)?),
        Type::Text | Type::Json => text(value),
        Type::Bytes => bytes(value),
        Type::Uuid => uuid::Uuid::from_slice(value).ok()?.to_string().into(),
        Type::Date => date(int32()?),
        Type::Timestamp => timestamp(int64()?)?,
        Type::ZonedTimestamp => zoned(int64()?)?.into(),
        Type::List(element) => {
            let array = postgres_protocol::types::array_from_sql(value).ok()?;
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

fn of_text(kind: Type, value: &[u8]) -> Option<Json> {
    let Ok(form) = std::str::from_utf8(value) else {
        return Some(text(value));
    };
    let micros =
        |zone| Some(since_2000(form, zone)?.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
    Some(match kind {
        Type::Boolean => (form == "t").into(),
        Type::Int16 | Type::Int32 | Type::Int64 => form.parse::<i64>().ok()?.into(),
        Type::Float | Type::Double => float(form.parse().ok()?),
        Type::Bytes => bytes(&hex::decode(form.strip_prefix("\\x")?).ok()?),
        Type::Date => date(
            since_2000(form, " 00:00Z")?
                .div_euclid(DAY.into())
                .clamp(i32::MIN.into(), i32::MAX.into()) as i32,
        ),
        Type::Time if form == "24:00:00" => DAY.into(),
        Type::Time => format!("1970-01-01 {form}Z")
            .parse::<jiff::Timestamp>()
            .ok()?
            .as_microsecond()
            .into(),
        Type::Timestamp => timestamp(micros("Z")?)?,
        Type::ZonedTimestamp => zoned(micros("")?)?.into(),
        Type::Text | Type::Json | Type::Uuid | Type::List(_) => text(value),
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
        let cases: [(Type, &str, &[u8]); 8] = [
            (Type::Boolean, "t", &[1]),
            (Type::Int16, "-2", &[0xff, 0xfe]),
            (Type::Float, "0.1", &0.1_f32.to_be_bytes()),
            (Type::Bytes, "\\x00ff", &[0, 0xff]),
            (Type::Date, "1999-12-31", &(-1_i32).to_be_bytes()),
            (Type::Time, "00:00:01.5", &1_500_000_i64.to_be_bytes()),
            (Type::Timestamp, "2000-01-02 00:00:01.5", &second_day),
            (
                Type::ZonedTimestamp,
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
