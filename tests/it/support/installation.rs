//! A cluster on two sites, which tests take through failovers.

use std::path::Path;
use std::process::Command;

use driftless_testkit::audit::{AuditBackend, TestAuditLog, events};
use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::teleport::{SqliteDb, assert_same, now_us};
use driftless_testkit::until::{PATIENCE, until};
use serde_json::json;

use crate::support::cluster::{cluster_items, item};

pub const ROLES: usize = 12;

pub const IN_PLACE: [&str; 4] = ["--to", "dst", "--force", "--servers-stopped"];

/// A cluster on `a` with its replica on `b`, and the machine that has set them up.
pub struct Installation {
    pub pod: TestSite,
    pub a: SqliteDb,
    pub b: SqliteDb,
    pub yaml: String,
}

impl Installation {
    pub fn new(name: &str) -> Self {
        let pod = TestSite::new(name, "");
        let roles = (0..ROLES).map(|n| item(&role(n), &json!({"kind": "role"})));
        let a = SqliteDb::create(
            pod.folder().join("a"),
            &roles.chain(cluster_items()).collect::<Vec<_>>(),
        );
        let b = SqliteDb::at(pod.folder().join("b"));
        let yaml = format!(
            "pipelines:\n- name: state\n  src: {}\n  dst: {}\n",
            a.yaml(),
            b.yaml()
        );

        pod.configure(&yaml);
        Self { pod, a, b, yaml }
    }

    /// A cluster with a backup, and without a replica.
    pub fn backup_only(name: &str) -> Self {
        let mut all = Self::new(name);
        all.yaml = format!("pipelines:\n- name: state\n  src: {}\n", all.a.yaml());
        all.with_backup()
    }

    pub fn with(mut self, more: &str) -> Self {
        self.yaml += more;
        self.pod.configure(&self.yaml);
        self
    }

    pub fn with_backup(self) -> Self {
        let backup = format!(
            "  backup: {{ uri: '{}', recipients: [{}] }}\n",
            self.bucket(),
            self.pod.recipient()
        );
        self.with(&backup)
    }

    pub fn with_audit(self, [old, new]: &[TestAuditLog; 2]) -> Self {
        self.with(&format!(
            "- {{ name: audit, src: {}, dst: {} }}\n",
            old.yaml(),
            new.yaml()
        ))
    }

    pub fn identity(&self) -> String {
        self.pod.folder().join("identity").display().to_string()
    }

    pub fn bucket(&self) -> String {
        format!("file://{}/bucket", self.pod.folder().display())
    }

    /// A machine with an empty `state_dir`, which does not wait long for a dead owner.
    pub fn new_pod(&self) -> TestSite {
        let pod = TestSite::new("new-pod", &self.yaml);
        pod.timing("takeover=1s,owner_watch=200ms");
        pod
    }

    /// Starts `run`, and waits until the replica and the journal have the cluster.
    pub fn run(&self) -> RunningProgram {
        let running = run_until_snapshot(&self.pod);
        self.pod.until_caught_up(PATIENCE);
        running
    }

    pub fn delete_roles(&self) {
        (0..ROLES).for_each(|n| self.a.delete(&role(n)));
    }

    /// Restores the backup without a file, into `to`.
    pub fn restore(&self, to: &SqliteDb) -> CommandOutput {
        let to = format!("sqlite://{}", to.folder.display());
        self.pod.run_alone(
            "restore",
            &[
                "--from",
                &self.bucket(),
                "--identity",
                "identity",
                "--to",
                &to,
            ],
        )
    }

    pub fn backup_has(&self, key: &str) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let copy = SqliteDb::at(folder.path());
        self.restore(&copy).code == Some(0) && has(&copy, key)
    }

    pub fn assert_equal(&self) {
        assert_same(&self.a.dump(now_us()), &self.b.dump(now_us()));
    }
}

/// Starts the first `run` of `pod`, and waits until its journal has the source.
pub fn run_until_snapshot(pod: &TestSite) -> RunningProgram {
    let running = pod.start("run", &[]);
    pod.wait("the journal has a snapshot", PATIENCE, || {
        pod.log().contains("has a new snapshot")
    });
    running
}

pub fn role(n: usize) -> String {
    format!("/roles/r{n}/params")
}

pub fn put(db: &SqliteDb, key: &str) {
    db.put(&item(key, &json!({"kind": "planted"})));
}

/// Deletes all keys with `prefix` in one transaction.
pub fn purge(db: &SqliteDb, prefix: &str) {
    let rows = format!("from kv where key like '{prefix}%'");
    db.run(&format!(
        "begin immediate; insert into events (type, created, kv_key, kv_modified) \
         select 2, strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), key, modified {rows}; delete {rows}; commit"
    ));
}

pub fn has(db: &SqliteDb, key: &str) -> bool {
    db.query(&format!("select count(*) from kv where key = '{key}'")) == "1"
}

pub fn roles(db: &SqliteDb) -> usize {
    db.query("select count(*) from kv where key like '/roles/%'")
        .parse()
        .unwrap()
}

/// Writes `key` to `from`, and waits until some process has brought it to `to`.
pub fn replicates(pod: &TestSite, from: &SqliteDb, to: &SqliteDb, key: &str) {
    put(from, key);
    pod.wait(key, PATIENCE, || has(to, key));
}

/// Returns the time, once every later change has a later one.
pub fn moment() -> String {
    let now = jiff::Timestamp::now();
    until("the clock moves on", || {
        jiff::Timestamp::now().duration_since(now).as_millis() > 10
    });
    now.to_string()
}

pub fn replace_folder(from: &Path, to: &Path) {
    drop(std::fs::remove_dir_all(to));
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

/// Waits until the `running` process says that its primary has no replica, and then stops it.
pub fn outlives_promotion(pod: &TestSite, running: RunningProgram) {
    let log_start = running.log_start;
    outlives_promotion_after(pod, running, log_start);
}

/// The same for what the process says after the byte `log_offset` of the pod's log.
pub fn outlives_promotion_after(pod: &TestSite, running: RunningProgram, log_offset: usize) {
    pod.wait("the process has seen the promotion", PATIENCE, || {
        pod.log()[log_offset..].contains("not replicating")
    });
    assert!(running.stop(PATIENCE).success(), "{}", pod.log());
}

pub fn gate(pod: &TestSite) -> Option<i32> {
    pod.run("gate", &[]).code
}

pub fn audit_logs() -> [TestAuditLog; 2] {
    let logs = [
        TestAuditLog::create(AuditBackend::Files),
        TestAuditLog::absent(AuditBackend::Files),
    ];
    logs[0].emit(&events(0..5));
    logs
}
