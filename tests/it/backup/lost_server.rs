//! A single auth server with only a backup loses its data or its whole machine. One `restore` brings everything back.

use std::fs;

use driftless::config::BackupKeyring;
use driftless::{Overrides, PipelineSide, Replicator, RestoreOptions};
use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::postgres;
use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, now_us};
use driftless_testkit::until::until;
use jiff::Timestamp;
use serde_json::json;

use super::whole_cluster::record;
use crate::support::backup::{sh, until_shipped};
use crate::support::cluster::{cluster_items, item};
use crate::support::installation::{has, put};
use crate::support::output::{assert_says, event};

const EVENTS: u64 = 10;
const NODE: &str = "/nodes/default/planted";

/// An auth server whose `data_dir` is the site's folder `data`, and the configuration that `init` has written for it.
struct AuthServer {
    site: TestSite,
    /// The default backend, which a server with another `storage` does not use.
    sqlite: SqliteDb,
}

impl AuthServer {
    /// `storage` has the keys of Teleport's section of that name, and may name the folder `{site}`.
    fn new(name: &str, storage: &str) -> Self {
        let site = TestSite::new(name, "");
        let folder = site.folder().display().to_string();
        let sqlite = SqliteDb::create(site.folder().join("data/backend"), &cluster_items());
        let storage = storage.replace("{site}", &folder);
        fs::write(
            site.folder().join("teleport.yaml"),
            format!("teleport:\n  data_dir: {folder}/data\n  storage: {{ {storage} }}\n"),
        )
        .unwrap();

        let log = TestAuditLog::create(AuditBackend::Files);
        log.emit(&events(0..EVENTS));
        let log = log.folder();
        sh(
            &site,
            &format!(
                "rm clone.yaml; mkdir bucket; echo id > data/host_uuid; cp -r {} data/log",
                log.display()
            ),
        );
        record(&site, "data/log/records", 1, 1000);

        let bucket = site.bucket();
        let init = [
            "--teleport-config",
            "teleport.yaml",
            "--backup-to",
            &bucket,
            "-o",
            "clone.yaml",
            "--json",
        ];
        let shown = event(&site.run_alone("init", &init), "backup");
        fs::write(
            site.folder().join("identity"),
            shown["identity"].as_str().unwrap(),
        )
        .unwrap();
        sh(&site, "echo 'listen: false' >> clone.yaml");
        Self { site, sqlite }
    }

    /// Describes the files, the audit events and the recordings in `data_dir`.
    fn contents(&self) -> String {
        sh(
            &self.site,
            "cd data; cat host_uuid; cat log/*/*.log | jq -r .uid | sort; sha256sum log/records/*.tar",
        )
    }

    /// Removes everything except the bucket and the identity. `data-home` has the journal key.
    fn lose_machine(&self) {
        sh(
            &self.site,
            "rm -rf data data-home driftless-state *.yaml *.orig",
        );
    }

    /// Restores without a configuration.
    fn restore(&self, options: &[&str]) -> CommandOutput {
        let from = ["--from", &self.site.bucket(), "-i", "identity"];
        self.site.run_alone("restore", &[&from, options].concat())
    }

    fn restore_copy(&self, name: &str) -> SqliteDb {
        let copy = SqliteDb::at(self.site.folder().join(name));
        let uri = format!("sqlite://{}", copy.folder.display());
        assert_says(&self.restore(&["--to", &uri]), 0, &[]);
        copy
    }

    /// Fails unless `run` protects the cluster with the configuration as it is, and continues the backup.
    fn assert_protected(&self, write: impl FnOnce(&str)) {
        let _running = self.site.start("run", &[]);
        write("/apps/after-the-restore");
        until_shipped(&self.site);
        until("the verdict is protected", || {
            self.site.run("status", &["--json"]).json()["verdict"]["level"] == "protected"
        });
        assert!(has(&self.restore_copy("later"), "/apps/after-the-restore"));
    }
}

#[test]
fn a_restore_in_place_brings_back_or_names_all_of_a_removed_data_dir() {
    let server = AuthServer::new("removed-data-dir", "");
    let site = &server.site;
    site.done("backup", &[]);
    let running = site.start("run", &[]);
    until_shipped(site);
    running.kill();
    let (state, contents) = (server.sqlite.dump(now_us()), server.contents());

    sh(site, "rm -r data");
    let refused = site.run("restore", &["--to", "src"]);
    assert_says(
        &refused,
        2,
        &["host_uuid", "`audit`", "`recordings`", "--identity"],
    );
    assert!(!site.folder().join("data").exists());

    assert_says(
        &site.run("restore", &["--to", "src", "-i", "identity"]),
        0,
        &[],
    );
    assert_same(&state, &server.sqlite.dump(now_us()));
    assert_eq!(server.contents(), contents);
}

#[test]
fn the_library_restores_all_of_a_removed_data_dir() {
    let server = AuthServer::new("library-restore", "");
    let site = &server.site;
    site.done("backup", &[]);
    let (state, contents) = (server.sqlite.dump(now_us()), server.contents());
    sh(site, "rm -r data");

    let mut config = driftless::config::load(&site.config()).unwrap();
    config.timing = driftless_testkit::timing::timing();
    let options = RestoreOptions {
        to: PipelineSide::Source,
        at: None,
        timeline: None,
        identity: BackupKeyring::of_identities(&sh(site, "cat identity")),
        permissions: Overrides::default(),
        choices: Default::default(),
    };
    let replicator = Replicator::new(config).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let report = runtime.block_on(replicator.restore(options)).unwrap();

    let added = report
        .members
        .iter()
        .map(|member| (member.name.as_str(), member.added));
    assert_eq!(
        Vec::from_iter(added),
        [("audit", EVENTS), ("recordings", 1)]
    );
    assert_same(&state, &server.sqlite.dump(now_us()));
    assert_eq!(server.contents(), contents);
}

#[test]
fn a_new_machine_is_protected_with_the_configuration_from_the_backup() {
    let server = AuthServer::new("new-machine", "");
    let site = &server.site;
    sh(site, "echo PASSWORD=planted > secrets.env");
    site.done("backup", &[]);
    let list_files = || {
        sh(
            site,
            "sha256sum *.yaml secrets.env data-home/driftless/keys/*",
        )
    };
    let (files, contents) = (list_files(), server.contents());

    server.lose_machine();
    sh(site, "rm secrets.env");
    assert_says(&server.restore(&["--to", "src"]), 0, &["driftless run -c"]);

    assert_eq!((list_files(), server.contents()), (files, contents));
    server.assert_protected(|key| put(&server.sqlite, key));
}

#[test]
fn one_restore_into_postgresql_leaves_no_address_of_the_lost_site() {
    let audit = TestAuditLog::create(AuditBackend::Postgresql);
    audit.emit(&events(0..EVENTS));
    let TestAuditLog::Postgresql(lost) = &audit else {
        unreachable!()
    };
    let storage = format!(
        "audit_events_uri: '{}', audit_sessions_uri: 'file://{{site}}/data/log/records'",
        lost.url()
    );
    let server = AuthServer::new("into-postgresql", &storage);
    let site = &server.site;
    site.done("backup", &[]);
    let (state, contents) = (server.sqlite.dump(now_us()), server.contents());

    server.lose_machine();
    lost.server.psql(
        "postgres",
        &format!("drop database {} with (force)", lost.name),
    );
    let new = PgDb::empty(postgres::primary(), "restored");
    let done = server.restore(&["--to", &new.url(), "--production", "--files-to", "/"]);
    assert_says(&done, 0, &["audit: added 10", "recordings: added 1"]);

    assert_same(&state, &new.dump(now_us()));
    assert_eq!(server.contents(), contents);
    for file in ["teleport.yaml", "clone.yaml"] {
        let text = fs::read_to_string(site.folder().join(file)).unwrap();
        assert!(text.contains(&new.name), "{text}");
        assert!(
            !text.contains(&lost.name) && !text.contains("sqlite"),
            "{text}"
        );
    }
    server.assert_protected(|key| new.put(&item(key, &json!({}))));
}

#[test]
fn root_gives_all_that_it_restores_to_the_owner_of_data_dir() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let server = AuthServer::new("one-owner", "");
    let site = &server.site;
    let folder = site.folder().display();
    site.done("backup", &[]);
    let assert_one_owner = |done: CommandOutput, paths: &str| {
        assert_says(&done, 0, &["audit: added 10", "recordings: added 1"]);
        let others = format!("find {paths} ! -uid 65534 -o ! -gid 65534");
        assert_eq!(sh(site, &others), "");
    };
    let install_package = || sh(site, "rm -rf data; install -d -o 65534 -g 65534 data");

    install_package();
    assert_one_owner(
        site.run("restore", &["--to", "src", "-i", "identity"]),
        "data",
    );

    server.lose_machine();
    install_package();
    assert_one_owner(server.restore(&["--to", "src"]), "data *.yaml");

    server.lose_machine();
    install_package();
    let outside_data_dir = [
        "--to",
        &format!("sqlite://{folder}/volume/state"),
        "--to-audit",
        &format!("file://{folder}/volume/events"),
        "--to-recordings",
        &format!("file://{folder}/tapes"),
        "--files-to",
        "/",
    ];
    assert_one_owner(
        server.restore(&outside_data_dir),
        "data volume tapes *.yaml",
    );
}

#[test]
fn a_restore_has_the_newest_heartbeat_of_a_node_and_a_prune_removes_older_ones() {
    let server = AuthServer::new("heartbeats", "");
    let site = &server.site;
    let announce = |minutes: i128| {
        server.sqlite.put(&TeleportItem {
            expires: Some((now_us() + minutes * 60_000_000) * 1_000),
            ..item(
                NODE,
                &json!({"kind": "node", "spec": {"hostname": minutes.to_string()}}),
            )
        });
    };
    let assert_restored = |name| {
        assert_same(
            &server.sqlite.dump(now_us()),
            &server.restore_copy(name).dump(now_us()),
        )
    };

    announce(10);
    site.done("backup", &[]);
    assert_restored("first");
    let first = sh(site, "ls bucket/heartbeats/*");

    let second = Timestamp::now().as_second();
    until("the clock moves on", || {
        Timestamp::now().as_second() > second
    });
    announce(11);
    site.done("backup", &[]);
    assert_restored("second");

    site.done("backup prune", &["-i", "identity", "--keep-within", "0s"]);
    assert!(!site.folder().join(first).exists());
    assert_restored("pruned");

    announce(12);
    let running = site.start("run", &[]);
    until("`run` has shipped the heartbeat", || {
        sh(site, "ls bucket/heartbeats | wc -l") == "2"
    });
    running.kill();
    assert_restored("followed");
}

#[test]
fn an_init_container_restores_only_into_an_empty_backend() {
    let server = AuthServer::new("init-container", "");
    let site = &server.site;
    let start_pod = || site.run("restore", &["--to", "src", "-i", "identity", "--if-empty"]);

    sh(site, "mv data installed");
    assert_says(&start_pod(), 0, &["the backup has no entry yet"]);
    sh(site, "mv -T installed data");
    site.done("backup", &[]);
    let (state, contents) = (server.sqlite.dump(now_us()), server.contents());

    // A bucket that is missing must not be taken for an empty one, or Teleport would start a new cluster.
    sh(site, "rm -r data; mv bucket unmounted");
    assert_ne!(start_pod().code, Some(0));
    sh(site, "mv -T unmounted bucket");
    assert_says(&start_pod(), 0, &["restored the state"]);
    assert_same(&state, &server.sqlite.dump(now_us()));
    assert_eq!(server.contents(), contents);

    put(&server.sqlite, "/apps/later");
    sh(site, "mv bucket unmounted");
    assert_says(&start_pod(), 0, &["the destination is not empty"]);
    assert!(has(&server.sqlite, "/apps/later"));
}
