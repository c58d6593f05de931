//! A DynamoDB table as a side of a route, written and read by clients that share no code with driftless.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::boto::{BotoClient, DynamoDb, value};
use driftless_testkit::dynamodb::teleport_key;
use driftless_testkit::teleport::uuid;
use driftless_testkit::until::until;
use serde_json::{Value, json};

use crate::support::destination_observer::ObservedCommit;
use crate::support::route_side::{HotKeyVersions, kept_alive, number, turn};

/// Each turn is one transaction. As in Teleport, a keep-alive is a separate call that changes only the expiry.
pub fn turns(db: &Arc<DynamoDb>) -> Box<dyn FnMut(u64)> {
    let db = Arc::clone(db);
    let client = BotoClient::at(&db.server.url());
    let attributes = |text: &str, n: u64| {
        let mut all = value(text.as_bytes());
        all["Revision"] = json!({"S": uuid(n)});
        all
    };
    Box::new(move |n| {
        let mut all: Vec<(String, Option<Value>)> = turn(n)
            .into_iter()
            .map(|(key, text)| (key, text.map(|text| attributes(&text, n))))
            .collect();
        let (key, until, there) = kept_alive(n);
        let until = json!({"N": (until + 999_999).div_euclid(1_000_000).to_string()});
        if there {
            let set = json!({"TableName": db.table, "Key": teleport_key(&key),
                "UpdateExpression": "SET Expires = :at", "ExpressionAttributeValues": {":at": until}});
            client.call("update_item", &set);
        } else {
            let mut alive = attributes("alive", n);
            alive["Expires"] = until;
            all.push((key, Some(alive)));
        }
        client.write(&db.table, &all);
    })
}

/// The hot keys with their versions.
pub fn hot(db: &DynamoDb) -> HotKeyVersions {
    let query = json!({
        "TableName": db.table, "ConsistentRead": true,
        "KeyConditionExpression": "HashKey = :hash AND begins_with(FullPath, :prefix)",
        "ExpressionAttributeValues": {":hash": {"S": "teleport"}, ":prefix": {"S": "teleport/hot/"}},
    });
    let page = db.server.call("query", &query);
    page["Items"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|item| version(item, item))
        .collect()
}

/// The key and the version of an item, if it is a hot one. Without an image the version is 0.
fn version(keys: &Value, image: &Value) -> Option<(String, u64)> {
    let key = keys["FullPath"]["S"]
        .as_str()?
        .strip_prefix("teleport")
        .filter(|key| key.starts_with("/hot/"))?;
    let value = &image["Value"]["B"];
    // boto3 wraps bytes, the protocol does not.
    let bytes = value["bytes"]
        .as_str()
        .or(value.as_str())
        .map(|bytes| STANDARD.decode(bytes).unwrap());
    Some((
        key.to_owned(),
        bytes.map_or(0, |bytes| number(std::str::from_utf8(&bytes).unwrap())),
    ))
}

/// The records of hot keys in the table's stream, in order. `None` if the stream is off.
///
/// The others would not fit into memory: from an etcd source, each restart adds one for each key that has a lease.
pub fn hot_records(db: &DynamoDb) -> Option<Vec<Value>> {
    let table = db
        .server
        .call("describe_table", &json!({"TableName": db.table}))["Table"]
        .take();
    if table["StreamSpecification"]["StreamEnabled"] != true {
        return None;
    }
    let stream = &table["LatestStreamArn"];
    let call = |operation: &str, arguments: Value| {
        let mut said = None;
        until("the stream is no longer throttled", || {
            let error = &said
                .insert(db.server.service.call(operation, &arguments))
                .body["__type"];
            !error
                .as_str()
                .is_some_and(|error| error.contains("LimitExceeded"))
        });
        let said = said.unwrap();
        assert_eq!(said.status, 200, "{operation}: {}", said.body);
        said.body
    };
    let mut all = Vec::new();
    for shard in call("DescribeStream", json!({"StreamArn": stream}))["StreamDescription"]["Shards"]
        .as_array()?
    {
        let from = json!({"StreamArn": stream, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"});
        let mut iterator = call("GetShardIterator", from)["ShardIterator"].take();
        while !iterator.is_null() {
            let mut page = call("GetRecords", json!({"ShardIterator": iterator}));
            let records = page["Records"].as_array_mut().unwrap();
            if records.is_empty() {
                break;
            }
            let changes = records.iter_mut().map(|record| record["dynamodb"].take());
            all.extend(changes.filter(|change| version(&change["Keys"], &Value::Null).is_some()));
            iterator = page["NextShardIterator"].take();
        }
    }
    all.sort_by_cached_key(|record| sequence(&record["SequenceNumber"]));
    Some(all)
}

/// Orders sequence numbers, which are too long for an integer.
fn sequence(number: &Value) -> String {
    format!("{:0>40}", number.as_str().unwrap())
}

/// The writes of hot keys in the stream, without the first `skip` of them, and whether they are grouped by transaction.
/// A stream does not show transactions. But the simulator tells the millisecond of the call that made each record.
pub fn history(db: &DynamoDb, skip: usize) -> (Vec<ObservedCommit>, bool) {
    let records = hot_records(db).expect("the stream is on");
    let look =
        json!({"table": db.table, "records": true, "key_prefix": "teleport/hot/"}).to_string();
    let world = db
        .server
        .service
        .post("/_simulator/world", "", &look)
        .unwrap()
        .body;
    let each = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let shards = each(&world["streams"])
        .into_iter()
        .flat_map(|stream| each(&stream["shards"]));
    let times: HashMap<String, Option<i64>> = shards
        .flat_map(|shard| each(&shard["content"]))
        .map(|record| (sequence(&record["sequence"]), record["at"].as_i64()))
        .collect();
    let mut commits: Vec<ObservedCommit> = Vec::new();
    for record in &records[skip..] {
        let at = times
            .get(&sequence(&record["SequenceNumber"]))
            .copied()
            .flatten();
        if at.is_none() || commits.last().is_none_or(|commit| commit.at != at) {
            commits.push(ObservedCommit {
                writes: Vec::new(),
                at,
            });
        }
        commits
            .last_mut()
            .unwrap()
            .writes
            .extend(version(&record["Keys"], &record["NewImage"]));
    }
    (commits, !times.is_empty())
}
