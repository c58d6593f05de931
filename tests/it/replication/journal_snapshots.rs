//! Snapshots that the journal takes of a changing source: complete, exact, and restarted after a crash.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use driftless_core::model::{ChangeBatch, ChangeOp};
use driftless_journal::{
    JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader, LocalJournalDisk,
};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{
    PgDb, SqliteDb, TeleportItem, assert_same, canonical, event, hex, insert, items, microseconds,
    now_us, uuid,
};
use driftless_testkit::test_size::{PLANTED, pick};
use driftless_testkit::until::PATIENCE;

enum SnapshotBackend {
    Sqlite(SqliteDb),
    Pg(PgDb),
}

impl SnapshotBackend {
    fn yaml(&self) -> String {
        match self {
            Self::Sqlite(db) => db.yaml(),
            Self::Pg(db) => format!("{{ type: postgresql, conn_string: {:?} }}", db.url()),
        }
    }

    fn dump(&self, now_us: i128) -> Vec<String> {
        match self {
            Self::Sqlite(db) => db.dump(now_us),
            Self::Pg(db) => db.dump(now_us),
        }
    }

    /// Twenty transactions: hot keys, new keys between those of the first copy, and deletes.
    fn write(&self, round: u64) {
        for n in round * 20..round * 20 + 20 {
            let key = match n % 4 {
                0 => format!("/apps/{PLANTED}{:07}", n % 50),
                1 => format!("/apps/{PLANTED}{n:07}-new"),
                2 => format!("/nodes/default/hot-{}", n % 7),
                _ => format!("/tokens/{PLANTED}{:07}", n * 13 % 4000),
            };
            let value = Some(format!("planted-{n}").into_bytes());
            let item = TeleportItem {
                key: key.clone(),
                value,
                expires: None,
                revision: uuid(n),
            };
            match self {
                Self::Sqlite(db) if n % 4 == 3 => db.delete(&key),
                Self::Sqlite(db) => {
                    db.run(&format!(
                        "begin immediate;\n{};\n{};\ncommit;",
                        insert(&item),
                        event(&item, 1)
                    ));
                }
                Self::Pg(db) if n % 4 == 3 => db.delete(&key),
                Self::Pg(db) => db.put(&item),
            }
        }
    }
}

/// The cells of a row of either backend. `None` is a cell that a partial update leaves out.
type RowCells = Vec<Option<RowCell>>;

#[derive(Clone, Debug, PartialEq)]
enum RowCell {
    Null,
    Bytes(Vec<u8>),
}

/// Decodes a body of SQLite: a version, then modified, expires, value and revision.
fn sqlite_cells(body: &[u8]) -> RowCells {
    let mut rest = &body[1..];
    let mut cells = Vec::new();
    while let Some((tag, tail)) = rest.split_first() {
        let (length, tail) = match tag {
            0 => (0, tail),
            1 | 2 => (8, tail),
            _ => (
                u32::from_le_bytes(tail[..4].try_into().unwrap()) as usize,
                &tail[4..],
            ),
        };
        cells.push(Some(if *tag == 0 {
            RowCell::Null
        } else {
            RowCell::Bytes(tail[..length].to_vec())
        }));
        rest = &tail[length..];
    }
    cells
}

/// Decodes a body of PostgreSQL: a count, then key, value, expires and revision as the server sends them.
fn pg_cells(body: &[u8]) -> RowCells {
    let mut rest = &body[2..];
    let mut cells = Vec::new();
    while let Some((tag, tail)) = rest.split_first() {
        rest = tail;
        match tag {
            b'n' => cells.push(Some(RowCell::Null)),
            b'u' => cells.push(None),
            b'b' => {
                let length = u32::from_be_bytes(tail[..4].try_into().unwrap()) as usize;
                cells.push(Some(RowCell::Bytes(tail[4..4 + length].to_vec())));
                rest = &tail[4 + length..];
            }
            other => panic!("unknown form of a cell: {other}"),
        }
    }
    cells
}

fn bytes(cell: &Option<RowCell>) -> Option<&[u8]> {
    match cell.as_ref().expect("a complete row has all cells") {
        RowCell::Null => None,
        RowCell::Bytes(bytes) => Some(bytes),
    }
}

fn line(source: &SnapshotBackend, key: &[u8], cells: &RowCells, now_us: i128) -> Option<String> {
    let text = |cell| bytes(cell).map(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
    let value = |cell| hex(bytes(cell).unwrap_or_default());
    match source {
        SnapshotBackend::Sqlite(_) => {
            let expires = text(&cells[1]).map(|text| microseconds(&text));
            canonical(
                &hex(key),
                &value(&cells[2]),
                expires,
                &text(&cells[3]).unwrap_or_default(),
                now_us,
            )
        }
        SnapshotBackend::Pg(_) => {
            // Microseconds since 2000.
            let micros =
                |bytes: &[u8]| i64::from_be_bytes(bytes.try_into().unwrap()) + 946_684_800_000_000;
            let expires = bytes(&cells[2]).map(|bytes| i128::from(micros(bytes)));
            let id = value(&cells[3]);
            let revision = [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-");
            canonical(&hex(key), &value(&cells[1]), expires, &revision, now_us)
        }
    }
}

/// The source's content, rebuilt from the newest complete snapshot and the changes since its beginning.
fn rebuilt(site: &TestSite, source: &SnapshotBackend, now_us: i128) -> Vec<String> {
    let listing = site.done("journal ls", &[]);
    let number = &listing["snapshots"]
        .as_array()
        .unwrap()
        .last()
        .expect("a snapshot is complete")["number"];
    let cells = |body: &[u8]| match source {
        SnapshotBackend::Sqlite(_) => sqlite_cells(body),
        SnapshotBackend::Pg(_) => pg_cells(body),
    };
    let mut rows = BTreeMap::new();
    let mut changes = Vec::new();
    let mut begun = false;
    let mut ended = false;
    let disk = Arc::new(LocalJournalDisk::at(&site.folder().join("state/s/journal")));
    let mut reader = JournalReader::at_beginning(disk, JournalKeyring::default()).unwrap();
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, 1 << 20, u64::MAX).unwrap() {
            JournalReadOutcome::Note(JournalEventRecord::Began { snapshot, .. })
                if *number == snapshot =>
            {
                begun = true
            }
            JournalReadOutcome::Note(JournalEventRecord::Ended {
                snapshot, whole, ..
            }) if *number == snapshot => ended = whole,
            JournalReadOutcome::Page(snapshot) if *number == snapshot => {
                rows.extend(batch.rows().map(|row| (row.key.to_vec(), cells(row.body))));
            }
            JournalReadOutcome::Run if begun => changes.push(batch),
            JournalReadOutcome::End | JournalReadOutcome::Torn(_) => break,
            _ => {}
        }
    }
    assert!(begun && ended);
    for change in changes.iter().flat_map(ChangeBatch::rows) {
        let key = change.key.to_vec();
        match change.op {
            ChangeOp::Delete => drop(rows.remove(&key)),
            op => {
                if let Some(from) = change.from {
                    rows.remove(from);
                }
                let mut new = cells(change.body);
                if let (ChangeOp::Patch, Some(old)) = (op, rows.get(&key)) {
                    new.iter_mut()
                        .zip(old)
                        .for_each(|(new, old)| *new = new.take().or_else(|| old.clone()));
                }
                rows.insert(key, new);
            }
        }
    }
    let mut lines: Vec<_> = rows
        .iter()
        .filter_map(|(key, cells)| line(source, key, cells, now_us))
        .collect();
    lines.sort_unstable();
    lines
}

/// The size of the journal's segments in bytes.
fn size(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

fn whole(site: &TestSite) -> usize {
    site.done("journal ls", &[])["snapshots"]
        .as_array()
        .unwrap()
        .len()
}

/// Kills the program during a snapshot, starts it again, and compares the journal's content with the source.
fn begun_anew(name: &str, source: &SnapshotBackend) {
    let site = TestSite::new(name, "");
    let sink = SqliteDb::at(site.folder().join("dst"));
    let src = source.yaml();
    let dst = sink.yaml();
    site.configure(&format!(
        "name: s\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true, snapshot_every: 1h }}\n"
    ));
    let stop = AtomicBool::new(false);
    let round = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                source.write(round.fetch_add(1, Ordering::Relaxed));
            }
        });
        let tested = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            site.start_until("journal-snapshot-page", 4).kill();
            assert_eq!(
                whole(&site),
                0,
                "the kill must come before the end of the snapshot"
            );
            assert_eq!(site.done("journal verify", &[])["sound"], true);

            let program = site.start("run", &[]);
            site.wait("a snapshot is complete", PATIENCE, || whole(&site) == 1);
            let at = round.load(Ordering::Relaxed);
            site.wait("the writer has continued", PATIENCE, || {
                round.load(Ordering::Relaxed) > at + 3
            });
            program
        }));
        stop.store(true, Ordering::Relaxed);
        let program = tested.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        assert!(program.stop(PATIENCE).success());
    });
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let now = now_us();
    assert_same(&source.dump(now), &sink.dump(now));
    assert_same(&source.dump(now), &rebuilt(&site, source, now));
    let verified = site.done("journal verify", &[]);
    assert_eq!(verified["sound"], true);
    assert!(
        verified["items"].as_u64() > Some(source.dump(now).len() as u64),
        "{verified}"
    );
    assert_eq!(
        whole(&site),
        1,
        "a start must not take another snapshot while the last one is young"
    );
    drop(site.run("forget --slot-only", &[]));
}

#[test]
#[ignore = "make test-long"]
fn an_interrupted_sqlite_snapshot_is_taken_again_and_is_exact() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(pick(12_000, 200_000)));
    begun_anew("snapshots-sqlite", &SnapshotBackend::Sqlite(source));
}

#[test]
#[ignore = "make test-long"]
fn an_interrupted_postgresql_snapshot_is_taken_again_and_is_exact() {
    let source = PgDb::create(
        postgres::own("snapshots", &[]),
        "snapshots",
        &items(pick(12_000, 200_000)),
    );
    begun_anew("snapshots-pg", &SnapshotBackend::Pg(source));
}

#[test]
#[ignore = "make test-long"]
fn a_snapshot_is_taken_every_period_or_never() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(50));
    let yaml = |every: &str| {
        format!(
            "name: s\nsrc: {{ type: sqlite, path: {:?} }}\ndst: {{ type: sqlite, path: {:?} }}\n\
             journal: {{ snapshot_every: {every} }}\n",
            source.folder,
            folder.path().join("dst")
        )
    };
    let site = TestSite::new("snapshots-period", &yaml("0"));
    let capture = site.start("run", &[]);
    let journal = site.folder().join("state/s/journal");
    site.wait("the capture has begun", PATIENCE, || size(&journal) > 0);
    source.put(&TeleportItem {
        key: "/apps/one".into(),
        ..items(1)[0].clone()
    });
    site.wait("the journal has a change", PATIENCE, || {
        crate::support::history::count(&site, "/") > 0
    });
    assert!(capture.stop(PATIENCE).success());
    assert_eq!(whole(&site), 0);
    site.configure(&yaml("1s"));
    let capture = site.start("run", &[]);
    site.wait("three snapshots are complete", PATIENCE, || {
        journal.is_dir() && whole(&site) >= 3
    });
    assert!(capture.stop(PATIENCE).success());
    let listing = site.done("journal ls", &[]);
    let ended = listing["snapshots"]
        .as_array()
        .unwrap()
        .iter()
        .map(|snapshot| snapshot["ended"].as_str().unwrap());
    assert!(ended.is_sorted(), "{listing}");
    let now = now_us();
    assert_same(
        &source.dump(now),
        &rebuilt(
            &site,
            &SnapshotBackend::Sqlite(SqliteDb::at(&source.folder)),
            now,
        ),
    );
}
