//! Any table, copied unchanged: every type of attribute and key, indexes and settings.

use driftless_testkit::boto::{DynamoServer, bytes, name, server, simulated};
use driftless_testkit::dynamodb_attributes::{audit, event, everything, put, put_at, sorted_at};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::now_us;
use driftless_testkit::test_size::pick;
use serde_json::{Value, json};

fn keyed(keys: &Value) -> Value {
    let mut item = keys.clone();
    for (name, value) in everything() {
        item[name] = value;
    }
    item
}

fn sorted(table: &str) -> Vec<String> {
    sorted_at(server(), table)
}

fn site(hint: &str, from: &str, to: &str) -> TestSite {
    site_at(server(), hint, from, to)
}

fn site_at(server: &DynamoServer, hint: &str, from: &str, to: &str) -> TestSite {
    // DynamoDB Local serves more than the table's ten units.
    let raw = |table: &str| {
        server
            .yaml(table)
            .replace(" }", ", layout: raw, read_limit: 100000 }")
    };
    TestSite::new(
        &format!("dynamodb-raw-{hint}"),
        &format!("src: {}\ndst: {}\nparallel: 4\n", raw(from), raw(to)),
    )
}

#[test]
#[ignore = "make test-long"]
fn the_audit_table_is_copied_with_its_index_and_its_expiry() {
    let from = name("events");
    let to = name("events");
    audit(&from);
    put(
        &from,
        &(0..pick(1_000, 20_000)).map(event).collect::<Vec<_>>(),
    );
    let site = site("audit", &from, &to);
    site.done("clone", &[]);
    assert_eq!(sorted(&from), sorted(&to));
    let of = |table: &str| {
        server().call("describe_table", &json!({"TableName": table}))["Table"].clone()
    };
    let source = of(&from);
    let made = of(&to);
    for what in ["KeySchema", "AttributeDefinitions"] {
        let set = |table: &Value| {
            let mut all: Vec<_> = table[what]
                .as_array()
                .unwrap()
                .iter()
                .map(ToString::to_string)
                .collect();
            all.sort();
            all
        };
        assert_eq!(set(&source), set(&made));
    }
    let index = &made["GlobalSecondaryIndexes"][0];
    assert_eq!(
        (&index["IndexName"], &index["Projection"]),
        (&json!("timesearchV2"), &json!({"ProjectionType": "ALL"}))
    );
    let units = |what: &Value| what["ProvisionedThroughput"]["WriteCapacityUnits"].clone();
    assert_eq!(
        units(&made),
        2 * 11,
        "a transactional write takes twice the units of a plain one"
    );
    assert_eq!(
        units(index),
        12,
        "an index is written after the transaction, so it takes the usual units"
    );
    assert!(
        site.log()
            .contains("22 write units a second, where the source has 11"),
        "{}",
        site.log()
    );
    let expiry = server().call("describe_time_to_live", &json!({"TableName": to}));
    assert_eq!(expiry["TimeToLiveDescription"]["AttributeName"], "Expires");

    // The next copy deletes extra items and restores missing ones.
    let key = json!({"SessionID": {"S": "session-1"}, "EventIndex": {"N": "3"}});
    server().call("delete_item", &json!({"TableName": from, "Key": key}));
    server().call(
        "delete_item",
        &json!({"TableName": to, "Key": {"SessionID": {"S": "session-1"}, "EventIndex": {"N": "4"}}}),
    );
    let verified = site.run("verify", &["--json"]);
    assert_eq!(verified.code, Some(4), "{}", verified.stderr);
    assert_eq!(
        (
            verified.json()["missing"].as_u64(),
            verified.json()["extra"].as_u64()
        ),
        (Some(1), Some(1))
    );
    site.done("clone", &[]);
    assert_eq!(sorted(&from), sorted(&to));
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
fn expired_items_are_ignored_and_never_copied() {
    let from = name("events");
    let to = name("events");
    audit(&from);
    let expired = |n: usize| {
        let mut event = event(n);
        event["Expires"] = json!({"N": (now_us() / 1_000_000 - 1_000).to_string()});
        event
    };
    put(&from, &[event(0), expired(1)]);
    let site = site("expiry", &from, &to);
    site.configure(&format!(
        "src: {}\ndst: {}\n",
        server().yaml(&from).replace(" }", ", layout: raw }"),
        server()
            .yaml(&to)
            .replace(" }", ", layout: raw, billing_mode: pay_per_request }")
    ));
    site.done("clone", &[]);
    assert_eq!(server().items(&to).len(), 1);
    let made = server().call("describe_table", &json!({"TableName": to}))["Table"].clone();
    assert_eq!(
        made["BillingModeSummary"]["BillingMode"], "PAY_PER_REQUEST",
        "the configuration overrides the source"
    );
    // The service removes expired items at a time of its own choice, on each side.
    put(&from, &[expired(2)]);
    put(&to, &[expired(3)]);
    let verified = site.done("verify", &[]);
    assert_eq!(
        (&verified["equal"], &verified["missing"], &verified["extra"]),
        (&json!(true), &json!(0), &json!(0))
    );
    // A table that AWS has restored from a backup has no expiry setting.
    let off = json!({"Enabled": false, "AttributeName": "Expires"});
    server().call(
        "update_time_to_live",
        &json!({"TableName": to, "TimeToLiveSpecification": off}),
    );
    let checked = site.run("check", &["--json"]);
    assert!(
        checked
            .stdout
            .contains("items expire by attribute `Expires` in the source"),
        "{}",
        checked.stdout
    );
    let back = self::site("expiry-back", &to, &from).run("check", &["-v"]);
    assert!(
        back.stdout
            .contains("but not in the source, so they would vanish"),
        "{}",
        back.stdout
    );
}

#[test]
fn every_attribute_type_and_key_type_is_copied() {
    for (kind, keys) in [
        (
            "S",
            vec![json!({"k": {"S": "ÿ"}}), json!({"k": {"S": "\0"}})],
        ),
        (
            "N",
            vec![
                json!({"k": {"N": "-12.50"}}),
                json!({"k": {"N": "1E100"}}),
                json!({"k": {"N": "0"}}),
            ],
        ),
        (
            "B",
            vec![json!({"k": bytes(&[0])}), json!({"k": bytes(&[255, 0])})],
        ),
    ] {
        let from = name("types");
        let to = name("types");
        server().call(
            "create_table",
            &json!({
                "TableName": from, "BillingMode": "PAY_PER_REQUEST",
                "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": kind}],
                "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
            }),
        );
        put(&from, &keys.iter().map(keyed).collect::<Vec<_>>());
        let site = site(&format!("types-{kind}"), &from, &to);
        site.done("clone", &[]);
        assert_eq!(sorted(&to).len(), keys.len());
        assert_eq!(sorted(&from), sorted(&to));
        assert_eq!(site.done("verify", &[])["equal"], true);
        // A single additional digit counts as a difference.
        let mut other = keyed(&keys[0]);
        other["number"] = json!({"N": "3.141592653589793238462643383279502884"});
        put(&to, &[other]);
        assert_eq!(site.run("verify", &[]).code, Some(4));
    }
}

#[test]
fn a_destination_with_another_key_is_refused() {
    let from = name("events");
    let to = name("other");
    audit(&from);
    put(&from, &[event(1)]);
    server().teleport(&to);
    let site = site("other-key", &from, &to);
    for (verb, code) in [("check", 1), ("clone", 2), ("verify", 2)] {
        let refused = site.run(verb, &[]);
        assert_eq!(
            refused.code,
            Some(code),
            "{verb}: {}{}",
            refused.stdout,
            refused.stderr
        );
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert!(
            said.contains("its key is HashKey (S), FullPath (S)"),
            "{verb}: {said}"
        );
    }
    assert!(server().items(&to).is_empty());
}

#[test]
fn an_item_that_does_not_fit_an_index_is_refused() {
    // The simulator repeats an error message that was recorded from the real service.
    let server = simulated(&json!({}));
    let definition = |name: &str| json!({"AttributeName": name, "AttributeType": "S"});
    let plain = |table: &str| {
        json!({
            "TableName": table, "BillingMode": "PAY_PER_REQUEST", "AttributeDefinitions": [definition("k")],
            "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
        })
    };
    for (hint, odd) in [
        ("type", json!({"N": "47110815"})),
        ("empty", json!({"S": ""})),
    ] {
        let from = name("older");
        let to = name("indexed");
        // Simulates an index that was added after the items. The service then leaves out items that do not fit it.
        server.call("create_table", &plain(&from));
        let mut indexed = plain(&to);
        indexed["AttributeDefinitions"] = json!([definition("k"), definition("g")]);
        indexed["GlobalSecondaryIndexes"] = json!([{
            "IndexName": "by-g", "Projection": {"ProjectionType": "ALL"},
            "KeySchema": [{"AttributeName": "g", "KeyType": "HASH"}],
        }]);
        server.call("create_table", &indexed);
        let fits = json!({"k": {"S": "fits"}, "g": {"S": "x"}});
        put_at(
            server,
            &from,
            &[fits, json!({"k": {"S": "planted-key"}, "g": odd})],
        );
        let refused = site_at(server, &format!("index-{hint}"), &from, &to).run("clone", &[]);
        assert_eq!(refused.code, Some(1), "{}", refused.stderr);
        for said in [
            "write item #",
            "index by-g does not accept its value of `g`",
            "remove that index",
        ] {
            assert!(refused.stderr.contains(said), "{said}: {}", refused.stderr);
        }
        assert!(
            !refused.stderr.contains("planted") && !refused.stderr.contains("47110815"),
            "{}",
            refused.stderr
        );
    }
}

#[test]
fn deletion_protection_and_throughput_limits_are_copied() {
    let server = simulated(&json!({}));
    let from = name("protected");
    let to = name("protected");
    // Sends raw requests, because older clients do not know these settings.
    let most = json!({"MaxReadRequestUnits": 900, "MaxWriteRequestUnits": 400});
    let made = server.service.call("CreateTable", &json!({
        "TableName": from, "BillingMode": "PAY_PER_REQUEST", "DeletionProtectionEnabled": true, "OnDemandThroughput": most,
        "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
        "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
    }));
    assert_eq!(made.status, 200, "{}", made.body);
    put_at(server, &from, &[json!({"k": {"S": "a"}})]);
    site_at(server, "protected", &from, &to).done("clone", &[]);
    let copy = server
        .service
        .call("DescribeTable", &json!({"TableName": to}))
        .body["Table"]
        .clone();
    assert_eq!(copy["DeletionProtectionEnabled"], true, "{copy}");
    assert_eq!(
        copy["OnDemandThroughput"]["MaxReadRequestUnits"], 900,
        "{copy}"
    );
    assert_ne!(
        copy["OnDemandThroughput"]["MaxWriteRequestUnits"], 400,
        "transactional writes take twice the units: {copy}"
    );
}

/// A row's position counts the rows before it. So if the source loses rows, a resumed scan gives other rows the
/// positions that one lane has passed.
#[test]
fn a_lane_that_was_ahead_drops_no_row_of_a_resumed_scan() {
    let server = simulated(&json!({}));
    let from = name("rows");
    let to = name("rows");
    server.teleport(&from);
    let row = |n: u32| json!({"HashKey": {"S": n.to_string()}, "FullPath": {"S": "a"}});
    put_at(server, &from, &(0..100).map(row).collect::<Vec<_>>());
    let site = site_at(server, "uneven", &from, &to);
    let records = format!("{to}_driftless");
    site.spawn_until(site.command("clone", &[]), "snapshot-page", 1)
        .kill();
    let mut lanes = server.items(&records);
    lanes.retain(|item| item["Record"]["S"].as_str().unwrap().starts_with("lane/"));
    assert_eq!(lanes.len(), 4);
    let known = json!(server.items(&records)).to_string();
    let ranges: Vec<_> = known
        .split('"')
        .filter(|name| name.starts_with("!clone/1/segment/"))
        .collect();
    assert!(!ranges.is_empty(), "{known}");
    ranges
        .iter()
        .for_each(|range| lanes[0]["Ahead"]["M"][range] = json!({"S": "@0000000000000500key"}));
    put_at(server, &records, &lanes[..1]);
    site.done("clone", &[]);
    assert_eq!(sorted_at(server, &from), sorted_at(server, &to));
}
