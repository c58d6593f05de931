//! A fault that may pass never ends the program with 2, after which systemd would not restart it.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::refusals::until_refused;

fn site(hint: &str) -> (TestSite, SqliteDb, SqliteDb) {
    let site = TestSite::new(hint, "");
    let source = SqliteDb::create(site.folder().join("src"), &items(5));
    let sink = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!(
        "name: a\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    ));
    (site, source, sink)
}

/// Each limit lets the start come one file further, until it succeeds.
#[test]
fn too_many_open_files_are_not_a_mistake_of_the_operator() {
    let has_started = |limit| {
        let (mut site, ..) = site("files");
        site.start_within(vec!["prlimit".into(), format!("--nofile={limit}")]);
        let mut running = site.start("run", &[]);
        let has_news = |log: String| {
            ["is consistent", "retrying", "starting again"]
                .iter()
                .any(|one| log.contains(one))
        };
        site.wait("the program works, retries or ends", PATIENCE, || {
            !running.is_running() || has_news(site.log())
        });
        if !running.is_running() {
            assert_eq!(
                running.ended(PATIENCE).code(),
                Some(1),
                "with {limit} files: {}",
                site.log()
            );
        }
        site.log().contains("is consistent")
    };
    assert!((8..100).find(|limit| has_started(*limit)).unwrap() > 8);
}

#[test]
fn a_removed_journal_is_created_again() {
    let (site, source, sink) = site("removed-journal");
    let mut running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let journal = site.folder().join("state/a/journal");
    std::fs::rename(&journal, site.folder().join("removed")).unwrap();
    source.delete("/apps/foo");
    until_refused(&site, &mut running);
    site.wait("the journal is back", PATIENCE, || journal.is_dir());
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
}
