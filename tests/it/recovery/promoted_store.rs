//! A promoted store stays live until its own cluster moves on. No mistake of an operator ends that.

use std::path::Path;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::json;

use crate::support::cluster::{cluster_items, item};

fn site(name: &str, src: &str, dst: &str, settings: &str) -> TestSite {
    TestSite::new(
        name,
        &format!("name: {name}\nsrc: {src}\ndst: {dst}\n{settings}"),
    )
}

/// Copies `src` into `dst`, and promotes the copy while the source answers.
fn moved(name: &str, src: &str, dst: &str) -> TestSite {
    let site = site(name, src, dst, "");
    site.done("clone", &[]);
    site.done("promote", &[]);
    site
}

/// Returns the promoted copy of a new cluster with this id, and the site that has promoted it.
fn promoted(folder: &Path, id: &str) -> (SqliteDb, TestSite) {
    let source = SqliteDb::create(folder.join(format!("{id}-old")), &cluster_items());
    let name =
        json!({"kind": "cluster_name", "spec": {"cluster_name": "example.com", "cluster_id": id}});
    source.put(&item("/cluster_configuration/name", &name));
    let sink = SqliteDb::at(folder.join(id));
    let site = moved(id, &source.yaml(), &sink.yaml());
    (sink, site)
}

#[test]
fn the_promotion_of_another_cluster_ends_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (ours, home) = promoted(folder.path(), "ours");
    let (theirs, _site) = promoted(folder.path(), "theirs");
    let before = ours.dump(now_us());
    for settings in ["", "snapshot: diff\n", "force: true\nprune: true\n"] {
        let mistake = site("mistake", &theirs.yaml(), &ours.yaml(), settings);
        for verb in ["clone", "run"] {
            assert_eq!(
                mistake.start(verb, &[]).ended(PATIENCE).code(),
                Some(2),
                "{}",
                mistake.log()
            );
            assert_eq!(
                home.run("gate", &[]).code,
                Some(0),
                "{verb} with {settings:?}: {}",
                mistake.log()
            );
        }
        assert!(
            mistake.log().contains("it was promoted at"),
            "{}",
            mistake.log()
        );
    }
    assert!(ours.dump(now_us()) == before);
}

#[test]
fn leave_to_overwrite_ends_a_promotion_only_if_no_check_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let (ours, home) = promoted(folder.path(), "ours");
    let (theirs, _site) = promoted(folder.path(), "theirs");
    let empty = SqliteDb::create(folder.path().join("empty"), &[]);
    for (source, settings) in [
        (&theirs, ""),
        (&theirs, "snapshot: diff\n"),
        (&empty, "snapshot: diff\n"),
    ] {
        let mistake = site("mistake", &source.yaml(), &ours.yaml(), settings);
        let ended = mistake
            .start("clone", &["--overwrite-live-cluster"])
            .ended(PATIENCE);
        assert_eq!(ended.code(), Some(2), "{}", mistake.log());
        assert_eq!(
            home.run("gate", &[]).code,
            Some(0),
            "{settings:?}: {}",
            mistake.log()
        );
    }
    site("meant", &theirs.yaml(), &ours.yaml(), "force: true\n")
        .done("clone", &["--overwrite-live-cluster"]);
    assert_eq!(home.run("gate", &[]).code, Some(1));
}

/// Tables have no `cluster_id`, so only the marks tell which promotions belong together.
#[test]
fn promoted_tables_yield_only_to_their_own_copy() {
    let [first, live, next, other, foreign] = ["first", "live", "next", "other", "foreign"]
        .map(|hint| PgDb::empty(postgres::primary(), hint));
    let dst = |db: &PgDb| {
        format!(
            "{{ type: postgresql, conn_string: {:?}, layout: raw }}",
            db.url()
        )
    };
    let src = |db: &PgDb| dst(db).replace(" }", ", tables: [public.t] }");
    first.run("create table t (id int primary key); insert into t values (1)");
    other.run("create table t (id int primary key); insert into t values (2)");
    let home = moved("tables-home", &src(&first), &dst(&live));
    moved("tables-foreign", &src(&other), &dst(&foreign));
    let refused = site("mistake", &src(&foreign), &dst(&live), "force: true\n").run("clone", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("it was promoted at"),
        "{}",
        refused.stderr
    );
    assert_eq!(
        (home.run("gate", &[]).code, &*live.run("select id from t")),
        (Some(0), "1")
    );

    // The live store is lost while its copy is promoted, so its mark stays. The copy's later mark ends it.
    let onward = site("tables-onward", &src(&live), &dst(&next), "");
    onward.done("clone", &[]);
    let allow = |is_allowed: bool| {
        other.run(&format!(
            "alter database {} allow_connections {is_allowed}",
            live.name
        ))
    };
    allow(false);
    assert_eq!(
        onward.done("promote", &["--source-lost"])["source"],
        "silent"
    );
    allow(true);
    next.run("insert into t values (3)");
    site("tables-back", &src(&next), &dst(&live), "force: true\n").done("clone", &[]);
    assert_eq!(
        (
            home.run("gate", &[]).code,
            &*live.run("select id from t order by id")
        ),
        (Some(1), "1\n3")
    );
}

/// A site, and the YAML of a cluster in its folder `src`.
fn site_with_cluster(name: &str) -> (TestSite, String) {
    let site = TestSite::new(name, "");
    let src = SqliteDb::create(
        site.folder().join("src"),
        &crate::support::cluster::cluster_items(),
    )
    .yaml();
    (site, src)
}

#[test]
fn a_prefix_around_a_promoted_one_is_refused() {
    let (site, src) = site_with_cluster("overlap");
    let server = driftless_testkit::etcd::sink();
    let into = |prefix: &str, more: &str| {
        let dst = format!(
            "{{ type: etcd, peers: ['{}'], insecure: true, prefix: {prefix} }}",
            server.url()
        );
        site.configure(&format!("src: {src}\ndst: {dst}\n{more}"));
    };
    into("/overlap/", "");
    site.done("clone", &[]);
    site.done("promote", &["--servers-stopped"]);
    let keys = server.dump("/overlap//").len();
    into("/overlap", "name: other\nforce: true\nprune: true\n");
    let refused = site.run("clone", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("was promoted"),
        "{}",
        refused.stderr
    );
    assert!(keys > 0 && server.dump("/overlap//").len() == keys);
}

/// Only the record of the pipeline that wrote the data says whether it has finished.
#[test]
fn a_destination_is_not_promoted_past_the_record_of_another_pipeline() {
    let (site, src) = site_with_cluster("misnamed");
    let dst = SqliteDb::at(site.folder().join("dst")).yaml();
    let named = |name: &str| site.configure(&format!("name: {name}\nsrc: {src}\ndst: {dst}\n"));
    named("writer");
    site.done("clone", &[]);
    std::fs::remove_dir_all(site.folder().join("src")).unwrap();
    named("other");
    let refused = site.run("promote", &["--source-lost"]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("pipeline writer"),
        "{}",
        refused.stderr
    );
    named("writer");
    site.done("promote", &["--source-lost"]);
}

#[test]
fn promote_does_not_wait_for_a_journal_that_cannot_be_applied() {
    let (site, src) = site_with_cluster("unplaced");
    site.configure(&format!(
        "src: {src}\ndst: {}\n",
        SqliteDb::at(site.folder().join("dst")).yaml()
    ));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    // `clone` drops the replica's positions.
    site.done("clone", &[]);
    std::fs::remove_dir_all(site.folder().join("src")).unwrap();
    let warnings = site.done("promote", &["--source-lost"])["warnings"].to_string();
    assert!(
        warnings.contains("the journal was not applied"),
        "{warnings}"
    );
}
