//! `replay --test-cluster`, by the recipe in docs/how-to/test-cluster.md. `openssl` computes the expected pseudonyms.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, hex, now_us, uuid};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{paths, postgres};
use serde_json::{Value, json};

use crate::support::filtered_cluster::files_with;
use crate::support::finished_journal::{FinishedJournal, RestoreBackend};
use crate::support::output::assert_says;

const ALICE: &str = "planted-alice";
const BOB: &str = "planted-bob@corp.example";
const CAROL: &str = "planted-carol";

fn item(key: &str, value: &Value) -> TeleportItem {
    TeleportItem {
        key: key.to_owned(),
        value: Some(value.to_string().into_bytes()),
        expires: None,
        revision: uuid(1),
    }
}

fn resource(key: &str, kind: &str, name: &str, spec: &Value) -> TeleportItem {
    item(
        key,
        &json!({ "kind": kind, "metadata": { "name": name }, "spec": spec }),
    )
}

fn user(name: &str, by: &str) -> TeleportItem {
    let traits =
        json!({ "logins": [name, "root"], "groups": ["dev"], "manager": [by], "db_users": null });
    let spec =
        json!({ "roles": ["dev"], "traits": traits, "created_by": { "user": { "name": by } } });
    resource(&format!("/web/users/{name}/params"), "user", name, &spec)
}

/// A cluster's name, an authority, and an account.
fn cluster(id: &str) -> Vec<TeleportItem> {
    let new = "req -x509 -nodes -newkey ed25519 -subj /CN=ca -keyout /dev/null";
    let cert = sh(Command::new("sh").args(["-c", &format!("openssl {new} | base64 -w0")]));
    let keys = json!({ "active_keys": { "tls": [{ "cert": cert, "key": "c2VjcmV0" }] } });
    vec![
        item(
            "/cluster_configuration/name",
            &json!({ "spec": { "cluster_name": "c", "cluster_id": id } }),
        ),
        item("/authorities/host/c", &json!({ "spec": keys })),
        user(id, id),
    ]
}

/// Items that name people. The last two are a lock and an access request.
fn references(alice: &str, bob: &str, list: &str, prose: &str) -> Vec<TeleportItem> {
    let rule = format!(
        r#"equals(user.metadata.name, "{alice}") || contains(user.spec.traits["manager"], "{bob}")"#
    );
    let rules =
        json!([{ "where": rule }, { "where": r#"contains(user.spec.traits["groups"], "dev")"# }]);
    let allow = json!({
        "logins": [alice, "{{internal.logins}}"], "impersonate": { "users": [bob] }, "rules": rules,
        "node_labels_expression": format!(r#"labels["env"] == "dev" && user.metadata.name == "{alice}""#),
        "request": { "claims_to_roles": [{ "claim": "manager", "value": bob, "roles": ["dev"] }] },
    });
    let member = json!({ "access_list": list, "name": bob, "added_by": alice, "reason": prose });
    let request = json!({ "user": bob, "roles": ["dev"], "reviews": [{ "author": alice }], "request_reason": prose });
    vec![
        resource(
            "/roles/dev/params",
            "role",
            "dev",
            &json!({ "allow": allow }),
        ),
        resource(
            &format!("/access_list/{list}"),
            "access_list",
            list,
            &json!({ "owners": [{ "name": alice }] }),
        ),
        resource(
            &format!("/access_list_member/{list}/{bob}"),
            "access_list_member",
            bob,
            &member,
        ),
        resource(
            "/locks/1",
            "lock",
            "1",
            &json!({ "target": { "user": bob }, "created_by": alice, "message": prose }),
        ),
        resource("/access_requests/1/params", "access_request", "1", &request),
    ]
}

/// Alice is always there. Bob has joined at moment 0, Carol at 1, and Bob has left at 2.
fn production(folder: &tempfile::TempDir) -> (FinishedJournal, Vec<TeleportItem>) {
    let items = [
        cluster(ALICE),
        references(ALICE, BOB, "ops", "ask planted-alice"),
    ]
    .concat();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items));
    let past = FinishedJournal::made("test-cluster", source, 3, |db, round| {
        match round {
            0 => db.put(&user(BOB, ALICE)),
            1 => db.put(&user(CAROL, BOB)),
            2 => db.delete(&format!("/web/users/{BOB}/params")),
            _ => db.put(&user("planted-late", ALICE)),
        }
        1
    });
    (past, items)
}

fn sh(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Returns a code block of the page, with this test's name, paths and times.
fn printed(past: &FinishedJournal, language: &str, number: usize) -> String {
    let page = include_str!("../../../docs/how-to/test-cluster.md").replace("\n   ", "\n");
    let block = page
        .split("```")
        .filter_map(|block| block.strip_prefix(language))
        .nth(number)
        .unwrap();
    let folder = past.site.folder().display();
    block
        .replace("name: cluster", "name: s")
        .replace("/var/lib/driftless", &format!("{folder}/state"))
        .replace("/srv/test", &folder.to_string())
        .replace("2026-04-01T12:00:00Z", &past.moments[0].at)
        .replace("2026-04-01T13:00:00Z", &past.moments[2].at)
}

fn shell(past: &FinishedJournal, script: &str) -> String {
    let script = format!("driftless() {{ '{}' \"$@\"; }}\n{script}", paths::program());
    sh(Command::new("sh")
        .args(["-ec", &script])
        .current_dir(past.site.folder()))
}

fn pseudonym(past: &FinishedJournal, name: &str) -> String {
    let of = |part| shell(past, &printed(past, "console", 1).replace("alice", part));
    let is_sign = |c: char| !c.is_alphanumeric();
    name.split_inclusive(is_sign)
        .map(|part| {
            let word = part.trim_end_matches(is_sign);
            of(word) + &part[word.len()..]
        })
        .collect()
}

fn contents(db: &SqliteDb) -> BTreeMap<String, Value> {
    serde_json::from_str(
        &db.query("select json_group_object(cast(key as text), json(cast(value as text))) from kv"),
    )
    .unwrap()
}

fn decoded(item: &TeleportItem) -> (String, Value) {
    (
        item.key.clone(),
        serde_json::from_slice(item.value.as_ref().unwrap()).unwrap(),
    )
}

fn period(past: &FinishedJournal, since: usize, until: usize) -> [&str; 7] {
    let at = |moment: usize| past.moments[moment].at.as_str();
    [
        "--test-cluster",
        "--pseudonyms",
        "state/pseudonyms.key",
        "--since",
        at(since),
        "--until",
        at(until),
    ]
}

#[test]
#[ignore = "make test-long"]
fn the_recipe_works_as_printed() {
    let folder = tempfile::tempdir().unwrap();
    let (past, _) = production(&folder);
    let own = cluster("tester");
    let test = SqliteDb::create(past.site.folder().join("backend"), &own);
    let fill = |more: &str| {
        std::fs::write(
            past.site.folder().join("test.yaml"),
            printed(&past, "yaml", 0) + more,
        )
        .unwrap();
        assert!(
            shell(&past, &printed(&past, "console", 0))
                .starts_with("s: replayed 2 changes committed from")
        );
        assert!(
            !String::from_utf8_lossy(&std::fs::read(test.file()).unwrap()).contains("planted-")
        );
        contents(&test)
    };
    let filled = fill("");
    let [alice, bob, carol, list] = [ALICE, BOB, CAROL, "ops"].map(|name| pseudonym(&past, name));
    let users = [user(&alice, &alice), user(&carol, &bob)];
    let others = references(&alice, &bob, &list, "redacted");
    let mut expected: BTreeMap<_, _> = own
        .iter()
        .chain(&users)
        .chain(&others[..3])
        .map(decoded)
        .collect();
    assert_eq!(filled, expected);
    assert_eq!(
        fill("include: [/authorities/]\n"),
        expected,
        "a replica's `include` must bring no secrets"
    );
    let key = past.site.folder().join("state/pseudonyms.key");
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    expected.extend(others.iter().map(decoded));
    for user in users {
        expected.get_mut(&user.key).unwrap()["spec"]["traits"]["logins"] = json!(["tester"]);
    }
    assert_eq!(fill(&printed(&past, "yaml", 1)), expected);
}

#[test]
#[ignore = "make test-long"]
fn any_period_may_follow_a_finished_or_killed_one() {
    let folder = tempfile::tempdir().unwrap();
    let (past, _) = production(&folder);
    for test in [
        past.empty("test"),
        RestoreBackend::Pg(PgDb::empty(postgres::secondary(), "test_cluster")),
    ] {
        past.aim(&test, "");
        let has = |name: &str| {
            let key = hex(format!("/web/users/{}/params", pseudonym(&past, name)).as_bytes());
            test.dump(now_us()).iter().any(|line| line.contains(&key))
        };
        let replay = |since, until| {
            past.site.done("replay", &period(&past, since, until));
            assert_eq!(test.residue(), "");
            [ALICE, BOB, CAROL].map(has)
        };
        assert_eq!(replay(0, 2), [true, false, true]);
        past.site
            .spawn_until(
                past.site.command("replay", &period(&past, 0, 2)),
                "commit-landed",
                1,
            )
            .kill();
        // The second round abandons the replay that the first has left unfinished.
        for _ in 0..2 {
            assert_eq!(replay(0, 0), [true, true, false]);
            let slow = past.site.start(
                "replay",
                &[&period(&past, 0, 2)[..], &["--speed", "0.000001x"]].concat(),
            );
            past.site.wait("Carol has joined", PATIENCE, || has(CAROL));
            slow.kill();
        }
        // The same replay resumes: one that started again would bring Alice back.
        test.delete(&format!("/web/users/{}/params", pseudonym(&past, ALICE)));
        assert_eq!(replay(0, 2), [false, false, true]);
    }
}

#[test]
#[ignore = "make test-long"]
fn production_a_mistyped_field_and_a_weak_key_are_refused_before_any_write() {
    let folder = tempfile::tempdir().unwrap();
    let (past, items) = production(&folder);
    let with = |name: &str, items: &[TeleportItem]| {
        RestoreBackend::Sqlite(SqliteDb::create(folder.path().join(name), items))
    };
    let refused = |dst: &RestoreBackend, rules: &str, why: &str| {
        let before = (dst.dump(now_us()), dst.residue());
        past.aim(dst, rules);
        let finished = past.site.run("replay", &period(&past, 0, 2));
        assert!(
            finished.code == Some(2) && finished.stderr.contains(why),
            "{}",
            finished.stderr
        );
        assert_eq!((dst.dump(now_us()), dst.residue()), before);
    };
    for dst in [
        &past.source,
        &past.empty("live"),
        &with("id", &items[..1]),
        &with("authority", &items[1..2]),
    ] {
        refused(dst, "", "is no test cluster");
    }
    let test = with("test", &cluster("tester"));
    refused(
        &test,
        "replace: { prefix: /web/users/, field: spec.trats, remove: true }",
        "spec.trats",
    );
    std::fs::write(past.site.folder().join("state/pseudonyms.key"), "short").unwrap();
    refused(&test, "", "fewer than 32 bytes");
}

#[test]
fn replace_keeps_a_list_a_list_and_reports_a_mistyped_field() {
    let folder = tempfile::tempdir().unwrap();
    let src = SqliteDb::create(folder.path().join("src"), &[user("a", "b")]);
    let dst = SqliteDb::at(folder.path().join("dst"));
    let rules = [
        ("logins", "x"),
        ("db_users", "x"),
        ("groups", "[p, q]"),
        ("manger", "x"),
    ]
    .map(|(name, value)| {
        format!("- {{ prefix: /web/users/, field: spec.traits.{name}, value: {value} }}\n")
    });
    let yaml = format!(
        "src: {}\ndst: {}\nreplace:\n{}",
        src.yaml(),
        dst.yaml(),
        rules.concat()
    );
    let log = TestSite::new("replace-list", &yaml)
        .run("clone", &[])
        .stderr;
    assert!(
        log.contains("spec.traits.manger") && log.matches("in no item").count() == 1,
        "{log}"
    );
    let traits =
        json!({ "logins": ["x"], "groups": ["p", "q"], "manager": ["b"], "db_users": null });
    assert_eq!(
        contents(&dst)["/web/users/a/params"]["spec"]["traits"],
        traits
    );
}

/// A site whose pipeline follows `production` into a fresh Teleport, with `keys` beside the profile.
fn following(
    name: &str,
    production: &[TeleportItem],
    keys: &str,
) -> (TestSite, SqliteDb, SqliteDb) {
    let site = TestSite::new(name, "");
    let source = SqliteDb::create(site.folder().join("src"), production);
    let defaults =
        ["/roles/access/params", "/namespaces/default/params"].map(|key| item(key, &json!({})));
    let test = SqliteDb::create(
        site.folder().join("dst"),
        &[cluster("tester"), defaults.into()].concat(),
    );
    site.configure(&format!(
        "src: {}\ndst: {}\nprofile: test-cluster\n{keys}",
        source.yaml(),
        test.yaml()
    ));
    (site, source, test)
}

#[test]
fn a_fresh_teleport_is_followed_into_and_no_other_cluster() {
    let production = cluster(ALICE);
    let (site, source, test) = following("test-fresh", &production, "include: [/]");
    source.put(&item(
        "/recording_encryption/recording-encryption",
        &json!({"privateKey": "planted-key"}),
    ));
    source.put(&item("/future/kind", &json!("planted-key")));

    let own_role = item("/roles/payroll/params", &json!({}));
    for (sign, why) in [
        (&own_role, "it has role/payroll"),
        (&production[0], "is no test cluster"),
    ] {
        test.put(sign);
        assert_says(&site.run("check", &[]), 1, &[why]);
        let refused = site.run("clone", &[]);
        assert!(
            refused.code != Some(0) && refused.stderr.contains(why),
            "{}",
            refused.stderr
        );
        test.delete(&sign.key);
    }

    site.done("check", &[]);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.put(&user(BOB, ALICE));
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());

    let filled = contents(&test);
    assert!(
        [ALICE, BOB, "tester"]
            .iter()
            .all(|name| filled.contains_key(&user(name, name).key))
    );
    assert!(
        files_with(&test.folder, "planted-key").is_empty() && !site.log().contains("`include`")
    );

    let (site, ..) = following(
        "test-keys",
        &production,
        "include: [/recording_encryption/]",
    );
    assert_says(&site.run("clone", &[]), 2, &["never gets the private keys"]);
}

#[test]
#[ignore = "make test-long"]
fn a_live_source_is_followed_compared_and_resynced_with_pseudonyms() {
    // They fill several pages, whose ends are recorded in the test cluster.
    let large = |number| {
        let name = format!("planted-{number}");
        resource(
            &format!("/web/users/{name}/params"),
            "user",
            &name,
            &json!({"ballast": "x".repeat(20_000)}),
        )
    };
    let production = [
        cluster(ALICE),
        references(ALICE, BOB, "ops", "prose"),
        (0..500).map(large).collect(),
    ]
    .concat();
    let keys = format!("pseudonyms: {}\nforce: true\nprune: true", "ab".repeat(32));
    let (site, source, test) = following("test-live", &production, &keys);
    let users = || test.query("select count(*) from kv where key like '/web/users/x_________%'");

    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    source.put(&user(BOB, ALICE));
    site.until_caught_up(PATIENCE);
    assert_eq!(users(), "502");
    running.kill();

    source.delete(&large(7).key);
    source.delete(&large(8).key);
    source.run("delete from events");
    source.put(&user(CAROL, BOB));
    let _running = site.start("run", &[]);
    site.wait("the resync has ended", PATIENCE, || users() == "501");
    site.until_caught_up(PATIENCE);
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert_eq!(users(), "501");
    assert!(files_with(&test.folder, "planted-").is_empty());
}

#[test]
fn a_part_of_a_word_is_refused_with_the_filter_that_helps() {
    let role = resource(
        "/roles/ops/params",
        "role",
        "ops",
        &json!({"deny": {"logins": ["adm{{internal.logins}}"]}}),
    );
    let production = [cluster(ALICE), vec![role]].concat();
    let keys = format!("pseudonyms: {}", "ab".repeat(32));
    let advice = r#"exclude: ["/roles/ops/params"]"#;

    assert_says(
        &following("test-part", &production, &keys)
            .0
            .run("clone", &[]),
        2,
        &[advice],
    );
    following("test-part", &production, &format!("{keys}\n{advice}"))
        .0
        .done("clone", &[]);
}
