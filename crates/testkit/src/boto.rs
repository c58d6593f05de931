//! A DynamoDB server, and boto3 as a client that shares no code with driftless.
//!
//! Tests write and read tables through boto3 only: `boto.py` beside this file runs any client call that it is given.
//! The server is our simulator in `make test`. In `make test-long` it is DynamoDB Local, AWS' own emulator, unless
//! `DYNAMODB_LOCAL=off`. Tests that cannot do without DynamoDB Local are in modules named `local`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::dynamodb::{
    DynamoService, is_off, local, python, simulator_at, teleport_key, teleport_table,
};
use crate::teleport::TeleportItem;

/// Secret of the access key that tests use, planted so that leaks of it can be searched for. The server accepts any.
pub const SECRET: &str = "planted-dynamodb-secret";

/// A DynamoDB server with a boto3 client.
pub struct DynamoServer {
    pub service: DynamoService,
    boto: BotoClient,
}

/// A boto3 client of one service at one address.
pub struct BotoClient {
    service: String,
    url: String,
}

/// The boto3 processes that are not in a call. Any client may take one, because a start costs a second of a core. No
/// call waits for that of another test: if none is idle, it starts one more.
static IDLE: Mutex<Vec<BotoProcess>> = Mutex::new(Vec::new());

/// A boto3 process, which makes one call at a time.
struct BotoProcess {
    /// The kernel kills it when the test run ends.
    child: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

/// Whether [`server`] and [`own`] are DynamoDB Local.
pub fn is_local() -> bool {
    crate::test_size::long() && !is_off()
}

/// The test's server. Call it on the test's thread only: each thread has a simulator of its own. DynamoDB Local takes
/// too long to start for that, so all tests share one.
pub fn server() -> &'static DynamoServer {
    static LOCAL: OnceLock<&DynamoServer> = OnceLock::new();
    thread_local!(static SIMULATOR: &'static DynamoServer = {
        let simulator = own();
        crate::cleanup::with_this_thread(|| simulator.service.end());
        simulator
    });
    if is_local() {
        LOCAL.get_or_init(fresh)
    } else {
        SIMULATOR.with(|simulator| *simulator)
    }
}

/// Starts another server without tables. The caller ends it.
///
/// Use it to write thousands of items into a table with a stream. For each such write, DynamoDB Local reads the stream
/// records of all its tables, so these items would slow every later test on the shared server.
pub fn own() -> &'static DynamoServer {
    if is_local() {
        fresh()
    } else {
        simulated(&json!({}))
    }
}

/// Starts another DynamoDB Local without tables, for measurements. The caller ends it.
pub fn fresh() -> &'static DynamoServer {
    Box::leak(Box::new(DynamoServer::over(local())))
}

/// Starts a simulator for one test. Its virtual time runs at real speed.
pub fn simulated(options: &Value) -> &'static DynamoServer {
    Box::leak(Box::new(DynamoServer::over(simulator_at(1, options))))
}

/// A unique table name.
pub fn name(hint: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("{hint}.{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

impl BotoClient {
    /// A client of the DynamoDB server at `url`.
    pub fn at(url: &str) -> Self {
        Self::of("dynamodb", url)
    }

    /// A client of the AWS service `service` at `url`.
    pub fn of(service: &str, url: &str) -> Self {
        Self {
            service: service.to_owned(),
            url: url.to_owned(),
        }
    }

    /// Makes a call. Bytes are `{"bytes": "<base64>"}` in both directions.
    pub fn call(&self, name: &str, arguments: &Value) -> Value {
        self.try_call(name, arguments)
            .unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// As [`BotoClient::call`], but returns the error's code.
    pub fn try_call(&self, name: &str, arguments: &Value) -> Result<Value, String> {
        let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut caller = idle.unwrap_or_else(BotoProcess::start);
        let wanted =
            json!({"service": self.service, "url": self.url, "call": name, "with": arguments});
        // The pipe has no buffer, and `writeln!` would make a system call for each token.
        caller
            .to
            .write_all(format!("{wanted}\n").as_bytes())
            .unwrap();
        let mut line = String::new();
        caller.from.read_line(&mut line).unwrap();
        let mut answer: Value = serde_json::from_str(&line).expect("boto3 answers");
        IDLE.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(caller);
        match answer["error"].as_str() {
            Some(error) => Err(error.to_owned()),
            None => Ok(answer["answer"].take()),
        }
    }

    /// Commits these puts and deletes as one transaction, at most 100.
    pub fn write(&self, table: &str, writes: &[(String, Option<Value>)]) {
        let one = |(path, item): &(String, Option<Value>)| match item {
            None => json!({"Delete": {"TableName": table, "Key": teleport_key(path)}}),
            Some(attributes) => {
                let mut item = teleport_key(path);
                item.as_object_mut()
                    .unwrap()
                    .extend(attributes.as_object().unwrap().clone());
                json!({"Put": {"TableName": table, "Item": item}})
            }
        };
        let all: Vec<_> = writes.iter().map(one).collect();
        self.call("transact_write_items", &json!({"TransactItems": all}));
    }
}

impl BotoProcess {
    fn start() -> Self {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig=KILL", python()]);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/boto.py"));
        let mut child =
            crate::cleanup::outliving(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let to = child.stdin.take().unwrap();
        let from = BufReader::new(child.stdout.take().unwrap());
        Self { child, to, from }
    }
}

impl Drop for BotoProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl DynamoServer {
    fn over(service: DynamoService) -> Self {
        let boto = BotoClient::at(&service.url());
        Self { service, boto }
    }

    /// The server's URL.
    pub fn url(&self) -> String {
        self.service.url()
    }

    /// As [`BotoClient::call`].
    pub fn call(&self, name: &str, arguments: &Value) -> Value {
        self.boto.call(name, arguments)
    }

    /// As [`BotoClient::try_call`].
    pub fn try_call(&self, name: &str, arguments: &Value) -> Result<Value, String> {
        self.boto.try_call(name, arguments)
    }

    /// Creates a table with Teleport's schema.
    pub fn teleport(&self, table: &str) {
        self.call("create_table", &teleport_table(table));
    }

    /// Every item of a table, in boto3's own form.
    pub fn items(&self, table: &str) -> Vec<Value> {
        let mut all = Vec::new();
        let mut start = None;
        loop {
            let mut with = json!({"TableName": table, "ConsistentRead": true});
            if let Some(start) = &start {
                with["ExclusiveStartKey"] = Value::clone(start);
            }
            let mut page = self.call("scan", &with);
            all.append(page["Items"].as_array_mut().unwrap());
            match page.get("LastEvaluatedKey") {
                Some(key) => start = Some(key.clone()),
                None => return all,
            }
        }
    }

    /// Commits these puts and deletes as one transaction, at most 100.
    pub fn write(&self, table: &str, writes: &[(String, Option<Value>)]) {
        self.boto.write(table, writes);
    }

    /// The value of `src:` or `dst:`. Assumes that no other reader uses the table's stream.
    pub fn yaml(&self, table: &str) -> String {
        format!(
            "{{ type: dynamodb, region: us-east-1, table_name: {table:?}, endpoint: {:?}, access_key: test, secret_key: {SECRET:?}, \
             reader_budget: 20 }}",
            self.url()
        )
    }
}

/// Bytes in the form that `boto.py` takes.
pub fn bytes(bytes: &[u8]) -> Value {
    json!({"B": {"bytes": STANDARD.encode(bytes)}})
}

/// The attributes that Teleport writes for a value.
pub fn value(value: &[u8]) -> Value {
    json!({"Value": bytes(value), "Timestamp": {"N": "1775044800"}})
}

/// Items of a table by key: hexadecimal value, expiry in seconds, revision.
pub type DynamoDump = BTreeMap<String, (String, Option<i128>, String)>;

/// A table in Teleport's format, and a dump of it by boto3 alone.
pub struct DynamoDb {
    pub table: String,
    pub server: &'static DynamoServer,
}

impl DynamoDb {
    /// Names a table without creating it.
    pub fn absent(hint: &str) -> Self {
        Self::absent_at(server(), hint)
    }

    /// As [`DynamoDb::absent`], at another server than [`server`].
    pub fn absent_at(server: &'static DynamoServer, hint: &str) -> Self {
        Self {
            table: name(hint),
            server,
        }
    }

    /// Creates a table with these items. Expiries are rounded up to a second.
    pub fn create(hint: &str, items: &[TeleportItem]) -> Self {
        Self::create_at(server(), hint, items)
    }

    /// As [`DynamoDb::create`], at another server than [`server`].
    pub fn create_at(server: &'static DynamoServer, hint: &str, items: &[TeleportItem]) -> Self {
        let db = Self::absent_at(server, hint);
        db.server.teleport(&db.table);
        db.fill(items);
        db
    }

    /// Puts these items. Expiries are rounded up to a second.
    pub fn fill(&self, items: &[TeleportItem]) {
        for part in items.chunks(100) {
            let one = |item: &TeleportItem| {
                let mut all = value(item.value.as_deref().unwrap_or_default());
                if let Some(at) = item.expires {
                    all["Expires"] =
                        json!({"N": (at + 999_999_999).div_euclid(1_000_000_000).to_string()});
                }
                if !item.revision.is_empty() {
                    all["Revision"] = json!({"S": item.revision});
                }
                (item.key.clone(), Some(all))
            };
            self.server
                .write(&self.table, &part.iter().map(one).collect::<Vec<_>>());
        }
    }

    /// Switches the table's stream on or off. Switching it off closes its shards.
    pub fn stream(&self, on: bool) {
        let stream = match on {
            true => json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"}),
            false => json!({"StreamEnabled": false}),
        };
        self.server.call(
            "update_table",
            &json!({"TableName": self.table, "StreamSpecification": stream}),
        );
    }

    pub fn put(&self, key: &str, bytes: &[u8]) {
        self.server
            .write(&self.table, &[(key.to_owned(), Some(value(bytes)))]);
    }

    pub fn delete(&self, key: &str) {
        self.server.write(&self.table, &[(key.to_owned(), None)]);
    }

    pub fn yaml(&self) -> String {
        self.server.yaml(&self.table)
    }

    /// The keys that begin with `prefix`.
    pub fn keys(&self, prefix: &str) -> std::collections::BTreeSet<String> {
        let mut query = json!({
            "TableName": self.table, "ConsistentRead": true, "ProjectionExpression": "FullPath",
            "KeyConditionExpression": "HashKey = :hash AND begins_with(FullPath, :prefix)",
            "ExpressionAttributeValues": {":hash": {"S": "teleport"}, ":prefix": {"S": format!("teleport{prefix}")}},
        });
        let mut keys = std::collections::BTreeSet::new();
        loop {
            let page = self.server.call("query", &query);
            let paths = page["Items"]
                .as_array()
                .unwrap()
                .iter()
                .map(|item| item["FullPath"]["S"].as_str().unwrap());
            keys.extend(paths.map(|path| path.strip_prefix("teleport").unwrap().to_owned()));
            let Some(last) = page.get("LastEvaluatedKey") else {
                return keys;
            };
            query["ExclusiveStartKey"] = last.clone();
        }
    }

    /// The items that Teleport sees at `now_us` (microseconds): hexadecimal key to hexadecimal value, expiry in
    /// seconds, revision.
    pub fn dump(&self, now_us: i128) -> DynamoDump {
        let mut all = BTreeMap::new();
        for item in self.server.items(&self.table) {
            assert_eq!(item["HashKey"]["S"], "teleport");
            let key = item["FullPath"]["S"]
                .as_str()
                .unwrap()
                .strip_prefix("teleport")
                .unwrap();
            let expires: Option<i128> = item["Expires"]["N"].as_str().map(|at| at.parse().unwrap());
            if key.starts_with(".locks/") || expires.is_some_and(|at| at * 1_000_000 <= now_us) {
                continue;
            }
            let value = STANDARD
                .decode(item["Value"]["B"]["bytes"].as_str().unwrap())
                .unwrap();
            let revision = item["Revision"]["S"]
                .as_str()
                .unwrap_or(crate::teleport::BLANK)
                .to_owned();
            all.insert(hex(key.as_bytes()), (hex(&value), expires, revision));
        }
        all
    }
}

/// Fails and prints the first keys that differ.
pub fn assert_exact(source: &DynamoDump, sink: &DynamoDump) {
    let differ = source
        .keys()
        .chain(sink.keys())
        .filter(|key| source.get(*key) != sink.get(*key));
    let differ: Vec<_> = differ
        .map(|key| (key, source.get(key), sink.get(key)))
        .take(5)
        .collect();
    let from = source.len();
    let to = sink.len();
    assert!(
        differ.is_empty(),
        "{from} items in the source, {to} in the sink; these differ: {differ:#?}"
    );
}

/// Converts another store's canonical dump to whole seconds, rounded up.
pub fn lines(dump: &[String]) -> DynamoDump {
    let line = |line: &String| {
        let parts: Vec<&str> = line.split(' ').collect();
        let [key, value, expires, revision] = parts[..] else {
            panic!("expected four words: {line}")
        };
        let seconds = expires
            .parse()
            .ok()
            .map(|us: i128| (us + 999_999).div_euclid(1_000_000));
        (
            key.to_owned(),
            (value.to_owned(), seconds, revision.to_owned()),
        )
    };
    dump.iter().map(line).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
