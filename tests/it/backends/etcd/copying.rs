//! `clone` and `verify` of the real program from etcd into the other backends. Only independent programs
//! inspect the results.

use driftless_testkit::etcd::{self, EtcdServer};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, assert_near, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, items, now_us, uuid};
use driftless_testkit::test_size::{figure, pick};

use crate::support::output::assert_says;

fn count() -> usize {
    pick(2_000, 50_000)
}

fn copy(
    name: &str,
    server: &'static EtcdServer,
    dst: &str,
    sink: impl Fn() -> EtcdDump,
    revisions: bool,
) {
    let source = EtcdDb::create(server, name, &items(count()));
    let site = TestSite::new(
        &format!("etcd-{name}"),
        &format!("src: {}\ndst: {dst}\nparallel: 4\n", source.yaml()),
    );
    let begun = std::time::Instant::now();
    let done = site.done("clone", &[]);
    let seconds = begun.elapsed().as_secs_f64();
    let expected = source.dump();
    assert!(
        expected.values().any(|line| line.1.is_some()),
        "some items must expire"
    );
    assert_near(&expected, &sink(), revisions);
    assert_eq!(
        done["items"].as_u64(),
        Some(expected.len() as u64),
        "{done}"
    );
    assert_eq!(site.done("verify", &[])["equal"], true);
    figure(
        "etcd-copy",
        format!("{name}: {} items in {seconds:.1} s", expected.len()),
    );

    // The source changes, and the next copy transfers the changes, deletes included.
    source.put("/new/one", b"1");
    source.put("/apps/foo", b"changed");
    source.delete("/apps/foo-bar");
    let differs = site.run("verify", &[]);
    assert_eq!(differs.code, Some(4), "{}", differs.stderr);
    site.done("clone", &[]);
    assert_near(&source.dump(), &sink(), revisions);
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
#[ignore = "make test-long"]
fn an_etcd_cluster_is_copied_into_sqlite_with_every_expiry() {
    for server in etcd::each_version() {
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let yaml = sink.yaml();
        copy(
            "to_sqlite",
            server,
            &yaml,
            || lines(&sink.dump(now_us())),
            true,
        );
    }
}

#[test]
fn a_wrong_prefix_and_a_missing_server_are_errors_and_create_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let dst = folder.path().join("dst");
    let yaml = |src: &str| {
        format!(
            "src: {src}\ndst: {{ type: sqlite, path: {:?} }}\n",
            dst.display().to_string()
        )
    };
    let site = TestSite::new(
        "etcd-wrong",
        &yaml(&EtcdDb::empty(etcd::source(), "wrong").yaml()),
    );
    let failed = site.run("clone", &[]);
    assert_eq!(failed.code, Some(2), "{}", failed.stderr);
    assert!(
        failed.stderr.contains("there are none"),
        "{}",
        failed.stderr
    );
    let checked = site.run("check", &["-v"]);
    assert_says(&checked, 1, &[]);
    assert!(
        format!("{}{}", checked.stdout, checked.stderr).contains("there is no key under"),
        "{}",
        checked.stdout
    );
    let empty = EtcdDb::empty(etcd::source(), "wrong")
        .yaml()
        .replace("type: etcd", "type: etcd, layout: raw");
    site.configure(&format!(
        "src: {empty}\ndst: {}\n",
        empty.replace("wrong", "copy")
    ));
    let copied = site.run("clone", &[]);
    assert_eq!(copied.code, Some(0), "{}", copied.stderr);
    assert!(
        copied.stderr.contains("there is no key under the prefix"),
        "{}",
        copied.stderr
    );
    site.configure(&yaml(
        "{ type: etcd, peers: ['http://127.0.0.1:1'], prefix: /t/ }",
    ));
    let checked = site.run("check", &["-v"]);
    assert_eq!(checked.code, Some(1), "{}", checked.stderr);
    let said = format!("{}{}", checked.stdout, checked.stderr);
    assert!(said.contains("connect to etcd at 127.0.0.1:1"), "{said}");
}

#[test]
#[ignore = "make test-long"]
fn a_comparison_finds_a_renewal_of_a_few_seconds() {
    let site = TestSite::new("renewed", "");
    let now = now_us();
    let item = |seconds: i128| TeleportItem {
        key: "/nodes/a".into(),
        value: Some(b"{}".into()),
        expires: Some((now + seconds * 1_000_000) * 1_000),
        revision: uuid(1),
    };
    let source = SqliteDb::create(site.folder().join("src"), &[item(3600)]);
    let sink = EtcdDb::empty(etcd::sink(), "renewed");
    site.configure(&format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()));
    site.done("clone", &[]);
    site.done("verify", &[]);
    source.put(&item(3614));
    assert_eq!(site.run("verify", &["--json"]).json()["different"], 1);
}
