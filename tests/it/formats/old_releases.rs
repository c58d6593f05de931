//! Reads the fixtures of every release, and goes on where they were left. `crates/kafka` reads those of topics.

use std::process::Command;

use driftless_testkit::until::PATIENCE;

use super::fixture::{FixtureSite, fixtures, items_of, releases, reproducible_etcd};

fn assert_readable_in_each_release(name: &str) {
    for release in releases() {
        FixtureSite::unpack(&release, name).assert_transcript();
    }
}

#[test]
fn a_journal_with_a_roll_up_gives_each_state() {
    assert_readable_in_each_release("rolled-up");
}

#[test]
fn journals_and_a_backup_give_the_states_of_two_timelines() {
    assert_readable_in_each_release("failed-back");
}

#[test]
fn a_held_replica_is_promoted_to_the_moment_before_the_damage() {
    assert_readable_in_each_release("held");
}

#[test]
fn a_promotion_stands_and_is_failed_back() {
    assert_readable_in_each_release("promoted");
}

#[test]
fn an_interrupted_restore_is_finished() {
    assert_readable_in_each_release("restoring");
}

#[test]
fn a_demoted_site_stays_shut_until_its_failback() {
    assert_readable_in_each_release("demoted");
}

#[test]
fn a_replica_of_a_later_timeline_is_promoted() {
    assert_readable_in_each_release("copied");
}

#[test]
fn run_continues_without_a_resync() {
    for release in releases() {
        assert_run_continues(FixtureSite::unpack(&release, "following"));
    }
}

pub fn assert_run_continues(mut fixture: FixtureSite) {
    fixture.use_etcd(reproducible_etcd());
    fixture.sh("bash source.sh");
    fixture.assert_transcript();

    let generations = "sqlite3 -cmd '.timeout 60000' b/sqlite.db \
        \"select partition from driftless_checkpoint where partition glob '!snapshot/*'\"; \
        grep -o '!snapshot/[0-9]*' audit-b/.driftless.json";
    let before = fixture.sh(generations);

    // These come while no process runs, so only the old positions lead to them.
    fixture.sh(
        r#"etcdctl put /teleport//apps/upgraded e30=
        echo '{"time":"2026-04-01T13:00:00Z","event":"upgraded"}' >> audit-a/2026-04-01.00:00:00.log"#,
    );
    let site = &fixture.site;
    let running = site.start("run", &[]);
    site.wait("both replicas have the changes", PATIENCE, || {
        fixture.sh(&items_of("b")).contains("/apps/upgraded")
            && fixture.sh("cat audit-b/*.log").contains("upgraded")
    });
    site.until_caught_up(PATIENCE);

    let restore = "rm -rf new; driftless restore --from file://$FOLDER/bucket --identity identity --to sqlite://$FOLDER/new/backend";
    site.wait("the backup has the change", PATIENCE, || {
        fixture.sh(restore);
        fixture.sh(&items_of("new/backend")) == fixture.sh(&items_of("b"))
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());

    assert_eq!(fixture.sh(generations), before, "{}", site.log());
    fixture.sh("cmp audit-a/*.log audit-b/*.log; driftless verify; driftless journal verify; driftless backup verify");
}

#[test]
fn no_fixture_was_changed_or_lost() {
    for release in releases() {
        let checked = Command::new("sha256sum")
            .args(["--check", "--quiet", "SHA256SUMS"])
            .current_dir(&release)
            .output()
            .unwrap();
        assert!(
            checked.status.success(),
            "{}: {checked:?}",
            release.display()
        );
    }
}

#[test]
fn this_version_has_fixtures_unless_it_is_a_pre_release() {
    let is_pre_release = !env!("CARGO_PKG_VERSION_PRE").is_empty();
    let folder = fixtures().join(env!("CARGO_PKG_VERSION"));
    assert!(is_pre_release || folder.is_dir(), "run `make fixtures`");
}
