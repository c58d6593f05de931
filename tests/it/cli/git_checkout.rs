//! driftless inside a git checkout: `git add -A` takes no secret, and `init` keeps the journal key elsewhere.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use driftless_testkit::program::{CommandOutput, TestSite};
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;

use crate::support::backup::sh;
use crate::support::cluster::cluster_items;
use crate::support::output::assert_says;

/// Returns the files that `git add -A` takes in the folder `checkout`.
fn staged(site: &TestSite) -> Vec<String> {
    let script =
        "cd checkout; export GIT_CONFIG_GLOBAL=/dev/null; git init -q; git add -A; git ls-files";
    sh(site, script).lines().map(str::to_owned).collect()
}

/// Returns a site with a cluster in `teleport`, and the empty folder `checkout`.
fn site_with_cluster(name: &str) -> TestSite {
    let site = TestSite::new(name, "");
    let data_dir = site.folder().join("teleport");
    SqliteDb::create(data_dir.join("backend"), &cluster_items());
    let yaml = format!("teleport: {{data_dir: {data_dir:?}}}");
    fs::write(site.folder().join("teleport.yaml"), yaml).unwrap();
    fs::create_dir(site.folder().join("checkout")).unwrap();
    site
}

fn init(site: &TestSite, more: &[&str]) -> CommandOutput {
    let replica = format!("sqlite://{}/checkout/replica", site.folder().display());
    let options = ["--teleport-config", "teleport.yaml", "--to", &replica];
    site.run_alone("init", &[&options, more].concat())
}

fn key_file(site: &TestSite) -> PathBuf {
    site.folder().join("data-home/driftless/keys/journal.key")
}

/// Runs the pipelines of `checkout/clone.yaml` until their replica is consistent.
fn run_once(site: &TestSite) {
    let file = site.folder().join("checkout/clone.yaml");
    let text = fs::read_to_string(&file).unwrap();
    if !text.contains("listen:") {
        fs::write(&file, text + "listen: false\n").unwrap();
    }
    let running = site.spawn(site.command_alone("run", &["-c", "checkout/clone.yaml"]));
    site.wait("the replica is consistent", PATIENCE, || {
        let status = site.run_alone("status", &["-c", "checkout/clone.yaml", "--json"]);
        let pipeline = &status.json()["pipelines"][0];
        pipeline["state"] == "following" && pipeline["consistent"] == true
    });
    assert!(running.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
fn the_tutorial_leaves_only_configuration_for_git() {
    let site = site_with_cluster("checkout");
    assert_says(&init(&site, &["-o", "checkout/clone.yaml"]), 0, &[]);
    run_once(&site);
    assert_eq!(staged(&site), ["clone-standby.yaml", "clone.yaml"]);

    let key = fs::read_to_string(key_file(&site)).unwrap();
    let mode = key_file(&site).metadata().unwrap().permissions().mode();
    assert_eq!((key.trim().len(), mode & 0o777), (64, 0o600));
    assert!(!site.log().contains(key.trim()));
    let holders = format!("grep -rl {} checkout || true", key.trim());
    assert_eq!(sh(&site, &holders), "");
    let checked = site.run_alone("check", &["-c", "checkout/clone.yaml"]);
    assert!(
        !checked.stdout.contains("not encrypted"),
        "{}",
        checked.stdout
    );
}

#[test]
fn folders_of_an_earlier_version_are_ignored_and_the_users_rules_stay() {
    let site = site_with_cluster("checkout-old");
    let configure = |name: &str| {
        let folder = site.folder().display();
        let yaml = format!(
            "name: {name}\nstate_dir: .\nsrc: {{type: sqlite, path: {folder}/teleport/backend}}\n\
             dst: {{type: sqlite, path: {folder}/checkout/{name}-replica}}\n"
        );
        fs::write(site.folder().join("checkout/clone.yaml"), yaml).unwrap();
    };
    configure("renamed");
    run_once(&site);
    configure("kept");
    run_once(&site);
    sh(
        &site,
        "cd checkout; rm -rf */.gitignore renamed-replica; mkdir docs; touch docs/page kept-replica/{notes,draft}; \
         printf draft > kept-replica/.gitignore",
    );

    run_once(&site);
    let expected = [
        "clone.yaml",
        "docs/page",
        "kept-replica/.gitignore",
        "kept-replica/notes",
    ];
    assert_eq!(staged(&site), expected);
    assert!(!key_file(&site).exists(), "only `init` writes a key");
}

#[test]
fn a_restore_leaves_neither_the_cluster_nor_its_files_for_git() {
    let site = site_with_cluster("checkout-restore");
    sh(&site, "echo planted-tls-key > 'tls[1].key'");
    let folder = site.folder().display();
    site.configure(&format!(
        "src: {{type: sqlite, path: {folder}/teleport/backend}}\n\
         backup: {{uri: '{}', recipients: [{}], files: ['{folder}/tls[1].key']}}",
        site.bucket(),
        site.recipient()
    ));
    site.done("backup", &[]);

    let to = format!("sqlite://{folder}/checkout/restored");
    let from = ["--from", &site.bucket(), "--identity", "identity"];
    let options = [&from[..], &["--to", &to, "--files-to", "checkout"]].concat();
    assert_says(&site.run_alone("restore", &options), 0, &[]);
    sh(&site, "grep -rq planted-tls-key checkout");
    assert_eq!(staged(&site), [""; 0]);
}

#[test]
fn init_never_replaces_a_journal_key() {
    let site = site_with_cluster("init-key");
    let path = key_file(&site).display().to_string();
    assert_says(&init(&site, &[]), 0, &[&format!("${{file:{path}}}")]);
    let key = fs::read_to_string(&path).unwrap();

    let with_backup = ["--backup-to", &site.bucket(), "-o", "checkout/clone.yaml"];
    assert_says(&init(&site, &with_backup), 0, &["the existing key"]);
    assert_eq!(fs::read_to_string(&path).unwrap(), key);
    assert!(!sh(&site, "cat checkout/clone.yaml").contains(key.trim()));

    fs::write(&path, "planted-no-key").unwrap();
    let refused = init(&site, &["-o", "checkout/other.yaml"]);
    assert_says(&refused, 2, &["cannot use the journal key in"]);
    assert_eq!(fs::read_to_string(&path).unwrap(), "planted-no-key");
    assert!(!site.folder().join("checkout/other.yaml").exists());
    assert!(!site.log().contains("planted"));
}

#[test]
fn the_key_of_the_service_belongs_to_its_user_and_is_not_in_a_home_folder() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let mut site = site_with_cluster("init-service");
    sh(
        &site,
        "mkdir -p etc/driftless lib/driftless; chown 4321:4321 lib/driftless",
    );
    // The program gets folders of the test in place of the system's.
    let script = r#"mount --bind lib /var/lib && mount --bind etc /etc && exec "$@""#;
    let within = ["unshare", "--mount", "sh", "-c", script, "sh"];
    site.start_within(within.map(String::from).into());

    assert_says(&init(&site, &["-o", "/etc/driftless/clone.yaml"]), 0, &[]);
    assert_eq!(
        sh(
            &site,
            "cd etc/driftless-keys; stat -c '%a %u' . journal.key"
        ),
        "755 0\n600 4321"
    );
    sh(
        &site,
        "grep -qF '${file:/etc/driftless-keys/journal.key}' etc/driftless/clone.yaml",
    );
    assert!(!key_file(&site).exists());
}
