//! Real etcd servers: single nodes and clusters of three, in the two tested versions. No two tests share one,
//! because revisions, compaction and leases are server-wide. A server ends with the thread that started it.
//!
//! Tests inspect the servers with Debian's `etcdctl`, which shares no code with driftless.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, Once, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::until::until;
use crate::{cleanup, port, test_size};

/// Password of the users that tests create, planted so that leaks of it can be searched for.
pub const PASSWORD: &str = "planted-etcd-password";

/// A key with its value and lease, if any; without a value it is a delete.
pub type LeasedWrite<'a> = (Vec<u8>, Option<Vec<u8>>, Option<&'a str>);

/// The tested versions of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdRelease {
    /// The version in `crates/testkit/fixtures/etcd/go.mod`.
    New,
    /// Debian's version, the oldest that is supported.
    Old,
}

impl EtcdRelease {
    /// The versions of this tier, the newest first. The gate has only Debian's, which needs no build.
    pub fn tested() -> Vec<Self> {
        if test_size::long() {
            vec![Self::New, Self::Old]
        } else {
            vec![Self::Old]
        }
    }

    /// The version for a test that needs only one.
    pub fn usual() -> Self {
        Self::tested()[0]
    }

    /// The server's program.
    pub fn program(self) -> PathBuf {
        let program = match self {
            Self::Old => PathBuf::from("/usr/bin/etcd"),
            Self::New => match std::env::var_os("DRIFTLESS_TEST_ETCD") {
                Some(program) => program.into(),
                None => {
                    let go_mod = include_str!("../fixtures/etcd/go.mod");
                    let version = go_mod
                        .lines()
                        .find_map(|l| l.strip_prefix("require go.etcd.io/etcd/server/v3 v"));
                    let target = crate::paths::target();
                    target
                        .join("fixtures")
                        .join(format!("etcd-{}", version.unwrap()))
                }
            },
        };
        assert!(
            program.is_file(),
            "{} is missing: run `make servers-long`",
            program.display()
        );
        program
    }
}

/// How a server is started.
#[derive(Clone, Debug, Default)]
pub struct EtcdSetup<'a> {
    /// Further command-line options of etcd.
    pub options: &'a [&'a str],
    /// Certificates for client connections. With `mutual`, the server also requires a client certificate.
    pub certificates: Option<&'a TestCertificates>,
    /// Whether clients must present a certificate.
    pub mutual: bool,
    /// Whether the server syncs its writes to disk. Off by default.
    pub durable: bool,
}

/// One member.
pub struct EtcdServer {
    /// The port for clients.
    pub port: u16,
    peer: u16,
    pub data: PathBuf,
    pub log: PathBuf,
    release: EtcdRelease,
    arguments: Vec<String>,
    certificates: Option<TestCertificates>,
    /// The process id of the running server; 0 while it is down.
    process: Arc<AtomicI32>,
}

/// Starts a server for this test, with further command-line options.
pub fn own(name: &str, release: EtcdRelease, options: &[&str]) -> &'static EtcdServer {
    Box::leak(Box::new(EtcdServer::start(
        name,
        release,
        &EtcdSetup {
            options,
            ..EtcdSetup::default()
        },
    )))
}

/// This test's server to replicate from.
pub fn source() -> &'static EtcdServer {
    thread_local!(static SERVER: &'static EtcdServer = own("source", EtcdRelease::usual(), &[]));
    SERVER.with(|server| *server)
}

/// This test's server to replicate to.
pub fn sink() -> &'static EtcdServer {
    thread_local!(static SERVER: &'static EtcdServer = own("sink", EtcdRelease::usual(), &[]));
    SERVER.with(|server| *server)
}

/// This test's server of the old version.
pub fn old() -> &'static EtcdServer {
    thread_local!(static SERVER: &'static EtcdServer = own("old", EtcdRelease::Old, &[]));
    SERVER.with(|server| *server)
}

/// This test's server that accepts transactions of a thousand operations.
pub fn wide() -> &'static EtcdServer {
    thread_local!(static SERVER: &'static EtcdServer = own("wide", EtcdRelease::usual(), &["--max-txn-ops=1000"]));
    SERVER.with(|server| *server)
}

/// Starts a server of each version in [`EtcdRelease::tested`].
pub fn each_version() -> Vec<&'static EtcdServer> {
    EtcdRelease::tested()
        .into_iter()
        .map(|release| own("version", release, &[]))
        .collect()
}

/// A source and a destination for each direction between the versions in [`EtcdRelease::tested`].
pub fn across_versions() -> Vec<(&'static EtcdServer, &'static EtcdServer)> {
    each_version()
        .into_iter()
        .zip(each_version().into_iter().rev())
        .collect()
}

/// A unique prefix. It ends in a slash and Teleport's keys begin with one, so stored keys contain `//`.
pub fn prefix(hint: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("/{hint}{}/", COUNT.fetch_add(1, Ordering::Relaxed))
}

impl EtcdServer {
    /// Starts a separate server and waits until it answers.
    pub fn start(name: &str, release: EtcdRelease, setup: &EtcdSetup<'_>) -> Self {
        let port = port::free();
        let peer = port::free();
        let member = Self::member(
            name,
            release,
            setup,
            (port, peer),
            &format!("m=http://127.0.0.1:{peer}"),
            "m",
        );
        member.spawn();
        member.wait_ready();
        member
    }

    /// Starts a cluster of three members and waits until each of them answers.
    pub fn cluster(name: &str, release: EtcdRelease, setup: &EtcdSetup<'_>) -> Vec<Self> {
        let ports: Vec<(u16, u16)> = (0..3).map(|_| (port::free(), port::free())).collect();
        let peers: Vec<String> = (0..)
            .zip(&ports)
            .map(|(n, (_, peer))| format!("m{n}=http://127.0.0.1:{peer}"))
            .collect();
        let members: Vec<Self> = (0..)
            .zip(ports)
            .map(|(n, ports)| {
                Self::member(
                    &format!("{name}-{n}"),
                    release,
                    setup,
                    ports,
                    &peers.join(","),
                    &format!("m{n}"),
                )
            })
            .collect();
        members.iter().for_each(Self::spawn);
        members.iter().for_each(Self::wait_ready);
        members
    }

    fn member(
        name: &str,
        release: EtcdRelease,
        setup: &EtcdSetup<'_>,
        (port, peer): (u16, u16),
        cluster: &str,
        member: &str,
    ) -> Self {
        let root =
            crate::paths::scratch().join(format!("etcd-{name}-{port}-{}", std::process::id()));
        drop(std::fs::remove_dir_all(&root));
        static FORGOTTEN: Once = Once::new();
        FORGOTTEN.call_once(|| remove_forgotten(root.parent().unwrap()));
        std::fs::create_dir_all(&root).unwrap();
        // Not kept with the other logs: etcd logs the keys of slow requests, whichever client sent them.
        let log = root.join("log");
        let scheme = if setup.certificates.is_some() {
            "https"
        } else {
            "http"
        };
        let clients = format!("{scheme}://127.0.0.1:{port}");
        let peers = format!("http://127.0.0.1:{peer}");
        let data = root.join("data");
        let mut arguments: Vec<String> = ["--name", member, "--data-dir", data.to_str().unwrap()]
            .into_iter()
            .chain([
                "--listen-client-urls",
                &clients,
                "--advertise-client-urls",
                &clients,
            ])
            .chain([
                "--listen-peer-urls",
                &peers,
                "--initial-advertise-peer-urls",
                &peers,
            ])
            .chain([
                "--initial-cluster",
                cluster,
                "--logger",
                "zap",
                "--log-level",
                "warn",
            ])
            .chain((!setup.durable).then_some("--unsafe-no-fsync"))
            // Two versions of a million items exceed the default of 2 GiB.
            .chain(test_size::full().then_some("--quota-backend-bytes=8000000000"))
            .map(str::to_owned)
            .collect();
        if let Some(certificates) = setup.certificates {
            let file = |name: &str| certificates.folder.join(name).display().to_string();
            arguments.extend([
                "--cert-file".into(),
                file("server.crt"),
                "--key-file".into(),
                file("server.key"),
            ]);
            if setup.mutual {
                arguments.extend([
                    "--trusted-ca-file".into(),
                    file("ca.crt"),
                    "--client-cert-auth".into(),
                ]);
            }
        }
        arguments.extend(setup.options.iter().map(|&option| option.to_owned()));
        let certificates = setup.certificates.cloned();
        let process = Arc::<AtomicI32>::default();
        let running = Arc::clone(&process);
        let files = data.clone();
        cleanup::with_this_thread(move || end(&running, &files));
        Self {
            port,
            peer,
            data,
            log,
            release,
            arguments,
            certificates,
            process,
        }
    }

    /// Removes this member from its cluster for good and adds a new one without data, at the same client address.
    /// `other` is a member that stays.
    pub fn replaced(self, other: &Self) -> Self {
        self.kill();
        let list = other.ctl(&["member", "list"]);
        let name = &self.arguments[1];
        let port = self.port;
        let gone = list
            .lines()
            .map(|line| line.split(", ").collect::<Vec<_>>())
            .find(|words| words[2] == name);
        let gone = gone.expect("the cluster lists the member")[0];
        // The member may have been the leader. etcd refuses membership changes until the others have been connected
        // for five seconds.
        until("the cluster has removed the member", || {
            match other.try_ctl(&["member", "remove", gone]) {
                Ok(_) => true,
                Err(error) => error.contains("member not found"),
            }
        });
        let new = format!("{name}-new");
        let peer = port::free();
        let way = format!("--peer-urls=http://127.0.0.1:{peer}");
        let mut said = String::new();
        until("the cluster has added the new member", || {
            let added = other.try_ctl(&["member", "add", &new, &way]);
            added.map(|text| said = text).is_ok()
        });
        let cluster = said
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="))
            .unwrap()
            .trim_matches('"');
        let setup = EtcdSetup {
            options: &["--initial-cluster-state=existing"],
            ..EtcdSetup::default()
        };
        let member = Self::member(
            &format!("{new}-{port}"),
            self.release,
            &setup,
            (port, peer),
            cluster,
            &new,
        );
        member.spawn();
        member.wait_ready();
        member
    }

    /// Starts the process on its existing data. [`EtcdServer::wait_ready`] waits for it.
    pub fn spawn(&self) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        // setpriv makes the kernel kill the server when the test process ends for any reason.
        let mut command = Command::new("setpriv");
        command
            .arg("--pdeathsig=KILL")
            .arg(self.release.program())
            .args(&self.arguments);
        // etcd also reads options from its environment.
        command
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .current_dir("/")
            .process_group(0);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let process = Arc::clone(&self.process);
        let begun = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&begun);
        // The kernel ties that to the thread that started the child, and a test's thread ends with its test.
        std::thread::spawn(move || {
            let mut child = command.spawn().expect("setpriv (util-linux) starts etcd");
            let id = i32::try_from(child.id()).unwrap();
            process.store(id, Ordering::SeqCst);
            told.store(true, Ordering::SeqCst);
            drop(child.wait());
            process.store(0, Ordering::SeqCst);
        });
        until("etcd's process starts", || begun.load(Ordering::SeqCst));
    }

    /// Replaces a command-line option, from the next start on.
    pub fn replace(&mut self, option: &str, by: &str) {
        self.arguments
            .iter_mut()
            .filter(|one| *one == option)
            .for_each(|one| by.clone_into(one));
    }

    /// Waits until the member answers a read that needs a quorum.
    pub fn wait_ready(&self) {
        until(&format!("etcd answers, see {}", self.log.display()), || {
            self.is_ready()
        });
    }

    fn is_ready(&self) -> bool {
        // A server that requires a login is ready too.
        TcpStream::connect(("127.0.0.1", self.port)).is_ok()
            && match self.try_ctl(&[
                "get",
                "/",
                "--keys-only",
                "--limit=1",
                "--command-timeout=2s",
            ]) {
                Ok(_) => true,
                Err(error) => {
                    error.contains("user name is empty") || error.contains("permission denied")
                }
            }
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let id = rustix::process::Pid::from_raw(self.process.load(Ordering::SeqCst))
            .expect("the server runs");
        rustix::process::kill_process(id, signal).unwrap();
    }

    /// Kills the process, as a power cut would, and waits until it is gone.
    pub fn kill(&self) {
        self.signal(rustix::process::Signal::KILL);
        self.wait_gone();
    }

    /// Shuts the process down cleanly.
    pub fn stop(&self) {
        self.signal(rustix::process::Signal::TERM);
        self.wait_gone();
    }

    fn wait_gone(&self) {
        until("etcd stops", || self.process.load(Ordering::SeqCst) == 0);
    }

    /// Shuts the process down cleanly and starts it again.
    pub fn restart(&self) {
        self.stop();
        self.spawn();
        self.wait_ready();
    }

    /// Starts this only member again from a snapshot of itself, which `etcdutl` restores with these further options.
    pub fn restore(&self, options: &[&str]) {
        self.restore_after(options, || {});
    }

    /// The same, but `meanwhile` runs after the snapshot was taken.
    pub fn restore_after(&self, options: &[&str], meanwhile: impl FnOnce()) {
        let go_mod = include_str!("../fixtures/etcdutl/go.mod");
        let version = go_mod
            .lines()
            .find_map(|line| line.strip_prefix("require go.etcd.io/etcd/etcdutl/v3 v"));
        let snapshot = self.data.with_extension("db");
        self.ctl(&["snapshot", "save", snapshot.to_str().unwrap()]);
        meanwhile();
        self.stop();
        std::fs::remove_dir_all(&self.data).unwrap();
        let own = [
            "--name",
            "--data-dir",
            "--initial-cluster",
            "--initial-advertise-peer-urls",
        ];
        let own = self
            .arguments
            .windows(2)
            .filter(|pair| own.contains(&&*pair[0]))
            .flatten();
        let mut etcdutl = Command::new(
            crate::paths::target().join(format!("fixtures/etcdutl-{}", version.unwrap())),
        );
        etcdutl
            .args(["snapshot", "restore"])
            .arg(snapshot)
            .args(own)
            .args(options);
        run(etcdutl, &[]).unwrap();
        self.spawn();
        self.wait_ready();
    }

    /// Freezes the process: connections stay open, but it does not answer.
    pub fn freeze(&self) {
        self.signal(rustix::process::Signal::STOP);
    }

    /// Lets a frozen process continue.
    pub fn thaw(&self) {
        self.signal(rustix::process::Signal::CONT);
    }

    /// The member's URL, as `peers` lists it.
    pub fn url(&self) -> String {
        let scheme = if self.certificates.is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// An `etcdctl` command that connects to this member.
    pub fn ctl_command(&self, arguments: &[&str]) -> Command {
        let mut command = etcdctl();
        command.arg("--endpoints").arg(self.url());
        if let Some(certificates) = &self.certificates {
            let file = |name: &str| certificates.folder.join(name);
            command.arg("--cacert").arg(file("ca.crt"));
            if self
                .arguments
                .iter()
                .any(|argument| argument == "--client-cert-auth")
            {
                command
                    .arg("--cert")
                    .arg(file("root.crt"))
                    .arg("--key")
                    .arg(file("root.key"));
            }
        }
        command.args(arguments);
        command
    }

    /// Runs `etcdctl` and returns its output.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        self.try_ctl(arguments)
            .unwrap_or_else(|error| panic!("etcdctl {arguments:?}: {error}"))
    }

    /// As [`EtcdServer::ctl`], but returns the error.
    pub fn try_ctl(&self, arguments: &[&str]) -> Result<String, String> {
        run(self.ctl_command(arguments), b"")
    }

    /// Commits puts and deletes as one transaction, through `etcdctl txn`. Keys and values may hold any bytes.
    pub fn write(&self, writes: &[(Vec<u8>, Option<Vec<u8>>)]) {
        let unleased =
            |(key, value): &(Vec<u8>, Option<Vec<u8>>)| (key.clone(), value.clone(), None);
        self.write_leased(&writes.iter().map(unleased).collect::<Vec<_>>());
    }

    /// As [`EtcdServer::write`], with leases for the puts.
    pub fn write_leased(&self, writes: &[LeasedWrite<'_>]) {
        let mut text = String::from("\n");
        for (key, value, lease) in writes {
            let lease = lease
                .map(|lease| format!("--lease={lease} "))
                .unwrap_or_default();
            match value {
                Some(value) => text += &format!("put {lease}{} {}\n", quoted(key), quoted(value)),
                None => text += &format!("del {}\n", quoted(key)),
            }
        }
        text += "\n\n";
        run(self.ctl_command(&["txn"]), text.as_bytes())
            .unwrap_or_else(|error| panic!("etcdctl txn: {error}"));
    }

    /// Puts a key.
    pub fn put(&self, key: &str, value: &str) {
        self.write(&[(key.into(), Some(value.into()))]);
    }

    /// Puts a key under a lease.
    pub fn put_leased(&self, key: &str, value: &str, lease: &str) {
        self.ctl(&["put", key, value, "--lease", lease]);
    }

    /// Grants a lease of this many seconds and returns its id.
    pub fn grant(&self, seconds: u32) -> String {
        let said = self.ctl(&["lease", "grant", &seconds.to_string()]);
        said.split_whitespace().nth(1).unwrap().to_owned()
    }

    /// The seconds that a lease has left; `None` if the lease does not exist.
    pub fn left(&self, lease: i64) -> Option<i64> {
        let said = self.ctl(&["lease", "timetolive", &format!("{lease:x}"), "-w", "json"]);
        let said: Value = serde_json::from_str(&said).unwrap();
        said["ttl"].as_i64().filter(|ttl| *ttl >= 0)
    }

    /// The current revision.
    pub fn revision(&self) -> i64 {
        let said = self.ctl(&["get", "/no-such-key", "-w", "json"]);
        let said: Value = serde_json::from_str(&said).unwrap();
        said["header"]["revision"].as_i64().unwrap()
    }

    /// Compacts away every revision before the current one.
    pub fn compact(&self) {
        // Fails if another test has already compacted further, which serves as well.
        drop(self.try_ctl(&["compaction", &self.revision().to_string(), "--physical"]));
    }

    /// All keys under a prefix, as they are stored.
    pub fn dump(&self, prefix: &str) -> Vec<StoredKey> {
        let bytes = |value: &Value| STANDARD.decode(value.as_str().unwrap_or_default()).unwrap();
        let stored = |kv: &Value| StoredKey {
            key: bytes(&kv["key"]),
            value: bytes(&kv["value"]),
            lease: kv["lease"].as_i64().unwrap_or(0),
            mod_revision: kv["mod_revision"].as_i64().unwrap(),
        };
        // In pages, because `etcdctl` needs ten times the memory of its answer.
        let mut all = Vec::new();
        let mut bounds = vec!["--prefix".to_owned(), prefix.to_owned()];
        loop {
            let get = [
                "get",
                "--limit=200000",
                "-w",
                "json",
                "--command-timeout=300s",
            ]
            .into_iter();
            let said = self.ctl(
                &get.chain(bounds.iter().map(String::as_str))
                    .collect::<Vec<_>>(),
            );
            let said: Value = serde_json::from_str(&said).unwrap();
            all.extend(said["kvs"].as_array().into_iter().flatten().map(stored));
            let Some(last) = all.pop_if(|_| said["more"] == true) else {
                return all;
            };
            bounds = vec![
                String::from_utf8(last.key).unwrap(),
                format!("{prefix}{}", char::MAX),
            ];
        }
    }

    /// Creates `root` and a user who may read (and, with `write`, write) keys under a prefix, then enables
    /// authentication. Both users have [`PASSWORD`].
    pub fn ask_for_users(&self, name: &str, prefix: &str, write: bool) {
        let user = |name: &str| format!("{name}:{PASSWORD}");
        self.ctl(&["user", "add", &user("root")]);
        self.ctl(&["role", "add", "root"]);
        self.ctl(&["user", "grant-role", "root", "root"]);
        self.ctl(&["user", "add", &user(name)]);
        self.ctl(&["role", "add", name]);
        let kind = if write { "readwrite" } else { "read" };
        self.ctl(&[
            "role",
            "grant-permission",
            name,
            "--prefix=true",
            kind,
            prefix,
        ]);
        self.ctl(&["user", "grant-role", name, name]);
        self.ctl(&["auth", "enable"]);
    }

    /// The port for the other members.
    pub fn peer_port(&self) -> u16 {
        self.peer
    }
}

/// Kills a server if it runs, and removes its data. The log stays.
fn end(process: &AtomicI32, data: &Path) {
    if let Some(id) = rustix::process::Pid::from_raw(process.load(Ordering::SeqCst)) {
        rustix::process::kill_process(id, rustix::process::Signal::KILL).ok();
    }
    drop(std::fs::remove_dir_all(data));
}

impl Drop for EtcdServer {
    fn drop(&mut self) {
        end(&self.process, &self.data);
    }
}

/// A key as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKey {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// The lease's id; 0 for no lease.
    pub lease: i64,
    pub mod_revision: i64,
}

/// A value as Teleport's etcd layout stores it.
pub fn base64(value: &[u8]) -> String {
    STANDARD.encode(value)
}

/// Quotes bytes as `etcdctl txn` expects them: in double quotes, with Go's escapes.
fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from("\"");
    for &byte in bytes {
        match byte {
            b' '..=b'~' if !matches!(byte, b'"' | b'\\') => text.push(char::from(byte)),
            _ => text += &format!("\\x{byte:02x}"),
        }
    }
    text + "\""
}

/// Debian's `etcdctl`, without the options that the environment may hold.
fn etcdctl() -> Command {
    // With a bare name and a changed environment, Rust would fork the large test process for each call.
    let mut command = Command::new("/usr/bin/etcdctl");
    command.env_clear().env("ETCDCTL_API", "3");
    command
}

pub fn run(mut command: Command, input: &[u8]) -> Result<String, String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("etcdctl is installed: run `make servers`");
    let mut to = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A program that fails early closes its input. Its own error message matters, not this write error.
    let feeder = std::thread::spawn(move || drop(to.write_all(&input)));
    let output = child.wait_with_output().unwrap();
    feeder.join().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// The index of the member that leads.
pub fn leader(members: &[EtcdServer]) -> usize {
    let mut found = None;
    until("a member is the leader", || {
        found = members.iter().position(|member| {
            let said =
                member.try_ctl(&["endpoint", "status", "-w", "json", "--command-timeout=2s"]);
            let said: Option<Value> = said.ok().and_then(|said| serde_json::from_str(&said).ok());
            said.is_some_and(|said| {
                let status = &said[0]["Status"];
                status["leader"].as_u64() == status["header"]["member_id"].as_u64()
            })
        });
        found.is_some()
    });
    found.unwrap()
}

/// Removes what earlier test runs left behind. Data goes at once, since an etcd log takes at least 64 MiB. The rest
/// stays for an hour, for the investigation of failures.
fn remove_forgotten(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| {
            name.strip_prefix("etcd-")?
                .rsplit_once('-')?
                .1
                .parse::<u32>()
                .ok()
        });
        if process.is_none_or(|process| Path::new("/proc").join(process.to_string()).is_dir()) {
            continue;
        }
        let old = entry
            .metadata()
            .and_then(|meta| meta.modified())
            .is_ok_and(|at| {
                at.elapsed()
                    .is_ok_and(|age| age > Duration::from_secs(3600))
            });
        drop(std::fs::remove_dir_all(if old {
            entry.path()
        } else {
            entry.path().join("data")
        }));
    }
}

/// A certificate authority, a server certificate for this machine, and client certificates: one for `root`, and one for
/// `stranger`, which another authority has signed.
#[derive(Clone, Debug)]
pub struct TestCertificates {
    pub folder: PathBuf,
    _kept: Arc<tempfile::TempDir>,
}

impl TestCertificates {
    /// Creates all of them with `openssl`.
    pub fn generate() -> Self {
        let kept = tempfile::tempdir().unwrap();
        let made = Self {
            folder: kept.path().to_owned(),
            _kept: Arc::new(kept),
        };
        for authority in ["ca", "other"] {
            made.openssl(&format!(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN={authority} \
                 -addext basicConstraints=critical,CA:TRUE -keyout {authority}.key -out {authority}.crt"
            ));
        }
        std::fs::write(
            made.folder.join("ext"),
            "subjectAltName=IP:127.0.0.1,DNS:localhost\n",
        )
        .unwrap();
        for (name, authority) in [("server", "ca"), ("root", "ca"), ("stranger", "other")] {
            made.openssl(&format!(
                "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr"
            ));
            made.openssl(&format!(
                "x509 -req -in {name}.csr -CA {authority}.crt -CAkey {authority}.key -CAcreateserial -days 30 \
                 -extfile ext -out {name}.crt"
            ));
        }
        made
    }

    /// Creates a self-signed server certificate, as `openssl req -x509` makes one, and uses it as the authority, too.
    pub fn self_signed() -> Self {
        let kept = tempfile::tempdir().unwrap();
        let made = Self {
            folder: kept.path().to_owned(),
            _kept: Arc::new(kept),
        };
        made.openssl(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=localhost \
             -addext subjectAltName=IP:127.0.0.1,DNS:localhost -keyout server.key -out server.crt",
        );
        std::fs::copy(made.folder.join("server.crt"), made.folder.join("ca.crt")).unwrap();
        made
    }

    /// The path of one of the files, for a configuration.
    pub fn file(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    fn openssl(&self, arguments: &str) {
        let output = Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(&self.folder)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "openssl {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

/// What a [`FaultProxy`] does to connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    /// The proxy forwards bytes.
    Fair,
    /// The proxy accepts connections and keeps them open, but forwards nothing.
    Silent,
    /// The proxy closes all connections, new ones at once.
    Cut,
}

/// A TCP proxy in front of a server, which simulates network faults.
pub struct FaultProxy {
    pub port: u16,
    sky: Arc<ProxyState>,
    target: Arc<Mutex<u16>>,
    listener: TcpListener,
}

/// The state that all connections of a proxy share.
struct ProxyState {
    weather: Mutex<NetworkFault>,
    changed: Condvar,
    /// The number of bytes after which the proxy goes silent by itself; 0 for never.
    left: Mutex<usize>,
    /// The text at which the proxy goes silent by itself, if a client sends it.
    awaited: Mutex<Option<&'static str>>,
    /// Both sockets of each open connection.
    open: Mutex<Vec<Weak<[TcpStream; 2]>>>,
}

impl ProxyState {
    fn now(&self) -> NetworkFault {
        *self.weather.lock().unwrap()
    }

    /// Blocks while the proxy is silent, and returns the weather after that.
    fn after_silence(&self) -> NetworkFault {
        *self
            .changed
            .wait_while(self.weather.lock().unwrap(), |weather| {
                *weather == NetworkFault::Silent
            })
            .unwrap()
    }

    /// Looks at bytes of a client before they are forwarded.
    fn asked(&self, bytes: &[u8]) {
        let has = |text: &mut &str| {
            bytes
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        };
        if self.awaited.lock().unwrap().take_if(has).is_some() {
            *self.weather.lock().unwrap() = NetworkFault::Silent;
        }
    }

    /// Counts forwarded bytes.
    fn passed(&self, count: usize) {
        let mut left = self.left.lock().unwrap();
        if *left > 0 && *left <= count {
            *self.weather.lock().unwrap() = NetworkFault::Silent;
        }
        *left = left.saturating_sub(count);
    }
}

impl FaultProxy {
    /// Starts a proxy to this port of this machine.
    pub fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (changed, left, awaited, open) = Default::default();
        let sky = Arc::new(ProxyState {
            weather: Mutex::new(NetworkFault::Fair),
            changed,
            left,
            awaited,
            open,
        });
        let shared = Arc::clone(&sky);
        let target = Arc::new(Mutex::new(target));
        let aim = Arc::clone(&target);
        let accepting = listener.try_clone().unwrap();
        std::thread::spawn(move || {
            for client in accepting.incoming().flatten() {
                // The lock makes a cut wait until this connection is listed.
                let mut open = shared.open.lock().unwrap();
                if shared.now() == NetworkFault::Cut {
                    continue;
                }
                let there = *aim.lock().unwrap();
                let Ok(server) = TcpStream::connect(("127.0.0.1", there)) else {
                    continue;
                };
                // Without this, the proxy would delay small packets.
                drop((client.set_nodelay(true), server.set_nodelay(true)));
                let sockets = Arc::new([client, server]);
                open.push(Arc::downgrade(&sockets));
                for from in 0..2 {
                    let sockets = Arc::clone(&sockets);
                    let sky = Arc::clone(&shared);
                    std::thread::spawn(move || {
                        pump(&sockets[from], &sockets[1 - from], &sky, from == 0)
                    });
                }
            }
        });
        Self {
            port,
            sky,
            target,
            listener,
        }
    }

    /// Sends new connections to another port, as a changed DNS record does.
    pub fn redirect(&self, target: u16) {
        *self.target.lock().unwrap() = target;
    }

    /// Redirects the proxy to another port and closes open connections.
    pub fn lead_to(&self, target: u16) {
        self.redirect(target);
        self.set(NetworkFault::Cut);
        self.set(NetworkFault::Fair);
    }

    /// Changes the weather, for open connections too.
    pub fn set(&self, weather: NetworkFault) {
        *self.sky.left.lock().unwrap() = 0;
        *self.sky.weather.lock().unwrap() = weather;
        if weather == NetworkFault::Cut {
            let open = std::mem::take(&mut *self.sky.open.lock().unwrap());
            open.iter()
                .filter_map(Weak::upgrade)
                .for_each(|sockets| close(&sockets[0], &sockets[1]));
        }
        self.sky.changed.notify_all();
    }

    /// Makes the proxy go silent after it has forwarded this many more bytes, both directions together.
    pub fn silent_after(&self, bytes: usize) {
        *self.sky.left.lock().unwrap() = bytes;
    }

    /// Makes the proxy go silent when a client sends this text, and hold that request back.
    pub fn silent_at(&self, text: &'static str) {
        *self.sky.awaited.lock().unwrap() = Some(text);
    }

    /// Makes the kernel drop every packet that a client sends from now on, for good. Unlike with a silent proxy, no
    /// connection opens and no byte is acknowledged.
    pub fn drop_packets(&self) {
        // `BPF_RET | BPF_K` with the value 0: keep no byte of the packet. See Linux's `networking/filter.rst`.
        let drop_all = [socket2::SockFilter::new(0x06, 0, 0, 0)];
        self.set(NetworkFault::Silent);
        socket2::SockRef::from(&self.listener)
            .attach_filter(&drop_all)
            .unwrap();
        for sockets in self
            .sky
            .open
            .lock()
            .unwrap()
            .iter()
            .filter_map(Weak::upgrade)
        {
            socket2::SockRef::from(&sockets[0])
                .attach_filter(&drop_all)
                .unwrap();
        }
    }

    /// Whether a client has connected since the last cut, and the proxy still holds that connection.
    pub fn has_client(&self) -> bool {
        self.sky
            .open
            .lock()
            .unwrap()
            .iter()
            .any(|sockets| sockets.strong_count() > 0)
    }

    /// Whether the proxy is silent.
    pub fn is_silent(&self) -> bool {
        self.sky.now() == NetworkFault::Silent
    }

    /// The proxy's URL, as `peers` lists it.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, sky: &ProxyState, is_client: bool) {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut bytes).unwrap_or(0);
        if is_client {
            sky.asked(&bytes[..count]);
        }
        // A silent proxy also holds back the end of a connection.
        if sky.after_silence() == NetworkFault::Cut
            || count == 0
            || to.write_all(&bytes[..count]).is_err()
        {
            return close(from, to);
        }
        sky.passed(count);
    }
}

fn close(one: &TcpStream, other: &TcpStream) {
    drop((one.shutdown(Shutdown::Both), other.shutdown(Shutdown::Both)));
}

#[test]
#[ignore = "make test-long"]
fn etcdctl_reads_and_writes_both_server_versions() {
    for (server, version) in [(own("new", EtcdRelease::New, &[]), "3.6."), (old(), "3.4.")] {
        let prefix = prefix("support");
        let key = |name: &[u8]| [prefix.as_bytes(), name].concat();
        server.write(&[
            (key(b"\0odd\xff\" "), Some(vec![7; 100_000])),
            (key(b"empty"), Some(vec![])),
        ]);
        let lease = server.grant(600);
        server.put_leased(&format!("{prefix}leased"), "v", &lease);
        let found = server.dump(&prefix);
        assert_eq!(found.len(), 3);
        assert_eq!(
            (&found[0].key, &found[0].value),
            (&key(b"\0odd\xff\" "), &vec![7; 100_000])
        );
        assert!(server.left(found[2].lease).unwrap() > 590);
        assert_eq!(server.left(4711), None);
        server.write(&[(key(b"empty"), None)]);
        assert_eq!(server.dump(&prefix).len(), 2);
        server.compact();
        let status = server.ctl(&["endpoint", "status"]);
        assert!(status.contains(version), "{status}");
    }
}

#[test]
#[ignore = "make test-long"]
fn certificates_users_and_proxy_faults_work() {
    let certificates = TestCertificates::generate();
    let setup = EtcdSetup {
        certificates: Some(&certificates),
        mutual: true,
        ..EtcdSetup::default()
    };
    let server = EtcdServer::start("certificates", EtcdRelease::usual(), &setup);
    server.put("/k", "v");
    let server = EtcdServer::start("users", EtcdRelease::Old, &EtcdSetup::default());
    server.ask_for_users("reader", "/app/", false);
    let user = format!("reader:{PASSWORD}");
    assert!(
        server
            .try_ctl(&["get", "/app/k"])
            .unwrap_err()
            .contains("user name is empty")
    );
    server.ctl(&["--user", &user, "get", "/app/k"]);
    assert!(
        server
            .try_ctl(&["--user", &user, "put", "/app/k", "v"])
            .unwrap_err()
            .contains("permission denied")
    );
    let proxy = FaultProxy::to(server.port);
    let through = |weather| {
        proxy.set(weather);
        let mut command = etcdctl();
        command.args([
            "--endpoints",
            &proxy.url(),
            "--command-timeout=2s",
            "--dial-timeout=2s",
            "--user",
            &user,
        ]);
        command.args(["get", "/app/k"]);
        run(command, b"").is_ok()
    };
    assert!(
        through(NetworkFault::Fair)
            && !through(NetworkFault::Cut)
            && !through(NetworkFault::Silent)
            && through(NetworkFault::Fair)
    );
}
