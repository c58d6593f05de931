//! `failback` saves what only the old side had, encrypted, and names what comes back there.

use std::fs;

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, now_us};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{boto, etcd, postgres};
use serde_json::{Value, json};

use crate::support::backup::sh;
use crate::support::cluster::{cloned, item};
use crate::support::history::proven_now;
use crate::support::output::{assert_says, receipt};

const JOURNAL_KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

fn resource(key: &str, kind: &str, name: &str, spec: &Value) -> TeleportItem {
    let value = json!({"kind": kind, "version": "v3", "metadata": {"name": name}, "spec": spec});
    item(key, &value)
}

fn user(name: &str) -> TeleportItem {
    resource(
        &format!("/web/users/{name}/params"),
        "user",
        name,
        &json!({}),
    )
}

fn role(name: &str) -> TeleportItem {
    resource(&format!("/roles/{name}/params"), "role", name, &json!({}))
}

fn password(name: &str, hash: &str) -> TeleportItem {
    TeleportItem {
        value: Some(hash.into()),
        ..item(&format!("/web/users/{name}/pwd"), &Value::Null)
    }
}

/// Returns a promoted cluster whose old side has since got a connector and a new password, and has lost a user.
fn diverged(
    name: &str,
    more_keys: impl FnOnce(&TestSite) -> String,
) -> (TestSite, SqliteDb, SqliteDb) {
    let users = [
        user("alice"),
        password("alice", "planted-first"),
        user("mallory"),
        password("mallory", "planted-other"),
    ];
    let (site, old, new) = cloned(name, &users, "");
    site.configure(&format!("{}\n{}", site.configured(), more_keys(&site)));
    site.done("promote", &["--source-lost"]);
    change_old_side(&old);
    (site, old, new)
}

fn change_old_side(old: &SqliteDb) {
    let key = "/web/connectors/github/connectors/corp";
    let spec = json!({"client_secret": "planted-client-secret"});
    old.put(&resource(key, "github", "corp", &spec));
    old.put(&password("alice", "planted-second"));
    old.delete("/web/users/mallory/params");
    old.delete("/web/users/mallory/pwd");
}

fn show(site: &TestSite, done: &Value, identity: &str, what: &str) -> String {
    let uri = done["saved"]["uri"].as_str().expect("a copy is saved");
    let options = [
        what,
        "--with-secrets",
        "--from",
        uri,
        "--identity",
        identity,
    ];
    let shown = site.run_alone("show", &options);
    assert_says(&shown, 0, &[]);
    shown.stdout
}

/// Fails unless the secrets of [`change_old_side`] can be read with `identity`, and only with it.
fn assert_secrets_are_saved(site: &TestSite, done: &Value, identity: &str) {
    assert!(!site.log().contains("planted"), "{}", site.log());
    assert_eq!(sh(site, "grep -rl planted-client-secret state || true"), "");
    assert!(show(site, done, identity, "github/corp").contains("planted-client-secret"));
    let hash = sh(site, "printf planted-second | base64");
    assert!(show(site, done, identity, "user/alice").contains(&hash));
    assert_eq!(
        done["replaced_secrets"],
        json!(["github/corp", "/web/users/alice/pwd"])
    );
}

#[test]
fn without_a_backup_or_a_key_the_old_side_is_saved_with_a_new_identity() {
    let (site, old, new) = diverged("saved-plain", |_| String::new());
    let before = old.dump(now_us());
    site.spawn_until(site.command("failback", &[]), "failback-turned", 1)
        .kill();
    let done = site.done("failback", &[]);
    assert_same(&new.dump(now_us()), &old.dump(now_us()));
    // No journal shows whether she is new.
    assert_eq!(done["only_live"], json!(["user/mallory"]));

    site.done("forget", &[]);
    let identity = done["saved"]["key"]["identity_file"].as_str().unwrap();
    assert_secrets_are_saved(&site, &done, identity);

    let restored = SqliteDb::at(site.folder().join("restored"));
    let to = format!("sqlite://{}", restored.folder.display());
    let uri = done["saved"]["uri"].as_str().unwrap();
    let options = ["--from", uri, "--identity", identity, "--to", &to];
    assert_says(&site.run_alone("restore", &options), 0, &[]);
    assert_same(&before, &restored.dump(now_us()));
}

#[test]
fn with_a_backup_the_old_side_is_saved_in_its_bucket() {
    let (site, ..) = diverged("saved-bucket", |site| format!("backup: {}", site.backup()));
    site.done("backup", &[]);
    let done = site.done("failback", &[]);
    assert_secrets_are_saved(&site, &done, "identity");
    assert!(
        done["saved"]["uri"]
            .as_str()
            .unwrap()
            .starts_with(&site.bucket())
    );
    assert_says(&site.run("backup verify", &[]), 0, &[]);
}

#[test]
fn the_journal_key_reads_the_old_side_and_journals_tell_a_deleted_user_from_a_new_one() {
    let users = [
        user("alice"),
        user("mallory"),
        password("mallory", "planted-other"),
    ];
    let keys = format!("journal: {{key: '{JOURNAL_KEY}'}}");
    let (site, old, new) = cloned("saved-key", &users, &keys);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    site.done("promote", &[]);
    site.wait("the new timeline has a snapshot", PATIENCE, || {
        let has_own_journal = !sh(&site, "find state -name 'journal-*'").is_empty();
        has_own_journal && site.run("show", &["user"]).code == Some(0)
    });
    change_old_side(&old);
    new.put(&user("newcomer"));

    let done = site.done("failback", &[]);
    assert_eq!(
        json!([done["revived"], done["only_live"]]),
        json!([["user/mallory"], []])
    );
    let texts = ["REVIVED", "user/mallory", "--identity JOURNAL_KEY_FILE"];
    assert_says(&site.run("failback", &[]), 0, &texts);
    assert!(running.stop(PATIENCE).success());

    assert_eq!(sh(&site, "grep -rl AGE-SECRET state || true"), "");
    fs::write(site.folder().join("journal.key"), JOURNAL_KEY).unwrap();
    assert_secrets_are_saved(&site, &done, "journal.key");
}

#[test]
fn a_later_failback_keeps_what_an_earlier_one_has_saved() {
    let (site, first, second) = cloned("saved-twice", &["a", "b", "c"].map(role), "");
    let fail_back = |old: &SqliteDb, name: &str| {
        site.done("promote", &["--source-lost"]);
        old.put(&role(name));
        site.done("failback", &[])
    };
    let all = [
        ("early", fail_back(&first, "early")),
        ("late", fail_back(&second, "late")),
    ];
    assert_eq!(site.done("failback", &[])["file"], all[1].1["file"]);

    site.done("forget", &[]);
    for (name, done) in &all {
        let resources = fs::read_to_string(done["file"].as_str().unwrap()).unwrap();
        assert!(
            resources.contains(&format!("# role/{name}\n")),
            "{resources}"
        );
        let identity = done["saved"]["key"]["identity_file"].as_str().unwrap();
        assert!(show(&site, done, identity, "role").contains(name));
    }
}

#[test]
fn a_failback_that_cannot_save_the_old_side_writes_nothing() {
    let (site, old, _) = diverged("saved-refused", |_| "journal: {key: wrong}".to_owned());
    let before = old.dump(now_us());
    let refused = site.run("failback", &[]);
    assert_same(&before, &old.dump(now_us()));
    assert_eq!(site.status()["state"], "promoted");
    assert_says(&refused, 2, &["save the old side"]);
}

#[test]
fn the_rows_that_a_failback_replaces_in_postgresql_are_saved() {
    let old = PgDb::empty(postgres::primary(), "saved_old");
    let new = PgDb::empty(postgres::primary(), "saved_new");
    old.run(
        "create table t (id serial primary key, v text); \
         insert into t (v) select 'shared' from generate_series(1, 3000)",
    );
    let side = |db: &PgDb, more| {
        format!(
            "{{type: postgresql, conn_string: {:?}, layout: raw{more}}}",
            db.url()
        )
    };
    let yaml = format!(
        "name: saved-rows\nsrc: {}\ndst: {}\n",
        side(&old, ", tables: [public.t]"),
        side(&new, "")
    );
    let site = TestSite::new("saved-rows", &yaml);
    site.done("clone", &[]);
    site.done("promote", &["--source-lost"]);
    old.run(
        "insert into t (v) values ('planted-added'); update t set v = 'planted-changed' where id = 2500; \
         delete from t where id = 7",
    );

    let done = site.done("failback", &[]);
    assert_eq!(old.run("select count(*) from t where v = 'shared'"), "3000");
    assert_eq!(sh(&site, "grep -rl planted state || true"), "");
    let identity = done["saved"]["key"]["identity_file"]
        .as_str()
        .expect("a copy is saved");
    let rows = show(&site, &done, identity, "public.t");
    assert!(
        rows.contains("planted-added")
            && rows.contains("planted-changed")
            && !rows.contains("shared"),
        "{rows}"
    );
    let only_live = fs::read_to_string(done["only_live_file"].as_str().unwrap()).unwrap();
    assert_eq!(only_live, "public.t/7\n");
}

#[test]
fn the_keys_that_a_failback_replaces_in_etcd_are_saved() {
    let server = etcd::source();
    let [old, new] = ["saved-old", "saved-new"].map(|hint| etcd::prefix(hint) + "/");
    let side = |prefix: &str| {
        format!(
            "{{type: etcd, peers: ['{}'], layout: raw, prefix: '{prefix}'}}",
            server.url()
        )
    };
    let site = TestSite::new("saved-keys", "");
    let backup = site.backup();
    site.configure(&format!(
        "src: {}\ndst: {}\nbackup: {backup}",
        side(&old),
        side(&new)
    ));
    server.put(&format!("{old}same"), "shared");
    site.done("clone", &[]);
    site.done("promote", &["--source-lost", "--accept-risk"]);
    server.put(&format!("{old}late"), "planted-value");

    let done = site.done("failback", &[]);
    assert_eq!(server.dump(&old).len(), 1);
    assert!(show(&site, &done, "identity", "late").contains("planted-value"));
    assert_eq!(done["only_live_file"], Value::Null);
}

#[test]
#[ignore = "make test-long"]
fn the_items_that_a_failback_replaces_in_dynamodb_are_saved() {
    let server = boto::simulated(&json!({}));
    let [old, new] = ["old", "new"].map(boto::name);
    for table in [&old, &new] {
        let definition = json!({
            "TableName": table,
            "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"},
        });
        server.call("create_table", &definition);
    }
    let put = |id: &str, value: &str| {
        let item = json!({"id": {"S": id}, "v": {"S": value}});
        server.call("put_item", &json!({"TableName": old, "Item": item}));
    };
    let side = |table: &str| server.yaml(table).replace(" }", ", layout: raw }");
    let yaml = format!("src: {}\ndst: {}\n", side(&old), side(&new));
    let site = TestSite::new("saved-items", &yaml);
    put("same", "shared");
    put("edited", "shared");
    site.done("clone", &[]);
    site.done("promote", &["--source-lost", "--accept-risk"]);
    put("edited", "planted-value");

    let done = site.done("failback", &[]);
    let identity = done["saved"]["key"]["identity_file"].as_str().unwrap();
    assert!(show(&site, &done, identity, "edited").contains("planted-value"));
}

#[test]
#[ignore = "make test-long"]
fn rows_are_saved_although_the_live_side_has_migrated_since() {
    let old = PgDb::empty(postgres::primary(), "migrated_old");
    let new = PgDb::empty(postgres::primary(), "migrated_new");
    old.run("create table t (id int primary key, v text); insert into t values (1, 'a'), (2, 'b')");
    let site = TestSite::new(
        "saved-migrated",
        &format!(
            "name: saved-migrated\nsrc: {{type: postgresql, conn_string: {:?}, layout: raw, tables: ['public.*']}}\n\
             dst: {{type: postgresql, conn_string: {:?}, layout: raw}}",
            old.url(),
            new.url()
        ),
    );
    site.done("clone", &[]);
    site.done("promote", &["--source-lost"]);
    old.run("update t set v = 'planted-changed' where id = 2");
    new.run("alter table t add column n int; create table u (id int primary key); insert into u values (5)");

    // Every row differs now, so the old side looks like another database.
    let done = site.done("failback", &["--replace-copy"]);
    let identity = done["saved"]["key"]["identity_file"].as_str().unwrap();
    assert!(show(&site, &done, identity, "public.t").contains("planted-changed"));
    assert_eq!(done["only_live_rows"], json!({"public.u": 1}));
}

#[test]
fn a_rewind_saves_the_secrets_of_a_used_replica_without_a_backup() {
    let (site, _, replica) = cloned("saved-rewind", &[], "");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let earlier = proven_now(&site);
    assert!(running.stop(PATIENCE).success());
    replica.put(&resource(
        "/tokens/planted-token",
        "token",
        "planted-token",
        &json!({}),
    ));

    let replaced = &receipt(&site.run("promote", &["--at", &earlier, "--json"]))["replaced"];
    let saved = json!({"saved": {"uri": replaced["backup"]}});
    let identity = replaced["backup_key"]["identity_file"]
        .as_str()
        .expect("a copy is saved");
    assert!(show(&site, &saved, identity, "token").contains("planted-token"));
}
