//! Answers Query and Scan, of a table or an index, page by page.

use std::ops::Bound;
use std::sync::Arc;

use serde_json::Value as Json;

use super::read::read_units;
use super::write::units;
use crate::error::{Error, Result};
use crate::expression::{
    AttributePath, Comparator, ConditionExpression, ExpressionPlaceholders, KeyCondition,
    SortCondition, condition, key_condition, project, projection,
};
use crate::faults::InjectedFault;
use crate::input::CallParameters;
use crate::table::{KeySchema, PrimaryKey, ScanPosition, SecondaryIndex, SimulatedTable};
use crate::value::{AttributeMap, SimulatedValue, item_size};
use crate::wire;
use crate::world::{SimulatedService, capacity};

/// LIMIT: how many bytes a page reads before it ends, as documented.
const PAGE: usize = 1 << 20;
/// LIMIT: segments of a parallel scan, as documented.
const SEGMENTS: u64 = 1_000_000;

/// An item with its place in the index and its place in the table. The first is `None` if no index is read.
type PositionedItem<'a> = (
    Option<ScanPosition>,
    &'a ScanPosition,
    &'a Arc<AttributeMap>,
);
/// The places in the index and in the table after which a page begins. The first is `None` if no index is read.
type PageStart = (Option<ScanPosition>, ScanPosition);

/// The parameters that Query and Scan share.
struct ReadParameters {
    table: String,
    index: Option<SecondaryIndex>,
    filter: Option<ConditionExpression>,
    projection: Option<Vec<AttributePath>>,
    count: bool,
    limit: usize,
    start: Option<PageStart>,
}

fn read(
    world: &SimulatedService,
    input: &CallParameters<'_>,
    names: &mut ExpressionPlaceholders,
) -> Result<ReadParameters> {
    let table = world.table(input.required_text("TableName")?)?;
    let index = input
        .text("IndexName")?
        .map(|name| table.index(name).cloned())
        .transpose()?;
    if input.flag("ConsistentRead")? && index.as_ref().is_some_and(|index| !index.local) {
        return Err(Error::invalid(
            "Consistent reads are not supported on global secondary indexes",
        ));
    }
    let filter = input
        .text("FilterExpression")?
        .map(|text| condition(text, "FilterExpression", names))
        .transpose()?;
    let mut projection = input
        .text("ProjectionExpression")?
        .map(|text| projection(text, names))
        .transpose()?;
    let select = input.text("Select")?;
    match (select, &projection) {
        (None | Some("SPECIFIC_ATTRIBUTES"), Some(_))
        | (None | Some("ALL_ATTRIBUTES" | "COUNT"), None) => {}
        (Some("ALL_PROJECTED_ATTRIBUTES"), None) if index.is_some() => {}
        (Some(select), _) => {
            return Err(Error::invalid(format!(
                "Cannot specify {select} with this combination of parameters"
            )));
        }
    }
    // By default, an index returns the attributes that it holds.
    let held = index
        .as_ref()
        .and_then(|index| index.attributes(&table.schema));
    if let Some(held) = held.filter(|_| projection.is_none() && select != Some("ALL_ATTRIBUTES")) {
        projection = Some(
            held.into_iter()
                .map(|attribute| AttributePath {
                    attribute,
                    steps: Vec::new(),
                })
                .collect(),
        );
    }
    let start = input
        .json("ExclusiveStartKey")
        .map(|json| start(table, index.as_ref(), json))
        .transpose()?;
    let limit = input
        .number("Limit", 1, u64::from(u32::MAX))?
        .and_then(|n| usize::try_from(n).ok());
    Ok(ReadParameters {
        table: table.name.clone(),
        index,
        filter,
        projection,
        count: select == Some("COUNT"),
        limit: limit.unwrap_or(usize::MAX),
        start,
    })
}

fn start(table: &SimulatedTable, index: Option<&SecondaryIndex>, json: &Json) -> Result<PageStart> {
    let wrong = || Error::invalid("The provided starting key is invalid");
    let item = wire::item(json)?;
    let only = |schema: &KeySchema| -> AttributeMap {
        item.iter()
            .filter(|(name, _)| schema.has(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    };
    let expected =
        |name: &String| table.schema.has(name) || index.is_some_and(|index| index.schema.has(name));
    if !item.keys().all(expected) {
        return Err(wrong());
    }
    let key = table
        .schema
        .named(&only(&table.schema))
        .map_err(|_| wrong())?;
    let of_index = index
        .map(|index| {
            index
                .schema
                .named(&only(&index.schema))
                .map_err(|_| wrong())
        })
        .transpose()?;
    Ok((of_index.map(PrimaryKey::place), key.place()))
}

/// Returns the items of an index in the index's order, from the partition `hash` or from all partitions.
fn index_rows<'a>(
    table: &'a SimulatedTable,
    index: &SecondaryIndex,
    hash: Option<&SimulatedValue>,
) -> Vec<PositionedItem<'a>> {
    let row = |(place, item): (&'a ScanPosition, &'a Arc<AttributeMap>)| {
        let key = index.schema.index_key(item)?;
        hash.is_none_or(|hash| key.hash == *hash)
            .then(|| (Some(key.place()), place, item))
    };
    let mut rows: Vec<PositionedItem<'a>> = table.items().filter_map(row).collect();
    rows.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
    rows
}

/// Whether a key meets the condition on its sort key.
fn in_range(sort: Option<&SortCondition>, key: &PrimaryKey) -> bool {
    sort.is_none_or(|sort| key.range.as_ref().is_some_and(|range| sort.holds(range)))
}

/// Returns the lowest and the highest sort key that can meet a condition. A key between them may still fail it.
fn bounds(sort: Option<&SortCondition>) -> (Option<SimulatedValue>, SimulatedValue) {
    // This sort key comes after every other.
    let last = SimulatedValue::B(vec![0xff; 2048]);
    match sort {
        Some(SortCondition::Compare(Comparator::Equal, value)) => {
            (Some(value.clone()), value.clone())
        }
        Some(SortCondition::Compare(Comparator::Less | Comparator::AtMost, value)) => {
            (None, value.clone())
        }
        Some(SortCondition::Compare(_, value) | SortCondition::BeginsWith(value)) => {
            (Some(value.clone()), last)
        }
        Some(SortCondition::Between(low, high)) => (Some(low.clone()), high.clone()),
        None => (None, last),
    }
}

fn typed(schema: &KeySchema, keys: &KeyCondition) -> Result<()> {
    let wrong = || Error::parameter("Condition parameter type does not match schema type");
    if keys.hash.kind() != schema.hash.kind {
        return Err(wrong());
    }
    let (Some(sort), Some(range)) = (&keys.sort, &schema.range) else {
        return Ok(());
    };
    let values = match sort {
        SortCondition::Compare(_, value) => vec![value],
        SortCondition::BeginsWith(value) if range.kind == "N" => {
            return Err(Error::parameter(format!(
                "Invalid KeyConditionExpression: Incorrect operand type for operator or function; operator or function: \
                 begins_with, operand type: {}",
                value.kind()
            )));
        }
        SortCondition::BeginsWith(value) => vec![value],
        SortCondition::Between(low, high) => vec![low, high],
    };
    if values.iter().all(|value| value.kind() == range.kind) {
        Ok(())
    } else {
        Err(wrong())
    }
}

/// Answers a Query request.
pub fn query(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let mut names = input.names()?;
    let read = read(world, input, &mut names)?;
    let table = world.table(&read.table)?;
    let schema = read
        .index
        .as_ref()
        .map_or(&table.schema, |index| &index.schema);
    let text = input.text("KeyConditionExpression")?.ok_or_else(|| {
        Error::invalid("Either the KeyConditions or KeyConditionExpression parameter must be specified in the request.")
    })?;
    let range = schema.range.as_ref().map(|range| range.name.as_str());
    let keys = key_condition(text, &schema.hash.name, range, &mut names)?;
    names.all_used()?;
    typed(schema, &keys)?;
    if read
        .filter
        .as_ref()
        .is_some_and(|filter| filter.mentions(&|name| schema.has(name)))
    {
        return Err(Error::invalid(
            "Filter Expression can only contain non-primary key attributes: a key attribute is in the filter",
        ));
    }
    let forward = input
        .json("ScanIndexForward")
        .and_then(Json::as_bool)
        .unwrap_or(true);
    let sort = keys.sort.as_ref();
    if let Some(index) = &read.index {
        let mut rows = index_rows(table, index, Some(&keys.hash));
        rows.retain(|(place, _, _)| {
            place
                .as_ref()
                .is_some_and(|place| in_range(sort, &place.key))
        });
        if !forward {
            rows.reverse();
        }
        let behind = |row: &PositionedItem<'_>, start: &PageStart| {
            let order = (&row.0, row.1).cmp(&(&start.0, &start.1));
            if forward {
                order.is_gt()
            } else {
                order.is_lt()
            }
        };
        let rows = rows
            .into_iter()
            .filter(|row| read.start.as_ref().is_none_or(|start| behind(row, start)));
        let page = page(world, &read, rows)?;
        return answer(world, &read, input, page);
    }
    let (low, high) = bounds(sort);
    let place = |range: Option<SimulatedValue>| {
        PrimaryKey {
            hash: keys.hash.clone(),
            range,
        }
        .place()
    };
    let low = place(low);
    let high = place(Some(high));
    let start = read.start.as_ref().map(|(_, place)| place);
    let mut from = Bound::Included(&low);
    let mut to = Bound::Included(&high);
    match start {
        Some(start) if forward && *start >= low => from = Bound::Excluded(start),
        Some(start) if !forward && *start <= high => to = Bound::Excluded(start),
        _ => {}
    }
    let found = table
        .between(from, to)
        .filter(|(place, _)| in_range(sort, &place.key));
    let found = found.map(|(place, item)| (None, place, item));
    let page = if forward {
        page(world, &read, found)?
    } else {
        page(world, &read, found.rev())?
    };
    answer(world, &read, input, page)
}

/// Answers a Scan request.
pub fn scan(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let mut names = input.names()?;
    let read = read(world, input, &mut names)?;
    names.all_used()?;
    let total = input.number("TotalSegments", 1, SEGMENTS)?;
    let segment = input.number("Segment", 0, SEGMENTS - 1)?;
    let (low, high) = match (segment, total) {
        (None, None) => (0, u64::MAX),
        (Some(segment), Some(total)) if segment < total => {
            let step = u64::MAX / total;
            (
                segment * step,
                if segment + 1 == total {
                    u64::MAX
                } else {
                    (segment + 1) * step - 1
                },
            )
        }
        (Some(segment), Some(total)) => {
            return Err(Error::invalid(format!(
                "The Segment parameter is zero-based and must be less than parameter TotalSegments: Segment: {segment} is not \
                 less than TotalSegments: {total}"
            )));
        }
        (None, Some(_)) => {
            return Err(Error::invalid(
                "The Segment parameter is required but was not present in the request when parameter TotalSegments is present",
            ));
        }
        (Some(_), None) => {
            return Err(Error::invalid(
                "The TotalSegments parameter is required but was not present in the request when Segment parameter is present",
            ));
        }
    };
    let table = world.table(&read.table)?;
    if let Some(index) = &read.index {
        let rows = index_rows(table, index, None)
            .into_iter()
            .filter(|(place, primary, _)| {
                let place = place
                    .as_ref()
                    .expect("each row of an index has a place in the index");
                (low..=high).contains(&place.token)
                    && read.start.as_ref().is_none_or(|(index, start)| {
                        (Some(place), *primary) > (index.as_ref(), start)
                    })
            });
        let page = page(world, &read, rows)?;
        return answer(world, &read, input, page);
    }
    let first = ScanPosition {
        token: low,
        key: PrimaryKey {
            hash: SimulatedValue::S(String::new()),
            range: None,
        },
    };
    let from = match &read.start {
        Some((_, start)) if *start >= first => {
            if start.token > high {
                return Err(Error::invalid(
                    "The provided starting key is invalid: Invalid ExclusiveStartKey. Please use ExclusiveStartKey with correct \
                     Segment. TotalSegments",
                ));
            }
            Bound::Excluded(start)
        }
        _ => Bound::Included(&first),
    };
    let rows = table
        .between(from, Bound::Unbounded)
        .take_while(|(place, _)| place.token <= high);
    let page = page(world, &read, rows.map(|(place, item)| (None, place, item)))?;
    answer(world, &read, input, page)
}

struct QueryPage {
    items: Vec<AttributeMap>,
    scanned: usize,
    matched: usize,
    bytes: usize,
    last: Option<AttributeMap>,
}

fn page<'a>(
    world: &SimulatedService,
    read: &ReadParameters,
    rows: impl Iterator<Item = PositionedItem<'a>>,
) -> Result<QueryPage> {
    let table = world.table(&read.table)?;
    let mut page = QueryPage {
        items: Vec::new(),
        scanned: 0,
        matched: 0,
        bytes: 0,
        last: None,
    };
    let limit = if world.fault == Some(InjectedFault::ShortPage) {
        read.limit.min(7)
    } else {
        read.limit
    };
    for (of_index, place, item) in rows {
        page.scanned += 1;
        page.bytes += item_size(item);
        if read.filter.as_ref().is_none_or(|filter| filter.holds(item)) {
            page.matched += 1;
            if !read.count {
                page.items.push(
                    read.projection
                        .as_ref()
                        .map_or_else(|| (**item).clone(), |paths| project(item, paths)),
                );
            }
        }
        if page.scanned >= limit || page.bytes >= PAGE {
            let mut key = table.schema.item(&place.key);
            if let (Some(index), Some(place)) = (&read.index, of_index) {
                key.extend(index.schema.item(&place.key));
            }
            page.last = Some(key);
            break;
        }
    }
    Ok(page)
}

fn answer(
    world: &mut SimulatedService,
    read: &ReadParameters,
    input: &CallParameters<'_>,
    page: QueryPage,
) -> Result<Json> {
    world.charge(&read.table, units(page.bytes, 4096), false)?;
    let consumed = read_units(page.bytes, input.flag("ConsistentRead")?);
    Ok(wire::present([
        (
            "Items",
            (!read.count).then(|| page.items.iter().map(wire::item_json).collect()),
        ),
        ("Count", Some(page.matched.into())),
        ("ScannedCount", Some(page.scanned.into())),
        ("LastEvaluatedKey", page.last.as_ref().map(wire::item_json)),
        ("ConsumedCapacity", capacity(input, &read.table, consumed)?),
    ]))
}
