//! What a recovery does not need never stops it: room in `state_dir`, an old object, or a configuration.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;

use driftless_testkit::small_disk::SmallDisk;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::{BackupFixture, entry, sh};
use crate::support::brake::held;
use crate::support::installation::{Installation, ROLES, purge, role, roles};
use crate::support::output::assert_says;

/// Fills the disk of `state_dir` but for `free` bytes while the brake holds, and then promotes.
fn promotes_with_full_disk(free: u64, is_running: bool) {
    let mut all = Installation::new("full-state-dir");
    let state_dir = all.pod.folder().join("state");
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(&state_dir)
        .unwrap();
    let disk = SmallDisk::mount(&state_dir, 32);
    all.pod.start_within(disk.within());
    let Installation { pod, a, b, .. } = &all;

    let running = all.run();
    a.delete(&role(0));
    pod.until_caught_up(PATIENCE);
    purge(a, "/roles/");
    held(pod);
    let _running = is_running.then_some(running);

    let ballast = disk.path().join("ballast");
    fs::write(&ballast, vec![1; 32 << 20]).unwrap_err();
    let file = fs::File::options().write(true).open(&ballast).unwrap();
    file.set_len(file.metadata().unwrap().len() - free).unwrap();

    assert_says(&pod.run("promote", &["--source-lost", "--dry-run"]), 0, &[]);
    assert_says(&pod.run("promote", &["--source-lost"]), 0, &["REWOUND"]);
    assert_eq!(roles(b), ROLES);
}

#[test]
fn a_full_state_dir_stops_no_promotion() {
    promotes_with_full_disk(0, true);
    promotes_with_full_disk(0, false);
    promotes_with_full_disk(1 << 20, true);
}

#[test]
fn an_object_that_a_restore_does_not_need_never_stops_it() {
    let oldest = format!("bucket/{}", entry(1));
    for spoil in [
        format!("chmod 000 {oldest}"),
        format!("chmod 000 {oldest} $(ls -d bucket/snapshots/*/ | head -1)*"),
        format!("rm {oldest}; echo garbage > {oldest}"),
    ] {
        let mut case = BackupFixture::new("unneeded-object", "sqlite", None, "");
        case.back_up();
        case.source.set("/apps/later", "{}");
        case.back_up();
        sh(&case.site, &spoil);

        // In a user namespace without a mapping, not even root may read every file.
        case.site
            .start_within(["unshare", "-U"].map(String::from).into());
        case.source.assert_in(&case.restored(&[]));
    }
}

#[test]
fn a_restore_from_a_backup_needs_no_file_that_the_environment_names() {
    let case = BackupFixture::new("missing-config", "sqlite", None, "");
    case.back_up();

    let to = format!("sqlite://{}", case.site.folder().join("copy").display());
    let mut restore = case.site.command_alone(
        "restore",
        &["--from", &case.uri, "-i", "identity", "--to", &to],
    );
    let done = restore
        .env("DRIFTLESS_CONFIG", "lost/clone.yaml")
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
}
