//! A cluster with items for each rule of a filter, and searches for what must not be copied.

use std::path::{Path, PathBuf};
use std::process::Command;

use driftless_testkit::teleport::{FUTURE, TeleportItem, uuid};

use crate::support::route_side::RouteSide;

pub fn item(key: &str, value: &str) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.into()),
        expires: None,
        revision: uuid(value.len() as u64),
    }
}

pub fn expiring(key: &str, value: &str) -> TeleportItem {
    TeleportItem {
        expires: Some(FUTURE),
        ..item(key, value)
    }
}

pub fn put(side: &RouteSide, item: &TeleportItem) {
    match side {
        RouteSide::Sqlite(db) => db.put(item),
        RouteSide::Pg(db) => db.put(item),
        _ => panic!("this test does not use that backend"),
    }
}

pub fn delete(side: &RouteSide, key: &str) {
    match side {
        RouteSide::Sqlite(db) => db.delete(key),
        RouteSide::Pg(db) => db.delete(key),
        _ => panic!("this test does not use that backend"),
    }
}

/// The files under a folder that contain a word, as plain text or in hexadecimal. Call it twice if the
/// store may be writing.
pub fn files_with(folder: &Path, word: &str) -> Vec<PathBuf> {
    let hex: String = word.bytes().map(|byte| format!("{byte:02x}")).collect();
    let mut grep = Command::new("grep");
    let output = grep
        .args(["-r", "-l", "-a", "-F", "-i", "-e", word, "-e", &hex])
        .arg(folder)
        .output()
        .unwrap();
    // 2: a running server removed a file during the search.
    assert!(matches!(output.status.code(), Some(0..=2)), "{output:?}");
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(PathBuf::from)
        .collect()
}

/// A dump of the destination by `pg_dump` or `sqlite3`.
pub fn dumped(sink: &RouteSide) -> String {
    let output = match sink {
        RouteSide::Sqlite(db) => Command::new("sqlite3").arg(db.file()).arg(".dump").output(),
        RouteSide::Pg(db) => Command::new(db.server.bin.join("pg_dump"))
            .args([
                "-h",
                &db.server.data.parent().unwrap().display().to_string(),
                "-p",
                &db.server.port.to_string(),
            ])
            .args(["-U", "postgres", &db.name])
            .output(),
        _ => panic!("this test does not use that backend"),
    }
    .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).to_lowercase()
}

/// A cluster with a secret in each class: first the hidden items, then the shown ones. Many keys are secrets
/// themselves, as those of join tokens are.
pub fn cluster(canary: &str) -> (Vec<TeleportItem>, Vec<TeleportItem>) {
    let secret = |key: &str| {
        item(
            key,
            &format!("{{\"kind\":\"x\",\"key\":\"{canary}-of-{}\"}}", key.len()),
        )
    };
    let mut hidden: Vec<TeleportItem> = [
        "/authorities/host/example.com",
        "/authorities/deactivated/user/example.com",
        "/cluster_configuration/name",
        "/cluster_configuration/static_tokens",
        "/cluster_configuration/audit",
        "/locks/4f1c",
        "/web/users/alice/pwd",
        "/web/users/alice/mfa/4f1c",
        "/web/users/alice/webauthnlocalauth",
        "/web/users/alice/recoverycodes",
        "/web/users/al/ice/params",
        "/web/connectors/oidc/connectors/okta",
        "/web/connectors/github/requests/4711",
        "/webauthn/sessionData/login",
        "/headless_authentication/users/alice/1",
        "/access_requests/1/params",
        "/bot_instance/b/1",
        "/trustedclusters/leaf",
        "/plugin_static_credentials/okta",
        "/kubernetes/prod",
        "/nodes/default/permanent",
        "/no/class/that/anybody/knows",
        ".flags/migrated",
    ]
    .map(secret)
    .into();
    hidden.push(expiring("/semaphores/connection/alice/1", canary));
    hidden.push(expiring(".locks/athena_lock", canary));
    hidden.push(item("/web/users/gob/params", &format!("no json: {canary}")));
    // Fills more than a page, and most of the samples by which the store divides its ranges.
    for n in 0..600 {
        hidden.push(expiring(
            &format!("/tokens/{canary}-{n:04}"),
            &format!("{{\"fill\":\"{}\"}}", "t".repeat(700)),
        ));
        hidden.push(expiring(
            &format!("/web/sessions/{canary}-{n:04}"),
            &"s".repeat(700),
        ));
    }
    let user =
        |extra: &str| format!("{{\"kind\":\"user\",\"spec\":{{{extra}\"roles\":[\"access\"]}}}}");
    let auth = format!("\"local_auth\":{{\"password_hash\":\"{canary}\"}},");
    let mut shown = vec![
        item("/cluster_configuration/networking", "{}"),
        item("/authentication/preference/general", "{}"),
        item("/namespaces/default/params", "{}"),
        item("/access_list/a", "{}"),
    ];
    shown.extend((0..300).map(|n| {
        item(
            &format!("/roles/role-{n:03}/params"),
            &"{\"kind\":\"role\"}".repeat(40),
        )
    }));
    let mut all = shown.clone();
    all.extend(hidden);
    for (list, extra) in [(&mut all, auth.as_str()), (&mut shown, "")] {
        list.push(TeleportItem {
            revision: uuid(7),
            ..item("/web/users/alice/params", &user(extra))
        });
    }
    (all, shown)
}
