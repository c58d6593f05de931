//! A source is captured into a topic of a real broker, and applied from there.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_testkit::boto::{self, DynamoDb};
use driftless_testkit::etcd_backend::{self, EtcdDb};
use driftless_testkit::kafka::{self, PATIENCE, name, site, streams, until_applied};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, REVISION, SqliteDb, assert_same, items, now_us};
use driftless_testkit::{etcd, postgres};
use serde_json::json;

use crate::support::history::proven_now;
use crate::support::kafka::{KafkaFixture, item};
use crate::support::output::assert_says;

#[test]
fn a_cluster_goes_through_a_topic_in_debeziums_envelope() {
    let chain = KafkaFixture::new("envelope");
    let checked = chain.capture.run("check", &["-v"]);
    assert!(
        checked.code == Some(0) && checked.stdout.contains("creates topic"),
        "{}",
        checked.stdout
    );
    let (capture, applier) = chain.start();
    let changes: [&dyn Fn(); 3] = [
        &|| chain.source.put(&item("/roles/new", b"first")),
        &|| chain.source.put(&item("/roles/new", b"second")),
        &|| chain.source.delete("/roles/new"),
    ];
    for change in changes {
        change();
        chain.capture.until_caught_up(PATIENCE);
    }
    chain.until_equal();
    for site in [&chain.capture, &chain.applier] {
        for verb in ["verify", "check"] {
            let done = site.run(verb, &[]);
            assert_says(&done, 0, &[]);
        }
    }

    let records = kafka::shared().records(&chain.topic);
    let of = |key: &str| {
        records
            .iter()
            .filter(|record| record.key == json!({ "key": key }))
            .collect::<Vec<_>>()
    };
    let after = |value: &[u8]| json!({"key": "/roles/new", "value": BASE64_STANDARD.encode(value), "expires": null, "revision": REVISION});
    let [created, updated, deleted, tombstone] = of("/roles/new")[..] else {
        panic!("{records:?}")
    };
    assert_eq!(
        (&created.value["op"], &created.value["after"]),
        (&json!("c"), &after(b"first"))
    );
    assert_eq!(
        (&updated.value["op"], &updated.value["after"]),
        (&json!("u"), &after(b"second"))
    );
    assert_eq!(
        (&deleted.value["op"], &deleted.value["before"]["key"]),
        (&json!("d"), &json!("/roles/new"))
    );
    assert!(
        deleted.value["after"].is_null()
            && tombstone.value.is_null()
            && tombstone.partition == created.partition
    );
    let copied = &of("/nodes/default/fraction-6")[0].value;
    assert_eq!(
        (&copied["op"], &copied["source"]["snapshot"]),
        (&json!("r"), &json!("true"))
    );
    assert_eq!(copied["after"]["expires"], "2096-04-01T12:10:30.123456Z");
    assert!(of(".locks/athena_lock").is_empty());
    assert_eq!(
        records
            .iter()
            .map(|record| record.partition)
            .collect::<BTreeSet<_>>()
            .len(),
        3
    );

    let refused = chain.capture.run("promote", &[]);
    assert!(
        refused.code == Some(2)
            && refused
                .stderr
                .contains("the pipeline that applies the topic"),
        "{}",
        refused.stderr
    );
    assert!(
        applier.stop(PATIENCE).success() && capture.stop(PATIENCE).success(),
        "{}",
        chain.applier.log()
    );
    assert!(!(chain.capture.log() + &chain.applier.log()).contains("planted"));

    // `verify` finds a row that is missing in one partition's share, and one that is extra.
    chain.sink.run("delete from kv where key = '/apps/foo'");
    chain.sink.put(&item("/extra", b"x"));
    let verified = chain.applier.run("verify", &["--json"]);
    let count = |what: &str| verified.stdout.matches(&format!("\"{what}\":1,")).count();
    assert_eq!(
        (verified.code, count("missing"), count("extra")),
        (Some(4), 1, 1),
        "{}",
        verified.stdout
    );
}

#[test]
#[ignore = "make test-long"]
fn the_partitions_of_a_topic_share_every_kind_of_destination() {
    let chain = KafkaFixture::new("kinds");
    let side = kafka::shared().yaml(&chain.topic, ", partitions: 3");
    let postgres = PgDb::empty(postgres::secondary(), "kinds");
    let etcd = EtcdDb::empty(etcd::sink(), "kinds");
    let dynamodb = DynamoDb::absent_at(boto::simulated(&json!({})), "kinds");
    let sinks = [
        ("pg", postgres.yaml_by(postgres::secondary().port)),
        ("etcd", etcd.yaml()),
        ("ddb", dynamodb.yaml()),
    ];
    let one = |(hint, dst): &(&str, String)| {
        format!("- {{ name: {}, src: {side}, dst: {dst} }}\n", name(hint))
    };
    let appliers = TestSite::new(
        "kinds",
        &format!("pipelines:\n{}", sinks.iter().map(one).collect::<String>()),
    );
    let _capture = chain.capture.start("run", &[]);
    for round in 0..2 {
        let running = appliers.start("run", &[]);
        until_applied(&appliers);
        chain.change(round);
        chain.capture.until_caught_up(PATIENCE);
        until_applied(&appliers);
        assert!(running.stop(PATIENCE).success(), "{}", appliers.log());
    }
    let now = now_us();
    let wanted = chain.source.dump(now);
    assert_same(&wanted, &postgres.dump(now));
    boto::assert_exact(&boto::lines(&wanted), &dynamodb.dump(now));
    // etcd cannot hold an empty value for Teleport.
    let held: Vec<_> = wanted
        .iter()
        .filter(|line| !line.contains("  "))
        .cloned()
        .collect();
    etcd_backend::assert_near(&etcd_backend::lines(&held), &etcd.dump(), false);
    assert_eq!(streams(&appliers).len(), 9);

    // The siblings keep other streams out.
    for (_, dst) in &sinks {
        let other = site(&name("other"), &side, dst, "snapshot: diff\n").run("run", &[]);
        assert!(
            other.code == Some(2) && other.stderr.contains("belongs to pipeline"),
            "{}",
            other.stderr
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn clone_works_in_every_format_and_compression() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(200));
    for (format, compression) in [
        ("binary", "zstd"),
        ("json_with_schema", "gzip"),
        ("json", "snappy"),
    ] {
        let broker = kafka::shared();
        let topic = name(format);
        let sink = SqliteDb::at(folder.path().join(format));
        let dst = broker.yaml(
            &topic,
            &format!(", partitions: 2, format: {format}, compression: {compression}"),
        );
        site("into", &source.yaml(), &dst, "").done("clone", &[]);
        site(
            "from",
            &broker.yaml(&topic, ", partitions: 2"),
            &sink.yaml(),
            "",
        )
        .done("clone", &[]);
        let now = now_us();
        assert_same(&source.dump(now), &sink.dump(now));
        if format == "json" {
            // SQLite knows when each row was written, but a copied row is still no update.
            let puts = broker
                .records(&topic)
                .into_iter()
                .filter(|record| !record.value["after"].is_null());
            assert_eq!(
                puts.map(|record| record.value["op"].to_string())
                    .collect::<BTreeSet<_>>(),
                ["\"r\"".into()].into()
            );
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn the_past_goes_from_a_journal_into_a_topic_and_from_a_topic_into_a_journal() {
    let chain = KafkaFixture::new("past");
    let broker = kafka::shared();
    let source = chain.source.yaml_by(postgres::primary().port);
    let aim = |site: &TestSite, name: &str, src: &str, dst: &str| {
        site.configure(&format!(
            "name: {name}\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true }}\n"
        ));
    };
    let side = broker.yaml(&chain.topic, ", partitions: 3");
    aim(&chain.capture, &chain.topic, &source, &side);
    let _capture = chain.capture.start("run", &[]);
    chain.capture.until_caught_up(PATIENCE);
    aim(
        &chain.applier,
        "apply",
        &side,
        &format!(
            "{{ type: sqlite, path: {:?} }}",
            chain.applier.folder().join("other")
        ),
    );
    let recorder = chain.applier.start("run", &[]);
    let has = |verb: &str, text: &str, count| {
        chain
            .applier
            .run(verb, &["--json"])
            .stdout
            .matches(text)
            .count()
            >= count
    };
    chain
        .applier
        .wait("each partition has a snapshot", PATIENCE, || {
            has("journal ls", "\"ended\"", 3)
        });
    let from = jiff::Timestamp::now().to_string();
    chain.change(1);
    chain
        .applier
        .wait("the journals have the changes", PATIENCE, || {
            has("history /", "\"deleted\"", 2)
        });
    chain.capture.until_caught_up(PATIENCE);
    let at = proven_now(&chain.applier);
    assert!(recorder.stop(PATIENCE).success(), "{}", chain.applier.log());

    aim(&chain.applier, "apply", &side, &chain.sink.yaml());
    let restored = chain.applier.run("restore", &["--at", &at]);
    assert_eq!(restored.code, Some(0), "{}", restored.stderr);
    assert_same(&chain.source.dump(now_us()), &chain.sink.dump(now_us()));

    let replayed = name("replayed");
    aim(
        &chain.capture,
        &chain.topic,
        &source,
        &broker.yaml(&replayed, ""),
    );
    chain.capture.done("replay", &["--since", &from]);
    let ops: Vec<_> = broker
        .records(&replayed)
        .iter()
        .filter_map(|one| Some(one.value["op"].as_str()?.to_owned()))
        .collect();
    assert_eq!(
        (ops.iter().filter(|op| *op == "c").count(), ops.len()),
        (12, 14),
        "{ops:?}"
    );
}
