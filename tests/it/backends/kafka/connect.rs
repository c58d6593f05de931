//! Kafka Connect with Debezium's JDBC sink reads a topic of driftless, and writes the same rows into PostgreSQL.

use std::process::Stdio;

use driftless_testkit::kafka::{self, PATIENCE, name, site};
use driftless_testkit::teleport::{BLANK, PgDb, items};
use driftless_testkit::test_size::figure;
use driftless_testkit::{port, postgres};

const TABLE: &str = "create table t (id int primary key, flag bool, big bigint, ratio float8, day date, at timestamptz,
    local timestamp, doc jsonb, name text, raw bytea, ref uuid)";

/// Returns the properties of a sink that writes `topic` into `table` of `sink`, by the key's column `key`.
fn connector(topic: &str, sink: &PgDb, table: &str, key: &str) -> String {
    let url = sink.url();
    let user = url.split_once("//").unwrap().1.split_once('@').unwrap().0;
    let (user, password) = user.split_once(':').unwrap_or((user, ""));
    format!(
        "name={topic}\nconnector.class=io.debezium.connector.jdbc.JdbcSinkConnector\ntopics={topic}\n\
         connection.url=jdbc:postgresql://127.0.0.1:{}/{}\nconnection.username={user}\nconnection.password={password}\n\
         insert.mode=upsert\ndelete.enabled=true\nprimary.key.mode=record_key\nprimary.key.fields={key}\n\
         schema.evolution=basic\ncollection.name.format={table}\n",
        sink.server.port, sink.name
    )
}

#[test]
fn debeziums_jdbc_sink_gets_the_same_rows() {
    let broker = kafka::shared();
    let folder = tempfile::tempdir().unwrap();
    let cluster = PgDb::create(postgres::primary(), "items", &items(5_000));
    let tables = PgDb::empty(postgres::primary(), "rows");
    let rows = "select n, n % 2 = 0, n * 10000000000, n / 7.0, date '1960-01-01' + n, now() + n * interval '1.5 s',
        timestamp '2026-01-01' + n * interval '1 ms', jsonb_build_object('n', n), nullif('näme \"' || n, 'näme \"3'),
        sha256(n::text::bytea), gen_random_uuid() from generate_series";
    tables.run(&format!("{TABLE}; insert into t {rows}(1, 5000) n"));
    let sink = PgDb::empty(postgres::secondary(), "connect");
    let topics = [name("items"), name("rows")];
    sink.run(TABLE);
    let raw = format!(
        "{{ type: postgresql, conn_string: '{}', layout: raw, tables: [public.t] }}",
        tables.url()
    );
    let captures = [
        site(
            &topics[0],
            &cluster.yaml_by(postgres::primary().port),
            &broker.yaml(&topics[0], ", format: json_with_schema"),
            "",
        ),
        site(
            &topics[1],
            &raw,
            &broker.yaml(&topics[1], ", format: json_with_schema, layout: raw"),
            "",
        ),
    ];
    let _running = captures.each_ref().map(|capture| capture.start("run", &[]));
    captures
        .iter()
        .for_each(|capture| drop(capture.until_caught_up(PATIENCE)));
    cluster.run("update kv set value = 'new' where key > '/tokens'; delete from kv where key between '/apps/p' and '/apps/q'");
    tables.run(&format!(
        "update t set flag = null, id = -id where id % 5 = 0; delete from t where id % 3 = 0; insert into t {rows}(6001, 7000) n"
    ));

    let json = "org.apache.kafka.connect.json.JsonConverter";
    let worker = format!(
        "bootstrap.servers={}\nkey.converter={json}\nvalue.converter={json}\noffset.storage.file.filename={}/offsets\n\
         listeners=http://127.0.0.1:{}\nplugin.discovery=service_load\n",
        broker.address(),
        folder.path().display(),
        port::free()
    );
    let files = [
        worker,
        connector(&topics[0], &sink, "items", "key"),
        connector(&topics[1], &sink, "t", "id"),
    ];
    let pom = include_str!("../../../../crates/testkit/fixtures/connect/pom.xml");
    let mut connect = kafka::java(
        "connect",
        pom,
        "org.apache.kafka.connect.cli.ConnectStandalone",
    );
    for (number, text) in files.iter().enumerate() {
        let file = folder.path().join(format!("{number}.properties"));
        std::fs::write(&file, text).unwrap();
        connect.arg(file);
    }
    let mut connect = connect.stdout(Stdio::null()).spawn().unwrap();

    let of_rows = "select count(*), md5(string_agg(t::text, '' order by id)) from t";
    // PostgreSQL writes a blank revision as zeros, and the topic as an empty text.
    let of_items = |key: &str, from: &str| {
        format!(
            "select count(*), md5(string_agg({key} || md5(value) || coalesce(expires::text, '') || replace(revision::text, '{BLANK}', ''), '' order by {key} collate \"C\")) from {from}"
        )
    };
    let live = "kv where key not like '.locks/%' and (expires is null or expires > now())";
    let wanted = [
        (
            of_items("key", "items"),
            cluster.run(&of_items("convert_from(key, 'UTF8')", live)),
        ),
        (of_rows.to_owned(), tables.run(of_rows)),
    ];
    for (query, answer) in &wanted {
        captures[0].wait(query, PATIENCE, || {
            postgres::secondary().try_psql(&sink.name, query).as_ref() == Ok(answer)
        });
    }
    drop((connect.kill(), connect.wait()));
    let [items, rows] = wanted.map(|(_, answer)| answer.split('|').next().unwrap().to_owned());
    figure(
        "kafka-connect",
        format!(
            "Debezium's JDBC sink has the same {items} items and the same {rows} rows of 11 types, by psql"
        ),
    );
}
