//! Any tables and keys go through a topic.

use driftless_testkit::boto::{self, DynamoServer};
use driftless_testkit::kafka::{self, PATIENCE, name, site, until_applied};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::{etcd, postgres};
use serde_json::json;

use crate::support::refusals::assert_refuses;

/// Returns the capture and the applier of a new topic in the raw layout, and the topic.
fn sites(hint: &str, src: &str, dst: &str) -> (TestSite, TestSite, String) {
    let topic = name(hint);
    let side = kafka::shared().yaml(&topic, ", partitions: 3, layout: raw");
    (
        site(&topic, src, &side, ""),
        site(&name("apply"), &side, dst, ""),
        topic,
    )
}

fn tables(hint: &str, source: &PgDb, sink: &PgDb) -> (TestSite, TestSite, String) {
    let side = |db: &PgDb, more| {
        format!(
            "{{ type: postgresql, conn_string: '{}', layout: raw{more} }}",
            db.url()
        )
    };
    sites(
        hint,
        &side(source, ", tables: ['public.*']"),
        &side(sink, ""),
    )
}

#[test]
#[ignore = "make test-long"]
fn tables_follow_partial_updates_truncation_and_new_columns() {
    let source = PgDb::empty(postgres::primary(), "tables");
    let sink = PgDb::empty(postgres::secondary(), "tables");
    source.run(
        "create table t (id serial primary key, flag bool, price numeric(12, 3), day date, at timestamptz, doc jsonb,
           tags text[], raw bytea, large text);
         alter table t alter large set storage external;
         insert into t values (default, true, -12345.6, '1970-01-03', '2026-01-02 03:04:05.6+01', '{\"a\": 1}',
           '{x,NULL}', '\\x00ff', 'small');
         insert into t (large) select repeat(n::text, 5000) from generate_series(2, 30) n;
         create table gone (id int primary key); insert into gone select generate_series(1, 20)",
    );
    let (capture, applier, topic) = tables("tables", &source, &sink);
    let _running = (capture.start("run", &[]), applier.start("run", &[]));
    let until_equal = |query: &str| {
        let wanted = source.run(query);
        applier.wait(query, PATIENCE, || {
            postgres::secondary().try_psql(&sink.name, query).as_ref() == Ok(&wanted)
        });
    };
    until_equal("select md5(t::text) from t order by id");
    let records = kafka::shared().records(&topic);
    let key = json!({"id": 1, "__dbz__physicalTableIdentifier": format!("{topic}.public.t")});
    let first = &records
        .iter()
        .find(|record| record.key == key)
        .unwrap()
        .value;
    let after = json!({"id": 1, "flag": true, "price": "-12345.600", "day": 2, "at": "2026-01-02T02:04:05.6Z",
        "doc": "{\"a\": 1}", "tags": ["x", null], "raw": "AP8=", "large": "small"});
    assert_eq!(
        (&first["after"], &first["source"]["table"]),
        (&after, &json!("t"))
    );

    // The server leaves `large` out of these updates. The second one also moves rows to other partitions.
    capture.until_caught_up(PATIENCE);
    source.run("update t set flag = false; update t set id = id + 100 where id % 2 = 0");
    // Each of these partial updates needs the value that the commit right before it has written.
    source.run(
        "do $$ begin for n in 1..40 loop
           update t set large = repeat(n::text, 5000) where id = 1; commit; perform pg_sleep(n / 2000.0);
           update t set price = n where id = 1; commit;
         end loop; end $$",
    );
    source.run("truncate gone; insert into gone values (7), (21)");
    until_equal("select md5(t::text) from t union all select id::text from gone order by 1");
    assert_eq!(capture.status()["gaps"], 0);
    for after in kafka::shared()
        .records(&topic)
        .iter()
        .filter(|one| one.key == key)
        .map(|one| &one.value["after"])
    {
        let round = after["price"].as_str().unwrap().parse::<f64>().unwrap() as i64;
        let is_of = |round: i64| after["large"] == round.to_string().repeat(5000);
        assert!(
            round < 0 || is_of(round) || is_of(round + 1),
            "update {round} has an older value"
        );
    }

    source.run(
        "alter table t add note text not null default 'old'; insert into t (note) values ('new')",
    );
    // A column that comes while another one goes may be a rename, and stops its table.
    until_equal("select id, note from t order by id");
    source
        .run("alter table t drop raw; create table later (id int primary key); insert into later values (1), (2), (3)");
    until_equal("select id, note, md5(large), (select count(*) from later) from t order by id");
    until_equal("select last_value >= 31 from t_id_seq");
    capture.until_caught_up(PATIENCE);
    until_applied(&applier);
    assert_eq!(capture.done("verify", &[])["equal"], true);
    applier.done("verify", &[]);
}

#[test]
#[ignore = "make test-long"]
fn a_second_unique_index_needs_a_topic_of_one_partition() {
    let source = PgDb::empty(postgres::primary(), "unique");
    let sink = PgDb::empty(postgres::secondary(), "unique");
    source.run("create table users (id int primary key, mail text unique); insert into users values (1, 'a')");
    let (capture, applier, _) = tables("unique", &source, &sink);
    capture.done("clone", &[]);
    for (verb, code) in [("check", 1), ("run", 2)] {
        let refused = applier.run(verb, &[]);
        let said = refused.stdout + &refused.stderr;
        assert!(
            refused.code == Some(code) && said.contains("`partitions: 1`"),
            "{said}"
        );
    }
    let side = std::fs::read_to_string(applier.config()).unwrap();
    let src = side
        .lines()
        .find_map(|line| line.strip_prefix("src: "))
        .unwrap();
    let dst = format!(
        "{{ type: etcd, peers: ['{}'], prefix: /other/, layout: raw }}",
        etcd::sink().url()
    );
    let refused = site("other", src, &dst, "").run("run", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("it holds `raw postgresql`"),
        "{}",
        refused.stderr
    );
}

#[test]
#[ignore = "make test-long"]
fn keys_of_etcd_keep_their_bytes() {
    let from = etcd::prefix("topic-from");
    let to = etcd::prefix("topic-to");
    let key = |name: &[u8]| [from.as_bytes(), name].concat();
    etcd::source().write(&[
        (key(b"a"), Some(b"1".into())),
        (key(b"\xff"), Some(vec![0, 200])),
        (key(b"b"), Some(b"2".into())),
    ]);
    let side = |url: String, prefix: &str| {
        format!("{{ type: etcd, peers: ['{url}'], prefix: '{prefix}', layout: raw }}")
    };
    let (capture, applier, topic) = sites(
        "keys",
        &side(etcd::source().url(), &from),
        &side(etcd::sink().url(), &to),
    );
    capture.done("clone", &[]);
    applier.done("clone", &[]);
    let values = |server: &etcd::EtcdServer, prefix: &str| {
        server
            .dump(prefix)
            .into_iter()
            .map(|one| (one.key[prefix.len()..].to_vec(), one.value))
            .collect::<Vec<_>>()
    };
    assert_eq!(values(etcd::sink(), &to), values(etcd::source(), &from));
    let records = kafka::shared().records(&topic);
    assert!(
        records
            .iter()
            .any(|one| one.key["key"] == "base64:/w==" && one.value["after"]["value"] == "AMg="),
        "{records:?}"
    );
}

#[test]
#[ignore = "make test-long"]
fn items_of_dynamodb_keep_their_types() {
    let server: &DynamoServer = boto::simulated(&json!({}));
    let from = boto::name("from");
    let to = boto::name("to");
    let table = json!({"TableName": from, "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "N"}]});
    server.call("create_table", &table);
    let rest = json!({"list": {"L": [{"BOOL": true}, {"N": "1.5"}]}, "set": {"SS": ["a", "b"]}});
    for id in 0..9 {
        let mut item = rest.clone();
        item["id"] = json!({"N": id.to_string()});
        server.call("put_item", &json!({"TableName": from, "Item": item}));
    }
    let side = |table: &str| server.yaml(table).replacen('{', "{ layout: raw,", 1);
    let (capture, applier, topic) = sites("items", &side(&from), &side(&to));
    capture.done("clone", &[]);
    let _running = applier.start("run", &[]);
    until_applied(&applier);
    let items = |table: &str| {
        server
            .items(table)
            .iter()
            .map(ToString::to_string)
            .collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(items(&to), items(&from));
    let records = kafka::shared().records(&topic);
    let after = &records
        .iter()
        .find(|record| record.key == json!({"id": "3"}))
        .unwrap()
        .value["after"];
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(after["item"].as_str().unwrap()).unwrap(),
        rest
    );
}

#[test]
#[ignore = "make test-long"]
fn records_are_exact_at_the_ends_of_each_type() {
    let mut cases = vec![
        (
            "timestamptz",
            "9999-12-31 23:59:59Z",
            json!("9999-12-31T23:59:59Z"),
        ),
        (
            "timestamptz",
            "294276-12-31 23:59:59.999999Z",
            json!("+294276-12-31T23:59:59.999999Z"),
        ),
        (
            "timestamptz",
            "4713-02-29 00:00Z BC",
            json!("-4712-02-29T00:00:00Z"),
        ),
        ("timestamptz", "-infinity", json!("-infinity")),
        (
            "timestamp",
            "9999-12-31 23:59:59",
            json!(253_402_300_799_000_000_i64),
        ),
        (
            "timestamp",
            "294276-12-31 23:59:59",
            json!(9_224_318_015_999_000_000_u64),
        ),
        (
            "timestamp",
            "infinity",
            json!(9_223_372_036_825_200_000_i64),
        ),
        ("date", "5874897-12-31", json!(2_145_042_905)),
        ("date", "4714-11-24 BC", json!(-2_440_588)),
        ("date", "infinity", json!(i32::MAX)),
        ("date", "-infinity", json!(i32::MIN)),
        ("time", "24:00", json!(86_400_000_000_i64)),
        ("float4", "NaN", json!("NaN")),
        ("float8", "-Infinity", json!("-Infinity")),
    ];
    // With a `regclass`, the source sends all columns as text.
    for last in [
        (
            "int[]",
            "{{{1,2,3}},{{4,5,NULL}}}",
            json!([[[1, 2, 3]], [[4, 5, null]]]),
        ),
        ("regclass", "pg_am", json!("pg_am")),
    ] {
        cases.push(last);
        let source = PgDb::empty(postgres::primary(), "ends");
        let columns = cases
            .iter()
            .enumerate()
            .map(|(at, (kind, text, _))| format!("'{text}'::{kind} as c{at}"));
        let columns = columns.collect::<Vec<_>>().join(", ");
        source.run(&format!(
            "create table t as select {columns}; alter table t add primary key (c0)"
        ));
        let (capture, _, topic) = tables("ends", &source, &source);
        capture.done("clone", &[]);
        let after = &kafka::shared().records(&topic)[0].value["after"];
        for (at, (kind, text, wanted)) in cases.iter().enumerate() {
            assert_eq!(after[format!("c{at}")], *wanted, "{kind} {text}");
        }
        cases.pop();
    }
}

#[test]
#[ignore = "make test-long"]
fn a_mirrored_topic_is_refused() {
    let source = PgDb::empty(postgres::primary(), "mirrored");
    let sink = PgDb::empty(postgres::secondary(), "mirrored");
    source.run("create table t (id int primary key); insert into t select generate_series(1, 20)");
    let (capture, applier, topic) = tables("mirrored", &source, &sink);
    let other = kafka::KafkaServer::start();
    capture.done("clone", &[]);
    for (topic, partitions) in [(format!("{topic}.driftless"), 1), (topic, 3)] {
        other.create(&topic, partitions, &[("cleanup.policy", "compact")]);
        (0..partitions).for_each(|partition| {
            other.produce(&topic, &kafka::shared().raw_records(&topic, partition))
        });
    }
    let config = std::fs::read_to_string(applier.config()).unwrap();
    std::fs::write(
        applier.config(),
        config.replace(&kafka::shared().address(), &other.address()),
    )
    .unwrap();
    for (verb, code) in [("check", 1), ("run", 2)] {
        let refused = applier.run(verb, &[]);
        let said = refused.stdout + &refused.stderr;
        assert!(
            refused.code == Some(code) && said.contains("it is a mirror of topic"),
            "{said}"
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_record_has_a_large_value_once_and_a_larger_one_is_named() {
    let source = PgDb::empty(postgres::primary(), "once");
    let sink = PgDb::empty(postgres::secondary(), "once");
    source.run(
        r#"create table t (id int primary key, a text, b bytea, c jsonb, z int default 9);
           insert into t (id, a) values (1, repeat('twenty letters, ä "\', 215000));
           insert into t (id, b) values (2, repeat('b', 4300000)::bytea);
           insert into t (id, c) values (3, jsonb_build_object('c', repeat('c', 4300000)))"#,
    );
    let (capture, applier, topic) = tables("once", &source, &sink);
    kafka::shared().create(
        &topic,
        3,
        &[
            ("cleanup.policy", "compact"),
            ("max.message.bytes", "6000000"),
        ],
    );
    capture.done("clone", &[]);
    applier.done("clone", &[]);
    let rows = "select md5(t::text) from t order by id";
    assert_eq!(sink.run(rows), source.run(rows));
    source.run("insert into t (id, a) values (4, repeat('a', 6100000))");
    let refused = assert_refuses(&capture, "run", &[], &[]);
    assert!(
        refused.contains("public.t [4] (column \"a\": 6100000 bytes)")
            && refused.contains("=6291456"),
        "{refused}"
    );
}

#[test]
#[ignore = "make test-long"]
fn the_topic_is_read_for_a_partial_update_while_no_transaction_is_open() {
    let source = PgDb::empty(postgres::primary(), "unread");
    let sink = PgDb::empty(postgres::secondary(), "unread");
    source.run(
        "create table t (id int primary key, n int, large text); alter table t alter large set storage external;
         insert into t values (0, 0, repeat('x', 5000))",
    );
    let (capture, applier, topic) = tables("unread", &source, &sink);
    let program = capture.start("run", &[]);
    capture.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    // These are more rows than the producer queues, so the broker would have some of them.
    source.run("begin; insert into t select generate_series(1, 15000); update t set n = 1 where id = 0; commit");
    let written = || {
        (0..3)
            .map(|partition| kafka::shared().raw_records(&topic, partition).len())
            .sum::<usize>()
    };
    let before = written();
    let program = capture.start_until("kafka-index-begun", 1);
    assert_eq!(written(), before, "consumers wait for an open transaction");
    program.kill();
    let _running = capture.start("run", &[]);
    capture.until_caught_up(PATIENCE);
    applier.done("clone", &[]);
    let rows = "select count(*), sum(n), md5(max(large)) from t";
    assert_eq!(sink.run(rows), source.run(rows));
}

#[test]
#[ignore = "make test-long"]
fn an_altered_table_stays_in_the_state_while_its_resync_begins() {
    let source = PgDb::empty(postgres::primary(), "stays");
    let sink = PgDb::empty(postgres::secondary(), "stays");
    source.run(
        "create table beside (id int primary key); create table t (id int primary key); insert into t values (1), (2)",
    );
    let (capture, applier, topic) = tables("stays", &source, &sink);
    let program = capture.start("run", &[]);
    capture.until_caught_up(PATIENCE);
    program.kill();
    source.run("alter table t add n int default 7; delete from t where id = 1");
    // Idle commits then come between all steps of a session.
    capture.timing("idle_commit=10ms");
    let program = capture.start("run", &[]);
    capture.wait("the table is resynced", PATIENCE, || {
        capture.log().contains("the table is resynced")
    });
    assert!(program.stop(PATIENCE).success());
    let mut kcat = kafka::shared().kcat(&["-C", "-e", "-t", &format!("{topic}.driftless")]);
    let states = kcat
        .stdout(std::process::Stdio::piped())
        .output()
        .unwrap()
        .stdout;
    let states = String::from_utf8_lossy(&states);
    let lists: Vec<_> = states
        .lines()
        .filter(|state| state.contains(r#""tables":{"public.beside":"#))
        .collect();
    assert!(
        !lists.is_empty() && lists.iter().all(|state| state.contains(r#""public.t":"#)),
        "{states}"
    );
    applier.done("clone", &[]);
    assert_eq!(sink.run("select * from t"), "2|7");
}
