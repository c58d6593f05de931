//! Teleport's audit log in DynamoDB, PostgreSQL and files: written and searched as Teleport does it, by boto3 and `psql`.

use std::fmt::Write as _;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::boto::{self, DynamoServer};
use crate::postgres;
use crate::teleport::{PgDb, uuid};

/// The id of an application session, which is no UUID, and the UUID that Teleport derives from it.
pub const APP: (&str, &str) = (
    "5ad1a2d05ad1a2d05ad1a2d05ad1a2d05ad1a2d05ad1a2d05ad1a2d05ad1a2d0",
    "16c9f275-a1d3-5a7a-b41f-5a8c3321f34f",
);
pub const NIL: &str = "00000000-0000-0000-0000-000000000000";
pub const DAY: i64 = 86_400;
const TABLE: &str = "events";

/// The time of the oldest event, in seconds. All events are in the three days after it.
pub static FIRST: LazyLock<i64> = LazyLock::new(|| Timestamp::now().as_second() - 4 * DAY);

const SCHEMA: &str = "
create table events (event_time timestamptz not null, event_id uuid not null, event_type text not null,
  session_id uuid not null, event_data json not null, creation_time timestamptz not null default now(),
  constraint events_pkey primary key (event_time, event_id));
create index events_creation_time_idx on events using brin (creation_time);
create index events_search_session_events_idx on events (session_id, event_time, event_id)
  where session_id != '00000000-0000-0000-0000-000000000000';
create table audit_version (version integer primary key check (version > 0), created timestamptz not null default now());
insert into audit_version (version) values (1);
";

/// Returns event number `n`. Of five events, one is a login, three belong to a session, and one belongs to [`APP`].
/// All events of [`APP`] have the same index.
pub fn event(n: u64) -> Value {
    let time = Timestamp::from_millisecond(
        *FIRST * 1000 + i64::try_from(n * 9_999_991).unwrap() % (3000 * DAY),
    );
    let mut event = json!({
        "uid": uuid(n), "time": time.unwrap().to_string(), "ei": 0, "user": "planted-ÿ\"\\", "success": true,
        "labels": {"empty": "", "none": null, "list": [1.5, -3, {"deep": []}]},
    });
    let session = uuid(1_000_000_000 + n / 5);
    let (kind, sid, index) = match n % 5 {
        0 => ("user.login", None, 0),
        1 => ("session.start", Some(&*session), 0),
        2 => ("session.end", Some(&*session), 7),
        3 => ("session.upload", Some(&*session), i32::MAX),
        _ => ("app.session.request", Some(APP.0), 0),
    };
    event["event"] = kind.into();
    event["ei"] = index.into();
    if let Some(sid) = sid {
        event["sid"] = sid.into();
    }
    event
}

pub fn events(numbers: Range<u64>) -> Vec<Value> {
    numbers.map(event).collect()
}

fn text<'a>(event: &'a Value, field: &str) -> &'a str {
    event[field].as_str().unwrap_or_default()
}

fn time(event: &Value) -> Timestamp {
    text(event, "time").parse().unwrap()
}

fn date(second: i64) -> String {
    Timestamp::from_second(second)
        .unwrap()
        .strftime("%F")
        .to_string()
}

fn attribute(value: &Value) -> Value {
    match value {
        Value::Null => json!({"NULL": true}),
        Value::Bool(truth) => json!({"BOOL": truth}),
        Value::Number(number) => json!({"N": number.to_string()}),
        Value::String(text) => json!({"S": text}),
        Value::Array(all) => json!({"L": all.iter().map(attribute).collect::<Value>()}),
        Value::Object(all) => {
            json!({"M": all.iter().map(|(name, one)| (name, attribute(one))).collect::<Value>()})
        }
    }
}

fn plain(attribute: &Value) -> Value {
    let (kind, value) = attribute.as_object().unwrap().iter().next().unwrap();
    match kind.as_str() {
        "NULL" => Value::Null,
        "N" => serde_json::from_str(value.as_str().unwrap()).unwrap(),
        "L" => value.as_array().unwrap().iter().map(plain).collect(),
        "M" => value
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, one)| (name, plain(one)))
            .collect(),
        _ => value.clone(),
    }
}

/// Returns the item that Teleport writes for an event. Some items have the form of old versions.
pub fn item(event: &Value) -> Value {
    let at = time(event);
    let sid = text(event, "sid");
    // If a session already has the event's index, Teleport takes the time in nanoseconds.
    let index = if sid == APP.0 {
        (at.as_nanosecond() + 1).to_string()
    } else {
        event["ei"].to_string()
    };
    let mut item = json!({
        "SessionID": {"S": if sid.is_empty() { uuid::Uuid::new_v4().to_string() } else { sid.to_owned() }},
        "EventIndex": {"N": index}, "EventType": {"S": event["event"]}, "EventNamespace": {"S": "default"},
        "CreatedAt": {"N": at.as_second().to_string()}, "CreatedAtDate": {"S": date(at.as_second())},
        "Expires": {"N": (at.as_second() + 365 * DAY).to_string()},
    });
    match at.as_millisecond() % 7 {
        0 => item["Fields"] = json!({"S": event.to_string()}),
        _ => item["FieldsMap"] = attribute(event),
    }
    item
}

/// The backend of an audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditBackend {
    Dynamodb,
    Postgresql,
    Files,
}

/// An audit log.
pub enum TestAuditLog {
    Dynamodb(&'static DynamoServer),
    Postgresql(PgDb),
    /// With the `data_dir`.
    Files(tempfile::TempDir),
}

impl TestAuditLog {
    /// Names a log whose table or database does not exist.
    pub fn absent(kind: AuditBackend) -> Self {
        match kind {
            AuditBackend::Files => Self::Files(tempfile::tempdir().unwrap()),
            AuditBackend::Dynamodb => Self::Dynamodb(simulated()),
            AuditBackend::Postgresql => Self::Postgresql(PgDb {
                server: postgres::secondary(),
                name: boto::name("audit_copy").replace('.', "_"),
            }),
        }
    }

    /// Creates an empty log as Teleport does.
    pub fn create(kind: AuditBackend) -> Self {
        if kind == AuditBackend::Files {
            let log = Self::absent(kind);
            fs::create_dir_all(log.folder().join("server")).unwrap();
            return log;
        }
        if kind == AuditBackend::Postgresql {
            let database = PgDb::empty(postgres::primary(), "audit");
            database.run(SCHEMA);
            return Self::Postgresql(database);
        }
        let server = simulated();
        let key = |hash, range| json!([{"AttributeName": hash, "KeyType": "HASH"}, {"AttributeName": range, "KeyType": "RANGE"}]);
        let types = [
            ("SessionID", "S"),
            ("EventIndex", "N"),
            ("CreatedAtDate", "S"),
            ("CreatedAt", "N"),
        ];
        let table = json!({
            "TableName": TABLE, "KeySchema": key("SessionID", "EventIndex"), "BillingMode": "PAY_PER_REQUEST",
            "AttributeDefinitions": types.map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind})),
            "GlobalSecondaryIndexes": [{
                "IndexName": "timesearchV2", "KeySchema": key("CreatedAtDate", "CreatedAt"),
                "Projection": {"ProjectionType": "ALL"}}],
        });
        server.call("create_table", &table);
        let expiry = json!({"Enabled": true, "AttributeName": "Expires"});
        server.call(
            "update_time_to_live",
            &json!({"TableName": TABLE, "TimeToLiveSpecification": expiry}),
        );
        Self::Dynamodb(server)
    }

    /// The value of `src:` or `dst:`.
    pub fn yaml(&self) -> String {
        match self {
            Self::Files(dir) => format!(
                "{{ type: files, data_dir: {:?}, layout: audit }}",
                dir.path()
            ),
            Self::Dynamodb(server) => server
                .yaml(TABLE)
                .replace(" }", ", layout: audit, stream_settle: 100ms }"),
            Self::Postgresql(db) => format!(
                "{{ type: postgresql, conn_string: {:?}, layout: audit }}",
                db.url()
            ),
        }
    }

    /// The configuration of a pipeline from this log into `sink`. Its name is unique, because it names a slot.
    pub fn pipeline(&self, sink: &Self) -> String {
        let name = boto::name("audit").replace('.', "_");
        format!(
            "name: {name}\nsrc: {}\ndst: {}\nmanage: {{ stream: true }}\n",
            self.yaml(),
            sink.yaml()
        )
    }

    /// The folder of a log in files.
    pub fn folder(&self) -> PathBuf {
        let Self::Files(dir) = self else {
            panic!("the log is not in files")
        };
        dir.path().join("log")
    }

    /// Appends to the file that a server has written this many days before today.
    pub fn append(&self, server: &str, days_ago: i64, text: &str) -> PathBuf {
        let path = self.folder().join(format!(
            "{server}/{}.00:00:00.log",
            date(*FIRST + (4 - days_ago) * DAY)
        ));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut file = fs::File::options()
            .append(true)
            .create(true)
            .open(&path)
            .unwrap();
        std::io::Write::write_all(&mut file, text.as_bytes())
            .map(|()| path)
            .unwrap()
    }

    /// Returns the events in files that `is_wanted` accepts, without the field that Teleport ignores.
    fn grep(&self, is_wanted: impl Fn(&Value) -> bool) -> Vec<Value> {
        let event = |line: &String| {
            let mut event: Value = serde_json::from_str(line).ok()?;
            event.as_object_mut()?.remove("driftless");
            Some(event)
        };
        self.dump()
            .iter()
            .filter_map(event)
            .filter(is_wanted)
            .collect()
    }

    /// Runs SQL in a PostgreSQL log.
    pub fn sql(&self, sql: &str) -> String {
        let Self::Postgresql(db) = self else {
            panic!("the log is not in PostgreSQL")
        };
        db.run(sql)
    }

    /// Makes a call about the table of a DynamoDB log.
    pub fn call(&self, name: &str, mut with: Value) -> Value {
        let Self::Dynamodb(server) = self else {
            panic!("the log is not in DynamoDB")
        };
        with["TableName"] = TABLE.into();
        server.call(name, &with)
    }

    /// Writes events as Teleport does.
    pub fn emit(&self, events: &[Value]) {
        match self {
            Self::Files(_) => events
                .iter()
                .for_each(|event| drop(self.append("server", 0, &format!("{event}\n")))),
            Self::Dynamodb(server) => events.chunks(25).for_each(|part| {
                let puts: Value = part
                    .iter()
                    .map(|event| json!({"PutRequest": {"Item": item(event)}}))
                    .collect();
                server.call("batch_write_item", &json!({"RequestItems": {TABLE: puts}}));
            }),
            Self::Postgresql(db) => events.chunks(200).for_each(|part| {
                let mut rows = String::new();
                for event in part {
                    let time = text(event, "time");
                    let kind = text(event, "event");
                    let session = session_id(text(event, "sid"));
                    write!(
                        rows,
                        ",('{time}', gen_random_uuid(), '{kind}', '{session}', '{event}', '{time}')"
                    )
                    .unwrap();
                }
                db.run(&format!("insert into events values {}", &rows[1..]));
            }),
        }
    }

    /// Deletes the events of a session, as retention does.
    pub fn delete(&self, sid: &str) {
        if let Self::Postgresql(db) = self {
            db.run(&format!(
                "delete from events where session_id = '{}'",
                session_id(sid)
            ));
            return;
        }
        for item in self.query(
            json!({"KeyConditionExpression": "SessionID = :id", "ExpressionAttributeValues": {":id": {"S": sid}}}),
        ) {
            self.call(
                "delete_item",
                json!({"Key": {"SessionID": item["SessionID"], "EventIndex": item["EventIndex"]}}),
            );
        }
    }

    /// Returns all rows or items, with every column or attribute, sorted.
    pub fn dump(&self) -> Vec<String> {
        let mut all: Vec<String> = match self {
            Self::Files(_) => {
                let entries = |folder: PathBuf| {
                    fs::read_dir(folder)
                        .into_iter()
                        .flatten()
                        .map(|one| one.unwrap().path())
                };
                let files = entries(self.folder())
                    .flat_map(entries)
                    .filter(|file| file.extension() == Some("log".as_ref()));
                files
                    .map(|file| fs::read_to_string(file).unwrap())
                    .collect::<String>()
                    .lines()
                    .map(str::to_owned)
                    .collect()
            }
            Self::Dynamodb(server) => server.items(TABLE).iter().map(Value::to_string).collect(),
            Self::Postgresql(db) => db
                .run("select * from events")
                .lines()
                .map(str::to_owned)
                .collect(),
        };
        all.sort_unstable();
        all
    }

    fn query(&self, mut with: Value) -> Vec<Value> {
        let mut all = Vec::new();
        loop {
            let mut page = self.call("query", with.clone());
            all.append(page["Items"].as_array_mut().unwrap());
            let Some(key) = page.get("LastEvaluatedKey") else {
                return all;
            };
            with["ExclusiveStartKey"] = key.clone();
        }
    }

    fn fields(&self, query: Value) -> Vec<Value> {
        let legacy =
            |item: &Value| serde_json::from_str(item["Fields"]["S"].as_str().unwrap()).unwrap();
        self.query(query)
            .iter()
            .map(|item| item.get("FieldsMap").map_or_else(|| legacy(item), plain))
            .collect()
    }

    fn select(&self, condition: &str) -> Vec<Value> {
        let rows = self.sql(&format!(
            "select event_data from events where {condition} order by event_time, event_id"
        ));
        rows.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Searches the events within whole `seconds`, of one type or of all.
    pub fn search(&self, seconds: &Range<i64>, kind: Option<&str>) -> Vec<Value> {
        let from = seconds.start;
        let to = seconds.end - 1;
        if let Self::Files(_) = self {
            return self.grep(|one| {
                seconds.contains(&time(one).as_second())
                    && kind.is_none_or(|kind| one["event"] == kind)
            });
        }
        if let Self::Postgresql(_) = self {
            let kind = kind
                .map(|kind| format!(" and event_type = any('{{{kind}}}')"))
                .unwrap_or_default();
            return self.select(&format!(
                "event_time between to_timestamp({from}) and to_timestamp({to}.9999){kind}"
            ));
        }
        let of_day = |day: i64| {
            let mut query = json!({
                "IndexName": "timesearchV2",
                "KeyConditionExpression": "CreatedAtDate = :date AND CreatedAt BETWEEN :start and :end",
                "ExpressionAttributeValues": {
                    ":date": {"S": date(day * DAY)}, ":start": {"N": from.to_string()}, ":end": {"N": to.to_string()}},
            });
            if let Some(kind) = kind {
                query["FilterExpression"] = "EventType IN (:kind)".into();
                query["ExpressionAttributeValues"][":kind"] = json!({"S": kind});
            }
            self.fields(query)
        };
        (from / DAY..=to / DAY).flat_map(of_day).collect()
    }

    /// Searches the events of a session.
    pub fn session(&self, sid: &str) -> Vec<Value> {
        match self {
            Self::Postgresql(_) => {
                self.select(&format!("session_id != '{NIL}' and session_id = '{}'", session_id(sid)))
            }
            Self::Files(_) => self.grep(|event| event["sid"] == sid),
            Self::Dynamodb(_) => self.fields(
                json!({"KeyConditionExpression": "SessionID = :id", "ExpressionAttributeValues": {":id": {"S": sid}}}),
            ),
        }
    }

    /// Fails unless searches by time, by type and by session find exactly the right ones of `events`, each once.
    pub fn assert_holds(&self, events: &[Value]) {
        let same = |what: &str, found: Vec<Value>, is_wanted: &dyn Fn(&Value) -> bool| {
            let mut found: Vec<&Value> = found.iter().collect();
            let mut wanted: Vec<&Value> = events.iter().filter(|event| is_wanted(event)).collect();
            [&mut found, &mut wanted]
                .into_iter()
                .for_each(|all| all.sort_by_key(|event| text(event, "uid")));
            let first = found
                .iter()
                .zip(&wanted)
                .find(|(found, wanted)| found != wanted);
            assert!(
                found == wanted,
                "{what}: found {} events of {}; {first:?}",
                found.len(),
                wanted.len()
            );
        };
        same(
            "all",
            self.search(&(*FIRST..*FIRST + 3 * DAY), None),
            &|_| true,
        );
        let day = *FIRST + DAY..*FIRST + 2 * DAY;
        let is_login = |event: &Value| {
            event["event"] == "user.login" && day.contains(&time(event).as_second())
        };
        same(
            "logins of a day",
            self.search(&day, Some("user.login")),
            &is_login,
        );
        for sid in [APP.0, text(&event(6), "sid")] {
            same("a session", self.session(sid), &|event| event["sid"] == sid);
        }
    }

    /// Returns the keys, the indexes and the expiry of the log, and what Teleport reads to migrate it.
    pub fn schema(&self) -> String {
        if let Self::Postgresql(db) = self {
            return db.run(
                "select table_name, column_name, data_type, is_nullable, column_default from information_schema.columns \
                   where table_name in ('events', 'audit_version') order by 1, ordinal_position;
                 select indexdef from pg_indexes where tablename in ('events', 'audit_version') order by 1;
                 select version from audit_version",
            );
        }
        let table = &self.call("describe_table", json!({}))["Table"];
        let index = &table["GlobalSecondaryIndexes"][0];
        let expiry = self.call("describe_time_to_live", json!({}));
        json!([
            table["KeySchema"],
            index["IndexName"],
            index["KeySchema"],
            index["Projection"],
            expiry
        ])
        .to_string()
    }

    /// Fails unless each event's retention began with the event, and lasts `days` where the log stores an expiry.
    pub fn assert_retention(&self, days: Option<i64>) {
        let Self::Dynamodb(server) = self else {
            let late = "select count(*) from events where creation_time - event_time not between '-1s' and '0s'";
            return assert_eq!(self.sql(late), "0");
        };
        for item in server.items(TABLE) {
            let second = |name| plain(item.get(name)?).as_i64();
            assert_eq!(
                second("Expires"),
                days.map(|days| second("CreatedAt").unwrap() + days * DAY)
            );
        }
    }
}

/// Starts a simulator that does not throttle the readers of a stream.
fn simulated() -> &'static DynamoServer {
    boto::simulated(&json!({"get_records_per_second": 0}))
}

fn session_id(sid: &str) -> &str {
    match sid {
        "" => NIL,
        sid if sid == APP.0 => APP.1,
        sid => sid,
    }
}
