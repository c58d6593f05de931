//! Describes a table as DescribeTable does.

use jiff::Timestamp;
use serde_json::{Value as Json, json};

use super::schema::KeySchema;
use super::{SecondaryIndex, SimulatedTable};

/// Describes the key attributes of a table or an index.
pub fn key_schema(schema: &KeySchema) -> Json {
    let roles = ["HASH", "RANGE"];
    schema
        .attributes()
        .zip(roles)
        .map(|(key, role)| json!({ "AttributeName": key.name, "KeyType": role }))
        .collect()
}

/// Converts milliseconds to a time in the protocol, which is in seconds with a fraction.
pub fn seconds(milliseconds: u64) -> Json {
    let seconds = milliseconds as f64 / 1000.0;
    json!(seconds)
}

/// Formats a time in milliseconds since 1970. `format` is that of `strftime`.
pub fn utc(milliseconds: u64, format: &str) -> String {
    let time = i64::try_from(milliseconds)
        .ok()
        .and_then(|time| Timestamp::from_millisecond(time).ok());
    time.unwrap_or_default().strftime(format).to_string()
}

fn throughput(units: Option<&Json>) -> Json {
    let unit = |name: &str| units.map_or(json!(0), |units| units[name].clone());
    json!({
        "NumberOfDecreasesToday": 0,
        "ReadCapacityUnits": unit("ReadCapacityUnits"),
        "WriteCapacityUnits": unit("WriteCapacityUnits"),
    })
}

fn index(table: &SimulatedTable, index: &SecondaryIndex) -> Json {
    let held = table
        .items()
        .filter(|(_, item)| index.schema.index_key(item).is_some())
        .count();
    let mut json = json!({
        "IndexName": index.name,
        "IndexArn": format!("{}/index/{}", table.arn, index.name),
        "KeySchema": key_schema(&index.schema),
        "Projection": index.projection,
        "IndexSizeBytes": 0,
        "ItemCount": held,
    });
    if !index.local {
        json["IndexStatus"] = "ACTIVE".into();
        json["ProvisionedThroughput"] = throughput(index.throughput.as_ref());
    }
    json
}

/// Returns the description of a table. `view` is the view type of its stream, if a stream is on.
pub fn describe(table: &SimulatedTable, view: Option<&str>, now: u64) -> Json {
    let status = if now < table.busy.0 {
        table.busy.1
    } else {
        "ACTIVE"
    };
    let mut json = json!({
        "TableName": table.name,
        "TableArn": table.arn,
        "TableId": table.id,
        "TableStatus": status,
        "CreationDateTime": seconds(table.created),
        "AttributeDefinitions": table.definitions,
        "KeySchema": key_schema(&table.schema),
        "ItemCount": table.len(),
        "TableSizeBytes": table.bytes,
        "ProvisionedThroughput": throughput(table.throughput.as_ref()),
        "DeletionProtectionEnabled": table.protected,
    });
    if table.throughput.is_none() {
        json["BillingModeSummary"] = json!({
            "BillingMode": "PAY_PER_REQUEST",
            "LastUpdateToPayPerRequestDateTime": seconds(table.created),
        });
    }
    if let Some(most) = &table.most {
        json["OnDemandThroughput"] = most.clone();
    }
    if let Some(stream) = &table.latest_stream {
        json["LatestStreamArn"] = stream.as_str().into();
        json["LatestStreamLabel"] = stream.rsplit('/').next().unwrap_or_default().into();
    }
    if let Some(view) = view {
        json["StreamSpecification"] = json!({ "StreamEnabled": true, "StreamViewType": view });
    }
    for (name, local) in [
        ("GlobalSecondaryIndexes", false),
        ("LocalSecondaryIndexes", true),
    ] {
        let list: Vec<Json> = table
            .indexes
            .iter()
            .filter(|i| i.local == local)
            .map(|i| index(table, i))
            .collect();
        if !list.is_empty() {
            json[name] = list.into();
        }
    }
    json
}
