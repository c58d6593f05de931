//! What may happen to a topic, its capture and its appliers.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, Instant};

use driftless_testkit::kafka::{self, KafkaServer, PATIENCE, site, streams, until_applied};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, assert_same, now_us, sqlite_time};
use driftless_testkit::test_size::figure;
use serde_json::{Value, json};

use crate::support::kafka::{KafkaFixture, gaps, item};
use crate::support::output::assert_says;
use crate::support::refusals::{assert_outlives, assert_refuses};

/// Returns how many partitions the process of `site` applies.
fn applied_by(site: &TestSite) -> usize {
    streams(site)
        .iter()
        .filter(|stream| stream["heads"] != 0 && stream["consistent"] == true)
        .count()
}

#[test]
#[ignore = "make test-long"]
fn two_groups_that_write_to_one_destination_are_told_so() {
    let chain = KafkaFixture::new("groups");
    let _running = chain.start();
    let side = kafka::shared().yaml(&chain.topic, ", partitions: 3, group: another");
    let other = kafka::site("apply", &side, &chain.sink.yaml(), "");
    let _other = other.start("run", &[]);
    other.wait("a process names the cause", PATIENCE, || {
        [&other, &chain.applier]
            .iter()
            .any(|site| site.log().contains("set the same `group`"))
    });
}

#[test]
#[ignore = "make test-long"]
fn after_a_gap_of_the_capture_every_consumer_gets_the_deletes() {
    let chain = KafkaFixture::new("gap");
    let (capture, _applier) = chain.start();
    assert!(capture.stop(PATIENCE).success());
    chain.capture.done("forget --slot-only", &[]);
    chain.source.delete("/apps/foo");
    chain.change(1);

    // The applier measures its lag to the original source, although it has everything that the topic has.
    chain.applier.until("the lag grows", PATIENCE, |status| {
        status["lag_seconds"].as_f64() > Some(10.0)
            && status["reason"].to_string().contains("behind its source")
    });
    let _capture = chain.capture.start("run", &[]);
    chain
        .capture
        .until("the capture has found the gap", PATIENCE, |status| {
            status["gaps"] == 1
        });
    chain.until_equal();
    let records = kafka::shared().records(&chain.topic);
    let ops = records
        .iter()
        .filter(|record| record.key["key"] == "/apps/foo")
        .map(|record| record.value["op"].clone());
    assert_eq!(
        ops.collect::<Vec<_>>(),
        [json!("r"), json!("d"), Value::Null]
    );
    assert_eq!(gaps(&chain.applier), 0);
}

#[test]
#[ignore = "make test-long"]
fn a_delete_that_compaction_has_removed_is_a_gap() {
    let chain = KafkaFixture::new("compacted");
    let (_capture, applier) = chain.start();
    assert!(applier.stop(PATIENCE).success());
    let broker = kafka::shared();
    let eager = [
        ("segment.ms", "50"),
        ("delete.retention.ms", "0"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    broker.configure(
        &chain.topic,
        &[&eager[..], &[("cleanup.policy", "compact")]].concat(),
    );
    chain.source.delete("/apps/foo");
    let mut round = 0;
    chain
        .capture
        .wait("the topic has no trace of the key", PATIENCE, || {
            // Compaction skips the newest segment, so each partition needs more records.
            round += 1;
            chain.source.run(&format!(
                "update kv set value = 'round {round}' where key > '/nodes'"
            ));
            broker
                .records(&chain.topic)
                .iter()
                .all(|record| record.key["key"] != "/apps/foo")
        });
    let _applier = chain.applier.start("run", &[]);
    chain
        .applier
        .wait("the applier has found the gap", PATIENCE, || {
            gaps(&chain.applier) > 0
        });
    chain.until_equal();
}

#[test]
#[ignore = "make test-long"]
fn a_topic_that_has_lost_records_empties_no_copy_and_is_filled_again() {
    let chain = KafkaFixture::new("retention");
    let (capture, applier) = chain.start();
    assert!(applier.stop(PATIENCE).success());
    let broker = kafka::shared();
    let before = chain.sink.dump(now_us());
    chain.change(1);
    chain.capture.until_caught_up(PATIENCE);
    assert!(capture.stop(PATIENCE).success());
    broker.configure(&chain.topic, &[("cleanup.policy", "delete")]);
    (0..3).for_each(|partition| broker.truncate(&chain.topic, partition));

    let _applier = chain.applier.start("run", &[]);
    let waits = |stream: &Value| {
        stream["reason"]
            .to_string()
            .contains("waits until the capture has written them")
    };
    chain.applier.wait("all partitions wait", PATIENCE, || {
        streams(&chain.applier).iter().all(waits)
    });
    assert_same(&before, &chain.sink.dump(now_us()));
    assert_refuses(&chain.capture, "run", &[], &["set the policy to `compact`"]);
    assert_says(
        &chain.capture.run("check", &["-v"]),
        1,
        &["set the policy to `compact`"],
    );

    broker.configure(&chain.topic, &[("cleanup.policy", "compact")]);
    let _capture = chain.capture.start("run", &[]);
    chain
        .capture
        .until("the capture has found the loss", PATIENCE, |status| {
            status["gaps"] == 1
        });
    chain.until_equal();

    // The running capture also creates a deleted topic again.
    broker.delete(&chain.topic);
    chain.change(2);
    chain.capture.until(
        "the capture has found the second loss",
        PATIENCE,
        |status| status["gaps"] == 2,
    );
    chain.until_equal();
}

#[test]
#[ignore = "make test-long"]
fn more_partitions_are_refused_and_keys_stay_where_they_are() {
    let chain = KafkaFixture::new("grown");
    let (capture, applier) = chain.start();
    let broker = kafka::shared();
    broker.grow(&chain.topic, 5);
    chain.change(1);
    let warning = "has 5 partitions, but its capture began with 3";
    chain.capture.wait("the capture warns", PATIENCE, || {
        chain.capture.log().contains(warning)
    });
    chain.change(2);
    chain.until_equal();
    assert!(
        broker
            .records(&chain.topic)
            .iter()
            .all(|record| record.partition < 3)
    );
    for site in [&chain.capture, &chain.applier] {
        assert_says(&site.run("check", &["-v"]), 0, &[warning]);
    }
    assert!(applier.stop(PATIENCE).success() && capture.stop(PATIENCE).success());

    let more = broker.yaml(&chain.topic, ", partitions: 5");
    let refusal = "began with 3 partitions, but `partitions` is 5";
    let capture = site(
        &chain.topic,
        &chain.source.yaml_by(postgres::primary().port),
        &more,
        "",
    );
    for site in [capture, site("apply", &more, &chain.sink.yaml(), "")] {
        assert_refuses(&site, "run", &["--takeover"], &[refusal]);
        assert_says(&site.run("check", &["-v"]), 1, &[refusal]);
    }
    figure(
        "kafka-partitions",
        "3 grown to 5: both halves warn and keep 3; `partitions: 5` is refused",
    );
}

#[test]
#[ignore = "make test-long"]
fn a_record_that_is_too_large_is_refused_by_name_and_blocks_no_consumer() {
    let chain = KafkaFixture::new("large");
    let broker = kafka::shared();
    broker.create(
        &chain.topic,
        3,
        &[
            ("cleanup.policy", "compact"),
            ("max.message.bytes", "20000"),
        ],
    );
    let (capture, _applier) = chain.start();
    let before = broker.records(&chain.topic).len();
    chain.source.run(
        "insert into kv (key, value, revision) select convert_to('/tokens/planted' || n, 'UTF8'),
           convert_to(repeat('planted', n * n * n), 'UTF8'), gen_random_uuid() from generate_series(1, 13) n",
    );
    assert_outlives(&chain.capture, capture, &[]);
    let log = chain.capture.log();
    assert!(
        log.contains("write /tokens/… #")
            && log.contains("takes only 20000")
            && !log.contains("planted"),
        "{log}"
    );
    assert_eq!(
        broker.records(&chain.topic).len(),
        before,
        "consumers see no part of the transaction"
    );

    broker.configure(&chain.topic, &[("cleanup.policy", "compact")]);
    let _capture = chain.capture.start("run", &[]);
    chain.until_equal();
}

#[test]
#[ignore = "make test-long"]
fn a_copied_file_gets_its_own_group_and_records_of_other_programs_are_skipped() {
    let chain = KafkaFixture::new("copied");
    let broker = kafka::shared();
    let _running = chain.start();
    let folder = tempfile::tempdir().unwrap();
    let forged = folder.path().join("forged");
    std::fs::write(
        &forged,
        r#"{"after":{"key":"/evil","value":"eA=="},"op":"c"}"#,
    )
    .unwrap();
    let header = OsStr::from_bytes(b"not-\xff-utf8=x");
    let produce = |topic| {
        broker
            .kcat(&["-P", "-p", "0", "-k", "evil", "-t", topic, "-H"])
            .arg(header)
            .arg(&forged)
            .status()
            .unwrap()
    };
    assert!(produce(&chain.topic).success());

    let other = SqliteDb::at(folder.path());
    let copied = site(
        "apply",
        &broker.yaml(&chain.topic, ", partitions: 3"),
        &other.yaml(),
        "",
    );
    // First the operator forgets to give the copied file its own `state_dir`.
    let stray = site("stray", "", "", "");
    let [theirs, ours] =
        [&copied, &chain.applier].map(|site| site.folder().join("state").display().to_string());
    std::fs::write(
        stray.config(),
        std::fs::read_to_string(copied.config())
            .unwrap()
            .replace(&theirs, &ours),
    )
    .unwrap();
    let straying = stray.start("run", &[]);
    stray.wait("it stands by", PATIENCE, || {
        stray.log().contains("runs a pipeline of this name")
    });
    assert!(straying.stop(PATIENCE).success());
    chain.applier.done("status", &[]);
    let _copied = copied.start("run", &[]);
    chain.change(1);
    chain.until_equal();
    until_applied(&copied);
    assert_same(&chain.source.dump(now_us()), &other.dump(now_us()));
    assert!(
        chain
            .applier
            .log()
            .contains("skipping records of another program"),
        "{}",
        chain.applier.log()
    );

    // A capture does not begin in another program's topic.
    let taken = kafka::name("taken");
    broker.create(&taken, 3, &[("cleanup.policy", "compact")]);
    assert!(produce(&taken).success());
    let capture = site(
        "taken",
        &other.yaml(),
        &broker.yaml(&taken, ", partitions: 3"),
        "",
    );
    assert_says(
        &capture.run("clone", &[]),
        2,
        &["another program has written to the topic"],
    );
}

#[test]
#[ignore = "make test-long"]
fn a_frozen_applier_is_followed_and_fenced_and_so_is_a_capture() {
    let chain = KafkaFixture::new("frozen");
    let (mut capture, mut first) = chain.start();
    let other = chain.another_applier();
    let _second = other.start("run", &[]);
    other.wait("both processes apply partitions", PATIENCE, || {
        applied_by(&other) > 0 && applied_by(&chain.applier) > 0
    });

    first.freeze_between_transactions();
    let frozen = Instant::now();
    chain.change(1);
    other.wait("the other process has all changes", PATIENCE, || {
        chain.source.dump(now_us()) == chain.sink.dump(now_us())
    });
    assert!(
        frozen.elapsed() > Duration::from_secs(4),
        "the frozen process had no partition"
    );
    chain.source.run("update kv set value = 'newer'");
    chain.capture.until_caught_up(PATIENCE);
    until_applied(&other);
    first.thaw();
    chain
        .applier
        .wait("the first process gets partitions again", PATIENCE, || {
            chain
                .applier
                .log()
                .matches("has assigned partitions")
                .count()
                > 2
                && applied_by(&chain.applier) > 0
        });
    chain.until_equal();
    assert!(
        first.is_running() && capture.is_running(),
        "{}",
        chain.applier.log()
    );

    let rival = rival_of(&chain.capture);
    let mut taking = rival.start("run", &["--takeover"]);
    chain.capture.wait("the capture ends", PATIENCE, || {
        assert!(taking.is_running(), "{}", rival.log());
        !capture.is_running()
    });
    assert_eq!(
        capture.ended(PATIENCE).code(),
        Some(3),
        "{}",
        chain.capture.log()
    );
    chain.change(2);
    rival.until_caught_up(PATIENCE);
    until_applied(&other);
    assert_same(&chain.source.dump(now_us()), &chain.sink.dump(now_us()));
}

/// The same pipeline on another machine.
fn rival_of(capture: &TestSite) -> TestSite {
    TestSite::new("rival", &capture.configured())
}

#[test]
#[ignore = "make test-long"]
fn a_capture_that_was_about_to_claim_again_does_not_undo_a_takeover() {
    let chain = KafkaFixture::new("undone");
    let (capture, _applier) = chain.start();
    capture.kill();
    let late = chain.capture.start_until("kafka-claim-admitted", 1);
    let rival = rival_of(&chain.capture);
    let mut taken = rival.start("run", &["--takeover"]);
    rival.wait("the rival owns the topic", PATIENCE, || {
        rival.log().contains("claimed the pipeline")
    });
    late.thaw();
    // The late process has fenced the rival's producer, so the rival must claim once more.
    rival.wait("the rival claims again", PATIENCE, || {
        assert!(taken.is_running(), "{}", rival.log());
        rival.log().matches("claimed the pipeline").count() > 1
    });
    chain
        .capture
        .wait("the late process stands by", PATIENCE, || {
            chain.capture.status()["state"] == "passive"
        });
    chain.change(1);
    rival.until_caught_up(PATIENCE);
    until_applied(&chain.applier);
    assert_same(&chain.source.dump(now_us()), &chain.sink.dump(now_us()));
}

/// The heartbeat that this auth server writes now.
fn heartbeat(server: &str) -> TeleportItem {
    let expires = (now_us() + 600_000_000) * 1_000;
    let time = sqlite_time(expires)
        .replace(' ', "T")
        .replace("+00:00", "Z");
    let value = json!({"kind": "auth_server", "metadata": {"name": server, "expires": time}});
    TeleportItem {
        expires: Some(expires),
        ..item(
            &format!("/authservers/{server}"),
            value.to_string().as_bytes(),
        )
    }
}

#[test]
#[ignore = "make test-long"]
fn no_partition_writes_over_a_live_cluster_and_none_takes_a_copied_heartbeat_for_one() {
    let broker = KafkaServer::start();
    let chain = KafkaFixture::at(&broker, "live");
    chain.applier.timing("silence=5s,broker=5s,answer=5s");
    let (_capture, mut applier) = chain.start();
    chain.source.put(&heartbeat("old"));
    chain.applier.wait("the heartbeat is copied", PATIENCE, || {
        chain.source.dump(now_us()) == chain.sink.dump(now_us())
    });

    // Two partitions have not seen that heartbeat, and cannot ask the broker now.
    broker.kill();
    chain
        .applier
        .wait("all partitions miss the broker", PATIENCE, || {
            assert!(applier.is_running(), "{}", chain.applier.log());
            streams(&chain.applier).iter().all(|stream| {
                stream["reason"]
                    .to_string()
                    .contains("has not answered for")
            })
        });
    chain.change(1);
    broker.restart();
    chain.until_equal();

    chain.sink.put(&heartbeat("new"));
    assert_outlives(&chain.applier, applier, &["auth server new runs on it"]);
    let before = chain.sink.dump(now_us());
    chain.change(2);
    chain.capture.until_caught_up(PATIENCE);
    assert_refuses(&chain.applier, "run", &[], &["auth server new runs on it"]);
    assert_same(&before, &chain.sink.dump(now_us()));
}
