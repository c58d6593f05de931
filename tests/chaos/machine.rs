//! A machine with the program: its file, its `state_dir`, and a supervisor for `run`.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use driftless_testkit::until::within;
use driftless_testkit::{port, program, timing};
use jiff::Timestamp;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::OPTIONS;

/// Overrides of the tests' timing. On a busy machine these cause needless takeovers, which must do no harm.
const TIMING: &str = "takeover=2s,owner_watch=700ms,leave=1s,stop_grace=2s,first_verify=3s,retry=500ms,\
                      listing=500ms,fresh_login=3s";

/// How long the supervisor waits between two starts.
const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// Runs a command under the host name `$1`. If `$2` is not empty, the command sees that folder in place of the working
/// directory, except for the backup and its identity.
const ENTER_HOST: &str = r#"set -e
hostname "$1"
if [ -n "$2" ]; then
    mkdir -p "$2/backup"
    cp identity "$2"
    mount --bind backup "$2/backup"
    mount --rbind "$2" "$PWD"
    cd "$PWD"
fi
shift 2
exec "$@""#;

/// How long the program waits for a site.
#[derive(Clone, Copy)]
pub enum SiteTimeouts {
    /// For an outage, in which it sits them out. A failure under these limits proves nothing.
    Short,
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    Failpoint(&'static str),
    AfterMillis(u64),
}

/// The file with all that a sequence did and saw.
#[derive(Clone)]
pub struct Transcript(pub PathBuf);

impl Transcript {
    pub fn note(&self, text: &str) {
        let mut file = File::options()
            .append(true)
            .create(true)
            .open(&self.0)
            .unwrap();
        writeln!(file, "{:.3} {}", Timestamp::now(), text.trim_end()).unwrap();
    }
}

/// How a process has ended.
pub struct CommandResult {
    /// The arguments.
    pub line: String,
    /// `None` if it was killed.
    pub code: Option<i32>,
    /// Its stdout and stderr.
    pub text: String,
}

impl CommandResult {
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    pub fn events(&self) -> impl Iterator<Item = Value> {
        self.text.lines().flat_map(serde_json::from_str)
    }

    /// The last event of this name, or null.
    pub fn event(&self, name: &str) -> Value {
        self.events()
            .filter(|event| event["event"] == name)
            .last()
            .unwrap_or_default()
    }

    pub fn summary(&self) -> String {
        let last = self.text.lines().last().unwrap_or_default();
        match self.code {
            Some(code) => format!("`{}` exits with {code}: {last:.900}", self.line),
            None => format!("`{}` does not end: {last:.900}", self.line),
        }
    }
}

struct ChildProcess {
    line: String,
    child: Child,
    output: NamedTempFile,
}

impl ChildProcess {
    fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    fn is_at_failpoint(&self) -> bool {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        matches!(
            waitid(WaitId::Pid(Pid::from_child(&self.child)), options),
            Ok(Some(_))
        )
    }
}

pub struct ChaosMachine {
    name: &'static str,
    /// The machine's folder, at the path that its programs see.
    folder: PathBuf,
    /// The folder that its programs see in place of the sequence's root. `None` if they see what the tester sees.
    own_disk: Option<PathBuf>,
    /// `None` for the name of the tester's host.
    pub host: Option<String>,
    /// By how many days the clock of the next processes is ahead.
    pub clock_error_days: i64,
    /// Whether the next processes wait minutes, and not seconds, for a sign of life from another writer of the backup.
    pub is_patient: bool,
    address: SocketAddr,
    transcript: Transcript,
    daemon: Option<ChildProcess>,
    /// When the supervisor may start `run` again; `None` if the operator has stopped it.
    restart_at: Option<Instant>,
    /// How `run` has last ended by itself.
    pub last_exit: Option<CommandResult>,
    /// Such an end that no takeover explains, until the oracle has heard of it.
    complaint: Option<String>,
}

impl ChaosMachine {
    pub fn new(name: &'static str, root: &Path, transcript: &Transcript) -> Self {
        let folder = root.join(name);
        fs::create_dir(&folder).unwrap();
        Self::at(name, folder, transcript)
    }

    /// Returns a machine with this one's host name and paths, whose files are in the folder `disk`.
    pub fn namesake(&self, name: &'static str, disk: &Path) -> Self {
        let mut machine = Self::at(name, self.folder.clone(), &self.transcript);
        machine.own_disk = Some(disk.to_owned());
        machine.host.clone_from(&self.host);
        fs::create_dir_all(machine.real_folder()).unwrap();
        machine
    }

    fn at(name: &'static str, folder: PathBuf, transcript: &Transcript) -> Self {
        // The port is unused while `run` is down, so the address is one that no other test takes.
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = SocketAddr::from(([127, 254, high, low], port::free()));
        Self {
            name,
            folder,
            own_disk: None,
            host: None,
            clock_error_days: 0,
            is_patient: false,
            address,
            transcript: transcript.clone(),
            daemon: None,
            restart_at: None,
            last_exit: None,
            complaint: None,
        }
    }

    /// The machine's folder, at the path that the tester sees.
    fn real_folder(&self) -> PathBuf {
        match &self.own_disk {
            Some(disk) => disk.join(self.folder.file_name().unwrap()),
            None => self.folder.clone(),
        }
    }

    pub fn is_configured(&self) -> bool {
        self.real_folder().join("clone.yaml").exists()
    }

    pub fn configure(&self, pipelines: &str) {
        let yaml = format!(
            "state_dir: {}/state\nlisten: {}\npipelines:\n{pipelines}",
            self.folder.display(),
            self.address
        );
        fs::write(self.real_folder().join("clone.yaml"), yaml).unwrap();
    }

    /// Returns a command that starts the program with this machine's host name, disk and clock.
    fn program(&self) -> Command {
        const SETPRIV: &str = "/usr/bin/setpriv";

        let mut command = Command::new(SETPRIV);
        if self.host.is_some() || self.own_disk.is_some() {
            let real_host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
            command = Command::new("unshare");
            command
                .args(["--map-root-user", "--uts", "--mount"])
                .args(["sh", "-c", ENTER_HOST, "sh"])
                .arg(self.host.as_deref().unwrap_or(real_host.trim()))
                .arg(self.own_disk.clone().unwrap_or_default())
                .arg(SETPRIV);
        }
        command.arg("--pdeathsig=KILL");

        if self.clock_error_days != 0 {
            command.args([
                "env",
                "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
                &format!("FAKETIME={:+}d", self.clock_error_days),
                "FAKETIME_DONT_FAKE_MONOTONIC=1",
                "NO_FAKE_STAT=1",
            ]);
        }
        command.arg(&OPTIONS.program);
        command
    }

    fn spawn(&self, line: &str, limits: SiteTimeouts, crash: Option<CrashPoint>) -> ChildProcess {
        self.transcript
            .note(&format!("{}$ driftless {line}", self.name));
        let limit = match limits {
            SiteTimeouts::Short => "1500ms",
            SiteTimeouts::Long => "15s",
        };
        let names = [
            "status",
            "answer",
            "facts",
            "silence",
            "last_pass",
            "request",
            "connect",
            "login",
            "watch",
        ];
        let mut limits = names.map(|name| format!("{name}={limit}")).join(",");
        if self.is_patient {
            limits += ",backup=1m";
        }

        let mut command = self.program();
        command.args(line.split_whitespace()).arg("--json");
        command.env(
            "DRIFTLESS_TIMING",
            format!("{},{TIMING},{limits}", timing::variable()),
        );
        command
            .env("AWS_ACCESS_KEY_ID", "test")
            .env("AWS_SECRET_ACCESS_KEY", "planted-secret");
        command
            .env("TMPDIR", &self.folder)
            .env_remove("DRIFTLESS_CONFIG");
        // No site has TLS, and reading the system's authorities costs more than most commands.
        command
            .env(
                "SSL_CERT_FILE",
                concat!(env!("CARGO_MANIFEST_DIR"), "/tests/chaos/authority.crt"),
            )
            .env_remove("SSL_CERT_DIR");
        if self.is_configured() {
            command.env("DRIFTLESS_CONFIG", self.folder.join("clone.yaml"));
        }
        if let Some(CrashPoint::Failpoint(name)) = crash {
            command.env("DRIFTLESS_FAILPOINT", format!("{name}:1"));
        }

        let output = NamedTempFile::new_in(self.real_folder()).unwrap();
        let file = || output.as_file().try_clone().unwrap();
        command.stdin(Stdio::null()).stdout(file()).stderr(file());
        let child = command
            .current_dir(self.folder.parent().unwrap())
            .spawn()
            .unwrap();
        ChildProcess {
            line: line.to_owned(),
            child,
            output,
        }
    }

    /// Kills the process if it still runs.
    fn reap(&self, mut process: ChildProcess) -> CommandResult {
        process.child.kill().unwrap();
        let status = process.child.wait().unwrap();
        let text = String::from_utf8_lossy(&fs::read(&process.output).unwrap()).into_owned();
        let indented = text.replace('\n', "\n    ");
        self.transcript.note(&format!(
            "{}: `{}` ended, {status}\n    {indented}",
            self.name, process.line
        ));
        CommandResult {
            line: process.line,
            code: status.code(),
            text,
        }
    }

    /// Runs a command until it ends, crashes, or has used up the operator's patience.
    pub fn command(
        &self,
        line: &str,
        limits: SiteTimeouts,
        crash: Option<CrashPoint>,
    ) -> CommandResult {
        let mut process = self.spawn(line, limits, crash);
        let patience = match crash {
            Some(CrashPoint::AfterMillis(millis)) => Duration::from_millis(millis),
            _ => OPTIONS.patience,
        };
        within(patience, || {
            process.has_ended() || process.is_at_failpoint()
        });
        self.reap(process)
    }

    pub fn is_enabled(&self) -> bool {
        self.restart_at.is_some()
    }

    pub fn start(&mut self) {
        if self.daemon.is_none() {
            self.start_as("run");
        }
    }

    /// Starts `run` with options, which a restart does not get.
    pub fn start_as(&mut self, line: &str) {
        self.stop();
        self.daemon = Some(self.spawn(line, SiteTimeouts::Long, None));
        self.restart_at = Some(Instant::now() + RESTART_PAUSE);
    }

    /// Stops `run` as a service manager does: SIGTERM, and SIGKILL after a while.
    pub fn stop(&mut self) {
        self.notice_exit();
        if let Some(mut daemon) = self.daemon.take() {
            kill_process(Pid::from_child(&daemon.child), Signal::TERM).unwrap();
            within(Duration::from_secs(5), || daemon.has_ended());
            self.reap(daemon);
        }
        self.restart_at = None;
    }

    pub fn kill(&mut self) {
        self.notice_exit();
        if let Some(daemon) = self.daemon.take() {
            self.reap(daemon);
        }
    }

    /// Kills `run`, and loses `state_dir`.
    pub fn replace(&mut self) {
        self.kill();
        let state = self.real_folder().join("state");
        if state.exists() {
            fs::remove_dir_all(state).unwrap();
        }
    }

    /// Kills `run` for good, and moves all files of the machine into the folder `disk`.
    pub fn move_files(&mut self, disk: &Path) {
        self.kill();
        self.restart_at = None;
        fs::rename(&self.folder, disk.join(self.name)).unwrap();
        fs::create_dir(&self.folder).unwrap();
    }

    /// Notes if `run` has ended by itself.
    fn notice_exit(&mut self) {
        if let Some(daemon) = self.daemon.take_if(ChildProcess::has_ended) {
            let exit = self.reap(daemon);
            let was_taken_over = exit.code == Some(3);
            if !was_taken_over {
                self.complaint = Some(exit.summary());
            }
            self.last_exit = Some(exit);
        }
    }

    /// Starts `run` if that is due. Describes its end, if it has ended for any reason but a takeover since the last call.
    pub fn supervise(&mut self) -> Option<String> {
        self.notice_exit();
        if self.restart_at.is_some_and(|at| at < Instant::now()) {
            self.start();
        }
        self.complaint.take()
    }

    /// What `run` serves as `/status.json`.
    pub fn status(&self) -> Option<Value> {
        let answer = program::get(self.address, "/status.json")?;
        serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
    }
}

impl Drop for ChaosMachine {
    fn drop(&mut self) {
        self.kill();
    }
}
