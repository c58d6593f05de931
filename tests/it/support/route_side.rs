//! Any Teleport backend as one side of a route, under constant writes.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use driftless_testkit::boto::{self, DynamoDb, DynamoServer};
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, FaultProxy};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, assert_near, lines};
use driftless_testkit::firestore::{self, DocumentDump, FirestoreDb};
use driftless_testkit::postgres::PostgresServer;
use driftless_testkit::teleport::{
    PgDb, SqliteDb, TeleportItem, assert_same, now_us, sqlite_time, uuid,
};
use driftless_testkit::test_size::pick;
use driftless_testkit::until::{until, within};

use crate::support::dynamodb_table;

/// One side of a route.
#[derive(Clone)]
pub enum RouteSide {
    Sqlite(Arc<SqliteDb>),
    Pg(Arc<PgDb>),
    /// driftless connects through the proxy. The test's own clients connect directly.
    Etcd(Arc<EtcdDb>, Arc<FaultProxy>),
    /// As [`RouteSide::Etcd`].
    Dynamo(Arc<DynamoDb>, Arc<FaultProxy>),
    /// As [`RouteSide::Etcd`].
    Firestore(Arc<FirestoreDb>, Arc<FaultProxy>),
}

/// The number of key pairs that are written all the time. Both keys of a pair always have the same version.
pub const PAIRS: usize = 12;
/// The hot keys with their versions.
pub type HotKeyVersions = BTreeMap<String, u64>;
/// The number of keys that are kept alive.
const ALIVE: u64 = 16;

impl RouteSide {
    pub fn sqlite(folder: &std::path::Path, items: Option<&[TeleportItem]>) -> Self {
        Self::Sqlite(Arc::new(match items {
            Some(items) => SqliteDb::create(folder, items),
            None => SqliteDb::at(folder),
        }))
    }

    pub fn pg(server: &'static PostgresServer, hint: &str, items: Option<&[TeleportItem]>) -> Self {
        Self::Pg(Arc::new(match items {
            Some(items) => PgDb::create(server, hint, items),
            None => PgDb::empty(server, hint),
        }))
    }

    /// A prefix to which no other client writes.
    pub fn etcd(server: &'static EtcdServer, hint: &str) -> Self {
        Self::Etcd(
            Arc::new(EtcdDb::empty(server, hint)),
            Arc::new(FaultProxy::to(server.port)),
        )
    }

    /// The same with these items.
    pub fn etcd_with(server: &'static EtcdServer, hint: &str, items: &[TeleportItem]) -> Self {
        Self::Etcd(
            Arc::new(EtcdDb::create(server, hint, items)),
            Arc::new(FaultProxy::to(server.port)),
        )
    }

    /// The same on a server of its own, where no other test compacts, or suffers from a compaction.
    pub fn own_etcd(hint: &str, release: EtcdRelease, items: &[TeleportItem]) -> Self {
        let server = etcd::own(hint, release, &[]);
        if items.is_empty() {
            Self::etcd(server, hint)
        } else {
            Self::etcd_with(server, hint, items)
        }
    }

    /// A table on this server: with these items and a stream, or else one that does not exist yet. At full size, the
    /// latter exists, but has no stream before it is followed. For each item of a table with a stream, DynamoDB Local
    /// searches all records that it has ever emitted.
    pub fn dynamo(
        server: &'static DynamoServer,
        hint: &str,
        items: Option<&[TeleportItem]>,
    ) -> Self {
        let db = match items {
            None if pick(false, true) => DynamoDb::create_at(server, hint, &[]),
            None => DynamoDb::absent_at(server, hint),
            Some(items) => {
                let db = DynamoDb::create_at(server, hint, items);
                db.stream(true);
                db
            }
        };
        Self::Dynamo(Arc::new(db), Arc::new(FaultProxy::to(server.service.port)))
    }

    pub fn firestore(items: &[TeleportItem]) -> Self {
        let db = FirestoreDb::create(items);
        let proxy = FaultProxy::to(db.port);
        Self::Firestore(Arc::new(db), Arc::new(proxy))
    }

    /// Lets driftless follow a former destination from now on.
    pub fn turns_source(&self) {
        if let (Self::Dynamo(db, _), true) = (self, pick(false, true)) {
            db.stream(true);
        }
    }

    /// Whether its changes have one order for all keys, so that transactions arrive whole.
    pub fn has_one_order(&self) -> bool {
        !matches!(self, Self::Dynamo(..))
    }

    /// The proxy through which driftless connects.
    pub fn way(&self) -> Arc<FaultProxy> {
        match self {
            Self::Etcd(_, way) | Self::Dynamo(_, way) | Self::Firestore(_, way) => Arc::clone(way),
            Self::Sqlite(_) | Self::Pg(_) => panic!("this side has no proxy"),
        }
    }

    /// The value of `src:` or `dst:`.
    pub fn yaml(&self) -> String {
        match self {
            Self::Dynamo(db, proxy) => {
                // Records appear at once, and there is one shard. DynamoDB Local needs a fifth of a second for a page
                // of many records, and does nothing else in that time. There are no other readers and no costs.
                let rest = format!(
                    "reader_budget: {}, read_limit: 100000, stream_settle: 100ms }}",
                    pick(20, 2)
                );
                db.yaml()
                    .replace(&db.server.url(), &proxy.url())
                    .replace("reader_budget: 20 }", &rest)
            }
            Self::Etcd(db, proxy) => {
                format!(
                    "{{ type: etcd, peers: [{:?}], prefix: {:?} }}",
                    proxy.url(),
                    db.prefix
                )
            }
            Self::Firestore(db, proxy) => db.yaml(proxy.port),
            Self::Sqlite(db) => db.yaml(),
            Self::Pg(db) => format!("{{ type: postgresql, conn_string: {:?} }}", db.url()),
        }
    }

    pub fn dump(&self, now_us: i128) -> Vec<String> {
        match self {
            Self::Sqlite(db) => db.dump(now_us),
            Self::Pg(db) => db.dump(now_us),
            Self::Etcd(..) => panic!("expiries in etcd are not exact: compare the whole side"),
            Self::Dynamo(..) | Self::Firestore(..) => {
                panic!("it stores whole seconds: compare the whole side")
            }
        }
    }

    /// Makes this source forget changes that no replica has yet, among them a put of `key`. No replicator runs.
    pub fn make_gap(&self, key: &str) {
        let write = || self.set(key, "planted-gap");
        match self {
            Self::Sqlite(db) => {
                write();
                db.run("delete from events;");
            }
            Self::Pg(db) => {
                write();
                let drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()";
                // The server needs a moment to notice that the reader of the slot is dead.
                until("the server releases the slot", || {
                    db.server.try_psql(&db.name, drop).is_ok()
                });
            }
            Self::Etcd(db, _) => {
                write();
                db.server.put("/another/client", "1");
                db.server.compact();
            }
            Self::Firestore(..) => write(),
            Self::Dynamo(db, _) => {
                db.stream(false);
                write();
                db.stream(true);
            }
        }
    }

    /// The keys that begin with `prefix`, as the store's own client shows them.
    pub fn keys(&self, prefix: &str) -> std::collections::BTreeSet<String> {
        let within = format!("from kv where key between '{prefix}' and '{prefix}~'");
        match self {
            Self::Sqlite(db) => db
                .query(&format!("select key {within}"))
                .lines()
                .map(str::to_owned)
                .collect(),
            Self::Pg(db) => db
                .run(&format!("select encode(key, 'escape') {within}"))
                .lines()
                .map(str::to_owned)
                .collect(),
            Self::Etcd(db, _) => {
                let all = db.server.ctl(&[
                    "get",
                    "--keys-only",
                    "--prefix",
                    &format!("{}{prefix}", db.prefix),
                ]);
                all.lines()
                    .filter_map(|key| key.strip_prefix(&db.prefix))
                    .map(str::to_owned)
                    .collect()
            }
            Self::Dynamo(db, _) => db.keys(prefix),
            Self::Firestore(db, _) => db
                .read(prefix)
                .values()
                .map(|fields| firestore::text(&fields["key"]))
                .collect(),
        }
    }

    /// The keys that [`ClusterWorkload`] updates all the time, as the store's own client shows them.
    pub fn hot(&self) -> HotKeyVersions {
        let within = "from kv where key >= '/hot/' and key < '/hot0'";
        let parsed = |rows: String| {
            rows.lines()
                .map(|row| row.split_once(' ').unwrap())
                .map(|(key, value)| (key.into(), number(value)))
                .collect()
        };
        match self {
            Self::Sqlite(db) => parsed(db.query(&format!(
                "select key || ' ' || cast(value as text) {within}"
            ))),
            Self::Pg(db) => parsed(db.run(&format!(
                "select encode(key || ' '::bytea || value, 'escape') {within}"
            ))),
            Self::Etcd(db, _) => {
                use base64::prelude::{BASE64_STANDARD, Engine as _};
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                let version = |value| number(&text(&BASE64_STANDARD.decode(value).unwrap()));
                let rows = db.server.dump(&format!("{}/hot/", db.prefix));
                rows.into_iter()
                    .map(|row| (text(&row.key[db.prefix.len()..]), version(row.value)))
                    .collect()
            }
            Self::Dynamo(db, _) => dynamodb_table::hot(db),
            Self::Firestore(db, _) => versions(&db.read("/hot/")),
        }
    }

    /// The number of items that Teleport could read after a copy into `sink`.
    pub fn count(&self, sink: &Self) -> usize {
        if matches!(self, Self::Etcd(..)) || matches!(sink, Self::Etcd(..)) {
            return self.lines().len();
        }
        self.dump(now_us()).len()
    }

    /// All items, with expiries in whole seconds as a DynamoDB table has them.
    fn seconds(&self, now_us: i128) -> boto::DynamoDump {
        match self {
            Self::Dynamo(db, _) => db.dump(now_us),
            Self::Firestore(db, _) => db
                .dump()
                .into_iter()
                .map(|(key, (value, at, revision))| {
                    (key, (value, at.map(|at| at / 1_000_000), revision))
                })
                .collect(),
            _ => boto::lines(&self.dump(now_us)),
        }
    }

    /// The items that Teleport on etcd could read.
    pub fn lines(&self) -> EtcdDump {
        match self {
            Self::Etcd(db, _) => db.dump(),
            Self::Firestore(db, _) => db
                .dump()
                .into_iter()
                .filter(|(_, line)| !line.0.is_empty())
                .collect(),
            Self::Dynamo(db, _) => {
                let micros =
                    |(key, (value, at, revision)): (String, (String, Option<i128>, String))| {
                        (key, (value, at.map(|at| at * 1_000_000), revision))
                    };
                db.dump(now_us())
                    .into_iter()
                    .filter(|(_, line)| !line.0.is_empty())
                    .map(micros)
                    .collect()
            }
            _ => lines(&self.dump(now_us()))
                .into_iter()
                .filter(|(_, line)| !line.0.is_empty())
                .collect(),
        }
    }

    /// Fails unless the sink has exactly this source's items, as the stores' own tools show them.
    pub fn assert_in(&self, sink: &Self) {
        match (self, sink) {
            (_, Self::Etcd(..)) | (Self::Etcd(..), Self::Firestore(..)) => {
                return assert_near(&self.lines(), &sink.lines(), false);
            }
            (Self::Etcd(..), Self::Dynamo(..)) => {
                return assert_near(&self.lines(), &sink.lines(), true);
            }
            (Self::Etcd(..), _) => {
                return assert_near(
                    &self.lines(),
                    &lines(&sink.dump(now_us())),
                    matches!(sink, Self::Sqlite(_)),
                );
            }
            // A revision gets or loses its form on the way.
            (Self::Firestore(..), _) | (_, Self::Firestore(..)) => {
                let mut both = [self, sink].map(|side| side.seconds(now_us()));
                both.iter_mut()
                    .flat_map(BTreeMap::values_mut)
                    .for_each(|line| line.2.clear());
                return boto::assert_exact(&both[0], &both[1]);
            }
            (Self::Dynamo(..), _) | (_, Self::Dynamo(..)) => {
                let now = now_us();
                return boto::assert_exact(&self.seconds(now), &sink.seconds(now));
            }
            _ => {}
        }
        let now = now_us();
        assert_same(&self.dump(now), &sink.dump(now));
    }

    /// Puts an item that does not expire.
    pub fn set(&self, key: &str, value: &str) {
        let revision = uuid(value.len() as u64);
        let item = TeleportItem {
            key: key.into(),
            value: Some(value.into()),
            expires: None,
            revision,
        };
        match self {
            Self::Sqlite(db) => db.put(&item),
            Self::Pg(db) => db.put(&item),
            Self::Etcd(db, _) => db.put(key, value.as_bytes()),
            Self::Dynamo(db, _) => db.fill(&[item]),
            Self::Firestore(db, _) => db.write([firestore::document(&item)]),
        }
    }

    /// Deletes an item.
    pub fn unset(&self, key: &str) {
        match self {
            Self::Sqlite(db) => db.delete(key),
            Self::Pg(db) => db.delete(key),
            Self::Etcd(db, _) => db.delete(key),
            Self::Dynamo(db, _) => db.delete(key),
            Self::Firestore(db, _) => db.write([(firestore::id(key), None)]),
        }
    }

    /// A client that reads statements from its standard input.
    pub fn client(&self) -> Child {
        let mut command = match self {
            Self::Sqlite(db) => {
                let mut command = Command::new("sqlite3");
                command
                    .args(["-batch", "-bail", "-cmd", ".timeout 30000"])
                    .arg(db.file());
                command
            }
            Self::Pg(db) => db.psql(),
            _ => panic!("this backend's client takes no statements"),
        };
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap()
    }

    /// The statements with which Teleport puts a key.
    pub fn put(&self, key: &str, value: &str, n: u64) -> String {
        self.put_until(key, value, None, n)
    }

    /// The same with an expiry in microseconds.
    fn put_until(&self, key: &str, value: &str, expires: Option<i128>, n: u64) -> String {
        let revision = uuid(n);
        let expires = expires.map_or("null".to_owned(), |at| {
            format!("'{}'", sqlite_time(at * 1_000))
        });
        match self {
            Self::Sqlite(_) => format!(
                "insert or replace into kv (key, modified, expires, value, revision) values ('{key}', {n}, {expires}, cast('{value}' as blob), '{revision}');
                 insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
                   values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00','now'), '{key}', {n}, {expires}, cast('{value}' as blob), '{revision}');"
            ),
            Self::Pg(_) => format!(
                "insert into kv (key, value, expires, revision) values ('{key}'::bytea, '{value}'::bytea, {expires}, '{revision}')
                 on conflict (key) do update set value = excluded.value, expires = excluded.expires, revision = excluded.revision;"
            ),
            _ => panic!("this backend's client takes no statements"),
        }
    }

    /// Commits one transaction: `count` new items of half a KiB, this key, and `count` more items.
    pub fn put_much(&self, count: usize, key: &str) {
        let mut client = self.client();
        let begin = if matches!(self, RouteSide::Sqlite(_)) {
            "begin immediate;"
        } else {
            "begin;"
        };
        let value = "v".repeat(500);
        let mut input = std::io::BufWriter::new(client.stdin.take().unwrap());
        writeln!(input, "{begin}").unwrap();
        for n in 0..2 * count {
            if n == count {
                writeln!(input, "{}", self.put(key, "planted-last", 1)).unwrap();
            }
            writeln!(
                input,
                "{}",
                self.put(&format!("/bulk/{n:07}"), &value, n as u64)
            )
            .unwrap();
        }
        writeln!(input, "commit;").unwrap();
        drop(input);
        assert!(client.wait().unwrap().success(), "the client failed");
    }

    /// Puts one key and deletes another.
    pub fn change(&self) {
        let mut client = self.client();
        let begin = if matches!(self, Self::Sqlite(_)) {
            "begin immediate;"
        } else {
            "begin;"
        };
        let all = [
            begin,
            &self.put("/changed", "planted-changed", 7),
            &self.delete("/apps/foo"),
            "commit;",
        ]
        .join("\n");
        writeln!(client.stdin.take().unwrap(), "{all}").unwrap();
        assert!(client.wait().unwrap().success(), "the client failed");
    }

    fn delete(&self, key: &str) -> String {
        match self {
            Self::Sqlite(_) => format!(
                "delete from kv where key = '{key}';
                 insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
                   values ('2', strftime('%Y-%m-%d %H:%M:%f+00:00','now'), '{key}', 0, null, null, '');"
            ),
            Self::Pg(_) => format!("delete from kv where key = '{key}'::bytea;"),
            _ => panic!("this backend's client takes no statements"),
        }
    }
}

/// Waits until the sinks equal the source, which must not change any more. On a timeout, it fails with the differences.
pub fn until_same(source: &RouteSide, sinks: &[RouteSide], patience: Duration) {
    for sink in sinks {
        let mut dumps: [Vec<String>; 2] = Default::default();
        within(patience, || {
            let now = now_us();
            dumps = [source.dump(now), sink.dump(now)];
            dumps[0] == dumps[1]
        });
        assert_same(&dumps[0], &dumps[1]);
    }
}

/// A cluster that writes all the time: pairs of hot keys in one transaction, and other keys that come and go.
pub struct ClusterWorkload {
    stop: Arc<AtomicBool>,
    /// The number of versions written so far, over all pairs.
    pub versions: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for ClusterWorkload {
    /// Stops the writer even if the test has failed. On a shared server, a busy database keeps moving the
    /// heads of all others.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl ClusterWorkload {
    pub fn start(side: &RouteSide, pause: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let versions = Arc::new(AtomicU64::new(0));
        let side = side.clone();
        let told = Arc::clone(&stop);
        let count = Arc::clone(&versions);
        let thread = std::thread::spawn(move || {
            let mut write = turns(&side);
            // A copy that becomes the source already has the turns of the earlier source, so the writer
            // continues after them.
            let mut n = side.hot().into_values().max().unwrap_or(0);
            while !told.load(Ordering::Relaxed) {
                n += 1;
                write(n);
                count.store(n, Ordering::Relaxed);
                // DynamoDB Local gives the time of a record only to the minute. So the end of its stream is visible
                // only while it is quiet.
                let rests = !side.has_one_order() && n.is_multiple_of(8);
                std::thread::sleep(if rests {
                    Duration::from_secs(pick(1, 2))
                } else {
                    pause
                });
            }
        });
        Self {
            stop,
            versions,
            thread: Some(thread),
        }
    }

    /// Stops the writer and returns once everything is committed.
    pub fn finish(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        self.versions.load(Ordering::Relaxed)
    }
}

/// What [`ClusterWorkload`] puts and deletes in turn `n`, in one transaction. No key occurs twice.
pub fn turn(n: u64) -> Vec<(String, Option<String>)> {
    let hot = |half: &str| {
        (
            format!("/hot/{:03}/{half}", n as usize % PAIRS),
            Some(format!("v{n:012}")),
        )
    };
    let mut turn = vec![
        hot("a"),
        hot("b"),
        (format!("/churn/{}", n % 97), Some(format!("planted-{n}"))),
    ];
    if n % 97 != (n * 7) % 97 {
        turn.push((format!("/churn/{}", (n * 7) % 97), None));
    }
    // These keys are written once, and half of them are deleted once, so no later write can hide a loss.
    if n.is_multiple_of(4) {
        turn.push((format!("/once/{n}"), Some(format!("planted-{n}"))));
        if n.is_multiple_of(8) && n > 80 {
            turn.push((format!("/once/{}", n - 80), None));
        }
    }
    turn
}

/// The key that is kept alive in turn `n`, its expiry in microseconds, and whether it exists already. If so, only
/// the expiry changes.
pub fn kept_alive(n: u64) -> (String, i128, bool) {
    // Whole seconds, and arbitrary fractions.
    let fraction = if n.is_multiple_of(3) {
        now_us().rem_euclid(1_000_000)
    } else {
        0
    };
    (
        format!("/alive/{}", n % ALIVE),
        now_us() + 3_600_000_000 - fraction,
        n > ALIVE,
    )
}

/// Performs the turns of [`ClusterWorkload`], each in one transaction, with a client for this backend.
fn turns(side: &RouteSide) -> Box<dyn FnMut(u64)> {
    match side {
        RouteSide::Etcd(db, _) => etcd_turns(db),
        RouteSide::Dynamo(db, _) => dynamodb_table::turns(db),
        RouteSide::Firestore(db, _) => firestore_turns(Arc::clone(db)),
        _ => {
            let mut client = StatementClient::of(side);
            let side = side.clone();
            Box::new(move |n| {
                let mut sql = String::from(if matches!(side, RouteSide::Sqlite(_)) {
                    "begin immediate;"
                } else {
                    "begin;"
                });
                for (key, value) in turn(n) {
                    sql +=
                        &value.map_or_else(|| side.delete(&key), |value| side.put(&key, &value, n));
                }
                let (key, until, _) = kept_alive(n);
                client.say(&(sql + &side.put_until(&key, "alive", Some(until), n) + "commit;\n"));
            })
        }
    }
}

/// A client that executes statements, and must have accepted all of them at the end.
struct StatementClient(Child);

impl StatementClient {
    fn of(side: &RouteSide) -> Self {
        Self(side.client())
    }

    fn say(&mut self, sql: &str) {
        let input = self.0.stdin.as_mut().unwrap();
        input.write_all(sql.as_bytes()).unwrap();
        input.flush().unwrap();
    }
}

impl Drop for StatementClient {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let ended = self.0.wait().unwrap();
        assert!(
            std::thread::panicking() || ended.success(),
            "the writer's client failed"
        );
    }
}

fn etcd_turns(db: &Arc<EtcdDb>) -> Box<dyn FnMut(u64)> {
    use base64::Engine as _;
    use etcd_client::{Client, PutOptions, Txn, TxnOp};
    let db = Arc::clone(db);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut client = runtime
        .block_on(Client::connect([db.server.url()], None))
        .unwrap();
    Box::new(move |n| {
        let one = |(key, value): (String, Option<String>)| match value {
            Some(value) => TxnOp::put(
                db.stored(&key),
                base64::engine::general_purpose::STANDARD.encode(value),
                None,
            ),
            None => TxnOp::delete(db.stored(&key), None),
        };
        let mut all: Vec<TxnOp> = turn(n).into_iter().map(one).collect();
        let (key, until, there) = kept_alive(n);
        let seconds = (until - now_us()).div_euclid(1_000_000) as i64;
        let lease = runtime
            .block_on(client.lease_grant(seconds, None))
            .unwrap()
            .id();
        let options = PutOptions::new().with_lease(lease);
        // Leaves the value unchanged.
        let (value, options) = if there {
            ("", options.with_ignore_value())
        } else {
            ("YWxpdmU=", options)
        };
        all.push(TxnOp::put(db.stored(&key), value, Some(options)));
        runtime
            .block_on(client.txn(Txn::new().and_then(all)))
            .unwrap();
    })
}

fn firestore_turns(db: Arc<FirestoreDb>) -> Box<dyn FnMut(u64)> {
    Box::new(move |n| {
        let write = |key: String, value: Option<String>, expires| match value {
            Some(value) => firestore::document(&TeleportItem {
                key,
                value: Some(value.into()),
                expires,
                revision: uuid(n),
            }),
            None => (firestore::id(key), None),
        };
        let (key, until, _) = kept_alive(n);
        let alive = write(key, Some("alive".into()), Some(until * 1_000));
        db.write(
            turn(n)
                .into_iter()
                .map(|(key, value)| write(key, value, None))
                .chain([alive]),
        );
    })
}

/// The versions in the documents of hot keys.
pub fn versions(documents: &DocumentDump) -> HotKeyVersions {
    documents
        .values()
        .map(|fields| {
            (
                firestore::text(&fields["key"]),
                number(&firestore::text(&fields["value"])),
            )
        })
        .collect()
}

/// The version in the value of a hot key.
pub fn number(value: &str) -> u64 {
    value.trim_start_matches('v').parse().unwrap()
}
