//! `make prove PROVE=6.6`: copies and changes tables with every attribute type, every pair of key types, indexes and
//! settings. boto3 must show equal tables, in the simulator and, in the long tier, in DynamoDB Local.

use std::sync::Arc;

use driftless::backends::dynamodb::{Access, DynamoSink, DynamoStore, Role};
use driftless::error::Fault;
use driftless::model::{Batch, Changes, Claim, Commit, Layout, Op, Owner, Scope, StreamId};
use driftless::sink::Sink as _;
use driftless::store::Store as _;
use serde_json::{Value, json};

use super::raw::{everything, put_at, sorted_at};
use super::writing::blocking;
use crate::support::boto::{Dynamo, bytes, is_local, name, server, simulated};
use crate::support::program::Site;
use crate::support::scale::{figure, pick};

const KINDS: [&str; 3] = ["S", "N", "B"];

fn servers() -> Vec<(&'static str, &'static Dynamo)> {
    let local = is_local().then(|| ("DynamoDB Local", server()));
    local.into_iter().chain([("simulator", simulated(&json!({})))]).collect()
}

/// Keys of one type, unusual ones included, with at most `longest` bytes.
fn keys(kind: &str, longest: usize) -> Vec<Value> {
    let digits = "9".repeat(38);
    match kind {
        "S" => vec![json!({"S": "\0"}), json!({"S": "ÿ\u{1F511}/%#"}), json!({"S": "z".repeat(longest)})],
        "N" => ["0", "-12.50", "1E-130", "-9.9999999999999999999999999999999999999E+125", &digits]
            .iter()
            .map(|text| json!({"N": text}))
            .collect(),
        _ => vec![bytes(&[0]), bytes(&[255, 0, 10]), bytes(&vec![7; longest])],
    }
}

/// Creates a table with these key types, an index of each sort, and non-default settings.
fn table(server: &Dynamo, table: &str, hash: &str, range: &str) {
    let definition = |name: &str, kind: &str| json!({"AttributeName": name, "AttributeType": kind});
    let element = |name: &str, role: &str| json!({"AttributeName": name, "KeyType": role});
    let units = json!({"ReadCapacityUnits": 7, "WriteCapacityUnits": 9});
    // A copy leaves two thirds of the read units to the source's application, so more items need more units.
    let table_units = json!({"ReadCapacityUnits": pick(7, 2_000), "WriteCapacityUnits": 9});
    server.call("create_table", &json!({
        "TableName": table,
        "AttributeDefinitions": [
            definition("h", hash), definition("r", range), definition("gh", "N"), definition("gr", "B"), definition("lr", "S")],
        "KeySchema": [element("h", "HASH"), element("r", "RANGE")],
        "GlobalSecondaryIndexes": [
            {"IndexName": "by-number", "KeySchema": [element("gh", "HASH"), element("gr", "RANGE")],
             "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["text", "map"]}, "ProvisionedThroughput": units},
            {"IndexName": "turned", "KeySchema": [element("r", "HASH")],
             "Projection": {"ProjectionType": "KEYS_ONLY"}, "ProvisionedThroughput": units}],
        "LocalSecondaryIndexes": [
            {"IndexName": "local", "KeySchema": [element("h", "HASH"), element("lr", "RANGE")],
             "Projection": {"ProjectionType": "ALL"}}],
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"},
        "ProvisionedThroughput": table_units,
    }));
    let expiry = json!({"Enabled": true, "AttributeName": "until"});
    server.call("update_time_to_live", &json!({"TableName": table, "TimeToLiveSpecification": expiry}));
}

fn item(hash: &Value, range: &Value, n: usize) -> Value {
    let mut item = json!({
        "h": hash, "r": range, "gh": {"N": n.to_string()}, "gr": bytes(&[n as u8, 0]), "lr": {"S": format!("l{n}")},
        "until": {"N": "4102444800"}, "name with.dots:and#signs": {"S": "x"},
        "set in a map": {"M": {"s": {"SS": ["b", "a"]}, "n": {"NS": ["1E2", "-0.5"]}, "b": {"BS": [{"bytes": "AA=="}]}}},
        "sets in a list": {"L": [{"SS": ["", "ü"]}, {"L": [{"NS": ["1"]}, {"BOOL": false}]}]},
        "zeros": {"L": [{"N": "0"}, {"N": "100"}, {"N": "0.001"}]},
    });
    for (name, value) in everything() {
        item[name] = value;
    }
    // An index holds only items that have its key.
    if n.is_multiple_of(3) {
        item.as_object_mut().unwrap().remove("gr");
    }
    item
}

/// The settings in a table's description, without its counters.
fn settings(server: &Dynamo, table: &str) -> Value {
    let all = server.call("describe_table", &json!({"TableName": table}))["Table"].clone();
    let units = |of: &Value| json!([of["ReadCapacityUnits"], of["WriteCapacityUnits"]]);
    let index = |index: &Value| {
        let mut include: Vec<_> = index["Projection"]["NonKeyAttributes"].as_array().cloned().unwrap_or_default();
        include.sort_by_key(Value::to_string);
        json!([
            index["IndexName"],
            index["KeySchema"],
            index["Projection"]["ProjectionType"],
            include,
            units(&index["ProvisionedThroughput"])
        ])
    };
    let set = |what: &str| {
        let mut all: Vec<Value> = all[what].as_array().cloned().unwrap_or_default();
        if what.ends_with("Indexes") {
            all = all.iter().map(index).collect();
        }
        all.sort_by_key(Value::to_string);
        all
    };
    let expiry = server.call("describe_time_to_live", &json!({"TableName": table}));
    json!({
        "key": all["KeySchema"], "attributes": set("AttributeDefinitions"), "stream": all["StreamSpecification"],
        "global": set("GlobalSecondaryIndexes"), "local": set("LocalSecondaryIndexes"),
        "units": units(&all["ProvisionedThroughput"]), "expiry": expiry["TimeToLiveDescription"]["AttributeName"],
    })
}

fn raw_site(server: &Dynamo, hint: &str, from: &str, to: &str) -> Site {
    let side = |table: &str| server.yaml(table).replace(" }", ", layout: raw }");
    Site::new(&format!("dynamodb-{hint}"), &format!("src: {}\ndst: {}\nparallel: 3\n", side(from), side(to)))
}

#[test]
#[ignore = "make test-long"]
fn copies_match_for_every_pair_of_key_types() {
    let mut figures = Vec::new();
    for (at, server) in servers() {
        let (mut tables, mut items) = (0, 0);
        // Each type is once a partition key and once a sort key; at full size, all pairs.
        let turns = pick(1..2, 0..KINDS.len());
        let pairs = turns.flat_map(|turn| (0..KINDS.len()).map(move |n| (KINDS[n], KINDS[(n + turn) % KINDS.len()])));
        for (hash, range) in pairs {
            let (from, to) = (name("every"), name("every"));
            table(server, &from, hash, range);
            let ranges = keys(range, 1024);
            let pairs =
                keys(hash, 2048).into_iter().flat_map(|h| ranges.clone().into_iter().map(move |r| (h.clone(), r)));
            let mut all: Vec<Value> = pairs.enumerate().map(|(n, (h, r))| item(&h, &r, n)).collect();
            // Adds enough items for several pages and transactions.
            let odd = all.len();
            all.extend((0..pick(90, 2_000)).map(|n| {
                let of = |kind: &str, n: usize| match kind {
                    "S" => json!({"S": format!("s{n}")}),
                    "N" => json!({"N": format!("{n}.25")}),
                    _ => bytes(&n.to_be_bytes()),
                };
                item(&of(hash, n / 7), &of(range, n), odd + n)
            }));
            put_at(server, &from, &all);
            let site = raw_site(server, "every", &from, &to);
            assert_eq!(site.done("clone", &[])["items"].as_u64(), Some(all.len() as u64));
            let mut alike = settings(server, &from);
            // Transactional writes cost twice as many units.
            alike["units"][1] = (2 * alike["units"][1].as_u64().unwrap()).into();
            assert_eq!(alike, settings(server, &to), "{at} {hash} {range}");
            assert_eq!(sorted_at(server, &from), sorted_at(server, &to), "{at} {hash} {range}");
            let question = json!({"TableName": to, "IndexName": "by-number", "Select": "COUNT"});
            let indexed = server.call("scan", &question)["Count"].as_u64();
            assert_eq!(indexed, Some(all.iter().filter(|item| item.get("gr").is_some()).count() as u64));
            assert_eq!(site.done("verify", &[])["equal"], true);
            (tables, items) = (tables + 1, items + all.len());
        }
        figures.push(format!("{at}: {tables} tables with {items} items"));
    }
    figure(
        "6.6",
        "types",
        format!("copied with every type, index and setting, equal by boto3: {}", figures.join(", ")),
    );
}

/// A commit of the key's current row at the source, as the stream would deliver it: the whole item, or a delete.
async fn told(store: &DynamoStore, key: &[u8], number: u64) -> Arc<Commit> {
    let table = store.tables().await.unwrap().remove(0);
    let mut batch = store.get(&table, &[key], Batch::unpooled()).await.unwrap();
    if batch.is_empty() {
        let index = batch.table(&table);
        batch.push(Op::Delete, false, index, key, b"", 0);
    }
    let (batch, mut changes) = (Arc::new(batch), Changes::default());
    let held = changes.hold(&batch);
    changes.pick(held, 0);
    Arc::new(Commit { number, changes, forget: vec![], upto: [].into_iter().collect() })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_update_is_copied_as_the_whole_item() {
    for (at, server) in blocking(servers).await {
        let (from, to) = (name("changed"), name("changed"));
        let options = |role, table: &str| {
            let mut options = server.options(role, table);
            options.layout = Layout::Raw;
            Access::new(&options)
        };
        let (made, key) = (from.clone(), json!({"h": {"N": "1.50"}, "r": {"B": {"bytes": "AP8="}}}));
        let whole = item(&key["h"], &key["r"], 1);
        blocking(move || {
            table(server, &made, "N", "B");
            put_at(server, &made, &[whole]);
        })
        .await;
        let (store, sink) =
            (DynamoStore::new(&options(Role::Source, &from)), DynamoSink::new(&options(Role::Sink, &to)));
        let scope = Scope { layout: "raw".into(), extent: String::new(), lanes: 1 };
        let claim = Claim {
            stream: StreamId::new("changed"),
            lane: 0,
            owner: Owner("test".into()),
            scope,
            seen_epoch: None,
            seen_commit: None,
            foreign: false,
        };
        let (_, mut writer) = sink.claim(&claim).await.unwrap();
        let tables = store.tables().await.unwrap();
        // The first call creates the table and then fails, because the table takes only smaller commits than
        // announced before.
        assert_eq!(sink.prepare(&tables, true).await.unwrap_err().fault(), Fault::Transient);
        sink.prepare(&tables, true).await.unwrap();
        let mut key_bytes = Vec::new();
        let updates = [
            // The first update changes only the expiry, as a keep-alive does. The second one drops a digit and adds
            // a trailing zero.
            json!({"UpdateExpression": "SET #a = :a", "ExpressionAttributeNames": {"#a": "until"}, "ExpressionAttributeValues": {":a": {"N": "4102444801"}}}),
            json!({"UpdateExpression": "SET #a = :a", "ExpressionAttributeNames": {"#a": "number"}, "ExpressionAttributeValues": {":a": {"N": "3.1415926535897932384626433832795028840"}}}),
            json!({"UpdateExpression": "ADD #a :a", "ExpressionAttributeNames": {"#a": "numbers"}, "ExpressionAttributeValues": {":a": {"NS": ["-9.9999999999999999999999999999999999999E+125"]}}}),
            json!({"UpdateExpression": "DELETE #a :a", "ExpressionAttributeNames": {"#a": "texts"}, "ExpressionAttributeValues": {":a": {"SS": ["", "a"]}}}),
            json!({"UpdateExpression": "SET #a.#b.#c[1] = :a REMOVE #d", "ExpressionAttributeNames": {"#a": "map", "#b": "inner", "#c": "list", "#d": "null"}, "ExpressionAttributeValues": {":a": {"BS": [{"bytes": ""}, {"bytes": "AP8="}]}}}),
            json!({"UpdateExpression": "REMOVE #a SET #b = :b", "ExpressionAttributeNames": {"#a": "until", "#b": "gr"}, "ExpressionAttributeValues": {":b": {"B": {"bytes": "/w=="}}}}),
        ];
        let mut number = 0;
        let steps = std::iter::once(None).chain(updates.into_iter().map(Some));
        for update in steps {
            if let Some(mut update) = update {
                update["TableName"] = json!(from);
                update["Key"] = key.clone();
                blocking(move || server.call("update_item", &update)).await;
            }
            if key_bytes.is_empty() {
                key_bytes = first_key(&store).await;
            }
            number += 1;
            writer.commit(told(&store, &key_bytes, number).await).await.unwrap();
            let (one, other) = (from.clone(), to.clone());
            let (source, copy) = blocking(move || (sorted_at(server, &one), sorted_at(server, &other))).await;
            assert_eq!(source, copy, "{at}, change {number}");
            assert_eq!(copy.len(), 1);
        }
        let gone = json!({"TableName": from, "Key": key});
        blocking(move || server.call("delete_item", &gone)).await;
        writer.commit(told(&store, &key_bytes, number + 1).await).await.unwrap();
        assert!(blocking(move || sorted_at(server, &to)).await.is_empty(), "{at}");
    }
}

async fn first_key(store: &DynamoStore) -> Vec<u8> {
    let range = store.ranges(1).await.unwrap().remove(0);
    let mut page = Batch::unpooled();
    page.begin(
        &driftless::model::PartitionId::new("!scan"),
        driftless::model::Position::Start,
        driftless::model::Steps::Key,
    );
    let page = store.scan(&range, &driftless::model::Position::Start, page, 1 << 20).await.unwrap();
    page.row(0).key.to_vec()
}
