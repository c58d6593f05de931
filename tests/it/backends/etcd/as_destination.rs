//! The real program with an etcd destination: copies, replication and repairs. Only `etcdctl` inspects the results.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer, EtcdSetup};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, are_near, assert_near, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, items, now_us};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{port, postgres};

use crate::support::output::assert_says;
use crate::support::refusals::until_refused;

fn count() -> usize {
    pick(2_000, 50_000)
}

/// A pipeline with a unique name, because all destinations in one cluster store their stream records side by side.
fn site(sink: &EtcdDb, src: &str, rest: &str) -> TestSite {
    let name = format!("into-{}", sink.prefix.trim_matches('/').replace('_', "-"));
    let yaml = format!(
        "name: {name}\nsrc: {src}\ndst: {}\nparallel: 4\nlag_budget: 500ms\n{rest}",
        sink.yaml()
    );
    TestSite::new(&name, &yaml)
}

/// The items that Teleport on etcd can read. For Teleport, an item without a value does not exist.
fn readable(dump: &[String]) -> EtcdDump {
    lines(dump)
        .into_iter()
        .filter(|(_, line)| !line.0.is_empty())
        .collect()
}

fn item(key: &str, value: &str, expires: Option<i128>) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.into()),
        expires: expires.map(|us| us * 1_000),
        revision: driftless_testkit::teleport::uuid(value.len() as u64),
    }
}

/// Copies, compares, copies later changes, and repairs foreign writes to the destination.
fn copy(what: &str, src: &str, expected: &dyn Fn() -> EtcdDump, change: &dyn Fn(), sink: &EtcdDb) {
    let site = site(sink, src, "");
    let begun = std::time::Instant::now();
    let done = site.done("clone", &[]);
    let seconds = begun.elapsed().as_secs_f64();
    let wanted = expected();
    assert!(
        wanted.values().any(|line| line.1.is_some()),
        "some items must expire"
    );
    assert_near(&wanted, &sink.dump(), false);
    assert_eq!(done["items"].as_u64(), Some(wanted.len() as u64), "{done}");
    assert_eq!(site.done("verify", &[])["equal"], true);
    figure(
        "etcd-fill",
        format!("{what}: {} items in {seconds:.1} s", wanted.len()),
    );

    change();
    let differs = site.run("verify", &[]);
    assert_eq!(differs.code, Some(4), "{}", differs.stderr);
    site.done("clone", &[]);
    assert_near(&expected(), &sink.dump(), false);
    sink.put("/stray", b"foreign");
    sink.delete("/apps/foo0");
    sink.put("/apps/fop", b"meddled with");
    assert_eq!(site.run("verify", &[]).code, Some(4));
    let repaired = site.done("verify", &["--repair"]);
    assert_eq!(repaired["equal"], true, "{repaired}");
    assert_near(&expected(), &sink.dump(), false);
    let status = site.status();
    assert_eq!(status["state"], "stopped", "{status}");
}

#[test]
#[ignore = "make test-long"]
fn a_sqlite_backend_is_copied_into_etcd_with_every_expiry() {
    let name = "from_sqlite";
    for server in etcd::each_version() {
        let folder = tempfile::tempdir().unwrap();
        let source = SqliteDb::create(folder.path().join("src"), &items(count()));
        let sink = EtcdDb::empty(server, name);
        let yaml = source.yaml();
        let change = || {
            source.put(&item("/new/one", "1", Some(now_us() + 3_600_000_000)));
            source.put(&item("/apps/foo", "changed", None));
            source.delete("/apps/foo-bar");
        };
        copy(
            name,
            &yaml,
            &|| readable(&source.dump(now_us())),
            &change,
            &sink,
        );
    }
}

#[test]
#[ignore = "make test-long"]
fn an_etcd_backend_is_copied_into_another_one_with_every_expiry() {
    let name = "from_etcd";
    for (from, to) in etcd::across_versions() {
        let source = EtcdDb::create(from, name, &items(count()));
        let sink = EtcdDb::empty(to, &format!("of_{name}"));
        let change = || {
            source.put("/new/one", b"1");
            source.put("/apps/foo", b"changed");
            source.delete("/apps/foo-bar");
        };
        copy(name, &source.yaml(), &|| source.dump(), &change, &sink);
    }
}

#[test]
#[ignore = "make test-long"]
fn raw_keys_are_copied_byte_for_byte_under_another_prefix() {
    let from = etcd::source();
    let to = etcd::sink();
    let source = etcd::prefix("raw");
    let sink = etcd::prefix("copy");
    let odd: Vec<(Vec<u8>, Vec<u8>)> = [&b"plain"[..], b"\0\xff\" ", b"", b"deep/er/key", b"empty"]
        .iter()
        .map(|key| {
            (
                key.to_vec(),
                if *key == b"empty" {
                    vec![]
                } else {
                    [key, &b"\0value\xff"[..]].concat()
                },
            )
        })
        .collect();
    let stored = |prefix: &str, key: &[u8]| [prefix.as_bytes(), key].concat();
    from.write(
        &odd.iter()
            .map(|(key, value)| (stored(&source, key), Some(value.clone())))
            .collect::<Vec<_>>(),
    );
    let lease = from.grant(600);
    from.put_leased(&format!("{source}leased"), "v", &lease);
    let side = |server: &EtcdServer, prefix: &str| {
        format!(
            "{{ type: etcd, peers: [{:?}], layout: raw, prefix: {prefix:?} }}",
            server.url()
        )
    };
    let name = sink.trim_matches('/');
    let site = TestSite::new(
        name,
        &format!(
            "name: {name}\nsrc: {}\ndst: {}\n",
            side(from, &source),
            side(to, &sink)
        ),
    );
    site.done("clone", &[]);
    assert_eq!(site.done("verify", &[])["equal"], true);
    let found = to.dump(&sink);
    assert_eq!(found.len(), odd.len() + 1);
    for row in found {
        let key = row.key.strip_prefix(sink.as_bytes()).unwrap();
        if key == b"leased" {
            assert!((590..=610).contains(&to.left(row.lease).unwrap()));
            continue;
        }
        let (_, value) = odd.iter().find(|(odd, _)| odd == key).unwrap();
        assert_eq!((&row.value, row.lease), (value, 0));
    }
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    from.write(&[(source.into_bytes(), None)]);
    until("the key that equals the prefix is deleted", || {
        to.dump(&sink).iter().all(|row| row.key != sink.as_bytes())
    });
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn a_backend_is_followed_into_etcd_and_expired_keys_stay_gone() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(500));
    let sink = EtcdDb::empty(etcd::sink(), "followed");
    let yaml = sqlite.yaml();
    let site = site(&sink, &yaml, "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_near(&readable(&sqlite.dump(now_us())), &sink.dump(), false);
    let soon = now_us() + 4_000_000;
    sqlite.put(&item("/soon", "goes", Some(soon)));
    sqlite.put(&item("/renewed", "stays", Some(soon)));
    site.until_caught_up(PATIENCE);
    assert!(
        now_us() > soon || sink.dump().contains_key(&hex("/soon")),
        "no key must expire early"
    );
    sqlite.put(&item("/renewed", "stays", Some(now_us() + 600_000_000)));
    site.until_caught_up(PATIENCE);
    until("the expired key is gone", || {
        !sink.dump().contains_key(&hex("/soon"))
    });
    assert!(now_us() > soon, "no key must expire early");
    assert!(
        sink.dump().contains_key(&hex("/renewed")),
        "the older lease must not delete a renewed key"
    );
    // A running stream reports a consistent copy.
    let status = site.status();
    assert_eq!(
        (status["consistent"].as_bool(), status["state"].as_str()),
        (Some(true), Some("following")),
        "{status}"
    );
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    let checked = site.run("check", &["-v"]);
    assert_says(&checked, 0, &[]);
}

/// SQLite keeps an expired row until Teleport deletes it. The destination may still have an older row of the same key.
#[test]
fn a_row_that_expired_before_it_was_read_deletes_the_older_one() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = EtcdDb::empty(etcd::sink(), "expired");
    let site = site(&sink, &sqlite.yaml(), "");
    sqlite.put(&item("/k", "old", None));
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(sink.dump().contains_key(&hex("/k")));
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    let soon = now_us() + 1_000_000;
    sqlite.put(&item("/k", "new", Some(soon)));
    until("the row has expired", || now_us() > soon);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(
        sqlite.query("select count(*) from kv where key = '/k'"),
        "1",
        "Teleport has not deleted the row yet"
    );
    assert!(!sink.dump().contains_key(&hex("/k")), "{}", site.log());
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

/// An operator rebuilds the standby's machine while the stream runs.
#[test]
fn an_emptied_destination_is_not_reported_as_claimed_by_another_process() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(20));
    let server: &'static EtcdServer = etcd::own("emptied", EtcdRelease::usual(), &[]);
    let sink = EtcdDb::empty(server, "emptied");
    let site = site(&sink, &sqlite.yaml(), "");
    let mut program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    server.ctl(&["del", "", "--prefix"]);
    sqlite.put(&item("/next", "1", None));
    let log = until_refused(&site, &mut program);
    assert!(
        log.contains("its record is gone from the destination"),
        "{log}"
    );
    assert!(!log.contains("another process"), "{log}");
    site.wait("the copy begins again", PATIENCE, || {
        !sink.dump().is_empty()
    });
    site.until_caught_up(PATIENCE);
    assert_near(&readable(&sqlite.dump(now_us())), &sink.dump(), false);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn restore_and_replay_into_etcd_leave_no_stream_records() {
    use crate::support::finished_journal::{FinishedJournal, RestoreBackend};
    let folder = tempfile::tempdir().unwrap();
    let source = RestoreBackend::Sqlite(SqliteDb::create(folder.path().join("src"), &items(200)));
    let past = FinishedJournal::made("restore-into-etcd", source, 3, RestoreBackend::write);
    let server: &'static EtcdServer = etcd::own("past", EtcdRelease::usual(), &[]);
    let sink = EtcdDb::empty(server, "past");
    past.aim_at(&sink.yaml(), "");
    let first = &past.moments[0];
    let last = &past.moments[2];
    past.site.done("restore", &["--at", &first.at]);
    assert_near(&readable(&first.lines), &sink.dump(), false);
    assert_eq!(
        server.dump("/driftless/"),
        [],
        "no stream record must be left"
    );
    past.site.done(
        "replay",
        &["--since", &first.at, "--until", &last.at, "--force"],
    );
    assert_near(&readable(&last.lines), &sink.dump(), false);
    assert_eq!(server.dump("/driftless/"), []);
    // A destination with data is not overwritten without `--force`.
    let refused = past.site.run("restore", &["--at", &first.at]);
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    assert_near(&readable(&last.lines), &sink.dump(), false);
}

/// Puts this many items in one transaction.
fn put_at_once(source: &PgDb, count: usize, value: &str) {
    source.run(&format!(
        "insert into kv (key, value, expires, revision) select ('/one/' || n)::bytea, '{value}'::bytea, null, gen_random_uuid() \
         from generate_series(1, {count}) n on conflict (key) do update set value = excluded.value"
    ));
}

#[test]
#[ignore = "make test-long"]
fn small_transactions_are_atomic_and_oversized_ones_are_counted() {
    let source = PgDb::create(postgres::primary(), "whole_into_etcd", &items(30));
    let sink = EtcdDb::empty(etcd::sink(), "whole");
    let listen = port::address();
    // With little memory, a transaction arrives in several batches.
    let site = site(
        &sink,
        &format!("{{ type: postgresql, conn_string: {:?} }}", source.url()),
        &format!("memory: 40MiB\nlisten: {listen}"),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    put_at_once(&source, 100, &"0".repeat(2_000));
    site.until_caught_up(PATIENCE);
    let stop = AtomicBool::new(false);
    let seen = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut all = std::collections::BTreeSet::new();
            while !stop.load(Ordering::Relaxed) {
                let rows = sink.server.dump(&format!("{}/one/", sink.prefix));
                let values: std::collections::BTreeSet<Vec<u8>> =
                    rows.into_iter().map(|row| row.value).collect();
                assert_eq!(values.len(), 1, "a reader saw a part of a transaction");
                all.extend(values);
                seen.store(all.len(), Ordering::Relaxed);
            }
        });
        for round in 1.. {
            put_at_once(&source, 100, &format!("{round:04}").repeat(500));
            if seen.load(Ordering::Relaxed) > 10 || watch.is_finished() || round == 1_000 {
                break;
            }
        }
        site.until_caught_up(PATIENCE);
        stop.store(true, Ordering::Relaxed);
        watch.join().unwrap();
    });
    assert!(
        seen.load(Ordering::Relaxed) > 10,
        "the test looked too rarely to prove anything"
    );
    let split = || {
        let page = driftless_testkit::program::get(listen, "/metrics").unwrap();
        let line = page
            .lines()
            .find(|line| line.starts_with("driftless_split_transactions_total{pipeline="))
            .map(str::to_owned);
        line.map_or(0, |line| {
            line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()
        })
    };
    assert_eq!(split(), 0);
    put_at_once(&source, 3_000, "many");
    site.until_caught_up(PATIENCE);
    assert_eq!(
        sink.server.dump(&format!("{}/one/", sink.prefix)).len(),
        3_000
    );
    assert_eq!(split(), 1);
    assert_eq!(
        site.log()
            .matches("larger than the destination accepts in one commit")
            .count(),
        1,
        "{}",
        site.log()
    );
    assert!(program.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn transactions_stay_atomic_between_two_clusters() {
    let from = etcd::source();
    let to = etcd::sink();
    let source = EtcdDb::create(from, "pair", &items(500));
    let sink = EtcdDb::empty(to, "pair_of");
    let site = site(&sink, &source.yaml(), "");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let at_once = |round: usize| {
        let value = Some(format!("{round:04}").repeat(100).into_bytes());
        let stored = |n: usize| {
            (
                source.stored(&format!("/one/{n:03}")),
                value.as_ref().map(|v| etcd::base64(v).into()),
            )
        };
        from.write(&(0..100).map(stored).collect::<Vec<_>>());
    };
    at_once(0);
    site.until_caught_up(PATIENCE);
    let stop = AtomicBool::new(false);
    let seen = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut all = std::collections::BTreeSet::new();
            while !stop.load(Ordering::Relaxed) {
                let rows = to.dump(&format!("{}/one/", sink.prefix));
                let values: std::collections::BTreeSet<Vec<u8>> =
                    rows.into_iter().map(|row| row.value).collect();
                assert_eq!(values.len(), 1, "a reader saw a part of a transaction");
                all.extend(values);
                seen.store(all.len(), Ordering::Relaxed);
            }
        });
        for round in 1..=1_000 {
            at_once(round);
            if seen.load(Ordering::Relaxed) > 10 || watch.is_finished() {
                break;
            }
        }
        site.until_caught_up(PATIENCE);
        stop.store(true, Ordering::Relaxed);
        watch.join().unwrap();
    });
    assert!(
        seen.load(Ordering::Relaxed) > 10,
        "the test looked too rarely to prove anything"
    );
    source.delete("/one/007");
    site.until_caught_up(PATIENCE);
    assert_near(&source.dump(), &sink.dump(), false);
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn changing_the_lane_count_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(500));
    let sink = EtcdDb::empty(etcd::sink(), "lanes");
    let src = sqlite.yaml();
    let site = site(&sink, &src, "lanes: 3\n");
    for (round, lanes) in [3, 1, 4].into_iter().enumerate() {
        let name = format!("into-{}", sink.prefix.trim_matches('/'));
        site.configure(&format!(
            "name: {name}\nsrc: {src}\ndst: {}\nlag_budget: 500ms\nlanes: {lanes}\n",
            sink.yaml()
        ));
        let program = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        for n in 0..60 {
            sqlite.put(&item(&format!("/lane/{n}"), &format!("{round}"), None));
        }
        sqlite.delete(&format!("/lane/{round}"));
        site.until_caught_up(PATIENCE);
        assert_near(&readable(&sqlite.dump(now_us())), &sink.dump(), false);
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    }
    let lanes = sink.server.dump(&format!(
        "/driftless/lane/into-{}/",
        sink.prefix.trim_matches('/')
    ));
    let epochs = lanes
        .iter()
        .filter(|row| row.key.ends_with(b"epoch"))
        .count();
    assert_eq!(epochs, 4, "no record of an earlier lane count must be left");
}

#[test]
#[ignore = "make test-long"]
fn check_reports_missing_permissions_and_limits_without_writing() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(50));
    let server = EtcdServer::start("checked", EtcdRelease::usual(), &EtcdSetup::default());
    server.ask_for_users("writer", "/checked/", true);
    let password = folder.path().join("password");
    std::fs::write(&password, etcd::PASSWORD).unwrap();
    let site = TestSite::new(
        "etcd-check",
        &format!(
            "name: checked\nsrc: {{ type: sqlite, path: {:?} }}\n\
             dst: {{ type: etcd, peers: [{:?}], prefix: /checked/, username: writer, password_file: {password:?} }}\n",
            sqlite.folder.display().to_string(),
            server.url()
        ),
    );
    let said = |code: i32| {
        let checked = site.run("check", &["-v"]);
        let said = format!("{}{}", checked.stdout, checked.stderr);
        assert_eq!(checked.code, Some(code), "{said}");
        said
    };
    let root = format!("root:{}", etcd::PASSWORD);
    let revision = || server.ctl(&["--user", &root, "get", "/", "-w", "json"]);
    let before = revision();
    let lacks = said(1);
    assert!(
        lacks.contains("driftless' own records") && lacks.contains("/driftless/"),
        "{lacks}"
    );
    assert!(!lacks.contains(etcd::PASSWORD));
    assert_eq!(
        site.run("clone", &[]).code,
        Some(2),
        "an operator must grant a missing permission"
    );
    server.ctl(&[
        "--user",
        &root,
        "role",
        "grant-permission",
        "writer",
        "--prefix=true",
        "readwrite",
        "/driftless/",
    ]);
    let fine = said(0);
    assert!(
        fine.contains("2048 operations, and is assumed to hold 1536 KiB"),
        "{fine}"
    );
    let revision_of = |said: &str| {
        said.split("\"revision\":")
            .nth(1)
            .map(|rest| rest[..3].to_owned())
    };
    assert_eq!(
        revision_of(&before),
        revision_of(&revision()),
        "`check` must not write"
    );
    site.done("clone", &[]);
}

#[test]
#[ignore = "make test-long"]
fn killing_members_of_the_destination_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(500));
    let members: &'static Vec<EtcdServer> = Box::leak(Box::new(EtcdServer::cluster(
        "members",
        EtcdRelease::usual(),
        &EtcdSetup::default(),
    )));
    let peers: Vec<String> = members.iter().map(EtcdServer::url).collect();
    let yaml = format!(
        "name: members\nsrc: {{ type: sqlite, path: {:?} }}\ndst: {{ type: etcd, peers: {peers:?}, prefix: /m/ }}\n",
        sqlite.folder.display().to_string()
    );
    let site = TestSite::new("etcd-members", &yaml);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    for round in 0..6usize {
        let member = &members[round % 3];
        for n in 0..20 {
            sqlite.put(&item(
                &format!("/hot/{n}"),
                &format!("{round}-{n}"),
                Some(now_us() + 600_000_000),
            ));
        }
        member.kill();
        sqlite.put(&item("/hot/1", &format!("{round} while one is away"), None));
        site.until_caught_up(PATIENCE);
        member.spawn();
        member.wait_ready();
    }
    let sink = EtcdDb {
        server: &members[1],
        prefix: "/m/".into(),
    };
    // Each kill caused an election, which extended the leases.
    until("each key has its own expiry", || {
        are_near(&readable(&sqlite.dump(now_us())), &sink.dump())
    });
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    members.iter().for_each(EtcdServer::stop);
}

/// `verify` tolerates about this much, so it would call the key equal at one reading of its lease, and not at the next.
#[test]
#[ignore = "make test-long"]
fn a_resync_renews_a_key_that_would_expire_a_few_seconds_early() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::create(folder.path().join("src"), &items(5));
    let sink = EtcdDb {
        server: etcd::sink(),
        prefix: etcd::prefix("renewed"),
    };
    let site = site(&sink, &sqlite.yaml(), "");
    let lease_end = (now_us() / 5_000_000 + 120) * 5_000_000;

    let leases = [lease_end, lease_end + 4_900_000].map(|expires| {
        sqlite.put(&item("/renewed", "v", Some(expires)));
        // Without its event, only a resync finds the renewal.
        sqlite.run("delete from events;");
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        assert!(running.stop(PATIENCE).success());

        let mut rows = sink.server.dump(&sink.prefix).into_iter();
        rows.find(|row| row.key.ends_with(b"/renewed"))
            .unwrap()
            .lease
    });
    assert_ne!(leases[0], leases[1]);
}

fn hex(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02x}")).collect()
}
