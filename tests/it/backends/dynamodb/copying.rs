//! `clone`, `verify`, `check` and `run` of the real program between DynamoDB and the other backends. Only independent
//! programs inspect the results.

use driftless_testkit::boto::{self, DynamoDb, DynamoDump, assert_exact, server, simulated};
use driftless_testkit::etcd_backend::{self, EtcdDb};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, hex, items, now_us};
use driftless_testkit::test_size::{figure, long, pick};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{etcd, postgres};

use crate::support::output::assert_says;

fn count() -> usize {
    pick(if long() { 1_500 } else { 250 }, 50_000)
}

/// Uses one lane: in DynamoDB Local, transactions wait for each other, whatever they write.
fn site(name: &str, src: &str, dst: &str) -> TestSite {
    TestSite::new(
        &format!("dynamodb-{name}"),
        &format!("src: {src}\ndst: {dst}\nparallel: 4\nlanes: 1\n"),
    )
}

fn copied(name: &str, site: &TestSite, items: usize) {
    let begun = std::time::Instant::now();
    let done = site.done("clone", &[]);
    let seconds = begun.elapsed().as_secs_f64();
    assert_eq!(done["items"].as_u64(), Some(items as u64), "{done}");
    assert_eq!(site.done("verify", &[])["equal"], true);
    figure(
        "dynamodb-copy",
        format!("{name}: {items} items in {seconds:.1} s"),
    );
}

#[test]
#[ignore = "make test-long"]
fn clone_copies_every_attribute_and_later_deletes() {
    let server = boto::own();
    let source = DynamoDb::create_at(server, "from", &items(count()));
    let sink = DynamoDb::absent_at(server, "to");
    let site = site("to_dynamodb", &source.yaml(), &sink.yaml());
    copied("to_dynamodb", &site, source.dump(now_us()).len());
    assert_exact(&source.dump(now_us()), &sink.dump(now_us()));
    // boto3 must see equal items in both tables, in every attribute including `Timestamp`.
    let all = |table: &str| {
        let mut all: Vec<String> = server
            .items(table)
            .iter()
            .map(ToString::to_string)
            .collect();
        all.retain(|item| !item.contains("teleport.locks/") && !item.contains("/expired"));
        all.sort();
        all
    };
    assert_eq!(all(&source.table), all(&sink.table));

    source.put("/new/one", b"1");
    source.put("/apps/foo", b"changed");
    source.delete("/apps/foo-bar");
    let differs = site.run("verify", &[]);
    assert_eq!(differs.code, Some(4), "{}", differs.stderr);
    site.done("clone", &[]);
    assert_exact(&source.dump(now_us()), &sink.dump(now_us()));
    // A keep-alive changes only the expiry.
    let later = serde_json::json!({"Value": boto::bytes(b"changed"), "Timestamp": {"N": "1775044800"}, "Expires": {"N": "3984120999"}});
    server.write(&source.table, &[("/apps/foo".into(), Some(later))]);
    assert_eq!(site.run("verify", &[]).code, Some(4));
    site.done("clone", &[]);
    assert_eq!(
        sink.dump(now_us())["2f617070732f666f6f"].1,
        Some(3_984_120_999)
    );
    assert_eq!(site.done("verify", &[])["equal"], true);
    server.service.end();
}

#[test]
fn new_tables_match_teleports_and_existing_tables_stay_unchanged() {
    let source = DynamoDb::create("few", &items(30));
    let sink = DynamoDb::absent("made");
    let route = site("made", &source.yaml(), &sink.yaml());
    route.done("clone", &[]);
    let made = server().call(
        "describe_table",
        &serde_json::json!({"TableName": sink.table}),
    )["Table"]
        .clone();
    assert_eq!(
        made["KeySchema"][0],
        serde_json::json!({"AttributeName": "HashKey", "KeyType": "HASH"})
    );
    assert_eq!(
        made["KeySchema"][1],
        serde_json::json!({"AttributeName": "FullPath", "KeyType": "RANGE"})
    );
    assert_eq!(made["BillingModeSummary"]["BillingMode"], "PAY_PER_REQUEST");
    assert_eq!(
        made["StreamSpecification"],
        serde_json::json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"})
    );
    let expiry = server().call(
        "describe_time_to_live",
        &serde_json::json!({"TableName": sink.table}),
    );
    assert_eq!(expiry["TimeToLiveDescription"]["AttributeName"], "Expires");

    // This table already exists, without a stream and without expiry. driftless must add neither.
    let back = DynamoDb::absent("there");
    server().teleport(&back.table);
    site("there", &sink.yaml(), &back.yaml()).done("clone", &[]);
    let there = server().call(
        "describe_table",
        &serde_json::json!({"TableName": back.table}),
    )["Table"]
        .clone();
    assert!(there["StreamSpecification"].is_null(), "{there}");
    assert_exact(&source.dump(now_us()), &back.dump(now_us()));
    let checked =
        site("checked", &back.yaml(), &DynamoDb::absent("nowhere").yaml()).run("check", &["-v"]);
    assert_eq!(
        checked.code,
        Some(1),
        "`check` must fail where `run` refuses: {}{}",
        checked.stdout,
        checked.stderr
    );
    for said in [
        "do not expire",
        "write units",
        "does not exist yet; `run` and",
        "it has no stream",
    ] {
        assert!(checked.stdout.contains(said), "{said}: {}", checked.stdout);
    }
}

#[test]
#[ignore = "make test-long"]
fn sqlite_is_copied_to_dynamodb_and_back_with_expiries_in_seconds() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(count()));
    let sink = DynamoDb::absent_at(boto::own(), "sqlite");
    let forth = site("from_sqlite", &source.yaml(), &sink.yaml());
    let expected = boto::lines(&source.dump(now_us()));
    copied("from_sqlite", &forth, expected.len());
    assert_exact(&expected, &sink.dump(now_us()));
    let back = SqliteDb::at(folder.path().join("dst"));
    let again = site("to_sqlite", &sink.yaml(), &back.yaml());
    copied("to_sqlite", &again, expected.len());
    assert_exact(&expected, &boto::lines(&back.dump(now_us())));
    sink.server.service.end();
}

#[test]
#[ignore = "make test-long"]
fn postgresql_is_replicated_to_dynamodb_and_copied_back() {
    let source = PgDb::create(postgres::primary(), "to_dynamodb", &items(count()));
    let sink = DynamoDb::absent_at(boto::own(), "pg");
    let site = site(
        "from_postgresql",
        &format!("{{ type: postgresql, conn_string: {:?} }}", source.url()),
        &sink.yaml(),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_exact(&boto::lines(&source.dump(now_us())), &sink.dump(now_us()));
    source.run("update kv set value = 'moved' where key like '/apps/%'; delete from kv where key = '/apps/foo0'");
    source.run("insert into kv values ('/roles/only/params', '{}', null, gen_random_uuid())");
    source.run("insert into kv values ('/new/one', '1', now() + interval '1 hour 1.5 seconds', gen_random_uuid())");
    site.until_caught_up(PATIENCE);
    assert_exact(&boto::lines(&source.dump(now_us())), &sink.dump(now_us()));
    // The source truncates its table at once. driftless empties the destination in steps.
    source.run("truncate kv; insert into kv select ('/again/' || n)::bytea, 'x', null, gen_random_uuid() from generate_series(1, 300) n");
    crate::support::brake::held(&site);
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    assert_exact(&boto::lines(&source.dump(now_us())), &sink.dump(now_us()));
    assert_eq!(sink.dump(now_us()).len(), 300);
    running.stop(PATIENCE);
    assert_eq!(site.done("verify", &[])["equal"], true);
    let back = PgDb::empty(postgres::secondary(), "from_dynamodb");
    let again = self::site(
        "to_postgresql",
        &sink.yaml(),
        &format!("{{ type: postgresql, conn_string: {:?} }}", back.url()),
    );
    copied("to_postgresql", &again, 300);
    assert_exact(&sink.dump(now_us()), &boto::lines(&back.dump(now_us())));
    sink.server.service.end();
}

#[test]
#[ignore = "make test-long"]
fn etcd_is_copied_to_dynamodb_and_back() {
    let source = EtcdDb::create(etcd::source(), "to_dynamodb", &items(pick(500, 20_000)));
    let sink = DynamoDb::absent("etcd");
    site("from_etcd", &source.yaml(), &sink.yaml()).done("clone", &[]);
    let micros = |lines: DynamoDump| -> etcd_backend::EtcdDump {
        lines
            .into_iter()
            .map(|(key, (value, at, revision))| {
                (key, (value, at.map(|at| at * 1_000_000), revision))
            })
            .collect()
    };
    // An expiry in etcd is a lease. Revisions are copied unchanged.
    etcd_backend::assert_near(&source.dump(), &micros(sink.dump(now_us())), true);
    let back = EtcdDb::empty(etcd::sink(), "from_dynamodb");
    site("to_etcd", &sink.yaml(), &back.yaml()).done("clone", &[]);
    etcd_backend::assert_near(&micros(sink.dump(now_us())), &back.dump(), false);
}

#[test]
fn run_refuses_a_table_without_a_stream_and_prints_the_fix() {
    let source = DynamoDb::create("unfollowed", &items(30));
    let sink = DynamoDb::absent("unfilled");
    let refused = site("run", &source.yaml(), &sink.yaml()).run("run", &[]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    for said in [
        "it has no stream",
        "aws dynamodb update-table",
        "StreamViewType=NEW_IMAGE",
    ] {
        assert!(refused.stderr.contains(said), "{said}: {}", refused.stderr);
    }
}

/// A Teleport plugin may write an item that no other backend can hold.
fn leaves_out_what_is_too_large(name: &str, dst: &str, holds: &dyn Fn(&str) -> bool) {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(50));
    let large = |key: &str| TeleportItem {
        key: key.into(),
        value: Some(vec![b'x'; 2_500_000]),
        ..items(1)[0].clone()
    };
    let put = |key: &str| {
        source.put(&TeleportItem {
            key: key.into(),
            ..items(1)[0].clone()
        })
    };
    source.put(&large("/zz/large/planted-name"));
    source.run(
        "insert into kv (key, modified, expires, value) values ('/for/ever', 1, '9999-12-31 23:59:59+00:00', 'x')",
    );
    let site = site(name, &source.yaml(), dst);
    let checked = site.run("check", &["-v"]);
    assert_says(&checked, 0, &[]);
    let counts_one = |line: &str| {
        line.contains("larger than the destination takes") && line.contains(", 1 in all: ")
    };
    assert!(checked.stdout.lines().any(counts_one), "{}", checked.stdout);
    assert!(
        checked.stdout.contains("/zz/… #") && !checked.stdout.contains("planted"),
        "{}",
        checked.stdout
    );
    let left_out = || {
        let verified = site.done("verify", &[]);
        assert_eq!(verified["equal"], true, "{verified}");
        verified["left_out"].as_u64().unwrap()
    };

    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let before = left_out();
    put("/plugin_data/big");
    site.until_caught_up(PATIENCE);
    assert!(holds("/plugin_data/big") && !holds("/zz/large/planted-name") && holds("/for/ever"));
    source.put(&large("/plugin_data/big"));
    put("/after");
    site.until_caught_up(PATIENCE);
    assert!(
        holds("/after") && !holds("/plugin_data/big"),
        "{}",
        site.log()
    );
    assert_eq!(left_out(), before + 1);
    assert!(
        site.status()["left_out"].as_u64() >= Some(2),
        "{}",
        site.status()
    );
    assert!(
        site.log()
            .contains("it is larger than the destination takes"),
        "{}",
        site.log()
    );
    source.delete("/plugin_data/big");
    source.delete("/zz/large/planted-name");
    site.until_caught_up(PATIENCE);
    assert_eq!(left_out(), before - 1);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn items_too_large_for_dynamodb_are_skipped_and_the_stream_continues() {
    let sink = DynamoDb::absent("large");
    let holds = |key: &str| sink.dump(now_us()).contains_key(&hex(key.as_bytes()));
    leaves_out_what_is_too_large("large", &sink.yaml(), &holds);
}

#[test]
#[ignore = "make test-long"]
fn items_too_large_for_etcd_are_skipped_and_the_stream_continues() {
    let sink = EtcdDb::empty(etcd::sink(), "too_large");
    let holds = |key: &str| sink.dump().contains_key(&hex(key.as_bytes()));
    leaves_out_what_is_too_large("large-etcd", &sink.yaml(), &holds);
}

#[test]
#[ignore = "make test-long"]
fn missing_or_unreachable_tables_are_errors_and_are_not_created() {
    let sink = DynamoDb::absent("wrong");
    let absent = DynamoDb::absent("absent");
    let route = site("absent", &absent.yaml(), &sink.yaml());
    let failed = route.run("clone", &[]);
    assert_eq!(failed.code, Some(2), "{}", failed.stderr);
    assert!(
        failed
            .stderr
            .contains("the table does not exist; check `table_name`"),
        "{}",
        failed.stderr
    );
    assert_eq!(route.run("check", &["-v"]).code, Some(1));
    assert!(
        server()
            .try_call(
                "describe_table",
                &serde_json::json!({"TableName": absent.table})
            )
            .is_err()
    );

    let empty = DynamoDb::create("empty", &[]);
    let failed = site("empty", &empty.yaml(), &sink.yaml()).run("clone", &[]);
    assert!(
        failed.code == Some(2) && failed.stderr.contains("it holds no Teleport items"),
        "{}",
        failed.stderr
    );

    let away = "{ type: dynamodb, region: r, table_name: tab, endpoint: 'http://127.0.0.1:1', access_key: a, secret_key: planted-5 }";
    let failed = site("away", &empty.yaml(), away).run("clone", &[]);
    assert_eq!(failed.code, Some(1), "{}", failed.stderr);
    assert!(
        failed.stderr.contains("does not answer") && !failed.stderr.contains("planted-5"),
        "{}",
        failed.stderr
    );
}

#[test]
fn a_replica_of_the_same_global_table_is_refused_as_destination() {
    let here = simulated(&serde_json::json!({"region": "us-east-1", "replicas": ["eu-west-1"]}));
    let there = simulated(&serde_json::json!({"region": "eu-west-1"}));
    let source = DynamoDb::create_at(here, "global", &items(5));
    let sink = |table: &str| there.yaml(table).replace("us-east-1", "eu-west-1");
    there.teleport(&source.table);
    there.write(&source.table, &[("/older".into(), Some(boto::value(b"1")))]);
    let refused = site(
        "global",
        &source.yaml(),
        &format!("{}\nforce: true", sink(&source.table)),
    );
    for verb in ["clone", "run"] {
        let ended = refused.run(verb, &[]);
        assert_eq!(ended.code, Some(2), "{}", ended.stderr);
        assert!(
            ended
                .stderr
                .contains("`src` and `dst` are replicas of one global table"),
            "{}",
            ended.stderr
        );
    }
    let checked = refused.run("check", &["-v"]);
    assert!(
        checked
            .stdout
            .contains("choose a table for `dst` that is not one of these"),
        "{}",
        checked.stdout
    );
    assert_eq!(there.items(&source.table).len(), 1, "nothing was written");
    // Another table in that region is a valid destination.
    site("beside", &source.yaml(), &sink("another")).done("clone", &[]);
    assert_eq!(there.items("another").len(), source.dump(now_us()).len());
}
