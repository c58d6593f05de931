//! `drill`, with the auth server that the environment variable `TELEPORT` names, or else with a stand-in.

use std::path::{Path, PathBuf};
use std::process::Command;

use driftless_testkit::boto::{DynamoDb, simulated};
use driftless_testkit::etcd_backend::EtcdDb;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb};
use driftless_testkit::until::{PATIENCE, until};
use driftless_testkit::{etcd, postgres};
use serde_json::{Value, json};

use crate::support::auth_server::{new_cluster, teleport};

fn remove(backend: &SqliteDb, authority: &str) {
    backend.run(&format!(
        "delete from kv where key = '/authorities/{authority}/example.com'"
    ));
}

/// Runs `drill`, and checks that nothing of it is left.
fn drill(site: &TestSite, code: i32, teleport: &Path) -> Value {
    let done = site.run(
        "drill",
        &["--json", "--teleport", teleport.to_str().unwrap()],
    );
    assert_eq!(done.code, Some(code), "{}{}", done.stdout, done.stderr);
    assert!(!scratch(site).parent().unwrap().exists() && servers(site).is_empty());
    serde_json::from_str(done.stdout.lines().last().unwrap_or("null")).unwrap()
}

fn scratch(site: &TestSite) -> PathBuf {
    site.folder().join("state/drilled/drill/scratch")
}

/// The auth servers that run on the scratch copy of this site.
fn servers(site: &TestSite) -> Vec<String> {
    let listed = Command::new("ps").args(["-eo", "args"]).output().unwrap();
    let place = scratch(site).display().to_string();
    let is_there = |line: &&str| line.contains(&place) && line.contains("teleport.yaml");
    String::from_utf8(listed.stdout)
        .unwrap()
        .lines()
        .filter(is_there)
        .map(str::to_owned)
        .collect()
}

#[test]
#[ignore = "make test-long"]
fn auth_server_runs_on_a_copy_in_each_backend() {
    let folder = tempfile::tempdir().unwrap();
    let source = new_cluster(folder.path());
    let sinks = [
        SqliteDb::at(folder.path().join("dst")).yaml(),
        PgDb::empty(postgres::secondary(), "drill").yaml_by(postgres::secondary().port),
        EtcdDb::empty(etcd::sink(), "drill").yaml(),
        DynamoDb::absent_at(simulated(&json!({})), "drill").yaml(),
    ];
    for sink in sinks {
        let site = TestSite::new(
            "drill",
            &format!("name: drilled\nsrc: {}\ndst: {sink}\n", source.yaml()),
        );
        site.done("clone", &[]);
        let passed = drill(&site, 0, &teleport());
        assert_eq!(
            (&passed["passed"], &passed["warnings"]),
            (&json!(true), &json!([])),
            "{passed}"
        );
        assert_eq!(
            (&passed["cluster"], &passed["classes"]["users"]),
            (&json!("example.com"), &json!(1))
        );
        assert_eq!(
            site.done("verify", &[])["equal"],
            true,
            "a drill only reads"
        );
    }
}

#[test]
fn copy_on_which_no_cluster_can_run_fails_the_drill() {
    let folder = tempfile::tempdir().unwrap();
    let source = new_cluster(folder.path());
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "drill-refused",
        &format!(
            "name: drilled\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    site.done("clone", &[]);
    let failed = drill(&site, 1, Path::new("/bin/false"));
    assert!(
        failed["problems"][0]
            .as_str()
            .unwrap()
            .starts_with("the auth server ended with exit status: 1"),
        "{failed}"
    );
    let missing = site.run("drill", &["--teleport", "/no/such/teleport"]);
    assert!(
        missing.code == Some(2) && missing.stderr.contains("`--teleport`"),
        "{}",
        missing.stderr
    );
    remove(&source, "openssh");
    site.done("clone", &["--replace-copy"]);
    let warned = drill(&site, 0, &teleport());
    assert!(
        warned["warnings"][0]
            .as_str()
            .unwrap()
            .contains("which the replica lacks: openssh;"),
        "{warned}"
    );
    remove(&source, "user");
    site.done("clone", &["--replace-copy"]);
    let failed = drill(&site, 1, &teleport());
    assert!(
        failed["problems"][0]
            .as_str()
            .unwrap()
            .contains("lacks the user authority"),
        "{failed}"
    );
}

#[test]
#[ignore = "make test-long"]
fn killed_drill_leaves_no_server_and_the_next_one_removes_its_files() {
    let folder = tempfile::tempdir().unwrap();
    let source = new_cluster(folder.path());
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "drill-killed",
        &format!(
            "name: drilled\nsrc: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    site.done("clone", &[]);
    let running = site.start("drill", &["--teleport", teleport().to_str().unwrap()]);
    until("the auth server runs", || !servers(&site).is_empty());
    running.kill();
    until("the auth server has ended", || servers(&site).is_empty());
    assert!(scratch(&site).exists());
    drill(&site, 0, &teleport());
}

#[test]
#[ignore = "make test-long"]
fn a_drill_signs_restarts_and_knows_the_first_pins() {
    let folder = tempfile::tempdir().unwrap();
    let source = new_cluster(folder.path());
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::watched(
        "drill-more",
        &format!(
            "name: drilled\nsrc: {}\ndst: {}\nverify_every: never",
            source.yaml(),
            sink.yaml()
        ),
    );
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let problem = |teleport: &Path| drill(&site, 1, teleport)["problems"].to_string();

    let once = folder.path().join("teleport");
    let tctl = folder.path().join("tctl");
    let script = format!(
        "#!/bin/sh\n[ $1 = version ] || mkdir $3.started || exit\nexec {} \"$@\"\n",
        teleport().display()
    );
    assert!(
        Command::new("sh")
            .args(["-c", "printf %s \"$1\" >\"$0\"; chmod +x \"$0\""])
            .arg(&once)
            .arg(script)
            .status()
            .unwrap()
            .success()
    );
    assert!(problem(&once).contains("has signed no certificate"));
    std::os::unix::fs::symlink(teleport().with_file_name("tctl"), tctl).unwrap();
    assert!(problem(&once).contains("at its second start"));

    let times = || {
        site.pages()
            .lines()
            .filter_map(|line| {
                line.strip_prefix("driftless_drill_timestamp_seconds{pipeline=\"drilled\"} ")?
                    .parse()
                    .ok()
            })
            .collect::<Vec<f64>>()
    };
    assert!(times().iter().all(|time| *time == 0.0));
    let host = "/authorities/host/example.com";
    let known = sink.query(&format!("select hex(value) from kv where key = '{host}'"));
    let other = &crate::support::cluster::cluster_items()[0];
    sink.put(other);
    assert!(problem(&teleport()).contains("first saw, and no rotation explains it: host;"));
    sink.run(&format!(
        "update kv set value = x'{known}' where key = '{host}'"
    ));
    drill(&site, 0, &teleport());
    site.wait("the metric has the time", PATIENCE, || {
        times().iter().any(|time| *time > 0.0)
    });
}

#[test]
fn a_backup_alone_is_enough_for_a_drill() {
    let site = TestSite::new("drilled-backup", "");
    let backend = new_cluster(site.folder());
    let uri = format!("file://{}/bucket", site.folder().display());
    site.configure(&format!(
        "src: {}\nbackup: {{ uri: '{uri}', recipients: [{}] }}",
        backend.yaml(),
        site.recipient()
    ));
    site.done("backup", &[]);
    std::fs::remove_dir_all(&backend.folder).unwrap();

    let done = site.run_alone(
        "drill",
        &[
            "--from",
            &uri,
            "-i",
            "identity",
            "--teleport",
            teleport().to_str().unwrap(),
        ],
    );
    crate::support::output::assert_says(&done, 0, &["example.com"]);
}

#[test]
#[ignore = "make test-long"]
fn a_drill_tries_the_standbys_file_and_a_lock() {
    let site = TestSite::new("drill-standby", "");
    let source = new_cluster(site.folder());
    let sink = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!(
        "name: drilled\nsrc: {}\ndst: {}\nstandby: {{ config: standby.yaml }}",
        source.yaml(),
        sink.yaml()
    ));
    site.done("clone", &[]);
    let configure = |service: &str| {
        let text = format!(
            "teleport: {{storage: {{type: sqlite, path: {:?}}}}}\nauth_service: {{{service}}}",
            sink.folder
        );
        std::fs::write(site.folder().join("standby.yaml"), text).unwrap();
    };

    configure("mistyped: true");
    assert!(
        drill(&site, 1, &teleport())["problems"]
            .to_string()
            .contains("mistyped")
    );

    configure("message_of_the_day: hello");
    assert_eq!(drill(&site, 0, &teleport())["untried"], json!([]));

    let deaf = r#"printf '#!/bin/sh\nfor file; do :; done; touch "$file"' >tctl; chmod +x tctl; ln -s "$0" teleport"#;
    let made = Command::new("sh")
        .args(["-c", deaf])
        .arg(teleport())
        .current_dir(site.folder())
        .status();
    assert!(made.unwrap().success());
    assert!(
        drill(&site, 1, &site.folder().join("teleport"))["problems"]
            .to_string()
            .contains("ignores a new lock")
    );
}

/// Kills a drill on `sink` whose server never gets ready, and stops a second one. `stores` counts the tables, databases
/// or keys that are named like a drill's.
fn assert_only_marked_stores_go(sink: &str, stores: impl Fn() -> usize) {
    let site = TestSite::new("drill-real", "");
    site.configure(&format!(
        "name: drilled\nsrc: {}\ndst: {sink}",
        new_cluster(site.folder()).yaml()
    ));
    site.done("clone", &[]);
    let hanging =
        r#"printf '#!/bin/sh\n[ $1 = version ] || exec tail -f "$3"' >teleport; chmod +x teleport"#;
    assert!(
        Command::new("sh")
            .args(["-c", hanging])
            .current_dir(site.folder())
            .status()
            .unwrap()
            .success()
    );
    let start = || {
        let running = site.start(
            "drill",
            &[
                "--real-backend",
                "--teleport",
                site.folder().join("teleport").to_str().unwrap(),
            ],
        );
        site.wait("the auth server runs", PATIENCE, || {
            !servers(&site).is_empty()
        });
        running
    };
    assert_eq!(stores(), 1, "a stranger's");

    start().kill();
    until("the auth server has ended", || servers(&site).is_empty());
    assert!(stores() > 1);
    assert!(
        std::fs::read_to_string(scratch(&site).join("teleport.yaml"))
            .unwrap()
            .contains("driftless_drill_")
    );

    assert!(!start().stop(PATIENCE).success());
    assert_eq!(stores(), 1, "{}", site.log());
    assert_eq!(site.done("verify", &[])["equal"], true);
}

#[test]
#[ignore = "make test-long"]
fn leftovers_on_a_real_backend_are_removed_by_their_mark() {
    let database = PgDb::empty(postgres::secondary(), "drill_real");
    database.run("create database driftless_drill_0");
    database.run("comment on database driftless_drill_0 is 'mine'");
    assert_only_marked_stores_go(&database.yaml_by(database.server.port), || {
        database
            .server
            .psql("postgres", "select datname from pg_database")
            .matches("driftless_drill_")
            .count()
    });

    let dynamo = simulated(&json!({}));
    dynamo.teleport("driftless_drill_0.checkpoints");
    assert_only_marked_stores_go(&DynamoDb::absent_at(dynamo, "drill").yaml(), || {
        dynamo.call("list_tables", &json!({}))["TableNames"]
            .to_string()
            .matches("driftless_drill_")
            .count()
    });

    etcd::sink().ctl(&["put", "/driftless_drill_0/mine", "1"]);
    assert_only_marked_stores_go(&EtcdDb::empty(etcd::sink(), "drill-real").yaml(), || {
        etcd::sink()
            .ctl(&["get", "--prefix", "--keys-only", "/driftless"])
            .matches("driftless_drill_")
            .count()
    });
}
