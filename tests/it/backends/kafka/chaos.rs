//! PostgreSQL is captured into eight partitions. One group of processes applies them to DynamoDB, another to SQLite.
//! Processes are killed, frozen and added at random, and the broker is killed.
//!
//! Each value is a number that only grows. Both destinations record every write: DynamoDB in its stream, SQLite with
//! triggers. If a key went back, or if two processes applied one change, the numbers of a key would not grow strictly.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_testkit::boto::{self, BotoClient, DynamoDb};
use driftless_testkit::kafka::{KafkaServer, PATIENCE, site, streams, until_applied};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, now_us};
use driftless_testkit::test_size::{figure, full, pick};
use serde_json::json;

const KEYS: usize = 400;

/// Sets and deletes random keys, one transaction each.
const WRITE: &str = "do $$ declare k bytea; begin for n in 1..40 loop
    k := convert_to('/apps/' || floor(random() * 400), 'UTF8');
    if random() < 0.1 then delete from kv where key = k;
    else insert into kv (key, value, revision) values (k, convert_to(nextval('number')::text, 'UTF8'), gen_random_uuid())
      on conflict (key) do update set value = excluded.value, revision = excluded.revision; end if;
    commit; perform pg_sleep(0.005);
  end loop; end $$";

const HISTORY: &str = "create table history (id integer primary key, key text, value text);
    create trigger inserted after insert on kv begin insert into history values (null, new.key, cast(new.value as text)); end;
    create trigger updated after update on kv begin insert into history values (null, new.key, cast(new.value as text)); end";

/// The processes of one consumer group. Each has a site of its own, as if on another machine.
struct ConsumerProcesses(Vec<(TestSite, Option<RunningProgram>)>);

impl ConsumerProcesses {
    fn start(name: &str, src: &str, dst: &str, running: usize) -> Self {
        // The random deletes may take a fifth of a partition's fifty keys.
        let sites = (0..=running).map(|n| (n, site(name, src, dst, "brake: { enabled: false }")));
        Self(
            sites
                .map(|(n, site)| ((n < running).then(|| site.start("run", &[])), site))
                .map(|(run, site)| (site, run))
                .collect(),
        )
    }

    /// Kills the process `n`, or starts it if it does not run. Returns whether it was killed.
    fn toggle(&mut self, n: usize) -> bool {
        let n = n % self.0.len();
        let (site, running) = &mut self.0[n];
        let Some(mut killed) = running.take() else {
            *running = Some(site.start("run", &[]));
            return false;
        };
        assert!(killed.is_running(), "{}", site.log());
        killed.kill();
        true
    }

    fn start_all(&mut self) {
        self.0
            .iter_mut()
            .for_each(|(site, running)| _ = running.get_or_insert_with(|| site.start("run", &[])));
    }

    /// Returns how many partitions each running process has claimed.
    fn shares(&self) -> Vec<usize> {
        let share = |site: &TestSite| {
            streams(site)
                .iter()
                .filter(|stream| stream["heads"] != 0)
                .count()
        };
        self.0
            .iter()
            .map(|(site, running)| if running.is_some() { share(site) } else { 0 })
            .collect()
    }

    fn count(&self, text: &str) -> usize {
        self.0
            .iter()
            .map(|(site, _)| site.log().matches(text).count())
            .sum()
    }
}

/// Fails unless the numbers of each key grow strictly. Returns the number of writes.
fn assert_growing(writes: impl Iterator<Item = (String, u64)>) -> usize {
    let mut last = HashMap::new();
    let check = |(key, number): (String, u64)| {
        let before = last.insert(key.clone(), number);
        assert!(
            before < Some(number),
            "{key} went from {before:?} to {number}"
        );
    };
    writes.map(check).count()
}

/// Reads all puts from the stream of a table with boto3.
fn puts(table: &DynamoDb) -> Vec<(String, u64)> {
    let client = BotoClient::of("dynamodbstreams", &table.server.url());
    let stream =
        &client.call("list_streams", &json!({"TableName": table.table}))["Streams"][0]["StreamArn"];
    let mut puts = Vec::new();
    for shard in client.call("describe_stream", &json!({"StreamArn": stream}))["StreamDescription"]
        ["Shards"]
        .as_array()
        .unwrap()
    {
        let from = json!({"StreamArn": stream, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"});
        let mut next = client.call("get_shard_iterator", &from)["ShardIterator"].clone();
        while next.is_string() {
            let page = client.call("get_records", &json!({"ShardIterator": next}));
            let records = page["Records"].as_array().unwrap();
            for image in records
                .iter()
                .map(|record| &record["dynamodb"]["NewImage"])
                .filter(|image| image.is_object())
            {
                let value = BASE64_STANDARD
                    .decode(image["Value"]["B"]["bytes"].as_str().unwrap())
                    .unwrap();
                puts.push((
                    image["FullPath"]["S"].to_string(),
                    String::from_utf8(value).unwrap().parse().unwrap(),
                ));
            }
            next = if records.is_empty() {
                json!(null)
            } else {
                page["NextShardIterator"].clone()
            };
        }
    }
    puts
}

/// Kills a process of `group` that has partitions, and returns how long it takes until others have claimed them all.
fn follow_a_dead_process(group: &mut ConsumerProcesses) -> Duration {
    let site = |group: &ConsumerProcesses| group.0[0].0.log();
    let is_shared = |shares: Vec<usize>| {
        shares.iter().sum::<usize>() == 8 && shares.iter().all(|share| *share > 0)
    };
    group.0[0]
        .0
        .wait("every process has partitions", PATIENCE, || {
            is_shared(group.shares())
        });
    group.toggle(1);
    let killed = Instant::now();
    while group.shares().iter().sum::<usize>() < 8 {
        assert!(killed.elapsed() < PATIENCE, "{}", site(group));
    }
    killed.elapsed()
}

/// Kills and starts processes at random, `rounds` times. Sometimes freezes one for longer than the group waits.
fn disturb(
    groups: &mut [ConsumerProcesses; 2],
    (capture, capturing): (&TestSite, &mut RunningProgram),
    broker: &KafkaServer,
    rounds: usize,
) -> usize {
    let mut seed = 0x2545_f491_4f6c_dd1d_u64;
    let mut kills = 0;
    let mut random = || {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize
    };
    for round in 1..=rounds {
        let before = kills;
        while kills == before {
            kills += usize::from(groups[random() % 2].toggle(random()));
        }
        for group in &mut *groups {
            if random() % 3 > 0 {
                group.start_all();
            }
        }
        if round % 10 == 3 {
            std::mem::replace(capturing, capture.start("run", &[])).kill();
        }
        if round % 40 == 4 {
            broker.kill();
            broker.restart();
        }
        // These pauses wait for nothing: they choose the moment of the next fault. The group needs six seconds.
        let frozen = groups[0].0[0]
            .1
            .as_ref()
            .filter(|_| round % 10 == 2)
            .inspect(|frozen| frozen.freeze());
        std::thread::sleep(Duration::from_millis(
            if round % 2 == 0 { 7_000 } else { 0 } + random() as u64 % 2_500,
        ));
        frozen.inspect(|frozen| frozen.thaw());
    }
    kills
}

#[test]
#[ignore = "make test-long"]
fn killed_and_frozen_appliers_apply_each_change_once() {
    let broker = KafkaServer::start();
    let folder = tempfile::tempdir().unwrap();
    let source = PgDb::create(postgres::primary(), "chaos", &[]);
    source.run(&format!(
        "create sequence number; insert into kv (key, value, revision)
         select convert_to('/apps/' || n, 'UTF8'), '0', gen_random_uuid() from generate_series(0, {KEYS} - 1) n"
    ));
    let table = DynamoDb::create_at(
        boto::simulated(&json!({"get_records_per_second": 0})),
        "chaos",
        &[],
    );
    table.stream(true);
    let file = SqliteDb::create(folder.path(), &[]);
    let topic = broker.yaml("chaos", "");
    file.run(HISTORY);
    let capture = site(
        "chaos",
        &source.yaml_by(postgres::primary().port),
        &topic,
        "",
    );
    let mut capturing = capture.start("run", &[]);
    let mut groups = [
        ConsumerProcesses::start("table", &topic, &table.yaml(), 3),
        ConsumerProcesses::start("file", &topic, &file.yaml(), 2),
    ];
    groups.iter().for_each(|group| until_applied(&group.0[0].0));

    let (kills, followed) = std::thread::scope(|scope| {
        let faults = scope.spawn(|| {
            groups[0].start_all();
            let followed = follow_a_dead_process(&mut groups[0]);
            (
                disturb(
                    &mut groups,
                    (&capture, &mut capturing),
                    &broker,
                    pick(6, 100),
                ),
                followed,
            )
        });
        while !faults.is_finished() {
            source.run(WRITE);
        }
        faults.join().unwrap()
    });
    groups.iter_mut().for_each(ConsumerProcesses::start_all);
    capture.until_caught_up(PATIENCE);
    groups.iter().for_each(|group| until_applied(&group.0[0].0));

    let now = now_us();
    let history = file.query("select key || ' ' || value from history order by id");
    assert_same(&source.dump(now), &file.dump(now));
    boto::assert_exact(&boto::lines(&source.dump(now)), &table.dump(now));
    let in_file = history.lines().map(|line| line.split_once(' ').unwrap());
    let in_file =
        assert_growing(in_file.map(|(key, number)| (key.to_owned(), number.parse().unwrap())));
    let in_table = assert_growing(puts(&table).into_iter());
    assert!(in_file.min(in_table) > 2 * KEYS, "{in_file} {in_table}");
    assert!(
        !full() || followed < Duration::from_secs(15),
        "{followed:?}"
    );
    let count = |text| groups.iter().map(|group| group.count(text)).sum::<usize>();
    let claims = count("claimed the pipeline");
    let fenced = count("has taken over this partition");
    let gaps = count("starting a resync");
    assert_eq!(gaps, 0);
    let memory = groups
        .iter()
        .flat_map(|group| &group.0)
        .flat_map(|(_, running)| running)
        .map(RunningProgram::peak_memory)
        .max();
    figure(
        "kafka-chaos",
        format!(
            "{kills} kills, {claims} claims, {fenced} fenced owners: both replicas equal; {in_table} writes to \
             DynamoDB and {in_file} to SQLite, each newer than the one before; a dead process is followed after {:.1} \
             s; at most {} MiB",
            followed.as_secs_f64(),
            memory.unwrap() >> 20
        ),
    );
}
