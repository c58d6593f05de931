//! On Google's emulator, as Google's Python client sees it. The emulator sends a listener the whole collection for each
//! change, so collections are small.

use std::sync::Arc;
use std::time::Duration;

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::etcd::{EtcdRelease, NetworkFault};
use driftless_testkit::firestore::{FirestoreDb, bytes, document, id};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{TeleportItem, items, uuid};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{boto, kafka, postgres};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::cluster::cluster_items;
use crate::support::crashes::{KillsByPhase, killed};
use crate::support::destination_observer::DestinationObserver;
use crate::support::route_side::{ClusterWorkload, RouteSide};

fn db(side: &RouteSide) -> &Arc<FirestoreDb> {
    let RouteSide::Firestore(db, _) = side else {
        unreachable!()
    };
    db
}

fn site(name: &str, source: &RouteSide, sink: &RouteSide) -> TestSite {
    TestSite::new(
        name,
        &format!(
            "src: {}\ndst: {}\nmemory: 40MiB\n",
            source.yaml(),
            sink.yaml()
        ),
    )
}

fn route(name: &str, middle: &RouteSide) {
    let kills = KillsByPhase {
        snapshot: 1,
        tail: pick(2, 37),
        commit_in_flight: pick(1, 12),
        healing: 0,
    };
    let there = killed(
        &format!("firestore→{name}"),
        &RouteSide::firestore(&items(60)),
        middle,
        kills,
        |_| {},
    );
    middle.turns_source();
    let back = killed(
        &format!("{name}→firestore back"),
        middle,
        &RouteSide::firestore(&[]),
        kills,
        |_| {},
    );
    figure(
        "firestore-routes",
        format!("firestore→{name}: {there}; back: {back}"),
    );
}

#[test]
#[ignore = "make test-long"]
fn route_through_sqlite() {
    route(
        "sqlite",
        &RouteSide::sqlite(&tempfile::tempdir().unwrap().path().join("middle"), None),
    );
}

#[test]
#[ignore = "make test-long"]
fn route_through_postgresql() {
    route(
        "postgresql",
        &RouteSide::pg(postgres::primary(), "firestore_middle", None),
    );
}

#[test]
#[ignore = "make test-long"]
fn route_through_etcd() {
    route(
        "etcd",
        &RouteSide::own_etcd("firestore-middle", EtcdRelease::Old, &[]),
    );
}

#[test]
#[ignore = "make test-long"]
fn route_through_dynamodb() {
    route(
        "dynamodb",
        &RouteSide::dynamo(boto::simulated(&json!({})), "middle", None),
    );
}

#[test]
#[ignore = "make test-long"]
fn route_through_firestore() {
    route("firestore", &RouteSide::firestore(&[]));
}

#[test]
#[ignore = "make test-long"]
fn route_through_kafka() {
    let source = RouteSide::firestore(&items(60));
    let sink = RouteSide::firestore(&[]);
    let name = kafka::name("firestore");
    let topic = kafka::shared().yaml(&name, ", partitions: 2");
    let capture = kafka::site(&name, &source.yaml(), &topic, "");
    let applier = kafka::site("apply", &topic, &sink.yaml(), "");
    let writer = ClusterWorkload::start(&source, Duration::from_millis(80));
    let _running = [&capture, &applier].map(|site| {
        for failpoint in ["commit-landed", "commit-built"]
            .into_iter()
            .cycle()
            .take(pick(2, 50))
        {
            site.start_until(failpoint, 2).kill();
        }
        site.start("run", &[])
    });
    writer.finish();
    capture.until_caught_up(PATIENCE);
    kafka::until_applied(&applier);
    source.assert_in(&sink);
}

/// If a write meets a new stream, the emulator may announce a consistent point after only a part of the collection.
#[test]
#[ignore = "make test-long"]
fn a_listener_that_reconnects_under_a_writer_takes_nothing_back() {
    let folder = tempfile::tempdir().unwrap();
    let source = RouteSide::firestore(&items(pick(60, 300)));
    let sink = RouteSide::sqlite(&folder.path().join("dst"), None);
    let yaml = format!(
        "src: {}\ndst: {}\nbrake: {{ percent: 100 }}\n",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new("firestore-reconnects", &yaml);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let observer = DestinationObserver::start(&sink);
    let writer = ClusterWorkload::start(&source, Duration::from_millis(pick(80, 20)));
    let cuts = pick(3, 60);
    for _ in 0..cuts {
        source.way().set(NetworkFault::Cut);
        source.way().set(NetworkFault::Fair);
        let position = observer.position();
        site.wait("changes arrive again", PATIENCE, || {
            observer.position() > position + 1
        });
    }
    writer.finish();
    site.until_caught_up(PATIENCE);
    assert_eq!(
        observer.finish().went_back,
        Vec::<String>::new(),
        "{}",
        site.log()
    );
    source.assert_in(&sink);
    figure(
        "firestore-reconnects",
        format!("{cuts} lost connections, sink equals source, no key went back"),
    );
}

#[test]
#[ignore = "make test-long"]
fn old_forms_are_rewritten_and_strangers_are_counted() {
    let source = RouteSide::firestore(&cluster_items());
    let sink = RouteSide::firestore(&[]);
    db(&source).write([
        (id("/a"), Some(json!({"key": "/a", "value": "old", "expires": 0, "id": 7, "timestamp": 5, "revision": "r"}))),
        (id("/b"), Some(json!({"key": b"/b"}))),
        (id("/c"), Some(json!({"key": bytes("/a"), "value": bytes("forged")}))),
    ]);
    let site = site("firestore-forms", &source, &sink);
    assert!(
        site.run("check", &["-v"])
            .stdout
            .contains("gcloud firestore indexes composite create")
    );
    site.done("clone", &[]);
    let copied = db(&sink).read("");
    assert_eq!(
        copied[&id("/a")],
        json!({"key": bytes("/a"), "value": bytes("old"), "id": 7, "timestamp": 5, "revision": "f2:r"})
    );
    assert!(
        copied[&id("/b")]["revision"]
            .as_str()
            .unwrap()
            .starts_with("f2:1")
            && !copied.contains_key(&id("/c"))
    );
    let verified = site.run("verify", &[]).stdout;
    assert!(
        verified.contains("1 documents are not copied"),
        "{verified}"
    );
}

#[test]
#[ignore = "make test-long"]
fn a_document_that_loses_its_key_is_deleted_and_stops_nothing() {
    let source = RouteSide::firestore(&cluster_items());
    let sink = RouteSide::firestore(&[]);
    source.set("/apps/keyless", "{}");
    let site = site("firestore-keyless", &source, &sink);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    db(&source).write([(id("/apps/keyless"), Some(json!({"value": bytes("{}")})))]);
    source.set("/apps/next", "{}");
    site.wait("only the next item is there", PATIENCE, || {
        db(&sink).read("/apps/").into_keys().eq([id("/apps/next")])
    });
}

#[test]
#[ignore = "make test-long"]
fn a_step_larger_than_its_room_arrives_and_a_wipe_is_held() {
    let source = RouteSide::firestore(&cluster_items());
    let sink = RouteSide::firestore(&[]);
    let site = site("firestore-wipe", &source, &sink);
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let large = |n| TeleportItem {
        key: format!("/large/{n}"),
        value: Some(vec![n; 100_000]),
        expires: None,
        revision: uuid(1),
    };
    db(&source).write((0..12).map(|n| document(&large(n))));
    site.until_caught_up(PATIENCE);
    let before = db(&source).dump();
    db(&source).write(db(&source).read("").into_keys().map(|id| (id, None)));
    site.until("the brake holds", PATIENCE, |status| {
        status["state"] == "held"
    });
    assert_eq!(site.done("promote", &["--source-lost"])["promoted"], true);
    assert!(db(&sink).dump() == before);
}

#[test]
#[ignore = "make test-long"]
fn a_silent_source_is_failed_over_and_back() {
    let source = RouteSide::firestore(&cluster_items());
    let sink = RouteSide::firestore(&[]);
    let site = site("firestore-silent", &source, &sink);
    site.timing("answer=2s,facts=2s,silence=2s");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.way().set(NetworkFault::Silent);
    site.until("the source is silent", PATIENCE, |status| {
        status["state"] == "source_silent"
    });
    assert_eq!(site.done("promote", &["--source-lost"])["promoted"], true);
    assert_eq!(site.run("gate", &[]).code, Some(0));
    source.way().set(NetworkFault::Fair);
    site.timing("");
    sink.set("/roles/early", "{}");
    site.done("failback", &[]);
    sink.set("/roles/late", "{}");
    assert_eq!(
        site.done("promote", &["--servers-stopped"])["source"],
        "healthy"
    );
    sink.assert_in(&source);
}

/// Writes events as Teleport does.
fn emit(db: &FirestoreDb, events: &[Value]) {
    db.write(events.iter().map(|event| {
        let time = event["time"].as_str().unwrap().parse::<Timestamp>().unwrap();
let random = || ::uuid::Uuid::new_v4().to_string();
        let fields = json!({
            "sessionID": event["sid"].as_str().map_or_else(random, str::to_owned), "eventType": event["event"],
            "eventNamespace": "default", "createdAt": time.as_second(), "fields": event.to_string(),
        });
        (random(), Some(fields))
    }));
}

fn assert_holds(db: &FirestoreDb, events: &[Value]) {
    let stored = db
        .read("")
        .into_values()
        .filter_map(|fields| serde_json::from_str::<Value>(fields["fields"].as_str()?).ok());
    let mut both = [stored.collect(), events.to_vec()];
    both.iter_mut()
        .for_each(|all| all.sort_by_key(|event| event["uid"].to_string()));
    assert!(
        both[0] == both[1],
        "{} events, not {}",
        both[0].len(),
        events.len()
    );
}

fn audit(side: &RouteSide) -> String {
    side.yaml().replace(" }", ", layout: audit }")
}

#[test]
#[ignore = "make test-long"]
fn events_keep_their_ids_through_each_other_store() {
    for kind in [
        AuditBackend::Dynamodb,
        AuditBackend::Postgresql,
        AuditBackend::Files,
    ] {
        let first = RouteSide::firestore(&items(30));
        let middle = TestAuditLog::absent(kind);
        let last = RouteSide::firestore(&[]);
        emit(db(&first), &events(0..40));
        for (src, dst) in [
            (audit(&first), middle.yaml()),
            (middle.yaml(), audit(&last)),
        ] {
            let site = TestSite::new("firestore-events", &format!("src: {src}\ndst: {dst}\n"));
            site.done("clone", &[]);
            assert_eq!(site.done("verify", &[])["equal"], true);
        }
        middle.assert_holds(&events(0..40));
        assert_holds(db(&last), &events(0..40));
        let originals = db(&first).read("");
        assert!(
            db(&last)
                .read("")
                .keys()
                .all(|id| originals.contains_key(id))
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn events_share_a_collection_with_state_and_resume_with_the_late_ones() {
    let source = RouteSide::firestore(&items(30));
    let sink = RouteSide::firestore(&[]);
    // All but these are days old.
    let mut all = events(0..30);
    all[10..20]
        .iter_mut()
        .for_each(|event| event["time"] = json!(Timestamp::now()));
    emit(db(&source), &all[..10]);
    let log = TestSite::new(
        "firestore-shared",
        &format!("src: {}\ndst: {}\n", audit(&source), audit(&sink)),
    );
    let running = log.start("run", &[]);
    log.until_caught_up(PATIENCE);
    site("firestore-shared-state", &source, &sink).done("clone", &[]);
    emit(db(&source), &all[10..15]);
    log.until_caught_up(PATIENCE);
    assert_holds(db(&sink), &all[..15]);
    running.kill();
    emit(db(&source), &all[15..]);
    let _running = log.start("run", &[]);
    log.until_caught_up(PATIENCE);
    assert_holds(db(&sink), &all);
    source.assert_in(&sink);
    assert!(!log.log().contains("starting a resync"), "{}", log.log());
}
