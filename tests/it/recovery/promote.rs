//! `promote`, `gate`, `init --reverse` and `forget`, with the real program. No auth server takes part: these tests
//! write what one would write.

use std::process::Command;

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, hex, items, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::brake::side;
use crate::support::cluster::{CLUSTER, certificate, cluster, cluster_items, heartbeat, item};
use crate::support::destination::TestDestination;
use crate::support::installation::outlives_promotion;
use crate::support::output::{assert_says, receipt, writes_nothing};
use crate::support::postgres::raw_sides;
use crate::support::route_side::{ClusterWorkload, RouteSide};

/// Tries each command that writes, with every setting and name that might let it.
fn no_configuration_writes(site: &TestSite, name: &str, there: &str) {
    for setting in ["", "snapshot: diff\n", "force: true\nprune: true\n"] {
        for other in ["", "-other"] {
            site.configure(&format!(
                "{}{setting}",
                there.replace(name, &format!("{name}{other}"))
            ));
            writes_nothing(site);
            for (verb, options) in [("clone", &["--takeover"]), ("verify", &["--repair"])] {
                let refused = site.run(verb, options);
                assert!(
                    refused.code == Some(2) && refused.stderr.contains("it was promoted at"),
                    "{}",
                    refused.stderr
                );
            }
        }
    }
}

/// Waits until the process has saved up to when the replica is complete. Its status says so up to a tick earlier.
fn until_noted_complete(site: &TestSite, pipeline: &str) {
    let progress = site
        .folder()
        .join(format!("state/{pipeline}/progress.json"));
    site.wait("the note that the replica is complete", PATIENCE, || {
        std::fs::read_to_string(&progress).is_ok_and(|text| !text.contains(r#""complete":null"#))
    });
}

/// Copies a cluster into `dst`, loses the source, promotes the copy, and tries to harm it. Then goes back into the old
/// store, and home again.
fn there_and_back(name: &str, sink: &TestDestination) {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, pin) = certificate();
    let all: Vec<TeleportItem> = items(50).into_iter().chain(cluster(&certificate)).collect();
    let source = SqliteDb::create(folder.path().join("src"), &all);
    let there = format!(
        "name: {name}\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new(name, &there);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.put(&item("/late", &json!("planted-late")));
    site.until_caught_up(PATIENCE);
    let away = folder.path().join("away");
    std::fs::rename(folder.path().join("src"), &away).unwrap();

    // The process sleeps while another machine promotes the copy. It writes nothing when it wakes.
    running.freeze_between_transactions();
    let other = TestSite::new(&format!("{name}-b"), &there);
    other.timing("owner_watch=500ms");
    assert_eq!(
        other.run("gate", &[]).code,
        Some(1),
        "the replica is no live backend yet"
    );
    let refused = other.run("init --reverse", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("still a replica"),
        "{}",
        refused.stderr
    );
    let refused = other.run("promote", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("--source-lost"),
        "{}",
        refused.stderr
    );
    let looked = receipt(&other.run("promote", &["--dry-run", "--source-lost", "--json"]));
    assert_eq!(
        (&looked["promoted"], &looked["source"]),
        (&json!(false), &json!("silent"))
    );
    let done = receipt(&other.run("promote", &["--source-lost", "--json"]));
    assert_eq!(
        (&done["promoted"], &done["cluster"]),
        (&json!(true), &json!(CLUSTER))
    );
    assert_eq!(done["authorities"][0]["pins"], json!([pin]));
    assert!(sink.has("/late"));
    assert_eq!(
        receipt(&other.run("promote", &["--json"]))["promoted"],
        true,
        "a second time changes nothing"
    );
    assert_eq!(site.run("gate", &[]).code, Some(0));
    running.thaw();
    outlives_promotion(&site, running);

    // The old store returns, with an older state. No configuration may write it over the cluster.
    std::fs::rename(&away, folder.path().join("src")).unwrap();
    sink.put(&item("/new", &json!("planted-new")));
    source.put(&item("/roles/stray", &json!("planted-stray")));
    source.put(&item("/web/users/stray/pwd", &json!("planted-hash")));
    no_configuration_writes(&site, name, &there);
    assert!(sink.has("/new"));

    site.configure(&there);
    let back = site.run("init --reverse", &[]).stdout;
    let home = TestSite::new(
        &format!("{name}-back"),
        &back
            .replace("state_dir", "# state_dir")
            .replace("listen", "# listen"),
    );
    let running = home.start("run", &[]);
    home.until_caught_up(PATIENCE);
    let dump = source.dump(now_us());
    assert!(
        dump.iter().any(|line| line.starts_with(&hex(b"/new"))),
        "{dump:?}"
    );
    assert!(
        !dump
            .iter()
            .any(|line| line.starts_with(&hex(b"/roles/stray")))
    );
    let replaced = home
        .folder()
        .join(format!("state/{name}-back/replaced.jsonl"));
    let saved = std::fs::read_to_string(&replaced).unwrap();
    assert!(
        saved.contains("planted-stray") && !saved.contains("planted-new"),
        "{saved}"
    );
    assert!(
        saved.contains("/web/users/stray/pwd") && !saved.contains("planted-hash"),
        "{saved}"
    );
    // Only the takeover of the old store saves items.
    until_noted_complete(&home, &format!("{name}-back"));
    source.put(&item("/roles/later", &json!("planted-later")));
    assert_eq!(home.done("verify", &["--repair"])["repaired"], 1);
    assert_eq!(std::fs::read_to_string(&replaced).unwrap(), saved);
    // The cluster moves home, while both stores answer.
    let done = receipt(&home.run("promote", &["--json"]));
    assert_eq!(
        (&done["promoted"], &done["source"]),
        (&json!(true), &json!("healthy"))
    );
    outlives_promotion(&home, running);
    // The first configuration works again.
    source.put(&item("/home", &json!("planted-home")));
    site.configure(&format!("{there}snapshot: diff\n"));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(sink.has("/home"));
    until_noted_complete(&site, name);
    // The mark of the first promotion has ended, also while the source cannot say so.
    std::fs::rename(folder.path().join("src"), &away).unwrap();
    assert_eq!(site.run("gate", &[]).code, Some(1));
    let done = receipt(&site.run("promote", &["--source-lost", "--json"]));
    assert_eq!(
        (&done["source"], &done["promoted_at"]),
        (&json!("silent"), &Value::Null)
    );
    assert!(
        done["data_at_risk_seconds"].as_f64().unwrap() < 60.0,
        "{done}"
    );
    outlives_promotion(&site, running);
    assert_eq!(site.run("gate", &[]).code, Some(0));
}

#[test]
#[ignore = "make test-long"]
fn sqlite_is_promoted_and_the_cluster_goes_home() {
    there_and_back("promote-sqlite", &TestDestination::sqlite());
}

#[test]
#[ignore = "make test-long"]
fn postgresql_is_promoted_and_the_cluster_goes_home() {
    there_and_back(
        "promote-postgresql",
        &TestDestination::postgresql("promote"),
    );
}

#[test]
#[ignore = "make test-long"]
fn etcd_is_promoted_and_the_cluster_goes_home() {
    there_and_back("promote-etcd", &TestDestination::etcd("promote"));
}

#[test]
#[ignore = "make test-long"]
fn dynamodb_is_promoted_and_the_cluster_goes_home() {
    there_and_back("promote-dynamodb", &TestDestination::dynamodb("promote"));
}

#[test]
fn a_copy_that_cannot_carry_a_cluster_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, _) = certificate();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "promote-refused",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let refused = |why: &str| {
        let refused = site.run("promote", &["--servers-stopped"]);
        assert!(
            refused.code == Some(2) && refused.stderr.contains(why),
            "{why}: {}",
            refused.stderr
        );
        assert_eq!(site.run("gate", &[]).code, Some(1));
    };
    refused("the replica is not complete: nothing was copied yet");
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    refused("the replica has no cluster name");
    let [host, user, name] = &cluster(&certificate)[..] else {
        panic!()
    };
    source.put(name);
    source.put(host);
    site.until_caught_up(PATIENCE);
    refused("the replica lacks the user authority of example.com");
    source.put(user);
    source.put(&heartbeat("auth-1"));
    site.until_caught_up(PATIENCE);
    let asked = site.run("promote", &[]);
    let told = "an auth server may still write to the source: h (auth-1), alive at";
    assert!(
        asked.code == Some(2) && asked.stderr.contains(told),
        "{}",
        asked.stderr
    );
    assert!(
        site.run("status", &[]).stdout.contains("following"),
        "a refusal stops nothing"
    );
    assert_eq!(
        receipt(&site.run("promote", &["--servers-stopped", "--json"]))["source"],
        "healthy"
    );
    outlives_promotion(&site, running);
    let steps = site.run("promote", &[]).stdout;
    let path = format!("path: {:?}\n", folder.path().join("dst"));
    assert!(
        steps.contains("keep all others") && !steps.contains("rm -rf") && steps.contains(&path),
        "{steps}"
    );
}

/// Makes a complete copy, and then a change of the key `/captured` that only the journal gets.
fn capture_one_change(site: &TestSite, put: impl Fn(&TeleportItem)) {
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    let capturing = site.capture();
    put(&item("/captured", &json!("planted")));
    site.wait("the journal to have the change", PATIENCE, || {
        crate::support::history::count(site, "/captured") > 0
    });
    assert!(capturing.stop(PATIENCE).success());
}

#[test]
fn changes_that_only_the_journal_has_are_in_the_promoted_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, _) = certificate();
    let all: Vec<TeleportItem> = items(5).into_iter().chain(cluster(&certificate)).collect();
    let source = SqliteDb::create(folder.path().join("src"), &all);
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!(
        "name: captured\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new("promote-journal", &yaml);
    capture_one_change(&site, |item| source.put(item));
    std::fs::rename(folder.path().join("src"), folder.path().join("away")).unwrap();
    site.configure(&format!("{yaml}journal: {{ enabled: false }}\n"));
    let refused = site.run("promote", &["--source-lost"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("set `enabled: true`"),
        "{}",
        refused.stderr
    );
    site.configure(&yaml);
    assert_eq!(
        receipt(&site.run("promote", &["--source-lost", "--json"]))["promoted"],
        true
    );
    assert!(
        sink.dump(now_us())
            .iter()
            .any(|line| line.starts_with(&hex(b"/captured")))
    );
}

#[test]
fn last_changes_that_remove_the_authorities_are_never_promoted() {
    for brake in [true, false] {
        last_changes_remove_the_authorities(brake);
    }
}

fn last_changes_remove_the_authorities(brake: bool) {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &cluster_items());
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "promote-wiped",
        &format!(
            "name: captured\nsrc: {}\ndst: {}\nbrake: {{ enabled: {brake} }}",
            source.yaml(),
            sink.yaml()
        ),
    );
    capture_one_change(&site, |item| {
        cluster_items()
            .iter()
            .filter(|one| one.key.starts_with("/authorities/"))
            .for_each(|one| source.delete(&one.key));
        source.put(item);
    });
    if brake {
        assert_says(&site.run("promote", &["--source-lost"]), 0, &["REWOUND"]);
        return assert_eq!(
            sink.query("select count(*) from kv where key like '/authorities/%'"),
            "2"
        );
    }
    let refused = site.run("promote", &["--source-lost"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("after the source's last"),
        "{}",
        refused.stderr
    );
    assert_ne!(site.run("gate", &[]).code, Some(0));
}

/// A lost region may accept connections and say nothing. Each request to it would wait for its timeout.
#[test]
#[ignore = "make test-long"]
fn a_silent_source_does_not_delay_the_last_changes_of_the_journal() {
    let folder = tempfile::tempdir().unwrap();
    let source = PgDb::create(postgres::primary(), "promote_silent", &cluster_items());
    let way = FaultProxy::to(postgres::primary().port);
    let sink = SqliteDb::at(folder.path());
    let yaml = format!(
        "src: {}\ndst: {}\njournal: {{ enabled: true }}\n",
        source.yaml_by(way.port),
        sink.yaml()
    );
    let site = TestSite::new("promote-silent", &format!("name: promote-silent\n{yaml}"));
    capture_one_change(&site, |item| source.put(item));
    way.set(NetworkFault::Silent);
    site.timing("answer=2s,leave=1s");
    let done = receipt(&site.run("promote", &["--source-lost", "--json"]));
    assert!(
        sink.dump(now_us())
            .iter()
            .any(|line| line.starts_with(&hex(b"/captured"))),
        "{}",
        site.log()
    );
    assert!(done["seconds"].as_f64().unwrap() < 30.0, "{}", site.log());
}

/// Only the source knows which tables are copies.
#[test]
#[ignore = "make test-long"]
fn copies_of_tables_are_promoted_although_their_source_is_lost() {
    let server = postgres::own("promote-raw", &[]);
    let source = PgDb::empty(server, "promote_raw");
    let sink = PgDb::empty(postgres::secondary(), "promote_raw");
    source.run("create table t (id int primary key, v text); insert into t values (1, 'a')");
    let yaml = raw_sides(&source, &sink);
    let site = TestSite::new("promote-raw", &yaml);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    server.kill();
    assert_eq!(
        receipt(&site.run("promote", &["--source-lost", "--json"]))["promoted"],
        true
    );
    outlives_promotion(&site, running);
    writes_nothing(&site);
    assert_eq!(sink.run("select * from t"), "1|a");
}

#[test]
fn a_forgotten_pipeline_leaves_only_data() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = |sink: &SqliteDb| {
        format!(
            "name: given-up\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        )
    };
    let site = TestSite::new("forget", &yaml(&sink));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let refused = site.run("forget", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("stop it first"),
        "{}",
        refused.stderr
    );
    assert!(running.stop(PATIENCE).success());
    let state = site.folder().join("state/given-up");
    site.configure(&yaml(&SqliteDb::at(folder.path().join("other"))));
    let refused = site.run("forget", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("another `name`"),
        "{}",
        refused.stderr
    );
    assert!(state.join("journal").is_dir());
    site.configure(&yaml(&sink));
    std::fs::write(state.join("replaced.jsonl"), "{}\n").unwrap();
    assert!(
        site.done("forget", &[])["what"]
            .as_str()
            .unwrap()
            .contains("except replaced.jsonl")
    );
    let left: Vec<_> = std::fs::read_dir(&state)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .filter(|name| name != ".gitignore")
        .collect();
    assert_eq!(left, ["replaced.jsonl"], "the journal holds private keys");
    assert_eq!(
        sink.query("select name from sqlite_schema where name like 'driftless%'"),
        ""
    );
    assert!(sink.dump(now_us()) == source.dump(now_us()));
}

#[test]
fn a_journal_stays_while_another_pipeline_uses_it() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let to = |name: &str| {
        let sink = SqliteDb::at(folder.path().join(name));
        format!(
            "- {{ name: {name}, src: {}, dst: {} }}\n",
            source.yaml(),
            sink.yaml()
        )
    };
    let site = TestSite::new(
        "forget-shared",
        &format!("reader: one\npipelines:\n{}{}", to("one"), to("two")),
    );
    let running = site.start("run", &["-p", "two"]);
    site.wait("the second replica is complete", PATIENCE, || {
        site.done("status", &["-p", "two"])["pipelines"][0]["consistent"] == true
    });
    let one = site.folder().join("state/one");
    let two = site.folder().join("state/two");
    let refused = site.run("forget", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("stop it first"),
        "{}",
        refused.stderr
    );
    site.done("forget", &["-p", "one"]);
    assert!(one.join("journal").is_dir() && two.is_dir());
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    site.done("forget", &[]);
    assert!(!one.exists() && !two.exists());
}

/// Copies a folder and everything in it.
fn copy(from: &std::path::Path, to: &std::path::Path) {
    let done = Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status()
        .unwrap();
    assert!(done.success(), "copy {}", from.display());
}

/// A complete copy, and the folder with both stores.
fn copied(name: &str) -> (tempfile::TempDir, TestSite) {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, _) = certificate();
    // Items that expire would change the copy by themselves.
    let lasting = items(50).into_iter().filter(|item| item.expires.is_none());
    let source = SqliteDb::create(
        folder.path().join("src"),
        &lasting.chain(cluster(&certificate)).collect::<Vec<_>>(),
    );
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        name,
        &format!(
            "name: {name}\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    (folder, site)
}

/// A complete copy whose source is lost, and the folder with it.
fn lost_source(name: &str) -> (tempfile::TempDir, TestSite) {
    let (folder, site) = copied(name);
    std::fs::rename(folder.path().join("src"), folder.path().join("away")).unwrap();
    (folder, site)
}

/// Promotes a copy in each of several rounds, after `disturb`, which gets the round's number. Every round must end
/// like an undisturbed one.
fn promote_disturbed(
    (folder, site): (tempfile::TempDir, TestSite),
    rounds: usize,
    disturb: impl Fn(&TestSite, usize),
) {
    let state = site.folder().join("state");
    let sink = folder.path().join("dst");
    let old_state = folder.path().join("old-state");
    let old_sink = folder.path().join("old-dst");
    copy(&state, &old_state);
    copy(&sink, &old_sink);
    let mut expected = None;
    for round in 0..=rounds {
        for (old, new) in [(&old_state, &state), (&old_sink, &sink)] {
            std::fs::remove_dir_all(new).unwrap();
            copy(old, new);
        }
        if round > 0 {
            disturb(&site, round);
        }
        let done = receipt(&site.run("promote", &["--source-lost", "--json"]));
        assert_eq!(done["promoted"], true, "round {round}");
        assert_eq!(site.run("gate", &[]).code, Some(0));
        let db = SqliteDb::at(&sink);
        let end = (
            db.dump(now_us()),
            db.query("select name from sqlite_schema order by name"),
        );
        assert_eq!(
            *expected.get_or_insert_with(|| end.clone()),
            end,
            "round {round}"
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn a_promotion_that_was_killed_is_finished_by_the_next_one() {
    const STEPS: [&str; 4] = [
        "promote-confirmed",
        "promote-fenced",
        "promote-marked",
        "promote-releasing",
    ];
    for (copy, options) in [
        (lost_source("promote-killed"), &["--source-lost"][..]),
        (copied("promote-killed-source"), &[]),
    ] {
        promote_disturbed(copy, STEPS.len(), |site, round| {
            site.spawn_until(site.command("promote", options), STEPS[round - 1], 1)
                .kill();
        });
    }
}

#[test]
#[ignore = "make test-long"]
fn a_copy_that_differs_is_refused_and_remembered() {
    let (folder, site) = copied("promote-differs");
    SqliteDb::at(folder.path().join("dst")).delete("/apps/foo");
    let refused = site.run("promote", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("(items: 1)"),
        "{}",
        refused.stderr
    );
    assert_says(&site.run("promote", &["--dry-run"]), 2, &["(items: 1)"]);
    let found = "found that the replica differs from the source (rows: 1)";
    assert!(
        site.status()["reason"].to_string().contains(found),
        "{}",
        site.log()
    );
    let source = folder.path().join("src");
    let away = folder.path().join("away");
    std::fs::rename(&source, &away).unwrap();
    assert!(
        site.done("promote", &["--dry-run", "--source-lost"])["warnings"]
            .to_string()
            .contains(found),
        "{}",
        site.log()
    );
    std::fs::rename(&away, &source).unwrap();
    site.done("verify", &["--repair"]);
    assert!(
        !site.status()["reason"].to_string().contains(found),
        "{}",
        site.log()
    );
}

#[test]
#[ignore = "make test-long"]
fn a_process_that_waits_for_its_lost_source_is_stopped() {
    let (_folder, site) = lost_source("promote-waiting");
    let waiting = site.start("run", &[]);
    let owner = site.folder().join("state/promote-waiting/control.sock");
    site.wait("the process to wait for its source", PATIENCE, || {
        owner.exists()
    });
    assert_eq!(
        receipt(&site.run("promote", &["--source-lost", "--json"]))["promoted"],
        true
    );
    outlives_promotion(&site, waiting);
}

#[test]
fn two_operators_promote_at_once() {
    promote_disturbed(lost_source("promote-twice"), 3, |site, _| {
        let both = [(); 2].map(|()| site.start("promote", &["--source-lost"]));
        let codes = both.map(|one| one.ended(PATIENCE).code());
        assert!(codes.contains(&Some(0)), "{codes:?}");
    });
}

#[test]
#[ignore = "make test-long"]
fn a_rewind_of_an_outdated_replica_keeps_the_history_that_it_came_from() {
    let site = TestSite::new("outdated-rewind", "");
    let source = side(&site, "sqlite", "src", Some(&cluster_items()));
    let replica = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!("src: {}\ndst: {}", source.yaml(), replica.yaml()));
    let follow = || {
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        running
    };

    follow().stop(PATIENCE);
    let dump = site.folder().join("dump");
    replica.run(&format!(".backup {}", dump.display()));
    for command in ["promote", "failback", "promote", "failback"] {
        site.done(command, &[]);
    }

    let running = follow();
    site.wait("the history has begun", PATIENCE, || {
        // Not through `run`: the value is planted, and must stay out of the log.
        let mut show = site.command("show", &["/cluster_configuration/name"]);
        show.output().unwrap().status.success()
    });
    let [first, second, _] = ["one", "two", "three"].map(|name| {
        source.set(&format!("/roles/{name}/params"), r#"{"kind":"role"}"#);
        site.until_caught_up(PATIENCE);
        jiff::Timestamp::now().to_string()
    });
    running.stop(PATIENCE);

    replica.run(&format!(".restore {}", dump.display()));
    site.done("promote", &["--to", "dst", "--at", &second]);
    assert_says(
        &site.run("show", &["role/one", "--at", &first]),
        0,
        &["role"],
    );
}

#[test]
fn the_slower_of_two_operators_keeps_the_first_receipt() {
    let (_folder, site) = lost_source("promote-slower");
    let slower = site.spawn_until(
        site.command("promote", &["--source-lost"]),
        "promote-confirmed",
        1,
    );
    site.done("promote", &["--source-lost"]);
    let first = site.done("promote", &["--dry-run"]);
    slower.thaw();
    assert_eq!(slower.ended(PATIENCE).code(), Some(0), "{}", site.log());
    assert_eq!(site.done("promote", &["--dry-run"]), first);
}

/// The journal sends a transaction of several batches again, while `promote` already watches for writes.
#[test]
#[ignore = "make test-long"]
fn a_source_is_quiet_although_the_journal_repeats_its_last_large_transaction() {
    let source = PgDb::create(postgres::primary(), "repeated", &cluster_items());
    let site = TestSite::new("repeated", "");
    let sink = SqliteDb::at(site.folder().join("dst"));
    let src = source.yaml_by(source.server.port);
    site.configure(&format!(
        "name: repeated\nsrc: {src}\ndst: {}\n",
        sink.yaml()
    ));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.run(
        "insert into kv select ('/nodes/' || n)::bytea, repeat(md5(n::text), 30)::bytea, null, gen_random_uuid()
         from generate_series(1, 40000) n",
    );
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    assert_eq!(
        site.done("promote", &["--servers-stopped"])["promoted"],
        true
    );
    assert_eq!(sink.query("select count(*) from kv"), "40003");
}

/// Returns a site whose `run` has caught up. Only writes move the head of an etcd.
fn beside_run(name: &str) -> (TestSite, RunningProgram, [RouteSide; 2]) {
    let site = TestSite::new(name, "");
    let source = side(&site, "etcd", name, Some(&cluster_items()));
    let replica = side(&site, "sqlite", "dst", None);
    site.configure(&format!("src: {}\ndst: {}", source.yaml(), replica.yaml()));

    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    (site, running, [source, replica])
}

#[test]
fn a_write_after_the_comparison_beside_a_running_process_is_not_lost() {
    let (site, _running, [source, replica]) = beside_run("promote-late-write");
    let promotion = site.spawn_until(site.command("promote", &[]), "promote-compared", 1);
    source.set("/locks/late", "{}");
    promotion.thaw();

    assert_eq!(promotion.ended(PATIENCE).code(), Some(0), "{}", site.log());
    source.assert_in(&replica);
}

#[test]
#[ignore = "make test-long"]
fn a_write_is_not_lost_while_another_pipeline_is_compared() {
    for is_running in [true, false] {
        let site = TestSite::new("promote-waiting", "");
        let mut yaml = "pipelines:\n".to_owned();
        let [(source, replica), _] = [("small", 0), ("large", 50_000)].map(|(name, items)| {
            // Each has its own server, so that a write moves only its own head.
            let source = RouteSide::pg(postgres::own(name, &[]), name, Some(&cluster_items()));
            if let RouteSide::Pg(db) = &source {
                crate::support::measurement::fill(db, items);
            }
            let replica = side(&site, "sqlite", name, None);
            yaml += &format!(
                "- {{ name: {name}, src: {}, dst: {} }}\n",
                source.yaml(),
                replica.yaml()
            );
            (source, replica)
        });
        site.configure(&yaml);

        let running = site.start("run", &[]);
        site.wait("both are copied", PATIENCE, || {
            site.log().matches("is consistent").count() >= 2
        });
        let _running = is_running.then_some(running);

        let promotion = site.spawn_until(site.command("promote", &[]), "promote-compared", 2);
        source.set("/locks/late", "{}");
        promotion.thaw();

        if promotion.ended(PATIENCE).code() != Some(0) {
            assert!(
                site.log().contains("its stream has brought new rows"),
                "{}",
                site.log()
            );
            site.done("promote", &[]);
        }
        source.assert_in(&replica);
    }
}

#[test]
fn an_item_that_the_replica_cannot_hold_costs_no_second_comparison() {
    let site = TestSite::new("promote-left-out", "");
    let source = side(&site, "sqlite", "src", Some(&cluster_items()));
    let replica = side(&site, "etcd", "promote_left_out", None);
    site.configure(&format!("src: {}\ndst: {}", source.yaml(), replica.yaml()));
    // etcd cannot hold an empty value for Teleport.
    source.set("/empty", "");

    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let promoted = site.run("promote", &[]);

    assert_says(&promoted, 0, &["that its backend cannot hold"]);
    let has_run = promoted.stderr.contains("claimed the pipeline");
    assert!(!has_run, "{}", promoted.stderr);
}

#[test]
fn a_replica_at_the_head_of_its_source_is_still_compared() {
    let (site, _running, [_source, replica]) = beside_run("promote-at-head");
    replica.set("/roles/intruder/params", "{}");
    assert_says(&site.run("promote", &[]), 2, &["the replica differs"]);
}

#[test]
#[ignore = "make test-long"]
fn a_writer_that_begins_at_the_prompt_is_noticed_beside_a_running_process() {
    let (site, running, [source, _replica]) = beside_run("promote-late-writer");
    running.stop(PATIENCE);
    site.timing("tick=2s,quiet=3s");
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let promotion = site.spawn_until(site.command("promote", &[]), "promote-confirmed", 1);
    let writer = ClusterWorkload::start(&source, std::time::Duration::from_millis(200));
    site.wait("the writer writes", PATIENCE, || !source.hot().is_empty());
    promotion.thaw();

    assert_eq!(promotion.ended(PATIENCE).code(), Some(2), "{}", site.log());
    writer.finish();
}
