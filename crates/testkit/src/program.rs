//! The real program: started as an operator starts it, stopped, killed, and queried.
//!
//! All its output goes to a file, which outlives the test where logs are kept (`test_size::kept_logs`). There, and on
//! watched sites, the program logs everything (`-vvv`), and a thread saves its HTTP pages beside the log. So a search
//! for leaked secrets covers the most verbose output.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;

use crate::until::{PATIENCE, until, within};
use crate::{secrets, test_size, timing};

/// A folder with a configuration and a state directory, for one pipeline or several.
pub struct TestSite {
    folder: tempfile::TempDir,
    /// Differs between the sites of one test program.
    number: u32,
    log: PathBuf,
    /// Whether the program logs everything and its pages are saved.
    watched: bool,
    /// A command prefix for the program.
    within: Vec<String>,
    /// The path of the program, if it is not the one that cargo has built.
    pub program: Option<String>,
    /// The value of `DRIFTLESS_TIMING`.
    timing: Mutex<String>,
}

/// The output and exit code of a command.
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// A running program. Killed when dropped.
pub struct RunningProgram {
    child: Child,
    pages: Option<PagePoller>,
    /// The length of the site's log at its start.
    pub log_start: usize,
}

/// Polls a program's pages and saves each change.
struct PagePoller {
    pages: Arc<ServedPages>,
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<()>>,
}

/// The pages of one program, which logs their address after the offset `log_start`.
struct ServedPages {
    log: PathBuf,
    log_start: usize,
    address: OnceLock<SocketAddr>,
    /// Where they are saved.
    file: PathBuf,
}

impl TestSite {
    /// Creates a site with this configuration. Adds `state_dir`, and `listen: false` unless the text has
    /// its own `listen:`.
    pub fn new(name: &str, yaml: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);

        let folder = tempfile::tempdir().unwrap();
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let file = format!("driftless-{name}-{}-{number}.log", std::process::id());
        let kept = test_size::kept_logs();
        let watched = kept.is_some();
        let log = kept.unwrap_or_else(|| folder.path().to_owned()).join(file);
        let site = Self {
            folder,
            number,
            log,
            watched,
            within: Vec::new(),
            program: None,
            timing: Mutex::new(timing::variable()),
        };
        site.configure(yaml);
        site
    }

    /// As [`TestSite::new`], but always watched: verbose logs, and saved pages.
    pub fn watched(name: &str, yaml: &str) -> Self {
        let site = Self {
            watched: true,
            ..Self::new(name, "")
        };
        site.configure(yaml);
        site
    }

    /// Replaces the configuration.
    pub fn configure(&self, yaml: &str) {
        let state = self.folder.path().join("state");
        let listen = match (yaml.contains("listen:"), self.watched) {
            (true, _) => String::new(),
            (false, true) => format!("listen: {}:0\n", self.own_loopback()),
            (false, false) => "listen: false\n".to_owned(),
        };
        std::fs::write(
            self.config(),
            format!("{yaml}\nstate_dir: {}\n{listen}", state.display()),
        )
        .unwrap();
    }

    /// Returns the text that was given to [`Self::configure`].
    pub fn configured(&self) -> String {
        let written = std::fs::read_to_string(self.config()).unwrap();
        let (given, _) = written.rsplit_once("\nstate_dir: ").unwrap();
        given.to_owned()
    }

    /// Sets a command prefix for all programs started from now on, for example of `nsenter`.
    pub fn start_within(&mut self, words: Vec<String>) {
        self.within = words;
    }

    /// Overrides periods or limits for all programs started from now on, such as `answer=1s,silence=2s`.
    pub fn timing(&self, overrides: &str) {
        self.timing.lock().unwrap().extend([",", overrides]);
    }

    /// The site's folder.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The configuration file.
    pub fn config(&self) -> PathBuf {
        self.folder.path().join("clone.yaml")
    }

    /// Everything that this site's programs have written to stdout and stderr so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns a command of the program with this configuration.
    pub fn command(&self, verb: &str, options: &[&str]) -> Command {
        self.command_alone(
            verb,
            &[&["-c", self.config().to_str().unwrap()], options].concat(),
        )
    }

    /// The same without the configuration.
    pub fn command_alone(&self, verb: &str, options: &[&str]) -> Command {
        let program = self.program.clone().unwrap_or_else(crate::paths::program);
        let mut words = self.within.iter().cloned().chain([program]);
        let mut command = Command::new(words.next().unwrap());
        command.args(words).args(verb.split(' ')).args(options);
        if self.watched {
            command.arg("-vvv");
        }
        command.env(
            driftless_core::timing_settings::VARIABLE,
            &*self.timing.lock().unwrap(),
        );
        // `init` writes a key there, and must not use the real home folder.
        command.env("XDG_DATA_HOME", self.folder.path().join("data-home"));
        command.stdin(Stdio::null()).current_dir(self.folder.path());
        command
    }

    fn log_file(&self) -> File {
        secrets::appended(&self.log)
    }

    fn pages_file(&self) -> PathBuf {
        self.log.with_extension("pages")
    }

    /// All saved pages of watched programs.
    pub fn pages(&self) -> String {
        std::fs::read_to_string(self.pages_file()).unwrap_or_default()
    }

    /// A loopback address of this site alone, so that a poller which outlives its program meets no other test's server.
    fn own_loopback(&self) -> Ipv4Addr {
        let parts = [std::process::id(), self.number / 250, self.number];
        let [run, high, low] = parts.map(|part| u8::try_from(1 + part % 250).unwrap());
        Ipv4Addr::new(127, run, high, low)
    }

    /// Returns the URI of the folder that [`TestSite::backup`] names.
    pub fn bucket(&self) -> String {
        format!("file://{}/bucket", self.folder().display())
    }

    /// Returns a value for the key `backup`.
    pub fn backup(&self) -> String {
        format!(
            "{{ uri: '{}', recipients: [{}] }}",
            self.bucket(),
            self.recipient()
        )
    }

    /// Returns the age recipient of the site's file `identity`, and creates that if it is missing.
    pub fn recipient(&self) -> String {
        let script = "[ -e identity ] || age-keygen -o identity; age-keygen -y identity";
        let made = Command::new("sh")
            .args(["-c", script])
            .current_dir(self.folder())
            .output()
            .unwrap();
        assert!(made.status.success(), "age is missing: run `make servers`");
        String::from_utf8(made.stdout).unwrap().trim().to_owned()
    }

    /// Starts `run` with a backup in place of `dst: {…}`, so that changes reach the journal and no destination.
    pub fn capture(&self) -> RunningProgram {
        let yaml = std::fs::read_to_string(self.config())
            .unwrap()
            .replace("snapshot_every: never", "snapshot_every: 24h");
        let (before, after) = yaml.split_once("dst: {").unwrap();
        let folder = self.folder().display();
        let recipient = self.recipient();
        let rest = after.split_once('}').unwrap().1;
        let yaml = format!(
            "{before}backup: {{ uri: 'file://{folder}/backup', recipients: [{recipient}] }}{rest}"
        );
        std::fs::write(self.folder().join("capture.yaml"), yaml).unwrap();
        self.spawn(self.command_alone("run", &["-c", "capture.yaml"]))
    }

    /// Starts a command and returns while it runs.
    pub fn start(&self, verb: &str, options: &[&str]) -> RunningProgram {
        self.spawn(self.command(verb, options))
    }

    /// Starts `run`, and returns when it has stopped at its `n`-th passage of a failpoint
    /// (`crates/core/src/failpoint.rs`).
    pub fn start_until(&self, failpoint: &str, n: u64) -> RunningProgram {
        self.spawn_until(self.command("run", &[]), failpoint, n)
    }

    /// The same for any [`TestSite::command`].
    pub fn spawn_until(&self, command: Command, failpoint: &str, n: u64) -> RunningProgram {
        self.provoke_failpoint(command, failpoint, n, || {})
    }

    /// The same, for a failpoint that the program reaches only through what `provoke` does beside it.
    pub fn provoke_failpoint(
        &self,
        mut command: Command,
        failpoint: &str,
        n: u64,
        provoke: impl FnOnce(),
    ) -> RunningProgram {
        use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
        command.env("DRIFTLESS_FAILPOINT", format!("{failpoint}:{n}"));
        let running = self.spawn(command);
        provoke();

        let options = WaitIdOptions::STOPPED
            | WaitIdOptions::EXITED
            | WaitIdOptions::NOWAIT
            | WaitIdOptions::NOHANG;
        let what = format!("the program stops at {failpoint}:{n}");
        let mut status = None;
        self.wait(&what, PATIENCE, || {
            status = waitid(WaitId::Pid(Pid::from_child(&running.child)), options).unwrap();
            status.is_some()
        });
        assert!(
            status.unwrap().stopped(),
            "the program has ended before {failpoint}:{n}\n{}",
            self.log()
        );
        running
    }

    /// Starts any [`TestSite::command`], and returns while it runs.
    pub fn spawn(&self, mut command: Command) -> RunningProgram {
        command.stdout(self.log_file()).stderr(self.log_file());
        let log_start = std::fs::metadata(&self.log).unwrap().len() as usize;
        let child = command.spawn().unwrap();
        RunningProgram {
            child,
            log_start,
            pages: self.watched.then(|| {
                PagePoller::start(ServedPages {
                    log: self.log.clone(),
                    log_start,
                    address: OnceLock::new(),
                    file: self.pages_file(),
                })
            }),
        }
    }

    /// Runs a command to its end. Its output also goes to the log.
    pub fn run(&self, verb: &str, options: &[&str]) -> CommandOutput {
        self.run_alone(
            verb,
            &[&["-c", self.config().to_str().unwrap()], options].concat(),
        )
    }

    /// The same without the configuration.
    pub fn run_alone(&self, verb: &str, options: &[&str]) -> CommandOutput {
        let output = self.command_alone(verb, options).output().unwrap();

        // These ask for secrets: for values, or for the configuration with the passwords that its file has.
        let prints_secrets = options.contains(&"--with-secrets") || verb == "init --reverse";
        let mut log = self.log_file();
        if !(prints_secrets && test_size::kept_logs().is_some()) {
            log.write_all(&output.stdout).unwrap();
        }
        log.write_all(&output.stderr).unwrap();

        CommandOutput {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs a command to its end, fails unless it exits with 0, and returns its last line of JSON.
    pub fn done(&self, verb: &str, options: &[&str]) -> Value {
        let options: Vec<&str> = options.iter().copied().chain(["--json"]).collect();
        let finished = self.run(verb, &options);
        assert_eq!(
            finished.code,
            Some(0),
            "{verb}: {}\n{}",
            finished.stdout,
            finished.stderr
        );
        finished.json()
    }

    /// The first pipeline of `status --json`.
    pub fn status(&self) -> Value {
        self.done("status", &[])["pipelines"][0].clone()
    }

    /// The status that the running program reports, if the site has only one pipeline.
    pub fn ask_control_socket(&self) -> Option<Value> {
        let pipelines: Vec<_> = std::fs::read_dir(self.folder().join("state"))
            .ok()?
            .flatten()
            .collect();
        let [pipeline] = &pipelines[..] else {
            return None;
        };
        let mut socket = UnixStream::connect(pipeline.path().join("control.sock")).ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        socket.write_all(b"GET /status HTTP/1.0\r\n\r\n").ok()?;
        let answer = std::io::read_to_string(socket).ok()?;
        let status: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
        // Of a process that is starting, the command says more.
        (status["state"] != "starting").then_some(status)
    }

    /// Waits until `is` holds. On a timeout it fails with `what` and the log.
    pub fn wait(&self, what: &str, patience: Duration, is: impl FnMut() -> bool) {
        assert!(within(patience, is), "{what}\n{}", self.log());
    }

    /// Waits until the status of the first pipeline is as wanted, and returns it. On a timeout it fails with `what`.
    pub fn until(
        &self,
        what: &str,
        patience: Duration,
        mut wanted: impl FnMut(&Value) -> bool,
    ) -> Value {
        let mut status = Value::Null;
        let is_wanted = within(patience, || {
            // The `status` command prints the socket's answer, but a start of the program costs far more.
            // A watched site always runs the command, because the search for leaked secrets must cover its output.
            let answer = if self.watched {
                None
            } else {
                self.ask_control_socket()
            };
            status = answer.unwrap_or_else(|| self.status());
            wanted(&status)
        });
        assert!(
            is_wanted,
            "{what}: not within {patience:?}; {}, lag {}, {}\n{status}\n{}",
            status["state"],
            status["lag_seconds"],
            status["reason"],
            self.log()
        );
        status
    }

    /// The number of the first head that the program surely requests after this call. The next one may
    /// already be in progress.
    pub fn fresh_head(&self) -> u64 {
        self.status()["heads"].as_u64().unwrap_or(0) + 2
    }

    /// Waits until the destination is consistent and has everything that the source had at the time of the call.
    pub fn until_caught_up(&self, patience: Duration) -> Value {
        let fresh = self.fresh_head();
        let mut awaited = None;
        self.until("the replica has caught up", patience, |status| {
            has_passed(status, fresh) || has_passed_moving_head(status, fresh, &mut awaited)
        })
    }
}

/// Whether a pipeline's status says that its copy is consistent, and has passed the head with the number `head`.
pub fn has_passed(status: &Value, head: u64) -> bool {
    is_following(status, head) && status["lag_seconds"] == 0.0
}

fn is_following(status: &Value, head: u64) -> bool {
    knows_head(status, head) && status["state"] == "following"
}

fn knows_head(status: &Value, head: u64) -> bool {
    status["consistent"] == true && status["heads"].as_u64() >= Some(head)
}

/// The same for a source whose head moves without a write. Each head of a polled source asks for another pass, and that
/// of Firestore is a time. So if a pass or a commit takes longer than a tick, the lag is never zero. This keeps one head
/// in `awaited`, and compares the frontier with that.
fn has_passed_moving_head(status: &Value, head: u64, awaited: &mut Option<String>) -> bool {
    let frontier = status["frontier"].as_str().unwrap_or_default();
    let is_polled = status["feed"]["way"] == "compare" && is_following(status, head);
    let is_firestore = frontier.starts_with("firestore ") && knows_head(status, head);
    if !is_polled && !is_firestore {
        return false;
    }

    let Some((series, _)) = frontier.split_once('@') else {
        return false;
    };

    let newest = status["head"].as_str().map(str::to_owned);
    *awaited = awaited
        .take()
        .or(newest)
        .filter(|head| head.starts_with(series));
    awaited.as_deref().is_some_and(|head| frontier >= head)
}

impl CommandOutput {
    /// The last result on stdout, as JSON. The steps after a receipt are none.
    pub fn json(&self) -> Value {
        let last = self
            .stdout
            .lines()
            .rfind(|line| !line.starts_with(r#"{"event":"steps""#))
            .unwrap_or_default();
        serde_json::from_str(last)
            .unwrap_or_else(|error| panic!("{error}: {:?}\n{}", self.stdout, self.stderr))
    }
}

impl RunningProgram {
    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// The peak resident set size in bytes (`VmHWM`).
    pub fn peak_memory(&self) -> u64 {
        self.bytes("VmHWM:")
    }

    /// The resident set size in bytes.
    pub fn memory(&self) -> u64 {
        self.bytes("VmRSS:")
    }

    fn bytes(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Kills the process with SIGKILL, as a crash would end it.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Freezes the process with SIGSTOP. It does not notice.
    pub fn freeze(&self) {
        self.signal(rustix::process::Signal::STOP);
    }

    /// Freezes the process while it has no transaction open in a SQLite backend. Otherwise it would keep its lock, and
    /// block every other program that uses the file. A failpoint cannot do this: it knows the place of only one thread.
    pub fn freeze_between_transactions(&self) {
        use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
        until("the process is frozen without a lock", || {
            self.freeze();
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(Pid::from_child(&self.child)), stopped).unwrap();
            let process = PathBuf::from(format!("/proc/{}", self.pid()));
            let is_locked = std::fs::read_dir(process.join("fd"))
                .unwrap()
                .map(Result::unwrap)
                .any(|open| {
                    let details =
                        std::fs::read_to_string(process.join("fdinfo").join(open.file_name()))
                            .unwrap();
                    details.contains("lock:")
                        && std::fs::read_link(open.path())
                            .unwrap()
                            .ends_with("sqlite.db")
                });
            if is_locked {
                self.thaw();
            }
            !is_locked
        });
    }

    /// Lets a frozen process continue (SIGCONT).
    pub fn thaw(&self) {
        self.signal(rustix::process::Signal::CONT);
    }

    /// Sends SIGTERM.
    pub fn tell_to_stop(&self) {
        self.signal(rustix::process::Signal::TERM);
    }

    /// Sends SIGTERM and waits until the process ends.
    pub fn stop(self, patience: Duration) -> ExitStatus {
        if let Some(poller) = &self.pages {
            poller.pages.save(&mut Default::default());
        }
        self.tell_to_stop();
        self.ended(patience)
    }

    /// Waits until the process ends by itself.
    pub fn ended(mut self, patience: Duration) -> ExitStatus {
        assert!(
            within(patience, || !self.is_running()),
            "process {} has not ended within {patience:?}",
            self.pid()
        );
        self.child.wait().unwrap()
    }
}

impl PagePoller {
    fn start(pages: ServedPages) -> Self {
        let pages = Arc::new(pages);
        let stop = Arc::new(AtomicBool::new(false));

        let polled = Arc::clone(&pages);
        let told = Arc::clone(&stop);
        let reader = std::thread::spawn(move || {
            let mut last = [const { String::new() }; 4];
            while !told.load(Ordering::Relaxed) {
                polled.save(&mut last);
                std::thread::park_timeout(Duration::from_millis(200));
            }
        });
        Self {
            pages,
            stop,
            reader: Some(reader),
        }
    }
}

impl ServedPages {
    const PATHS: [&str; 4] = ["/metrics", "/status.json", "/readyz", "/livez"];

    /// Returns `None` until the program listens.
    fn address(&self) -> Option<SocketAddr> {
        if let Some(address) = self.address.get() {
            return Some(*address);
        }

        let mut log = File::open(&self.log).ok()?;
        log.seek(SeekFrom::Start(self.log_start as u64)).ok()?;
        let address = BufReader::new(log)
            .lines()
            .map_while(Result::ok)
            .find_map(|line| {
                let (_, address) = line.split_once("serving metrics and status listen=")?;
                address.parse().ok()
            })?;
        Some(*self.address.get_or_init(|| address))
    }

    /// Saves those pages that have changed since the `last` time.
    fn save(&self, last: &mut [String; 4]) {
        let Some(address) = self.address() else {
            return;
        };
        for (path, last) in Self::PATHS.into_iter().zip(last) {
            let Some(page) = get(address, path).filter(|page| page != last) else {
                continue;
            };
            secrets::appended(&self.file)
                .write_all(format!("GET {path}\n{page}\n").as_bytes())
                .unwrap();
            *last = page;
        }
    }
}

/// Fetches a page, if the program serves it.
pub fn get(address: SocketAddr, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect_timeout(&address, PATIENCE).ok()?;
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .ok()?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
    )
    .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer)
}

impl Drop for PagePoller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(reader) = self.reader.take() {
            reader.thread().unpark();
            drop(reader.join());
        }
    }
}

impl Drop for RunningProgram {
    fn drop(&mut self) {
        // Safe after the process has ended: its id stays reserved until the wait.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
