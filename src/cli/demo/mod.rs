//! `demo`: a cluster survives the four disasters of the README: a deleted role, a wipe, a lost region, and the loss
//! of both.
//!
//! Only the cluster is simulated. Each command that the demo shows runs as a process of its own, and the output below
//! it is that process's. The demo touches nothing outside its folder.

mod demo_cluster;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_teleport::change_freeze::shell_word;
use jiff::Timestamp;
use reqwest::Url;
use serde_json::json;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use self::demo_cluster::{DemoCluster, ROLE};
use crate::cli::exit_codes::ProgramExitCode;
use crate::cli::result_printer::{ResultPrinter, number};
use crate::cli::{args, signals};
use crate::commands::init::save;
use crate::config::BackupKeyring;
use crate::pipeline::control_socket::{self, LocalProcessState};
use crate::state_dir::StateDir;
use crate::{PipelineState, PipelineStatus};

/// LIMIT: how long one step may take. Each takes a second or two, unless the disk is very slow.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(
    options: &args::DemoArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let stop = signals::listen_quietly()?;
    let temporary = TempDir::with_prefix("demo-").map_err(failed)?;
    let folder =
        std::path::absolute(options.keep.as_deref().unwrap_or(temporary.path())).map_err(failed)?;
    if folder
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some())
    {
        return Err(Error::config(
            "cannot run the demo: the folder of `--keep` is not empty; name a new one",
        ));
    }
    let free = || {
        TcpListener::bind("127.0.0.1:9464")
            .or_else(|_| TcpListener::bind("127.0.0.1:0"))?
            .local_addr()
    };
    let page = options.serve.then(free).transpose().map_err(failed)?;
    let cluster = DemoCluster::create(&folder.join("region-a"))?;
    configure(&folder, page)?;
    let demo = DemoRun {
        folder,
        cluster,
        page,
        printer,
    };
    let mut hangup = signals::hangup()?;
    tokio::select! {
        biased;
        () = stop.cancelled() => Ok(ProgramExitCode::Done),
        _ = hangup.recv() => Ok(ProgramExitCode::Done),
        done = Box::pin(demo.story()) => done,
        Err(error) = demo.cluster.send_heartbeats() => Err(error),
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::transient("cannot run the demo").because(error)
}

fn url_of(path: &Path) -> Result<Url> {
    Url::from_file_path(path).map_err(|()| Error::bug("a path is relative"))
}

fn configure(folder: &Path, page: Option<SocketAddr>) -> Result<()> {
    let (identity, recipient) = BackupKeyring::generate();
    let [src, dst] = ["region-a", "region-b"]
        .map(|name| json!(folder.join(name).display().to_string().replace("${", "$${")));
    let bucket = url_of(&folder.join("bucket"))?;
    let yaml = format!(
        "name: demo\nsrc: {{ type: sqlite, path: {src} }}\ndst: {{ type: sqlite, path: {dst} }}\n\
         backup: {{ uri: \"{bucket}\", recipients: [{}] }}\nlisten: {}\n",
        recipient.reveal(),
        page.map_or("false".to_owned(), |address| address.to_string())
    );
    save(&folder.join("identity.txt"), identity.reveal())
        .and_then(|_| save(&folder.join("clone.yaml"), &yaml))
        .map(drop)
}

struct DemoRun {
    folder: PathBuf,
    cluster: DemoCluster,
    /// The address of the status page, with `--serve`.
    page: Option<SocketAddr>,
    printer: ResultPrinter,
}

impl DemoRun {
    async fn story(&self) -> Result<ProgramExitCode> {
        self.say(&format!(
            "# Replicate a busy cluster of {} items from region A to region B, and back it up.",
            self.cluster.size()?
        ))?;
        let mut running = self.start().await?;
        self.command("status").await?;
        if let Some(page) = self.page {
            let config = self.folder.join("clone.yaml").display().to_string();
            self.say(&format!(
                "\n# Open http://{page}/, and try any command with -c {}",
                shell_word(&config)
            ))?;
        }

        self.delete_a_role(&mut running).await?;
        let is_equal = self.wipe(&mut running).await?
            && self.lose_a_region(&mut running).await?
            && self.lose_everything(running).await?;
        Ok(if is_equal {
            ProgramExitCode::Done
        } else {
            ProgramExitCode::Different
        })
    }

    async fn delete_a_role(&self, running: &mut Child) -> Result<()> {
        self.next("Disaster 1: someone deletes a role.").await?;
        let before = good_moment().await;
        self.cluster.delete(ROLE)?;
        self.until_current(running).await?;
        self.command("history role").await?;

        let show = format!("show --changed --at {before} --with-secrets");
        self.say(&format!("$ driftless {show} | tctl create -f"))?;
        self.cluster.put(ROLE, &self.output(&show).await?, false)?;
        self.say("# The role is back; the demo plays the part of tctl.")
    }

    /// Returns whether the cluster has come back as it was.
    async fn wipe(&self, running: &mut Child) -> Result<bool> {
        self.next("Disaster 2: someone wipes the backend. driftless pauses replication, so the replica stays intact.")
            .await?;
        self.cluster.silence();
        self.until_current(running).await?;
        let good = self.cluster.items()?;
        self.cluster.delete("*")?;
        self.until(running, |view| view.state == PipelineState::Held)
            .await?;
        self.command("status").await?;

        self.next("One command brings the cluster back, in region B.")
            .await?;
        self.command("promote --source-lost").await?;
        self.compare("region-b", &good, "the moment before the wipe")
    }

    /// Returns whether the cluster has come back as it was.
    async fn lose_a_region(&self, running: &mut Child) -> Result<bool> {
        self.next("Region A becomes the replica. driftless needs no restart.")
            .await?;
        self.command("failback").await?;
        let cluster = DemoCluster::open(&self.folder.join("region-b"))?;
        cluster.add_user("zoe")?;
        self.until_current(running).await?;

        self.next("Disaster 3: region B is gone.").await?;
        let good = cluster.items()?;
        self.lose("region-b")?;
        self.command("promote --source-lost").await?;
        self.compare("region-a", &good, "region B")
    }

    /// Returns whether the cluster has come back as it was.
    async fn lose_everything(&self, mut running: Child) -> Result<bool> {
        let promoted = Some(Timestamp::now());
        let is_backed_up =
            |view: &PipelineStatus| view.backup.iter().any(|one| one.complete > promoted);
        self.until(&mut running, is_backed_up).await?;

        self.next("Disaster 4: both regions are gone, and driftless too. Only the bucket is left.")
            .await?;
        let mut good = DemoCluster::open(&self.folder.join("region-a"))?.items()?;
        // A backup has no heartbeats.
        good.retain(|(key, _)| !key.starts_with("/nodes/"));
        running.kill().await.map_err(failed)?;
        for name in ["region-a", "driftless-state", "clone.yaml"] {
            self.lose(name)?;
        }

        self.command(&format!(
            "restore --from {} --identity identity.txt --to sqlite://{}",
            url_of(&self.folder.join("bucket"))?,
            url_of(&self.folder.join("region-c"))?.path()
        ))
        .await?;
        self.compare("region-c", &good, "region A, heartbeats aside")
    }

    fn lose(&self, name: &str) -> Result<()> {
        let away = self.folder.join(format!("lost-{name}"));
        std::fs::rename(self.folder.join(name), away).map_err(failed)
    }

    /// Says and returns whether `region` has the `good` items, which are those of `origin`.
    fn compare(&self, region: &str, good: &[(String, Vec<u8>)], origin: &str) -> Result<bool> {
        let is_equal = DemoCluster::open(&self.folder.join(region))?.items()? == good;
        let items = good.len() as u64;

        let verdict = if is_equal {
            "has, byte for byte,"
        } else {
            "DIFFERS from"
        };
        let text = format!(
            "\n# The cluster {verdict} the {} items of {origin}.\n",
            number(items)
        );
        self.printer
            .event("done", &json!({ "equal": is_equal, "items": items }), &text)?;
        Ok(is_equal)
    }

    fn say(&self, what: &str) -> Result<()> {
        self.printer
            .event("step", &json!({ "what": what.trim() }), what)
    }

    /// Announces the next disaster. With the page, waits for Enter; without a keyboard, that is for ever.
    async fn next(&self, what: &str) -> Result<()> {
        self.say(&format!("\n# {what}"))?;
        if self.page.is_some() {
            self.say("# Press Enter to let it happen.")?;
            let read =
                tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new()));
            if !matches!(read.await, Ok(Ok(1..))) {
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    }

    fn program(&self, line: &str) -> std::io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(line.split(' ')).current_dir(&self.folder);

        let config = self.folder.join("clone.yaml");
        if config.exists() {
            command.env(args::CONFIG_VARIABLE, config);
        } else {
            command.env_remove(args::CONFIG_VARIABLE);
        }
        command.stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    async fn output(&self, line: &str) -> Result<String> {
        let done = self
            .program(line)
            .map_err(failed)?
            .output()
            .await
            .map_err(failed)?;
        let [said, log] =
            [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        if done.status.success() {
            Ok(said)
        } else {
            Err(ended(line, &(said + &log)))
        }
    }

    async fn command(&self, line: &str) -> Result<()> {
        self.say(&format!("$ driftless {line}"))?;
        self.say(&self.output(line).await?)
    }

    fn spawn(&self) -> Result<Child> {
        self.say("$ driftless run &")?;
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.folder.join("run.log"));
        log.and_then(|log| {
            self.program("run")?
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
        })
        .map_err(failed)
    }

    async fn start(&self) -> Result<Child> {
        let mut running = self.spawn()?;
        self.until(&mut running, |view| {
            view.backup.iter().any(|backup| backup.complete.is_some())
        })
        .await?;
        self.until_current(&mut running).await.map(|()| running)
    }

    /// Waits until the replica has everything that the cluster has now.
    async fn until_current(&self, running: &mut Child) -> Result<()> {
        let heads = self.until(running, |view| view.consistent).await?.heads;
        self.until(running, |view| {
            view.heads > heads + 1 && view.state == PipelineState::Following
        })
        .await
        .map(drop)
    }

    async fn until(
        &self,
        running: &mut Child,
        accepts: impl Fn(&PipelineStatus) -> bool,
    ) -> Result<PipelineStatus> {
        let begun = Instant::now();
        let local = StateDir::new(&self.folder.join("driftless-state"), "demo");
        while running.try_wait().map_err(failed)?.is_none() && begun.elapsed() < TIMEOUT {
            match control_socket::status(&local, TIMEOUT).await? {
                LocalProcessState::Answers(view) if accepts(&view) => return Ok(*view),
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
        Err(ended(
            "run",
            &std::fs::read_to_string(self.folder.join("run.log")).unwrap_or_default(),
        ))
    }
}

fn ended(command: &str, log: &str) -> Error {
    let last = log.lines().last().unwrap_or("nothing");
    Error::transient(format!(
        "cannot go on with the demo: `{command}` failed, or took too long; it said: {last}"
    ))
}

/// Returns a whole second that is after all changes so far, and before all later ones.
async fn good_moment() -> String {
    tokio::time::sleep(Duration::from_secs(1)).await;
    let second = format!("{:.0}", Timestamp::now());
    tokio::time::sleep(Duration::from_millis(10)).await;
    second
}
