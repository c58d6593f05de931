//! Real PostgreSQL servers. No two running tests share one, because slots, the WAL and open transactions are
//! server-wide.
//!
//! The tests use the newest installed major version from 13 on, or the one in `DRIFTLESS_TEST_PG_BIN`. PostgreSQL
//! refuses to run as root, so a root test run starts it as an unprivileged user.

use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::cleanup;
use crate::until::{PATIENCE, until, within};

/// The id of a user without privileges.
const UNPRIVILEGED: u32 = 65534;
/// Password of the superuser `postgres`, planted so that leaks of it can be searched for.
pub const PASSWORD: &str = "planted-password-7f3a";
/// The SCRAM verifier of [`PASSWORD`] (RFC 5803), with one iteration. The usual 4 096 cost each login 10 ms, and a test
/// run logs in more than 10 000 times. Roles that tests create keep the usual number.
const VERIFIER: &str = "SCRAM-SHA-256$1:ZHJpZnRsZXNzLXRlc3RzLg==\
    $pNuNTICFIXmpNdNk0QNrxswxD/xPFYsfQGK/OpTpd+0=:2WnSwjiaarUcN98KWH0U3hHgl8RQWZeVWK1RuPKOfPk=";

/// A running PostgreSQL server.
pub struct PostgresServer {
    pub port: u16,
    pub data: PathBuf,
    pub bin: PathBuf,
    pub log: PathBuf,
}

/// This test's server to replicate from.
pub fn primary() -> &'static PostgresServer {
    thread_local!(static SERVER: &'static PostgresServer = borrow());
    SERVER.with(|server| *server)
}

/// This test's server to replicate to.
pub fn secondary() -> &'static PostgresServer {
    thread_local!(static SERVER: &'static PostgresServer = borrow());
    SERVER.with(|server| *server)
}

/// Lends this test a server that no other test is using. A start would cost more than most tests, so the server goes to
/// another test afterwards: without slots and sessions, but with the databases and roles of earlier tests.
fn borrow() -> &'static PostgresServer {
    static IDLE: Mutex<Vec<&PostgresServer>> = Mutex::new(Vec::new());
    const RESET: &str = "select pg_terminate_backend(pid) from pg_stat_activity \
                         where backend_type in ('client backend', 'walsender') and pid <> pg_backend_pid(); \
                         select pg_drop_replication_slot(slot_name) from pg_replication_slots";
    let idle = IDLE.lock().unwrap().pop();
    let server = idle.unwrap_or_else(|| {
        // Each new database causes a checkpoint, after which whole pages would fill the WAL.
        let server = PostgresServer::create("lent", &["full_page_writes=off"]);
        cleanup::with_this_process(&server.data);
        Box::leak(Box::new(server))
    });
    cleanup::with_this_thread(move || {
        // A terminated session holds its slot for another moment.
        if within(PATIENCE, || server.try_psql("postgres", RESET).is_ok()) {
            IDLE.lock().unwrap().push(server);
        }
    });
    server
}

/// As [`PostgresServer::start`], for code that needs the server as long as the test runs.
pub fn own(name: &str, settings: &[&str]) -> &'static PostgresServer {
    Box::leak(Box::new(PostgresServer::start(name, settings)))
}

/// The directory of the server's programs.
pub fn bin_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os("DRIFTLESS_TEST_PG_BIN") {
        return dir.into();
    }
    let newest = std::fs::read_dir("/usr/lib/postgresql")
        .expect("PostgreSQL is not installed: run `make servers`")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
        .max()
        .expect("PostgreSQL is not installed: run `make servers`");
    PathBuf::from(format!("/usr/lib/postgresql/{newest}/bin"))
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn unprivileged(program: &Path) -> Command {
    let mut command = Command::new(program);
    if is_root() {
        command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    }
    command
        .current_dir("/")
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .stdin(Stdio::null());
    command
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Creates a new folder that the server's user owns. It is not in the checkout, which may be in a private home.
pub(crate) fn new_folder(name: &str) -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    static RUN: LazyLock<PathBuf> = LazyLock::new(|| {
        remove_forgotten(&std::env::temp_dir());
        let run = std::env::temp_dir().join(format!("pg-driftless-{}", std::process::id()));
        drop(std::fs::remove_dir_all(&run));
        run
    });
    let folder = RUN.join(format!("{name}-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
    std::fs::create_dir_all(&folder).unwrap();
    if is_root() {
        std::os::unix::fs::chown(&folder, Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
    }
    folder
}

/// Creates `data` in `folder`, with the settings that a test may change with `alter system`.
fn initdb(bin: &Path, folder: &Path) -> PathBuf {
    let data = folder.join("data");
    let password = folder.join("password");
    std::fs::write(&password, VERIFIER).unwrap();
    succeed(
        unprivileged(&bin.join("initdb"))
            .args([
                "-U",
                "postgres",
                "-E",
                "UTF8",
                "--locale=C",
                "--no-sync",
                "-D",
            ])
            .arg(&data)
            .arg(format!("--pwfile={}", password.display()))
            .args(["--auth-local=trust", "--auth-host=scram-sha-256"]),
    );

    let file = data.join("postgresql.conf");
    let mut settings = std::fs::read_to_string(&file).unwrap();
    settings.push_str("wal_level = logical\nmax_replication_slots = 40\n");
    if settings.contains("output_plugin_libraries") {
        settings.push_str("output_plugin_libraries = 'pgoutput, test_decoding, wal2json'\n");
    }
    std::fs::write(file, settings).unwrap();
    data
}

/// As [`own`], with the version in `fixtures/postgresql/pom.xml`. That has neither client programs nor wal2json.
pub fn recent(name: &str) -> &'static PostgresServer {
    static BIN: LazyLock<PathBuf> = LazyLock::new(|| {
        let (_, dependency) = include_str!("../fixtures/postgresql/pom.xml")
            .split_once("<dependency>")
            .unwrap();
        let version = dependency
            .split("version>")
            .nth(1)
            .unwrap()
            .trim_end_matches("</");
        let jars = crate::paths::target().join(format!("fixtures/postgresql-{version}"));
        assert!(
            jars.is_dir(),
            "PostgreSQL {version} is missing: run `make servers-long`"
        );

        let folder = new_folder("programs");
        cleanup::with_this_process(&folder);
        let unpack = r#"unzip -p "$0"/*.jar '*.txz' | tar -xJ"#;
        succeed(
            Command::new("sh")
                .args(["-c", unpack])
                .arg(jars)
                .current_dir(&folder),
        );
        folder.join("bin")
    });
    let folder = new_folder(name);
    let server = PostgresServer::serve(BIN.clone(), initdb(&BIN, &folder), folder.join("log"), &[]);
    Box::leak(Box::new(server.for_this_thread()))
}

/// Returns a command that runs `program` without privileges, and gets SIGQUIT when the thread that starts it ends.
pub(crate) fn server_command(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.arg("--pdeathsig=QUIT");
    if is_root() {
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
    }
    command.arg(program);
    command
}

/// Creates the data folder of a new cluster. It copies the result of one `initdb`, which takes ten times as long.
fn new_cluster(data: &Path) {
    static TEMPLATE: LazyLock<PathBuf> = LazyLock::new(|| {
        let folder = new_folder("template");
        cleanup::with_this_process(&folder);
        initdb(&bin_dir(), &folder)
    });
    succeed(Command::new("cp").arg("-a").arg(&*TEMPLATE).arg(data));
    // Copies would count as one cluster, because they have the same system identifier. It is the first field of
    // `pg_control` (`ControlFileData` in pg_control.h). `pg_resetwal` corrects the checksum, and the WAL's header.
    let identifier = uuid::Uuid::new_v4().as_u64_pair().0 >> 1;
    let control = std::fs::OpenOptions::new()
        .write(true)
        .open(data.join("global/pg_control"))
        .unwrap();
    control.write_all_at(&identifier.to_ne_bytes(), 0).unwrap();
    succeed(
        unprivileged(&bin_dir().join("pg_resetwal"))
            .arg("--force")
            .arg(data),
    );
}

impl PostgresServer {
    /// Starts a new server with extra settings (`-c` pairs), for a test that configures or stops it. The server ends
    /// with this thread.
    pub fn start(name: &str, settings: &[&str]) -> Self {
        Self::create(name, settings).for_this_thread()
    }

    fn for_this_thread(self) -> Self {
        let data = self.data.clone();
        cleanup::with_this_thread(move || end(&data));
        self
    }

    fn create(name: &str, settings: &[&str]) -> Self {
        let folder = new_folder(name);
        let kept = |kept: PathBuf| {
            kept.join(format!(
                "server-{}-{}",
                folder.file_name().unwrap().display(),
                std::process::id()
            ))
        };
        let data = folder.join("data");
        let log = crate::test_size::kept_logs().map_or(folder.join("log"), kept);
        new_cluster(&data);
        Self::serve(bin_dir(), data, log, settings)
    }

    fn serve(bin: PathBuf, data: PathBuf, log: PathBuf, settings: &[&str]) -> Self {
        let server = Self {
            port: crate::port::free(),
            data,
            bin,
            log,
        };
        server.spawn(settings);
        server.wait_ready();
        if crate::test_size::kept_logs().is_some() {
            server.sing();
        }
        server
    }

    /// Starts a standby that replicates this server, from a base backup.
    pub fn standby(&self, name: &str) -> Self {
        let root = self.data.parent().unwrap();
        let data = root.join(name).join("data");
        let log = self.log.with_extension(name);
        succeed(
            unprivileged(&self.bin.join("pg_basebackup"))
                .args([
                    "-U",
                    "postgres",
                    "--write-recovery-conf",
                    "--checkpoint=fast",
                    "--no-sync",
                    "-h",
                ])
                .arg(root)
                .args(["-p", &self.port.to_string(), "-D"])
                .arg(&data),
        );
        Self::serve(self.bin.clone(), data, log, &[]).for_this_thread()
    }

    /// Starts a base backup as it is: with the same identifier and timeline, and without slots.
    pub fn base_backup(&self, name: &str) -> &'static Self {
        let server = Box::leak(Box::new(self.standby(name)));
        server.stop();
        std::fs::remove_file(server.data.join("standby.signal")).unwrap();
        server.spawn(&[]);
        server.wait_ready();
        server
    }

    /// Starts a standby that copies the failover slots of this [`recent`] server. Stops this server for the copy.
    pub fn synchronizing_standby(&self, name: &str) -> &'static Self {
        let folder = new_folder(name);
        let data = folder.join("data");
        self.stop();
        succeed(Command::new("cp").arg("-a").arg(&self.data).arg(&data));
        self.spawn(&[]);
        self.wait_ready();
        self.psql(
            "postgres",
            &format!("select pg_create_physical_replication_slot('{name}', true)"),
        );

        std::fs::write(data.join("standby.signal"), "").unwrap();
        let socket = self.data.parent().unwrap().display();
        let primary = format!(
            "primary_conninfo=host={socket} port={} user=postgres dbname=postgres",
            self.port
        );
        let slot = format!("primary_slot_name={name}");
        let settings = [
            &*primary,
            &slot,
            "hot_standby_feedback=on",
            "sync_replication_slots=on",
        ];
        let standby = Self::serve(self.bin.clone(), data, folder.join("log"), &settings);
        Box::leak(Box::new(standby.for_this_thread()))
    }

    /// Makes the server log the canary word, just as it would log a secret in a failing statement.
    fn sing(&self) {
        crate::secrets::hear_the_library();
        let sql = format!("select '{}'::int", crate::secrets::CANARY);
        assert!(self.try_psql("postgres", &sql).is_err(), "{sql}");
    }

    /// Starts the server process on its existing data. [`PostgresServer::wait_ready`] waits for it.
    pub fn spawn(&self, settings: &[&str]) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        // setpriv makes the kernel stop the server when the test process ends for any reason.
        let mut command = server_command(&self.bin.join("postgres"));
        command
            .arg("-D")
            .arg(&self.data)
            .arg("-p")
            .arg(self.port.to_string());
        for setting in [
            "listen_addresses=127.0.0.1",
            "max_wal_senders=40",
            "max_connections=200",
            "shared_buffers=128MB",
            "fsync=off",
            // Autovacuum would write to the WAL at moments that no test chooses.
            "autovacuum_naptime=1h",
            "wal_sender_timeout=10s",
            "log_statement=none",
            // The application name in brackets separates the statements of driftless from those of a test's own psql.
            "log_line_prefix=%m [%p] %q[%a] ",
        ]
        .iter()
        .chain(settings)
        {
            command.arg("-c").arg(setting);
        }
        command.arg("-c").arg(format!(
            "unix_socket_directories={}",
            self.data.parent().unwrap().display()
        ));
        command
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        // The kernel ties that to the thread that started the child, and a test's thread ends with its test.
        std::thread::spawn(move || {
            let mut child = command
                .spawn()
                .expect("setpriv (util-linux) starts PostgreSQL");
            drop(child.wait());
        });
    }

    /// Shuts the server down, disconnects its clients, and waits until it is gone.
    pub fn stop(&self) {
        let server = self.process();
        rustix::process::kill_process(server, Signal::INT).unwrap();
        until("PostgreSQL stops", || !exists(server));
    }

    /// Kills the server, as a power cut would, and waits until none of its processes is left. A child may still be in
    /// the middle of a commit. Until it ends, the server's shared memory file, which stays in place, keeps a new
    /// server from starting.
    pub fn kill(&self) {
        let server = self.process();
        // A stopped server starts no more children while this code lists them.
        rustix::process::kill_process(server, Signal::STOP).unwrap();
        let children = children(server);
        rustix::process::kill_process(server, Signal::KILL).unwrap();
        until("PostgreSQL is gone", || {
            !exists(server) && children.iter().all(|child| !runs(*child))
        });
    }

    /// Freezes all of the server's processes. Its connections stay open, but it does not answer.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a frozen server continue.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let server = self.process();
        // A stopped server starts no more children while this code lists them.
        rustix::process::kill_process(server, signal).unwrap();
        for child in children(server) {
            let signalled = rustix::process::kill_process(child, signal);
            assert!(signalled.is_ok() || !exists(child));
        }
    }

    /// The server's parent process.
    fn process(&self) -> Pid {
        postmaster(&self.data).expect("the server runs")
    }

    /// Waits until the server accepts connections.
    pub fn wait_ready(&self) {
        until(
            &format!("PostgreSQL answers, see {}", self.log.display()),
            || {
                self.try_psql("postgres", "select 1")
                    .is_ok_and(|answer| answer == "1")
            },
        );
    }

    /// A connection string for a database.
    pub fn url(&self, database: &str) -> String {
        format!(
            "postgresql://postgres:{PASSWORD}@127.0.0.1:{}/{database}?sslmode=disable",
            self.port
        )
    }

    /// Creates a database with a unique name.
    pub fn database(&self, hint: &str) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("{hint}_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        // From 15 on, PostgreSQL writes each new database to the WAL by default, and every walsender must read it.
        let major: u32 = std::fs::read_to_string(self.data.join("PG_VERSION"))
            .unwrap()
            .trim()
            .parse()
            .unwrap();
        let strategy = if major >= 15 {
            "strategy file_copy"
        } else {
            ""
        };
        self.psql("postgres", &format!("create database {name} {strategy}"));
        name
    }

    /// The server's own `psql` if it has one. On Debian, the `psql` in the path is a wrapper that takes longer than
    /// most statements.
    pub fn psql_program(&self) -> PathBuf {
        let own = self.bin.join("psql");
        if own.is_file() {
            own
        } else {
            PathBuf::from("psql")
        }
    }

    /// Runs SQL through `psql` and returns its unaligned, tuples-only output.
    pub fn psql(&self, database: &str, sql: &str) -> String {
        self.try_psql(database, sql)
            .unwrap_or_else(|error| panic!("psql {database}: {error}\n{sql}"))
    }

    /// As [`PostgresServer::psql`], but returns the error.
    pub fn try_psql(&self, database: &str, sql: &str) -> Result<String, String> {
        let output = Command::new(self.psql_program())
            .args(["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1", "-h"])
            .arg(self.data.parent().unwrap())
            .args([
                "-p",
                &self.port.to_string(),
                "-U",
                "postgres",
                "-d",
                database,
                "-c",
                sql,
            ])
            .output()
            .expect("psql is installed: run `make servers`");
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout)
                .unwrap()
                .trim_end()
                .to_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
}

/// The parent process of the server with this data, if it runs.
fn postmaster(data: &Path) -> Option<Pid> {
    let file = std::fs::read_to_string(data.join("postmaster.pid")).ok()?;
    let process = Pid::from_raw(file.lines().next()?.parse().ok()?)?;
    // A killed server leaves its file behind, and another process may have its id by now.
    stat(process)
        .is_some_and(|(_, parent)| parent == rustix::process::getpid().as_raw_nonzero().get())
        .then_some(process)
}

/// Ends the server with this data, even a frozen one, and removes the data. The log stays.
fn end(data: &Path) {
    if let Some(server) = postmaster(data) {
        // On SIGQUIT the server ends its children, and frees its shared memory.
        let signal = |process, signal| rustix::process::kill_process(process, signal).unwrap_or(());
        if stat(server).is_some_and(|(state, _)| state == 'T') {
            children(server)
                .into_iter()
                .chain([server])
                .for_each(|process| signal(process, Signal::CONT));
        }
        signal(server, Signal::QUIT);
        until("PostgreSQL stops", || !exists(server));
    }
    drop(std::fs::remove_dir_all(data));
}

fn exists(process: Pid) -> bool {
    Path::new("/proc")
        .join(process.as_raw_nonzero().to_string())
        .is_dir()
}

/// The state of a process and the id of its parent, from `/proc/<pid>/stat` (proc(5)).
fn stat(process: Pid) -> Option<(char, i32)> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero())).ok()?;
    // The process name comes before these fields, in brackets, and may hold any character.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

/// Whether a process runs. An ended process stays listed as a zombie until its parent waits for it.
fn runs(process: Pid) -> bool {
    stat(process).is_some_and(|(state, _)| state != 'Z')
}

fn children(of: Pid) -> Vec<Pid> {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    all.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
        .filter(|process| {
            stat(*process).is_some_and(|(_, parent)| parent == of.as_raw_nonzero().get())
        })
        .collect()
}

/// Removes the folders of test runs that ended more than an hour ago. Younger ones may still help to explain a failure.
fn remove_forgotten(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| {
            name.strip_prefix("pg-")?
                .rsplit_once('-')?
                .1
                .parse::<u32>()
                .ok()
        });
        let gone =
            process.is_some_and(|process| !Path::new("/proc").join(process.to_string()).is_dir());
        let old = entry
            .metadata()
            .and_then(|meta| meta.modified())
            .is_ok_and(|at| {
                at.elapsed()
                    .is_ok_and(|age| age > Duration::from_secs(3600))
            });
        if gone && old {
            drop(std::fs::remove_dir_all(entry.path()));
        }
    }
}
