//! Going back has no limit on the size of a cluster.

use driftless_testkit::until::PATIENCE;

use crate::support::backup::{BackupFixture, REPLICA, until_shipped};
use crate::support::brake::held;
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

/// Adds `count` items whose keys the SQL expression `key` makes of the number `n`, each of about `bytes`.
fn fill(case: &BackupFixture, key: &str, count: usize, bytes: usize) {
    let RouteSide::Sqlite(db) = &case.source else {
        unreachable!()
    };
    db.run(&format!(
        "with recursive numbers(n) as (select 1 union all select n + 1 from numbers where n < {count})
         insert into kv (key, modified, value, revision)
         select {key}, (select max(modified) from kv),
           cast(json_object('kind', 'user', 'padding', printf('%.*c', {bytes}, 'x')) as blob),
           (select max(revision) from kv)
         from numbers"
    ));
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_of_large_users_is_restored_after_a_purge() {
    let case = BackupFixture::new("large_users", "sqlite", None, "");
    let RouteSide::Sqlite(db) = &case.source else {
        unreachable!()
    };
    fill(&case, "'/web/users/many-' || n || '/params'", 25_000, 3_000);
    let at = case.back_up();

    db.run("delete from kv where key like '/web/users/%'");
    case.back_up();
    for options in [&[][..], &["--at", &at]] {
        assert_eq!(case.restored(options).keys("/web/users/").len(), 25_012);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_cluster_of_many_tokens_is_compared_and_set_back() {
    let case = BackupFixture::new("many_tokens", "sqlite", None, REPLICA);
    let site = &case.site;
    fill(&case, "'/tokens/many-' || n", 70_000, 900);
    let _running = case.start();
    site.until_caught_up(PATIENCE);
    let at = until_shipped(site);

    case.source.unset("/roles/dev/params");
    case.source.unset("/tokens/many-7");
    case.source.set("/authorities/host/example.com", "garbage");
    held(site);

    let changed = site.run("show", &["--changed", "--at", &at, "--with-secrets"]);
    assert_says(&changed, 0, &["logins"]);

    let promoted = site.run("promote", &["--at", &at, "--json"]);
    assert_says(&promoted, 0, &["role/dev"]);
    assert!(
        !promoted.stdout.contains("may be missing"),
        "{}",
        promoted.stdout
    );
    let replica = RouteSide::sqlite(&site.folder().join("replica"), None);
    assert_eq!(replica.keys("/tokens/many-").len(), 70_000);
}

#[test]
#[ignore = "make test-long"]
fn a_million_items_go_back_within_the_memory_limit() {
    /// The default of `memory`, and what the process may take beyond it.
    const LIMIT_MIB: u64 = 256 + 32;
    const MEASURE: &str = "import resource, subprocess, sys; code = subprocess.call(sys.argv[1:]); \
        print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10, file=sys.stderr); sys.exit(code)";

    let mut case = BackupFixture::new("million", "sqlite", None, "");
    fill(&case, "'/web/users/many-' || n || '/params'", 400_000, 200);
    fill(&case, "'/roles/many-' || n || '/params'", 200_000, 200);
    fill(&case, "'/tokens/many-' || n", 400_000, 200);
    let at = case.back_up();
    case.source.unset("/roles/dev/params");
    case.back_up();

    case.site
        .start_within(["python3", "-c", MEASURE].map(String::from).into());
    let (restored, copy) = case.restore(&["--at", &at]);
    assert_says(&restored, 0, &["role/dev"]);
    assert_eq!(copy.keys("/roles/").len(), 200_002);
    let undo = case
        .site
        .run("show", &["--changed", "--at", &at, "-i", "identity"]);
    assert_says(&undo, 0, &["logins"]);

    let peaks_mib =
        [restored, undo].map(|done| done.stderr.lines().last().unwrap().parse::<u64>().unwrap());
    println!("restore and show took {peaks_mib:?} MiB");
    assert!(peaks_mib.iter().all(|peak| *peak <= LIMIT_MIB));
}
