//! Asks how far a journal has got.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::until::PATIENCE;

/// Whether driftless has released the source's log up to `at`.
pub fn may_forget(source: &PgDb, at: &str) -> bool {
    let sql = format!(
        "select coalesce(bool_and(confirmed_flush_lsn >= '{at}'), false) from pg_replication_slots where database = current_database()"
    );
    source.run(&sql) == "t"
}

/// How many changes of keys under `prefix` the journal has; 0 while there is no journal.
pub fn count(site: &TestSite, prefix: &str) -> usize {
    site.run("history", &["--json", prefix])
        .stdout
        .matches("\"event\":\"change\"")
        .count()
}

pub fn now() -> String {
    jiff::Timestamp::now().to_string()
}

/// Returns the present time, once the journal of a running process proves it.
pub fn proven_now(site: &TestSite) -> String {
    let at = now();
    site.wait("the journal proves that time", PATIENCE, || {
        !site
            .run("show", &["/", "--at", &at])
            .stderr
            .contains("ends before")
    });
    at
}
