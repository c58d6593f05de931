//! Checks that no statement at a PostgreSQL source can wait longer for a lock than its session allows.

use crate::{report, rust};

/// The files that decide how long a source's sessions wait, and those that work only at a destination or only in
/// driftless' own tables.
const MAY_WAIT: &[&str] = &[
    "checkpoint_records.rs",
    "connect/connector.rs",
    "destination/",
    "open_backend.rs",
    "preflight_checks.rs",
    "scratch_store.rs",
    "session/",
    "sink/",
];

#[test]
fn only_known_files_change_the_lock_timeout() {
    const FOLDER: &str = "crates/postgres/src/";
    let mut findings = Vec::new();
    for (path, source) in rust(&[FOLDER]) {
        if MAY_WAIT
            .iter()
            .any(|file| path[FOLDER.len()..].starts_with(file))
        {
            continue;
        }
        for (number, line) in source.product() {
            if line.strings.contains("lock_timeout") || line.code.contains("at_destination") {
                findings.push(format!(
                    "{path}:{number}: a statement at a source must give way; see {FOLDER}session/source_locks.rs"
                ));
            }
        }
    }
    report(findings);
}
