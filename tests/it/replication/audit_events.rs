//! `layout: audit`: Teleport's audit events between DynamoDB, PostgreSQL and files, as boto3 and `psql` see them.

use std::sync::{Arc, Mutex};

use driftless::config::{self, Config};
use driftless_core::batch_pool::BatchPool;
use driftless_core::yaml::ProcessEnvironment;
use driftless_teleport::audit::source_transform::AuditSourceTransform;
use driftless_testkit::audit::AuditBackend::{self, Dynamodb, Files, Postgresql};
use driftless_testkit::audit::{APP, NIL, TestAuditLog, event, events, item};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PG_SCHEMA;
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::output::assert_says;

fn parse(text: &str) -> Result<Config, String> {
    config::parse("clone.yaml", text, &ProcessEnvironment).map_err(|error| error.to_string())
}

fn assert_checked(site: &TestSite) {
    let found = site.run("check", &["-v"]);
    assert_says(&found, 0, &[]);
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_to_postgresql_and_back_has_each_event_once() {
    there_and_back(Dynamodb, Postgresql);
}

#[test]
#[ignore = "make test-long"]
fn postgresql_to_dynamodb_and_back_has_each_event_once() {
    there_and_back(Postgresql, Dynamodb);
}

#[test]
#[ignore = "make test-long"]
fn postgresql_to_postgresql_and_back_keeps_the_last_events_of_the_old_store() {
    there_and_back(Postgresql, Postgresql);
}

#[test]
fn files_to_dynamodb_and_back_has_each_event_once() {
    there_and_back(Files, Dynamodb);
}

#[test]
#[ignore = "make test-long"]
fn all_other_routes_of_files_have_each_event_once() {
    for (from, to) in [
        (Files, Postgresql),
        (Files, Files),
        (Dynamodb, Files),
        (Postgresql, Files),
    ] {
        there_and_back(from, to);
    }
}

#[test]
fn log_files_lose_no_event_whatever_happens_to_them() {
    let source = TestAuditLog::create(Files);
    let sink = TestAuditLog::absent(Postgresql);
    let append = |server, days_ago, n| source.append(server, days_ago, &format!("{}\n", event(n)));
    // A line may come again, in another commit.
    let oldest = append("a", 9, 0);
    source.append("a", 9, &format!("{}\n", event(0)).repeat(3_000));
    source.append(
        "a",
        8,
        &format!("no event\n\n\0\0{}\n{}", event(0), event(1)),
    );
    let half = event(2).to_string();
    source.append("a", 7, &half[..9]);
    let site = TestSite::new("audit-files", &(source.pipeline(&sink) + "memory: 40MiB"));
    let expect = |count, gaps: u64| {
        site.until("the gap is noticed", PATIENCE, |status| {
            status["gaps"] == gaps
        });
        assert_eq!(
            site.until_caught_up(PATIENCE)["gaps"],
            gaps,
            "{}",
            site.log()
        );
        sink.assert_holds(&events(0..count));
    };
    let running = site.start("run", &[]);
    site.wait("the replica is consistent", PATIENCE, || {
        site.log().contains("consistent")
    });
    expect(2, 0);
    source.append("a", 7, &format!("{}\n", &half[9..]));
    // A new day, a new server, a wrong clock, and logrotate.
    let newest = [("a", 6, 3), ("b", 6, 4), ("a", -400, 5), ("a", 5, 6)]
        .map(|(server, day, n)| append(server, day, n));
    expect(7, 0);
    std::fs::rename(&oldest, oldest.with_extension("log.gz")).unwrap();
    expect(7, 0);
    running.kill();
    // A closed file grows by less than logrotate has taken away.
    append("a", 6, 7);
    let _running = site.start("run", &[]);
    expect(8, 1);
    std::fs::write(&newest[3], format!("{}\n{}\n", event(8), event(9))).unwrap();
    expect(10, 2);
    let verified = site.done("verify", &[]);
    assert!(
        verified["left_out"] == 1 && verified["unseen"].to_string().contains(".log.gz"),
        "{verified}"
    );
}

#[test]
fn a_crash_in_a_commit_to_files_repeats_no_event() {
    let source = TestAuditLog::create(Files);
    let sink = TestAuditLog::absent(Files);
    source.emit(&events(0..40));
    let site = TestSite::new("audit-torn", &source.pipeline(&sink));
    site.start_until("log-appended", 1).kill();
    let file = std::fs::read_dir(sink.folder().join("driftless"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let text = std::fs::read(&file).unwrap();
    std::fs::write(&file, &text[..text.len() - 1]).unwrap();
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(sink.dump() == source.dump());
    // An empty folder is what remains of a file system that is no longer mounted.
    std::fs::remove_dir_all(source.folder().join("server")).unwrap();
    site.wait("the log says why", PATIENCE, || {
        site.log().contains("it has become empty")
    });
    assert_eq!(site.run("verify", &[]).code, Some(4));
    source.emit(&events(40..41));
    site.wait("the pipeline goes on", PATIENCE, || sink.dump().len() == 41);
    site.until_caught_up(PATIENCE);
    std::fs::rename(sink.folder(), sink.folder().with_extension("away")).unwrap();
    site.wait("the log says why", PATIENCE, || {
        ["mount it again", "its record is gone"]
            .iter()
            .any(|why| site.log().contains(why))
    });
    assert!(!sink.folder().exists());
}

fn there_and_back(from: AuditBackend, to: AuditBackend) {
    let old = TestAuditLog::create(from);
    let new = TestAuditLog::absent(to);
    old.emit(&events(0..40));
    let site = TestSite::new("audit-back", &old.pipeline(&new));
    assert_checked(&site);
    let _running = site.start("run", &[]);
    site.wait("the replica is consistent", PATIENCE, || {
        site.log().contains("consistent")
    });
    old.emit(&events(40..50));
    let receipt = site.done("promote", &[]);
    assert!(
        receipt["warnings"]
            .to_string()
            .contains("`driftless verify -p audit_"),
        "{receipt}"
    );

    // Each store gets events that the other one lacks.
    old.emit(&events(50..55));
    new.emit(&events(55..65));
    let before = old.dump();
    let back = site.run("init --reverse", &[]);
    assert_eq!(back.code, Some(0), "{}", back.stderr);
    std::fs::write(site.config(), back.stdout).unwrap();
    assert_checked(&site);
    let running = site.start("run", &[]);
    new.emit(&events(65..70));
    let status = site.until_caught_up(PATIENCE);
    assert!(!status.to_string().contains("tampered"), "{status}");
    old.assert_holds(&events(0..70));
    let after = old.dump();
    assert!(
        before.iter().all(|row| after.contains(row)),
        "the failback has changed an event"
    );
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert!(running.stop(PATIENCE).success());
    site.run("forget --slot-only", &[]);
}

#[test]
#[ignore = "make test-long"]
fn events_that_dynamodb_cannot_hold_are_counted_and_a_gap_loses_none() {
    let source = TestAuditLog::create(Postgresql);
    let sink = TestAuditLog::absent(Dynamodb);
    let insert = |time: &str, data: &str| {
        source.sql(&format!(
            "insert into events values ({time}, gen_random_uuid(), 'x', '{NIL}', {data}, {time})"
        ))
    };
    let unfit = || {
        insert("now()", "json_build_object('a', repeat('planted-', 60000))");
        insert("now()", "'[]'");
        insert("now()", r#"'{"": 1e200}'"#);
        insert("'infinity'", "'{}'");
        insert("now() - '31 days'::interval", "'{}'");
    };
    source.emit(&events(0..20));
    unfit();
    let yaml = source
        .pipeline(&sink)
        .replace("stream_settle", "retention_period: 720h, stream_settle");
    let site = TestSite::new("audit-unfit", &yaml);
    let copied = site.done("clone", &[]);
    assert_eq!(
        [
            &copied["items"],
            &copied["skipped_unstorable"],
            &copied["skipped_expired"]
        ],
        [20, 4, 1]
    );

    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    unfit();
    source.emit(&events(20..30));
    source.delete(APP.0);
    source.sql(
        "insert into audit_version values (2); update events set creation_time = creation_time",
    );
    assert!(site.until_caught_up(PATIENCE)["left_out"].as_u64() >= Some(4));
    let receipt = site.done("promote", &["--dry-run"]).to_string();
    assert!(receipt.contains("changes were left out"), "{receipt}");
    running.kill();
    site.wait("the slot is dropped", PATIENCE, || {
        site.run("forget --slot-only", &[]).code == Some(0)
    });
    source.emit(&events(30..40));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    sink.assert_holds(&events(0..40));
    sink.assert_retention(Some(30));
    let verified = site.done("verify", &[]);
    assert_eq!(
        (&verified["equal"], &verified["left_out"]),
        (&json!(true), &json!(8))
    );
    assert!(running.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);
}

#[test]
#[ignore = "make test-long"]
fn verify_repairs_lost_events_and_counts_forged_ones_apart() {
    let source = TestAuditLog::create(Dynamodb);
    let sink = TestAuditLog::create(Postgresql);
    source.emit(&events(0..20));
    let mut broken = item(&event(100));
    broken["FieldsMap"] = json!({"M": {"set": {"SS": ["a"]}}});
    source.call("put_item", json!({"Item": broken}));
    let site = TestSite::new("audit-repair", &source.pipeline(&sink));
    assert_eq!(site.done("clone", &[])["skipped_unstorable"], 1);
    sink.delete(APP.0);
    sink.sql("update events set event_data = '{}' where event_type = 'session.end'");
    sink.emit(&events(20..23));
    let found = site.run("verify", &["--json"]).json();
    assert_eq!(
        [&found["missing"], &found["kept_changed"], &found["extra"]],
        [4, 4, 0]
    );
    assert_eq!(site.done("verify", &["--repair"])["repaired"], 4);
    // Only a person can tell which side is forged.
    sink.sql("delete from events where event_type = 'session.end' and event_data::text = '{}'");
    assert_eq!(site.done("verify", &["--repair"])["repaired"], 4);
    sink.assert_holds(&events(0..23));
}

#[test]
#[ignore = "make test-long"]
fn state_and_events_may_share_their_databases() {
    let source = TestAuditLog::create(Postgresql);
    let sink = TestAuditLog::absent(Postgresql);
    source.sql(PG_SCHEMA);
    source.emit(&events(0..10));
    let audit = format!("{{ src: {}, dst: {} }}", source.yaml(), sink.yaml());
    let site = TestSite::new(
        "audit-shared",
        &format!(
            "pipelines: [{audit}, {}]",
            audit.replace(", layout: audit", "")
        ),
    );
    source.sql("insert into kv values ('/a', 'b', null, gen_random_uuid())");
    site.done("clone", &[]);
    sink.assert_holds(&events(0..10));
    assert_eq!(sink.sql("select count(*) from kv"), "1");
}

#[test]
#[ignore = "make test-long"]
fn uploads_in_the_tail_are_announced_before_their_batch() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for from in [Dynamodb, Postgresql] {
        let log = TestAuditLog::create(from);
        log.emit(&events(0..5));
        let folder = tempfile::tempdir().unwrap();
        let yaml = log.pipeline(&TestAuditLog::absent(Postgresql));
        let config = parse(&format!("{yaml}state_dir: {}", folder.path().display())).unwrap();
        let announced = Arc::new(Mutex::new(Vec::new()));
        runtime.block_on(async {
            let pipeline = &config.pipelines[0];
            let all = Arc::clone(&announced);
            let transform = AuditSourceTransform::new(
                pipeline.src.registration().events.unwrap()().unwrap(),
                None,
            );
            transform.announce_to(Arc::new(move |sid| {
                all.lock().unwrap().push(Value::from(sid))
            }));
            let mut opened = config.open_source(pipeline).unwrap();
            opened.transform(&(transform as _));
            let source = opened.source;
            let snapshot_position = source.snapshot_position().await.unwrap();
            let pool = BatchPool::new(4, 1 << 20);
            let mut upload = event(9);
            upload["event"] = "session.upload".into();
            log.emit(&[events(5..9), vec![upload]].concat());
            let mut tail = source.tail(&snapshot_position, &pool).await.unwrap();
            let mut changes = 0;
            while changes < 5 {
                let batch = tail.next().await.unwrap();
                changes += batch.rows().filter(|row| !row.table.is_pseudo()).count();
            }
        });
        let announced = announced.lock().unwrap();
        assert!(
            announced.len() == 3
                && announced.contains(&event(8)["sid"])
                && announced.contains(&APP.0.into())
        );
    }
}

#[test]
fn wrong_audit_configurations_say_what_to_change() {
    let pg = "type: postgresql, conn_string: h";
    let table = "{type: dynamodb, table_name: events, layout: audit}";
    for (src, rest, wanted) in [
        (
            "type: sqlite, path: /a, layout: audit".to_owned(),
            "",
            "can be `audit` only for dynamodb, files, firestore and postgresql",
        ),
        (
            format!("{pg}, layout: raw, tables: [a.b]"),
            "",
            "`layout` must be the same in `src` and `dst`",
        ),
        (
            format!("{pg}, layout: audit, tables: [a.b]"),
            "",
            "`layout: audit` has fixed tables",
        ),
        (
            format!("{pg}, layout: audit"),
            "exclude: [/a]",
            "`layout: audit` copies every event",
        ),
    ] {
        let error = parse(&format!("src: {{{src}}}\ndst: {table}\n{rest}")).unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn audit_uris_have_teleports_form_and_no_password() {
    for (dst, wanted) in [
        (
            "type: dynamodb, table_name: copy, region: eu-west-1",
            "dynamodb://copy?region=eu-west-1",
        ),
        (
            "type: postgresql, conn_string: 'postgres://a%40b:planted-1@h:5433/d?sslmode=require', auth_mode: azure",
            "postgresql://a%40b@h:5433/d?sslmode=require#auth_mode=azure",
        ),
        (
            "type: postgresql, conn_string: 'host=/run password=planted-1 dbname=d'",
            "postgresql:///d?host=%2Frun",
        ),
    ] {
        let yaml = format!(
            "src: {{type: dynamodb, table_name: events, layout: audit}}\ndst: {{{dst}, layout: audit}}"
        );
        assert_eq!(
            parse(&yaml).unwrap().pipelines[0]
                .dst
                .audit_uri()
                .as_deref(),
            Some(wanted)
        );
    }
}
