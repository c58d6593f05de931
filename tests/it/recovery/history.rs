//! `history` and `show`, on changes that other clients have made.

use std::process::Command;

use driftless_testkit::boto::DynamoDb;
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, uuid};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{etcd, postgres};
use serde_json::{Value, json};

use crate::support::history::{count, now, proven_now};

/// The stdout of a command that succeeds. It goes to no log, so it may hold secrets.
fn output(site: &TestSite, verb: &str, options: &[&str]) -> Vec<u8> {
    let output = site.command(verb, options).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn objects(stdout: &[u8]) -> Vec<Value> {
    serde_json::Deserializer::from_slice(stdout)
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

/// The changes that `history --json` lists.
fn changes(site: &TestSite, options: &[&str]) -> Vec<Value> {
    objects(&output(site, "history --json", options))
        .into_iter()
        .filter(|line| line["event"] == "change")
        .collect()
}

fn listed(site: &TestSite, options: &[&str]) -> Vec<String> {
    let told = |change: &Value| {
        ["action", "name"]
            .map(|field| change[field].as_str().unwrap())
            .join(" ")
    };
    changes(site, options).iter().map(told).collect()
}

fn show(site: &TestSite, options: &[&str]) -> Vec<Value> {
    objects(&output(site, "show", options))
}

fn refused(site: &TestSite, options: &[&str], why: &str) -> String {
    let finished = site.run("show", options);
    assert_eq!(
        (finished.code, finished.stdout.as_str()),
        (Some(2), ""),
        "{}",
        finished.stderr
    );
    assert!(
        finished.stderr.contains(why) && !finished.stderr.contains("planted"),
        "{}",
        finished.stderr
    );
    finished.stderr
}

/// Asks for a deleted item. If that may be a secret, pastes the command that `show` prints into a shell.
fn last_version(site: &TestSite, name: &str) -> Value {
    if name.starts_with("role/") {
        let shown = site.run("show", &[name]);
        crate::support::output::assert_says(&shown, 0, &["was deleted at 20"]);
        return serde_json::from_str(&shown.stdout).unwrap();
    }

    let said = refused(site, &[name], "it was deleted at 20");
    let command = format!("\"$0\" {}", said.split_once("  driftless ").unwrap().1);
    let output = Command::new("sh")
        .args(["-c", &command])
        .arg(site.command("show", &[]).get_program())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

fn item(key: &str, value: impl ToString) -> TeleportItem {
    let value = value.to_string().into_bytes();
    TeleportItem {
        key: key.into(),
        revision: uuid(value.len() as u64),
        value: Some(value),
        expires: None,
    }
}

fn role(name: &str, login: &str) -> Value {
    json!({ "kind": "role", "version": "v7", "metadata": { "name": name }, "spec": { "allow": { "logins": [login] } } })
}

fn stored(name: &str, login: &str) -> TeleportItem {
    item(&format!("/roles/{name}/params"), role(name, login))
}

fn configure(site: &TestSite, src: &str, snapshot_every: &str) {
    let dst = SqliteDb::at(site.folder().join("dst")).yaml();
    site.configure(&format!(
        "name: history\nsrc: {src}\ndst: {dst}\njournal: {{ snapshot_every: {snapshot_every} }}"
    ));
}

fn sqlite(name: &str, items: &[TeleportItem]) -> (TestSite, SqliteDb) {
    let site = TestSite::new(name, "");
    let source = SqliteDb::create(site.folder().join("src"), items);
    source.put(&item("/apps/first", "{}"));
    configure(&site, &source.yaml(), "1h");
    (site, source)
}

/// Starts `run`, and waits until the journal has this many snapshots.
fn start(site: &TestSite, snapshots: usize) -> RunningProgram {
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    site.wait("a snapshot is complete", PATIENCE, || {
        site.done("journal ls", &[])["snapshots"]
            .as_array()
            .unwrap()
            .len()
            >= snapshots
    });
    running
}

#[test]
fn a_node_that_was_registered_by_hand_is_no_heartbeat() {
    let (site, source) = sqlite("history-static", &[item("/nodes/default/openssh", "{}")]);
    let _running = start(&site, 1);
    source.delete("/nodes/default/openssh");
    site.until_caught_up(PATIENCE);
    assert_eq!(listed(&site, &[]), ["deleted node/openssh"]);
}

#[test]
fn a_deleted_role_is_listed_and_shown_as_it_was() {
    let (site, source) = sqlite(
        "history-role",
        &[stored("dev", "old"), stored("devops", "ops")],
    );
    let _running = start(&site, 1);
    let before = now();
    source.put(&stored("dev", "newer"));
    source.put(&stored("it's", "qa"));
    source.put(&TeleportItem {
        key: "/nodes/default/n1".into(),
        ..crate::support::cluster::heartbeat("n1")
    });
    site.until_caught_up(PATIENCE);
    source.delete("/roles/dev/params");
    source.delete("/roles/it's/params");
    site.until_caught_up(PATIENCE);

    let all = [
        "updated role/dev",
        "created role/it's",
        "deleted role/dev",
        "deleted role/it's",
    ];
    assert_eq!(listed(&site, &["--since", "1h", "--until", "now"]), all);
    assert_eq!(
        listed(&site, &["--since", &before, "roles/dev"]),
        [all[0], all[2]]
    );
    assert_eq!(listed(&site, &["node"]), ["created node/n1"]);
    let text = site.run("history", &["--diff"]).stdout;
    for said in [
        "  -        \"old\"\n  +        \"newer\"\n",
        "4 changes, 1 heartbeat hidden; the history reaches from",
    ] {
        assert!(text.contains(said), "{text}");
    }
    assert_eq!(
        show(&site, &["role/dev", "--at", &before]),
        [role("dev", "old")]
    );
    assert_eq!(
        show(&site, &["role", "--at", &before]),
        [role("dev", "old"), role("devops", "ops")]
    );
    assert_eq!(last_version(&site, "role/dev"), role("dev", "newer"));
    assert_eq!(last_version(&site, "role/it's"), role("it's", "qa"));
    refused(&site, &["role/none"], "it did not exist");
    refused(&site, &["role/devosp"], "Did you mean role/devops?");
    refused(
        &site,
        &["role/dev", "--at", "1h"],
        "the history reaches from 20",
    );
    refused(&site, &["rule/dev"], " role, ");
}

#[test]
#[ignore = "make test-long"]
fn secrets_are_printed_only_on_request_and_never_redacted() {
    let (site, source) = sqlite("history-secrets", &[]);
    let _running = start(&site, 1);
    let secret = json!({ "spec": "planted-value" });
    let keys = [
        ("/authorities/db/leaf", "cert_authority/db/leaf"),
        ("/web/connectors/oidc/connectors/okta", "oidc/okta"),
        (
            "/web/connectors/oidc/requests/planted-1",
            "/web/connectors/… #",
        ),
        ("/web/users/alice/pwd", "/web/users/alice/pwd"),
        (
            "/web/users/alice/sessions/planted-2/params",
            "/web/users/… #",
        ),
        ("/web/sessions/planted-3", "web_session/#"),
        ("/appServers/default/host/wiki", "app_server/wiki"),
        ("/tokens/planted-4", "token/#"),
        ("/unknown/planted-5", "/unknown/… #"),
    ];
    keys.iter()
        .for_each(|(key, _)| source.put(&item(key, &secret)));
    source.put(&TeleportItem {
        value: Some(vec![0xff, 0, 0x1b]),
        ..item("/binary", "")
    });
    site.until_caught_up(PATIENCE);
    let [hidden, whole] =
        [&["/", "--diff"][..], &["/", "--diff", "--with-secrets"]].map(|how| changes(&site, how));
    assert!(!json!(hidden).to_string().contains("planted"));
    assert_eq!(whole[7]["name"], "token/planted-4");
    for (index, (key, begins)) in keys.into_iter().enumerate() {
        let name = hidden[index]["name"].as_str().unwrap();
        assert!(name.starts_with(begins), "{name}");
        assert!(
            whole[index]["diff"]
                .as_str()
                .unwrap()
                .contains("planted-value")
        );
        refused(&site, &[key], "add    --with-secrets");
        assert_eq!(show(&site, &[name, "--with-secrets"])[0], secret);
    }
    assert_eq!(
        output(&site, "show", &["/binary", "--with-secrets"]),
        [0xff, 0, 0x1b]
    );
    source.delete("/tokens/planted-4");
    site.until_caught_up(PATIENCE);
    assert_eq!(last_version(&site, "token/planted-4"), secret);
}

#[test]
#[ignore = "make test-long"]
fn a_gap_is_listed_and_no_version_is_carried_across_it() {
    let (site, source) = sqlite(
        "history-gap",
        &[
            stored("dev", "old"),
            stored("ops", "old"),
            stored("qa", "old"),
        ],
    );
    let running = start(&site, 1);
    source.delete("/roles/qa/params");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    source.put(&stored("dev", "missed"));
    let within = now();
    source.put(&stored("ops", "missed"));
    source.put(&item("/apps/last", "{}"));
    source.run("delete from events where id < (select max(id) from events)");
    configure(&site, &source.yaml(), "never");
    let running = start(&site, 0);
    source.put(&stored("ops", "later"));
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    assert_eq!(
        listed(&site, &["role"]),
        ["deleted role/qa", "written role/ops"]
    );
    assert_eq!(show(&site, &["role/ops"]), [role("ops", "later")]);
    refused(&site, &["role/dev"], "no snapshot reaches that moment");
    refused(
        &site,
        &["role/dev", "--at", &within],
        "captured nothing between",
    );

    configure(&site, &source.yaml(), "1h");
    let _running = start(&site, 2);
    assert_eq!(show(&site, &["role/dev"]), [role("dev", "missed")]);
    assert_eq!(last_version(&site, "role/qa"), role("qa", "old"));
    let text = site
        .run(
            "history",
            &["role/dev", "--since", &within, "--until", &within],
        )
        .stdout;
    assert!(text.contains("GAP      changes since 20"), "{text}");
}

#[test]
#[ignore = "make test-long"]
fn a_role_survives_a_patch_and_a_truncate_of_postgresql() {
    let site = TestSite::new("history-pg", "");
    let source = PgDb::create(postgres::primary(), "history", &[]);
    source.run("alter table kv replica identity default, alter value set storage external");
    let large = "x".repeat(20_000);
    source.put(&stored("dev", &large));
    let [src, dst] = [&source, &PgDb::empty(postgres::secondary(), "history")]
        .map(|db| format!("{{ type: postgresql, conn_string: {:?} }}", db.url()));
    site.configure(&format!("name: history_kv\nsrc: {src}\ndst: {dst}"));
    let _running = start(&site, 1);
    source.run("update kv set revision = gen_random_uuid()");
    source.run("truncate kv");
    site.wait("the journal has both", PATIENCE, || count(&site, "/") == 2);
    assert_eq!(
        listed(&site, &["role/dev"]),
        ["updated role/dev", "truncated everything"]
    );
    assert_eq!(
        changes(&site, &["--diff"])[0]["no_diff"],
        "the value is the same"
    );
    assert_eq!(last_version(&site, "role/dev"), role("dev", &large));
}

#[test]
#[ignore = "make test-long"]
fn a_raw_row_is_followed_through_patches_new_keys_and_a_truncate() {
    let [source, sink] =
        [postgres::primary(), postgres::secondary()].map(|server| PgDb::empty(server, "history"));
    source.run(
        "create table t (id serial primary key, v text, big text); alter table t alter big set storage external;
         create table tt (id int primary key); insert into tt values (1);
         insert into t values (1, 'planted-a', repeat('x', 20000))",
    );
    let [src, dst] = [&source, &sink]
        .map(|db| format!("type: postgresql, conn_string: {:?}, layout: raw", db.url()));
    let yaml = format!(
        "name: history_raw\nsrc: {{ {src}, tables: ['public.*'] }}\ndst: {{ {dst} }}\n\
         journal: {{ enabled: true, snapshot_every: 1h }}"
    );
    let site = TestSite::new("history-raw", &yaml);
    let _running = start(&site, 1);
    let mut states = Vec::new();
    for change in ["v = 'planted-b'", "id = 2", "id = 3"] {
        source.run(&format!("update t set {change}"));
        states.push((
            now(),
            objects(source.run("select to_json(t) from t").as_bytes()),
        ));
    }
    source.run("truncate t");
    site.until_caught_up(PATIENCE);
    for (at, rows) in &states {
        assert_eq!(
            show(&site, &["public.t", "--at", at, "--with-secrets"]),
            *rows
        );
    }
    let first = [
        "updated public.t/1",
        "deleted public.t/1",
        "truncated public.t",
    ];
    assert_eq!(listed(&site, &["public.t/1", "--with-secrets"]), first);
    assert!(
        !json!(changes(&site, &["--diff"]))
            .to_string()
            .contains("planted")
    );
    let position = changes(&site, &[])[0]["position"].clone();
    assert_eq!(
        show(
            &site,
            &[
                "public.t/1",
                "--at",
                position.as_str().unwrap(),
                "--with-secrets"
            ]
        ),
        states[0].1
    );
    assert_eq!(last_version(&site, "public.t/3"), states[2].1[0]);
    assert_eq!(
        show(&site, &["public.tt", "--with-secrets"]),
        [json!({ "id": 1 })]
    );
}

#[test]
#[ignore = "make test-long"]
fn items_beyond_the_memory_limit_are_refused_but_hide_no_other() {
    let (site, source) = sqlite("history-large", &[stored("zed", "old")]);
    source.run(
        "insert into kv (key, modified, value, revision)
         select '/roles/' || value || '/params', 1, zeroblob(100000), '' from generate_series(1, 700)",
    );
    let _running = start(&site, 1);
    source.put(&stored("zed", "newer"));
    site.until_caught_up(PATIENCE);
    refused(&site, &["role"], "cannot show that many items");
    assert!(
        changes(&site, &["--diff"])[0]["diff"]
            .as_str()
            .unwrap()
            .contains("\"old\"")
    );
}

#[test]
#[ignore = "make test-long"]
fn a_role_that_dynamodb_held_for_less_than_a_second_is_found() {
    let site = TestSite::new("history-dynamodb", "");
    let source = DynamoDb::create("history", &[stored("dev", "old")]);
    source.stream(true);
    configure(&site, &source.yaml(), "1h");
    let _running = start(&site, 1);
    source.fill(&[stored("dev", "newer")]);
    source.delete("/roles/dev/params");
    site.wait("the journal has both", PATIENCE, || {
        count(&site, "/roles/") == 2
    });
    assert_eq!(listed(&site, &[]), ["updated role/dev", "deleted role/dev"]);
    assert_eq!(last_version(&site, "role/dev"), role("dev", "newer"));
}

#[test]
#[ignore = "make test-long"]
fn a_raw_key_of_etcd_is_shown_without_a_snapshot() {
    let [source, sink] =
        [etcd::source(), etcd::sink()].map(|server| EtcdDb::empty(server, "history"));
    let [src, dst] = [&source, &sink].map(|db| db.yaml().replace(" }", ", layout: raw }"));
    let site = TestSite::new("history-etcd", &format!("src: {src}\ndst: {dst}"));
    let _running = start(&site, 0);
    source.put("/flag", b"on");
    source.delete("/flag");
    site.until_caught_up(PATIENCE);
    let all = changes(&site, &["/", "--with-secrets"]);
    let key = all[0]["name"].as_str().unwrap();
    assert!(all.len() == 2 && key.ends_with("/flag"), "{all:?}");
    assert_eq!(last_version(&site, key)["value"], etcd::base64(b"on"));
}

#[test]
fn one_pipe_has_all_that_was_deleted_or_changed() {
    let resource =
        |kind: &str, name: &str| json!({"kind": kind, "metadata": {"name": name}, "spec": {}});
    let bot = |generation: &str, role: &str| {
        let labels =
            json!({"teleport.internal/bot": "ci", "teleport.internal/bot-generation": generation});
        json!({"kind": "user", "metadata": {"labels": labels}, "spec": {"roles": [role]}})
    };
    let deleted = [
        item("/access_list/ops", resource("access_list", "ops")),
        item("/access_list_member/ops/o'neil", "{}"),
        item("/access_requests/old/params", "{}"),
        item("/future/planted-name", "planted-value"),
        item("/locks/eve", resource("lock", "eve")),
        item("/scoped/scoped_role/s/qa", resource("scoped_role", "qa")),
        item("/user_login_state/alice", "{}"),
        item("/web/users/alice/params", resource("user", "alice")),
        item(
            "/web/users/alice/mfa/1",
            json!({"totp": {"key": "planted-key"}}),
        ),
        item("/web/users/alice/pwd", "hash"),
    ];
    let others = [
        stored("dev", "old"),
        stored("bot-ci", "ci"),
        item("/web/users/bob/params", "{}"),
        item("/web/users/bot-ci/params", bot("1", "bot-ci")),
        item("/web/users/bot-cd/params", bot("1", "bot-cd")),
        item("/tokens/planted-token", "{}"),
    ];
    let (site, source) = sqlite("history-changed", &[&deleted[..], &others].concat());
    let _running = start(&site, 1);
    let before = proven_now(&site);

    deleted.iter().for_each(|one| source.delete(&one.key));
    source.put(&stored("dev", "root"));
    source.put(&stored("backdoor", "root"));
    source.put(&item("/web/users/bot-ci/params", bot("2", "backdoor")));
    source.put(&item("/web/users/bot-cd/params", bot("2", "bot-cd")));
    proven_now(&site);

    let changed = ["--changed", "--at", &before];
    let mut expected = [
        role("dev", "old"),
        resource("scoped_role", "qa"),
        resource("user", "alice"),
        bot("2", "bot-ci"),
        resource("access_list", "ops"),
        resource("lock", "eve"),
    ];
    let shown = site.run("show", &changed);
    assert_eq!(objects(shown.stdout.as_bytes()), expected);
    let member = r"tctl acl users add -- ops 'o'\''neil'";
    let said = [
        member,
        "tctl users reset -- alice",
        "Left out: /future/",
        "role/backdoor was created",
    ];
    crate::support::output::assert_says(&shown, 0, &said);
    assert_eq!(shown.stderr.matches("Left out").count(), 3);
    assert!(!shown.stderr.contains("planted"));

    expected[2]["spec"]["local_auth"] =
        json!({"password_hash": "aGFzaA==", "mfa": [{"totp": {"key": "planted-key"}}]});
    assert_eq!(
        show(&site, &[&changed[..], &["--with-secrets"]].concat()),
        expected
    );
    assert_eq!(
        show(&site, &["user/alice", "--with-secrets"]),
        expected[2..3]
    );
    assert_eq!(
        show(&site, &["bot/ci", "--at", &before]),
        [role("bot-ci", "ci"), bot("1", "bot-ci")]
    );
    assert!(
        site.run("show", &["access_list/ops"])
            .stderr
            .contains(member)
    );

    source.delete("/tokens/planted-token");
    proven_now(&site);
    refused(&site, &changed, "add    --with-secrets");
}

#[test]
fn an_undo_has_what_was_deleted_after_the_history_ended() {
    let (site, source) = sqlite(
        "history-stopped",
        &[stored("dev", "old"), stored("ops", "old")],
    );
    let running = start(&site, 1);
    let before = proven_now(&site);
    assert!(running.stop(PATIENCE).success());

    source.delete("/roles/dev/params");
    let shown = site.run("show", &["--changed", "--at", &before]);
    assert_eq!(
        objects(shown.stdout.as_bytes()),
        [role("dev", "old")],
        "{}",
        shown.stderr
    );
}
