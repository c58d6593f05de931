//! driftless compared with simple loops over AWS' own client, on one DynamoDB Local, in one run on one machine.
//!
//! *Write*: items of half a KiB go into a new table. The loop sends one `TransactWriteItems` after the other, each with
//! a hundred puts. `driftless clone` copies the items from PostgreSQL, also in transactions, each with its position.
//! Both times include the creation of the table, and driftless' time is that of the whole program. The two run one at a
//! time, because the emulator does not process requests in parallel. Both tables have a stream. Each measurement has
//! its own server, because the emulator becomes slower with the data that it holds. The server does a little of both
//! sorts of work before, because the emulator becomes faster with use.
//!
//! *Read*: the stream of a table has twice as many puts. The emulator searches all of them for each page, and for each
//! put. A loop of `GetRecords` reads them from the oldest one on. A pipeline without `dst`, started before the
//! puts and then stopped, reads them into its journal. The loop reads them once more and writes them into SQLite, one
//! transaction for each page, which is what a copy costs here. `driftless run` follows them into a SQLite file. Each
//! time runs from the first records that arrive to the last one (in the journal: durable). driftless may send requests
//! as often as the loop does (`reader_budget`). By default, it leaves room for a shard's other readers, and reads at
//! most two pages a second.
//!
//! The two take turns. The bench prints medians of both, and of the ratios of neighbouring runs. The bar is 0.9.
//!
//! `DRIFTLESS_BENCH_ITEMS` (default 30 000) and `DRIFTLESS_BENCH_REPEAT` (default 5) make it smaller.
//! `DRIFTLESS_BENCH_ONLY` selects cases by a part of their name.
#![allow(clippy::unwrap_used, missing_docs, dead_code)] // A failing bench panics.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::{
    AttributeDefinition, AttributeValue, BillingMode, KeySchemaElement, KeyType, Put,
    ScalarAttributeType, StreamSpecification, StreamViewType, TransactWriteItem,
};
use aws_sdk_dynamodbstreams::types::{Record, ShardIteratorType};
use driftless_core::model::ChangeBatch;
use driftless_journal::{
    JournalDisk, JournalKeyring, JournalReadOutcome, JournalReader, LocalJournalDisk,
};
use driftless_testkit::bench::{Measurement, setting};
use serde_json::json;

use driftless_testkit::boto::{DynamoDb, DynamoServer, fresh, name};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb};

const PATIENCE: Duration = Duration::from_secs(900);
/// The largest number of actions in a transaction.
const ACTIONS: usize = 100;

fn main() {
    let items = setting("ITEMS", 30_000);
    let repeat = setting("REPEAT", 5);
    let only = std::env::var("DRIFTLESS_BENCH_ONLY").unwrap_or_default();
    if "write".contains(&only) {
        write(items, repeat);
    }
    if "read".contains(&only) {
        read(2 * items, repeat);
    }
}

fn path(n: usize) -> String {
    format!("/bench/{n:08}")
}

fn value(n: usize) -> Vec<u8> {
    format!("{n:0512}").into_bytes()
}

fn write(items: usize, repeat: usize) {
    let few = filled(100);
    let all = filled(items);
    let mut written = PairedRates::default();
    for _ in 0..repeat {
        let server = warm(&few);
        let table = name("bare");
        let by_hand = by_hand(server, &table, items);
        finish(server, &table, items);
        let server = warm(&few);
        let table = name("ours");
        written.push(
            items as f64 / by_hand,
            items as f64 / by_driftless(&all, server, &table),
        );
        finish(server, &table, items);
    }
    written.record("initial snapshot", items, "bare TransactWriteItems");
}

/// A source with this many items.
fn filled(items: usize) -> PgDb {
    let source = PgDb::create(postgres::primary(), "bench", &[]);
    source.run(&format!(
        "insert into kv (key, value, revision)
         select convert_to('/bench/' || lpad(n::text, 8, '0'), 'UTF8'), convert_to(lpad(n::text, 512, '0'), 'UTF8'), gen_random_uuid()
         from generate_series(0, {items} - 1) n"
    ));
    source
}

/// Starts a server that does some work of both sorts and then holds almost no data. Stream records would
/// outlive their table.
fn warm(few: &PgDb) -> &'static DynamoServer {
    let server = fresh();
    server.teleport("warm");
    blocking(put(&server.service.tables(), transactions("warm", 5_000)));
    server.call("delete_table", &json!({"TableName": "warm"}));
    by_driftless(few, server, "few");
    server
}

/// How many seconds a simple loop needs to create a table as driftless does, and to put the items.
fn by_hand(server: &DynamoServer, table: &str, items: usize) -> f64 {
    let all = transactions(table, items);
    blocking(async {
        let begun = Instant::now();
        let client = server.service.tables();
        let attribute = |name: &str| {
            let defined = AttributeDefinition::builder()
                .attribute_name(name)
                .attribute_type(ScalarAttributeType::S);
            defined.build().unwrap()
        };
        let key = |name: &str, kind| {
            KeySchemaElement::builder()
                .attribute_name(name)
                .key_type(kind)
                .build()
                .unwrap()
        };
        let stream = StreamSpecification::builder()
            .stream_enabled(true)
            .stream_view_type(StreamViewType::NewImage);
        let make = client
            .create_table()
            .table_name(table)
            .billing_mode(BillingMode::PayPerRequest);
        let make = make
            .attribute_definitions(attribute("HashKey"))
            .attribute_definitions(attribute("FullPath"));
        let make = make
            .key_schema(key("HashKey", KeyType::Hash))
            .key_schema(key("FullPath", KeyType::Range));
        make.stream_specification(stream.build().unwrap())
            .send()
            .await
            .unwrap();
        put(&client, all).await;
        begun.elapsed().as_secs_f64()
    })
}

fn blocking<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

/// The items, as transactions of puts.
fn transactions(table: &str, items: usize) -> Vec<Vec<TransactWriteItem>> {
    let put = |n: usize| {
        let put = Put::builder()
            .table_name(table)
            .item("HashKey", AttributeValue::S("teleport".into()))
            .item(
                "FullPath",
                AttributeValue::S(format!("teleport{}", path(n))),
            )
            .item("Value", AttributeValue::B(Blob::new(value(n))))
            .item("Timestamp", AttributeValue::N("1775044800".into()))
            .item(
                "Revision",
                AttributeValue::S("3f0c7a52-9d5e-4c1b-8a6f-2f4be1d09c77".into()),
            );
        TransactWriteItem::builder()
            .put(put.build().unwrap())
            .build()
    };
    (0..items)
        .collect::<Vec<_>>()
        .chunks(ACTIONS)
        .map(|part| part.iter().map(|n| put(*n)).collect())
        .collect()
}

async fn put(client: &Client, all: Vec<Vec<TransactWriteItem>>) {
    for actions in all {
        client
            .transact_write_items()
            .set_transact_items(Some(actions))
            .send()
            .await
            .unwrap();
    }
}

/// How many seconds driftless needs for a copy.
fn by_driftless(source: &PgDb, server: &'static DynamoServer, table: &str) -> f64 {
    let sink = DynamoDb {
        table: table.to_owned(),
        server,
    };
    let source = format!("{{ type: postgresql, conn_string: {:?} }}", source.url());
    let site = TestSite::new(
        "bench-dynamodb",
        &format!("src: {source}\ndst: {}\n", sink.yaml()),
    );
    let begun = Instant::now();
    site.done("clone", &[]);
    begun.elapsed().as_secs_f64()
}

fn read(items: usize, repeat: usize) {
    let folder = tempfile::tempdir().unwrap();
    let mut read = PairedRates::default();
    let mut copied = PairedRates::default();
    let source = DynamoDb::create_at(fresh(), "read", &driftless_testkit::teleport::items(20));
    let stream = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
    source.server.call(
        "update_table",
        &json!({"TableName": source.table, "StreamSpecification": stream}),
    );
    let from = source
        .yaml()
        .replace("reader_budget: 20", "reader_budget: 10000");
    // As many copies as there will be rounds, all started before the puts.
    let followers: Vec<_> = (0..repeat)
        .map(|n| StoppedFollower::begun(&from, folder.path().join(format!("dst-{n}"))))
        .collect();
    let captures: Vec<_> = (0..repeat)
        .map(|n| StoppedCapture::begun(&from, &folder.path().join(format!("none-{n}"))))
        .collect();
    blocking(put(
        &source.server.service.tables(),
        transactions(&source.table, items),
    ));
    for (n, (follower, capture)) in followers.into_iter().zip(captures).enumerate() {
        read.push(
            read_by_hand(source.server, &source.table, items, drop),
            capture.go_on(items),
        );
        let mut copier = BareCopier::new(&folder.path().join(format!("copy-{n}")));
        let by_hand = read_by_hand(source.server, &source.table, items, |page| {
            copier.take(page)
        });
        copied.push(by_hand, follower.go_on(items));
    }
    source.server.service.end();
    read.record("from the stream into the journal", items, "bare GetRecords");
    copied.record(
        "from the stream into SQLite",
        items,
        "bare GetRecords and SQLite",
    );
}

/// The rates of two programs that took turns, per second: the simple loop first, then driftless.
#[derive(Default)]
struct PairedRates(Vec<(f64, f64)>);

impl PairedRates {
    fn push(&mut self, bare: f64, ours: f64) {
        self.0.push((bare, ours));
    }

    /// Adds each turn to the results, as the time that this many items take at its rate.
    fn record(&self, work: &str, items: usize, peer: &str) {
        for &(bare, ours) in &self.0 {
            for (program, rate) in [(peer, bare), ("driftless", ours)] {
                let seconds = items as f64 / rate;
                Measurement::of_peers("dynamodb", work, items as u64, program, seconds).record();
            }
            println!("dynamodb, {work}: {ours:.0} items/s; {peer}: {bare:.0}");
        }
    }
}

/// Measures a rate, from the first visible items on.
#[derive(Default)]
struct VisibleRateMeter(Option<(Instant, usize)>);

impl VisibleRateMeter {
    /// Tells the meter how many items are visible now.
    fn see(&mut self, count: usize) {
        if count > 0 {
            self.0.get_or_insert_with(|| (Instant::now(), count));
        }
    }

    /// Ends the measurement with this many items, and returns the rate per second.
    fn end(&self, count: usize) -> f64 {
        let (since, already) = self.0.unwrap();
        (count - already) as f64 / since.elapsed().as_secs_f64()
    }
}

/// `driftless run` into SQLite, caught up and stopped.
struct StoppedFollower {
    site: TestSite,
    sink: SqliteDb,
}

impl StoppedFollower {
    fn begun(src: &str, file: PathBuf) -> Self {
        let sink = SqliteDb::at(file);
        let site = TestSite::new(
            "bench-dynamodb-read",
            &format!("src: {src}\ndst: {}\n", sink.yaml()),
        );
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
        Self { site, sink }
    }

    /// Continues until this many items are visible, and returns the rate per second.
    fn go_on(self, items: usize) -> f64 {
        let mut meter = VisibleRateMeter::default();
        let begun = Instant::now();
        let running = self.site.start("run", &[]);
        // The items arrive in the order of their keys.
        let seen = || {
            let last = self
                .sink
                .query("select max(key) from kv where key like '/bench/%'");
            last.rsplit('/')
                .next()
                .and_then(|n| n.parse::<usize>().ok())
                .map_or(0, |n| n + 1)
        };
        loop {
            match seen() {
                all if all == items => break,
                some => meter.see(some),
            }
            assert!(begun.elapsed() < PATIENCE, "{}", self.site.log());
            std::thread::sleep(Duration::from_millis(20));
        }
        let speed = meter.end(items);
        assert_eq!(
            self.sink
                .query("select count(*) from kv where key like '/bench/%'"),
            items.to_string()
        );
        assert!(running.stop(PATIENCE).success(), "{}", self.site.log());
        speed
    }
}

/// A pipeline without a destination, stopped, and its journal.
struct StoppedCapture {
    site: TestSite,
    disk: Arc<dyn JournalDisk>,
}

impl StoppedCapture {
    /// Starts and stops a capture. Nothing exists at `dst`.
    fn begun(src: &str, dst: &Path) -> Self {
        let yaml = format!(
            "name: read\nsrc: {src}\ndst: {{ type: sqlite, path: {dst:?} }}\njournal: {{ snapshot_every: never }}\n"
        );
        let site = TestSite::new("bench-dynamodb-capture", &yaml);
        let journal = site.folder().join("state/read/journal");
        let disk: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::at(&journal));
        let running = site.capture();
        // Without a snapshot, the next start would take one, and the puts would never come from the stream.
        site.wait("the capture has begun", PATIENCE, || {
            site.log().contains("the journal has a new snapshot")
        });
        assert!(running.stop(PATIENCE).success(), "{}", site.log());
        Self { site, disk }
    }

    /// Continues until this many items are captured, and returns the rate per second.
    fn go_on(self, items: usize) -> f64 {
        let mut reader =
            JournalReader::at_beginning(Arc::clone(&self.disk), JournalKeyring::default()).unwrap();
        let mut meter = VisibleRateMeter::default();
        let begun = Instant::now();
        let running = self.site.capture();
        let mut seen = 0;
        while seen < items {
            assert!(begun.elapsed() < PATIENCE, "{}", self.site.log());
            let mut batch = ChangeBatch::unpooled();
            match reader
                .next(&mut batch, 1 << 20, JournalReader::settled(&*self.disk))
                .unwrap()
            {
                JournalReadOutcome::Run => seen += batch.len(),
                JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => {}
                JournalReadOutcome::End | JournalReadOutcome::Torn(_) => {
                    meter.see(seen);
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        }
        let speed = meter.end(items);
        assert!(running.stop(PATIENCE).success(), "{}", self.site.log());
        speed
    }
}

/// A copy without anything else: it writes the values of each page in one transaction.
struct BareCopier(rusqlite::Connection);

impl BareCopier {
    fn new(file: &Path) -> Self {
        let file = rusqlite::Connection::open(file).unwrap();
        file.execute_batch(
            "pragma journal_mode = wal; create table kv (key text primary key, value blob)",
        )
        .unwrap();
        Self(file)
    }

    fn take(&mut self, page: Vec<Record>) {
        let write = self.0.transaction().unwrap();
        {
            let mut put = write
                .prepare_cached("insert or replace into kv values (?, ?)")
                .unwrap();
            for image in page
                .into_iter()
                .filter_map(|record| record.dynamodb?.new_image)
            {
                let key = image["FullPath"].as_s().unwrap();
                let value = image["Value"].as_b().unwrap();
                put.execute((key, value.as_ref())).unwrap();
            }
        }
        write.commit().unwrap();
    }
}

/// How many records a second a simple loop reads from a table's stream, from the oldest one on. It only calls
/// `take` for each page.
fn read_by_hand(
    server: &DynamoServer,
    table: &str,
    items: usize,
    mut take: impl FnMut(Vec<Record>),
) -> f64 {
    blocking(async {
        let client = server.service.streams();
        let streams = client
            .list_streams()
            .table_name(table)
            .send()
            .await
            .unwrap();
        let arn = streams.streams()[0].stream_arn().unwrap();
        let described = client
            .describe_stream()
            .stream_arn(arn)
            .send()
            .await
            .unwrap()
            .stream_description
            .unwrap();
        let mut seen = 0;
        let mut meter = VisibleRateMeter::default();
        for shard in described.shards() {
            let iterator = client
                .get_shard_iterator()
                .stream_arn(arn)
                .shard_id(shard.shard_id().unwrap());
            let iterator = iterator
                .shard_iterator_type(ShardIteratorType::TrimHorizon)
                .send()
                .await
                .unwrap();
            let mut next = iterator.shard_iterator;
            while let Some(iterator) = next.take().filter(|_| seen < items) {
                let page = client
                    .get_records()
                    .shard_iterator(iterator)
                    .send()
                    .await
                    .unwrap();
                next = page.next_shard_iterator;
                let records = page.records.unwrap_or_default();
                seen += records.len();
                take(records);
                meter.see(seen);
            }
        }
        assert_eq!(seen, items, "the stream returns each put once");
        meter.end(items)
    })
}

/// Fails unless all items exist, and then ends the server.
fn finish(server: &DynamoServer, table: &str, items: usize) {
    assert_eq!(server.items(table).len(), items, "{table}");
    server.service.end();
}
