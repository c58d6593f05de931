//! Rows are deleted from a destination only if the source once had them, or if the operator allows it.

use driftless_testkit::etcd::{self, FaultProxy, NetworkFault};
use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, items, now_us};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{boto, postgres};
use serde_json::json;

use crate::support::output::assert_says;
use crate::support::refusals::{assert_outlives, assert_refuses};

const ROWS: &str = "select string_agg(id || v, ',' order by id) from t";

/// A database that holds these rows in table `t`.
fn database(server: &'static postgres::PostgresServer, hint: &str, rows: &str) -> PgDb {
    let database = PgDb::empty(server, hint);
    fill(&database, rows);
    database
}

fn fill(database: &PgDb, rows: &str) {
    database.run("create table t (id int primary key, v text not null)");
    if !rows.is_empty() {
        database.run(&format!("insert into t values {rows}"));
    }
}

fn yaml(source: &PgDb, sink: &PgDb) -> String {
    format!(
        "src: {{ type: postgresql, conn_string: {:?}, layout: raw, tables: [public.t] }}\n\
         dst: {{ type: postgresql, conn_string: {:?}, layout: raw }}\n",
        source.url(),
        sink.url()
    )
}

fn assert_refused(refused: &CommandOutput, why: &str) {
    assert_says(refused, 2, &[]);
    assert!(
        refused.stderr.contains(why) && refused.stderr.contains(REMEDY),
        "{}",
        refused.stderr
    );
}

const REMEDY: &str = "--replace-copy";
const OTHER: &str = "the source is not the one that was copied";

#[test]
#[ignore = "make test-long"]
fn a_copy_of_tables_survives_a_recreated_or_emptied_source() {
    let source = database(postgres::primary(), "anew", "(1, 'a'), (2, 'b')");
    let sink = PgDb::empty(postgres::secondary(), "anew");
    let site = TestSite::new("anew", &format!("name: anew\n{}", yaml(&source, &sink)));
    let follow = |options: &[&str]| {
        let program = site.start("run", options);
        site.until_caught_up(PATIENCE);
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    };
    follow(&[]);

    // A gap while the table is empty. Its rows may be restored later.
    site.done("forget --slot-only", &[]);
    source.run("delete from t");
    for (verb, options) in [("run", &[][..]), ("clone", &[]), ("verify", &["--repair"])] {
        assert_refuses(&site, verb, options, &["holds nothing any more", REMEDY]);
    }
    source.run("insert into t values (1, 'a'), (2, 'b'), (3, 'c')");
    follow(&[]);
    assert_eq!(sink.run(ROWS), "1a,2b,3c");

    // Another database with the same name.
    site.done("forget --slot-only", &[]);
    source.server.psql(
        "postgres",
        &format!("drop database \"{}\" with (force)", source.name),
    );
    source
        .server
        .psql("postgres", &format!("create database \"{}\"", source.name));
    fill(&source, "(7, 'other')");
    for (verb, options) in [("run", &[][..]), ("clone", &[]), ("verify", &["--repair"])] {
        assert_refuses(&site, verb, options, &[OTHER, REMEDY]);
    }
    assert_eq!(sink.run(ROWS), "1a,2b,3c");
    follow(&["--replace-copy"]);
    assert_eq!(sink.run(ROWS), "7other");
    // The operator has to allow it only once.
    site.done("forget --slot-only", &[]);
    follow(&[]);
    site.done("forget --slot-only", &[]);
}

#[test]
fn a_copy_of_keys_survives_a_recreated_cluster() {
    let prefix = etcd::prefix("anew");
    let side = |server: &etcd::EtcdServer| {
        format!(
            "{{ type: etcd, peers: [{:?}], prefix: {prefix:?}, layout: raw }}",
            server.url()
        )
    };
    let one = etcd::source();
    let other = etcd::wide();
    let sink = etcd::sink();
    let keys = || {
        sink.dump(&prefix)
            .iter()
            .map(|row| String::from_utf8_lossy(&row.key).into_owned())
            .collect::<Vec<_>>()
    };
    one.put(&format!("{prefix}one"), "1");
    let way = FaultProxy::to(one.port);
    let src = side(one).replace(&one.url(), &way.url());
    let site = TestSite::new("anew-etcd", &format!("src: {src}\ndst: {}\n", side(sink)));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    // While the stream runs, the address starts to lead to another cluster.
    other.put(&format!("{prefix}followed"), "1");
    way.lead_to(other.port);
    assert_outlives(&site, program, &[OTHER]);
    assert_eq!(keys(), [format!("{prefix}one")]);
    site.configure(&format!("src: {}\ndst: {}\n", side(other), side(sink)));
    assert_refuses(&site, "run", &[], &[OTHER, REMEDY]);
    other.put(&format!("{prefix}other"), "1");
    assert_refuses(&site, "run", &[], &[OTHER, REMEDY]);
    assert_eq!(keys(), [format!("{prefix}one")]);
    site.done("clone", &["--replace-copy"]);
    assert_eq!(
        keys(),
        [format!("{prefix}followed"), format!("{prefix}other")]
    );
}

#[test]
fn a_copy_of_a_dynamodb_table_survives_a_recreated_source() {
    let server = boto::simulated(&json!({}));
    let from = boto::name("anew");
    let to = boto::name("anew");
    let create = || {
        server.call(
            "create_table",
            &json!({
                "TableName": from, "BillingMode": "PAY_PER_REQUEST",
                "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
                "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
            }),
        );
    };
    let put = |key: &str| {
        drop(server.call(
            "put_item",
            &json!({"TableName": from, "Item": {"k": {"S": key}}}),
        ))
    };
    create();
    put("one");
    let raw = |table: &str| server.yaml(table).replace(" }", ", layout: raw }");
    let site = TestSite::new(
        "anew-dynamodb",
        &format!("src: {}\ndst: {}\n", raw(&from), raw(&to)),
    );
    site.done("clone", &[]);
    server.call("delete_table", &json!({"TableName": from}));
    create();
    assert_refused(&site.run("clone", &[]), OTHER);
    put("other");
    assert_refused(&site.run("clone", &[]), OTHER);
    assert_eq!(server.items(&to), [json!({"k": {"S": "one"}})]);
}

#[test]
#[ignore = "make test-long"]
fn a_second_unnamed_pipeline_does_not_take_the_copy_of_the_first() {
    let one = database(
        postgres::primary(),
        "tenant1",
        "(1, 'tenant 1'), (2, 'tenant 1')",
    );
    let other = database(postgres::primary(), "tenant2", "(1, 'tenant 2')");
    let sink = PgDb::empty(postgres::secondary(), "tenants");
    TestSite::new("tenant1", &yaml(&one, &sink)).done("clone", &[]);
    let second = TestSite::new("tenant2", &yaml(&other, &sink));
    for verb in ["clone", "run"] {
        let said = assert_refuses(&second, verb, &[], &[OTHER, REMEDY, "a `name` of its own"]);
        assert!(
            !said.contains("standing by"),
            "the refusal must come at once: {said}"
        );
    }
    let checked = second.run("check", &["-v"]);
    assert!(
        checked.code == Some(1) && checked.stdout.contains(OTHER),
        "{}{}",
        checked.stdout,
        checked.stderr
    );
    assert_eq!(sink.run(ROWS), "1tenant 1,2tenant 1");
}

#[test]
#[ignore = "make test-long"]
fn a_repeated_clone_deletes_only_what_the_source_deleted() {
    let source = database(postgres::primary(), "cron", "(1, 'a'), (2, 'b'), (3, 'c')");
    let sink = PgDb::empty(postgres::secondary(), "cron");
    let yaml = format!("name: cron\n{}", yaml(&source, &sink));
    let site = TestSite::new("cron", &yaml);
    site.done("clone", &[]);
    source.run("delete from t where id = 3; insert into t values (4, 'd')");
    assert_eq!(site.done("clone", &[])["removed"], 1);
    assert_eq!(sink.run(ROWS), "1a,2b,4d");
    source.run("delete from t where id = 4");
    site.done("clone", &[]);
    assert_eq!(sink.run(ROWS), "1a,2b");

    sink.run("insert into t values (77, 'written there')");
    for verb in ["clone", "run"] {
        assert_refuses(
            &site,
            verb,
            &[],
            &["another program has changed the replica", REMEDY],
        );
    }
    assert_eq!(sink.run(ROWS), "1a,2b,77written there");
    source.run("insert into t values (5, 'e')");
    site.configure(&format!("{yaml}force: true\n"));
    for _ in 0..2 {
        site.done("clone", &[]);
        assert_eq!(sink.run(ROWS), "1a,2b,5e,77written there");
    }
    site.configure(&yaml);
    site.done("clone", &["--replace-copy"]);
    assert_eq!(sink.run(ROWS), "1a,2b,5e");
    site.done("clone", &[]);
}

#[test]
fn a_repeated_clone_refuses_a_cluster_that_has_changed_since() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(30));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "cron-teleport",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    for _ in 0..2 {
        site.done("clone", &[]);
    }
    sink.put(&TeleportItem {
        key: "/web/users/new/params".into(),
        expires: None,
        ..items(1)[0].clone()
    });
    sink.delete("/apps/foo");
    let before = sink.dump(now_us());
    assert_refused(
        &site.run("clone", &[]),
        "another program has changed the replica",
    );
    assert_eq!(sink.dump(now_us()), before);
}

/// Brings the copy up to date, and stops the program.
fn follow(site: &TestSite) {
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn a_resync_keeps_rows_of_another_stream_in_the_same_table() {
    let one = database(postgres::primary(), "merged1", "(1, 'one'), (2, 'one')");
    let other = database(postgres::primary(), "merged2", "(11, 'other')");
    let sink = PgDb::empty(postgres::secondary(), "merged");
    let first = TestSite::new("merged1", &format!("name: merged1\n{}", yaml(&one, &sink)));
    let second = TestSite::new(
        "merged2",
        &format!("name: merged2\nforce: true\n{}", yaml(&other, &sink)),
    );
    follow(&first);
    follow(&second);
    first.done("forget --slot-only", &[]);
    one.run("insert into t values (3, 'one')");
    follow(&first);
    assert_eq!(sink.run(ROWS), "1one,2one,3one,11other");
    first.done("forget --slot-only", &[]);
    second.done("forget --slot-only", &[]);
}

#[test]
#[ignore = "make test-long"]
fn a_resync_keeps_items_of_another_stream_in_the_same_table() {
    let server = boto::simulated(&json!({}));
    let [one, other, sink] = ["merged1", "merged2", "merged"].map(boto::name);
    let put = |table: &str, key: &str| {
        drop(server.call(
            "put_item",
            &json!({"TableName": table, "Item": {"k": {"S": key}}}),
        ))
    };
    let stream = |on: bool| {
        let stream = if on {
            json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"})
        } else {
            json!({"StreamEnabled": false})
        };
        server.call(
            "update_table",
            &json!({"TableName": one, "StreamSpecification": stream}),
        );
    };
    for table in [&one, &other] {
        server.call(
            "create_table",
            &json!({
                "TableName": table, "BillingMode": "PAY_PER_REQUEST",
                "AttributeDefinitions": [{"AttributeName": "k", "AttributeType": "S"}],
                "KeySchema": [{"AttributeName": "k", "KeyType": "HASH"}],
            }),
        );
        put(table, table);
    }
    stream(true);
    let raw = |table: &str| server.yaml(table).replace(" }", ", layout: raw }");
    let source = |table: &str| raw(table).replace(" }", ", stream_settle: 100ms }");
    let yaml = |name: &str, from: &str| {
        format!("name: {name}\nsrc: {}\ndst: {}\n", source(from), raw(&sink))
    };
    let first = TestSite::new("merged1-dynamodb", &yaml("merged1", &one));
    let second = TestSite::new(
        "merged2-dynamodb",
        &format!("{}force: true\n", yaml("merged2", &other)),
    );
    follow(&first);
    second.done("clone", &[]);
    stream(false);
    put(&one, "later");
    stream(true);
    follow(&first);
    assert!(first.log().contains("gap"), "{}", first.log());
    assert_eq!(server.items(&sink).len(), 3, "{}", first.log());
}

#[test]
#[ignore = "make test-long"]
fn a_resync_keeps_keys_of_another_stream_under_the_same_prefix() {
    let one = etcd::EtcdServer::start(
        "merged",
        etcd::EtcdRelease::usual(),
        &etcd::EtcdSetup::default(),
    );
    let other = etcd::source();
    let sink = etcd::sink();
    let prefix = etcd::prefix("merged");
    let side = |server: &etcd::EtcdServer| {
        format!(
            "{{ type: etcd, peers: [{:?}], prefix: {prefix:?}, layout: raw }}",
            server.url()
        )
    };
    one.put(&format!("{prefix}one"), "1");
    other.put(&format!("{prefix}other"), "1");
    let yaml = |name: &str, from: &etcd::EtcdServer| {
        format!(
            "name: {name}\nsrc: {}\ndst: {}\njournal: {{ enabled: false }}\n",
            side(from),
            side(sink)
        )
    };
    let first = TestSite::new("merged1-etcd", &yaml("merged1", &one));
    let second = TestSite::new(
        "merged2-etcd",
        &format!("{}force: true\n", yaml("merged2", other)),
    );
    follow(&first);
    second.done("clone", &[]);
    one.put(&format!("{prefix}later"), "1");
    one.put(&format!("{prefix}later"), "2");
    one.compact();
    follow(&first);
    assert!(first.log().contains("gap"), "{}", first.log());
    assert_eq!(sink.dump(&prefix).len(), 3, "{}", first.log());

    // Without a final `/`, the prefix also covers these keys.
    let beside = prefix.trim_end_matches('/');
    sink.put(&format!("{beside}-billing/customer"), "1");
    let short = yaml("merged3", other).replace(&format!("{prefix:?}"), &format!("{beside:?}"));
    let checked = TestSite::new("merged3-etcd", &short).run("check", &["-v"]);
    assert!(
        checked
            .stdout
            .contains("1 keys that only begin with the same characters"),
        "{}",
        checked.stdout
    );
}

#[test]
#[ignore = "make test-long"]
fn the_reverse_direction_is_refused_while_the_first_one_runs() {
    let here = database(postgres::primary(), "onward", "(1, 'a')");
    let there = PgDb::empty(postgres::secondary(), "onward");
    let onward = TestSite::new(
        "way-onward",
        &format!("name: way-onward\n{}", yaml(&here, &there)),
    );
    let back = TestSite::new(
        "way-back",
        &format!("name: way-back\nsnapshot: diff\n{}", yaml(&there, &here)),
    );
    let program = onward.start("run", &[]);
    onward.until_caught_up(PATIENCE);
    for (verb, code) in [("check", 1), ("run", 2), ("clone", 2)] {
        let refused = back.run(verb, &[]);
        assert_eq!(
            refused.code,
            Some(code),
            "{verb}: {}{}",
            refused.stdout,
            refused.stderr
        );
        assert!(
            (refused.stdout + &refused.stderr)
                .contains("\"way-onward\" is running and copies from `dst` into `src`"),
            "{verb}"
        );
    }
    assert!(program.stop(PATIENCE).success());
    let program = back.start("run", &[]);
    back.until_caught_up(PATIENCE);
    // While `back` runs, the first direction must be refused.
    assert_refuses(&onward, "run", &[], &["copies from `dst` into `src`"]);
    there.run("insert into t values (2, 'b')");
    back.until_caught_up(PATIENCE);
    assert_eq!(here.run(ROWS), "1a,2b");

    // A known stream waits for a source that is down, so it can start while the other direction runs.
    let way = FaultProxy::to(here.server.port);
    way.set(NetworkFault::Cut);
    let port = format!(":{}/", here.server.port);
    let by = format!(":{}/", way.port);
    onward.configure(&format!(
        "name: way-onward\n{}",
        yaml(&here, &there).replacen(&port, &by, 1)
    ));
    let mut programs = [program, onward.start("run", &[])];
    let from = programs[1].log_start;
    let log = || back.log() + &onward.log()[from..];
    let refusals = || log().matches("copies from `dst` into `src`").count();
    let before = refusals();
    onward.wait("the process waits for its source", PATIENCE, || {
        onward.log().contains("starting again")
    });
    way.set(NetworkFault::Fair);
    onward.wait("one of the two processes stops writing", PATIENCE, || {
        log().contains("driftless stays up")
    });
    assert!(refusals() > before, "{}", log());
    assert!(programs.iter_mut().all(RunningProgram::is_running));
}

#[test]
#[ignore = "make test-long"]
fn a_second_pipeline_of_the_same_name_does_not_alter_the_publication() {
    let source = database(postgres::primary(), "twice", "(1, 'a')");
    source.run("create table u (id int primary key)");
    let sink = PgDb::empty(postgres::secondary(), "twice");
    let other = PgDb::empty(postgres::secondary(), "twice_other");
    let first = TestSite::new("twice", &format!("name: twice\n{}", yaml(&source, &sink)));
    let changed = yaml(&source, &other).replace("public.t", "public.u");
    let second = TestSite::new("twice-other", &format!("name: twice\n{changed}"));
    let program = first.start("run", &[]);
    first.until_caught_up(PATIENCE);
    let newcomer = second.start("run", &[]);
    second.wait("the newcomer names the reader", PATIENCE, || {
        second.log().contains("with the same `name` still reads")
    });
    source.run("insert into t values (2, 'b')");
    first.until_caught_up(PATIENCE);
    assert_eq!(sink.run(ROWS), "1a,2b");
    assert_eq!(first.status()["gaps"], 0, "{}", first.log());
    newcomer.stop(PATIENCE);
    assert!(program.stop(PATIENCE).success());
}
