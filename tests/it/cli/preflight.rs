//! P12: `check` names what `run` and `clone` refuse, in the same words. It also reports schema objects that the
//! destination lacks.

use driftless_testkit::dynamodb::{DynamoService, simulator_at, teleport_table};
use driftless_testkit::etcd;
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, items};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::refusals::assert_refuses;

/// A pipeline that must be refused, and the words that give the reason.
struct RefusedPipeline {
    name: String,
    yaml: String,
    says: &'static str,
}

fn said(finished: &CommandOutput) -> String {
    format!("{}{}", finished.stdout, finished.stderr)
}

/// Runs `check` and `run` once over all pipelines. Both must fail, and both must give each pipeline's reason.
fn assert_both_refuse(name: &str, all: &[RefusedPipeline]) {
    let pipelines = all
        .iter()
        .map(|one| format!("  - {{ name: {}, {} }}\n", one.name, one.yaml));
    let site = TestSite::new(
        name,
        &format!("pipelines:\n{}", pipelines.collect::<String>()),
    );
    let checked = site.run("check", &["--json"]);
    let ran = site.run("run", &[]);
    assert_eq!(
        (checked.code, ran.code),
        (Some(1), Some(2)),
        "{}\n{}",
        said(&checked),
        said(&ran)
    );
    for one in all {
        let of_it = |finding: &&str| finding.contains(&format!("\"name\":\"{}\"", one.name));
        let findings: Vec<&str> = checked.stdout.lines().filter(of_it).collect();
        let named = |text: &str| text.replace('\\', "").contains(one.says);
        assert!(
            findings
                .iter()
                .any(|finding| finding.contains("\"error\"") && named(finding)),
            "{}: {findings:#?}",
            one.name
        );
        let of_it = |line: &&str| line.contains(&one.name) && named(line);
        assert!(
            ran.stderr.lines().any(|line| of_it(&line)),
            "{}: {}",
            one.name,
            ran.stderr
        );
    }
}

fn raw(source: &str, sink: &str, tables: &str) -> String {
    format!(
        "src: {{ type: postgresql, conn_string: {source:?}, layout: raw, tables: [{tables:?}] }}, \
         dst: {{ type: postgresql, conn_string: {sink:?}, layout: raw }}"
    )
}

/// For each schema: statements for the source, statements for the destination, and the expected reason.
const REFUSED_TABLES: [(&str, &str, &str, &str); 10] = [
    (
        "o",
        "create role refused_owner; create table o.t (id int primary key); alter table o.t owner to refused_owner",
        "",
        "role refused_owner of the source is missing",
    ),
    (
        "c",
        "create table c.t (id int primary key, v int)",
        "create table c.t (id int primary key)",
        "lacks column \"v\"",
    ),
    (
        "y",
        "create table y.t (id int primary key, v int)",
        "create table y.t (id int primary key, v text)",
        "has column \"v\" as text where the source has integer",
    ),
    (
        "u",
        "create table u.t (id int primary key, v int)",
        "create table u.t (id int, v int)",
        "has no unique index on (id)",
    ),
    (
        "n",
        "create table n.t (id int primary key)",
        "create table n.t (id int primary key, v int not null)",
        "needs a value for column \"v\"",
    ),
    (
        "l",
        "create table l.t (id int primary key)",
        "create unlogged table l.t (id int primary key)",
        "is unlogged, so a crash of its server empties it",
    ),
    (
        "v",
        "create table v.t (id int primary key)",
        "create view v.t as select 1 as id",
        "that name is not a table",
    ),
    (
        "d",
        "create table d.t (id int primary key)",
        "create table d.t (id int primary key); insert into d.t values (9)",
        "already holds rows in d.t",
    ),
    ("k", "create table k.t (id int)", "", "k.t: "),
    ("p", "", "", "matches no table"),
];

#[test]
#[ignore = "make test-long"]
fn check_names_every_table_that_run_refuses() {
    let source = PgDb::empty(postgres::primary(), "refused");
    let sink = PgDb::empty(postgres::secondary(), "refused");
    let mut all = Vec::new();
    for (schema, there, here, says) in REFUSED_TABLES {
        source.run(&format!("create schema {schema}; {there}"));
        if !here.is_empty() {
            sink.run(&format!("create schema {schema}; {here}"));
        }
        let yaml = raw(&source.url(), &sink.url(), &format!("{schema}.*"));
        all.push(RefusedPipeline {
            name: format!("refused-{schema}"),
            yaml,
            says,
        });
    }
    let tables = "select count(*) from pg_tables where schemaname not in ('pg_catalog', 'information_schema', 'driftless')";
    let before = sink.run(tables);
    assert_both_refuse("refused-tables", &all);
    assert_eq!(sink.run(tables), before, "a refusal must create no table");
    let slots = format!(
        "select count(*) from pg_replication_slots where database = '{}'",
        source.name
    );
    assert_eq!(source.run(&slots), "0", "a refusal must create no slot");
}

fn table(service: &DynamoService, layout: &str, name: &str) -> String {
    format!(
        "{{ type: dynamodb, layout: {layout}, region: us-east-1, table_name: {name}, endpoint: '{}', access_key: test, \
         secret_key: planted-9 }}",
        service.url()
    )
}

#[test]
fn check_names_what_each_backend_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(5));
    let service = simulator_at(1, &json!({}));
    let plain = |name: &str, key: &str| {
        json!({"TableName": name, "BillingMode": "PAY_PER_REQUEST",
            "AttributeDefinitions": [{"AttributeName": key, "AttributeType": "S"}],
            "KeySchema": [{"AttributeName": key, "KeyType": "HASH"}]})
    };
    let mut followed = plain("followed", "id");
    followed["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
    for description in [
        plain("events", "id"),
        followed,
        plain("other", "key"),
        teleport_table("free"),
    ] {
        assert_eq!(service.call("CreateTable", &description).status, 200);
    }
    let newer = PgDb::create(postgres::secondary(), "refused_newer", &[]);
    newer.run("insert into backend_version (version) values (3)");
    let strange = PgDb::empty(postgres::secondary(), "refused_strange");
    strange.run("create table kv (key bytea primary key)");
    let etcd = EtcdDb::empty(etcd::sink(), "refused");
    let within = EtcdDb {
        server: etcd.server,
        prefix: format!("{}/empty/", etcd.prefix),
    };
    let from = |dst: String| format!("reader: shared, src: {}, dst: {dst}", sqlite.yaml());
    let postgresql = |db: &PgDb| {
        from(format!(
            "{{ type: postgresql, conn_string: {:?} }}",
            db.url()
        ))
    };
    TestSite::new(
        "refused-first",
        &format!(
            "name: holder\nsrc: {}\ndst: {}\n",
            sqlite.yaml(),
            etcd.yaml()
        ),
    )
    .done("clone", &[]);

    let refused = |name: &str, yaml: String, says| RefusedPipeline {
        name: format!("refused-{name}"),
        yaml,
        says,
    };
    let raw = |from: &str, to: &str| {
        format!(
            "src: {}, dst: {}",
            table(&service, "raw", from),
            table(&service, "raw", to)
        )
    };
    assert_both_refuse(
        "refused-kinds",
        &[
            refused("streamless", raw("events", "copy"), "it has no stream"),
            refused("key", raw("followed", "other"), "but the source's is"),
            refused(
                "layout",
                from(table(&service, "teleport", "other")),
                "to copy any other table, set `layout: raw`",
            ),
            refused(
                "newer",
                postgresql(&newer),
                "Teleport's tables there have version 3",
            ),
            refused(
                "strange",
                postgresql(&strange),
                "column value is missing or has another type",
            ),
            refused(
                "neighbour",
                from(within.yaml()),
                "belongs to pipeline holder",
            ),
        ],
    );
}

/// The source, the sink and the site of a copy of all tables in the schema `public`.
fn route(name: &str) -> (PgDb, PgDb, TestSite) {
    let source = PgDb::empty(postgres::primary(), name);
    let sink = PgDb::empty(postgres::secondary(), name);
    let site = TestSite::new(name, &yaml(name, &source, &sink));
    (source, sink, site)
}

fn yaml(name: &str, source: &PgDb, sink: &PgDb) -> String {
    let name = name.replace('_', "-");
    let both = raw(&source.url(), &sink.url(), "public.*");
    format!("name: {name}\n{}\n", both.replace("}, dst:", "}\ndst:"))
}

#[test]
#[ignore = "make test-long"]
fn extensions_that_tables_need_are_created_at_the_destination() {
    let (source, sink, site) = route("needs_extensions");
    source.run(
        "create schema tools; create extension \"uuid-ossp\" schema tools; create extension pg_trgm;
         create table t (id uuid primary key default tools.uuid_generate_v4(), v text);
         create index t_trgm on t using gin (v gin_trgm_ops);
         insert into t (v) select i from generate_series(1, 50) i",
    );
    assert_eq!(site.done("check", &[])["errors"], 0);
    assert_eq!(
        sink.run("select count(*) from pg_extension"),
        "1",
        "`check` must not create the extension"
    );
    site.done("clone", &[]);
    assert_eq!(
        sink.run("insert into t (v) values ('new'); select count(distinct id) from t"),
        "51"
    );
    assert_eq!(
        sink.run(
            "select indexdef like '%gin_trgm_ops%' from pg_indexes where indexname = 't_trgm'"
        ),
        "t"
    );
}

#[test]
#[ignore = "make test-long"]
fn missing_schema_objects_are_reported_until_the_schema_is_loaded() {
    let (source, sink, site) = route("lacks_schema");
    source.run(
        "create table parent (id int primary key); create table child (id int primary key, p int references parent);
         create table parts (id int primary key) partition by range (id);
         create table part_1 partition of parts for values from (0) to (9);
         create view seen as select * from child;
         create function f() returns trigger language plpgsql as 'begin return new; end';
         create trigger touched before update on child for each row execute function f();
         insert into parent values (1); insert into child values (1, 1); insert into parts values (1)",
    );
    sink.run(
        "create table parent (id int primary key); create table child (id int primary key, p int);
         create table parts (id int primary key)",
    );
    site.configure(&yaml("lacks_schema", &source, &sink).replace("raw }", "raw, schema: manual }"));
    let lacks = "1 foreign key (public.child.child_p_fkey), 1 function (public.f()), 1 partitioned table (public.parts), \
                 1 trigger (public.child.touched), 1 view (public.seen)";
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(0) && checked.stdout.contains(lacks),
        "{}",
        said(&checked)
    );
    let cloned = site.run("clone", &[]);
    assert!(
        cloned.code == Some(0) && cloned.stderr.contains(lacks),
        "{}",
        said(&cloned)
    );

    let whole = PgDb::empty(postgres::secondary(), "lacks_nothing");
    load_schema(source.server, &source, &whole);
    site.configure(&yaml("lacks_nothing", &source, &whole));
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(0) && !checked.stdout.contains("destination lacks"),
        "{}",
        said(&checked)
    );
    site.done("clone", &[]);
    assert_eq!(
        whole.run("select (select count(*) from seen) + (select count(*) from part_1)"),
        "2"
    );

    // Only one side got each of these changes.
    let later = "CREATE INDEX later ON public.child USING btree (p)";
    source.run(later);
    whole.run("alter table child alter p set not null");
    let loosen = "alter table \"public\".\"child\" alter column \"p\" drop not null";
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(0)
            && [later, loosen]
                .iter()
                .all(|fix| checked.stdout.contains(fix)),
        "{}",
        said(&checked)
    );
    whole.run(&format!("{later}; {loosen}"));
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(0) && !checked.stdout.contains("public.child"),
        "{}",
        said(&checked)
    );
    drop(sink);
}

/// Loads the schema as the advice says: `pg_dump --schema-only`, then `psql`.
fn load_schema(server: &PostgresServer, source: &PgDb, sink: &PgDb) {
    let dump = std::process::Command::new(server.bin.join("pg_dump"))
        .args([
            "--schema-only",
            "--no-publications",
            "-U",
            "postgres",
            "-p",
            &server.port.to_string(),
            "-h",
        ])
        .arg(server.data.parent().unwrap())
        .arg(&source.name)
        .output()
        .unwrap();
    assert!(
        dump.status.success(),
        "{}",
        String::from_utf8_lossy(&dump.stderr)
    );
    let mut psql = sink.psql();
    let mut loading = psql
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    std::io::Write::write_all(&mut loading.stdin.take().unwrap(), &dump.stdout).unwrap();
    assert!(loading.wait().unwrap().success());
}

#[test]
#[ignore = "make test-long"]
fn a_destination_with_unrelated_data_is_refused() {
    let (source, sink, site) = route("other_data");
    source
        .run("create table users (id int primary key, v text); insert into users values (1, 'a')");
    sink.run("create table users (id int primary key, v text); insert into users select i, i from generate_series(10, 509) i");
    site.configure(&format!(
        "{}snapshot: diff\n",
        yaml("other_data", &source, &sink)
    ));
    let why =
        "of 500 rows that were compared there, 500 are not in the source and would be removed";
    for (verb, code) in [("check", 1), ("clone", 2), ("run", 2)] {
        let refused = site.run(verb, &[]);
        assert!(
            refused.code == Some(code) && said(&refused).contains(why),
            "{verb}: {}",
            said(&refused)
        );
    }
    assert_eq!(sink.run("select count(*) from users"), "500");
    assert_eq!(site.run("clone", &["--replace-copy"]).code, Some(0));
    assert_eq!(sink.run("select * from users"), "1|a");
}

/// A database that accepts any bytes.
fn ascii(server: &'static PostgresServer, hint: &str) -> PgDb {
    let db = PgDb::empty(server, hint);
    server.psql("postgres", &format!("drop database {}", db.name));
    server.psql(
        "postgres",
        &format!(
            "create database {} encoding 'SQL_ASCII' locale 'C' template template0",
            db.name
        ),
    );
    db
}

// https://github.com/dimitri/pgcopydb/issues/874
#[test]
#[ignore = "make test-long"]
fn bytes_that_are_not_text_are_copied_or_their_row_is_named() {
    let source = ascii(postgres::primary(), "ascii");
    source
        .run("create table t (id int primary key, v text); insert into t values (1, 'fine'), (2, E'planted-caf\\xe9')");
    let bytes = "select id, encode(convert_to(v, 'SQL_ASCII'), 'hex') from t order by id";

    let sink = PgDb::empty(postgres::secondary(), "ascii_refused");
    sink.run(&format!(
        "alter database {} set log_min_messages = fatal",
        sink.name
    ));
    let site = TestSite::new("ascii-refused", &yaml("ascii_refused", &source, &sink));
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(0) && checked.stdout.contains("encoding is SQL_ASCII"),
        "{}",
        said(&checked)
    );
    let refused = site.run("clone", &[]);
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("column \"v\" of row public.t #"),
        "{}",
        refused.stderr
    );
    assert!(!refused.stderr.contains("planted"), "{}", refused.stderr);
    let query = refused
        .stderr
        .split("at the source: ")
        .nth(1)
        .unwrap()
        .lines()
        .next()
        .unwrap();
    assert_eq!(source.run(query), "2", "{query}");

    let sink = ascii(postgres::secondary(), "ascii_taken");
    let site = TestSite::new("ascii-taken", &yaml("ascii_taken", &source, &sink));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(bytes), source.run(bytes));
    source.run("insert into t values (3, E'\\xff'); update t set v = E'\\xe8' where id = 2");
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.run(bytes), source.run(bytes));
    assert!(running.stop(PATIENCE).success());
    assert_eq!(site.done("verify", &[])["equal"], true);
}

// https://github.com/gravitational/teleport/issues/3196
#[test]
fn a_wrong_clock_is_reported_before_anything_expires() {
    let service = simulator_at(1, &json!({}));
    let mut teleport = teleport_table("clocked");
    teleport["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
    assert_eq!(service.call("CreateTable", &teleport).status, 200);
    let mut item = driftless_testkit::dynamodb::teleport_key("/nodes/x");
    item["Value"] = json!({"B": "dg=="});
    assert_eq!(
        service
            .call("PutItem", &json!({"TableName": "clocked", "Item": item}))
            .status,
        200
    );
    let folder = tempfile::tempdir().unwrap();
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!(
        "src: {}\ndst: {}\n",
        table(&service, "teleport", "clocked"),
        sink.yaml()
    );
    let site = TestSite::new("clocked", &yaml);
    assert!(!site.run("check", &["-v"]).stdout.contains("clock is"));
    service.advance(1200);
    for verb in ["check", "clone"] {
        let found = site.run(verb, &[]);
        assert!(
            found.code == Some(0) && said(&found).contains(" s ahead of this machine's"),
            "{verb}: {}",
            said(&found)
        );
    }
}

#[test]
fn check_reports_a_state_dir_that_cannot_be_created() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(1));
    let file = folder.path().join("file");
    std::fs::write(&file, "").unwrap();
    let site = TestSite::new("stateless", "");
    let yaml = format!(
        "src: {}\ndst: {}\nlisten: false\nstate_dir: {}\n",
        sqlite.yaml(),
        SqliteDb::at(folder.path().join("dst")).yaml(),
        file.join("state").display()
    );
    std::fs::write(site.config(), yaml).unwrap();
    for (verb, code) in [("check", 1), ("clone", 2)] {
        let found = site.run(verb, &[]);
        assert!(
            found.code == Some(code) && said(&found).contains("choose another `state_dir`"),
            "{}",
            said(&found)
        );
    }
}

#[test]
fn a_wrong_source_creates_no_database() {
    let there = PgDb::empty(postgres::primary(), "uncreated");
    let site = TestSite::new("uncreated", "");
    let dst = there
        .yaml_by(there.server.port)
        .replace(&there.name, "never_created");
    site.configure(&format!(
        "src: {}\ndst: {dst}\n",
        SqliteDb::at(site.folder().join("typo")).yaml()
    ));
    assert_eq!(site.run("clone", &[]).code, Some(2), "{}", site.log());
    assert_eq!(
        there.run("select count(*) from pg_database where datname = 'never_created'"),
        "0"
    );
}

#[test]
fn a_refused_takeover_does_not_fence_the_owner() {
    let owner = TestSite::new("rightful", "");
    let stranger = TestSite::new("mistaken", "");
    let sink = SqliteDb::at(owner.folder().join("dst"));
    for (site, items) in [
        (&owner, crate::support::cluster::cluster_items()),
        (&stranger, items(5)),
    ] {
        site.configure(&format!(
            "src: {}\ndst: {}\n",
            SqliteDb::create(site.folder().join("src"), &items).yaml(),
            sink.yaml()
        ));
    }
    owner.done("clone", &[]);
    let before = std::fs::read(sink.file()).unwrap();
    for verb in ["run", "clone"] {
        assert_refuses(&stranger, verb, &["--takeover"], &["changed nothing"]);
        assert!(
            std::fs::read(sink.file()).unwrap() == before,
            "{verb} has written to the destination"
        );
    }
}
