//! Filters and masks with the real program and real stores. The tests search every byte of the destination for data
//! that must not arrive. `sqlite3` and `psql` read the data that must arrive.

use std::path::PathBuf;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{TeleportItem, assert_same, expected, now_us, uuid};
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

use crate::support::filtered_cluster::{cluster, delete, dumped, expiring, files_with, item, put};
use crate::support::refusals::{assert_outlives, assert_refuses};
use crate::support::route_side::RouteSide;

/// A route between two stores, with a folder for SQLite files.
struct FilterFixture {
    /// The stream's name. Slots on one server need different names.
    name: String,
    folder: tempfile::TempDir,
    source: RouteSide,
    sink: RouteSide,
}

const ROUTES: [&str; 4] = ["ss", "sp", "ps", "pp"];

impl FilterFixture {
    fn new(name: &str, route: &str, items: &[TeleportItem]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let hint = format!("filter_{name}");
        let source = match &route[..1] {
            "s" => RouteSide::sqlite(&folder.path().join("src"), Some(items)),
            _ => RouteSide::pg(postgres::primary(), &hint, Some(items)),
        };
        let sink = match &route[1..] {
            "s" => RouteSide::sqlite(&folder.path().join("dst"), None),
            _ => RouteSide::pg(postgres::own("searched", &[]), &hint, None),
        };
        Self {
            name: format!("{hint}_{route}"),
            folder,
            source,
            sink,
        }
    }

    fn yaml(&self, rest: &str) -> String {
        let name = &self.name;
        let src = self.source.yaml();
        let dst = self.sink.yaml();
        format!("name: {name}\nsrc: {src}\ndst: {dst}\nparallel: 4\n{rest}")
    }

    /// The folder with all files of the destination, including those that its store keeps beside the data.
    fn bytes(&self) -> PathBuf {
        match &self.sink {
            RouteSide::Sqlite(db) => db.folder.clone(),
            RouteSide::Pg(db) => db.server.data.clone(),
            _ => panic!("this test does not use that backend"),
        }
    }

    fn assert_sink(&self, wanted: &[TeleportItem]) {
        let now = now_us();
        assert_same(&expected(wanted, now), &self.sink.dump(now));
    }
}

/// Fails if a word is anywhere in the destination, in the program's state or in its log. The journal is left out,
/// because it holds the source's data.
fn assert_nowhere(route: &FilterFixture, site: &TestSite, word: &str) {
    let mut found = files_with(&route.bytes(), word);
    found.extend(files_with(&site.folder().join("state"), word));
    found.retain(|path| {
        path.parent()
            .is_none_or(|folder| !folder.ends_with("journal"))
    });
    assert_eq!(
        found,
        Vec::<PathBuf>::new(),
        "{word} reached the destination"
    );
    let hex: String = word.bytes().map(|byte| format!("{byte:02x}")).collect();
    for text in [dumped(&route.sink), site.log().to_lowercase()] {
        assert!(
            !text.contains(&word.to_lowercase()) && !text.contains(&hex),
            "{word} is in the dump or the log"
        );
    }
}

/// Fails unless the log names the unknown classes, without revealing a key.
fn assert_told(site: &TestSite) {
    let log = site.log();
    assert!(
        log.contains("/no/") && !log.contains("that/anybody"),
        "{log}"
    );
    assert!(log.contains("a value that is not JSON"), "{log}");
}

#[test]
#[ignore = "make test-long"]
fn a_copy_for_a_test_cluster_contains_no_secret() {
    for route in ROUTES {
        let canary = format!("Canary-Copy-{route}-{}", std::process::id());
        let (all, shown) = cluster(&canary);
        let route = FilterFixture::new("copy", route, &all);
        let site = TestSite::watched("filter-copy", &route.yaml("profile: test-cluster\n"));
        assert_eq!(
            files_with(route.folder.path(), &canary).is_empty(),
            matches!(route.source, RouteSide::Pg(_))
        );
        site.done("check", &[]);
        let copied = site.done("clone", &[]);
        assert_eq!(copied["items"], shown.len());
        assert_eq!(copied["skipped_excluded"], all.len() - shown.len());
        route.assert_sink(&shown);
        assert_eq!(site.done("verify", &[])["equal"], true);
        assert_nowhere(&route, &site, &canary);
        assert_told(&site);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_stream_for_a_test_cluster_delivers_no_secret() {
    for route in ROUTES {
        let canary = format!("Canary-Run-{route}-{}", std::process::id());
        let (all, mut shown) = cluster(&canary);
        let route = FilterFixture::new("run", route, &all);
        let site = TestSite::watched("filter-run", &route.yaml("profile: test-cluster\n"));
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        route.assert_sink(&shown);

        let later = format!("{canary}-later");
        let secret = format!("{{\"s\":\"{canary}\"}}");
        for key in [
            "/authorities/host/new",
            "/web/users/bob/pwd",
            "/web/users/bob/mfa/1",
            "/new/class/x",
            "/tokens/fixed",
        ] {
            put(&route.source, &item(key, &secret));
        }
        for key in [format!("/tokens/{later}"), format!("/web/sessions/{later}")] {
            put(&route.source, &expiring(&key, &secret));
            put(&route.source, &expiring(&key, "{}"));
            delete(&route.source, &key);
        }
        delete(&route.source, &format!("/tokens/{canary}-0001"));
        delete(&route.source, "/web/users/alice/pwd");
        put(
            &route.source,
            &item(
                "/web/users/bob/params",
                &format!("{{\"spec\":{{\"LOCAL_AUTH\":\"{canary}\"}},\"n\":1.0}}"),
            ),
        );
        put(
            &route.source,
            &TeleportItem {
                revision: uuid(9),
                ..item("/web/users/alice/params", &format!("gob {canary}"))
            },
        );
        put(&route.source, &item("/roles/later/params", "{}"));
        delete(&route.source, "/roles/role-000/params");
        shown.retain(|item| {
            !matches!(
                item.key.as_str(),
                "/roles/role-000/params" | "/web/users/alice/params"
            )
        });
        shown.push(item("/roles/later/params", "{}"));
        let bob = item(
            "/web/users/bob/params",
            &format!("{{\"spec\":{{\"LOCAL_AUTH\":\"{canary}\"}},\"n\":1.0}}"),
        );
        shown.push(TeleportItem {
            value: Some(b"{\"spec\":{},\"n\":1.0}".to_vec()),
            ..bob
        });

        site.until_caught_up(PATIENCE);
        route.assert_sink(&shown);
        assert_eq!(site.done("verify", &[])["equal"], true);
        assert_nowhere(&route, &site, &canary);
        assert_told(&site);
        let pages = site.pages();
        for why in ["authorities", "tokens", "unknown", "not_json"] {
            assert!(
                pages.contains(&format!(
                    "driftless_left_out_total{{pipeline=\"{}\",why=\"{why}\"}}",
                    route.name
                )),
                "{why}"
            );
        }
        assert!(program.stop(PATIENCE).success());
        drop(site.run("forget --slot-only", &[]));
    }
}

/// A word that the rules hide.
const HUSH: &str = "hush-hush";

const RULES: &str = "exclude: [/secret/]\ndrop: presence\nrename:\n  - { from: /a/, to: /renamed/a/ }\n  - { from: /x/, to: /y/ }\n  \
    - { from: /y/, to: /x/ }\nreplace:\n  - { prefix: /fixed/, value: \"${file:VALUE}\" }\n  \
    - { prefix: /json/, field: spec.secret, remove: true }\n  - { prefix: /json/, field: [owner], value: hidden }\n  \
    - { prefix: /json/, field: size, value: 7 }\n";

/// Items, each with its image under the rules. `None` means that the rules leave the item out.
fn ruled() -> Vec<(TeleportItem, Option<TeleportItem>)> {
    let same = |item: TeleportItem| (item.clone(), Some(item));
    let named = |from: &str, to: &str| (item(from, "{}"), Some(item(to, "{}")));
    let masked = |old: TeleportItem, new: &str| {
        (
            old.clone(),
            Some(TeleportItem {
                value: Some(new.into()),
                ..old
            }),
        )
    };
    vec![
        same(item("/plain", "{}")),
        same(expiring("/tokens/short", "{}")),
        same(item("/nodes/default/permanent", "{}")),
        (expiring("/nodes/default/alive", "{}"), None),
        (item("/secret/a", HUSH), None),
        named("/a/k", "/renamed/a/k"),
        named("/a/long/er", "/renamed/a/long/er"),
        named("/x/1", "/y/1"),
        named("/y/1", "/x/1"),
        named("/y/2", "/x/2"),
        masked(expiring("/fixed/a", HUSH), "put in"),
        masked(
            item("/json/a", r#"{"spec":{"secret":"hush-hush","n":1.50}}"#),
            r#"{"spec":{"n":1.50}}"#,
        ),
        masked(
            item("/json/b", r#"{"owner":{"x":1},"size":null}"#),
            r#"{"owner":"hidden","size":7}"#,
        ),
        (item("/json/gob", HUSH), None),
    ]
}

fn start(name: &str, route: &str, rest: &str) -> (FilterFixture, TestSite) {
    let items = ruled();
    let route = FilterFixture::new(
        name,
        route,
        &items
            .iter()
            .map(|(item, _)| item.clone())
            .collect::<Vec<_>>(),
    );
    let value = route.folder.path().join("value");
    std::fs::write(&value, "put in\n").unwrap();
    let rules = RULES.replace("VALUE", &value.display().to_string());
    let site = TestSite::new(
        &format!("filter-{name}"),
        &route.yaml(&format!("{rules}{rest}")),
    );
    (route, site)
}

fn image() -> Vec<TeleportItem> {
    ruled().into_iter().filter_map(|(_, image)| image).collect()
}

#[test]
#[ignore = "make test-long"]
fn renames_and_replacements_apply_to_every_change() {
    for route in ROUTES {
        let (route, site) = start("rules", route, "");
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let mut wanted = image();
        route.assert_sink(&wanted);

        let gone = ["/a/k", "/y/2"];
        gone.iter().for_each(|key| delete(&route.source, key));
        wanted.retain(|item| !matches!(item.key.as_str(), "/renamed/a/k" | "/x/2"));
        for (old, new) in [
            (item("/a/new", "1"), Some(item("/renamed/a/new", "1"))),
            (
                item("/json/a", r#"{"spec":[{"secret":1},{"secret":2}]}"#),
                Some(item("/json/a", r#"{"spec":[{},{}]}"#)),
            ),
            (item("/json/b", "not json any more"), None),
            (item("/json/gob", "[]"), Some(item("/json/gob", "[]"))),
            (expiring("/nodes/default/permanent", "{}"), None),
            (
                item("/nodes/default/alive", "{}"),
                Some(item("/nodes/default/alive", "{}")),
            ),
            (item("/secret/b", HUSH), None),
        ] {
            // The mask changes only the value.
            let new = new.map(|new| TeleportItem {
                revision: old.revision.clone(),
                ..new
            });
            put(&route.source, &old);
            wanted.retain(|item| {
                item.key != old.key && Some(&item.key) != new.as_ref().map(|new| &new.key)
            });
            wanted.extend(new);
        }
        if let RouteSide::Pg(db) = &route.source {
            db.run("update kv set key = '/a/moved' where key = '/x/1'; update kv set key = '/secret/c' where key = '/plain'");
            wanted.retain(|item| !matches!(item.key.as_str(), "/y/1" | "/plain"));
            wanted.push(item("/renamed/a/moved", "{}"));
        }
        site.until_caught_up(PATIENCE);
        route.assert_sink(&wanted);
        assert_eq!(site.done("verify", &[])["equal"], true);
        assert_nowhere(&route, &site, HUSH);
        assert!(program.stop(PATIENCE).success());
        drop(site.run("forget --slot-only", &[]));
    }
}

/// Fails unless `verify` finds this many missing, extra and different items.
fn differs(site: &TestSite, wanted: [u64; 3]) {
    let finished = site.run("verify", &["--json"]);
    let json: Value = finished.json();
    let found = ["missing", "extra", "different"].map(|key| json[key].as_u64().unwrap());
    assert_eq!((finished.code, found), (Some(4), wanted), "{json}");
}

/// The destination is a running test cluster. Items that the image can never contain belong to that cluster.
#[test]
#[ignore = "make test-long"]
fn resync_and_repair_touch_only_keys_that_the_image_can_contain() {
    for route in ROUTES {
        let (route, site) = start("heal", route, "");
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        route.assert_sink(&image());
        let mut theirs = vec![
            item("/secret/a", "theirs"),
            item("/secret/own", "theirs"),
            expiring("/nodes/default/own", "theirs"),
            item("/a/k", "theirs"),
        ];
        theirs.iter().for_each(|item| put(&route.sink, item));
        assert_eq!(site.done("verify", &[])["equal"], true);

        delete(&route.sink, "/renamed/a/k");
        put(&route.sink, &item("/fixed/a", "another"));
        for extra in [
            "/x/extra",
            "/renamed/a/extra",
            "/json/gob",
            "/nodes/default/old",
        ] {
            put(&route.sink, &item(extra, "{}"));
        }
        put(
            &route.sink,
            &item("/nodes/default/alive", "it did not expire once"),
        );
        differs(&site, [1, 5, 1]);
        assert_eq!(site.done("verify", &["--repair"])["repaired"], 7);
        theirs.extend(image());
        route.assert_sink(&theirs);
        assert!(program.stop(PATIENCE).success());

        // A new copy also deletes extra items from the destination.
        put(&route.sink, &item("/x/extra", "{}"));
        site.done("clone", &[]);
        route.assert_sink(&theirs);
        assert_eq!(site.done("verify", &[])["equal"], true);
        drop(site.run("forget --slot-only", &[]));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_truncate_keeps_foreign_items_at_the_destination() {
    for route in ["ps", "pp"] {
        let (route, site) = start("truncate", route, "");
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let theirs = item("/secret/own", "theirs");
        put(&route.sink, &theirs);
        let RouteSide::Pg(db) = &route.source else {
            panic!("PostgreSQL")
        };
        // A source that is seen empty is held.
        put(&route.source, &item("/a/before", "{}"));
        db.run(
            "begin; create temporary table kept as select * from kv where key = '/a/before'; \
             update kept set key = '/a/after'; truncate kv; insert into kv select * from kept; commit",
        );
        site.until(
            "the replica is consistent after the gap",
            PATIENCE,
            |status| status["gaps"].as_u64() > Some(0) && status["consistent"] == true,
        );
        site.until_caught_up(PATIENCE);
        route.assert_sink(&[theirs, item("/renamed/a/after", "{}")]);
        assert!(program.stop(PATIENCE).success());
        drop(site.run("forget --slot-only", &[]));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_key_that_collides_with_a_renamed_one_stops_the_stream() {
    for route in ["ss", "pp"] {
        let route = FilterFixture::new("collide", route, &[item("/a/k", "{}")]);
        let site = TestSite::new(
            "filter-collide",
            &route.yaml("rename: { from: /a/, to: /b/ }\n"),
        );
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        put(&route.source, &item("/b/planted-k", "{}"));
        assert_outlives(&site, program, &[]);
        assert!(
            site.log().contains("two keys could become one") && !site.log().contains("planted-k"),
            "{}",
            site.log()
        );
        route.assert_sink(&[item("/b/k", "{}")]);
        for verb in ["clone", "run", "verify"] {
            assert_refuses(&site, verb, &[], &["two keys could become one"]);
        }
        // An excluded key cannot collide.
        site.configure(&route.yaml("rename: { from: /a/, to: /b/ }\nexclude: [/b/]\n"));
        site.done("clone", &[]);
        route.assert_sink(&[item("/b/k", "{}")]);
        assert_eq!(site.done("verify", &[])["equal"], true);
        drop(site.run("forget --slot-only", &[]));
    }
}

#[test]
fn a_changed_filter_is_resynced_or_refused() {
    for route in ["ss", "pp"] {
        let items = [
            item("/a/k", "old"),
            item("/out/k", "old"),
            item("/roles/r/params", "{}"),
        ];
        let route = FilterFixture::new("scope", route, &items);
        let site = TestSite::new("filter-scope", "");
        let follow = |rules: &str| {
            site.configure(&route.yaml(rules));
            let program = site.start("run", &[]);
            site.until_caught_up(PATIENCE);
            assert!(program.stop(PATIENCE).success());
        };
        follow("exclude: [/out/]\n");
        route.assert_sink(&[item("/a/k", "old"), item("/roles/r/params", "{}")]);
        // Newly included items and changed masks are resynced.
        follow("replace: { prefix: /a/, value: mask }\n");
        let masked = TeleportItem {
            value: Some(b"mask".to_vec()),
            ..item("/a/k", "old")
        };
        route.assert_sink(&[masked, item("/out/k", "old"), item("/roles/r/params", "{}")]);
        // A filter that would leave old items behind is refused.
        for rules in [
            "profile: test-cluster\n",
            "rename: { from: /a/, to: /b/ }\n",
        ] {
            site.configure(&route.yaml(rules));
            assert_refuses(&site, "run", &[], &["another name"]);
        }
        drop(site.run("forget --slot-only", &[]));
    }
}

/// The destination's first row may be one that no stream ever writes. So a check of that row alone is not enough.
#[test]
fn a_destination_with_foreign_rows_is_refused_wherever_they_are() {
    let theirs = [
        item(".locks/a", "theirs"),
        item("/authorities/host/theirs", "theirs"),
    ];
    let route = FilterFixture::new("foreign", "ss", &[item("/roles/r/params", "{}")]);
    let sink = RouteSide::sqlite(&route.folder.path().join("dst"), Some(&theirs));
    let site = TestSite::new("filter-foreign", &route.yaml(""));
    for verb in ["clone", "run", "check"] {
        let finished = site.run(verb, &[]);
        assert_ne!(finished.code, Some(0), "{verb}");
        assert!(
            (finished.stdout + &finished.stderr).contains("force: true"),
            "{verb}"
        );
    }
    // With this profile, the stream never writes an authority, so foreign ones do not matter.
    site.configure(&route.yaml("profile: test-cluster\n"));
    site.done("clone", &[]);
    let all: Vec<TeleportItem> = theirs
        .into_iter()
        .chain([item("/roles/r/params", "{}")])
        .collect();
    assert_same(&expected(&all, now_us()), &sink.dump(now_us()));
}
