//! `run`, `clone`, `verify` and `tail` with URIs in place of a configuration.

use std::process::Command;

use driftless_testkit::etcd::{self, EtcdRelease};
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::simulated_dynamodb::{SimulatedDynamo, TABLE};
use driftless_testkit::teleport::{PgDb, SqliteDb};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{port, postgres};
use serde_json::{Value, json};

use crate::support::cluster::{cluster_items, heartbeat, item};
use crate::support::output::assert_says;

const SECRET: &str = "a-join-token";

/// A user's machine without a configuration.
struct Laptop(TestSite);

impl Laptop {
    fn new(name: &str) -> Self {
        port::occupy_default();
        let mut site = TestSite::new(name, "");
        let state = format!("XDG_STATE_HOME={}", site.folder().join("home").display());
        site.start_within(vec!["env".to_owned(), state]);
        Self(site)
    }

    fn command(&self, verb: &str, words: &[&str]) -> Command {
        self.0.command_alone(verb, words)
    }

    fn says(&self, verb: &str, words: &[&str], code: i32, texts: &[&str]) {
        assert_says(&self.0.run_alone(verb, words), code, texts);
    }

    /// Starts `run`, and waits for the verdict.
    fn mirror(&self, sides: &[&str; 2]) -> RunningProgram {
        let running = self.0.spawn(self.command("run", sides));
        self.0.wait("the data is protected", PATIENCE, || {
            self.0.run_alone("status --check", sides).code == Some(0)
        });
        running
    }

    fn tail(&self, words: &[&str]) -> RunningProgram {
        let running = self.0.spawn(self.command("tail", words));
        self.shows(&running, "Watching ");
        running
    }

    /// Waits until `running` has printed `text`, and returns all that it has printed.
    fn shows(&self, running: &RunningProgram, text: &str) -> String {
        let printed = || self.0.log().split_off(running.log_start);
        self.0.wait(text, PATIENCE, || printed().contains(text));
        printed()
    }
}

fn events(printed: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).ok();
    printed.lines().filter_map(parse).collect()
}

fn etcd_uri(server: &etcd::EtcdServer, prefix: &str) -> String {
    format!("etcd://127.0.0.1:{}{prefix}?insecure=true", server.port)
}

fn dynamodb_uri(server: &SimulatedDynamo, table: &str) -> String {
    let url = server.service.url();
    format!(
        "dynamodb://{table}?region=us-east-1&endpoint={url}&access_key=test&secret_key=planted-8"
    )
}

#[test]
fn any_etcd_keys_are_mirrored_and_watched() {
    let laptop = Laptop::new("uris-etcd");
    let [source, sink] =
        ["plain-src", "plain-dst"].map(|name| etcd::own(name, EtcdRelease::usual(), &[]));
    for key in ["/app/a", "/app/b", "other"] {
        source.put(key, "no base64");
    }
    let [from, to] = [source, sink].map(|server| etcd_uri(server, ""));

    let running = laptop.mirror(&[&from, &to]);
    laptop.says("verify", &[&from, &to], 0, &["equal: 3 compared"]);
    assert_eq!(
        sink.ctl(&["get", "other", "--print-value-only"]).trim(),
        "no base64"
    );
    running.kill();

    let tail = laptop.tail(&[&from]);
    source.put(&format!("/teleport/tokens/{SECRET}"), SECRET);
    source.put("/teleport/web/users/bob/params", SECRET);
    source.put("/app/c", "new");
    source.ctl(&["del", "/app/a"]);
    let printed = laptop.shows(&tail, "deleted  /app/a");
    assert!(
        printed.contains("/app/c") && printed.contains("new"),
        "{printed}"
    );
    assert!(
        printed.contains("(hidden ") && !printed.contains(SECRET),
        "{printed}"
    );

    tail.kill();
    let tail = laptop.tail(&[&etcd_uri(source, "/app/"), "/app/k"]);
    source.put("/app/other", "");
    source.put("/app/k1", "");
    let printed = laptop.shows(&tail, "/app/k1");
    assert!(!printed.contains("/app/other"), "{printed}");

    let with_tls = from.replace("?insecure=true", "");
    laptop.says("tail", &[&with_tls], 1, &["insecure=true"]);
}

#[test]
fn a_file_without_a_layout_copies_no_foreign_keys() {
    let source = etcd::source();
    let prefix = etcd::prefix("foreign");
    for key in ["a", "b", "c"] {
        source.put(&format!("{prefix}{key}"), "no base64");
    }

    for prefix in [&*prefix, prefix.trim_end_matches('/')] {
        let src = format!(
            "{{ type: etcd, peers: ['{}'], prefix: '{prefix}' }}",
            source.url()
        );
        let dst = EtcdDb::empty(etcd::sink(), "foreign").yaml();
        let site = TestSite::new("foreign-keys", &format!("src: {src}\ndst: {dst}"));

        let says = ["3 keys", "none of them Teleport's", "layout: raw"];
        assert_says(&site.run("check", &[]), 1, &says);
        assert_says(&site.run("clone", &[]), 2, &says);
        assert_says(&site.run("run", &[]), 2, &says);
    }
}

#[test]
fn postgresql_tables_are_mirrored_and_watched_and_a_killed_tail_leaves_nothing() {
    let laptop = Laptop::new("uris-postgresql");
    let source = PgDb::empty(postgres::primary(), "plain");
    let sink = PgDb::empty(postgres::secondary(), "plain");
    source.run(
        "create table \"Orders\" (id int primary key, paid bool, note text, at timestamptz);
         insert into \"Orders\" values (1, false, 'first', null)",
    );
    let sides = [&*source.url(), &*sink.url()];
    let traces = || {
        source.run(
            "select slot_name::text from pg_replication_slots where database = current_database() \
             union all select pubname::text from pg_publication",
        )
    };

    let running = laptop.mirror(&sides);
    assert_eq!(sink.run("select note from \"Orders\""), "first");
    assert!(running.stop(PATIENCE).success());
    laptop.says("forget", &sides, 0, &[]);
    assert_eq!(traces(), "");

    let tail = laptop.tail(&[sides[0], "--json"]);
    source.run(
        "insert into \"Orders\" values (2, true, e'it''s\\n', '2020-01-02 03:04:05+01');
         update \"Orders\" set id = 3 where id = 1;
         create table log (line text) partition by list (line);
         create table rest partition of log default;
         insert into log values ('without a key');
         truncate \"Orders\"",
    );
    let shown: Vec<_> = events(&laptop.shows(&tail, r#""op":"t""#))
        .iter()
        .map(|event| {
            json!([
                event["op"],
                event["source"]["table"],
                event["before"]["id"],
                event["after"]
            ])
        })
        .collect();
    let expected = json!([
        ["c", "Orders", null, {"id": 2, "paid": true, "note": "it's\n", "at": "2020-01-02T02:04:05Z"}],
        ["d", "Orders", 1, null],
        ["u", "Orders", null, {"id": 3, "paid": false, "note": "first", "at": null}],
        ["c", "log", null, {"line": "without a key"}],
        ["t", "Orders", null, null],
    ]);
    assert_eq!(json!(shown), expected);

    assert_ne!(traces(), "");
    tail.kill();
    let tail = laptop.tail(&[sides[0], "Orders"]);
    source.run("insert into log values ('other'); insert into \"Orders\" values (7)");
    assert!(!laptop.shows(&tail, "public.Orders/7").contains("other"));
    tail.kill();
    laptop
        .0
        .wait("the slot is gone", PATIENCE, || traces().is_empty());
}

#[test]
fn a_dynamodb_table_is_mirrored_and_watched() {
    let laptop = Laptop::new("uris-dynamodb");
    let server = SimulatedDynamo::start(&json!({}), 1);
    let call = |name, body: Value| assert_eq!(server.service.call(name, &body).status, 200);
    call(
        "CreateTable",
        json!({"TableName": "orders", "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"}}),
    );
    let put = |id: &str| {
        call(
            "PutItem",
            json!({"TableName": "orders", "Item": {"id": {"S": id}}}),
        )
    };
    put("first");
    let [from, to] = ["orders", "copy"].map(|table| dynamodb_uri(&server, table));

    laptop.says("clone", &[&from, &to], 0, &["copied 1 item"]);
    let key = json!({"TableName": "copy", "Key": {"id": {"S": "first"}}});
    assert!(server.service.call("GetItem", &key).body["Item"].is_object());

    let tail = laptop.tail(&[&from]);
    put("second");
    let printed = laptop.shows(&tail, "second");
    assert!(!printed.contains("first"), "{printed}");
    assert!(!printed.contains('\\'), "{printed}");
}

#[test]
fn the_tail_of_a_cluster_on_dynamodb_leaves_its_stream_alone() {
    let laptop = Laptop::new("tail-cluster");
    let server = SimulatedDynamo::start(&json!({}), 1);
    server.put("/roles/old/params", b"{}", None);

    let tail = laptop.tail(&[&dynamodb_uri(&server, TABLE)]);
    server.put("/roles/dev/params", b"{}", None);
    let printed = laptop.shows(&tail, "role/dev");

    assert!(!printed.contains("role/old"), "{printed}");
    let calls = &server.world()["calls"];
    assert!(
        calls["GetRecords"].is_null() && calls["GetShardIterator"].is_null(),
        "{calls}"
    );
}

#[test]
fn the_tail_of_a_cluster_hides_its_secrets_unless_asked() {
    let source = PgDb::create(postgres::primary(), "watched", &cluster_items());
    let change = || {
        source.put(&heartbeat("auth-1"));
        source.put(&item(
            &format!("/tokens/{SECRET}"),
            &json!({"kind": "token"}),
        ));
        source.put(&item("/web/users/ann/pwd", &json!(SECRET)));
        let old_user = json!({"kind": "user", "spec": {"local_auth": {"totp_key": SECRET}}});
        source.put(&item("/web/users/bob/params", &old_user));
        source.put(&item("/roles/dev/params", &json!({"kind": "role"})));
    };
    let in_base64 = etcd::base64(json!(SECRET).to_string().as_bytes());

    for (options, last, has_secrets) in [
        (&[][..], r#"role/dev  {"kind":"role"}"#, false),
        (&["--json"], "/roles/dev/params", false),
        (&["--with-secrets"], "role/dev", true),
        (&["--json", "--with-secrets"], "/roles/dev/params", true),
    ] {
        let laptop = Laptop::new("tail-secrets");
        let tail = laptop.tail(&[&[&*source.url()], options].concat());
        change();

        let printed = laptop.shows(&tail, last);
        assert!(
            printed.contains("/web/users/ann/pwd") && !printed.contains("auth-1"),
            "{printed}"
        );
        assert_eq!(printed.contains(SECRET), has_secrets, "{printed}");
        assert!(has_secrets || !printed.contains(&in_base64), "{printed}");
    }
}

#[test]
fn a_cluster_without_a_file_fails_over_and_back() {
    let laptop = Laptop::new("uris-cluster");
    let source = EtcdDb::create(etcd::source(), "uris", &cluster_items());
    let sink = SqliteDb::at(laptop.0.folder().join("dst"));
    let from = etcd_uri(source.server, &source.prefix);
    let sides = [&*from, &format!("sqlite://{}", sink.folder.display())];
    let _running = laptop.mirror(&sides);

    // Now nothing at the source shows that it was a cluster.
    source.server.ctl(&["del", "--prefix", &source.prefix]);
    laptop.0.wait("the brake holds", PATIENCE, || {
        laptop
            .0
            .run_alone("status", &sides)
            .stdout
            .contains("Replication is paused")
    });

    laptop.says("promote --source-lost", &sides, 0, &[]);
    laptop.says("failback", &sides, 0, &[]);
    laptop.says("verify", &sides, 0, &["equal"]);
    assert_eq!(
        source.server.dump(&source.prefix).len(),
        cluster_items().len()
    );
}

#[test]
fn a_cluster_in_etcd_is_recognised_with_and_without_a_final_slash() {
    let laptop = Laptop::new("uris-slash");
    let [source, sink] = [etcd::source(), etcd::sink()];
    let items = cluster_items();
    for (stored, written) in [("", "/"), ("/", "")] {
        let bare = etcd::prefix("slash").trim_end_matches('/').to_owned();
        let [prefix, misspelled] = [stored, written].map(|end| format!("{bare}{end}"));
        for item in &items {
            let value = etcd::base64(item.value.as_deref().unwrap());
            source.put(&format!("{prefix}{}", item.key), &value);
        }
        let [from, to] = [source, sink].map(|server| etcd_uri(server, &misspelled));
        let sides = [&*from, &*to];
        let named = format!("{from}#layout=teleport");
        laptop.says(
            "clone",
            &[&named, &to],
            2,
            &["the Teleport cluster is under"],
        );

        let running = laptop.mirror(&sides);
        laptop.shows(&running, "Layout teleport");
        source.ctl(&["del", "--prefix", &bare]);
        laptop.0.wait("the brake holds", PATIENCE, || {
            let status = laptop.0.run_alone("status", &sides);
            status.stdout.contains("Replication is paused")
        });
        running.kill();

        // The wiped source no longer shows the spelling.
        laptop.says("promote --source-lost", &sides, 0, &[]);
        for item in &items {
            let key = format!("{prefix}{}", item.key);
            assert_ne!(sink.ctl(&["get", &key]).trim(), "", "{key}");
        }
    }
}

#[test]
fn the_tables_beside_a_cluster_are_named_as_left_out() {
    let laptop = Laptop::new("uris-beside");
    let source = PgDb::create(postgres::primary(), "beside", &cluster_items());
    source.run("create table orders (id int primary key); create table keyless (line text)");
    let sink = PgDb::empty(postgres::secondary(), "beside");

    let says = [
        "Layout teleport",
        "#layout=raw",
        "public.orders is not copied",
        "public.keyless is not copied",
    ];
    let done = laptop.0.run_alone("clone", &[&source.url(), &sink.url()]);
    assert_says(&done, 0, &says);
    assert!(!done.stderr.contains("public.kv"), "{}", done.stderr);
}
