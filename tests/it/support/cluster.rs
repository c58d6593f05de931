//! The items of a small Teleport cluster.

use std::process::Command;

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{REVISION, SqliteDb, TeleportItem, now_us, sqlite_time};
use serde_json::{Value, json};

pub const CLUSTER: &str = "example.com";

pub fn item(key: &str, value: &Value) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.to_string().into_bytes()),
        expires: None,
        revision: REVISION.into(),
    }
}

/// Runs a shell script in an empty folder, and returns what it prints.
fn run_in_empty_folder(script: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let done = Command::new("sh")
        .args(["-ec", script])
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(
        done.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    String::from_utf8(done.stdout).unwrap().trim().to_owned()
}

/// Returns a script that writes the file `cert` for a new key of this kind, and prints it in base64.
fn certificate_script(key_kind: &str) -> String {
    format!(
        "openssl req -x509 -newkey {key_kind} -nodes -subj /O=example.com -keyout key -out cert -days 9; base64 -w0 cert"
    )
}

/// An RSA certificate in the form of Teleport's authorities, and its pin as `tctl status` would print it.
pub fn certificate() -> (String, String) {
    let printed = run_in_empty_folder(&format!(
        "{}; echo; openssl x509 -in cert -noout -pubkey | openssl pkey -pubin -outform der | sha256sum | cut -c1-64",
        certificate_script("rsa:2048")
    ));
    let (certificate, pin) = printed.split_once('\n').unwrap();
    (certificate.to_owned(), format!("sha256:{pin}"))
}

/// The items without which a cluster cannot start.
pub fn cluster(certificate: &str) -> Vec<TeleportItem> {
    let authority = |kind: &str| {
        let pair = json!({"cert": certificate, "key": "cGxhbnRlZC1rZXk="});
        let spec = json!({"type": kind, "cluster_name": CLUSTER, "active_keys": {"tls": [pair]}});
        item(
            &format!("/authorities/{kind}/{CLUSTER}"),
            &json!({"kind": "cert_authority", "spec": spec}),
        )
    };
    let name = json!({"kind": "cluster_name", "spec": {"cluster_name": CLUSTER, "cluster_id": "planted-id"}});
    vec![
        authority("host"),
        authority("user"),
        item("/cluster_configuration/name", &name),
    ]
}

/// The items without which a cluster cannot start, with a certificate of their own.
pub fn cluster_items() -> Vec<TeleportItem> {
    // Most tests call this, and an RSA key takes a third of a second to generate.
    let script = certificate_script("ec -pkeyopt ec_paramgen_curve:P-256");
    cluster(&run_in_empty_folder(&script))
}

/// The heartbeat that an auth server wrote a moment ago.
pub fn heartbeat(server: &str) -> TeleportItem {
    let expires = (now_us() + 600_000_000) * 1_000;
    let time = sqlite_time(expires)
        .replace(' ', "T")
        .replace("+00:00", "Z");
    let value = json!({"kind": "auth_server", "metadata": {"name": server, "expires": time}, "spec": {"hostname": "h"}});
    TeleportItem {
        expires: Some(expires),
        ..item(&format!("/authservers/{server}"), &value)
    }
}

/// A cluster in SQLite with `more` items, and its replica. `keys` are added to the configuration.
pub fn cloned(name: &str, more: &[TeleportItem], keys: &str) -> (TestSite, SqliteDb, SqliteDb) {
    let site = TestSite::new(name, "");
    let source = SqliteDb::create(site.folder().join("src"), &cluster_items());
    let sink = SqliteDb::at(site.folder().join("dst"));
    more.iter().for_each(|one| source.put(one));
    site.configure(&format!(
        "name: {name}\nsrc: {}\ndst: {}\n{keys}",
        source.yaml(),
        sink.yaml()
    ));
    site.done("clone", &[]);
    (site, source, sink)
}
