//! An operator runs commands as root, while the service's user owns the state and may have left links in it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use driftless_objects::object_layout::UNFINISHED;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, items};
use driftless_testkit::until::PATIENCE;

use crate::support::cluster::cluster_items;

/// A user without an account.
const SERVICE: u32 = 61_234;

/// A pipeline with the name `copy`, whose stores lie in the site's folder.
fn site(hint: &str) -> (TestSite, SqliteDb) {
    let site = TestSite::new(hint, "");
    let source = SqliteDb::create(
        site.folder().join("src"),
        &[items(5), cluster_items()].concat(),
    );
    let sink = SqliteDb::at(site.folder().join("dst"));
    site.configure(&format!(
        "name: copy\nsrc: {}\ndst: {}\n",
        source.yaml(),
        sink.yaml()
    ));
    (site, sink)
}

/// If root runs the test, gives the site's folder to [`SERVICE`].
fn hand_over(site: &TestSite) {
    if rustix::process::geteuid().is_root() {
        let owned = Command::new("chown")
            .args(["-R", &format!("{SERVICE}:{SERVICE}")])
            .arg(site.folder())
            .status();
        assert!(owned.unwrap().success());
    }
}

fn names(folder: &Path) -> Vec<String> {
    fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[test]
fn no_command_follows_a_link_in_the_state() {
    let (site, sink) = site("links");
    let elsewhere = tempfile::tempdir().unwrap();
    site.done("clone", &[]);
    sink.delete("/apps/foo");
    let state = site.folder().join("state/copy");
    let precious = elsewhere.path().join("precious");
    fs::write(&precious, "precious").unwrap();
    let refused = |verb: &str| {
        let done = site.run(verb, &[]);
        assert_eq!(
            fs::read_to_string(&precious).ok().as_deref(),
            Some("precious"),
            "{verb}"
        );
        assert_eq!(names(elsewhere.path()), ["precious"], "{verb}");
        assert!(
            done.code == Some(2) && done.stderr.contains("is a symbolic link"),
            "{verb}: {}",
            done.stderr
        );
    };
    symlink(&precious, state.join("differed")).unwrap();
    ["verify", "status", "promote"]
        .into_iter()
        .for_each(refused);
    fs::remove_dir_all(&state).unwrap();
    symlink(elsewhere.path(), &state).unwrap();
    ["forget", "clone", "backup", "check"]
        .into_iter()
        .for_each(refused);
}

#[test]
fn root_becomes_the_owner_of_the_state() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: only root can change its user");
    }
    let (site, sink) = site("owner");
    // `state_dir` does not exist yet, so at first only the folder above it has that owner.
    hand_over(&site);
    // Only root may read the configuration.
    std::os::unix::fs::chown(site.config(), Some(0), Some(0)).unwrap();
    fs::set_permissions(site.config(), Permissions::from_mode(0o600)).unwrap();
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    for thread in fs::read_dir(format!("/proc/{}/task", running.pid())).unwrap() {
        // A thread may have ended since the listing.
        let Ok(status) = fs::read_to_string(thread.unwrap().path().join("status")) else {
            continue;
        };
        let field = |name: &str| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
                .split_whitespace()
        };
        let mut ids = field("Uid:").chain(field("Gid:")).chain(field("Groups:"));
        assert!(
            ids.all(|id| id == SERVICE.to_string()) && field("CapPrm:").eq(["0000000000000000"]),
            "{status}"
        );
    }
    assert!(running.stop(PATIENCE).success(), "{}", site.log());

    sink.delete("/apps/foo");
    assert_eq!(site.run("verify", &[]).code, Some(4));
    for file in fs::read_dir(site.folder().join("state/copy")).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().uid(), SERVICE);
    }
    fs::remove_dir_all(site.folder().join("src")).unwrap();
    for options in [&["--dry-run", "--source-lost"][..], &["--source-lost"]] {
        let warnings = site.done("promote", options)["warnings"].to_string();
        assert!(
            warnings.contains("the replica differs from the source"),
            "{options:?}: {warnings}"
        );
    }
    assert!(
        site.run("init --reverse", &[]).stdout.contains("copy-back"),
        "{}",
        site.log()
    );

    // Any user could have created a pipeline's folder in such a `state_dir`.
    fs::set_permissions(site.folder().join("state"), Permissions::from_mode(0o1777)).unwrap();
    let refused = site.run("status", &[]);
    assert!(
        refused.code == Some(2) && refused.stderr.contains("all users may write"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_lack_of_threads_is_not_called_a_bug() {
    let (mut site, _sink) = site("threads");
    // The limit does not bind root.
    hand_over(&site);
    site.start_within(vec!["prlimit".into(), "--nproc=1".into()]);
    assert_eq!(site.start("run", &[]).ended(PATIENCE).code(), Some(1));
    assert!(
        site.log().contains("cannot start a thread"),
        "{}",
        site.log()
    );
}

#[test]
fn a_linked_subfolder_of_a_destination_is_not_written() {
    let cases = [
        ("raw", "sub/a", "sub"),
        (
            "audit",
            "sub/2026-01-01.00:00:00.log",
            "2026-01-01.00:00:01.log",
        ),
        ("raw", "a", UNFINISHED),
    ];
    for (layout, name, linked) in cases {
        let folder = tempfile::tempdir().unwrap();
        let [from, to, elsewhere] =
            ["from", "to", "elsewhere"].map(|name| folder.path().join(name));
        [&from.join("sub"), &to, &elsewhere]
            .into_iter()
            .for_each(|path| fs::create_dir_all(path).unwrap());
        fs::write(
            from.join(name),
            "{\"event\":\"a\",\"time\":\"2026-01-01T00:00:00Z\"}\n",
        )
        .unwrap();
        let old = std::time::SystemTime::UNIX_EPOCH;
        fs::File::create(elsewhere.join("precious"))
            .unwrap()
            .set_modified(old)
            .unwrap();
        symlink(&elsewhere, to.join(linked)).unwrap();
        let side = |path: &Path| match layout {
            "audit" => format!("{{ type: files, path: {path:?}, layout: audit }}"),
            _ => format!(
                "{{ type: objects, uri: 'file://{}', layout: {layout} }}",
                path.display()
            ),
        };
        let done = TestSite::new(
            "linked",
            &format!("src: {}\ndst: {}\n", side(&from), side(&to)),
        )
        .run("clone", &[]);
        assert_eq!(names(&elsewhere), ["precious"], "{layout} {linked}");
        assert!(
            done.code != Some(0) && done.stderr.contains("is a symbolic link"),
            "{layout} {linked}: {}",
            done.stderr
        );
    }
}

#[test]
fn the_dry_run_fails_when_the_promotion_would() {
    let (site, sink) = site("dry");
    hand_over(&site);
    site.done("clone", &[]);
    fs::remove_dir_all(site.folder().join("src")).unwrap();
    let state = site.folder().join("state");
    let owner = site.folder().join("state/copy/owner");
    let both_exit_with = |code, why: &str| {
        for options in [&["--dry-run", "--source-lost"][..], &["--source-lost"]] {
            let done = site.run("promote", options);
            assert!(
                done.code == Some(code) && done.stderr.contains(why),
                "{options:?}: {}{}",
                done.stdout,
                done.stderr
            );
        }
    };
    fs::write(&owner, "damaged").unwrap();
    both_exit_with(2, "does not hold an owner's id");
    fs::set_permissions(&owner, Permissions::from_mode(0o400)).unwrap();
    both_exit_with(2, "permission denied");
    fs::remove_dir_all(state.join("copy")).unwrap();
    fs::set_permissions(&state, Permissions::from_mode(0o500)).unwrap();
    both_exit_with(2, "permission denied");
    fs::set_permissions(&state, Permissions::from_mode(0o700)).unwrap();
    for (path, mode) in [(sink.file(), 0o400), (sink.folder.clone(), 0o500)] {
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        both_exit_with(1, "readonly");
        fs::set_permissions(&path, Permissions::from_mode(mode | 0o200)).unwrap();
    }
    both_exit_with(0, "");
}

#[test]
fn a_secret_that_only_root_can_read_fails_the_check() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let (site, sink) = site("root-secret");
    let source = SqliteDb::at(site.folder().join("src"));
    let key = site.folder().join("key");
    site.configure(&format!(
        "src: {}\ndst: {}\njournal: {{ key: '${{file:{}}}' }}",
        source.yaml(),
        sink.yaml(),
        key.display()
    ));
    hand_over(&site);
    fs::write(&key, "ab".repeat(32)).unwrap();
    fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();

    let remedy = crate::support::output::remedy(&site, "may not read");
    assert!(
        Command::new("sh")
            .args(["-c", &remedy])
            .status()
            .unwrap()
            .success()
    );
    site.done("check", &[]);
}
