//! A program without the key reads and writes both topics.

use driftless_testkit::kafka::{PATIENCE, RawRecord, name, shared, site};
use driftless_testkit::program::{TestSite, get};
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, now_us};
use driftless_testkit::{port, postgres};

use crate::support::kafka::{KafkaFixture, gaps, item};
use crate::support::output::assert_says;
use crate::support::refusals::assert_outlives;

const KEY: &str = ", key: planted-kafka-key-000000000000000000000000A";
const OTHER_KEY: &str = ", key: planted-kafka-key-111111111111111111111111A";

fn records(topic: &str) -> Vec<RawRecord> {
    (0..3)
        .flat_map(|partition| shared().raw_records(topic, partition))
        .collect()
}

fn tombstone(real: &RawRecord) -> RawRecord {
    RawRecord {
        value: None,
        header: Vec::new(),
        ..real.clone()
    }
}

/// Returns what can be made of a real record without the key. The last is a replay.
fn forgeries(real: &RawRecord, partitions: i32) -> Vec<RawRecord> {
    let mut newer = real.header.clone();
    newer.iter_mut().skip(1).take(1).for_each(|byte| *byte += 1);
    let headers = [vec![1], vec![2], vec![255; 40], newer].map(|header| RawRecord {
        header,
        ..real.clone()
    });
    let others = [
        tombstone(real),
        RawRecord {
            value: Some(b"{}".to_vec()),
            ..real.clone()
        },
        RawRecord {
            key: b"table/1".to_vec(),
            ..real.clone()
        },
        RawRecord {
            partition: (real.partition + 1) % partitions,
            ..real.clone()
        },
        real.clone(),
    ];
    [&headers[..], &others].concat()
}

/// Makes the broker compact `topic` until it has none of the records `gone`.
fn compact(site: &TestSite, topic: &str, gone: &[RawRecord]) {
    let eager = [
        ("segment.ms", "50"),
        ("delete.retention.ms", "0"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    shared().configure(
        topic,
        &[&eager[..], &[("cleanup.policy", "compact")]].concat(),
    );
    let partitions = 0..=gone.iter().map(|record| record.partition).max().unwrap();
    site.wait("the records are compacted", PATIENCE, || {
        partitions.clone().all(|partition| {
            // Compaction skips the newest segment.
            shared().produce(
                topic,
                &[RawRecord {
                    partition,
                    key: b"filler".to_vec(),
                    value: None,
                    header: Vec::new(),
                }],
            );
            !shared()
                .raw_records(topic, partition)
                .iter()
                .any(|record| gone.contains(record))
        })
    });
}

/// Checks that a new replica gets exactly the source's items from the topic.
fn assert_new_replica_is_equal(chain: &KafkaFixture, key: &str) {
    let folder = tempfile::tempdir().unwrap();
    let side = shared().yaml(&chain.topic, &format!(", partitions: 3{key}"));
    let sink = SqliteDb::at(folder.path());
    site("new", &side, &sink.yaml(), "").done("clone", &[]);
    assert_same(&chain.source.dump(now_us()), &sink.dump(now_us()));
}

#[test]
#[ignore = "make test-long"]
fn forged_moved_and_replayed_records_are_counted_and_reach_no_replica() {
    for key in ["", KEY] {
        let chain = KafkaFixture::with(shared(), "forged", key);
        let listen = format!("127.0.0.1:{}", port::free());
        let sides = chain.applier.configured();
        chain
            .applier
            .configure(&format!("{sides}\nlisten: {listen}"));
        chain
            .source
            .put(&item("/tokens/planted-token", b"planted-value"));
        let (capture, applier) = chain.start();
        let state_topic = format!("{}.driftless", chain.topic);
        let old = records(&chain.topic);
        let states = shared().raw_records(&state_topic, 0);
        let mut parts = old
            .iter()
            .chain(&states)
            .flat_map(|it| [&it.key, &it.header].into_iter().chain(&it.value));
        assert_eq!(
            parts.any(|part| String::from_utf8_lossy(part).contains("planted")),
            key.is_empty()
        );
        chain.source.run(
            "update kv set value = 'newer'; delete from kv where key = '/tokens/planted-token'",
        );
        chain.until_equal();
        assert!(capture.stop(PATIENCE).success());

        let forged: Vec<_> = old.iter().flat_map(|real| forgeries(real, 3)).collect();
        let forged_states = forgeries(&states[0], 1);
        shared().produce(&chain.topic, &forged);
        shared().produce(&state_topic, &forged_states);
        let count = forged.len() + forged_states.len();
        let line = format!(
            "driftless_rejected_records_total{{topic=\"{}\"}} {count}\n",
            chain.topic
        );
        chain.applier.wait(&line, PATIENCE, || {
            get(listen.parse().unwrap(), "/metrics")
                .unwrap_or_else(|| panic!("{}", chain.applier.log()))
                .contains(&line)
        });
        assert_same(&chain.source.dump(now_us()), &chain.sink.dump(now_us()));
        assert_new_replica_is_equal(&chain, key);

        let _capture = chain.capture.start("run", &[]);
        chain.change(1);
        chain.until_equal();
        for site in [&chain.capture, &chain.applier] {
            assert_says(&site.run("verify", &[]), 0, &[]);
            assert_eq!(
                site.run("check", &["-v"])
                    .stdout
                    .matches("has no `key`")
                    .count(),
                usize::from(key.is_empty())
            );
            assert!(
                gaps(site) == 0 && !site.log().contains("planted"),
                "{}",
                site.log()
            );
        }
        assert!(
            !chain.capture.log().contains("another program has written"),
            "{}",
            chain.capture.log()
        );
        assert!(
            applier.stop(PATIENCE).success()
                && chain
                    .applier
                    .log()
                    .contains("forged, malformed or replayed")
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn rows_that_were_compacted_away_stay_in_the_replica_and_are_written_again() {
    let chain = KafkaFixture::with(shared(), "displaced", KEY);
    let (capture, applier) = chain.start();
    assert!(applier.stop(PATIENCE).success());
    let before = chain.sink.dump(now_us());
    let old = records(&chain.topic);
    chain.source.run("update kv set value = 'newer'");
    chain.capture.until_caught_up(PATIENCE);
    assert!(capture.stop(PATIENCE).success());

    // One partition is set back by replays. The others are emptied by tombstones, which then vanish too.
    let forged: Vec<_> = old
        .iter()
        .map(|real| {
            if real.partition == 0 {
                real.clone()
            } else {
                tombstone(real)
            }
        })
        .collect();
    shared().produce(&chain.topic, &forged);
    let mut gone = records(&chain.topic);
    gone.retain(|record| record.partition > 0 || !old.contains(record));
    compact(&chain.capture, &chain.topic, &gone);
    let _applier = chain.applier.start("run", &[]);
    chain.applier.wait("all partitions wait", PATIENCE, || {
        let streams = driftless_testkit::kafka::streams(&chain.applier);
        streams.iter().all(|stream| {
            stream["reason"]
                .to_string()
                .contains("have displaced some of its rows")
        })
    });
    assert_same(&before, &chain.sink.dump(now_us()));

    let _capture = chain.capture.start("run", &[]);
    chain
        .capture
        .until("the capture has found the loss", PATIENCE, |status| {
            status["gaps"] == 1
        });
    chain.until_equal();
    assert_new_replica_is_equal(&chain, KEY);
}

#[test]
#[ignore = "make test-long"]
fn a_running_capture_writes_covered_rows_and_tables_again_before_compaction() {
    let source = PgDb::empty(postgres::primary(), "covered");
    let sink = PgDb::empty(postgres::secondary(), "covered");
    source.run("create table t (id int primary key); insert into t values (1), (2), (3)");
    let db = |db: &PgDb, more| {
        format!(
            "{{ type: postgresql, conn_string: '{}', layout: raw{more} }}",
            db.url()
        )
    };
    let broker = shared();
    let topic = name("covered");
    let side = broker.yaml(&topic, &format!(", partitions: 1, layout: raw{KEY}"));
    let state_topic = format!("{topic}.driftless");
    let capture = site(&topic, &db(&source, ", tables: ['public.*']"), &side, "");
    let running = capture.start("run", &[]);
    capture.until_caught_up(PATIENCE);
    let old = broker.raw_records(&topic, 0);
    source.run("delete from t where id = 2");
    capture.until_caught_up(PATIENCE);

    let tables: Vec<_> = broker
        .raw_records(&state_topic, 0)
        .into_iter()
        .filter(|record| record.key != b"state")
        .collect();
    broker.produce(
        &state_topic,
        &tables.iter().map(tombstone).collect::<Vec<_>>(),
    );
    broker.produce(&topic, &[tombstone(&old[0]), old[1].clone()]);
    capture.wait("other consumers end with the true rows", PATIENCE, || {
        let records = broker.records(&topic);
        let last = |id: u8| {
            &records
                .iter()
                .rfind(|record| record.key["id"] == id)
                .unwrap()
                .value
        };
        last(1)["after"]["id"] == 1 && last(2).is_null()
    });
    capture.until_caught_up(PATIENCE);
    assert!(
        gaps(&capture) == 0 && running.stop(PATIENCE).success(),
        "{}",
        capture.log()
    );
    compact(&capture, &topic, &old[..2]);
    compact(&capture, &state_topic, &tables);
    site("apply", &side, &db(&sink, ""), "").done("clone", &[]);
    assert_eq!(
        sink.run("select id from t order by id"),
        source.run("select id from t order by id")
    );
}

#[test]
#[ignore = "make test-long"]
fn a_replay_of_an_aborted_transaction_hides_no_later_change() {
    let chain = KafkaFixture::with(shared(), "aborted", KEY);
    let broker = shared();
    broker.create(
        &chain.topic,
        3,
        &[
            ("cleanup.policy", "compact"),
            ("max.message.bytes", "20000"),
        ],
    );
    let (capture, _applier) = chain.start();
    let committed = records(&chain.topic);
    chain.source.run(
        "update kv set value = 'aborted'; insert into kv (key, value, revision)
           values ('/large', convert_to(repeat('x', 30000), 'UTF8'), gen_random_uuid())",
    );
    assert_outlives(&chain.capture, capture, &["takes only"]);
    let aborted: Vec<_> = records(&chain.topic)
        .into_iter()
        .filter(|record| !committed.contains(record))
        .collect();
    assert!(!aborted.is_empty());
    broker.produce(&chain.topic, &aborted);
    chain.source.run("update kv set value = 'revoked'");
    broker.configure(&chain.topic, &[("cleanup.policy", "compact")]);
    let _capture = chain.capture.start("run", &[]);
    chain
        .capture
        .until("the capture has found the replay", PATIENCE, |status| {
            status["gaps"] == 1
        });
    chain.until_equal();
    broker.produce(&chain.topic, &aborted);
    chain.change(1);
    chain.until_equal();
    assert_new_replica_is_equal(&chain, KEY);
}

#[test]
#[ignore = "make test-long"]
fn a_wrong_or_missing_key_is_refused_and_not_taken_for_an_empty_topic() {
    for (right, wrong) in [(KEY, OTHER_KEY), (KEY, ""), ("", KEY)] {
        let chain = KafkaFixture::with(shared(), "wrong", right);
        drop(chain.start());
        let side = shared().yaml(&chain.topic, &format!(", partitions: 3{wrong}"));
        let before = records(&chain.topic);
        let capture = site(
            &chain.topic,
            &chain.source.yaml_by(postgres::primary().port),
            &side,
            "",
        );
        let applier = site("apply", &side, &chain.sink.yaml(), "");
        for site in [&capture, &applier] {
            assert_says(&site.run("check", &["-v"]), 1, &["use the `key`"]);
            assert_says(&site.run("verify", &[]), 2, &["use the `key`"]);
            let _running = site.start("run", &["--takeover"]);
            site.wait("`run` names the key", PATIENCE, || {
                site.log().contains("use the `key`")
            });
        }
        assert_eq!(records(&chain.topic), before);
        assert_same(&chain.source.dump(now_us()), &chain.sink.dump(now_us()));
    }
}
