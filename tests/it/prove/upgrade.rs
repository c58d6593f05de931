//! An earlier version begins a stream, and this version continues it without a new copy. `DRIFTLESS_OLD` names the
//! earlier program, which `make prove PROVE=3.11` builds.

use std::time::Duration;

use super::sides::{Side, Writer};
use crate::support::program::Site;
use crate::support::scale::figure;
use crate::support::teleport::{Item, items};
use crate::support::{boto, etcd, pg};

const PATIENCE: Duration = Duration::from_secs(120);
const BACKENDS: [&str; 4] = ["sqlite", "postgresql", "etcd", "dynamodb"];

#[test]
fn every_route_of_teleport_continues_at_full_size() {
    // Each backend is tested both after a crash and after a clean stop.
    for (row, from) in BACKENDS.into_iter().enumerate() {
        std::thread::scope(|scope| {
            for (column, to) in BACKENDS.into_iter().enumerate() {
                scope.spawn(move || upgrade(from, to, "teleport", (row + column) % 2 == 0));
            }
        });
    }
}

#[test]
fn every_raw_layout_continues_at_full_size() {
    std::thread::scope(|scope| {
        for backend in &BACKENDS[1..] {
            scope.spawn(|| upgrade(backend, backend, "raw", true));
        }
    });
}

/// Creates a source with `items`, or an empty destination.
fn side(backend: &str, folder: &std::path::Path, items: Option<&[Item]>) -> Side {
    match (backend, items) {
        ("sqlite", _) => Side::sqlite(folder, items),
        ("postgresql", Some(_)) => Side::pg(pg::primary(), "upgrade", items),
        ("postgresql", None) => Side::pg(pg::secondary(), "upgrade", None),
        ("etcd", Some(items)) => Side::etcd_with(etcd::source(), "upgrade", items),
        ("etcd", None) => Side::etcd(etcd::sink(), "upgrade"),
        // Not DynamoDB Local: with several busy tables it has reported trimmed records, which caused a resync.
        _ => Side::dynamo(boto::simulated(&serde_json::json!({})), "upgrade", items),
    }
}

/// Follows one route with the old program, ends it under load, and continues with the new one.
fn upgrade(from: &str, to: &str, layout: &str, crashes: bool) {
    let old = std::env::var("DRIFTLESS_OLD").expect("DRIFTLESS_OLD is not set: run `make prove PROVE=3.11`");
    let folder = tempfile::tempdir().unwrap();
    let source = side(from, &folder.path().join("src"), Some(&items(2_000)));
    let sink = side(to, &folder.path().join("dst"), None);
    let name = format!("{layout}-{from}-{to}");
    let tables = if (from, layout) == ("postgresql", "raw") { ", tables: [public.kv]" } else { "" };
    let yaml = |side: &Side, more: &str| side.yaml().replace(" }", &format!(", layout: {layout}{more} }}"));
    let (src, dst) = (yaml(&source, tables), yaml(&sink, ""));
    let mut site = Site::new(&name, &format!("name: {name}\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true }}\n"));

    // The shell drops the new program from the command, and starts the old one in its place.
    site.start_within(["sh", "-c", r#"shift; exec "$0" "$@""#, &old].map(str::to_owned).into());
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let writer = Writer::start(&source, Duration::from_millis(20));
    let copied = site.status()["changes"].as_u64().unwrap();
    site.until("the old program follows", PATIENCE, |status| status["changes"].as_u64() > Some(copied + 100));
    if crashes {
        program.kill();
    } else {
        assert!(program.stop(PATIENCE).success(), "{}", site.log());
    }
    source.set("/apps/foo", "written between the versions");
    source.unset("/apps/foo/bar");

    site.start_within(Vec::new());
    let old_log = site.log().len();
    let program = site.start("run", &[]);
    site.until("the new program follows", PATIENCE, |status| status["changes"].as_u64() > Some(100));
    let transactions = writer.finish();
    let status = site.until_caught_up(PATIENCE);
    source.assert_in(&sink);
    assert_eq!(site.done("verify", &[])["equal"], true, "{name}");
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    // A first copy and a resync both record the source's position, and both read rows.
    let has_copied = site.log()[old_log..].contains("recorded the source's position") || status["rows"] != 0;
    assert!(!has_copied && status["gaps"] == 0, "{name}: {status}\n{}", site.log());
    let end = if crashes { "kill -9" } else { "a clean stop" };
    figure(
        "3.11",
        "upgrade",
        format!("{name}: continued after {end}, {transactions} transactions, no new copy, equal"),
    );
}
