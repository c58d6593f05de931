//! What the commands refuse in the life of a cluster, as the program prints it. `make schema` writes the snapshot,
//! beside those of the other messages.

use std::path::Path;

use driftless_testkit::program::TestSite;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::until_shipped;
use crate::support::brake::held;
use crate::support::cluster::heartbeat;
use crate::support::history::proven_now;
use crate::support::installation::Installation;

const SNAPSHOT: &str = "src/cli/message/snapshots/command-refusals.txt";

struct RefusalLog<'s> {
    pod: &'s TestSite,
    text: String,
}

impl RefusalLog<'_> {
    /// Runs each of `lines` in the `situation`. All must fail.
    fn add(&mut self, situation: &str, lines: &[&str]) {
        for line in lines {
            let words = Vec::from_iter(line.split(' '));
            // The length of a full path would decide where lines are broken.
            let options = [&words[1..], &["-c", "clone.yaml"]].concat();
            let refused = self.pod.run_alone(words[0], &options);

            let (_, error) = refused.stderr.split_once("driftless: ").expect(line);
            let code = refused.code.unwrap();
            let entry = format!("{line}\n\ndriftless: {error}\n");
            self.text += &format!(
                "# {situation}, exit {code}: {}",
                self.without_variables(&entry)
            );
        }
    }

    /// Replaces the test's folder, and each time.
    fn without_variables(&self, text: &str) -> String {
        let year = jiff::Timestamp::now().strftime("%Y-").to_string();
        let text = text.replace(&self.pod.folder().display().to_string(), "DIR");

        let mut parts = text.split(&year);
        let first = parts.next().unwrap().to_owned();
        parts.fold(first, |all, part| {
            all + "TIME" + part.split_once('Z').unwrap().1
        })
    }
}

#[test]
fn refusals_are_as_in_their_snapshot() {
    let all = Installation::new("refusals");
    let mut log = RefusalLog {
        pod: &all.pod,
        text: String::new(),
    };
    log.add("before the first start", &["promote", "backup", "history"]);

    let text = log.text;
    let all = all.with_backup();
    let Installation { pod, b, .. } = &all;
    let mut log = RefusalLog { pod, text };
    let running = all.run();
    let earlier = proven_now(pod);
    until_shipped(pod);
    log.add(
        "protected",
        &[
            "forget",
            "failback",
            "show role/none",
            "show role/r1x",
            "show cert_authority",
            "history --timeline 9",
            "restore --to dst",
            "restore --to src --at 2020-01-01T00:00:00Z",
            "backup prune --keep-within 1d",
        ],
    );

    all.delete_roles();
    held(pod);
    let late = proven_now(pod);
    log.add(
        "held",
        &[
            "promote",
            "verify --repair",
            &format!("promote --at {late}"),
        ],
    );
    assert!(running.stop(PATIENCE).success());
    log.add("held, and stopped", &["clone", "forget"]);

    b.put(&heartbeat("auth-b"));
    let rewind = format!("promote --at {earlier}");
    log.add(
        "an auth server runs on the replica",
        &[&rewind, "promote --source-lost"],
    );

    b.delete("/authservers/auth-b");
    pod.done("promote", &["--source-lost"]);
    log.add("promoted", &[&rewind, "clone"]);

    b.run("delete from kv");
    log.add("promoted, and then wiped", &["promote", "failback"]);

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(SNAPSHOT);
    if std::env::var_os("DRIFTLESS_WRITE_SCHEMA").is_some() {
        std::fs::write(&path, &log.text).unwrap();
    }
    let saved = std::fs::read_to_string(path).unwrap();
    let difference = similar::TextDiff::from_lines(&saved, &log.text);
    assert!(
        saved == log.text,
        "if this is meant, run `make schema`:\n{}",
        difference.unified_diff()
    );
}
