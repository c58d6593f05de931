//! `demo`: replicates a Teleport-like SQLite backend under constant writes, with a `kill -9`, a resume and a verify.
//!
//! Only the cluster is simulated. The demo starts `driftless run` as a child process, kills the child, starts it again,
//! and compares the copy with the cluster. The demo touches nothing outside its own folder.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};

use crate::config;
use crate::ops::control::{self, Process};
use crate::ops::local::Local;
use crate::ops::outcome::Verified;
use crate::ops::verify::verify;
use crate::ops::view::View;

/// Number of items that the cluster has before the replica starts.
const ITEMS: u64 = 20_000;
/// Pause between two writes of the cluster.
const PAUSE: Duration = Duration::from_millis(2);
/// LIMIT: how long one step may take. Each takes a second or two, unless the disk is very slow.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Result of the demo.
#[derive(Clone, Debug)]
pub(crate) struct DemoResult {
    /// Writes to the cluster during the demo.
    pub writes: u64,
    /// Number of writes that the cluster received while the replicator was dead.
    pub missed: u64,
    /// The comparison at the end.
    pub verified: Verified,
}

/// Runs the demo and reports each step to `say`. `keep` is a folder to use, which is not removed at the end.
///
/// # Errors
/// When a step fails, with what was attempted.
pub(crate) async fn demo(keep: Option<&Path>, say: &mut (dyn FnMut(&str) + Send)) -> Result<DemoResult> {
    let folder = Folder::new(keep)?;
    let cluster = create_cluster(&folder.path.join("cluster"))?;
    say(&format!("created a cluster's backend with {ITEMS} items: {}", cluster.display()));
    let program = Program::new(&folder.path)?;
    let writer = Writer::start(cluster);
    say("the cluster writes all the time; starting driftless: driftless run -c clone.yaml");
    let mut running = program.start()?;
    let view = program.until("the initial snapshot", &mut running, |view| view.consistent).await?;
    say(&format!("the initial snapshot is complete: {} rows; driftless now follows the source", view.rows));
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(600)).await;
        say(&line(&program.view(&mut running).await?, writer.count()));
    }
    let before = writer.count();
    kill(running)?;
    say("kill -9");
    tokio::time::sleep(Duration::from_secs(2)).await;
    let missed = writer.count() - before;
    say(&format!("driftless was dead for two seconds and missed {missed} writes; starting it again"));
    let mut running = program.start()?;
    let view = program.until("the replica to catch up", &mut running, |view| view.consistent).await?;
    say(&format!("continued from its checkpoint in the replica; {}", line(&view, writer.count())));
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(600)).await;
        say(&line(&program.view(&mut running).await?, writer.count()));
    }
    let writes = writer.stop()?;
    say("the cluster stopped writing; comparing both sides: driftless verify -c clone.yaml");
    let config = config::load(&program.config)?;
    let pipeline = config.pipelines.first().ok_or_else(|| Error::bug("cannot read the demo's configuration"))?;
    let verified = verify(&config, pipeline, false, 0).await?;
    kill(running)?;
    Ok(DemoResult { writes, missed, verified })
}

fn line(view: &View, writes: u64) -> String {
    let lag = view.lag_seconds.map_or("unknown".to_owned(), |lag| format!("{lag:.2} s"));
    format!("{}: {writes} writes at the source, {} changes in the replica, lag {lag}", view.state, view.changes)
}

fn kill(mut child: Child) -> Result<()> {
    let killed = child.kill().and_then(|()| child.wait());
    killed.map(drop).map_err(|error| Error::transient("cannot stop the demo's replicator").because(error))
}

/// The demo's folder, removed at the end unless the user keeps it.
struct Folder {
    path: PathBuf,
    keep: bool,
}

impl Folder {
    fn new(keep: Option<&Path>) -> Result<Self> {
        let name = format!("driftless-demo-{}", std::process::id());
        let path = keep.map_or_else(|| std::env::temp_dir().join(name), Path::to_owned);
        // The configuration is in this folder and names it, so the path must be absolute.
        let made = std::path::absolute(&path).and_then(|path| std::fs::create_dir_all(&path).map(|()| path));
        let path = made.map_err(|error| Error::config(format!("cannot create {}", path.display())).because(error))?;
        Ok(Self { path, keep: keep.is_some() })
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !self.keep {
            // If this fails, the files stay in the system's temporary folder.
            drop(std::fs::remove_dir_all(&self.path));
        }
    }
}

/// The replicator. It runs in a process of its own.
struct Program {
    config: PathBuf,
    local: Local,
    log: PathBuf,
}

impl Program {
    fn new(folder: &Path) -> Result<Self> {
        let config = folder.join("clone.yaml");
        let state = folder.join("state");
        let side = |name: &str| format!("{{ type: sqlite, path: {:?} }}", folder.join(name).display().to_string());
        let yaml = format!(
            "name: demo\nsrc: {}\ndst: {}\nlisten: false\nstate_dir: {:?}\n",
            side("cluster"),
            side("copy"),
            state.display().to_string()
        );
        std::fs::write(&config, yaml).map_err(|error| Error::config("cannot write clone.yaml").because(error))?;
        Ok(Self { config, local: Local::new(&state, "demo"), log: folder.join("replica.log") })
    }

    fn start(&self) -> Result<Child> {
        let failed = |error| Error::transient("cannot start the demo's replicator").because(error);
        let program = std::env::current_exe().map_err(failed)?;
        let mut command = Command::new(program);
        let log = std::fs::File::options().create(true).append(true).open(&self.log).map_err(failed)?;
        command.arg("run").arg("-v").arg("-c").arg(&self.config);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.spawn().map_err(failed)
    }

    /// Returns the current status of the process.
    async fn view(&self, running: &mut Child) -> Result<View> {
        self.until("an answer", running, |_| true).await
    }

    /// Waits until `accepts` returns true for the process's status, and returns that status. `what` names the step, for
    /// errors.
    async fn until(&self, what: &str, running: &mut Child, accepts: impl Fn(&View) -> bool) -> Result<View> {
        let begun = Instant::now();
        loop {
            if let Process::Answers(view) = control::status(&self.local, Duration::from_secs(2)).await?
                && accepts(&view)
            {
                return Ok(*view);
            }
            let failed = |error| Error::transient("cannot watch the demo's replicator").because(error);
            if running.try_wait().map_err(failed)?.is_some() || begun.elapsed() > TIMEOUT {
                let log = std::fs::read_to_string(&self.log).unwrap_or_default();
                let last = log.lines().last().unwrap_or("nothing");
                return Err(Error::transient(format!(
                    "cannot wait for {what}: the replicator ended, or took too long; its last log line: {last}"
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The thread that writes to the cluster. When the thread ends, it returns how many writes it made.
struct Writer {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    thread: std::thread::JoinHandle<rusqlite::Result<u64>>,
}

/// The tables of Teleport's `lite` backend.
const SCHEMA: &str = "
create table kv (key TEXT NOT NULL PRIMARY KEY, modified INTEGER NOT NULL, expires DATETIME, value BLOB, revision TEXT NOT NULL DEFAULT \"\");
create index kv_expires on kv (expires);
create table events (id INTEGER PRIMARY KEY, type TEXT NOT NULL, created INTEGER NOT NULL, kv_key TEXT NOT NULL, kv_modified INTEGER NOT NULL, kv_expires DATETIME, kv_value BLOB, kv_revision TEXT NOT NULL DEFAULT \"\");
create index events_created on events (created);";

/// Creates the simulated cluster's backend, a SQLite file in Teleport's layout. Returns its path.
fn create_cluster(folder: &Path) -> Result<PathBuf> {
    const FAILED: &str = "cannot create the demo's cluster";
    let failed = |error: rusqlite::Error| Error::transient(FAILED).because(error);
    std::fs::create_dir_all(folder).map_err(|error| Error::config(FAILED).because(error))?;
    let file = folder.join("sqlite.db");
    let mut connection = rusqlite::Connection::open(&file).map_err(failed)?;
    connection.execute_batch(SCHEMA).map_err(failed)?;
    let transaction = connection.transaction().map_err(failed)?;
    for n in 0..ITEMS {
        put(&transaction, &format!("/nodes/default/{n:08}"), n, false).map_err(failed)?;
    }
    transaction.commit().map_err(failed)?;
    Ok(file)
}

fn write(file: &Path, stop: &AtomicBool, count: &AtomicU64) -> rusqlite::Result<u64> {
    let mut connection = rusqlite::Connection::open(file)?;
    connection.busy_timeout(Duration::from_secs(10))?;
    let mut n = 0;
    // ORDERING: a flag and a progress count; they publish no other data.
    while !stop.load(Ordering::Relaxed) {
        n += 1;
        let transaction = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
        match n % 5 {
            // New items, removed items (too few to trip the brake), and repeated updates of the same hundred items.
            0 => put(&transaction, &format!("/tokens/{n:08}"), n, true)?,
            1 => delete(&transaction, &format!("/nodes/default/{:08}", n / 5 % (ITEMS / 10)))?,
            _ => put(&transaction, &format!("/nodes/default/{:08}", ITEMS - 1 - n % 100), n, true)?,
        }
        transaction.commit()?;
        // ORDERING: a progress count; it publishes no other data.
        count.store(n, Ordering::Relaxed);
        std::thread::sleep(PAUSE);
    }
    Ok(n)
}

fn put(connection: &rusqlite::Connection, key: &str, n: u64, event: bool) -> rusqlite::Result<()> {
    let value = format!("{{\"kind\":\"node\",\"version\":{n},\"labels\":\"{}\"}}", "x".repeat(200));
    let (revision, modified) = (uuid::Uuid::new_v4().to_string(), n.cast_signed());
    connection
        .prepare_cached(
            "insert or replace into kv (key, modified, expires, value, revision) values (?1, ?2, null, ?3, ?4)",
        )?
        .execute((key, modified, value.as_bytes(), &revision))?;
    if event {
        connection
            .prepare_cached(
                "insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
                 values ('1', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), ?1, ?2, null, ?3, ?4)",
            )?
            .execute((key, modified, value.as_bytes(), &revision))?;
    }
    Ok(())
}

fn delete(connection: &rusqlite::Connection, key: &str) -> rusqlite::Result<()> {
    connection.prepare_cached("delete from kv where key = ?1")?.execute([key])?;
    connection
        .prepare_cached(
            "insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value, kv_revision)
             values ('2', strftime('%Y-%m-%d %H:%M:%f+00:00', 'now'), ?1, 0, null, null, '')",
        )?
        .execute([key])?;
    Ok(())
}

impl Writer {
    fn start(file: PathBuf) -> Self {
        let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let shared = (Arc::clone(&stop), Arc::clone(&count));
        Self { stop, count, thread: std::thread::spawn(move || write(&file, &shared.0, &shared.1)) }
    }

    fn count(&self) -> u64 {
        // ORDERING: a progress count.
        self.count.load(Ordering::Relaxed)
    }

    fn stop(self) -> Result<u64> {
        // ORDERING: a flag; the thread is joined before its results are read.
        self.stop.store(true, Ordering::Relaxed);
        let written = self.thread.join().map_err(|_| Error::bug("the writer of the demo's cluster has panicked"))?;
        written.map_err(|error| Error::transient("cannot write to the demo's cluster").because(error))
    }
}
