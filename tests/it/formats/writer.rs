//! Writes the fixtures of this build: runs the program through some stories, and packs what it has stored.
//!
//! A transcript expects what the story has written, or what `sqlite3` has seen in the primary. Only times and
//! positions are taken from the program.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use driftless_testkit::kafka::{self, RawRecord};
use driftless_testkit::program::RunningProgram;
use driftless_testkit::teleport::{FUTURE, SqliteDb, TeleportItem, event, insert};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use super::fixture::{FixtureSite, IDENTITY, fixtures, items_of, reproducible_etcd};
use super::old_releases::assert_run_continues;
use crate::support::backup::{until_rolled_up, until_shipped};
use crate::support::brake::held;
use crate::support::cluster::{cluster, item};
use crate::support::history::proven_now;

/// Encrypts a journal and a topic.
const KEY: &str = "planted-test-only-key-00000000000000000000A";

const SQLITE_PAIR: &str = "name: cluster
src: { type: sqlite, path: a }
dst: { type: sqlite, path: b }
brake: { min_items: 2 }
";

/// The installations that need no server.
const WITHOUT_SERVER: [&str; 7] = [
    "rolled-up",
    "failed-back",
    "held",
    "promoted",
    "restoring",
    "demoted",
    "copied",
];

const FROM_BACKUP: &str = "--from file://$FOLDER/bucket --identity identity";

/// Writes into a temporary folder, and reads that now and in ten years. `make fixtures` then keeps it.
#[test]
#[ignore = "make test-long"]
fn fixtures_of_this_build_are_written_and_read() {
    let is_kept = std::env::var_os("DRIFTLESS_WRITE_FIXTURES").is_some();
    let kept = fixtures().join(env!("CARGO_PKG_VERSION"));
    assert!(
        !(is_kept && kept.exists()),
        "{} exists, and fixtures never change; raise the version first",
        kept.display()
    );

    let folder = tempfile::tempdir().unwrap();
    let release = folder.path();
    sh(
        release,
        &format!(
            "echo '# ONLY FOR TESTS. This key is public, and protects nothing.' > {IDENTITY}; age-keygen >> {IDENTITY}"
        ),
    );
    write_following(release);
    write_rolled_up(release);
    write_failed_back(release);
    write_roles(release);
    write_topics(release);
    sh(release, "sha256sum * > SHA256SUMS");

    for is_aged in [false, true] {
        let unpack = |name| {
            let mut fixture = FixtureSite::unpack(release, name);
            if is_aged {
                fixture.add_ten_years();
            }
            fixture
        };
        assert_run_continues(unpack("following"));
        for name in WITHOUT_SERVER {
            unpack(name).assert_transcript();
        }
    }
    if is_kept {
        sh(release, &format!("mkdir '{0}'; cp * '{0}'", kept.display()));
    }
}

fn sh(folder: &Path, script: &str) {
    let mut bash = Command::new("bash");
    let done = bash
        .args(["-ec", script])
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(done.status.success(), "{script}: {done:?}");
}

/// Commands, each with the lines that it must print.
struct Transcript(String);

impl Transcript {
    fn new(about: &str) -> Self {
        Self(format!("{about}\n"))
    }

    fn expect(&mut self, command: &str, printed: &str) {
        // Empty options leave two spaces.
        let command = command.replace("  ", " ");
        write!(self.0, "\n$ {command}\n").unwrap();
        for line in printed.lines() {
            writeln!(self.0, "{line}").unwrap();
        }
    }

    /// Expects that a command succeeds, whatever it prints.
    fn expect_success(&mut self, command: &str) {
        self.expect(&format!("{command} > /dev/null"), "");
    }

    fn expect_gate(&mut self, is_open: bool) {
        let printed = if is_open {
            "true"
        } else {
            "false\n[exit code 1]"
        };
        self.expect("driftless gate --json | jq .open", printed);
    }

    /// Expects that `restore` with these options gives the `items`.
    fn expect_restored(&mut self, options: &str, items: &str) {
        self.expect_success(&format!(
            "rm -rf new; driftless restore {options} --to sqlite://$FOLDER/new"
        ));
        self.expect(&items_of("new"), items);
    }

    /// Expects the `changes` of roles, and that their times and positions stay what they are now.
    fn expect_history(&mut self, story: &Story<'_>, options: &str, changes: &str) {
        // Without a time, only the last day of a backup is read.
        let history = format!("driftless history role {options} --since '2000-01-01 00:00' --json");
        let select = r#"jq -r 'select(.event == "change") | "#;
        self.expect(
            &format!(r#"{history} | {select}"\(.action) \(.name)"'"#),
            changes,
        );

        let places = format!(r#"{history} | {select}"\(.time) \(.position)"'"#);
        self.expect(&places, &story.fixture.sh(&places));
    }
}

/// An installation that this build works on.
struct Story<'a> {
    release: &'a Path,
    fixture: FixtureSite,
    a: SqliteDb,
    b: SqliteDb,
}

impl<'a> Story<'a> {
    /// `yaml` may name the `{backup}`.
    fn new(release: &'a Path, yaml: &str) -> Self {
        let fixture = FixtureSite::empty(release, "story");
        let site = &fixture.site;
        let recipient = site.recipient();
        let backup = format!("uri: 'file://${{FOLDER}}/bucket', recipients: [{recipient}]");
        let yaml = yaml.replace("{backup}", &backup) + "state_dir: state\nlisten: false\n";
        std::fs::write(site.config(), yaml).unwrap();

        Self {
            release,
            a: SqliteDb::at(site.folder().join("a")),
            b: SqliteDb::at(site.folder().join("b")),
            fixture,
        }
    }

    /// The same with a cluster in the SQLite backend `a`.
    fn with_cluster(release: &'a Path, yaml: &str) -> Self {
        let story = Self::new(release, yaml);
        let expiring = TeleportItem {
            expires: Some(FUTURE + 123_456_789),
            ..item("/tokens/planted-token", &json!({"kind": "token"}))
        };
        SqliteDb::create(&story.a.folder, &story.first_items());
        story.a.put(&expiring);
        story
    }

    fn first_items(&self) -> Vec<TeleportItem> {
        // The shortest kind of certificate. Its key is thrown away.
        let certificate = self.fixture.sh(
            "openssl req -x509 -newkey ed25519 -nodes -subj /O=example.com -keyout /dev/null | base64 -w0",
        );
        let roles = ["access", "dev", "ops"].map(|name| role(name, "first"));
        [cluster(&certificate), roles.to_vec()].concat()
    }

    /// Starts `run`, and waits until the journal has a snapshot.
    fn run(&self) -> RunningProgram {
        let site = &self.fixture.site;
        let running = site.start("run", &[]);
        site.wait("the journal has a snapshot", PATIENCE, || {
            site.log().contains("has a new snapshot")
        });
        running
    }

    fn stop(&self, running: RunningProgram) {
        assert!(
            running.stop(PATIENCE).success(),
            "{}",
            self.fixture.site.log()
        );
    }

    fn items(&self, folder: &str) -> String {
        self.fixture.sh(&items_of(folder))
    }

    /// Fails unless the records of `a` and `b` have these roles, so that the fixtures keep covering each.
    #[track_caller]
    fn assert_roles(&self, roles: [Value; 2]) {
        let sql = "select record -> '$.site.role' from driftless_control where record <> ''";
        let found = [&self.a, &self.b].map(|site| {
            let has_record = site
                .query("select count(*) from sqlite_schema where name = 'driftless_control'")
                == "1";
            if has_record {
                site.query(sql)
            } else {
                Value::Null.to_string()
            }
        });
        assert_eq!(found, roles.map(|role| role.to_string()));
    }

    /// Packs `clone.yaml` and these `paths`, and writes the transcript beside them.
    fn freeze(&self, name: &str, paths: &str, transcript: &Transcript) {
        let archive = self.release.join(format!("{name}.tar.zst"));
        self.fixture.sh(&format!(
            "tar --sort=name --owner=0 --group=0 --numeric-owner -c clone.yaml {paths} | zstd -19 > '{}'",
            archive.display()
        ));
        std::fs::write(self.release.join(format!("{name}.txt")), &transcript.0).unwrap();
    }
}

fn role(name: &str, spec: &str) -> TeleportItem {
    let value = json!({"kind": "role", "metadata": {"name": name}, "spec": spec});
    item(&role_key(name), &value)
}

fn role_key(name: &str) -> String {
    format!("/roles/{name}/params")
}

fn text_of(item: &TeleportItem) -> &str {
    str::from_utf8(item.value.as_ref().unwrap()).unwrap()
}

fn write_following(release: &Path) {
    const EVENTS: &str = r#"{"time":"2026-04-01T12:00:00Z","event":"user.login","user":"alice"}
{"time":"2026-04-01T12:10:00Z","event":"role.deleted","name":"ops"}"#;
    const RECORDING: &str = "6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42.tar";

    let yaml = format!(
        "pipelines:
- name: cluster
  src: {{ type: etcd, peers: ['${{ETCDCTL_ENDPOINTS}}'], prefix: /teleport/ }}
  dst: {{ type: sqlite, path: b }}
  journal: {{ key: {KEY} }}
  backup: {{ {{backup}}, files: ['${{FOLDER}}/license.pem'] }}
- name: audit
  src: {{ type: files, layout: audit, path: '${{FOLDER}}/audit-a' }}
  dst: {{ type: files, layout: audit, path: '${{FOLDER}}/audit-b' }}
- name: recordings
  src: {{ type: objects, uri: 'file://${{FOLDER}}/recordings' }}
"
    );
    let mut story = Story::new(release, &yaml);
    story.fixture.use_etcd(reproducible_etcd());
    let site = &story.fixture.site;
    story.fixture.sh(&format!(
        "mkdir audit-a recordings; echo '{EVENTS}' > audit-a/2026-04-01.00:00:00.log
         echo planted-recording > recordings/{RECORDING}; echo planted-license > license.pem"
    ));

    let write = |command: String| {
        story
            .fixture
            .sh(&format!("{command}; echo '{command}' >> source.sh"));
    };
    let put = |item: &TeleportItem| {
        let value = BASE64_STANDARD.encode(text_of(item));
        write(format!("etcdctl put /teleport/{} {value}", item.key));
    };
    let mut items = story.first_items();
    items.iter().for_each(put);

    let running = story.run();
    until_shipped(site);
    put(&role("dev", "second"));
    write(format!("etcdctl del /teleport/{}", role_key("ops")));
    site.until_caught_up(PATIENCE);
    until_shipped(site);
    site.until("the backup has the members", PATIENCE, |status| {
        let members = &status["backup"]["members"];
        members["audit"].is_string() && members["recordings"].is_string()
    });
    site.wait("the replica has the events", PATIENCE, || {
        story.fixture.run("cmp audit-a/*.log audit-b/*.log").code == Some(0)
    });
    story.stop(running);

    items.retain(|item| ![role_key("dev"), role_key("ops")].contains(&item.key));
    items.push(role("dev", "second"));
    items.sort_by(|one, other| one.key.cmp(&other.key));
    let values = Vec::from_iter(items.iter().map(text_of)).join("\n");
    assert_eq!(story.b.query("select value from kv order by key"), values);
    let last = story.items("b");

    let mut transcript = Transcript::new(
        "A replica of etcd, with an encrypted journal, audit events, and a backup of all. `source.sh` fills the source.",
    );
    transcript.expect(
        "driftless status --json | jq -c '.pipelines[0, 1] | {name, state, consistent}'",
        r#"{"name":"cluster","state":"stopped","consistent":true}
{"name":"audit","state":"stopped","consistent":true}"#,
    );
    transcript.expect_gate(false);
    for options in ["-p cluster", FROM_BACKUP] {
        transcript.expect_history(&story, options, "updated role/dev\ndeleted role/ops");
    }
    transcript.expect_restored("-p cluster", &last);
    transcript.expect_restored(
        &format!(
            "{FROM_BACKUP} --files-to files --to-audit file://$FOLDER/events --to-recordings file://$FOLDER/sessions"
        ),
        &last,
    );
    transcript.expect("sort events/*.log", EVENTS);
    transcript.expect(&format!("cat sessions/{RECORDING}"), "planted-recording");
    transcript.expect(
        "find files -name license.pem -exec cat {} +",
        "planted-license",
    );

    let paths = "source.sh b state bucket audit-a audit-b recordings license.pem";
    story.freeze("following", paths, &transcript);
}

fn write_rolled_up(release: &Path) {
    let yaml = "name: cluster\nsrc: { type: sqlite, path: a }\nbackup: { {backup} }\n";
    let story = Story::with_cluster(release, yaml);
    let site = &story.fixture.site;
    let running = story.run();
    until_shipped(site);
    story.a.put(&role("dev", "second"));
    let before = story.items("a");
    let at = until_shipped(site);

    // A roll-up is due after 20 000 changes.
    let node = TeleportItem {
        expires: Some(FUTURE),
        ..item("/nodes/default/one", &json!({"kind": "node"}))
    };
    let columns = "type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision";
    story.a.run(&format!(
        "begin immediate; {}; {};
         with recursive n(i) as (select 1 union all select i + 1 from n where i < 20000)
         insert into events ({columns}) select {columns} from n, events where kv_key = '{}'; commit;",
        insert(&node),
        event(&node, 1),
        node.key
    ));
    until_rolled_up(site, 1);
    story.a.delete(&node.key);
    story.a.delete(&role_key("ops"));
    until_shipped(site);
    story.stop(running);

    let mut transcript = Transcript::new(
        "A cluster without a replica is lost. Its journal has a snapshot and a roll-up, and it has a backup.",
    );
    transcript.expect_success("driftless journal verify");
    transcript.expect_success("driftless backup verify");
    transcript.expect(
        "driftless journal ls --json | jq '.snapshots | length'",
        "2",
    );
    for options in ["", FROM_BACKUP] {
        transcript.expect_history(&story, options, "updated role/dev\ndeleted role/ops");
        transcript.expect_restored(&format!("{options} --at {at}"), &before);
        transcript.expect_restored(options, &story.items("a"));
    }
    story.freeze("rolled-up", "state bucket", &transcript);
}

fn write_failed_back(release: &Path) {
    let yaml = format!("{SQLITE_PAIR}backup: {{ {{backup}} }}\n");
    let story = Story::with_cluster(release, &yaml);
    let site = &story.fixture.site;
    let running = story.run();
    until_shipped(site);

    story.a.put(&role("dev", "second"));
    let kept = story.items("a");
    let kept_at = until_shipped(site);
    story.a.put(&role("dev", "abandoned"));
    let abandoned = story.items("a");
    let abandoned_at = until_shipped(site);

    site.done("promote", &["--at", &kept_at]);
    until_shipped(site);
    site.done("failback", &[]);
    site.until_caught_up(PATIENCE);
    story.b.delete(&role_key("ops"));
    site.until_caught_up(PATIENCE);
    until_shipped(site);
    story.stop(running);
    story.assert_roles([
        json!({"replica": "failback"}),
        json!({"primary": {"has_replica": true}}),
    ]);

    let mut transcript = Transcript::new(
        "`promote --at` has begun timeline 2 on b, and `failback` has made a its replica. There is a backup.",
    );
    transcript.expect_gate(true);
    transcript.expect_success("driftless journal verify");
    transcript.expect_success("driftless backup verify");
    for options in ["", FROM_BACKUP] {
        transcript.expect_history(&story, options, "updated role/dev\ndeleted role/ops");
        transcript.expect(
            &format!("driftless show role/ops {options} --at {kept_at} --json | jq -r .value"),
            text_of(&role("ops", "first")),
        );
        transcript.expect_restored(&format!("{options} --at {kept_at}"), &kept);
        transcript.expect_restored(
            &format!("{options} --timeline 1 --at {abandoned_at}"),
            &abandoned,
        );
        transcript.expect_restored(options, &story.items("b"));
    }

    // The file says from a to b, and the records say the opposite.
    transcript.expect(
        "sqlite3 b/sqlite.db \"insert into kv (key, modified, value) values ('/apps/new', 1, x'7b7d')\"",
        "",
    );
    transcript.expect_success("driftless clone");
    transcript.expect(
        "sqlite3 a/sqlite.db \"select value from kv where key = '/apps/new'\"",
        "{}",
    );
    story.freeze("failed-back", "a b state bucket", &transcript);
}

/// Takes two sites through the other roles.
fn write_roles(release: &Path) {
    const PATHS: &str = "a b state";
    const RESTORE: &str = "restore --to src --force --servers-stopped";

    let story = Story::with_cluster(release, SQLITE_PAIR);
    let site = &story.fixture.site;
    let running = story.run();
    story.a.put(&role("dev", "second"));
    site.until_caught_up(PATIENCE);
    proven_now(site);
    let intact = story.items("a");
    story.a.delete(&role_key("dev"));
    story.a.delete(&role_key("ops"));
    held(site);
    story.stop(running);

    let mut transcript =
        Transcript::new("The brake holds the replica, because two roles were deleted.");
    transcript.expect(
        "driftless status --json | jq -c '.pipelines[0].reasons[] | select(.kind == \"held\").detail.damage.deletions | {class, deleted, of}'",
        r#"{"class":"roles","deleted":2,"of":3}"#,
    );
    transcript.expect_gate(false);
    transcript.expect_success("driftless promote --source-lost");
    transcript.expect(&items_of("b"), &intact);
    story.freeze("held", PATHS, &transcript);

    let running = story.run();
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    site.done("promote", &[]);
    story.b.put(&role("dev", "third"));
    site.wait("timeline 2 has a snapshot", PATIENCE, || {
        site.log().matches("has a new snapshot").count() > 1
    });
    proven_now(site);
    story.stop(running);
    story.assert_roles([Value::Null, json!({"primary": {"has_replica": false}})]);

    let last = story.items("b");
    let mut transcript = Transcript::new("b was promoted, and has no replica.");
    transcript.expect_gate(true);
    transcript.expect(
        "driftless promote --json | jq -c 'select(.event == \"receipt\") | {promoted, cluster, items}'",
        r#"{"promoted":true,"cluster":"example.com","items":5}"#,
    );
    transcript.expect_success("driftless failback");
    transcript.expect(&items_of("a"), &last);
    story.freeze("promoted", PATHS, &transcript);

    site.spawn_until(site.command(RESTORE, &[]), "restore-recorded", 1)
        .kill();
    story.assert_roles([
        json!({"restoring": {"to": null}}),
        json!({"primary": {"has_replica": false}}),
    ]);

    let mut transcript = Transcript::new("b is the primary, and a restore into a was killed.");
    transcript.expect(
"driftless promote --to src --source-lost --json 2>&1 | tail -n 1 | jq -r '.remedies[0].command'",
&format!("driftless {RESTORE}\n[exit code 2]"),
);
    transcript.expect_success(&format!("driftless {RESTORE}"));
    transcript.expect(&items_of("a"), &last);
    transcript.expect_gate(false);
    story.freeze("restoring", PATHS, &transcript);

    site.done(RESTORE, &[]);
    story.assert_roles([json!({"primary": {"has_replica": false}}), json!("demoted")]);

    let mut transcript = Transcript::new("A restore has begun timeline 3 on a, and has demoted b.");
    transcript.expect_gate(false);
    transcript.expect("driftless clone", "[exit code 2]");
    transcript.expect_success("driftless failback");
    transcript.expect(&items_of("b"), &last);
    story.freeze("demoted", PATHS, &transcript);

    site.done("failback", &[]);
    site.done("promote", &[]);
    story.fixture.sh("echo 'snapshot: diff' >> clone.yaml");
    site.done("clone", &["--overwrite-live-cluster"]);
    story.assert_roles([json!("demoted"), json!({"replica": "copy"})]);

    let mut transcript =
        Transcript::new("b was promoted, and `clone --overwrite-live-cluster` has undone that.");
    transcript.expect_gate(false);
    transcript.expect_success("driftless promote");
    transcript.expect_gate(true);
    transcript.expect(&items_of("b"), &last);
    story.freeze("copied", PATHS, &transcript);
}

/// Writes all records of a topic in each format, and the changes that they hold.
fn write_topics(release: &Path) {
    let formats = [
        ("json", ", format: json", None),
        ("binary", ", format: binary", None),
        ("encrypted", &*format!(", key: {KEY}"), Some(KEY)),
    ];
    for (name, keys, key) in formats {
        let topic = kafka::name("frozen");
        let dst = kafka::shared().yaml(&topic, &format!(", partitions: 1{keys}"));
        let yaml = format!("name: capture\nsrc: {{ type: sqlite, path: a }}\ndst: {dst}\n");
        let story = Story::new(release, &yaml);
        let first = role("dev", "first");
        let second = TeleportItem {
            value: Some(vec![0, 0xff, b'\n']),
            expires: Some(FUTURE + 123_456_789),
            ..item("/tokens/planted-token", &Value::Null)
        };

        SqliteDb::create(&story.a.folder, std::slice::from_ref(&first));
        let site = &story.fixture.site;
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        story.a.put(&second);
        site.until_caught_up(PATIENCE);
        story.a.delete(&first.key);
        site.until_caught_up(PATIENCE);
        story.stop(running);

        let put = |item: &TeleportItem| {
            json!({
                "key": item.key,
                "value": item.value.as_ref().map(|value| BASE64_STANDARD.encode(value)),
                "expires": item.expires.map(|nanoseconds| nanoseconds.to_string()),
                "revision": item.revision,
            })
        };
        let records = kafka::shared().raw_records(&topic, 0);
        let states = kafka::shared().raw_records(&format!("{topic}.driftless"), 0);
        let fixture = json!({
            "topic": topic,
            "key": key,
            "state": encoded(states.last().unwrap()),
            "records": Vec::from_iter(records.iter().map(encoded)),
            "changes": [put(&first), put(&second), {"key": first.key}],
        });
        std::fs::write(
            release.join(format!("topic-{name}.json")),
            format!("{fixture:#}\n"),
        )
        .unwrap();
    }
}

fn encoded(record: &RawRecord) -> Value {
    json!({
        "key": BASE64_STANDARD.encode(&record.key),
        "value": record.value.as_ref().map(|value| BASE64_STANDARD.encode(value)),
        "header": BASE64_STANDARD.encode(&record.header),
    })
}
