//! Checks that `run` outlives a refusal. Only one whose configuration has never worked exits because of it.

use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::until::PATIENCE;

use crate::support::output::assert_says;

/// Waits until all pipelines of `running` have failed, and it has said that it stays up. Returns its log.
#[track_caller]
pub fn until_refused(site: &TestSite, running: &mut RunningProgram) -> String {
    let from = running.log_start;
    site.wait("`run` says that it stays up", PATIENCE, || {
        site.log()[from..].contains("driftless stays up") || !running.is_running()
    });
    assert!(running.is_running(), "`run` has exited\n{}", site.log());
    site.log().split_off(from)
}

/// Fails unless `running` is refused with all `texts`, stays up, and then stops cleanly. Returns its log.
#[track_caller]
pub fn assert_outlives(site: &TestSite, mut running: RunningProgram, texts: &[&str]) -> String {
    let log = until_refused(site, &mut running);
    let has_texts = texts.iter().all(|text| log.contains(text));
    assert!(has_texts, "not {texts:?}: {log}");
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
    log
}

/// Fails unless a command is refused with all `texts`: `run` stays up, `check` exits with 1, and any other with 2.
/// Returns its output.
#[track_caller]
pub fn assert_refuses(site: &TestSite, verb: &str, options: &[&str], texts: &[&str]) -> String {
    if verb == "run" {
        return assert_outlives(site, site.start(verb, options), texts);
    }
    let refused = site.run(verb, options);
    assert_says(&refused, if verb == "check" { 1 } else { 2 }, texts);
    refused.stdout + &refused.stderr
}
