//! Answers the calls of DynamoDB Streams: ListStreams, DescribeStream, GetShardIterator and GetRecords.

use serde_json::{Value as Json, json};

use crate::error::{Error, ExceptionKind, Result};
use crate::faults::InjectedFault;
use crate::input::CallParameters;
use crate::stream::{
    IteratorPosition, ShardDescription, ShardIterator, StreamRecord, StreamShard, TableStream,
    listing,
};
use crate::table::{key_schema, seconds};
use crate::wire;
use crate::world::SimulatedService;

/// LIMIT: shards or streams in a page, as documented.
const PAGE: u64 = 100;
/// LIMIT: records in a page, as documented.
const RECORDS: u64 = 1000;
/// LIMIT: bytes in a page, as documented.
const BYTES: usize = 1 << 20;

fn stream<'a>(world: &'a SimulatedService, arn: &str) -> Result<&'a TableStream> {
    world.streams.get(arn).ok_or_else(|| {
        Error::new(
            ExceptionKind::ResourceNotFound,
            format!("Requested resource not found: Stream: {arn} not found"),
        )
    })
}

fn size(limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Answers a ListStreams request.
pub fn list(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("ListStreams", 0)?;
    let limit = input.number("Limit", 1, PAGE)?.unwrap_or(PAGE);
    let table = input.text("TableName")?;
    let after = input.text("ExclusiveStartStreamArn")?.unwrap_or_default();
    let wanted = |stream: &&TableStream| {
        table.is_none_or(|table| stream.table == table) && stream.arn.as_str() > after
    };
    let mut found = world.streams.values().filter(wanted);
    let page: Vec<&TableStream> = found.by_ref().take(size(limit)).collect();
    let last = found
        .next()
        .and(page.last())
        .map(|last| last.arn.as_str().into());
    let one = |stream: &&TableStream| json!({ "StreamArn": stream.arn, "TableName": stream.table, "StreamLabel": stream.label });
    Ok(wire::present([
        ("Streams", Some(page.iter().map(one).collect())),
        ("LastEvaluatedStreamArn", last),
    ]))
}

fn shard(view: &ShardDescription) -> Json {
    let mut range = json!({ "StartingSequenceNumber": view.start.to_string() });
    if let Some(end) = view.end {
        range["EndingSequenceNumber"] = end.to_string().into();
    }
    let mut json = json!({ "ShardId": view.id, "SequenceNumberRange": range });
    if let Some(parent) = &view.parent {
        json["ParentShardId"] = parent.as_str().into();
    }
    json
}

/// Answers a DescribeStream request.
pub fn describe(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let limit = world.options.describe_stream_per_second;
    world.admit("DescribeStream", limit)?;
    let stream = stream(world, input.required_text("StreamArn")?)?;
    let limit = input.number("Limit", 1, PAGE)?.unwrap_or(PAGE);
    let parent = match input.part("ShardFilter")? {
        None => None,
        Some(filter) => match filter.text("Type")? {
            Some("CHILD_SHARDS") => Some(filter.required_text("ShardId")?),
            other => {
                let value = format!("'{}'", other.unwrap_or("null"));
                return Err(Error::constraint(
                    "shardFilter.type",
                    &value,
                    "satisfy enum value set: [CHILD_SHARDS]",
                ));
            }
        },
    };
    let after = input.text("ExclusiveStartShardId")?;
    let mut views = listing(stream, parent, after, world.now, &world.options);
    let more = views.len() > size(limit);
    views.truncate(size(limit));
    let mut description = json!({
        "StreamArn": stream.arn,
        "StreamLabel": stream.label,
        "StreamStatus": if stream.ended.is_some() { "DISABLED" } else { "ENABLED" },
        "StreamViewType": stream.view,
        "CreationRequestDateTime": seconds(stream.created),
        "TableName": stream.table,
        "KeySchema": key_schema(&stream.schema),
        "Shards": views.iter().map(shard).collect::<Vec<_>>(),
    });
    if let Some(last) = views.last().filter(|_| more) {
        description["LastEvaluatedShardId"] = last.id.as_str().into();
    }
    Ok(json!({ "StreamDescription": description }))
}

fn trimmed() -> Error {
    Error::new(
        ExceptionKind::TrimmedDataAccess,
        "The operation attempted to read past the oldest stream record in a shard: the requested sequence number is older than \
         the trim horizon",
    )
}

/// Returns the position at which a new iterator begins.
fn begin(
    world: &SimulatedService,
    shard: &StreamShard,
    input: &CallParameters<'_>,
) -> Result<IteratorPosition> {
    let kind = input.required_text("ShardIteratorType")?;
    let oldest = shard
        .trimmed
        .map_or(IteratorPosition::At(shard.start), IteratorPosition::After);
    match kind {
        "TRIM_HORIZON" => return Ok(oldest),
        "LATEST" => return Ok(IteratorPosition::After(shard.newest(world.now))),
        "AT_SEQUENCE_NUMBER" | "AFTER_SEQUENCE_NUMBER" => {}
        other => {
            let must = "satisfy enum value set: [AFTER_SEQUENCE_NUMBER, LATEST, AT_SEQUENCE_NUMBER, TRIM_HORIZON]";
            return Err(Error::constraint(
                "shardIteratorType",
                &format!("'{other}'"),
                must,
            ));
        }
    }
    let text = input.text("SequenceNumber")?.ok_or_else(|| {
        Error::invalid(format!(
            "ShardIteratorType {kind} requires a SequenceNumber"
        ))
    })?;
    let wrong = || {
        Error::invalid(format!(
            "Invalid SequenceNumber: {text} does not belong to shard {}",
            shard.id
        ))
    };
    if !(21..=40).contains(&text.len()) {
        return Err(Error::constraint(
            "sequenceNumber",
            &format!("'{text}'"),
            "have length between 21 and 40",
        ));
    }
    let sequence: u128 = text.parse().map_err(|_| wrong())?;
    if !shard.covers(sequence) {
        return Err(wrong());
    }
    if shard.trimmed.is_some_and(|trimmed| sequence <= trimmed) {
        return Err(trimmed());
    }
    Ok(if kind == "AT_SEQUENCE_NUMBER" {
        IteratorPosition::At(sequence)
    } else {
        IteratorPosition::After(sequence)
    })
}

/// Answers a GetShardIterator request.
pub fn iterator(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    world.admit("GetShardIterator", 0)?;
    let arn = input.required_text("StreamArn")?;
    let id = input.required_text("ShardId")?;
    let stream = stream(world, arn)?;
    let shard = stream.shard(id).ok_or_else(|| {
        Error::new(
            ExceptionKind::ResourceNotFound,
            "Requested resource not found: Shard does not exist",
        )
    })?;
    let from = begin(world, shard, input)?;
    if world.fault == Some(InjectedFault::TrimmedData) {
        return Err(trimmed());
    }
    let oldest = world
        .now
        .saturating_sub(world.options.retention_seconds * 1000);
    let looked = match input.text("ShardIteratorType")? {
        Some("LATEST") => world.now,
        _ => shard.before(from.next()).max(oldest),
    };
    let stream = arn.to_owned();
    let shard = id.to_owned();
    let token = ShardIterator {
        stream,
        shard,
        from,
        looked,
        issued: world.now,
        reader: world.rng.next(),
    };
    Ok(json!({ "ShardIterator": token.text() }))
}

fn record(stream: &TableStream, record: &StreamRecord, region: &str) -> Json {
    let mut dynamodb = json!({
        // The service gives this time in whole seconds.
        "ApproximateCreationDateTime": record.at / 1000,
        "Keys": wire::item_json(&record.keys),
        "SequenceNumber": record.sequence.to_string(),
        "SizeBytes": record.size,
        "StreamViewType": stream.view,
    });
    if let Some(item) = &record.new {
        dynamodb["NewImage"] = wire::item_json(item);
    }
    if let Some(item) = &record.old {
        dynamodb["OldImage"] = wire::item_json(item);
    }
    let mut json = json!({
        "eventID": format!("{:016x}{:016x}", record.id.0, record.id.1),
        "eventName": record.event,
        "eventVersion": "1.1",
        "eventSource": "aws:dynamodb",
        "awsRegion": region,
        "dynamodb": dynamodb,
    });
    if record.by_service {
        json["userIdentity"] =
            json!({ "PrincipalId": "dynamodb.amazonaws.com", "Type": "Service" });
    }
    json
}

/// Parses the iterator of a GetRecords request, and fails if it can no longer be used.
fn usable(world: &SimulatedService, text: &str) -> Result<ShardIterator> {
    let token =
        ShardIterator::parse(text).ok_or_else(|| Error::invalid("Invalid ShardIterator"))?;
    let life = world.options.iterator_seconds * 1000;
    if token.issued + life <= world.now || world.fault == Some(InjectedFault::ExpiredIterator) {
        return Err(Error::new(
            ExceptionKind::ExpiredIterator,
            "The shard iterator has expired and can no longer be used to retrieve stream records",
        ));
    }
    Ok(token)
}

/// Answers a GetRecords request.
pub fn records(world: &mut SimulatedService, input: &CallParameters<'_>) -> Result<Json> {
    let limit = input.number("Limit", 1, RECORDS)?.unwrap_or(RECORDS);
    let token = usable(world, input.required_text("ShardIterator")?)?;
    let now = world.now;
    let fault = world.fault;
    let readers = world.options.readers_per_shard;
    let calls = world.options.get_records_per_second;
    let gone = || {
        Error::new(
            ExceptionKind::ResourceNotFound,
            "Invalid ShardId in ShardIterator",
        )
    };
    stream(world, &token.stream)?;
    let shard = world
        .streams
        .get_mut(&token.stream)
        .and_then(|stream| stream.shard_mut(&token.shard))
        .ok_or_else(gone)?;
    if fault == Some(InjectedFault::Throttle) {
        return Err(Error::new(
            ExceptionKind::LimitExceeded,
            "Rate exceeded for shard",
        ));
    }
    let admitted = shard.readers.call(token.reader, now, readers, calls);
    admitted.map_err(|why| Error::new(ExceptionKind::LimitExceeded, why))?;
    let next = token.from.next();
    if fault == Some(InjectedFault::TrimmedData)
        || shard.trimmed.is_some_and(|trimmed| next <= trimmed)
    {
        return Err(trimmed());
    }
    let limit = match fault {
        Some(InjectedFault::EmptyPage) => 0,
        Some(InjectedFault::ShortPage) => size(limit).min(3),
        _ => size(limit),
    };
    let stream = stream(world, &token.stream)?;
    let shard = stream.shard(&token.shard).ok_or_else(gone)?;
    let from = shard
        .records
        .partition_point(|record| record.sequence < next);
    let until = match world.options.page_seconds {
        0 => now,
        seconds => now.min(token.looked + seconds * 1000),
    };
    let can_be_read = |record: &&StreamRecord| record.visible <= now && record.at <= until;
    let mut bytes = 0;
    let mut page: Vec<&StreamRecord> = Vec::new();
    for one in shard
        .records
        .range(from..)
        .take_while(can_be_read)
        .take(limit)
    {
        // A record that is larger than a page gets a page of its own.
        if bytes + one.size > BYTES && !page.is_empty() {
            break;
        }
        bytes += one.size;
        page.push(one);
    }
    let ended = shard.closed.is_some_and(|closed| closed.at <= until)
        && from + page.len() == shard.records.len();
    let region = &world.options.region;
    let records = page.iter().map(|one| record(stream, one, region)).collect();
    // The last page of a closed shard may have records. Only the missing next iterator marks it as the last one.
    let next = (!ended || fault == Some(InjectedFault::EmptyPage)).then(|| {
        // The next page begins after this page's last record. If this page is empty, the next one searches on from the
        // time at which this one stopped.
        let (from, looked) = match page.last() {
            Some(one) => (IteratorPosition::After(one.sequence), one.at),
            None if fault == Some(InjectedFault::EmptyPage) => (token.from, token.looked),
            None => (token.from, until),
        };
        ShardIterator {
            from,
            looked,
            issued: now,
            ..token
        }
        .text()
        .into()
    });
    Ok(wire::present([
        ("Records", Some(records)),
        ("NextShardIterator", next),
    ]))
}
