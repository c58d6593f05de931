//! The backends of a cluster's state, read and harmed through clients that are not ours.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::dynamodb::{DynamoService, simulator_at, teleport_key, teleport_table};
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, EtcdSetup};
use driftless_testkit::postgres::PostgresServer;
use driftless_testkit::teleport::{self, PgDb, SqliteDb, TeleportItem, hex};
use driftless_testkit::until::until;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cluster::{BackendItems, ItemWrites};

const TABLE: &str = "teleport";
const PREFIX: &str = "/teleport";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendKind {
    Sqlite,
    Postgresql,
    Etcd,
    Dynamodb,
}

impl BackendKind {
    pub const ALL: [Self; 4] = [Self::Sqlite, Self::Postgresql, Self::Etcd, Self::Dynamodb];

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn parse(name: &str) -> Self {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.unwrap_or_else(|| panic!("`{name}` is no backend"))
    }
}

pub enum ChaosBackend {
    Sqlite(SqliteDb),
    Postgresql(PgDb),
    /// With a snapshot of the empty server.
    Etcd(Box<EtcdServer>, PathBuf),
    Dynamodb(DynamoService),
}

impl ChaosBackend {
    /// Starts a backend that no cluster has used yet.
    pub fn start(
        kind: BackendKind,
        folder: &Path,
        postgres: fn() -> &'static PostgresServer,
    ) -> Self {
        match kind {
            BackendKind::Sqlite => Self::Sqlite(SqliteDb::at(folder.join("backend"))),
            BackendKind::Postgresql => Self::Postgresql(PgDb::empty(postgres(), "chaos")),
            BackendKind::Dynamodb => Self::Dynamodb(simulator_at(1, &json!({}))),
            BackendKind::Etcd => {
                let setup = EtcdSetup {
                    options: &["--heartbeat-interval=50", "--election-timeout=250"],
                    ..EtcdSetup::default()
                };
                Self::of_etcd(EtcdServer::start("chaos", EtcdRelease::Old, &setup), folder)
            }
        }
    }

    pub fn of_etcd(server: EtcdServer, folder: &Path) -> Self {
        let empty = folder.with_extension("empty");
        let backend = Self::Etcd(Box::new(server), empty.clone());
        backend.dump(&empty);
        backend
    }

    /// Creates what an auth server creates at its first start.
    pub fn create_schema(&self) {
        match self {
            Self::Sqlite(db) => drop(SqliteDb::create(&db.folder, &[])),
            Self::Postgresql(db) => drop(db.run(teleport::PG_SCHEMA)),
            Self::Etcd(..) => {}
            Self::Dynamodb(service) => drop(call(service, "CreateTable", &teleport_table(TABLE))),
        }
        self.enable_stream();
    }

    /// Turns on the stream of a DynamoDB table, as an auth server does at each start.
    pub fn enable_stream(&self) {
        let Self::Dynamodb(service) = self else {
            return;
        };
        let table = call(service, "DescribeTable", &json!({"TableName": TABLE}));
        if table["Table"]["StreamSpecification"]["StreamEnabled"] != true {
            let stream = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
            call(
                service,
                "UpdateTable",
                &json!({"TableName": TABLE, "StreamSpecification": stream}),
            );
        }
    }

    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Sqlite(_) => None,
            Self::Postgresql(db) => Some(db.server.port),
            Self::Etcd(server, _) => Some(server.port),
            Self::Dynamodb(service) => Some(service.port),
        }
    }

    /// Returns the value of `src:` or `dst:`, and that of `--to`. A server is reached through `proxy`.
    pub fn addresses(&self, proxy: Option<u16>) -> (String, String) {
        let host = || format!("127.0.0.1:{}", proxy.unwrap());
        match self {
            Self::Sqlite(db) => (db.yaml(), format!("sqlite://{}", db.folder.display())),
            Self::Postgresql(db) => (
                db.yaml_by(proxy.unwrap()),
                db.url()
                    .replace(&format!("127.0.0.1:{}", db.server.port), &host()),
            ),
            Self::Etcd(..) => (
                format!(
                    "{{ type: etcd, peers: ['http://{}'], prefix: {PREFIX} }}",
                    host()
                ),
                format!("etcd://{}{PREFIX}?insecure=true", host()),
            ),
            Self::Dynamodb(_) => (
                format!(
                    "{{ type: dynamodb, region: us-east-1, table_name: {TABLE}, endpoint: 'http://{}', \
                     stream_settle: 100ms, reader_budget: 6 }}",
                    host()
                ),
                format!(
                    "dynamodb://{TABLE}?region=us-east-1&endpoint=http://{}",
                    host()
                ),
            ),
        }
    }

    /// Returns all items. A backend that does not exist has none.
    pub fn read(&self) -> BackendItems {
        match self {
            Self::Sqlite(db) if !db.file().exists() => BackendItems::new(),
            Self::Sqlite(db) => {
                let mut sqlite3 = Command::new("sqlite3");
                sqlite3
                    .args(["-batch", "-cmd", ".timeout 60000"])
                    .arg(db.file())
                    .arg("select key, value from kv");
                rows(etcd::run(sqlite3, &[]), "no such table")
            }
            Self::Postgresql(db) => {
                let sql = "select encode(key, 'escape'), encode(value, 'escape') from kv";
                rows(db.server.try_psql(&db.name, sql), "does not exist")
            }
            Self::Etcd(server, _) => {
                let item = |row: etcd::StoredKey| {
                    (
                        String::from_utf8_lossy(&row.key[PREFIX.len()..]).into_owned(),
                        decode(&row.value),
                    )
                };
                server.dump(PREFIX).into_iter().map(item).collect()
            }
            Self::Dynamodb(service) => {
                let item = |row: &Value| {
                    let key = row["FullPath"]["S"]
                        .as_str()
                        .unwrap()
                        .strip_prefix("teleport")
                        .unwrap();
                    (
                        key.to_owned(),
                        decode(row["Value"]["B"].as_str().unwrap().as_bytes()),
                    )
                };
                scan(service, TABLE).iter().map(item).collect()
            }
        }
    }

    /// Writes as Teleport does, so that the change stream shows it.
    pub fn write(&self, changes: &ItemWrites) {
        let revision = Uuid::new_v4().to_string();
        match self {
            Self::Sqlite(db) => {
                let statements = changes.iter().map(|(key, value)| {
                    let item = TeleportItem {
                        key: key.clone(),
                        value: value.clone().map(String::into_bytes),
                        expires: None,
                        revision: revision.clone(),
                    };
                    match value {
                        Some(_) => format!(
                            "{};\n{};\n",
                            teleport::insert(&item),
                            teleport::event(&item, 1)
                        ),
                        None => format!(
                            "delete from kv where key = '{key}';\n{};\n",
                            teleport::event(&item, 2)
                        ),
                    }
                });
                db.run(&format!(
                    "begin immediate;\n{}commit;",
                    statements.collect::<String>()
                ));
            }
            Self::Postgresql(db) => {
                let statements = changes.iter().map(|(key, value)| match value {
                    Some(value) => format!(
                        "insert into kv values ('{key}', '\\x{}', null, '{revision}') on conflict (key) \
                         do update set value = excluded.value, revision = excluded.revision;",
                        hex(value.as_bytes())
                    ),
                    None => format!("delete from kv where key = '{key}';"),
                });
                db.run(&format!(
                    "lock table kv in exclusive mode; {}",
                    statements.collect::<String>()
                ));
            }
            Self::Etcd(server, _) => {
                let writes = changes.iter().map(|(key, value)| {
                    let value = value
                        .as_ref()
                        .map(|value| STANDARD.encode(value).into_bytes());
                    (format!("{PREFIX}{key}").into_bytes(), value)
                });
                writes
                    .collect::<Vec<_>>()
                    .chunks(128)
                    .for_each(|part| server.write(part));
            }
            Self::Dynamodb(service) => {
                for (key, value) in changes {
                    let mut item = teleport_key(key);
                    let Some(value) = value else {
                        call(
                            service,
                            "DeleteItem",
                            &json!({"TableName": TABLE, "Key": item}),
                        );
                        continue;
                    };
                    item["Value"] = json!({"B": STANDARD.encode(value)});
                    item["Revision"] = json!({"S": revision});
                    call(
                        service,
                        "PutItem",
                        &json!({"TableName": TABLE, "Item": item}),
                    );
                }
            }
        }
    }

    /// Saves everything, and so the records of driftless too, whatever their format is.
    pub fn dump(&self, file: &Path) {
        let path = file.to_str().unwrap();
        match self {
            Self::Sqlite(db) => db.run(&format!(
                "begin;\nselect count(*) from kv;\n.shell cp {} {path}\ncommit;",
                db.file().display()
            )),
            Self::Postgresql(db) => {
                let mut pg_dump = Command::new(db.server.bin.join("pg_dump"));
                pg_dump.args(["--no-sync", "--file", path, &db.url()]);
                etcd::run(pg_dump, &[]).unwrap();
            }
            Self::Etcd(server, _) => drop(server.ctl(&["snapshot", "save", path])),
            Self::Dynamodb(service) => {
                // Checkpoints are read before the items, so that they are not ahead of them.
                let tables = tables(service).into_iter().rev().map(|name| {
                    let described = call(service, "DescribeTable", &json!({"TableName": name}));
                    let mut table = teleport_table(&name);
                    for field in ["KeySchema", "AttributeDefinitions"] {
                        table[field] = described["Table"][field].clone();
                    }
                    json!([table, scan(service, &name)])
                });
                fs::write(file, tables.collect::<Value>().to_string()).unwrap();
            }
        }
    }

    /// Replaces the backend by a dump.
    pub fn load(&self, file: &Path) {
        match self {
            Self::Sqlite(db) => {
                self.destroy();
                fs::create_dir_all(&db.folder).unwrap();
                fs::copy(file, db.file()).unwrap();
            }
            Self::Postgresql(db) => {
                self.destroy();
                etcd::run(db.psql(), &fs::read(file).unwrap()).unwrap();
            }
            Self::Etcd(server, _) => {
                server.kill();
                fs::remove_dir_all(&server.data).unwrap();
                let peer = format!("http://127.0.0.1:{}", server.peer_port());
                server.ctl(&[
                    "snapshot",
                    "restore",
                    file.to_str().unwrap(),
                    "--name=m",
                    &format!("--data-dir={}", server.data.display()),
                    &format!("--initial-cluster=m={peer}"),
                    &format!("--initial-advertise-peer-urls={peer}"),
                    &format!("--initial-cluster-token={}", Uuid::new_v4()),
                ]);
                server.spawn();
                server.wait_ready();
            }
            Self::Dynamodb(service) => {
                self.destroy();
                let tables: Vec<(Value, Vec<Value>)> =
                    serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
                for (table, items) in tables {
                    call(service, "CreateTable", &table);
                    for item in items {
                        call(
                            service,
                            "PutItem",
                            &json!({"TableName": table["TableName"], "Item": item}),
                        );
                    }
                }
                self.enable_stream();
            }
        }
    }

    /// Leaves what a rebuilt site has: a server that answers, and nothing in it.
    pub fn destroy(&self) {
        match self {
            Self::Sqlite(db) if !db.folder.exists() => {}
            Self::Sqlite(db) => fs::rename(
                &db.folder,
                db.folder.with_extension(Uuid::new_v4().to_string()),
            )
            .unwrap(),
            Self::Postgresql(db) => {
                drop_database(db);
                db.server
                    .psql("postgres", &format!("create database {}", db.name));
            }
            Self::Etcd(_, empty) => self.load(empty),
            Self::Dynamodb(service) => {
                for name in tables(service) {
                    call(service, "DeleteTable", &json!({"TableName": name}));
                }
            }
        }
    }
}

impl Drop for ChaosBackend {
    fn drop(&mut self) {
        if let Self::Postgresql(db) = self {
            drop_database(db);
        }
    }
}

fn drop_database(db: &PgDb) {
    let sql = format!("drop database if exists {} with (force)", db.name);
    until("the database's slots are released", || {
        db.server.try_psql("postgres", &sql).is_ok()
    });
}

/// Parses what a SQL client has printed. `absent` is its error for a missing table.
fn rows(answer: Result<String, String>, absent: &str) -> BackendItems {
    if answer.as_ref().is_err_and(|error| error.contains(absent)) {
        return BackendItems::new();
    }
    let text = answer.unwrap();
    let pairs = text.lines().map(|line| line.split_once('|').unwrap());
    pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn decode(base64: &[u8]) -> String {
    String::from_utf8(STANDARD.decode(base64).unwrap()).unwrap()
}

fn call(service: &DynamoService, operation: &str, body: &Value) -> Value {
    let answer = service.call(operation, body);
    assert_eq!(answer.status, 200, "{operation}: {}", answer.body);
    answer.body
}

fn tables(service: &DynamoService) -> Vec<String> {
    serde_json::from_value(call(service, "ListTables", &json!({}))["TableNames"].take()).unwrap()
}

fn scan(service: &DynamoService, table: &str) -> Vec<Value> {
    let mut page = service
        .call("Scan", &json!({"TableName": table, "ConsistentRead": true}))
        .body;
    if page["__type"].to_string().contains("ResourceNotFound") {
        return Vec::new();
    }
    assert!(
        page["LastEvaluatedKey"].is_null(),
        "the cluster fits into one page"
    );
    serde_json::from_value(page["Items"].take()).unwrap()
}
