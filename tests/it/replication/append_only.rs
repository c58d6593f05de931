//! No path changes or removes an audit event in a replica before its retention ends.

use driftless_testkit::audit::AuditBackend::{Dynamodb, Files, Postgresql};
use driftless_testkit::audit::{APP, TestAuditLog, event, events, item};
use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::port;
use driftless_testkit::program::{RunningProgram, TestSite, get};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

/// Changes every fifth event.
const FORGE: &str = "update events set event_data = '{}' where event_type = 'user.login'";

fn start(site: &TestSite) -> RunningProgram {
    let running = site.start("run", &[]);
    site.wait("the replica exists", PATIENCE, || {
        site.log().contains("consistent")
    });
    site.until_caught_up(PATIENCE);
    running
}

/// Returns the refused deletes, updates and truncates, if `status` has an alarm.
fn alarm(status: &Value) -> Option<[u64; 3]> {
    let reason = status["reasons"]
        .as_array()?
        .iter()
        .find(|reason| reason["kind"] == "tampered")?;
    Some(["deletes", "updates", "truncates"].map(|count| reason["detail"][count].as_u64().unwrap()))
}

fn drop_slot(site: &TestSite) {
    site.wait("the slot is dropped", PATIENCE, || {
        site.run("forget --slot-only", &[]).code == Some(0)
    });
}

#[test]
fn the_stream_harms_no_event_and_raises_an_alarm_until_resume() {
    let source = TestAuditLog::create(Postgresql);
    let sink = TestAuditLog::absent(Postgresql);
    let listen = port::address();
    let site = TestSite::new(
        "append-stream",
        &format!("{}listen: {listen}", source.pipeline(&sink)),
    );
    source.emit(&events(0..115));
    let running = start(&site);
    let before = sink.dump();
    for (attack, refused) in [
        (FORGE, [0, 23, 0]),
        (
            "create table saved as table events; delete from events",
            [115, 23, 0],
        ),
        ("insert into events table saved", [115, 46, 0]),
        ("truncate events", [115, 46, 1]),
    ] {
        source.sql(attack);
        let status = site.until_caught_up(PATIENCE);
        assert!(sink.dump() == before, "{attack}");
        assert_eq!(alarm(&status), Some(refused), "{attack}");
    }
    running.stop(PATIENCE);
    assert_eq!(alarm(&site.status()), Some([115, 46, 1]));

    // These changes share a commit.
    source.emit(&events(115..120));
    source.sql(FORGE);
    source.sql("delete from events");
    source.emit(&events(120..125));
    let running = start(&site);
    let metric_is = |value| {
        get(listen, "/metrics")
            .unwrap()
            .lines()
            .any(|line| line.starts_with("driftless_audit_tampered") && line.ends_with(value))
    };
    site.wait("the metric is raised", PATIENCE, || metric_is(" 1"));
    assert_eq!(site.done("verify", &[])["kept_removed"], 120);
    assert_eq!(site.done("resume", &[])["alarm"]["deletes"], 120);
    site.wait("the metric is cleared", PATIENCE, || metric_is(" 0"));
    assert_eq!(alarm(&site.status()), None);
    sink.assert_holds(&events(0..125));
    running.stop(PATIENCE);
    drop_slot(&site);
}

#[test]
fn expiry_follows_the_retention_of_the_replica_without_an_alarm() {
    let source = TestAuditLog::create(Postgresql);
    let sink = TestAuditLog::absent(Postgresql);
    let yaml = source
        .pipeline(&sink)
        .replace("src: {", "src: { retention_period: 30d,")
        .replace("dst: {", "dst: { retention_period: 90d,");
    let site = TestSite::new("append-expiry", &yaml);
    source.emit(&events(0..10));
    for (kind, days) in [("user.login", 91), ("session.end", 31)] {
        source.sql(&format!(
            "update events set creation_time = now() - '{days} days'::interval where event_type = '{kind}'"
        ));
    }
    let running = start(&site);
    source.sql("delete from events where creation_time < now() - '30 days'::interval");
    assert_eq!(alarm(&site.until_caught_up(PATIENCE)), None);
    let mut kept = events(0..10);
    kept.retain(|event| event["event"] != "user.login");
    sink.assert_holds(&kept);
    running.stop(PATIENCE);
    drop_slot(&site);
}

#[test]
#[ignore = "make test-long"]
fn clone_resync_repair_and_failback_harm_no_event() {
    let old = TestAuditLog::create(Postgresql);
    let new = TestAuditLog::absent(Postgresql);
    let site = TestSite::new("append-compare", &old.pipeline(&new));
    old.emit(&events(0..20));
    site.done("clone", &[]);
    old.sql(FORGE);
    old.delete(APP.0);
    let assert_refused = || {
        new.assert_holds(&events(0..20));
        assert_eq!(site.done("resume", &[])["alarm"]["updates"], 4);
    };
    site.done("clone", &[]);
    assert_refused();
    let running = start(&site);
    assert_refused();
    let verified = site.done("verify", &["--repair"]);
    assert_eq!(
        ["repaired", "kept_changed", "kept_removed"].map(|count| &verified[count]),
        [0, 4, 4]
    );
    assert_refused();
    running.stop(PATIENCE);

    site.done("promote", &[]);
    new.sql("update events set event_data = '[]'");
    let before = old.dump();
    site.done("failback", &[]);
    let after = old.dump();
    assert!(before.iter().all(|row| after.contains(row)));
    assert_eq!(alarm(&site.status()), Some([0, 16, 0]));
    site.done("promote", &[]);
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_keeps_events_that_are_deleted_overwritten_or_made_to_expire() {
    let source = TestAuditLog::create(Dynamodb);
    let sink = TestAuditLog::absent(Dynamodb);
    let site = TestSite::new("append-dynamodb", &source.pipeline(&sink));
    source.emit(&events(0..20));
    let _running = start(&site);
    let before = sink.dump();
    source.delete(APP.0);
    let past = jiff::Timestamp::now().as_second() - 3_600;
    for (n, attribute) in [(1, "Expires"), (2, "CreatedAt")] {
        let mut forged = item(&event(n));
        forged[attribute] = json!({"N": past.to_string()});
        source.call("put_item", json!({"Item": forged}));
    }
    let status = site.until_caught_up(PATIENCE);
    assert!(sink.dump() == before);
    assert!(matches!(alarm(&status), Some([(5..), 1, 0])), "{status}");
}

#[test]
#[ignore = "make test-long"]
fn converted_events_are_kept_too() {
    for to in [Dynamodb, Files] {
        let source = TestAuditLog::create(Postgresql);
        let sink = TestAuditLog::absent(to);
        let site = TestSite::new("append-converted", &source.pipeline(&sink));
        source.emit(&events(0..20));
        let running = start(&site);
        let before = sink.dump();
        source.sql(FORGE);
        source.sql("truncate events");
        let status = site.until_caught_up(PATIENCE);
        let after = sink.dump();
        assert!(before.iter().all(|row| after.contains(row)));
        assert!(matches!(alarm(&status), Some([_, _, 1])), "{status}");
        running.stop(PATIENCE);
        drop_slot(&site);
    }
}

#[test]
#[ignore = "make test-long"]
fn the_journal_of_a_lost_source_adds_its_events_and_harms_none() {
    let source = TestAuditLog::create(Postgresql);
    let sink = TestAuditLog::absent(Postgresql);
    let TestAuditLog::Postgresql(database) = &source else {
        unreachable!()
    };
    let way = FaultProxy::to(database.server.port);
    let yaml = source.pipeline(&sink).replace(
        &format!(":{}/", database.server.port),
        &format!(":{}/", way.port),
    );
    let site = TestSite::new("append-lost", &(yaml + "journal: {enabled: true}"));
    source.emit(&events(0..10));
    start(&site).stop(PATIENCE);
    source.sql(
        "begin; create table saved as table events; delete from events;
         update saved set event_id = gen_random_uuid(); insert into events table saved; commit",
    );
    site.start_until("commit-built", 1).kill();
    way.set(NetworkFault::Cut);
    assert_eq!(site.done("promote", &["--source-lost"])["source"], "silent");
    assert_eq!(sink.dump().len(), 20);
    way.set(NetworkFault::Fair);
    drop_slot(&site);
}

#[test]
#[ignore = "make test-long"]
fn events_that_are_deleted_in_a_gap_raise_the_alarm() {
    for to in [Postgresql, Dynamodb, Files] {
        let source = TestAuditLog::create(Postgresql);
        let sink = TestAuditLog::absent(to);
        let site = TestSite::new("append-gap", &source.pipeline(&sink));
        let run_until_gap = || {
            let running = start(&site);
            running.stop(PATIENCE);
            drop_slot(&site);
        };
        source.emit(&events(0..20));
        run_until_gap();

        source.emit(&events(20..25));
        run_until_gap();
        assert_eq!(alarm(&site.status()), None);

        source.delete(APP.0);
        source.emit(&events(25..40));
        run_until_gap();
        assert_eq!(site.done("resume", &[])["alarm"]["missing"], 5);
        assert_eq!(site.done("verify", &[])["kept_removed"], 5);
        sink.assert_holds(&events(0..40));
    }
}

#[test]
#[ignore = "make test-long"]
fn between_two_types_a_delete_raises_the_alarm_and_an_expiry_does_not() {
    for (from, to) in [
        (Postgresql, Dynamodb),
        (Postgresql, Files),
        (Dynamodb, Postgresql),
    ] {
        let source = TestAuditLog::create(from);
        let sink = TestAuditLog::absent(to);
        let site = TestSite::new("append-types", &source.pipeline(&sink));
        source.emit(&events(0..20));
        let running = start(&site);

        let long_ago = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(400 * 24);
        let mut expired = event(20);
        expired["time"] = long_ago.to_string().into();
        if from == Postgresql {
            source.emit(&[expired]);
            source.sql("delete from events where event_time < now() - '365 days'::interval");
        } else {
            let mut expired = item(&expired);
            expired["Expires"] = json!({"N": long_ago.as_second().to_string()});
            source.call("put_item", json!({"Item": expired}));
        }
        site.wait("the event has expired", PATIENCE, || {
            source.dump().len() == 20
        });
        assert_eq!(alarm(&site.until_caught_up(PATIENCE)), None);

        let before = sink.dump();
        source.delete(APP.0);
        assert_eq!(alarm(&site.until_caught_up(PATIENCE)), Some([4, 0, 0]));
        assert!(sink.dump() == before);
        running.stop(PATIENCE);
        site.run("forget --slot-only", &[]);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_repair_raises_the_alarm_for_a_removed_log_file() {
    let source = TestAuditLog::create(Files);
    let sink = TestAuditLog::absent(Files);
    let site = TestSite::new("append-file", &source.pipeline(&sink));
    let earlier = source.append("auth", 3, &format!("{}\n", event(0)));
    source.append("auth", 0, &format!("{}\n", event(1)));
    let _running = start(&site);

    std::fs::remove_file(earlier).unwrap();
    assert_eq!(site.done("verify", &["--repair"])["kept_removed"], 1);
    assert_eq!(site.done("resume", &[])["alarm"]["missing"], 1);
}

#[test]
#[ignore = "make test-long"]
fn run_notices_each_removed_log_file_once() {
    let source = TestAuditLog::create(Files);
    let sink = TestAuditLog::absent(Files);
    let yaml = format!(
        "name: audit\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new("append-watched", &yaml);
    let files =
        [3, 2, 0].map(|days| source.append("auth", days, &format!("{}\n", event(days as _))));
    start(&site).stop(PATIENCE);

    std::fs::remove_file(&files[0]).unwrap();
    site.timing("first_verify=100ms");
    let running = start(&site);
    site.until("the alarm is raised", PATIENCE, |status| {
        alarm(status).is_some()
    });
    assert_eq!(site.done("resume", &[])["alarm"]["missing"], 1);
    running.stop(PATIENCE);

    site.configure(&(yaml + "verify_every: 1s"));
    let _running = start(&site);
    let compared = || std::fs::read(site.folder().join("state/audit/state.json")).unwrap();
    for _ in 0..2 {
        let before = compared();
        site.wait("another comparison ends", PATIENCE, || compared() != before);
    }
    assert_eq!(alarm(&site.status()), None);

    std::fs::remove_file(&files[1]).unwrap();
    site.until("the alarm is raised", PATIENCE, |status| {
        alarm(status).is_some()
    });
    assert_eq!(site.done("resume", &[])["alarm"]["missing"], 2);
}
