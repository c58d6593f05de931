//! `make prove PROVE=dynamodb-types`: copies and changes tables with every attribute type, every pair of key types,
//! indexes and settings. boto3 must show equal tables, in the simulator and, in the long tier, in DynamoDB Local.

use driftless_testkit::boto::{DynamoServer, bytes, name};
use driftless_testkit::dynamodb_attributes::{item, keys, put_at, servers, sorted_at, table};
use driftless_testkit::program::TestSite;
use driftless_testkit::test_size::{figure, pick};
use serde_json::{Value, json};

const KINDS: [&str; 3] = ["S", "N", "B"];

/// The settings in a table's description, without its counters.
fn settings(server: &DynamoServer, table: &str) -> Value {
    let all = server.call("describe_table", &json!({"TableName": table}))["Table"].clone();
    let units = |of: &Value| json!([of["ReadCapacityUnits"], of["WriteCapacityUnits"]]);
    let index = |index: &Value| {
        let mut include: Vec<_> = index["Projection"]["NonKeyAttributes"]
            .as_array()
            .cloned()
            .unwrap_or_default();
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

fn raw_site(server: &DynamoServer, hint: &str, from: &str, to: &str) -> TestSite {
    let side = |table: &str| server.yaml(table).replace(" }", ", layout: raw }");
    TestSite::new(
        &format!("dynamodb-{hint}"),
        &format!("src: {}\ndst: {}\nparallel: 3\n", side(from), side(to)),
    )
}

#[test]
#[ignore = "make test-long"]
fn copies_match_for_every_pair_of_key_types() {
    let mut figures = Vec::new();
    for (at, server) in servers() {
        let mut tables = 0;
        let mut items = 0;
        // Each type is once a partition key and once a sort key; at full size, all pairs.
        let turns = pick(1..2, 0..KINDS.len());
        let pairs = turns.flat_map(|turn| {
            (0..KINDS.len()).map(move |n| (KINDS[n], KINDS[(n + turn) % KINDS.len()]))
        });
        for (hash, range) in pairs {
            let from = name("every");
            let to = name("every");
            table(server, &from, hash, range);
            let ranges = keys(range, 1024);
            let pairs = keys(hash, 2048)
                .into_iter()
                .flat_map(|h| ranges.clone().into_iter().map(move |r| (h.clone(), r)));
            let mut all: Vec<Value> = pairs
                .enumerate()
                .map(|(n, (h, r))| item(&h, &r, n))
                .collect();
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
            assert_eq!(
                site.done("clone", &[])["items"].as_u64(),
                Some(all.len() as u64)
            );
            let mut alike = settings(server, &from);
            // Transactional writes cost twice as many units.
            alike["units"][1] = (2 * alike["units"][1].as_u64().unwrap()).into();
            assert_eq!(alike, settings(server, &to), "{at} {hash} {range}");
            assert_eq!(
                sorted_at(server, &from),
                sorted_at(server, &to),
                "{at} {hash} {range}"
            );
            let question = json!({"TableName": to, "IndexName": "by-number", "Select": "COUNT"});
            let indexed = server.call("scan", &question)["Count"].as_u64();
            assert_eq!(
                indexed,
                Some(all.iter().filter(|item| item.get("gr").is_some()).count() as u64)
            );
            assert_eq!(site.done("verify", &[])["equal"], true);
            tables += 1;
            items += all.len();
        }
        figures.push(format!("{at}: {tables} tables with {items} items"));
    }
    figure(
        "dynamodb-types",
        format!(
            "copied with every type, index and setting, equal by boto3: {}",
            figures.join(", ")
        ),
    );
}
