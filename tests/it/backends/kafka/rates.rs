//! A benchmark: the speed of both halves beside bare clients of rdkafka, and of three appliers beside one.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use driftless::config::{self, Config};
use driftless_core::batch_pool::BatchPool;
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangeSelection, Checkpoint, CheckpointMarker, LaneClaim, LaneCommit,
    OwnerId, PipelineId, Position, StoredPipelineSettings,
};
use driftless_core::sink::SinkWriter;
use driftless_core::source::Source;
use driftless_testkit::bench::Measurement;
use driftless_testkit::kafka::{self, PATIENCE, name, site, streams, until_applied};
use driftless_testkit::teleport::{PgDb, items, uuid};
use driftless_testkit::test_size::pick;
use driftless_testkit::{port, postgres};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::message::{BorrowedMessage, OwnedMessage};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};

const PARTITIONS: i32 = 8;
/// The other side of a configuration whose topic is measured alone.
const UNUSED: &str = "{ type: sqlite, path: unused }";
/// Items in one commit. They take 27 MB, and a pipeline with the default `memory` commits up to 32 MiB.
const COMMIT: usize = 50_000;

/// Returns a commit of items with a value like Teleport's, of about half a KiB.
fn commit(round: usize) -> Arc<LaneCommit> {
    let mut batch = ChangeBatch::unpooled();
    let table = batch.table(&Arc::default());
    for n in (round * COMMIT..).take(COMMIT).map(|n| n as u64) {
        let labels: Vec<_> = (0..8)
            .map(|label| format!("\"label-{label}\":\"{}\"", uuid(n * 8 + label)))
            .collect();
        let body = format!(
            "\0\x24{}{{\"kind\":\"node\",\"metadata\":{{\"labels\":{{{}}}}}}}",
            uuid(n),
            labels.join(",")
        );
        batch.push(
            ChangeOp::Put,
            true,
            table,
            format!("/nodes/default/{}", uuid(n)).as_bytes(),
            body.as_bytes(),
            1,
        );
    }
    let mut changes = ChangeSelection::default();
    let held = changes.hold(&Arc::new(batch));
    (0..COMMIT as u32).for_each(|index| _ = changes.pick(held, index));
    Arc::new(LaneCommit {
        number: round as u64 + 2,
        changes,
        forget: Vec::new(),
        upto: Checkpoint::default(),
    })
}

fn configured(src: &str, dst: &str) -> Config {
    config::parse(
        "rates",
        &format!("src: {src}\ndst: {dst}\n"),
        &driftless_core::yaml::ProcessEnvironment,
    )
    .unwrap()
}

/// Claims a new topic, and marks it as complete, so that it can be pinned.
async fn claim(topic: &str, format: &str) -> Box<dyn SinkWriter> {
    let capture = configured(
        UNUSED,
        &kafka::shared().yaml(topic, &format!(", format: {format}")),
    );
    let pipeline = &capture.pipelines[0];
    let owner = OwnerId("rates".into());
    let sink = capture.open_sink(pipeline).unwrap().sink;
    let stream = PipelineId::new(pipeline.name.as_str());
    let scope = StoredPipelineSettings {
        layout: "cluster sqlite kafka".into(),
        extent: String::new(),
        lanes: 1,
        history: None,
    };
    let claim = LaneClaim {
        pipeline: stream,
        lane: 0,
        owner,
        scope,
        seen_epoch: None,
        seen_commit: None,
        foreign: false,
    };
    let (_, mut writer) = sink.claim(&claim).await.unwrap();
    let upto = [(CheckpointMarker::Settled(1).id(), Position::End)]
        .into_iter()
        .collect();
    writer
        .commit(Arc::new(LaneCommit {
            number: 1,
            changes: ChangeSelection::default(),
            forget: Vec::new(),
            upto,
        }))
        .await
        .unwrap();
    writer
}

/// Writes the commits, and returns the duration.
async fn write(writer: &mut dyn SinkWriter, commits: &[Arc<LaneCommit>]) -> Duration {
    let begun = Instant::now();
    for commit in commits {
        writer.commit(Arc::clone(commit)).await.unwrap();
    }
    begun.elapsed()
}

/// A topic with the commits, and the source of each partition with its position before them.
struct FilledTopic {
    topic: String,
    memory: usize,
    pinned: Vec<(Checkpoint, Arc<dyn Source>)>,
}

impl FilledTopic {
    async fn new(format: &str, commits: &[Arc<LaneCommit>]) -> Self {
        let topic = name("rates");
        let mut pinned = Vec::new();
        let mut writer = claim(&topic, format).await;
        let applier = configured(&kafka::shared().yaml(&topic, ""), UNUSED);
        for pipeline in &applier.pipelines {
            let source = applier.open_source(pipeline).unwrap().source;
            pinned.push((source.snapshot_position().await.unwrap(), source));
        }
        write(writer.as_mut(), commits).await;
        // Readers see a commit a moment after its answer, but always before the next one ends.
        let (changes, forget, upto) = Default::default();
        writer
            .commit(Arc::new(LaneCommit {
                number: commits.len() as u64 + 2,
                changes,
                forget,
                upto,
            }))
            .await
            .unwrap();
        Self {
            topic,
            memory: applier.memory_of_one(),
            pinned,
        }
    }

    /// Reads all `count` changes with one tail for each partition, and returns the duration.
    async fn read(&self, count: usize) -> Duration {
        let begun = Instant::now();
        let read = self.pinned.iter().map(async |(snapshot_position, source)| {
            let head = source.head().await.unwrap();
            let pool = BatchPool::for_memory(self.memory);
            let mut tail = source.tail(snapshot_position, &pool).await.unwrap();
            let mut count = 0;
            loop {
                let batch = tail.next().await.unwrap();
                count += batch.len();
                if batch.upto() >= head.get(&batch.partition) {
                    return count;
                }
            }
        });
        assert_eq!(
            futures_util::future::join_all(read)
                .await
                .iter()
                .sum::<usize>(),
            count
        );
        begun.elapsed()
    }
}

/// Reads `count` records with a bare consumer, and returns the duration.
fn consume(topic: &str, count: usize, mut each: impl FnMut(&BorrowedMessage<'_>)) -> Duration {
    let mut config = ClientConfig::new();
    let mut list = TopicPartitionList::new();
    let begun = Instant::now();
    config
        .set("bootstrap.servers", kafka::shared().address())
        .set("group.id", "bare")
        .set("check.crcs", "true");
    let consumer: BaseConsumer = config
        .set("fetch.queue.backoff.ms", "2")
        .set("enable.auto.commit", "false")
        .create()
        .unwrap();
    (0..PARTITIONS).for_each(|partition| {
        list.add_partition_offset(topic, partition, Offset::Beginning)
            .unwrap()
    });
    consumer.assign(&list).unwrap();
    (0..count).for_each(|_| each(&consumer.poll(PATIENCE).unwrap().unwrap()));
    begun.elapsed()
}

/// Writes the records with a bare idempotent producer, without transactions, and returns the duration.
fn produce(records: &[OwnedMessage]) -> Duration {
    let broker = kafka::shared();
    let topic = name("bare");
    let mut config = ClientConfig::new();
    broker.create(
        &topic,
        PARTITIONS,
        &[
            ("cleanup.policy", "compact"),
            ("min.compaction.lag.ms", "86400000"),
        ],
    );
    config
        .set("bootstrap.servers", broker.address())
        .set("enable.idempotence", "true")
        .set("compression.type", "lz4");
    let producer: BaseProducer = config.create().unwrap();
    producer
        .send(BaseRecord::to(&topic).key("first").payload("connects"))
        .unwrap();
    producer.flush(PATIENCE).unwrap();
    // A `poll` with a short timeout would spin, and slow the bare producer down.
    let take_answers = || {
        let unanswered = producer.in_flight_count();
        producer.poll(Duration::ZERO);
        if producer.in_flight_count() == unanswered {
            std::thread::sleep(Duration::from_micros(200));
        }
    };
    let begun = Instant::now();
    for record in records {
        let new = BaseRecord::to(&topic)
            .partition(record.partition())
            .headers(record.headers().unwrap().clone());
        let mut new = new
            .key(record.key().unwrap())
            .payload(record.payload().unwrap());
        while let Err((_, again)) = producer.send(new) {
            take_answers();
            new = again;
        }
    }
    while producer.in_flight_count() > 0 {
        take_answers();
    }
    begun.elapsed()
}

/// Runs `round`, which measures each contestant once, `warm_up` times and then eleven times. Returns the median rates.
fn rates<const N: usize>(
    count: usize,
    warm_up: usize,
    round: impl FnMut() -> [Duration; N],
) -> [f64; N] {
    let mut rounds: Vec<_> = std::iter::repeat_with(round)
        .take(warm_up + 11)
        .collect::<Vec<_>>()
        .split_off(warm_up);
    std::array::from_fn(|at| {
        rounds.sort_by_key(|round| round[at]);
        count as f64 / rounds[5][at].as_secs_f64()
    })
}

/// Prints a rate in records a second, and adds it to the results of the benchmarks.
fn record(work: &str, count: usize, program: &str, rate: f64) {
    println!("kafka, {work}: {program}: {rate:.0} records/s");
    Measurement::of_peers("kafka", work, count as u64, program, count as f64 / rate).record();
}

#[test]
fn both_halves_beside_bare_clients() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let commits = (0..pick(1, 10)).map(commit).collect::<Vec<_>>();
    let count = commits.len() * COMMIT;
    // The broker's compiler takes a part of a core for some hundred transactions.
    for (format, warm_up) in [("binary", 15), ("json", 1)] {
        let filled = runtime.block_on(FilledTopic::new(format, &commits));
        let mut presorted = Vec::new();
        consume(&filled.topic, count, |record| {
            presorted.push(record.detach())
        });
        // A consumer returns long runs of one partition. A source mixes the partitions, also in memory.
        let mut mixed: Vec<_> = presorted.iter().collect();
        mixed.sort_by_key(|record| record.offset());
        let mixed: Vec<_> = mixed.into_iter().cloned().collect();
        let [written, produced, sorted] = rates(count, warm_up, || {
            let ours = runtime.block_on(async {
                write(claim(&name("rates"), format).await.as_mut(), &commits).await
            });
            [ours, produce(&mixed), produce(&presorted)]
        });
        let [read, consumed] = rates(count, 1, || {
            let ours = runtime.block_on(filled.read(count));
            [
                ours,
                consume(&filled.topic, count, |record| {
                    _ = std::hint::black_box(record.payload())
                }),
            ]
        });

        let capture = format!("capture, {format}");
        record(&capture, count, "driftless", written);
        record(&capture, count, "bare client", produced);
        record(&capture, count, "bare client, sorted by partition", sorted);

        let apply = format!("apply, {format}");
        record(&apply, count, "driftless", read);
        record(&apply, count, "bare client", consumed);
    }
}

/// Starts a link to a port that carries 2 MiB a second towards it, over all its connections. Returns its own port.
fn narrow_link(target: u16) -> u16 {
    let wire = Arc::new(Mutex::new(()));
    port::relay(target, move |piece| {
        let _busy = wire.lock().unwrap();
        std::thread::sleep(Duration::from_secs(1) * piece.len() as u32 / (2 << 20));
    })
}

#[test]
fn three_processes_beside_one() {
    let source = PgDb::create(postgres::primary(), "scale", &items(100));
    let rows = pick(5_000, 100_000);
    let topic = name("scale");
    let port = postgres::secondary().port;
    let side = kafka::shared().yaml(&topic, ", partitions: 6");
    let capture = site(&topic, &source.yaml_by(postgres::primary().port), &side, "");
    let _capture = capture.start("run", &[]);
    let [one, three] = [1, 3].map(|count: usize| {
        let sink = PgDb::empty(postgres::secondary(), "scale");
let group = name("group");
        // Each process reaches the destination at another address, so their default groups would differ.
        let side = kafka::shared().yaml(&topic, &format!(", partitions: 6, group: {group}"));
        let sites: Vec<_> = (0..count)
            .map(|_| site(&group, &side, &sink.yaml_by(narrow_link(port)), ""))
            .collect();
        let _running: Vec<_> = sites.iter().map(|site| site.start("run", &[])).collect();
        for site in &sites {
            site.wait("each process has its share", PATIENCE, || {
                streams(site).iter().filter(|one| one["heads"] != 0).count() == 6 / count
            });
        }
        until_applied(&sites[0]);
        let begun = Instant::now();
        source.run(&format!(
            "insert into kv (key, value, revision) select convert_to('/burst/' || n, 'UTF8'),
               convert_to(repeat(md5(n::text), 16), 'UTF8'), gen_random_uuid() from generate_series(1, {rows}) n"
        ));
        sites[0].wait("the burst has arrived", PATIENCE, || {
            // Do not take the processor from the appliers.
            std::thread::sleep(Duration::from_millis(200));
            sink.run("select count(*) from kv where key between '/burst/' and '/burst0'")
                == rows.to_string()
        });
        let rate = f64::from(rows) / begun.elapsed().as_secs_f64();
        source.run("delete from kv where key between '/burst/' and '/burst0'");
        capture.until_caught_up(PATIENCE);
        rate
    });

    let work = "three processes, each behind a link of 2 MiB/s";
    record(work, rows as usize, "driftless", three);
    record(work, rows as usize, "one process", one);
}
