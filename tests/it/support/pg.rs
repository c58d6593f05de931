//! Real PostgreSQL servers: a few shared instances, which start once per test run and end with it.
//!
//! The tests use the newest installed major version from 13 on, or the one in `DRIFTLESS_TEST_PG_BIN`. PostgreSQL
//! refuses to run as root, so a root test run starts it as an unprivileged user.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::until::until;

/// The id of a user without privileges.
const UNPRIVILEGED: u32 = 65534;
/// Password of the superuser `postgres`, planted so that leaks of it can be searched for.
pub const PASSWORD: &str = "planted-password-7f3a";
/// The SCRAM verifier of [`PASSWORD`] (RFC 5803), with one iteration. The usual 4 096 cost each login 10 ms, and a test
/// run logs in more than 10 000 times. Roles that tests create keep the usual number.
const VERIFIER: &str = "SCRAM-SHA-256$1:ZHJpZnRsZXNzLXRlc3RzLg==\
    $pNuNTICFIXmpNdNk0QNrxswxD/xPFYsfQGK/OpTpd+0=:2WnSwjiaarUcN98KWH0U3hHgl8RQWZeVWK1RuPKOfPk=";
/// Settings of the shared instances. Each new database causes a checkpoint, after which whole pages would fill the WAL.
const SHARED: &[&str] = &["full_page_writes=off"];

/// A running PostgreSQL server.
pub struct Pg {
    pub port: u16,
    pub data: PathBuf,
    pub bin: PathBuf,
    pub log: PathBuf,
}

/// The shared instance that tests replicate from.
pub fn primary() -> &'static Pg {
    static SERVER: OnceLock<Pg> = OnceLock::new();
    SERVER.get_or_init(|| Pg::start("primary", SHARED))
}

/// The shared instance that tests replicate to.
pub fn secondary() -> &'static Pg {
    static SERVER: OnceLock<Pg> = OnceLock::new();
    SERVER.get_or_init(|| Pg::start("secondary", SHARED))
}

/// The shared instance for tests that search all files of a server. It stays small.
pub fn searched() -> &'static Pg {
    static SERVER: OnceLock<Pg> = OnceLock::new();
    SERVER.get_or_init(|| Pg::start("searched", &[]))
}

/// Starts an instance for one test, for example because its slot has a name that other tests use too.
pub fn own(name: &str, settings: &[&str]) -> &'static Pg {
    Box::leak(Box::new(Pg::start(name, settings)))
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
    command.current_dir("/").env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    command
}

impl Pg {
    /// Starts a separate server with extra settings (`-c` pairs), for tests that stop or configure it.
    pub fn start(name: &str, settings: &[&str]) -> Self {
        let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("pg-{name}-{}", std::process::id()));
        drop(std::fs::remove_dir_all(&root));
        // The unprivileged server must be able to reach the data through every parent folder, but a checkout may be in
        // a private home.
        let root = if is_root() { std::env::temp_dir().join(root.file_name().unwrap()) } else { root };
        drop(std::fs::remove_dir_all(&root));
        remove_forgotten(root.parent().unwrap());
        std::fs::create_dir_all(&root).unwrap();
        let (data, log, password) = (root.join("data"), root.join("log"), root.join("password"));
        let log =
            super::scale::kept_logs().map_or(log, |kept| kept.join(format!("server-{name}-{}", std::process::id())));
        std::fs::write(&password, VERIFIER).unwrap();
        if is_root() {
            for path in [&root, &password] {
                std::os::unix::fs::chown(path, Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
            }
        }
        let bin = bin_dir();
        let made = unprivileged(&bin.join("initdb"))
            .args(["-U", "postgres", "-E", "UTF8", "--locale=C", "--no-sync", "-D"])
            .arg(&data)
            .arg(format!("--pwfile={}", password.display()))
            .args(["--auth-local=trust", "--auth-host=scram-sha-256"])
            .output()
            .unwrap();
        assert!(made.status.success(), "initdb: {}", String::from_utf8_lossy(&made.stderr));
        let port = super::port::free();
        let server = Self { port, data, bin, log };
        server.spawn(settings);
        server.wait_ready();
        if super::scale::kept_logs().is_some() {
            server.sing();
        }
        server
    }

    /// Starts a standby that replicates this server, from a base backup.
    pub fn standby(&self, name: &str) -> Self {
        let root = self.data.parent().unwrap();
        let (data, log) = (root.join(name).join("data"), self.log.with_extension(name));
        let copied = unprivileged(&self.bin.join("pg_basebackup"))
            .args(["-U", "postgres", "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "-h"])
            .arg(root)
            .args(["-p", &self.port.to_string(), "-D"])
            .arg(&data)
            .output()
            .unwrap();
        assert!(copied.status.success(), "pg_basebackup: {}", String::from_utf8_lossy(&copied.stderr));
        let standby = Self { port: super::port::free(), data, bin: self.bin.clone(), log };
        standby.spawn(&[]);
        standby.wait_ready();
        standby
    }

    /// Makes the server log the canary word, just as it would log a secret in a failing statement.
    fn sing(&self) {
        super::secrets::hear_the_library();
        let sql = format!("select '{}'::int", super::secrets::CANARY);
        assert!(self.try_psql("postgres", &sql).is_err(), "{sql}");
    }

    /// Starts the server process on its existing data. [`Pg::wait_ready`] waits for it.
    pub fn spawn(&self, settings: &[&str]) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        // setpriv makes the kernel stop the server when the test process ends for any reason.
        let mut command = Command::new("setpriv");
        command.arg("--pdeathsig=QUIT");
        if is_root() {
            command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        }
        command.arg(self.bin.join("postgres")).arg("-D").arg(&self.data).arg("-p").arg(self.port.to_string());
        for setting in [
            "listen_addresses=127.0.0.1",
            "wal_level=logical",
            "max_wal_senders=40",
            // Tests share servers, and a stream that a test leaves behind keeps its slot.
            "max_replication_slots=400",
            "max_connections=200",
            "shared_buffers=128MB",
            "fsync=off",
            // Autovacuum would visit each of the hundreds of databases once a minute.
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
        command.arg("-c").arg(format!("unix_socket_directories={}", self.data.parent().unwrap().display()));
        command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        // The kernel ties that to the thread that started the child, and a test's thread ends with its test.
        std::thread::spawn(move || {
            let mut child = command.spawn().expect("setpriv (util-linux) starts PostgreSQL");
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
        until("PostgreSQL is gone", || !exists(server) && children.iter().all(|child| !runs(*child)));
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
        let file = std::fs::read_to_string(self.data.join("postmaster.pid")).unwrap();
        Pid::from_raw(file.lines().next().unwrap().parse().unwrap()).unwrap()
    }

    /// Waits until the server accepts connections.
    pub fn wait_ready(&self) {
        until(&format!("PostgreSQL answers, see {}", self.log.display()), || {
            self.try_psql("postgres", "select 1").is_ok_and(|answer| answer == "1")
        });
    }

    /// A connection string for a database.
    pub fn url(&self, database: &str) -> String {
        format!("postgresql://postgres:{PASSWORD}@127.0.0.1:{}/{database}?sslmode=disable", self.port)
    }

    /// Creates a database with a unique name.
    pub fn database(&self, hint: &str) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("{hint}_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        // From 15 on, PostgreSQL writes each new database to the WAL by default, and every walsender must read it.
        let major: u32 = std::fs::read_to_string(self.data.join("PG_VERSION")).unwrap().trim().parse().unwrap();
        let strategy = if major >= 15 { "strategy file_copy" } else { "" };
        self.psql("postgres", &format!("create database {name} {strategy}"));
        name
    }

    /// The server's own `psql` if it has one. On Debian, the `psql` in the path is a wrapper that takes longer than
    /// most statements.
    pub fn psql_program(&self) -> PathBuf {
        let own = self.bin.join("psql");
        if own.is_file() { own } else { PathBuf::from("psql") }
    }

    /// Runs SQL through `psql` and returns its unaligned, tuples-only output.
    pub fn psql(&self, database: &str, sql: &str) -> String {
        self.try_psql(database, sql).unwrap_or_else(|error| panic!("psql {database}: {error}\n{sql}"))
    }

    /// As [`Pg::psql`], but returns the error.
    pub fn try_psql(&self, database: &str, sql: &str) -> Result<String, String> {
        let output = Command::new(self.psql_program())
            .args(["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1", "-h"])
            .arg(self.data.parent().unwrap())
            .args(["-p", &self.port.to_string(), "-U", "postgres", "-d", database, "-c", sql])
            .output()
            .expect("psql is installed: run `make servers`");
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout).unwrap().trim_end().to_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
}

fn exists(process: Pid) -> bool {
    Path::new("/proc").join(process.as_raw_nonzero().to_string()).is_dir()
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
        .filter(|process| stat(*process).is_some_and(|(_, parent)| parent == of.as_raw_nonzero().get()))
        .collect()
}

/// Removes the folders of test runs that ended more than an hour ago. Younger ones may still help to explain a failure.
fn remove_forgotten(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix("pg-")?.rsplit_once('-')?.1.parse::<u32>().ok());
        let gone = process.is_some_and(|process| !Path::new("/proc").join(process.to_string()).is_dir());
        let old = entry
            .metadata()
            .and_then(|meta| meta.modified())
            .is_ok_and(|at| at.elapsed().is_ok_and(|age| age > Duration::from_secs(3600)));
        if gone && old {
            drop(std::fs::remove_dir_all(entry.path()));
        }
    }
}
