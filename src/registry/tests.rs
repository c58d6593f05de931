//! Tests conversions between all pairs of backends, with the test vectors of each format.
#![allow(clippy::unwrap_used)] // A failing test panics.

use std::sync::Arc;

use driftless_core::convert::{ItemSizeLimit, RowConversionResult, RowConverter, UnstorableReason};
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::{
    BackendItem, BackendName, ChangeOp, DataLayout, RowChange, SourceTable, UnixMicros,
};
use driftless_dynamodb::{BACKEND as DYNAMODB, teleport_item as dynamodb};
use driftless_etcd::{BACKEND as ETCD, row_body as etcd};
use driftless_postgres::BACKEND as POSTGRESQL;
use driftless_postgres::kv_row::{self, KvColumnIndexes};
use driftless_postgres::row_body::{self as postgres_body, ColumnValue};
use driftless_sqlite::BACKEND as SQLITE;
use driftless_sqlite::row_body::{self, SqliteRowBody};
use rusqlite::types::ValueRef;

const R: &str = "6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42";
const NIL: &str = "00000000-0000-0000-0000-000000000000";
/// The time 2026-04-01T12:00:00Z.
const T: UnixMicros = 1_775_044_800_000_000;
/// The time 2026-04-01T12:10:30Z, in nanoseconds.
const E: i128 = 1_775_045_430_000_000_000;

fn items() -> [(&'static str, &'static [u8], Option<i128>); 6] {
    [
        (
            "/authorities/host/example.com",
            br#"{"kind":"cert_authority"}"#,
            None,
        ),
        (
            "/nodes/default/4f1c0f5e-8d3c-4f0a-9b0e-2a6c7f1d9e55",
            br#"{"kind":"node"}"#,
            Some(E),
        ),
        (
            "/web/users/alice/pwd",
            b"$2a$10$abcdefghijklmnopqrstuv",
            None,
        ),
        (
            "/semaphores/connection/alice/lock1",
            b"\x00\xff\x10",
            Some(E),
        ),
        (".flags/migration", b"hello", Some(E)),
        ("/a?>b/ÿ~", b"{}", None),
    ]
}

fn item(value: &[u8], expires: Option<i128>, revision: &str) -> BackendItem {
    BackendItem {
        value: value.to_vec(),
        expires,
        revision: revision.as_bytes().to_vec(),
    }
}

/// A row as the store of one backend returns it.
struct Stored {
    key: Vec<u8>,
    body: Vec<u8>,
    table: Arc<SourceTable>,
}

impl Stored {
    fn row(&self) -> RowChange<'_> {
        RowChange {
            op: ChangeOp::Put,
            fresh: false,
            by_client: false,
            table: &self.table,
            key: &self.key,
            body: &self.body,
            from: None,
            at: T,
        }
    }
}

fn stored(backend: BackendName, key: &str, item: &BackendItem) -> Stored {
    let mut out = Vec::new();
    let table = match backend {
        SQLITE => {
            row_body::from_item(item, T, &mut out).unwrap();
            Arc::default()
        }
        ETCD => {
            etcd::from_item(item, &mut out);
            Arc::default()
        }
        DYNAMODB => {
            dynamodb::from_item(item, T, &mut out).unwrap();
            Arc::default()
        }
        _ => {
            let shape = kv_row::shape("public");
            KvColumnIndexes::of(&shape)
                .unwrap()
                .from_item(key.as_bytes(), item, &mut out);
            shape.table()
        }
    };
    Stored {
        key: key.into(),
        body: out,
        table,
    }
}

/// Returns the row that the sink holds after `from` was copied.
fn carried(converter: &dyn RowConverter, from: &Stored, sink: BackendName) -> Stored {
    let mut out = Vec::new();
    let body = match converter.translate(from.row(), T, &mut out).unwrap() {
        RowConversionResult::AsIs => from.body.clone(),
        RowConversionResult::Body => out,
        RowConversionResult::Delete | RowConversionResult::LeaveOut(_) => {
            panic!("the sink must accept the row")
        }
    };
    let table = if sink == POSTGRESQL {
        kv_row::shape("public").table()
    } else {
        Arc::default()
    };
    Stored {
        key: from.key.clone(),
        body,
        table,
    }
}

fn route(from: BackendName, to: BackendName) -> Arc<dyn RowConverter> {
    converter(from, to, DataLayout::Cluster, &ItemSizeLimit::default()).unwrap()
}

const ROUTES: [(BackendName, BackendName); 4] = [
    (SQLITE, SQLITE),
    (SQLITE, POSTGRESQL),
    (POSTGRESQL, SQLITE),
    (POSTGRESQL, POSTGRESQL),
];

/// Decodes the item in a stored body.
fn read(backend: BackendName, body: &[u8]) -> BackendItem {
    match backend {
        SQLITE => row_body::to_item(body).unwrap(),
        ETCD => etcd::to_item(body).unwrap(),
        DYNAMODB => dynamodb::to_item(body).unwrap(),
        _ => KvColumnIndexes::of(&kv_row::shape("public"))
            .unwrap()
            .to_item(body)
            .unwrap(),
    }
}

#[test]
fn item_without_a_time_gets_the_current_time_in_dynamodb() {
    let from = stored(SQLITE, "/a", &item(b"1", None, ""));
    let converter = route(SQLITE, DYNAMODB);
    for (at, written) in [(0, T + 5_000_000), (T, T)] {
        let mut out = Vec::new();
        converter
            .translate(RowChange { at, ..from.row() }, T + 5_000_000, &mut out)
            .unwrap();
        let mut wanted = Vec::new();
        dynamodb::from_item(&item(b"1", None, ""), written, &mut wanted).unwrap();
        assert_eq!(out, wanted);
    }
}

const WITH_ETCD: [(BackendName, BackendName); 5] = [
    (ETCD, ETCD),
    (ETCD, SQLITE),
    (ETCD, POSTGRESQL),
    (SQLITE, ETCD),
    (POSTGRESQL, ETCD),
];

#[test]
fn value_and_expiry_survive_every_etcd_route() {
    for (from, to) in WITH_ETCD {
        let converter = route(from, to);
        for (key, value, expires) in items() {
            let source = stored(
                from,
                key,
                &item(value, expires, if from == ETCD { "" } else { R }),
            );
            let sink = carried(&*converter, &source, to);
            let got = read(to, &sink.body);
            assert_eq!(
                (&got.value[..], got.expires),
                (value, expires),
                "{from} to {to}: {key}"
            );
            assert!(
                converter.same(source.row(), sink.row()).unwrap(),
                "{from} to {to}: {key}"
            );
            for other in [
                item(b"other", expires, ""),
                item(value, Some(E + 16_000_000_000), ""),
            ] {
                let other = stored(to, key, &other);
                assert!(
                    !converter.same(source.row(), other.row()).unwrap(),
                    "{from} to {to}: {key}"
                );
            }
        }
    }
}

/// An expiry time that is read from an etcd lease is up to three seconds late. A destination's lease may end up to ten
/// seconds after the item's expiry.
#[test]
fn etcd_expiries_are_compared_with_lease_tolerance() {
    for (from, to) in WITH_ETCD {
        let converter = route(from, to);
        let early = if from == ETCD { 15 } else { 3 };
        for (apart, equal) in [
            (0, true),
            (15, true),
            (-early, true),
            (16, false),
            (-early - 1, false),
        ] {
            let source = stored(from, "/k", &item(b"v", Some(E), ""));
            let sink = stored(to, "/k", &item(b"v", Some(E + apart * 1_000_000_000), ""));
            assert_eq!(
                converter.same(source.row(), sink.row()).unwrap(),
                equal,
                "{from} to {to}: {apart}"
            );
        }
    }
}

#[test]
fn etcd_revision_is_compared_only_where_it_can_be_stored() {
    let with_revision = |revision| {
        let mut out = Vec::new();
        etcd::EtcdRowBody {
            expires: None,
            revision,
            granted: 0,
            value: b"v",
        }
        .encode(&mut out);
        Stored {
            key: b"/k".to_vec(),
            body: out,
            table: Arc::default(),
        }
    };
    let source = with_revision(4711);
    let newer = with_revision(4712);
    for (to, compared) in [(SQLITE, true), (POSTGRESQL, false), (ETCD, false)] {
        let converter = route(ETCD, to);
        let sink = carried(&*converter, &source, to);
        assert!(converter.same(source.row(), sink.row()).unwrap(), "{to}");
        assert_eq!(
            converter.same(newer.row(), sink.row()).unwrap(),
            !compared,
            "{to}"
        );
        if to == SQLITE {
            assert_eq!(read(to, &sink.body).revision, b"4711");
        }
    }
}

#[test]
fn raw_etcd_rows_are_copied_unchanged_until_they_expire() {
    let converter = converter(ETCD, ETCD, DataLayout::Raw, &ItemSizeLimit::default()).unwrap();
    let at = UnixMicros::try_from(E / 1_000).unwrap();
    let row = stored(ETCD, "any\0key", &item(b"", Some(E), ""));
    let verdict = |now| {
        converter
            .translate(row.row(), now, &mut Vec::new())
            .unwrap()
    };
    assert_eq!(
        (verdict(at - 1), verdict(at)),
        (RowConversionResult::AsIs, RowConversionResult::Delete)
    );
    assert!(converter.expired(row.row(), true, at).unwrap());
    assert!(converter.same(row.row(), row.row()).unwrap());
}

#[test]
fn items_survive_every_route_unchanged() {
    for (from, to) in ROUTES {
        let converter = route(from, to);
        for (key, value, expires) in items() {
            for revision in [R, ""] {
                let source = stored(from, key, &item(value, expires, revision));
                let sink = carried(&*converter, &source, to);
                assert_eq!(
                    read(to, &sink.body),
                    item(value, expires, revision),
                    "{from} to {to}: {key}"
                );
                assert!(
                    converter.same(source.row(), sink.row()).unwrap(),
                    "{from} to {to}: {key}"
                );
                let other = stored(to, key, &item(b"other", expires, revision));
                assert!(
                    !converter.same(source.row(), other.row()).unwrap(),
                    "{from} to {to}: {key}"
                );
            }
        }
    }
}

/// Promise P10 in the README: the expiry is copied as exactly as the sink can store it. It is rounded up, never lost.
#[test]
fn too_precise_expiry_is_rounded_up_and_counts_as_equal() {
    let fine = Some(E + 120_000_001);
    let converter = route(SQLITE, POSTGRESQL);
    let source = stored(SQLITE, "/k", &item(b"v", fine, R));
    let sink = carried(&*converter, &source, POSTGRESQL);
    assert!(converter.same(source.row(), sink.row()).unwrap());
    let read = KvColumnIndexes::of(&kv_row::shape("public"))
        .unwrap()
        .to_item(&sink.body)
        .unwrap();
    assert_eq!(read.expires, Some(E + 120_001_000));
    // A difference of one microsecond is a real difference.
    let other = stored(POSTGRESQL, "/k", &item(b"v", Some(E + 120_002_000), R));
    assert!(!converter.same(source.row(), other.row()).unwrap());
    // If both sides have the same backend, every nanosecond is kept.
    let same = route(SQLITE, SQLITE);
    let near = stored(SQLITE, "/k", &item(b"v", Some(E + 120_000_002), R));
    assert!(!same.same(source.row(), near.row()).unwrap());
}

#[test]
fn times_are_written_to_sqlite_in_its_drivers_format() {
    for (expires, text) in [
        (E, "2026-04-01 12:10:30+00:00"),
        (E + 120_000_000, "2026-04-01 12:10:30.12+00:00"),
    ] {
        let converter = route(POSTGRESQL, SQLITE);
        let source = stored(POSTGRESQL, "/k", &item(b"v", Some(expires), R));
        let sink = carried(&*converter, &source, SQLITE);
        let body = SqliteRowBody::decode(&sink.body).unwrap();
        assert_eq!(body.expires, ValueRef::Text(text.as_bytes()));
        assert_eq!(body.modified, ValueRef::Integer(T * 1_000));
    }
}

#[test]
fn revisions_are_compared_if_the_sink_can_store_them() {
    let same = |from: BackendName, to: BackendName, ours: &str, theirs: &str| {
        let source = stored(from, "/k", &item(b"v", None, ours));
        let sink = stored(to, "/k", &item(b"v", None, theirs));
        route(from, to).same(source.row(), sink.row()).unwrap()
    };
    let other = "11111111-4c1f-4a9e-9a55-0f7c2f7d1b42";
    for (from, to) in ROUTES {
        assert!(!same(from, to, R, other), "{from} to {to}");
        assert!(!same(from, to, "", R), "{from} to {to}");
    }
    let lite = SQLITE;
    let pg = POSTGRESQL;
    assert!(
        same(lite, pg, NIL, ""),
        "the nil UUID means a blank revision"
    );
    assert!(same(pg, lite, "", NIL));
    assert!(
        same(lite, pg, "f2:6b1d2a5e", other),
        "PostgreSQL cannot hold such a revision, so it is not compared"
    );
    assert!(
        !same(pg, lite, R, "4711"),
        "SQLite can hold every revision of PostgreSQL, so it is compared"
    );
}

/// Promise P10 in the README: an expired item is never written to the destination.
#[test]
fn expired_row_becomes_a_delete() {
    for (from, to) in ROUTES.into_iter().chain(WITH_ETCD) {
        let converter = route(from, to);
        let row = stored(from, "/k", &item(b"v", Some(E), R));
        let at = UnixMicros::try_from(E / 1_000).unwrap();
        let verdict = |now| {
            converter
                .translate(row.row(), now, &mut Vec::new())
                .unwrap()
        };
        assert_ne!(
            verdict(at - 1),
            RowConversionResult::Delete,
            "{from} to {to}"
        );
        assert_eq!(verdict(at), RowConversionResult::Delete, "{from} to {to}");
        assert!(converter.expired(row.row(), false, at).unwrap());
        let sink = stored(to, "/k", &item(b"v", Some(E), R));
        assert!(converter.expired(sink.row(), true, at).unwrap());
        assert!(!converter.expired(sink.row(), true, at - 1).unwrap());
    }
}

/// A filter reads and rewrites bodies with these functions.
#[test]
fn rewriting_key_or_value_keeps_the_other_fields() {
    for backend in [SQLITE, POSTGRESQL, ETCD] {
        let bodies = (registration(backend).codec)(&ItemSizeLimit::default()).unwrap();
        for expires in [None, Some(E)] {
            let old = stored(backend, "/old", &item(b"old", expires, R));
            assert_eq!(bodies.expires(old.row()).unwrap(), Some(expires.is_some()));
            assert_eq!(
                bodies.value(old.row()).unwrap().as_deref(),
                Some(&b"old"[..])
            );
            for (key, value) in [
                (None, Some("new")),
                (Some("/new"), None),
                (Some("/new"), Some("new")),
            ] {
                let mut out = Vec::new();
                let key = key.map(str::as_bytes);
                let value = value.map(str::as_bytes);
                let changed = bodies.rewrite(old.row(), key, value, &mut out).unwrap();
                let name = String::from_utf8(key.unwrap_or(b"/old").to_vec()).unwrap();
                let wanted = stored(backend, &name, &item(value.unwrap_or(b"old"), expires, R));
                assert_eq!(
                    if changed { &out } else { &old.body },
                    &wanted.body,
                    "{backend} {key:?} {value:?}"
                );
            }
        }
    }
}

#[test]
fn rewriting_keeps_text_format_and_unchanged_columns() {
    let bodies = (registration(POSTGRESQL).codec)(&ItemSizeLimit::default()).unwrap();
    let table = kv_row::shape("public").table();
    let body = |key: ColumnValue<'_>, value: ColumnValue<'_>| {
        let mut out = Vec::new();
        postgres_body::begin(&mut out, 4);
        for value in [
            key,
            value,
            ColumnValue::Text(b"infinity"),
            ColumnValue::Text(R.as_bytes()),
        ] {
            postgres_body::push(&mut out, value);
        }
        out
    };
    let row = |body: &[u8]| {
        let row = RowChange {
            op: ChangeOp::Patch,
            fresh: false,
            by_client: false,
            table: &table,
            key: b"/old",
            body,
            from: None,
            at: T,
        };
        let mut out = Vec::new();
        bodies
            .rewrite(row, Some(b"/new"), Some(b"new"), &mut out)
            .unwrap();
        (
            bodies.value(row).unwrap().map(|value| value.into_owned()),
            bodies.expires(row).unwrap(),
            out,
        )
    };
    let text = body(
        ColumnValue::Text(b"\\x2f6f6c64"),
        ColumnValue::Text(b"\\x6f6c64"),
    );
    let wanted = body(
        ColumnValue::Text(b"\\x2f6e6577"),
        ColumnValue::Text(b"\\x6e6577"),
    );
    assert_eq!(row(&text), (Some(b"old".to_vec()), Some(false), wanted));
    let holes = body(ColumnValue::Unchanged, ColumnValue::Unchanged);
    assert_eq!(row(&holes), (None, Some(false), holes.clone()));
}

#[test]
fn raw_layout_requires_the_same_backend_on_both_sides() {
    assert!(
        converter(
            POSTGRESQL,
            POSTGRESQL,
            DataLayout::Raw,
            &ItemSizeLimit::default()
        )
        .is_ok()
    );
    for (from, to) in ROUTES[..3].iter().chain(&WITH_ETCD[1..]) {
        assert!(converter(*from, *to, DataLayout::Raw, &ItemSizeLimit::default()).is_err());
    }
}

#[test]
fn item_too_large_for_the_sink_counts_as_absent() {
    let etcd = ItemSizeLimit::default();
    etcd.limit(100_000);
    // Teleport stores values in etcd as base64, which turns three bytes into four.
    for (to, largest, too_large) in [(ETCD, 74_000, 75_000), (DYNAMODB, 409_000, 409_600)] {
        let converter = converter(SQLITE, to, DataLayout::Cluster, &etcd).unwrap();
        let left_out = |size: usize| {
            let row = stored(SQLITE, "/a", &item(&vec![7; size], None, R));
            let verdict = converter.translate(row.row(), T, &mut Vec::new()).unwrap();
            let why = converter.left_out(row.row()).unwrap();
            assert_eq!(
                verdict,
                why.map_or(RowConversionResult::Body, RowConversionResult::LeaveOut)
            );
            assert_eq!(
                converter.expired(row.row(), false, T).unwrap(),
                why.is_some()
            );
            why
        };
        assert_eq!(
            [left_out(largest), left_out(too_large)],
            [None, Some(UnstorableReason::TooLarge)],
            "{to}"
        );
    }
    let one = converter(ETCD, ETCD, DataLayout::Raw, &etcd).unwrap();
    let row = stored(ETCD, "/a", &item(&[7; 100_000], None, ""));
    assert_eq!(
        one.left_out(row.row()).unwrap(),
        Some(UnstorableReason::TooLarge)
    );
    assert!(
        !one.expired(row.row(), true, T).unwrap(),
        "a row in the sink exists, whatever its size"
    );
}

const OTHERS: [BackendName; 3] = [SQLITE, POSTGRESQL, ETCD];

#[test]
fn items_survive_every_dynamodb_route() {
    for other in OTHERS.into_iter().chain([DYNAMODB]) {
        for (from, to) in [(other, DYNAMODB), (DYNAMODB, other)] {
            let converter = route(from, to);
            for (key, value, expires) in items() {
                let held = !matches!((from, to), (ETCD, _) | (_, ETCD));
                let source = stored(from, key, &item(value, expires, if held { R } else { "" }));
                let sink = carried(&*converter, &source, to);
                let got = read(to, &sink.body);
                assert_eq!(
                    (&got.value[..], got.expires),
                    (value, expires),
                    "{from} to {to}: {key}"
                );
                assert!(
                    !held || got.revision == R.as_bytes(),
                    "{from} to {to}: {key}"
                );
                assert!(
                    converter.same(source.row(), sink.row()).unwrap(),
                    "{from} to {to}: {key}"
                );
            }
        }
    }
}

#[test]
fn dynamodb_expiry_is_rounded_up_to_whole_seconds() {
    let converter = route(SQLITE, DYNAMODB);
    let source = stored(SQLITE, "/a", &item(b"v", Some(E + 1), R));
    let sink = carried(&*converter, &source, DYNAMODB);
    assert_eq!(
        read(DYNAMODB, &sink.body).expires,
        Some(E + 1_000_000_000),
        "an expiry is rounded up, never lost"
    );
    assert!(converter.same(source.row(), sink.row()).unwrap());
    let later = stored(DYNAMODB, "/a", &item(b"v", Some(E + 2_000_000_000), R));
    assert!(!converter.same(source.row(), later.row()).unwrap());
    assert!(
        !converter
            .expired(sink.row(), true, (E / 1_000) as UnixMicros)
            .unwrap()
    );
    assert!(
        converter
            .expired(sink.row(), true, (E / 1_000) as UnixMicros + 1_000_000)
            .unwrap()
    );
    // A revision of etcd is a number, and is copied as text. A blank revision stays blank.
    for (revision, held) in [("4711", "4711"), ("", ""), (NIL, "")] {
        let source = stored(SQLITE, "/a", &item(b"v", None, revision));
        let sink = carried(&*converter, &source, DYNAMODB);
        assert_eq!(read(DYNAMODB, &sink.body).revision, held.as_bytes());
        assert!(converter.same(source.row(), sink.row()).unwrap());
    }
    let renewed = stored(DYNAMODB, "/a", &item(b"v", Some(E + 1), R));
    let one = route(DYNAMODB, DYNAMODB);
    assert!(
        !one.same(renewed.row(), later.row()).unwrap(),
        "rows with the same revision can differ in their expiry"
    );
}

#[test]
fn new_value_keeps_other_dynamodb_attributes() {
    let source = stored(DYNAMODB, "/a", &item(b"old", Some(E), R));
    let bodies = (registration(DYNAMODB).codec)(&ItemSizeLimit::default()).unwrap();
    assert_eq!(bodies.value(source.row()).unwrap().unwrap(), &b"old"[..]);
    assert_eq!(bodies.expires(source.row()).unwrap(), Some(true));
    let mut out = Vec::new();
    assert!(
        bodies
            .rewrite(source.row(), Some(b"/b"), Some(b"new"), &mut out)
            .unwrap()
    );
    assert_eq!(read(DYNAMODB, &out), item(b"new", Some(E), R));
    assert!(
        !bodies
            .rewrite(source.row(), Some(b"/b"), None, &mut Vec::new())
            .unwrap(),
        "the body does not contain the key, so a new key changes nothing"
    );
}

fn registration(backend: BackendName) -> &'static BackendRegistration {
    super::ALL
        .iter()
        .find(|one| one.backend == backend)
        .unwrap()
}

fn converter(
    from: BackendName,
    to: BackendName,
    layout: DataLayout,
    largest: &ItemSizeLimit,
) -> driftless_core::error::Result<Arc<dyn RowConverter>> {
    super::converter(registration(from), registration(to), layout, largest)
}
