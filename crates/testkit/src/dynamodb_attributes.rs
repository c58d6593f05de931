//! DynamoDB tables and items with every type of attribute, and a form in which two tables can be compared.

use serde_json::{Value, json};

use crate::boto::{DynamoServer, bytes, is_local, server, simulated};
use crate::test_size::pick;

/// Creates Teleport's table of audit events, with its index.
pub fn audit(table: &str) {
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
    server().call(
        "update_time_to_live",
        &json!({"TableName": table, "TimeToLiveSpecification": expiry}),
    );
}

pub fn event(n: usize) -> Value {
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
        (
            "large",
            json!({"N": "9.9999999999999999999999999999999999999E+125"}),
        ),
        ("small", json!({"N": "-1E-130"})),
        ("bytes", bytes(&[0, 255, 10])),
        ("no bytes", bytes(b"")),
        ("true", json!({"BOOL": true})),
        ("null", json!({"NULL": true})),
        ("texts", json!({"SS": ["b", "a", ""]})),
        ("numbers", json!({"NS": ["-1", "1E2", digits]})),
        (
            "many bytes",
            json!({"BS": [{"bytes": "AP8="}, {"bytes": ""}]}),
        ),
        (
            "map",
            json!({"M": {"inner": {"M": {"list": {"L": [{"N": "0"}, {"NULL": true}, {"M": {}}, {"L": []}]}}}}}),
        ),
    ]
}

pub fn put(table: &str, items: &[Value]) {
    put_at(server(), table, items);
}

/// Puts items into a table of a server.
pub fn put_at(server: &DynamoServer, table: &str, items: &[Value]) {
    for part in items.chunks(25) {
        let requests: Vec<_> = part
            .iter()
            .map(|item| json!({"PutRequest": {"Item": item}}))
            .collect();
        let mut with = json!({"RequestItems": {}});
        with["RequestItems"][table] = json!(requests);
        server.call("batch_write_item", &with);
    }
}

/// All items of a table in a canonical form: items and sets are sorted, numbers are normalized. DynamoDB Local returns
/// numbers within maps and lists as they were written, and the service does not document its format.
pub fn sorted_at(server: &DynamoServer, table: &str) -> Vec<String> {
    fn plain(value: &mut Value) {
        match value {
            Value::Object(all) => {
                if let Some(Value::String(text)) = all.get_mut("N") {
                    *text = format!("{:?}", number(text));
                }
                if let Some(Value::Array(set)) = all.get_mut("NS") {
                    set.iter_mut()
                        .for_each(|one| *one = json!(number(one.as_str().unwrap())));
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

pub fn servers() -> Vec<(&'static str, &'static DynamoServer)> {
    let local = is_local().then(|| ("DynamoDB Local", server()));
    local
        .into_iter()
        .chain([("simulator", simulated(&json!({})))])
        .collect()
}

/// Keys of one type, unusual ones included, with at most `longest` bytes.
pub fn keys(kind: &str, longest: usize) -> Vec<Value> {
    let digits = "9".repeat(38);
    match kind {
        "S" => vec![
            json!({"S": "\0"}),
            json!({"S": "ÿ\u{1F511}/%#"}),
            json!({"S": "z".repeat(longest)}),
        ],
        "N" => [
            "0",
            "-12.50",
            "1E-130",
            "-9.9999999999999999999999999999999999999E+125",
            &digits,
        ]
        .iter()
        .map(|text| json!({"N": text}))
        .collect(),
        _ => vec![bytes(&[0]), bytes(&[255, 0, 10]), bytes(&vec![7; longest])],
    }
}

/// Creates a table with these key types, an index of each sort, and non-default settings.
pub fn table(server: &DynamoServer, table: &str, hash: &str, range: &str) {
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
    server.call(
        "update_time_to_live",
        &json!({"TableName": table, "TimeToLiveSpecification": expiry}),
    );
}

pub fn item(hash: &Value, range: &Value, n: usize) -> Value {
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

/// Splits a number into sign, digits and power of ten, so that `1E2` and `100.0` are equal.
fn number(text: &str) -> (bool, String, i32) {
    let (negative, text) = text
        .strip_prefix('-')
        .map_or((false, text), |rest| (true, rest));
    let (mantissa, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, part) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{part}");
    let power: i32 = power.parse::<i32>().unwrap() - i32::try_from(part.len()).unwrap();
    let digits = digits.trim_start_matches('0');
    let kept = digits.trim_end_matches('0');
    match kept {
        "" => (false, "0".into(), 0),
        kept => (
            negative,
            kept.into(),
            power + i32::try_from(digits.len() - kept.len()).unwrap(),
        ),
    }
}
