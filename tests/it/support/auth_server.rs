//! The auth server that a drill starts: a real one, or the stand-in.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::until;
use serde_json::json;

pub fn teleport() -> PathBuf {
    let stand_in =
        || Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/support/stand-in/teleport");
    std::env::var_os("TELEPORT").map_or_else(stand_in, PathBuf::from)
}

/// Lets an auth server make a new cluster in `folder`, and gives that cluster a user. Returns the cluster's backend.
pub fn new_cluster(folder: &Path) -> SqliteDb {
    let backend = SqliteDb::at(folder.join("backend"));
    let config = folder.join("teleport.yaml");
    let data = folder.join("data");
    let path = folder.join("backend");
    let text = format!(
        "version: v3\nteleport:\n  data_dir: {data:?}\n  storage: {{ type: sqlite, path: {path:?} }}\nauth_service:\n  \
         enabled: true\n  listen_addr: 127.0.0.1:0\n  cluster_name: \"example.com\"\nproxy_service: {{ enabled: false }}\n\
         ssh_service: {{ enabled: false }}\n"
    );
    std::fs::write(&config, text).unwrap();
    let mut server = Command::new(teleport());
    server
        .args(["start", "-c"])
        .arg(&config)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut server = server.spawn().unwrap();
    let heartbeats = "select count(*) from kv where key like '/authservers/%'";
    until("the auth server has made a cluster", || {
        assert!(
            server.try_wait().unwrap().is_none(),
            "the auth server ended"
        );
        let is_made =
            path.join("sqlite.db").exists() && !backend.query("pragma table_info(kv)").is_empty();
        is_made && backend.query(heartbeats) != "0"
    });
    server.kill().unwrap();
    server.wait().unwrap();
    let user = json!({"kind": "user", "version": "v2", "metadata": {"name": "alice"}, "spec": {"roles": ["access"]}});
    // Older versions of Teleport have no column for the revision.
    backend.run(&format!(
        "insert into kv (key, modified, value) values ('/web/users/alice/params', 1, '{user}')"
    ));
    backend
}
