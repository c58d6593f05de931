//! SQLite as store and sink, against real files that the `sqlite3` program checks.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod following;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::ErrorKind;
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, Checkpoint,
    LaneClaim, LaneCommit, OwnerId, PartitionId, PipelineId, Position, SourceTable,
    StoredPipelineSettings,
};
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::sink::Sink;
use driftless_sqlite::{
    JournalMode, SqliteOptions, SqlitePipelineSide, SqliteSink, SqliteSource, SqliteStore, row_body,
};
use driftless_testkit::sqlite::{SqliteLockHolder, leave_hot_journal};
use driftless_testkit::timing::timing;

/// Teleport's schema, as one of its releases creates it, written down independently of our code.
const SCHEMA: &str = r#"
CREATE TABLE kv (key TEXT NOT NULL PRIMARY KEY, modified INTEGER NOT NULL, expires DATETIME, value BLOB, revision TEXT NOT NULL DEFAULT "");
CREATE INDEX kv_expires ON kv (expires);
CREATE TABLE events (id INTEGER PRIMARY KEY, type TEXT NOT NULL, created INTEGER NOT NULL, kv_key TEXT NOT NULL, kv_modified INTEGER NOT NULL, kv_expires DATETIME, kv_value BLOB, kv_revision TEXT NOT NULL DEFAULT "");
CREATE INDEX events_created ON events (created);
"#;

struct SqliteFixture {
    _keep: tempfile::TempDir,
    dir: PathBuf,
}

impl SqliteFixture {
    /// A directory without a database.
    fn missing() -> Self {
        let keep = tempfile::tempdir().unwrap();
        let dir = keep.path().join("backend");
        Self { _keep: keep, dir }
    }

    /// A backend with Teleport's schema, in this journal mode.
    fn teleport(journal: &str) -> Self {
        let backend = Self::missing();
        std::fs::create_dir(&backend.dir).unwrap();
        backend.sql(&format!("pragma journal_mode={journal}; {SCHEMA}"));
        backend
    }

    fn file(&self) -> PathBuf {
        self.dir.join("sqlite.db")
    }

    fn options(&self) -> SqliteOptions {
        SqliteOptions {
            busy_timeout: Duration::from_secs(2),
            timing: timing(),
            ..SqliteOptions::new(&self.dir)
        }
    }

    /// Runs SQL with the `sqlite3` program.
    fn sql(&self, sql: &str) -> String {
        sqlite3(&self.file(), sql)
    }

    fn store(&self) -> SqliteStore {
        SqliteStore::open(&self.options(), SqlitePipelineSide::Source).unwrap()
    }

    fn sink(&self) -> SqliteSink {
        SqliteSink::open(&self.options()).unwrap()
    }
}

fn sqlite3(file: &Path, sql: &str) -> String {
    use std::io::Write;
    let mut child = Command::new("sqlite3")
        .args(["-bail", "-cmd", ".timeout 5000"])
        .arg(file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(sql.as_bytes())
        .unwrap();
    let out = child.wait_with_output().unwrap();
    assert!(
        out.status.success(),
        "sqlite3: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    String::from_utf8(out.stdout).unwrap().trim_end().to_owned()
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

/// The test vectors of the format: key, value, expiry in nanoseconds, revision.
fn vectors() -> Vec<(&'static str, BackendItem)> {
    const E: i128 = 1_775_045_430_000_000_000;
    const R: &[u8] = b"6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42";
    let item = |value: &[u8], expires| BackendItem {
        value: value.to_vec(),
        expires,
        revision: R.to_vec(),
    };
    vec![
        (
            "/authorities/host/example.com",
            item(br#"{"kind":"cert_authority"}"#, None),
        ),
        (
            "/nodes/default/4f1c0f5e-8d3c-4f0a-9b0e-2a6c7f1d9e55",
            item(br#"{"kind":"node"}"#, Some(E)),
        ),
        (
            "/web/users/alice/pwd",
            item(b"$2a$10$abcdefghijklmnopqrstuv", None),
        ),
        (
            "/semaphores/connection/alice/lock1",
            item(&[0x00, 0xff, 0x10], Some(E + 120_000_000)),
        ),
        (".locks/athena_lock", item(b"hello", Some(E))),
        ("/a?>b/ÿ~", item(b"{}", None)),
        ("/apps/foo", item(b"1", None)),
        ("/apps/foo-bar", item(b"2", None)),
        ("/apps/foo/bar", item(b"3", None)),
        ("/apps/foo0", item(b"4", None)),
        ("/apps/fop", item(b"5", None)),
    ]
}

fn put_sql(key: &str, item: &BackendItem, modified: i64) -> String {
    let expires = item.expires.map_or("null".to_owned(), |at| {
        format!("'{}'", driftless_sqlite::time_format::format(at))
    });
    let hex: String = item
        .value
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let revision = String::from_utf8(item.revision.clone()).unwrap();
    format!(
        "insert or replace into kv (key, modified, expires, value, revision) values ('{key}', {modified}, {expires}, x'{hex}', '{revision}');"
    )
}

async fn scan_all(
    store: &dyn RowStore,
    ranges: &[ScanRange],
    fill: usize,
) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    for range in ranges {
        let mut after = Position::Start;
        while after != Position::End {
            let mut batch = ChangeBatch::unpooled();
            batch.begin(
                &PartitionId::new(format!("!snapshot/1/{}", range.name)),
                after.clone(),
                ChangePositionScheme::Key,
            );
            let batch = store.scan(range, &after, batch, fill).await.unwrap();
            all.extend(batch.rows().map(|row| {
                (
                    String::from_utf8(row.key.to_vec()).unwrap(),
                    row.body.to_vec(),
                )
            }));
            assert_ne!(batch.upto(), &after, "each page must advance");
            after = batch.upto().clone();
        }
    }
    all
}

fn claim_of(pipeline: &str, lane: u16, lanes: u16, seen_epoch: Option<u64>) -> LaneClaim {
    LaneClaim {
        pipeline: PipelineId::new(pipeline),
        lane,
        owner: OwnerId("tester".into()),
        scope: StoredPipelineSettings {
            layout: "sqlite teleport".into(),
            extent: "all".into(),
            lanes,
            history: None,
        },
        seen_epoch,
        seen_commit: None,
        foreign: false,
    }
}

fn changes(all: &[(ChangeOp, &str, &[u8])]) -> ChangeSelection {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::<SourceTable>::default());
    for (op, key, value) in all {
        let mut bytes = Vec::new();
        if *op == ChangeOp::Put {
            let item = BackendItem {
                value: value.to_vec(),
                expires: None,
                revision: b"r".to_vec(),
            };
            row_body::from_item(&item, 7, &mut bytes).unwrap();
        }
        batch.push(*op, false, table, key.as_bytes(), &bytes, 7);
    }
    batch.resume_at(Position::at("1"));
    let batch = Arc::new(batch);
    let mut changes = ChangeSelection::default();
    let held = changes.hold(&batch);
    for index in 0..all.len() {
        changes.pick(held, index as u32);
    }
    changes
}

fn upto(position: &str) -> Checkpoint {
    [(PartitionId::new("sqlite/x/1"), Position::at(position))]
        .into_iter()
        .collect()
}

fn commit(number: u64, all: &[(ChangeOp, &str, &[u8])], position: &str) -> Arc<LaneCommit> {
    Arc::new(LaneCommit {
        number,
        changes: changes(all),
        forget: Vec::new(),
        upto: upto(position),
    })
}

const PUT: ChangeOp = ChangeOp::Put;

#[test]
fn every_test_vector_is_read_at_any_page_size() {
    for journal in ["delete", "wal"] {
        let backend = SqliteFixture::teleport(journal);
        for (key, item) in vectors() {
            backend.sql(&put_sql(key, &item, 1_775_044_800_000_000_000));
        }
        runtime().block_on(async {
            let store = backend.store();
            for (count, fill) in [(1, 1), (1, 100), (1, 1 << 20), (4, 1), (100, 60)] {
                let ranges = store.ranges(count).await.unwrap();
                let found = scan_all(&store, &ranges, fill).await;
                let mut expected = vectors();
                expected.sort_by_key(|(key, _)| *key);
                assert_eq!(found.len(), expected.len());
                for ((key, body), (wanted_key, wanted)) in found.iter().zip(&expected) {
                    assert_eq!(key, wanted_key);
                    assert_eq!(&row_body::to_item(body).unwrap(), wanted, "{key}");
                    assert_eq!(
                        row_body::SqliteRowBody::decode(body).unwrap().modified_at(),
                        1_775_044_800_000_000
                    );
                }
                for range in &ranges {
                    assert_eq!(&store.range(&range.name).await.unwrap(), range);
                }
            }
            let table = store.tables().await.unwrap().remove(0);
            let keys: Vec<&[u8]> = vec![b"/apps/foo", b"/nowhere", b".locks/athena_lock"];
            let got = store
                .get(&table, &keys, ChangeBatch::unpooled())
                .await
                .unwrap();
            let got: Vec<_> = got.rows().map(|row| row.key.to_vec()).collect();
            assert_eq!(got, [b"/apps/foo".to_vec(), b".locks/athena_lock".to_vec()]);
        });
    }
}

#[test]
fn a_copy_is_identical_even_for_odd_rows() {
    let source = SqliteFixture::teleport("delete");
    for (key, item) in vectors() {
        source.sql(&put_sql(key, &item, 1_775_044_800_000_000_001));
    }
    source.sql(
        "insert into kv values ('/null', 1, null, null, ''), ('/empty', 2, null, x'', 'r'), \
         ('/odd-time', 3, '2026-04-01T14:10:30.5+02:00', 'text', 'r'), ('/int-time', 4, 1775044800, x'00', 'r')",
    );
    let sink = SqliteFixture::missing();
    runtime().block_on(async {
        let store = source.store();
        let (_, mut writer) = sink.sink().claim(&claim_of("s", 0, 1, None)).await.unwrap();
        let ranges = store.ranges(1).await.unwrap();
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("!snapshot/1/x"),
            Position::Start,
            ChangePositionScheme::Key,
        );
        let batch = Arc::new(
            store
                .scan(&ranges[0], &Position::Start, batch, 1 << 20)
                .await
                .unwrap(),
        );
        let mut changes = ChangeSelection::default();
        let held = changes.hold(&batch);
        for index in 0..batch.len() {
            changes.pick(held, index as u32);
        }
        writer
            .commit(Arc::new(LaneCommit {
                number: 1,
                changes,
                forget: vec![],
                upto: upto("1"),
            }))
            .await
            .unwrap();
    });
    let dump = "select key, modified, typeof(expires), expires, typeof(value), hex(value), revision from kv order by key";
    assert_eq!(source.sql(dump), sink.sql(dump));
}

#[test]
fn the_sink_creates_exactly_teleports_schema_and_file_modes() {
    use std::os::unix::fs::PermissionsExt;
    let wanted = SqliteFixture::teleport("delete");
    let ours = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = ours.sink();
        assert!(sink.inspect(&PipelineId::new("s")).await.unwrap().is_none());
        assert!(!ours.dir.exists(), "`inspect` must not create the folder");
        let store = SqliteStore::open(&ours.options(), SqlitePipelineSide::Sink).unwrap();
        assert!(
            store.tables().await.unwrap().is_empty() && store.ranges(4).await.unwrap().is_empty()
        );
        sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        assert_eq!(
            store.tables().await.unwrap().len(),
            1,
            "the store must find a file that was created later"
        );
    });
    for sql in [
        "select * from pragma_table_info('kv')",
        "select * from pragma_table_info('events')",
        "select name, tbl_name from sqlite_schema where type = 'index' and tbl_name in ('kv', 'events') order by name",
        "select * from pragma_index_info('kv_expires')",
        "select * from pragma_index_info('events_created')",
        "select * from pragma_index_list('kv')",
        "pragma journal_mode",
        "pragma encoding",
    ] {
        assert_eq!(ours.sql(sql), wanted.sql(sql), "{sql}");
    }
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&ours.dir), mode(&ours.file())), (0o700, 0o600));
}

#[test]
fn a_commit_is_atomic_and_idempotent_and_its_checkpoint_never_goes_back() {
    for journal in [None, Some(JournalMode::Wal)] {
        let backend = SqliteFixture::missing();
        runtime().block_on(async {
            let sink = SqliteSink::open(&SqliteOptions {
                journal,
                ..backend.options()
            })
            .unwrap();
            let (taken, mut writer) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
            assert_eq!((taken.epoch, taken.number), (1, 0));
            let first = commit(1, &[(PUT, "/a", b"1"), (PUT, "/b", b"1")], "10");
            writer.commit(Arc::clone(&first)).await.unwrap();
            writer
                .commit(commit(
                    2,
                    &[
                        (PUT, "/a", b"2"),
                        (ChangeOp::Delete, "/b", b""),
                        (ChangeOp::Delete, "/none", b""),
                    ],
                    "20",
                ))
                .await
                .unwrap();
            // A late duplicate: the same commit again, after a later one.
            writer.commit(Arc::clone(&first)).await.unwrap();
            // An immediate duplicate: the commit has landed before, so nothing happens.
            writer
                .commit(commit(2, &[(PUT, "/a", b"wrong")], "30"))
                .await
                .unwrap();
            assert_eq!(backend.sql("select key, value from kv"), "/a|2");
            // This number is not the next one.
            assert_eq!(
                writer
                    .commit(commit(4, &[(PUT, "/a", b"4")], "40"))
                    .await
                    .unwrap_err()
                    .kind(),
                ErrorKind::Bug
            );
            // A position below the recorded one does not replace it.
            writer.commit(commit(3, &[], "15")).await.unwrap();
            let record = sink.inspect(&PipelineId::new("s")).await.unwrap().unwrap();
            assert_eq!((record.lanes[0].number, record.frontier()), (3, upto("20")));
            assert_eq!(
                (record.owner.0.as_str(), record.scope.lanes, record.foreign),
                ("tester", 1, false)
            );
            // If the table refuses a row, the whole commit fails.
            let bad = changes(&[(PUT, "/c", b"1"), (ChangeOp::Patch, "/d", b"")]);
            let bad = Arc::new(LaneCommit {
                number: 4,
                changes: bad,
                forget: vec![],
                upto: upto("50"),
            });
            assert!(writer.commit(bad).await.is_err());
            assert_eq!(backend.sql("select key, value from kv"), "/a|2");
            let gone = LaneCommit {
                number: 4,
                changes: changes(&[]),
                forget: vec![PartitionId::new("sqlite/x/1")],
                upto: Checkpoint::default(),
            };
            writer.commit(Arc::new(gone)).await.unwrap();
            assert!(
                sink.inspect(&PipelineId::new("s"))
                    .await
                    .unwrap()
                    .unwrap()
                    .frontier()
                    .is_empty()
            );
        });
        assert_eq!(
            backend.sql("select group_concat(type || kv_key || coalesce(kv_value, '-'), ' ') from (select * from events order by id)"),
            "1/a1 1/b1 2/b- 1/a2"
        );
        assert_eq!(
            backend.sql("select typeof(type), typeof(created) from events limit 1"),
            "text|text"
        );
        assert_eq!(
            backend.sql(
                "select count(*) from events where created not like '____-__-__ __:__:__%+00:00'"
            ),
            "0"
        );
        assert_eq!(backend.sql("pragma integrity_check"), "ok");
    }
}

#[test]
fn staged_changes_are_invisible_until_the_commit() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        let (_, mut writer) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        for part in 0..20 {
            let key = format!("/staged/{part}");
            writer
                .stage(&Arc::new(changes(&[
                    (PUT, &key, b"1"),
                    (PUT, "/over", b"1"),
                ])))
                .await
                .unwrap();
        }
        assert_eq!(backend.sql("select count(*) from kv"), "0");
        writer
            .commit(commit(1, &[(PUT, "/over", b"2")], "10"))
            .await
            .unwrap();
        assert_eq!(backend.sql("select count(*) from kv"), "21");
        assert_eq!(backend.sql("select value from kv where key = '/over'"), "2");
        writer
            .stage(&Arc::new(changes(&[(PUT, "/lost", b"1")])))
            .await
            .unwrap();
        drop(writer);
        let (taken, mut writer) = sink.claim(&claim_of("s", 0, 1, Some(1))).await.unwrap();
        assert_eq!(
            (taken.epoch, taken.number, taken.checkpoint),
            (2, 1, upto("10"))
        );
        writer.commit(commit(2, &[], "11")).await.unwrap();
        assert_eq!(
            backend.sql("select count(*) from kv where key = '/lost'"),
            "0"
        );
    });
}

#[test]
fn a_replaced_writer_and_a_stale_claim_are_fenced() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        let (_, mut old) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        old.commit(commit(1, &[(PUT, "/k", b"old")], "10"))
            .await
            .unwrap();
        let error_kind = |claim: LaneClaim| {
            let sink = &sink;
            async move { sink.claim(&claim).await.err().map(|error| error.kind()) }
        };
        assert_eq!(
            error_kind(claim_of("s", 0, 1, None)).await,
            Some(ErrorKind::Fenced)
        );
        assert_eq!(
            error_kind(claim_of("s", 0, 1, Some(7))).await,
            Some(ErrorKind::Fenced)
        );
        assert_eq!(
            error_kind(claim_of("other", 0, 1, None)).await,
            Some(ErrorKind::Config)
        );
        let mut layout = claim_of("s", 0, 1, Some(1));
        layout.scope.layout = "sqlite raw".into();
        assert_eq!(error_kind(layout).await, Some(ErrorKind::Config));
        // An owner with an open transaction blocks the claim for at most the busy timeout. The error names that lock.
        old.stage(&Arc::new(changes(&[(PUT, "/k", b"zombie")])))
            .await
            .unwrap();
        let refused = sink
            .claim(&claim_of("s", 0, 1, Some(1)))
            .await
            .err()
            .unwrap();
        assert_eq!(refused.kind(), ErrorKind::Transient);
        assert!(
            refused
                .to_string()
                .contains("another process holds the file's lock"),
            "{refused}"
        );
        old.commit(commit(2, &[], "20")).await.unwrap();
        let (taken, mut new) = sink.claim(&claim_of("s", 0, 1, Some(1))).await.unwrap();
        assert_eq!((taken.epoch, taken.number), (2, 2));
        assert_eq!(
            old.commit(commit(3, &[(PUT, "/k", b"late")], "30"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Fenced
        );
        assert_eq!(
            old.stage(&Arc::new(changes(&[(PUT, "/k", b"late")])))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Fenced
        );
        new.commit(commit(3, &[(PUT, "/k", b"new")], "30"))
            .await
            .unwrap();
        assert_eq!(backend.sql("select value from kv"), "new");
    });
}

#[test]
fn the_writer_of_a_removed_pipeline_is_fenced() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        let claim = claim_of("s", 0, 1, None);
        let (_, mut writer) = sink.claim(&claim).await.unwrap();
        writer.commit(commit(1, &[], "10")).await.unwrap();
        sink.forget(
            &claim.pipeline,
            &sink.inspect(&claim.pipeline).await.unwrap().unwrap(),
        )
        .await
        .unwrap();
        assert_eq!(
            writer
                .commit(commit(2, &[], "20"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Fenced
        );
    });
}

#[test]
fn a_record_beyond_everything_that_was_sent_is_an_error() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let (_, mut writer) = backend
            .sink()
            .claim(&claim_of("s", 0, 1, None))
            .await
            .unwrap();
        writer
            .commit(commit(1, &[(PUT, "/k", b"1")], "10"))
            .await
            .unwrap();
        // An attempt whose response was lost may have committed this number.
        backend.sql("update driftless_lane set number = 2");
        writer
            .commit(commit(2, &[(PUT, "/k", b"2")], "20"))
            .await
            .unwrap();
        backend.sql("update driftless_lane set number = 9");
        let error = writer
            .commit(commit(3, &[(PUT, "/k", b"3")], "30"))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Bug, "{error}");
        assert_eq!(backend.sql("select value from kv"), "1");
    });
}

#[test]
fn commits_to_a_locked_file_fail_temporarily_and_in_order() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let options = SqliteOptions {
            busy_timeout: Duration::from_millis(100),
            ..backend.options()
        };
        let sink = SqliteSink::open(&options).unwrap();
        let (_, mut writer) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        let lock = SqliteLockHolder::by_another_process(&backend.file(), "begin immediate");
        let one = writer.commit(commit(1, &[(PUT, "/k", b"1")], "10"));
        let two = writer.commit(commit(2, &[(PUT, "/k", b"2")], "20"));
        assert_eq!(one.await.unwrap_err().kind(), ErrorKind::Transient);
        assert_eq!(two.await.unwrap_err().kind(), ErrorKind::Transient);
        drop(lock);
        writer
            .commit(commit(1, &[(PUT, "/k", b"1")], "10"))
            .await
            .unwrap();
        writer
            .commit(commit(2, &[(PUT, "/k", b"2")], "20"))
            .await
            .unwrap();
        assert_eq!(backend.sql("select value from kv"), "2");
    });
}

#[test]
fn a_change_of_the_journal_mode_waits_for_the_lock() {
    let backend = SqliteFixture::teleport("delete");
    let busy_timeout = Duration::from_millis(300);
    let sink = SqliteSink::open(&SqliteOptions {
        busy_timeout,
        journal: Some(JournalMode::Wal),
        ..backend.options()
    })
    .unwrap();
    let _lock = SqliteLockHolder::by_another_process(&backend.file(), "begin immediate");
    let begun = std::time::Instant::now();
    let error = runtime()
        .block_on(sink.claim(&claim_of("s", 0, 1, None)))
        .map(drop)
        .unwrap_err();
    assert!(
        error.kind() == ErrorKind::Transient && begun.elapsed() >= busy_timeout,
        "{error}"
    );
}

#[test]
fn a_half_written_commit_is_rolled_back_only_in_a_destination() {
    let backend = SqliteFixture::teleport("delete");
    backend.sql("insert into kv (key, modified, value) values ('/stays', 1, 'v');");
    leave_hot_journal(&backend.file());
    let before = listing(&backend.dir);
    let error = runtime().block_on(backend.store().ranges(1)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    assert!(
        error
            .to_string()
            .contains("to roll it back, start Teleport"),
        "{error}"
    );
    assert!(
        listing(&backend.dir) == before,
        "a source must stay unchanged"
    );
    let sink = backend.sink();
    assert_eq!(
        runtime()
            .block_on(sink.inspect(&PipelineId::new("s")))
            .unwrap(),
        None
    );
    assert_eq!(backend.sql("select group_concat(key) from kv"), "/stays");
}

#[test]
fn a_replaced_destination_file_is_noticed_by_the_next_commit() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        let (_, mut writer) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        writer
            .commit(commit(1, &[(PUT, "/k", b"1")], "10"))
            .await
            .unwrap();
        let backup = backend.dir.join("backup.db");
        std::fs::copy(backend.file(), &backup).unwrap();
        writer
            .commit(commit(2, &[(PUT, "/k", b"2")], "20"))
            .await
            .unwrap();
        std::fs::rename(&backup, backend.file()).unwrap();
        // The restored file is at commit 1. Continuing after commit 2 would leave a hole, so the commit is refused.
        assert_eq!(
            writer
                .commit(commit(3, &[(PUT, "/k", b"3")], "30"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Bug
        );
        std::fs::remove_file(backend.file()).unwrap();
        assert_eq!(
            writer
                .commit(commit(3, &[], "30"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Transient
        );
        assert!(!backend.file().exists());
    });
}

#[test]
fn events_of_a_copy_are_kept_ten_minutes_and_their_ids_continue() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        backend.sql(
            "with recursive n(i) as (select 1 union all select i + 1 from n where i < 500) \
             insert into events (id, type, created, kv_key, kv_modified) \
             select i, '1', strftime('%Y-%m-%d %H:%M:%S+00:00', 'now', '-11 minutes'), '/k', 1 from n",
        );
        let (_, mut writer) = sink.claim(&claim_of("s", 0, 1, Some(1))).await.unwrap();
        writer.commit(commit(1, &[], "10")).await.unwrap();
        assert_eq!(backend.sql("select count(*), max(id) from events"), "1|500");
        writer.commit(commit(2, &[(PUT, "/k", b"1")], "20")).await.unwrap();
        assert_eq!(backend.sql("select max(id) from events"), "501");
    });
}

#[test]
fn a_wrong_path_is_one_clear_error_and_creates_nothing() {
    let keep = tempfile::tempdir().unwrap();
    let data = keep.path().join("teleport");
    let backend = data.join("backend");
    std::fs::create_dir_all(&backend).unwrap();
    sqlite3(&backend.join("sqlite.db"), SCHEMA);
    std::fs::create_dir_all(data.join("proc")).unwrap();
    sqlite3(&data.join("proc/sqlite.db"), SCHEMA);
    std::fs::create_dir_all(keep.path().join("text")).unwrap();
    std::fs::write(
        keep.path().join("text/sqlite.db"),
        "this is not a database, only a text of some length",
    )
    .unwrap();
    let before = listing(keep.path());
    for (path, says) in [
        (
            data.clone(),
            format!(
                "{} , which is probably the path that was meant",
                backend.display()
            )
            .replace(" ,", ","),
        ),
        (data.join("proc"), "must never be copied".into()),
        (data.join("elsewhere"), "there is no such file".into()),
        (
            backend.join("sqlite.db"),
            "`path` must be a directory, not a file".into(),
        ),
        (keep.path().join("text"), "not a SQLite database".into()),
    ] {
        // A file that may appear later is an error only when it is read.
        let read = async {
            SqliteStore::open(&SqliteOptions::new(&path), SqlitePipelineSide::Source)?
                .tables()
                .await
        };
        let error = runtime().block_on(read).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::Config | ErrorKind::Refused),
            "{error}"
        );
        assert!(error.to_string().contains(&says), "{error}");
    }
    let error = SqliteSink::open(&SqliteOptions::new(&data)).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Config);
    let empty = keep.path().join("empty");
    std::fs::create_dir(&empty).unwrap();
    std::fs::write(empty.join("sqlite.db"), "").unwrap();
    let error = runtime()
        .block_on(async {
            SqliteStore::open(&SqliteOptions::new(&empty), SqlitePipelineSide::Source)
                .unwrap()
                .tables()
                .await
        })
        .unwrap_err();
    assert!(error.to_string().contains("no table kv"), "{error}");
    std::fs::remove_dir_all(&empty).unwrap();
    assert_eq!(listing(keep.path()), before);
}

/// Everything below a directory: names, sizes, times, contents.
fn listing(dir: &Path) -> Vec<(PathBuf, u64, std::time::SystemTime, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let meta = std::fs::metadata(&path).unwrap();
        if meta.is_dir() {
            all.extend(listing(&path));
        } else {
            all.push((
                path.clone(),
                meta.len(),
                meta.modified().unwrap(),
                std::fs::read(&path).unwrap(),
            ));
        }
    }
    all.sort();
    all
}

/// The SQL for these writes as Teleport does them: rows and events in one transaction.
fn teleport_writes(writes: &[driftless_testkit::conformance::SourceWrite]) -> String {
    let mut sql = String::from("begin immediate;");
    for (key, value) in writes {
        let key = String::from_utf8(key.clone()).unwrap().replace('\'', "''");
        let now = "strftime('%Y-%m-%d %H:%M:%f+00:00', 'now')";
        match value {
            Some(value) => {
                let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
                sql.push_str(&format!(
                    "insert or replace into kv values ('{key}', 1, null, x'{hex}', lower(hex(randomblob(16))));\
                     insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision) \
                     values (1, {now}, '{key}', 1, null, x'{hex}', lower(hex(randomblob(16))));"
                ));
            }
            None => sql.push_str(&format!(
                "delete from kv where key = '{key}';\
                 insert into events (type, created, kv_key, kv_modified) values (2, {now}, '{key}', 1);"
            )),
        }
    }
    sql + "commit;"
}

fn rig(journal: &str) -> driftless_testkit::conformance::ConformanceRig {
    let source = SqliteFixture::teleport(journal);
    let sink = SqliteFixture::missing();
    let file = source.file();
    let (_, mode) = JournalMode::ALL
        .into_iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(journal))
        .unwrap();
    driftless_testkit::conformance::ConformanceRig {
        pipeline: driftless_testkit::conformance::pipeline(),
        source: Arc::new(SqliteSource::open(&source.options()).unwrap()),
        store: Arc::new(source.store()),
        sink: Arc::new(
            SqliteSink::open(&SqliteOptions {
                journal: Some(mode),
                ..sink.options()
            })
            .unwrap(),
        ),
        control: Some(Arc::new(
            SqliteSink::open(&SqliteOptions {
                journal: Some(mode),
                ..sink.options()
            })
            .unwrap(),
        )),
        sink_store: Arc::new(SqliteStore::open(&sink.options(), SqlitePipelineSide::Sink).unwrap()),
        write: Box::new(move |writes| drop(sqlite3(&file, &teleport_writes(writes)))),
        rows: driftless_testkit::conformance::RowKind::Items,
        held: <[u8]>::to_vec,
        guard: Box::new((source, sink)),
    }
}

mod rollback_journals_keep_the_contracts {
    async fn rig() -> driftless_testkit::conformance::ConformanceRig {
        super::rig("DELETE")
    }

    driftless_testkit::conformance!(rig);
    driftless_testkit::conformance!(@each rig, only_one_of_two_concurrent_new_pipelines_gets_the_sink);
}

mod write_ahead_logs_keep_the_contracts {
    async fn rig() -> driftless_testkit::conformance::ConformanceRig {
        super::rig("WAL")
    }

    driftless_testkit::conformance!(rig);
}

#[test]
fn check_reports_problems_of_sources_and_sinks() {
    use driftless_core::model::{CheckFinding, FindingSeverity};
    use driftless_sqlite::preflight_checks;
    let levels = |found: Vec<CheckFinding>| {
        found
            .into_iter()
            .map(|one| (one.level, one.what))
            .collect::<Vec<_>>()
    };
    let backend = SqliteFixture::teleport("delete");
    assert_eq!(levels(preflight_checks::source(&backend.options())), []);
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_nanos();
    backend.sql(&format!(
        "insert into kv values ('/k', {now}, null, x'', 'r')"
    ));
    let found = preflight_checks::source(&backend.options()).remove(0);
    assert_eq!(found.level, FindingSeverity::Warning);
    assert!(
        found.what.contains("events_off") && found.advice.contains("events_off: true"),
        "{found:?}"
    );
    // A scan of a large table would block its writer, so the check reads only the last rows.
    backend.sql(
        "with recursive n (i) as (select 1 union all select i + 1 from n where i < 100) \
         insert into kv select '/old/' || i, 1, null, x'', 'r' from n",
    );
    assert_eq!(levels(preflight_checks::source(&backend.options())), []);
    backend.sql(&teleport_writes(&[(b"/k".to_vec(), Some(b"v".to_vec()))]));
    assert_eq!(levels(preflight_checks::source(&backend.options())), []);
    let off = SqliteOptions {
        events_off: true,
        ..backend.options()
    };
    assert!(preflight_checks::source(&off)[0].what.contains("not empty"));
    backend.sql("drop table events");
    assert!(
        preflight_checks::source(&backend.options())[0]
            .what
            .contains("no table events")
    );
    assert!(
        preflight_checks::source(&SqliteOptions::new("/nowhere/at/all"))[0]
            .what
            .contains("no such file")
    );

    let sink = SqliteFixture::missing();
    assert_eq!(levels(preflight_checks::sink(&sink.options())), []);
    assert!(!sink.dir.exists());
    runtime()
        .block_on(async { drop(sink.sink().claim(&claim_of("s", 0, 1, None)).await.unwrap()) });
    assert_eq!(levels(preflight_checks::sink(&sink.options())), []);
    let other = claim_of("t", 0, 1, None);
    let sqlite = sink.sink();
    let refused = runtime()
        .block_on(sqlite.preflight(&other, &[], true))
        .unwrap_err();
    assert!(
        refused.to_string().contains("belongs to pipeline s"),
        "{refused}"
    );
    let risky = SqliteOptions {
        sync: driftless_sqlite::SynchronousMode::Off,
        journal: Some(JournalMode::Off),
        ..sink.options()
    };
    let found = levels(preflight_checks::sink(&risky));
    assert_eq!(
        found.iter().map(|(level, _)| *level).collect::<Vec<_>>(),
        [FindingSeverity::Warning, FindingSeverity::Error]
    );
    Command::new("chmod")
        .arg("0644")
        .arg(sink.file())
        .status()
        .unwrap();
    assert!(
        preflight_checks::sink(&sink.options())[0]
            .advice
            .starts_with("chmod 0600")
    );
}
