//! Follows a live SQLite file: which changes arrive, how soon, what is a gap, and how little the source notices.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout};
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeOp, Checkpoint, Position};
use driftless_core::source::{ChangeStream, Source};
use driftless_sqlite::SqliteSource;
use driftless_testkit::until::PATIENCE;

use super::*;

/// What a tail has delivered so far.
struct DeliveredChanges {
    tail: Box<dyn ChangeStream>,
    at: Checkpoint,
    rows: std::collections::BTreeMap<String, Option<Vec<u8>>>,
    changes: usize,
}

impl DeliveredChanges {
    async fn from(
        source: &dyn driftless_core::source::Source,
        at: Checkpoint,
        pool: &BatchPool,
    ) -> Self {
        let tail = source.tail(&at, pool).await.unwrap();
        Self {
            tail,
            at,
            rows: Default::default(),
            changes: 0,
        }
    }

    /// Reads until the tail has passed this head.
    async fn reach(&mut self, head: &Checkpoint) {
        let read = async {
            while !self.at.covers(head) {
                self.one().await.unwrap();
            }
        };
        tokio::time::timeout(PATIENCE, read)
            .await
            .expect("the tail reaches the head");
    }

    async fn one(&mut self) -> driftless_core::error::Result<()> {
        let batch = self.tail.next().await?;
        for row in batch.rows() {
            let key = String::from_utf8(row.key.to_vec()).unwrap();
            self.changes += 1;
            self.rows.insert(
                key,
                (row.op == ChangeOp::Put).then(|| row_body::to_item(row.body).unwrap().value),
            );
        }
        if batch.upto() != batch.base() {
            self.at.advance(&batch.partition, batch.upto());
        }
        Ok(())
    }

    /// Reads until an error, and returns its fault.
    async fn error_kind(&mut self) -> ErrorKind {
        let read = async {
            loop {
                if let Err(error) = self.one().await {
                    return error.kind();
                }
            }
        };
        tokio::time::timeout(PATIENCE, read)
            .await
            .expect("the tail fails in time")
    }
}

fn source(backend: &SqliteFixture) -> SqliteSource {
    SqliteSource::open(&backend.options()).unwrap()
}

fn write(backend: &SqliteFixture, key: &str, value: &str) {
    backend.sql(&teleport_writes(&[(key.into(), Some(value.into()))]));
}

fn names(at: &Checkpoint) -> Vec<String> {
    at.iter()
        .map(|(partition, _)| partition.as_str().rsplit('/').next().unwrap().to_owned())
        .collect()
}

/// Makes all events in the log older, as waiting would.
fn age(backend: &SqliteFixture, minutes: u32) {
    backend.sql(&format!(
        "update events set created = strftime('%Y-%m-%d %H:%M:%f+00:00', substr(created, 1, 23), '-{minutes} minutes')"
    ));
}

#[test]
fn the_value_comes_from_the_row_and_not_from_the_event() {
    let backend = SqliteFixture::teleport("delete");
    runtime().block_on(async {
        let source = source(&backend);
        let mut followed = DeliveredChanges::from(&source, source.snapshot_position().await.unwrap(), &BatchPool::new(4, 1 << 16)).await;
        // A keep-alive: the event has another revision, and in this test also another value.
        backend.sql(&teleport_writes(&[(b"/k".to_vec(), Some(b"first".to_vec()))]));
        backend.sql(
            "begin immediate; update kv set value = 'row', revision = 'row' where key = '/k'; \
             insert into events (type, created, kv_key, kv_modified, kv_value, kv_revision) \
             values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), '/k', 1, 'event', 'event'); commit;",
        );
        backend.sql("begin; insert into events (type, created, kv_key, kv_modified) values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), '/never', 1); commit;");
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(followed.rows["/k"], Some(b"row".to_vec()));
        assert_eq!(followed.rows["/never"], None, "an event without a row is a delete, whatever its type");
    });
}

#[test]
fn a_log_emptied_after_idle_time_is_no_gap() {
    for seen_empty in [true, false] {
        let backend = SqliteFixture::teleport("delete");
        runtime().block_on(async {
            let source = source(&backend);
            let pool = BatchPool::new(4, 1 << 16);
            let mut followed =
                DeliveredChanges::from(&source, source.snapshot_position().await.unwrap(), &pool)
                    .await;
            for n in 0..20 {
                write(&backend, &format!("/k/{n}"), "1");
            }
            followed.reach(&source.head().await.unwrap()).await;
            // The tail reads only when it is asked for a batch, so a slow sink pauses it. Eleven minutes pass, so all
            // events that it has read are eleven minutes old.
            drop(followed.tail);
            let at = aged(&followed.at, 11);
            age(&backend, 11);
            if seen_empty {
                backend.sql("delete from events");
            } else {
                backend.sql(&format!(
                    "delete from events; {}",
                    teleport_writes(&[(b"/new".to_vec(), Some(b"2".to_vec()))])
                ));
            }
            let source = super::SqliteSource::open(&backend.options()).unwrap();
            let mut followed = DeliveredChanges::from(&source, at, &pool).await;
            if seen_empty {
                followed.one().await.unwrap();
                followed.one().await.unwrap();
                assert_eq!(names(&followed.at), ["1", "2"]);
                write(&backend, "/new", "2");
            }
            followed.reach(&source.head().await.unwrap()).await;
            assert_eq!(followed.rows["/new"], Some(b"2".to_vec()));
            assert_eq!(backend.sql("select max(id) from events"), "1");
            let ends: Vec<_> = followed
                .at
                .iter()
                .map(|(_, position)| position.clone())
                .collect();
            assert_eq!(ends[0], Position::End);
            // After a restart, the tail and the head continue in the second generation.
            drop(followed.tail);
            let source = super::SqliteSource::open(&backend.options()).unwrap();
            let mut again = DeliveredChanges::from(&source, followed.at, &pool).await;
            write(&backend, "/newer", "3");
            again.reach(&source.head().await.unwrap()).await;
            assert_eq!(again.rows.keys().collect::<Vec<_>>(), ["/newer"]);
        });
    }
}

/// The same checkpoint, as if its last event were this much older. The end of the log was seen just now.
fn aged(at: &Checkpoint, minutes: i128) -> Checkpoint {
    use driftless_sqlite::log_continuity::EventLogPosition;
    at.iter()
        .map(|(partition, position)| {
            let mut place = EventLogPosition::parse(position.boundary().unwrap()).unwrap();
            place.created -= minutes * 60_000_000_000;
            (partition.clone(), Position::at(place.text()))
        })
        .collect()
}

#[test]
fn a_log_that_may_hide_a_change_is_a_gap() {
    let cases: &[(&str, &str)] = &[
        ("emptied although its rows are young", "delete from events"),
        (
            "ids restarted although the rows are young",
            "delete from events; {write}",
        ),
        (
            "trimmed beyond our position",
            "{write}{write}delete from events where id <= 4",
        ),
        ("a hole", "{write}{write}delete from events where id = 4"),
        (
            "another change at our position",
            "update events set created = '2020-01-01 00:00:00+00:00' where id = 3",
        ),
        ("an older log", "delete from events where id = 3"),
    ];
    for (what, sql) in cases {
        let backend = SqliteFixture::teleport("delete");
        runtime().block_on(async {
            let source = source(&backend);
            let pool = BatchPool::new(4, 1 << 16);
            for n in 0..3 {
                write(&backend, &format!("/k/{n}"), "1");
            }
            let mut followed =
                DeliveredChanges::from(&source, source.snapshot_position().await.unwrap(), &pool)
                    .await;
            let damage = sql.replace(
                "{write}",
                &teleport_writes(&[(b"/x".to_vec(), Some(b"1".to_vec()))]),
            );
            // All in one transaction, because a read in between would see another state.
            let lock = SqliteLockHolder::by_another_process(&backend.file(), "begin exclusive");
            drop(lock);
            backend.sql(&format!(
                "begin immediate; {} commit;",
                damage
                    .replace("begin immediate;", "")
                    .replace("commit;", "")
                    + ";"
            ));
            assert_eq!(
                followed.error_kind().await,
                ErrorKind::PositionLost,
                "{what}"
            );
            let restarted = super::SqliteSource::open(&backend.options()).unwrap();
            let lost = restarted
                .tail(&followed.at, &pool)
                .await
                .map(drop)
                .unwrap_err();
            assert_eq!(
                lost.kind(),
                ErrorKind::PositionLost,
                "{what}, after a restart: {lost}"
            );
            for source in [source, restarted] {
                let snapshot_position = source.snapshot_position().await.unwrap();
                assert_eq!(names(&snapshot_position), ["2"], "{what}");
                let mut resynced = DeliveredChanges::from(&source, snapshot_position, &pool).await;
                write(&backend, "/after", "1");
                resynced.reach(&source.head().await.unwrap()).await;
                assert_eq!(resynced.rows.keys().collect::<Vec<_>>(), ["/after"]);
            }
        });
    }
}

/// An operator who is locked out of a cluster stops it and edits its file with `sqlite3`.
#[test]
fn rows_changed_by_hand_without_an_event_are_a_gap() {
    for is_idle in [false, true] {
        let backend = SqliteFixture::teleport("delete");
        if is_idle {
            // The file was a copy once. A failover has emptied the records of its stream.
            backend.sql("create table driftless_lane (pipeline text)");
        }
        runtime().block_on(async {
            let source = source(&backend);
            let pool = BatchPool::new(4, 1 << 16);
            let mut followed =
                DeliveredChanges::from(&source, source.snapshot_position().await.unwrap(), &pool)
                    .await;
            if !is_idle {
                for n in 0..3 {
                    write(&backend, &format!("/k/{n}"), "1");
                }
                followed.reach(&source.head().await.unwrap()).await;
                // Teleport deletes old events in the same way.
                backend.sql("delete from events where id = 1");
                write(&backend, "/next", "1");
                followed.reach(&source.head().await.unwrap()).await;
            }
            backend.sql("insert into kv (key, modified, value) values ('/by/hand', 1, 'v')");
            assert_eq!(followed.error_kind().await, ErrorKind::PositionLost);
            // No replicator ran while the file was edited.
            let restarted = super::SqliteSource::open(&backend.options()).unwrap();
            assert_eq!(
                restarted
                    .tail(&followed.at, &pool)
                    .await
                    .map(drop)
                    .unwrap_err()
                    .kind(),
                ErrorKind::PositionLost
            );
        });
    }
}

#[test]
fn a_replaced_or_restored_file_is_a_gap() {
    for in_place in [false, true] {
        let backend = SqliteFixture::teleport("delete");
        runtime().block_on(async {
            let source = source(&backend);
            let pool = BatchPool::new(4, 1 << 16);
            write(&backend, "/k", "1");
            let mut followed =
                DeliveredChanges::from(&source, source.snapshot_position().await.unwrap(), &pool)
                    .await;
            let backup = backend.dir.join("backup.db");
            run("cp", &[&backend.file(), &backup]);
            write(&backend, "/k", "2");
            write(&backend, "/k", "3");
            followed.reach(&source.head().await.unwrap()).await;
            run(
                if in_place { "cp" } else { "mv" },
                &[&backup, &backend.file()],
            );
            assert_eq!(followed.error_kind().await, ErrorKind::PositionLost);
            let restarted = super::SqliteSource::open(&backend.options()).unwrap();
            assert_eq!(
                restarted
                    .tail(&followed.at, &pool)
                    .await
                    .map(drop)
                    .unwrap_err()
                    .kind(),
                ErrorKind::PositionLost
            );
        });
    }
}

#[test]
fn changes_larger_than_a_batch_have_one_mark_at_their_end() {
    let backend = SqliteFixture::teleport("wal");
    runtime().block_on(async {
        let source = source(&backend);
        let pool = BatchPool::new(64, 256);
        let snapshot_position = source.snapshot_position().await.unwrap();
        let all: Vec<_> = (0..40)
            .map(|n| (format!("/k/{n:02}").into_bytes(), Some(vec![b'v'; 50])))
            .collect();
        backend.sql(&teleport_writes(&all));
        let mut tail = source.tail(&snapshot_position, &pool).await.unwrap();
        let mut base = Position::at(
            snapshot_position
                .iter()
                .next()
                .unwrap()
                .1
                .boundary()
                .unwrap(),
        );
        let mut changes = 0;
        loop {
            let batch = tail.next().await.unwrap();
            assert_eq!(batch.base(), &base, "each batch continues the previous one");
            base = base.plus(batch.len() as u64);
            changes += batch.len();
            assert_eq!(batch.resume_points().is_empty(), changes < 40);
            if changes == 40 {
                break;
            }
        }
    });
}

#[test]
fn an_unread_wal_is_read_without_changing_it() {
    let backend = SqliteFixture::teleport("wal");
    let _writer = PythonClient::start(&backend.file(), COMMITTED);
    let before = fingerprint(&backend.dir);
    assert_eq!(before.lines().count(), 3, "{before}");
    runtime().block_on(async {
        let store = backend.store();
        let ranges = store.ranges(1).await.unwrap();
        assert_eq!(scan_all(&store, &ranges, 64).await[0].0, "/fresh");
        assert_eq!(fingerprint(&backend.dir), before);
    });
    assert_eq!(fingerprint(&backend.dir), before);
}

#[test]
fn reading_a_source_creates_and_changes_nothing() {
    for (journal, open) in [
        ("delete", false),
        ("delete", true),
        ("wal", false),
        ("wal", true),
    ] {
        let backend = SqliteFixture::teleport(journal);
        for (key, item) in vectors() {
            backend.sql(&put_sql(key, &item, 1));
        }
        write(&backend, "/logged", "1");
        // A writer keeps the file open, as a running Teleport does.
        let writer = open.then(|| PythonClient::start(&backend.file(), OPEN));
        let before = fingerprint(&backend.dir);
        assert_eq!(
            before.lines().count(),
            if journal == "wal" && open { 3 } else { 1 },
            "{before}"
        );
        runtime().block_on(async {
            let source = source(&backend);
            let snapshot_position = source.snapshot_position().await.unwrap();
            let mut tail = source
                .tail(&snapshot_position, &BatchPool::new(4, 1 << 16))
                .await
                .unwrap();
            drop(tokio::time::timeout(Duration::from_millis(300), tail.next()).await);
            let store = backend.store();
            let ranges = store.ranges(4).await.unwrap();
            assert_eq!(
                scan_all(&store, &ranges, 64).await.len(),
                vectors().len() + 1
            );
            assert_eq!(source.head().await.unwrap().len(), 1);
            assert_eq!(
                fingerprint(&backend.dir),
                before,
                "reading must not change the files: {journal}, open {open}"
            );
        });
        assert_eq!(
            fingerprint(&backend.dir),
            before,
            "closing must not change the files: {journal}, open {open}"
        );
        drop(writer);
    }
}

/// Names, sizes, times and hashes of the files in a directory. Other programs read them, because this process
/// must not close a descriptor of a database that it reads. The wal-index is shared memory, and its time changes
/// with its lock slots.
fn fingerprint(dir: &Path) -> String {
    let script = "cd \"$1\" && for f in $(ls -A); do stat -c '%n %s %i %Y.%y %a' $f; done && sha256sum $(ls -A)";
    let out = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(dir)
        .output()
        .unwrap();
    assert!(out.status.success());
    let all = String::from_utf8(out.stdout).unwrap();
    let (stats, sums): (Vec<_>, Vec<_>) = all.lines().partition(|line| line.contains("+0"));
    stats
        .into_iter()
        .zip(sums)
        .map(|(stat, sum)| format!("{stat} {sum}\n"))
        .collect()
}

fn run(program: &str, paths: &[&Path]) {
    assert!(
        Command::new(program)
            .args(paths)
            .status()
            .unwrap()
            .success()
    );
}

/// Opens the file, commits once and keeps it open. No process has read its log yet.
const COMMITTED: &str = "c.execute(\"insert or replace into kv values ('/fresh', 1, null, 'v', 'r')\")\nprint('ready', flush=True)\ntime.sleep(60)";

/// Keeps the file open, as a running Teleport does.
const OPEN: &str =
    "c.execute('select 1 from kv').fetchall()\nprint('ready', flush=True)\ntime.sleep(60)";

/// A Python process with the database open as `c`.
struct PythonClient {
    child: Child,
    out: BufReader<ChildStdout>,
}

impl PythonClient {
    /// Starts a script and waits for its first line of output.
    fn start(file: &Path, script: &str) -> Self {
        Self::start_with(file, script, "")
    }

    fn start_with(file: &Path, script: &str, argument: &str) -> Self {
        let head = "import sqlite3, sys, time\nc = sqlite3.connect(sys.argv[1], timeout=10, isolation_level=None)\n";
        let mut child = Command::new("python3")
            .args(["-c", &format!("{head}{script}")])
            .arg(file)
            .arg(argument)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        out.read_line(&mut line).unwrap();
        Self { child, out }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn go(&mut self) {
        self.child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(b"go\n")
            .unwrap();
    }
}

impl Drop for PythonClient {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Commits as Teleport does, every 20 ms or so, and prints the time at which each commit ended. It never waits inside
/// SQLite: a commit that finds a reader is retried every 0.2 ms, and the script adds up that time. The last line says
/// how often commits had to wait, and how long at most.
const WRITER: &str = "
import random
c.execute('pragma busy_timeout = 0')
pause = float(sys.argv[2])
print('ready', flush=True)
sys.stdin.readline()
held = []
def patiently(sql):
    began = None
    while True:
        try:
            c.execute(sql)
            break
        except sqlite3.OperationalError:
            began = began or time.time_ns()
            time.sleep(0.0002)
    if began:
        held.append((time.time_ns() - began) / 1e6)
for i in range(300):
    patiently('begin immediate')
    key = '/k/%06d' % i
    c.execute('insert or replace into kv values (?, ?, null, ?, ?)', (key, i, b'x' * 300, 'r'))
    c.execute(\"insert into events (type, created, kv_key, kv_modified, kv_value) values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), ?, ?, ?)\", (key, i, b'x' * 300))
    patiently('commit')
    print(time.time_ns(), flush=True)
    time.sleep(pause * (0.5 + random.random()))
print(len(held), max(held, default=0.0), flush=True)
";

/// The median delay from the end of a commit to the batch that contains it, and the longest time that a
/// commit waited for our reader. Both are in milliseconds.
fn pick_up(journal: &str, pause: &str) -> (f64, f64) {
    let backend = SqliteFixture::teleport(journal);
    let mut writer = PythonClient::start_with(&backend.file(), WRITER, pause);
    let (seen, ended) = runtime().block_on(async {
        let source = source(&backend);
        let snapshot_position = source.snapshot_position().await.unwrap();
        let mut tail = source
            .tail(&snapshot_position, &BatchPool::new(8, 1 << 16))
            .await
            .unwrap();
        writer.go();
        let mut seen = Vec::new();
        while seen.len() < 300 {
            let batch = tokio::time::timeout(PATIENCE, tail.next())
                .await
                .unwrap()
                .unwrap();
            let now = std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .unwrap()
                .as_nanos();
            seen.extend(batch.rows().map(|_| now));
        }
        let ended: Vec<u128> = (0..300).map(|_| writer.line().parse().unwrap()).collect();
        (seen, ended)
    });
    let held = writer.line();
    let (times, longest) = held.split_once(' ').unwrap();
    let delay = |(seen, ended): (&u128, &u128)| (*seen as f64 - *ended as f64) / 1e6;
    let mut late: Vec<f64> = seen.iter().zip(&ended).map(delay).collect();
    late.sort_by(f64::total_cmp);
    println!(
        "pick-up {journal}, {pause} s between commits: p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms; {times} of 600 statements of the writer waited, at most {longest} ms",
        late[150], late[296], late[299]
    );
    (late[150], longest.parse().unwrap())
}

#[test]
#[cfg(feature = "prove")]
fn half_of_all_changes_arrive_within_20_ms_and_hardly_delay_the_writer() {
    for journal in ["delete", "wal"] {
        let (late, held) = pick_up(journal, "0.02");
        let text = format!("{journal}: median {late:.1} ms; a commit waited at most {held:.1} ms");
        driftless_testkit::test_size::figure("sqlite-delay", &text);
        assert!(late < 20.0 && held < 5.0, "{text}");
    }
}

#[test]
#[ignore = "make test-long"]
fn a_writer_that_never_pauses_is_followed_and_not_blocked() {
    for journal in ["delete", "wal"] {
        // The delays depend on the machine's load, so the test only requires that both sides make progress.
        pick_up(journal, "0");
    }
}

#[test]
#[cfg(feature = "prove")]
fn following_an_idle_source_costs_almost_no_cpu() {
    for journal in ["delete", "wal"] {
        let backend = SqliteFixture::teleport(journal);
        write(&backend, "/k", "1");
        let _writer = PythonClient::start(&backend.file(), OPEN);
        runtime().block_on(async {
            let source = source(&backend);
            let snapshot_position = source.snapshot_position().await.unwrap();
            let mut tail = source
                .tail(&snapshot_position, &BatchPool::new(8, 1 << 16))
                .await
                .unwrap();
            drop(tokio::time::timeout(Duration::from_millis(200), tail.next()).await);
            let before = following_threads();
            let begun = std::time::Instant::now();
            tokio::time::sleep(Duration::from_secs(2)).await;
            let after = following_threads();
            let span = begun.elapsed().as_secs_f64();
            // Other tests may follow files at the same time. The thread that did the least is an idle one.
            let used = before
                .iter()
                .filter_map(|(thread, used)| Some(after.get(thread)? - used));
            let share = used.fold(f64::MAX, f64::min) / span;
            driftless_testkit::test_size::figure(
                "sqlite-idle",
                format!("{journal}: {:.2} % of a core", share * 100.0),
            );
            assert!(share < 0.03, "{journal}: {:.2} % of a core", share * 100.0);
            drop(tail);
        });
    }
}

/// The CPU seconds of each thread that follows a file, as the scheduler counts them.
#[cfg(feature = "prove")]
fn following_threads() -> std::collections::BTreeMap<std::ffi::OsString, f64> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let named = tasks.filter(|task| {
        std::fs::read_to_string(task.path().join("comm"))
            .is_ok_and(|name| name.trim() == "sqlite-tail")
    });
    named
        .filter_map(|task| {
            let stat = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
            Some((
                task.file_name(),
                stat.split(' ').next()?.parse::<f64>().ok()? / 1e9,
            ))
        })
        .collect()
}

#[test]
fn a_file_locked_by_its_writer_is_retried() {
    let backend = SqliteFixture::teleport("delete");
    runtime().block_on(async {
        let source = source(&backend);
        let snapshot_position = source.snapshot_position().await.unwrap();
        let mut followed = DeliveredChanges::from(&source, snapshot_position, &BatchPool::new(4, 1 << 16)).await;
        let lock = SqliteLockHolder::by_another_process(&backend.file(), "begin exclusive; insert into kv values ('/k', 1, null, 'v', 'r'); insert into events values (1, '1', '2026-04-01 12:00:00+00:00', '/k', 1, null, 'v', 'r')");
        let waited = tokio::time::timeout(Duration::from_millis(500), followed.one()).await;
        assert!(waited.is_err(), "an uncommitted change causes neither a batch nor an error");
        // The writer is killed in the middle of its transaction, so its changes never existed.
        drop(lock);
        write(&backend, "/k", "2");
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(followed.rows["/k"], Some(b"2".to_vec()));
        assert_eq!(followed.changes, 1);
    });
}

#[test]
fn a_copy_can_itself_be_followed() {
    let backend = SqliteFixture::missing();
    runtime().block_on(async {
        let sink = backend.sink();
        let (_, mut writer) = sink.claim(&claim_of("s", 0, 1, None)).await.unwrap();
        let source = source(&backend);
        let snapshot_position = source.snapshot_position().await.unwrap();
        let mut followed =
            DeliveredChanges::from(&source, snapshot_position, &BatchPool::new(4, 1 << 16)).await;
        writer
            .commit(commit(1, &[(PUT, "/a", b"1"), (PUT, "/b", b"1")], "10"))
            .await
            .unwrap();
        writer
            .commit(commit(2, &[(ChangeOp::Delete, "/a", b"")], "20"))
            .await
            .unwrap();
        writer
            .commit(commit(
                3,
                &[(ChangeOp::Clear, "", b""), (PUT, "/c", b"1")],
                "30",
            ))
            .await
            .unwrap();
        followed.reach(&source.head().await.unwrap()).await;
        let rows: Vec<_> = followed
            .rows
            .iter()
            .map(|(key, value)| (key.as_str(), value.is_some()))
            .collect();
        assert_eq!(rows, [("/a", false), ("/b", false), ("/c", true)]);
    });
}

#[test]
#[ignore = "make test-long"]
fn a_backend_without_events_is_followed_by_difference() {
    let backend = SqliteFixture::teleport("delete");
    let options = SqliteOptions {
        events_off: true,
        ..backend.options()
    };
    let put = |key: &str, value: &str| {
        format!("insert or replace into kv values ('{key}', 1, null, '{value}', 'r');")
    };
    backend.sql(
        &(0..500)
            .map(|n| put(&format!("/k/{n:03}"), "old"))
            .collect::<String>(),
    );
    runtime().block_on(async {
        let source = driftless_sqlite::open_source(&options).unwrap().source;
        let pool = BatchPool::new(16, 256);
        let snapshot_position = source.snapshot_position().await.unwrap();
        assert!(
            snapshot_position.covers(&source.head().await.unwrap()),
            "nothing was written, so the pin is still the head"
        );
        backend.sql(&put("/between", "pin and tail"));
        let mut followed = DeliveredChanges::from(&*source, snapshot_position, &pool).await;
        backend.sql(&format!(
            "{} {} delete from kv where key = '/k/007' or key = '/k/499';",
            put("/k/003", "new"),
            put("/a", "new")
        ));
        followed.reach(&source.head().await.unwrap()).await;
        let rows: Vec<_> = followed
            .rows
            .iter()
            .map(|(key, value)| (key.as_str(), value.is_some()))
            .collect();
        assert_eq!(
            rows,
            [
                ("/a", true),
                ("/between", true),
                ("/k/003", true),
                ("/k/007", false),
                ("/k/499", false)
            ]
        );
        // More rows than a batch holds, half of them unchanged. Only the changed ones arrive.
        followed.rows.clear();
        let count = followed.changes;
        backend.sql(
            &(0..500)
                .map(|n| {
                    put(
                        &format!("/k/{n:03}"),
                        if n % 2 == 0 { "old" } else { "newer" },
                    )
                })
                .collect::<String>(),
        );
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(
            followed.changes - count,
            250,
            "only every second row has changed"
        );
        // Another process does not know the earlier state. That is a gap, and a new pin ends it.
        let restarted = driftless_sqlite::open_source(&options).unwrap().source;
        let lost = restarted
            .tail(&followed.at, &pool)
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(lost.kind(), ErrorKind::PositionLost, "{lost}");
        let snapshot_position = restarted.snapshot_position().await.unwrap();
        assert_ne!(names(&snapshot_position), names(&followed.at));
        let mut resynced = DeliveredChanges::from(&*restarted, snapshot_position, &pool).await;
        backend.sql("delete from kv where key = '/a'");
        resynced.reach(&restarted.head().await.unwrap()).await;
        assert_eq!(
            resynced.rows.into_iter().collect::<Vec<_>>(),
            [("/a".to_owned(), None)]
        );
    });
}

#[test]
fn a_short_lived_row_is_deleted_wherever_it_was_copied() {
    let backend = SqliteFixture::teleport("delete");
    let options = SqliteOptions {
        events_off: true,
        ..backend.options()
    };
    let put = |key: &str| format!("insert into kv values ('{key}', 1, null, 'x', 'r')");
    let gone = |key: &str| format!("delete from kv where key = '{key}'");
    backend.sql(&put("/stays"));
    runtime().block_on(async {
        let source = driftless_sqlite::open_source(&options).unwrap().source;
        // A second pipeline opens the same source, but the first one reads it for both.
        let store = driftless_sqlite::open_source(&options).unwrap().store;
        let snapshot_position = source.snapshot_position().await.unwrap();
        // A first copy reads a row that no pass of the tail sees.
        backend.sql(&put("/copied"));
        assert_eq!(
            scan_all(&*store, &store.ranges(1).await.unwrap(), 1 << 16)
                .await
                .len(),
            2
        );
        backend.sql(&gone("/copied"));
        let mut followed =
            DeliveredChanges::from(&*source, snapshot_position, &BatchPool::new(4, 1 << 16)).await;
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(
            followed.rows.iter().collect::<Vec<_>>(),
            [(&"/copied".to_owned(), &None)]
        );
        // A repair beside the stream does the same. The tail does not look at the file until the next
        // batch is requested.
        backend.sql(&put("/repaired"));
        let table = store.tables().await.unwrap().remove(0);
        assert_eq!(
            store
                .get(&table, &[&b"/repaired"[..]], ChangeBatch::unpooled())
                .await
                .unwrap()
                .len(),
            1
        );
        backend.sql(&gone("/repaired"));
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(followed.rows.get("/repaired"), Some(&None));
        let settled = source.head().await.unwrap();
        assert!(
            followed.at.covers(&settled),
            "the tail has no reason to read the file again"
        );
    });
}

#[test]
fn a_file_missing_for_a_moment_costs_no_change_and_no_gap() {
    let backend = SqliteFixture::teleport("delete");
    let options = SqliteOptions {
        events_off: true,
        ..backend.options()
    };
    runtime().block_on(async {
        let source = driftless_sqlite::open_source(&options).unwrap().source;
        // A batch holds one row.
        let mut followed = DeliveredChanges::from(
            &*source,
            source.snapshot_position().await.unwrap(),
            &BatchPool::new(4, 1),
        )
        .await;
        backend.sql("insert into kv values ('/a', 1, null, 'x', 'r'), ('/b', 1, null, 'x', 'r')");
        followed.one().await.unwrap();
        assert_eq!(
            followed.changes, 1,
            "the first batch has only one of the two changes"
        );
        let file = backend.file();
        let aside = backend.dir.join("aside");
        std::fs::rename(&file, &aside).unwrap();
        // The second change is sent, but never committed.
        let at = followed.at.clone();
        followed.one().await.unwrap();
        assert_eq!(
            followed.one().await.unwrap_err().kind(),
            ErrorKind::Transient
        );
        std::fs::rename(&aside, &file).unwrap();
        let mut followed = DeliveredChanges::from(&*source, at, &BatchPool::new(4, 1)).await;
        followed.reach(&source.head().await.unwrap()).await;
        assert_eq!(followed.rows.into_keys().collect::<Vec<_>>(), ["/b"]);
    });
}
