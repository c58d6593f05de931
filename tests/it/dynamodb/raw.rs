//! Any table, copied unchanged: every type of attribute and key, indexes and settings.

use driftless::backends::dynamodb::{Access, DynamoSink, DynamoStore, Role};
use driftless::error::Fault;
use driftless::model::{Batch, Layout, PartitionId, Position, Steps};
use driftless::sink::Sink as _;
use driftless::store::Store as _;
use serde_json::{Value, json};

use super::writing::{blocking, claim};
use crate::support::boto::{Dynamo, bytes, name, server, simulated};
use crate::support::program::Site;
use crate::support::scale::pick;
use crate::support::teleport::now_us;

/// Creates Teleport's table of audit events, with its index.
fn audit(table: &str) {
    server().call("create_table", &json!({
        "TableName": table,
        "AttributeDefinitions": [
            {"AttributeName": "SessionID", "AttributeType": "S"}, {"AttributeName": "EventIndex", "AttributeType": "N"},
            {"AttributeName": "CreatedAtDate", "AttributeType": "S"}, {"AttributeName": "CreatedAt", "AttributeType": "N"}],
        "KeySchema": [
            {"AttributeName": "SessionID", "KeyType": "HASH"}, {"AttributeName": "EventIndex", "KeyType": "RANGE"}],
        "GlobalSecondaryIndexes": [{
            "IndexName": "timesearchV2", "Projection": {"ProjectionType": "ALL"},
            "KeySchema": [
                {"AttributeName": "CreatedAtDate", "KeyType": "HASH"}, {"AttributeName": "CreatedAt", "KeyType": "RANGE"}],
            "ProvisionedThroughput": {"ReadCapacityUnits": 10, "WriteCapacityUnits": 12}}],
        "ProvisionedThroughput": {"ReadCapacityUnits": 10, "WriteCapacityUnits": 11},
    }));
    let expiry = json!({"Enabled": true, "AttributeName": "Expires"});
    server().call("update_time_to_live", &json!({"TableName": table, "TimeToLiveSpecification": expiry}));
}

fn event(n: usize) -> Value {
    json!({
        "SessionID": {"S": format!("session-{}", n / 7)}, "EventIndex": {"N": (n % 7).to_string()},
        "EventType": {"S": "user.login"}, "CreatedAt": {"N": (1_775_044_800 + n).to_string()},
        "CreatedAtDate": {"S": "2026-04-01"}, "EventNamespace": {"S": "default"},
        "FieldsMap": {"M": {"uid": {"S": format!("{n}")}, "deep": {"L": [{"M": {"n": {"N": "1.5"}}}]}}},
        "Expires": {"N": "4102444800"},
    })
}

/// Attributes of every type, unusual values included.
pub fn everything() -> Vec<(&'static str, Value)> {
    let digits = "3.1415926535897932384626433832795028841";
    vec![
        ("text", json!({"S": "ÿ\u{1F511}"})),
        ("empty text", json!({"S": ""})),
        ("number", json!({"N": digits})),
        ("large", json!({"N": "9.9999999999999999999999999999999999999E+125"})),
        ("small", json!({"N": "-1E-130"})),
        ("bytes", bytes(&[0, 255, 10])),
        ("no bytes", bytes(b"")),
        ("true", json!({"BOOL": true})),
        ("null", json!({"NULL": true})),
        ("texts", json!({"SS": ["b", "a", ""]})),
        ("numbers", json!({"NS": ["-1", "1E2", digits]})),
        ("many bytes", json!({"BS": [{"bytes": "AP8="}, {"bytes": ""}]})),
        ("map", json!({"M": {"inner": {"M": {"list": {"L": [{"N": "0"}, {"NULL": true}, {"M": {}}, {"L": []}]}}}}})),
    ]
}

fn put(table: &str, items: &[Value]) {
    put_at(server(), table, items);
}

/// Puts items into a table of a server.
pub fn put_at(server: &Dynamo, table: &str, items: &[Value]) {
    for part in items.chunks(25) {
        let requests: Vec<_> = part.iter().map(|item| json!({"PutRequest": {"Item": item}})).collect();
        let mut with = json!({"RequestItems": {}});
        with["RequestItems"][table] = json!(requests);
        server.call("batch_write_item", &with);
    }
}

fn keyed(keys: &Value) -> Value {
    let mut item = keys.clone();
    for (name, value) in everything() {
        item[name] = value;
    }
    item
}

/// Splits a number into sign, digits and power of ten, so that `1E2` and `100.0` are equal.
fn number(text: &str) -> (bool, String, i32) {
    let (negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    let (mantissa, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, part) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{part}");
    let power: i32 = power.parse::<i32>().unwrap() - i32::try_from(part.len()).unwrap();
    let digits = digits.trim_start_matches('0');
    let kept = digits.trim_end_matches('0');
    match kept {
        "" => (false, "0".into(), 0),
        kept => (negative, kept.into(), power + i32::try_from(digits.len() - kept.len()).unwrap()),
    }
}

/// All items of a table in a canonical form: items and sets are sorted, numbers are normalized. DynamoDB Local returns
/// numbers within maps and lists as they were written, and the service does not document its format.
pub fn sorted_at(server: &Dynamo, table: &str) -> Vec<String> {
    fn plain(value: &mut Value) {
        match value {
            Value::Object(all) => {
                if let Some(Value::String(text)) = all.get_mut("N") {
                    *text = format!("{:?}", number(text));
                }
                if let Some(Value::Array(set)) = all.get_mut("NS") {
                    set.iter_mut().for_each(|one| *one = json!(number(one.as_str().unwrap())));
                }
                for set in ["SS", "NS", "BS"] {
                    if let Some(Value::Array(set)) = all.get_mut(set) {
                        set.sort_by_key(ToString::to_string);
                    }
                }
                all.values_mut().for_each(plain);
            }
            Value::Array(all) => all.iter_mut().for_each(plain),
            _ => {}
        }
    }
    let mut items = server.items(table);
    items.iter_mut().for_each(plain);
    let mut all: Vec<String> = items.iter().map(ToString::to_string).collect();
    all.sort();
    all
}

fn sorted(table: &str) -> Vec<String> {
    sorted_at(server(), table)
}

fn site(hint: &str, from: &str, to: &str) -> Site {
    site_at(server(), hint, from, to)
}

fn site_at(server: &Dynamo, hint: &str, from: &str, to: &str) -> Site {
    // DynamoDB Local serves more than the table's ten units.
    let raw = |table: &str| server.yaml(table).replace(" }", ", layout: raw, read_limit: 100000 }");
    Site::new(&format!("dynamodb-raw-{hint}"), &format!("src: {}\ndst: {}\nparallel: 4\n", raw(from), raw(to)))
}

#[test]
#[ignore = "make test-long"]
fn the_audit_table_is_copied_with_its_index_and_its_expiry() {
    let (from, to) = (name("events"), name("events"));
    audit(&from);
    put(&from, &(0..pick(1_000, 20_000)).map(event).collect::<Vec<_>>());
    let site = site("audit", &from, &to);
    site.done("clone", &[]);
    assert_eq!(sorted(&from), sorted(&to));
    let of = |table: &str| server().call("describe_table", &json!({"TableName": table}))["Table"].clone();
    let (source, made) = (of(&from), of(&to));
    for what in ["KeySchema", "AttributeDefinitions"] {
        let set = |table: &Value| {
            let mut all: Vec<_> = table[what].as_array().unwrap().iter().map(ToString::to_string).collect();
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
    assert_eq!(units(&made), 2 * 11, "a transactional write takes twice the units of a plain one");
    assert_eq!(units(index), 12, "an index is written after the transaction, so it takes the usual units");
    assert!(site.log().contains("22 write units a second, where the source has 11"), "{}", site.log());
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
    assert_eq!((verified.json()["missing"].as_u64(), verified.json()["extra"].as_u64()), (Some(1), Some(1)));
    site.done("clone", &[]);
    assert_eq!(sorted(&from), sorted(&to));
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
fn expired_items_are_ignored_and_never_copied() {
    let (from, to) = (name("events"), name("events"));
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
        server().yaml(&to).replace(" }", ", layout: raw, billing_mode: pay_per_request }")
    ));
    site.done("clone", &[]);
    assert_eq!(server().items(&to).len(), 1);
    let made = server().call("describe_table", &json!({"TableName": to}))["Table"].clone();
    assert_eq!(made["BillingModeSummary"]["BillingMode"], "PAY_PER_REQUEST", "the configuration overrides the source");
    // The service removes expired items at a time of its own choice, on each side.
    put(&from, &[expired(2)]);
    put(&to, &[expired(3)]);
    let verified = site.done("verify", &[]);
    assert_eq!((&verified["equal"], &verified["missing"], &verified["extra"]), (&json!(true), &json!(0), &json!(0)));
    // A table that AWS has restored from a backup has no expiry setting.
    let off = json!({"Enabled": false, "AttributeName": "Expires"});
    server().call("update_time_to_live", &json!({"TableName": to, "TimeToLiveSpecification": off}));
    let checked = site.run("check", &["--json"]);
    assert!(checked.stdout.contains("items expire by attribute `Expires` in the source"), "{}", checked.stdout);
    let back = self::site("expiry-back", &to, &from).run("check", &[]);
    assert!(back.stdout.contains("but not in the source, so they would vanish"), "{}", back.stdout);
}

#[test]
fn every_attribute_type_and_key_type_is_copied() {
    for (kind, keys) in [
        ("S", vec![json!({"k": {"S": "ÿ"}}), json!({"k": {"S": "\0"}})]),
        ("N", vec![json!({"k": {"N": "-12.50"}}), json!({"k": {"N": "1E100"}}), json!({"k": {"N": "0"}})]),
        ("B", vec![json!({"k": bytes(&[0])}), json!({"k": bytes(&[255, 0])})]),
    ] {
        let (from, to) = (name("types"), name("types"));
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
    let (from, to) = (name("events"), name("other"));
    audit(&from);
    put(&from, &[event(1)]);
    server().teleport(&to);
    let site = site("other-key", &from, &to);
    for (verb, code) in [("check", 1), ("clone", 2), ("verify", 2)] {
        let refused = site.run(verb, &[]);
        assert_eq!(refused.code, Some(code), "{verb}: {}{}", refused.stdout, refused.stderr);
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert!(said.contains("its key is HashKey (S), FullPath (S)"), "{verb}: {said}");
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
    for (hint, odd) in [("type", json!({"N": "47110815"})), ("empty", json!({"S": ""}))] {
        let (from, to) = (name("older"), name("indexed"));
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
        put_at(server, &from, &[fits, json!({"k": {"S": "planted-key"}, "g": odd})]);
        let refused = site_at(server, &format!("index-{hint}"), &from, &to).run("clone", &[]);
        assert_eq!(refused.code, Some(1), "{}", refused.stderr);
        for said in ["write item #", "index by-g does not accept its value of `g`", "remove that index"] {
            assert!(refused.stderr.contains(said), "{said}: {}", refused.stderr);
        }
        assert!(!refused.stderr.contains("planted") && !refused.stderr.contains("47110815"), "{}", refused.stderr);
    }
}

#[test]
fn deletion_protection_and_throughput_limits_are_copied() {
    let (server, from, to) = (simulated(&json!({})), name("protected"), name("protected"));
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
    let copy = server.service.call("DescribeTable", &json!({"TableName": to})).body["Table"].clone();
    assert_eq!(copy["DeletionProtectionEnabled"], true, "{copy}");
    assert_eq!(copy["OnDemandThroughput"]["MaxReadRequestUnits"], 900, "{copy}");
    assert_ne!(
        copy["OnDemandThroughput"]["MaxWriteRequestUnits"], 400,
        "transactional writes take twice the units: {copy}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_limits_shrink_after_the_table_was_created() {
    let (from, to) = (name("events"), name("events"));
    let made = from.clone();
    blocking(move || audit(&made)).await;
    let side = |role, table: &str| {
        Access::new(&driftless::backends::dynamodb::Options { layout: Layout::Raw, ..server().options(role, table) })
    };
    let tables = DynamoStore::new(&side(Role::Source, &from)).tables().await.unwrap();
    let sink = DynamoSink::new(&side(Role::Sink, &to));
    drop(sink.claim(&claim("fitting", None)).await.unwrap());
    let before = sink.limits();
    let again = sink.prepare(&tables, true).await.unwrap_err();
    assert_eq!(again.fault(), Fault::Transient, "{again}");
    // After a new claim, `prepare` succeeds.
    drop(sink.claim(&claim("fitting", Some(1))).await.unwrap());
    let after = sink.limits();
    assert!(after.changes < before.changes && after.bytes < before.bytes, "{after:?}");
    sink.prepare(&tables, true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segmented_scan_resumes_after_any_row_without_repeats() {
    let table = name("events");
    audit(&table);
    put(&table, &(0..pick(100, 400)).map(event).collect::<Vec<_>>());
    let mut options = server().options(Role::Source, &table);
    options.layout = Layout::Raw;
    let mut seen = std::collections::BTreeSet::new();
    // A new store for each page simulates a restarted process.
    let ranges = DynamoStore::new(&Access::new(&options)).ranges(4).await.unwrap();
    for range in ranges {
        let mut after = Position::Start;
        while after != Position::End {
            let store = DynamoStore::new(&Access::new(&options));
            let range = store.range(&range.name).await.unwrap();
            let mut page = Batch::unpooled();
            page.begin(&PartitionId::new("!scan"), after.clone(), Steps::Key);
            let page = store.scan(&range, &after, page, 3_000).await.unwrap();
            assert_eq!(page.steps, Steps::Cursor);
            assert!(*page.upto() > after, "each page advances");
            after = page.upto().clone();
            for row in page.rows() {
                assert!(seen.insert(row.key.to_vec()), "each row is scanned once");
            }
        }
    }
    assert_eq!(seen.len(), pick(100, 400));
}
