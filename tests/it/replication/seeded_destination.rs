//! Destinations that other tools have filled with an older state of the source. driftless must write only
//! the differences.

use std::collections::BTreeSet;

use driftless_testkit::boto::{DynamoDb, DynamoServer, lines, simulated};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::output::assert_says;
use crate::support::refusals::assert_refuses;

/// The differences between a source and an older state of it: changed, missing and additional items.
struct SeedDrift {
    source: Vec<TeleportItem>,
    seed: Vec<TeleportItem>,
    /// The keys that differ between both sides.
    keys: BTreeSet<String>,
}

fn drift(count: usize) -> SeedDrift {
    let all: Vec<TeleportItem> = items(count)
        .into_iter()
        .filter(|item| !item.key.contains("expired"))
        .collect();
    let plain =
        |item: &&TeleportItem| item.key.starts_with("/apps/") || item.key.starts_with("/nodes/");
    let changed: Vec<String> = all
        .iter()
        .filter(plain)
        .map(|item| item.key.clone())
        .take(9)
        .collect();
    let (older, missing) = changed.split_at(5);
    let mut seed: Vec<TeleportItem> = all
        .iter()
        .filter(|item| !missing.contains(&item.key))
        .cloned()
        .collect();
    for item in seed.iter_mut().filter(|item| older.contains(&item.key)) {
        item.value = Some(b"older".to_vec());
    }
    let extra = (0..3).map(|n| TeleportItem {
        key: format!("/gone/{n}"),
        ..all[0].clone()
    });
    let extra: Vec<TeleportItem> = extra.collect();
    let keys = changed
        .iter()
        .cloned()
        .chain(extra.iter().map(|item| item.key.clone()))
        .collect();
    seed.extend(extra);
    SeedDrift {
        source: all,
        seed,
        keys,
    }
}

/// Creates a table with these items and a stream, which records every write.
fn seeded(server: &'static DynamoServer, hint: &str, items: &[TeleportItem]) -> DynamoDb {
    let db = DynamoDb::create_at(server, hint, &[]);
    let stream = json!({"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"});
    server.call(
        "update_table",
        &json!({"TableName": db.table, "StreamSpecification": stream}),
    );
    db.fill(items);
    db
}

/// The keys of all writes in the table's stream, without the first `before` ones.
fn written(db: &DynamoDb, before: usize) -> Vec<String> {
    let world = db
        .server
        .service
        .simulate("world", &json!({"table": db.table, "records": true}));
    let shards = world["streams"][0]["shards"].as_array().unwrap().clone();
    let records = shards
        .iter()
        .flat_map(|shard| shard["content"].as_array().unwrap().clone());
    let path = |record: serde_json::Value| {
        record["keys"]["FullPath"]["S"].as_str().unwrap()["teleport".len()..].to_owned()
    };
    records.map(path).skip(before).collect()
}

#[test]
#[ignore = "make test-long"]
fn a_table_restored_by_other_tools_is_completed_and_followed() {
    let server = simulated(&json!({}));
    let drift = drift(600);
    let source = PgDb::create(postgres::primary(), "seeded", &drift.source);
    let sink = seeded(server, "seeded", &drift.seed);
    let before = written(&sink, 0).len();
    let yaml = format!(
        "name: seeded\nsrc: {{ type: postgresql, conn_string: {:?} }}\ndst: {}\n",
        source.url(),
        sink.yaml()
    );
    let site = TestSite::new("seeded", &yaml);
    // Without `snapshot: diff`, the destination is refused as before, and nothing is written.
    for verb in ["run", "clone"] {
        let refused = site.run(verb, &[]);
        assert_eq!(refused.code, Some(2), "{}", refused.stderr);
        assert!(
            refused.stderr.contains("already holds"),
            "{}",
            refused.stderr
        );
    }
    assert_eq!(site.run("check", &["-v"]).code, Some(1));
    site.configure(&format!("{yaml}snapshot: diff\n"));
    let checked = site.run("check", &["-v"]);
    assert_says(&checked, 0, &[]);
    assert!(
        checked.stdout.contains("removes what the source lacks"),
        "{}",
        checked.stdout
    );
    assert_eq!(written(&sink, before), [""; 0]);

    let running = site.start("run", &[]);
    let status = site.until_caught_up(PATIENCE);
    assert_eq!(
        (status["gaps"].as_u64(), status["changes"].as_u64()),
        (Some(0), Some(12)),
        "{status}"
    );
    assert!(!site.log().contains(r#""state":"gap""#), "{}", site.log());
    let found = written(&sink, before);
    assert_eq!(
        found.len(),
        drift.keys.len(),
        "each difference is written once: {found:?}"
    );
    assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), drift.keys);
    assert!(lines(&source.dump(now_us())) == sink.dump(now_us()));
    source.run("update kv set value = 'followed' where key = '/apps/foo'; delete from kv where key = '/apps/foo-bar'");
    site.until_caught_up(PATIENCE);
    assert!(lines(&source.dump(now_us())) == sink.dump(now_us()));
    assert!(running.stop(PATIENCE).success());
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
#[ignore = "make test-long"]
fn a_killed_copy_by_difference_is_finished_with_any_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let server = simulated(&json!({}));
    let drift = drift(600);
    let source = SqliteDb::create(folder.path().join("src"), &drift.source);
    let sink = seeded(server, "seeded", &drift.seed);
    let before = written(&sink, 0).len();
    let yaml = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());
    let site = TestSite::new("seeded-killed", &format!("{yaml}snapshot: diff\n"));
    // Kills the program right after the pin, before it can write what it finds.
    site.start_until("resync-page", 1).kill();
    site.configure(&yaml);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    assert!(lines(&source.dump(now_us())) == sink.dump(now_us()));
    assert_eq!(
        written(&sink, before).into_iter().collect::<BTreeSet<_>>(),
        drift.keys
    );
}

#[test]
fn a_file_restored_by_other_tools_gets_only_the_differences() {
    let folder = tempfile::tempdir().unwrap();
    let drift = drift(600);
    let source = SqliteDb::create(folder.path().join("src"), &drift.source);
    let sink = SqliteDb::create(folder.path().join("dst"), &drift.seed);
    sink.run("create table told (key text)");
    for (event, row) in [("insert", "new"), ("update", "new"), ("delete", "old")] {
        sink.run(&format!(
            "create trigger told_{event} after {event} on kv begin insert into told values ({row}.key); end"
        ));
    }
    let yaml = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());
    let site = TestSite::new("seeded-file", &format!("{yaml}snapshot: diff\n"));
    let done = site.done("clone", &[]);
    assert_eq!(
        done["items"].as_u64(),
        Some(source.dump(now_us()).len() as u64),
        "{done}"
    );
    let written =
        |done: &Value| done["written"].as_u64().unwrap() + done["removed"].as_u64().unwrap();
    assert_eq!(written(&done), drift.keys.len() as u64, "{done}");
    let told = |sink: &SqliteDb| {
        sink.query("select distinct key from told")
            .lines()
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(drift.keys, told(&sink));
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    // A second copy finds no differences, so it writes nothing.
    sink.run("delete from told");
    let done = site.done("clone", &[]);
    assert_eq!(
        done["items"].as_u64(),
        Some(source.dump(now_us()).len() as u64),
        "{done}"
    );
    assert_eq!((written(&done), told(&sink)), (0, BTreeSet::new()));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.delete("/apps/foo");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    assert_eq!(told(&sink), BTreeSet::from(["/apps/foo".to_owned()]));
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
}

#[test]
fn an_empty_destination_is_copied_despite_snapshot_diff() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(300));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!(
        "src: {}\ndst: {}\nsnapshot: diff\n",
        source.yaml(),
        sink.yaml()
    );
    let site = TestSite::new("seeded-empty", &yaml);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    assert!(
        site.log().contains("initial snapshot is complete"),
        "{}",
        site.log()
    );
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
}

/// The item with the cluster's name, which Teleport writes at a cluster's first start.
fn cluster(id: &str) -> TeleportItem {
    let value = json!({"kind": "cluster_name", "version": "v2", "metadata": {"name": "cluster-name"},
        "spec": {"cluster_name": "example.com", "cluster_id": id}});
    let value = Some(value.to_string().into_bytes());
    TeleportItem {
        key: "/cluster_configuration/name".into(),
        value,
        expires: None,
        revision: String::new(),
    }
}

#[test]
fn a_destination_without_the_clusters_name_must_hold_an_older_state() {
    let folder = tempfile::tempdir().unwrap();
    let held = [items(20), vec![cluster("one")]].concat();
    let source = SqliteDb::create(folder.path().join("src"), &held);
    let revised = |item: &TeleportItem| TeleportItem {
        revision: "another".into(),
        ..item.clone()
    };
    let alike: Vec<TeleportItem> = held.iter().map(revised).collect();
    let strange: Vec<TeleportItem> = alike[..20]
        .iter()
        .map(|item| TeleportItem {
            key: format!("/other{}", item.key),
            ..item.clone()
        })
        .collect();
    for (name, seed, code) in [("strange", &strange, 2), ("alike", &alike, 0)] {
        let sink = SqliteDb::create(folder.path().join(name), seed);
        let before = sink.dump(now_us());
        let site = TestSite::new(
            name,
            &format!(
                "src: {}\ndst: {}\nsnapshot: diff\n",
                source.yaml(),
                sink.yaml()
            ),
        );
        let done = site.run("clone", &[]);
        assert_eq!(done.code, Some(code), "{name}: {}", done.stderr);
        assert!(
            code == 0 || done.stderr.contains("of the compared rows have expired"),
            "{}",
            done.stderr
        );
        assert_same(
            &if code == 0 {
                source.dump(now_us())
            } else {
                before
            },
            &sink.dump(now_us()),
        );
    }
}

#[test]
fn a_copy_survives_when_another_cluster_replaces_its_source() {
    let folder = tempfile::tempdir().unwrap();
    let place = folder.path().join("src");
    let ours = cluster("planted-one");
    let other = cluster("planted-other");
    let role = crate::support::cluster::item("/roles/newer/params", &serde_json::json!({}));
    let all: Vec<TeleportItem> = items(300).into_iter().chain([ours.clone(), role]).collect();
    let source = SqliteDb::create(&place, &all);
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "stranger",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
    let copied = sink.dump(now_us());
    assert_same(&source.dump(now_us()), &copied);
    // The region is lost. Its address now leads to an empty cluster, another cluster, or a part of the old one.
    let begun: [(&[TeleportItem], &str); 3] = [
        (&[], "no longer holds the cluster that was copied"),
        (&[other, all[0].clone()], "is another cluster"),
        (&all[..5], "no longer holds the cluster that was copied"),
    ];
    for (held, why) in begun {
        std::fs::remove_dir_all(&place).unwrap();
        SqliteDb::create(&place, held);
        let checked = site.run("check", &["-v"]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains(why),
            "{}{}",
            checked.stdout,
            checked.stderr
        );
        // For the other two, `run` holds; see `source_states.rs`.
        let run = why.contains("another").then_some(("run", &[][..]));
        for (verb, options) in [("clone", &[][..]), ("verify", &["--repair"])]
            .into_iter()
            .chain(run)
        {
            let said = assert_refuses(&site, verb, options, &[why]);
            assert!(!said.contains("planted-"), "{verb}: {said}");
            assert_same(&copied, &sink.dump(now_us()));
        }
    }
    // The same cluster, restored from an older backup, is followed once the operator gives up the newer items.
    std::fs::remove_dir_all(&place).unwrap();
    let older: Vec<TeleportItem> = items(200).into_iter().chain([ours]).collect();
    let source = SqliteDb::create(&place, &older);
    let running = site.start("run", &[]);
    crate::support::brake::held(&site);
    assert_same(&copied, &sink.dump(now_us()));
    crate::support::output::assert_says(&site.run("check", &["-v"]), 1, &["the brake holds"]);
    site.done("resume", &[]);
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(running.stop(PATIENCE).success());
}

/// Copies, then deletes everything from the copy while no replicator runs. The next start must bring it back.
fn comes_back(name: &str, src: &str, dst: &str, remove: impl FnOnce(), look: impl Fn() -> String) {
    let site = TestSite::new(name, &format!("name: {name}\nsrc: {src}\ndst: {dst}\n"));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let whole = look();
    remove();
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(look(), whole, "{name}: {}", site.log());
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn tables_dropped_from_a_copy_are_copied_again() {
    let source = PgDb::create(postgres::primary(), "seeded_gone", &items(50));
    source.run(
        "create table t (id int primary key, v text); insert into t select i, 'v' || i from generate_series(1, 9) i",
    );
    let side = |db: &PgDb, more: &str| {
        format!("{{ type: postgresql, conn_string: {:?}{more} }}", db.url())
    };

    let count = "select count(*) from kv";
    let folder = tempfile::tempdir().unwrap();
    let file = SqliteDb::at(folder.path().join("copy"));
    comes_back(
        "gone-file",
        &side(&source, ""),
        &file.yaml(),
        || file.run("drop table kv"),
        || file.query(count),
    );
    let sink = PgDb::empty(postgres::secondary(), "seeded_gone");
    let remove = || drop(sink.run("drop table kv"));
    comes_back(
        "gone-pg",
        &side(&source, ""),
        &side(&sink, ""),
        remove,
        || sink.run(count),
    );

    let sink = PgDb::empty(postgres::secondary(), "seeded_gone_raw");
    let src = side(&source, ", layout: raw, tables: [public.t]");
    let dst = side(&sink, ", layout: raw");
    comes_back(
        "gone-raw",
        &src,
        &dst,
        || drop(sink.run("drop table t")),
        || sink.run("select t::text from t order by id"),
    );
}
