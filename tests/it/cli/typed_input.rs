//! Files as the users of `teleport backend clone` and of `age` have them.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb};

use crate::support::cluster::cluster_items;
use crate::support::output::assert_says;

fn two_files(name: &str) -> (TestSite, String, SqliteDb) {
    let site = TestSite::new(name, "");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    let sink = SqliteDb::at(site.folder().join("dst"));
    let sides = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());
    (site, sides, sink)
}

#[test]
fn what_teleports_clone_accepts_is_accepted_unless_it_may_be_a_mistake() {
    let (site, sides, _) = two_files("vendor");
    for more in [
        "---\n",
        "---\n# the end\n",
        "parallel: 100000\n",
        "workers: &workers 8\nparallel: *workers\n",
        "comment: nightly\n",
    ] {
        std::fs::write(site.config(), format!("{sides}{more}")).unwrap();
        assert_says(&site.run("clone", &[]), 0, &["copied"]);
    }
    for more in [
        "---\nforce: true\n",
        "exclude_keys: [/tokens/]\n",
        "bakup: {uri: 'file:///b'}\n",
    ] {
        std::fs::write(site.config(), format!("{sides}{more}")).unwrap();
        assert_says(&site.run("clone", &[]), 2, &["cannot read"]);
    }
}

#[test]
fn a_connection_string_may_have_settings_of_the_server() {
    let (site, sides, _) = two_files("settings");
    let sink = PgDb::empty(postgres::secondary(), "settings");
    let source = sides.lines().next().unwrap();
    let sign = if sink.url().contains('?') { '&' } else { '?' };
    let with = |pairs: &str| {
        let text = format!("{}{sign}{pairs}", sink.url());
        site.configure(&format!(
            "{source}\ndst: {{ type: postgresql, conn_string: {text:?} }}\n"
        ));
        site.run("clone", &[])
    };
    assert_says(
        &with("statement_timeout=60000&DateStyle=ISO&app.tenant=a"),
        0,
        &["copied"],
    );
    assert_says(&with("ssl_mode=verify-full"), 2, &["ssl_mode"]);
}

#[test]
fn a_configuration_may_be_in_a_read_only_folder() {
    /// The user `nobody`. A mode does not stop root.
    const NOBODY: u32 = 65_534;
    let scratch = tempfile::tempdir().unwrap();
    let [read_only, writable] = ["etc", "data"].map(|name| scratch.path().join(name));
    let source = SqliteDb::create(writable.join("src"), &cluster_items());
    let sink = SqliteDb::at(writable.join("dst"));
    std::fs::create_dir(&read_only).unwrap();
    let file = read_only.join("clone.yaml");
    std::fs::write(
        &file,
        format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    )
    .unwrap();
    let program = writable.join("driftless");
    std::fs::copy(env!("CARGO_BIN_EXE_driftless"), &program).unwrap();

    let mut clone = std::process::Command::new(program);
    if rustix::process::geteuid().is_root() {
        let owned = std::process::Command::new("chown")
            .args(["-R", "65534:65534"])
            .arg(scratch.path())
            .status();
        assert!(owned.unwrap().success());
        clone.uid(NOBODY).gid(NOBODY);
    }
    std::fs::set_permissions(&read_only, std::fs::Permissions::from_mode(0o555)).unwrap();
    clone
        .env_clear()
        .env("HOME", "/")
        .env("TMPDIR", &writable)
        .current_dir("/");
    let done = clone.args(["clone", "-c"]).arg(&file).output().unwrap();
    std::fs::set_permissions(&read_only, std::fs::Permissions::from_mode(0o755)).unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(
        sink.query("select count(*) from kv"),
        source.query("select count(*) from kv")
    );
}

#[test]
fn keys_are_read_as_age_and_editors_save_them() {
    let (site, sides, _) = two_files("age_files");
    let recipient = site.recipient();
    let other = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    let recipients = site.folder().join("recipients.txt");
    std::fs::write(
        &recipients,
        format!("\u{feff}# on call\r\n{other}\r\n\r\n# safe\r\n{recipient}\r\n"),
    )
    .unwrap();
    let backup = format!(
        "backup: {{ uri: '{}', recipients: ['${{file:{}}}'] }}",
        site.bucket(),
        recipients.display()
    );
    site.configure(&format!("{}\n{backup}\n", sides.lines().next().unwrap()));
    site.done("backup", &[]);

    let identity = site.folder().join("identity");
    let text = std::fs::read_to_string(&identity).unwrap();
    let key = text.lines().find(|line| line.starts_with("AGE-")).unwrap();
    std::fs::write(&identity, format!("\u{feff}{key}\r\n")).unwrap();
    site.done("backup verify", &["-i", "identity"]);
}
