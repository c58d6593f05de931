//! Unpacks an installation that a release has left, and runs the commands of its transcript.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use driftless_core::timing_settings::VARIABLE;
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer};
use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::{paths, timing};

/// The file in a release's folder that decrypts its backups.
pub const IDENTITY: &str = "test-only-identity.txt";

/// The owner of a fixture is long gone, so nobody needs to wait for it.
const TIMING: &str = "takeover=1s,owner_watch=200ms";

/// Returns the folder that has a folder for each release.
pub fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Returns the folders of all releases.
pub fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(fixtures()).unwrap();
    let mut all: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    all.retain(|path| path.is_dir() && !path.ends_with("unreleased") && !path.ends_with("formats"));
    all.sort();
    assert!(!all.is_empty(), "the fixtures are missing");
    all
}

/// Starts an empty etcd that always has the same cluster id, which it derives from the advertised address. After the
/// same writes it is the same source. A copy of a SQLite file never is.
pub fn reproducible_etcd() -> &'static EtcdServer {
    let options = [
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster=m=http://127.0.0.1:1",
    ];
    etcd::own("fixture", EtcdRelease::usual(), &options)
}

/// A folder with `clone.yaml` and all that it names. The file's variable `FOLDER` is the folder's path.
pub struct FixtureSite {
    pub site: TestSite,
    /// The file with the commands, and what they must print.
    transcript: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl FixtureSite {
    /// Creates a folder with only the release's identity.
    pub fn empty(release: &Path, name: &str) -> Self {
        let site = TestSite::new(name, "");
        site.timing(TIMING);
        std::fs::copy(release.join(IDENTITY), site.folder().join("identity")).unwrap();

        let folder = site.folder().display().to_string();
        let mut fixture = Self {
            site,
            transcript: release.join(format!("{name}.txt")),
            variables: Vec::new(),
        };
        fixture.set_variable("FOLDER", folder);
        fixture
    }

    pub fn unpack(release: &Path, name: &str) -> Self {
        let fixture = Self::empty(release, name);
        let archive = release.join(format!("{name}.tar.zst"));
        fixture.sh(&format!(
            "tar --zstd --no-same-owner -xf '{}'",
            archive.display()
        ));
        fixture
    }

    /// Makes `server` the one that the file names as `ETCDCTL_ENDPOINTS`, and that `etcdctl` uses.
    pub fn use_etcd(&mut self, server: &EtcdServer) {
        self.set_variable("ETCDCTL_ENDPOINTS", server.url());
    }

    /// Sets the clock of all later commands forward, with libfaketime.
    pub fn add_ten_years(&mut self) {
        self.set_variable("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".into());
        self.set_variable("FAKETIME", "+10y".into());
        self.set_variable("FAKETIME_DONT_FAKE_MONOTONIC", "1".into());

        let year: i16 = self.sh("date +%Y").parse().unwrap();
        let today = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC);
        assert!(
            year > today.year() + 8,
            "libfaketime is missing: run `make servers-long`"
        );
    }

    pub fn set_variable(&mut self, name: &'static str, value: String) {
        self.variables.push((name, value));

        let mut prefix = vec!["env".to_owned()];
        for (name, value) in &self.variables {
            prefix.push(format!("{name}={value}"));
        }
        self.site.start_within(prefix);
    }

    /// Runs a script in the folder. `driftless` is today's program, and reads the folder's file.
    pub fn run(&self, script: &str) -> CommandOutput {
        let program = PathBuf::from(paths::program());
        let path = std::env::var("PATH").unwrap();
        let output = Command::new("bash")
            .args(["-eo", "pipefail", "-c", script])
            .current_dir(self.site.folder())
            .env(
                "PATH",
                format!("{}:{path}", program.parent().unwrap().display()),
            )
            .env("DRIFTLESS_CONFIG", "clone.yaml")
            .env(VARIABLE, format!("{},{TIMING}", timing::variable()))
            .envs(self.variables.clone())
            .output()
            .unwrap();
        CommandOutput {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Runs a script that must succeed, and returns what it prints.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let done = self.run(script);
        assert_eq!(
            done.code,
            Some(0),
            "{script}\n{}{}",
            done.stdout,
            done.stderr
        );
        done.stdout.trim_end().to_owned()
    }

    /// Runs each command of the transcript, and fails unless it prints the lines below it.
    pub fn assert_transcript(&self) {
        let file = &self.transcript;
        let text = std::fs::read_to_string(file).unwrap();
        let steps: Vec<_> = text.split("\n$ ").skip(1).collect();
        assert!(!steps.is_empty(), "{} has no command", file.display());

        for step in steps {
            let (command, expected) = step.split_once('\n').unwrap();
            let done = self.run(command);
            let mut printed = done.stdout;
            if done.code != Some(0) {
                writeln!(printed, "[exit code {}]", done.code.unwrap()).unwrap();
            }
            assert!(
                printed.trim_end() == expected.trim_end(),
                "{}: $ {command}\nexpected:\n{expected}\nprinted:\n{printed}\n{}",
                file.display(),
                done.stderr
            );
        }
    }
}

/// Returns the command that prints the items of the SQLite backend in `folder`. A hash stands for a long value.
pub fn items_of(folder: &str) -> String {
    let sql = "select key, iif(length(value) < 100, value, hex(sha3(value))), expires, revision from kv order by key";
    format!("sqlite3 -cmd '.timeout 60000' {folder}/sqlite.db '{sql}'")
}
