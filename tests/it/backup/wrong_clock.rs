//! A writer whose clock is wrong: the order of the chain still says what is restored, and what is kept.

use driftless_testkit::teleport::{assert_same, now_us};
use driftless_testkit::until::PATIENCE;

use crate::support::backup::{BackupFixture, ROLE, sh, until_shipped};
use crate::support::brake::user;
use crate::support::output::assert_says;

/// Shows the programs of `case` a clock that differs by the offset in the file `offset`.
fn with_clock(mut case: BackupFixture) -> BackupFixture {
    let words = "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_TIMESTAMP_FILE=offset \
                 FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1";
    case.site
        .start_within(words.split(' ').map(str::to_owned).collect());
    set_clock(&case, "+0");
    case
}

fn set_clock(case: &BackupFixture, offset: &str) {
    sh(&case.site, &format!("echo {offset} > next; mv next offset"));
}

fn back_up_with_clock(case: &BackupFixture, offset: &str) {
    set_clock(case, offset);
    let done = case.site.run("backup", &[]);
    assert_says(&done, 0, &[]);
    assert!(!done.stderr.contains("LD_PRELOAD"), "{}", done.stderr);
    set_clock(case, "+0");
}

#[test]
#[ignore = "make test-long"]
fn a_snapshot_from_the_future_hides_no_later_change() {
    for is_continued in [false, true] {
        let case = with_clock(BackupFixture::new("ahead", "sqlite", None, ""));
        if is_continued {
            assert!(case.start().stop(PATIENCE).success());
        }
        back_up_with_clock(&case, "+30d");

        case.source.set("/roles/later/params", ROLE);
        assert!(case.start().stop(PATIENCE).success());
        case.source.assert_in(&case.restored(&[]));

        for (n, offset) in ["+1h", "-30d", "+0"].into_iter().enumerate() {
            case.source.set(&format!("/roles/role-{n}/params"), ROLE);
            back_up_with_clock(&case, offset);
            case.source.assert_in(&case.restored(&[]));
        }
        assert_says(&case.read("backup verify", &[]), 0, &["sound"]);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_prune_keeps_what_precedes_a_snapshot_from_the_past() {
    let case = with_clock(BackupFixture::new("behind", "sqlite", None, ""));
    back_up_with_clock(&case, "+30d");
    back_up_with_clock(&case, "-20d");
    back_up_with_clock(&case, "-10d");
    let recent = case.back_up();
    let then = case.source.dump(now_us());

    case.source.set("/roles/later/params", ROLE);
    back_up_with_clock(&case, "-30d");
    case.back_up();

    let pruned = case.read("backup prune", &["--keep-within", "7d"]);
    assert_says(&pruned, 0, &["removed 6 objects with 3 snapshots"]);
    assert_same(&then, &case.restored(&["--at", &recent]).dump(now_us()));
    case.source.assert_in(&case.restored(&[]));
}

#[test]
#[ignore = "make test-long"]
fn a_wrong_clock_hides_no_purge_between_two_snapshots() {
    for offsets in [["+30d", "+0"], ["+0", "-30d"]] {
        let case = with_clock(BackupFixture::new("purged", "sqlite", None, ""));
        back_up_with_clock(&case, offsets[0]);
        let good = case.source.dump(now_us());

        (0..12).for_each(|n| case.source.unset(&user(n)));
        back_up_with_clock(&case, offsets[1]);
        assert_same(&good, &case.restored(&[]).dump(now_us()));
    }
}

#[test]
#[ignore = "make test-long"]
fn a_run_whose_clock_was_ahead_has_not_accepted_a_later_purge() {
    let case = with_clock(BackupFixture::new("accepted", "sqlite", None, ""));
    set_clock(&case, "+30d");
    assert!(case.start().stop(PATIENCE).success());
    sh(&case.site, "rm -r state");

    set_clock(&case, "+0");
    case.source.set("/roles/later/params", ROLE);
    let _running = case.start();
    let good = case.source.dump(now_us());

    (0..12).for_each(|n| case.source.unset(&user(n)));
    until_shipped(&case.site);
    assert_same(&good, &case.restored(&[]).dump(now_us()));
}
