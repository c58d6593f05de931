//! The scripts of the Debian package.

use std::fs;
use std::process::Command;

#[test]
fn a_purge_keeps_the_journals_key_as_long_as_there_is_a_journal() {
    let root = tempfile::tempdir().unwrap();
    let key = root.path().join("etc/driftless/journal.key");
    let state = root.path().join("var/lib/driftless/cluster");
    fs::create_dir_all(key.parent().unwrap()).unwrap();
    fs::create_dir_all(&state).unwrap();
    fs::write(&key, "secret").unwrap();

    let purge = || {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/deb/postrm");
        let mut command = Command::new(script);
        command.arg("purge").env("DPKG_ROOT", root.path());
        assert!(command.output().unwrap().status.success());
    };

    purge();
    assert!(key.exists() && state.exists());

    fs::remove_dir(&state).unwrap();
    purge();
    assert!(!key.parent().unwrap().exists());
}
