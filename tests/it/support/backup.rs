//! A cluster with its backup, and the objects of that backup.

use std::process::Command;

use driftless_testkit::program::{CommandOutput, RunningProgram, TestSite};
use driftless_testkit::s3::{self, S3Server};
use driftless_testkit::teleport::now_us;
use driftless_testkit::until::{PATIENCE, until};
use jiff::Timestamp;
use serde_json::json;

use crate::support::brake::{side, user};
use crate::support::cluster::{cluster_items, item};
use crate::support::output::assert_says;
use crate::support::route_side::RouteSide;

pub const ROLE: &str = r#"{"kind":"role","version":"v6","metadata":{"name":"dev"},"spec":{"allow":{"logins":["dev"]}}}"#;

/// A cluster with twelve users, and its backup.
pub struct BackupFixture {
    pub site: TestSite,
    pub source: RouteSide,
    pub uri: String,
    pub yaml: String,
}

/// Runs a script in the site's folder, and returns what it prints.
pub fn sh(site: &TestSite, script: &str) -> String {
    let done = Command::new("bash")
        .args(["-eo", "pipefail", "-c", script])
        .current_dir(site.folder())
        .output()
        .unwrap();
    assert!(
        done.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    String::from_utf8(done.stdout).unwrap().trim().to_owned()
}

/// Waits until the backup has all that the source has now. Returns that time, once it is over by any source's clock.
pub fn until_shipped(site: &TestSite) -> String {
    let now = Timestamp::now();
    site.until("the backup is complete", PATIENCE, |status| {
        status["backup"]["complete"]
            .as_str()
            .is_some_and(|at| at.parse::<Timestamp>().unwrap() > now)
    });
    until("the clock moves on", || {
        Timestamp::now().as_second() > now.as_second()
    });
    now.to_string()
}

impl BackupFixture {
    /// Backs up to `uri`, or to a folder. `more` may name the folder `{site}`.
    pub fn new(name: &str, backend: &str, uri: Option<String>, more: &str) -> Self {
        let site = s3::site(name, "", &[]);
        let users = (0..12).map(|n| item(&user(n), &json!({"kind": "user"})));
        let all: Vec<_> = users.chain(cluster_items()).collect();
        let source = side(&site, backend, name, Some(&all));
        let folder = site.folder().display().to_string();
        source.set("/roles/dev/params", ROLE);
        // The loss of the last role would be a disaster.
        source.set("/roles/access/params", "{}");
        sh(
            &site,
            r"printf 'planted-license\xff' > license.pem; chmod 640 license.pem",
        );
        let uri = uri.unwrap_or_else(|| format!("file://{folder}/bucket"));
        let backup = format!(
            "{{ uri: '{uri}', recipients: [{}], files: [{folder}/license.pem] }}",
            site.recipient()
        );
        let yaml = format!(
            "name: {name}\nsrc: {}\nbackup: {backup}\n{}",
            source.yaml(),
            more.replace("{site}", &folder)
        );
        site.configure(&yaml);
        Self {
            site,
            source,
            uri,
            yaml,
        }
    }

    pub fn start(&self) -> RunningProgram {
        let running = self.site.start("run", &[]);
        until_shipped(&self.site);
        running
    }

    /// Makes a backup on demand, and returns its time.
    pub fn back_up(&self) -> String {
        self.site.done("backup", &[])["at"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Runs a command that has only the bucket and the identity.
    pub fn read(&self, verb: &str, options: &[&str]) -> CommandOutput {
        self.site.run_alone(
            verb,
            &[&["--from", &self.uri, "--identity", "identity"], options].concat(),
        )
    }

    /// Restores into a new SQLite backend.
    pub fn restore(&self, options: &[&str]) -> (CommandOutput, RouteSide) {
        let folder = self.site.folder().join(format!("restored-{}", now_us()));
        let done = self.read(
            "restore",
            &[
                &["--to", &format!("sqlite://{}", folder.display())],
                options,
            ]
            .concat(),
        );
        (done, RouteSide::sqlite(&folder, None))
    }

    pub fn restored_from_journal(&self, name: &str) -> RouteSide {
        let copy = self.site.folder().join(name);
        self.site.done(
            "restore",
            &["--to", &format!("sqlite://{}", copy.display())],
        );
        RouteSide::sqlite(&copy, None)
    }

    pub fn restored(&self, options: &[&str]) -> RouteSide {
        let (done, side) = self.restore(options);
        assert_says(&done, 0, &["restored the state"]);
        side
    }
}

pub const REPLICA: &str = "dst: { type: sqlite, path: {site}/replica }";

/// Checks that both histories refuse the time `unseen`, when the role was revoked already, and name two that they know.
pub fn assert_revocation_has_no_time(case: &BackupFixture, quiet: &str, unseen: &str) {
    for history in [&[][..], &["-i", "identity"]] {
        let show = |at: &str| {
            case.site
                .run("show", &[&["role/dev", "--at", at], history].concat())
        };
        assert_says(&show(quiet), 0, &["logins"]);

        let refused = show(unseen);
        assert_says(&refused, 2, &["was not followed between"]);
        let (_, times) = refused.stderr.split_once("between ").unwrap();
        let words: Vec<_> = times.split([' ', ';']).collect();
        assert_says(&show(words[0]), 0, &["logins"]);
        assert_says(&show(words[2]), 0, &["revoked"]);
    }
}

/// Ships a snapshot and a change to `uri`, and restores them. `variables` has the credentials.
pub fn round_trip(uri: &str, variables: Vec<String>) {
    let mut case = BackupFixture::new("round-trip", "sqlite", Some(uri.to_owned()), "");
    case.site
        .start_within([vec!["env".to_owned()], variables].concat());
    case.start().kill();
    case.source.set("/apps/later", "{}");
    case.start().kill();
    case.source.assert_in(&case.restored(&[]));
}

/// Starts a server with the bucket `locked`, in which no version can be deleted.
pub fn locked() -> S3Server {
    let s3 = S3Server::start();
    let rule = json!({"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}});
    s3.call(
        "create_bucket",
        &json!({"Bucket": "locked", "ObjectLockEnabledForBucket": true}),
    );
    let lock = json!({"Bucket": "locked", "ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled", "Rule": rule}});
    s3.call("put_object_lock_configuration", &lock);
    s3
}

pub fn entry(number: usize) -> String {
    format!("log/{number:012}.jsonl.zst.age")
}

/// Lets each of so many `nodes` announce itself so many `times`.
pub fn beat(case: &BackupFixture, nodes: usize, times: usize) {
    let RouteSide::Pg(db) = &case.source else {
        unreachable!()
    };
    db.run(&format!(
        "do $$ begin for beat in 1..{times} loop for low in 1..{nodes} by 50 loop
           insert into kv (key, value, expires, revision)
           select convert_to('/nodes/default/' || md5(n::text), 'UTF8'), convert_to(json_build_object(
             'kind', 'node', 'name', md5(n::text), 'expires', clock_timestamp(), 'labels', repeat('env=prod,', 40)
           )::text, 'UTF8'), now() + interval '1 day', gen_random_uuid() from generate_series(low, low + 49) n
           on conflict (key) do update set value = excluded.value, expires = excluded.expires, revision = excluded.revision;
           commit;
         end loop; end loop; end $$"
    ));
}

pub fn until_rolled_up(site: &TestSite, count: usize) {
    site.wait("the journal is rolled up", PATIENCE, || {
        site.log().matches("rolled up the journal").count() >= count
    });
}
