//! `drill`: rehearses a failover. Starts the user's own `teleport` on a scratch copy, and measures how long that takes.
//!
//! 1. Copy the destination into a new SQLite backend on this machine, or into a [`scratch_backend`].
//! 2. Start an auth server on it, and wait for its heartbeat. It listens only on 127.0.0.1.
//! 3. Let it sign certificates, and refuse one after a lock. Start it again.
//!    Check that it has kept the cluster's name, authorities, users and settings.
//! 4. Stop the server, and remove everything.
//!
//! Invariant: source and destination are only read. The scratch copy holds private keys, so it is in the pipeline's own
//! folder. If a crash leaves it there, the next `drill` or `forget` removes it.

mod scratch_audit;
mod scratch_backend;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::endpoint::{EndpointSettings, ScratchStore};
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, FindingSeverity, UnixMicros};
use driftless_core::timing_settings::wall_clock;
use driftless_lifecycle::recovery_point::{RecoveryOverrides, Wanted};
use driftless_teleport::cluster_summary::{self, ClusterSettings, ClusterSummary};
use driftless_teleport::filter::item_classes::ItemClass;
use driftless_teleport::init::below;
use driftless_teleport::live_cluster_guard::RunningClusterDetector;
use driftless_teleport::standby::{DrillAuthServer, SettingChange};
use serde::Serialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use self::scratch_audit::{ScratchAuditSpace, ScratchAuditTable};
use self::scratch_backend::DrillScratchBackend;
use crate::backup::extra_file_backup;
use crate::commands::promote::{self, PromotionReceipt};
use crate::commands::standby_check::isolated;
use crate::config::{BackupConfig, Config, PipelineConfig, StandbyConfig};
use crate::pipeline::ca_pins;
use crate::pipeline::clone_once::copy;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::scratch_folder::ScratchFolder;
use crate::pitr::restore::{RestoreWriteOptions, restore};
use crate::recovery::gather::{ANYWHERE, HistoryState, JournalSelection, RecoveryGatherer};
use crate::recovery::rewind_review::scratch_route;
use crate::state_dir::{self, FailedDrill, StateDir};
use crate::verdict::CopyKind;

/// LIMIT: how long an auth server may take to start. It usually takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(3 * 60);
/// LIMIT: how long an auth server may take to stop, before driftless kills it.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// LIMIT: how long a new lock may take to have its effect. It usually takes under a second.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check whether the auth server is ready.
const POLL: Duration = Duration::from_millis(500);
/// LIMIT: how many characters of the server's last error to show.
const SHOWN: usize = 300;

/// A shell script that runs its arguments as a command, and stops that command when standard input closes. The input is
/// a pipe from driftless. So the auth server ends when driftless ends, even after `kill -9`.
const START: &str = r#"exec 3<&0; { read -r _ <&3; kill $$; } & exec "$@" 3<&- </dev/null"#;

/// The auth server that a rehearsal starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AuthServerProgram<'p> {
    /// The `teleport` program.
    pub teleport: &'p Path,
    /// The license file, which Teleport Enterprise needs.
    pub license: Option<&'p Path>,
}

impl AuthServerProgram<'_> {
    /// Says why it does not start.
    fn require(self) -> Result<(), String> {
        let version = isolated(self.teleport).arg("version").output();
        version.map(drop).map_err(|error| format!("{} does not start: {}; install the Teleport version of your cluster here, or name it \
         with `--teleport`", self.teleport.display(), error.kind()))
    }
}

/// Where the scratch copy is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrillBackend {
    /// In SQLite, on this machine.
    Local,
    /// In the replica's kind of backend, on its server.
    Real,
}

/// Result of a rehearsal. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DrillReport {
    /// Pipeline name.
    pub pipeline: String,
    /// Whether an auth server started on the scratch copy, and ran the same cluster as the destination holds.
    pub passed: bool,
    /// Why the rehearsal failed, in one sentence each.
    pub problems: Vec<String>,
    /// What the operator should know, in one sentence each.
    pub warnings: Vec<String>,
    /// The parts of the standby's configuration that the drill's server did not have.
    pub untried: Vec<String>,
    /// The stored settings that the server's start has changed. Empty unless the standby's configuration is known.
    pub changed_settings: Vec<String>,
    /// What the destination holds.
    #[serde(flatten)]
    pub contents: ClusterSummary,
    /// Seconds from the start of the auth server until it was ready.
    pub start_seconds: f64,
    /// Seconds that the whole rehearsal took.
    pub seconds: f64,
}

impl DrillReport {
    fn note_changes(&mut self, changes: Vec<SettingChange>) {
        let harmful = changes
            .iter()
            .filter(|change| change.level == FindingSeverity::Error);
        let harmful = Vec::from_iter(harmful.map(|change| change.what.as_str())).join(", ");
        if !harmful.is_empty() {
            self.problems.push(format!(
                "the auth server has changed these settings at its start: {harmful}"
            ));
        }
        self.changed_settings = changes.into_iter().map(|change| change.what).collect();
    }
}

/// Rehearses the failover of one pipeline.
///
/// # Errors
/// Config, if `teleport` cannot be started, or if another `drill` of this pipeline runs. Transient, if told to stop.
/// Otherwise the error of the destination.
pub(crate) async fn drill(
    config: &Config,
    slices: &[PipelineConfig],
    program: AuthServerProgram<'_>,
    backend: DrillBackend,
    stop: CancellationToken,
) -> Result<DrillReport> {
    let begun = Instant::now();
    let pipeline = &slices[0];
    let state = StateDir::new(&config.state_dir, &pipeline.name);
    let refused = |why: String| {
        Error::config(format!(
            "cannot rehearse the failover of {}: {why}",
            pipeline.name
        ))
    };
    if pipeline.dst.layout() != DataLayout::Cluster {
        return Err(refused(
            "the pipeline copies tables, and `drill` needs the replica of a Teleport cluster"
                .to_owned(),
        ));
    }
    program.require().map_err(refused)?;
    let PromotionReceipt {
        pipeline: name,
        contents,
        refusals,
        standby_errors,
        warnings,
        ..
    } = promote::examine(config, slices).await?;
    let mut rehearsal = DrillReport {
        pipeline: name,
        passed: false,
        problems: refusals
            .into_iter()
            .chain(standby_errors)
            .map(String::from)
            .chain(
                config
                    .standby
                    .unreadable
                    .iter()
                    .filter(|one| one.level != FindingSeverity::Error || slices[0].is_reversed())
                    .map(|one| one.what.clone()),
            )
            .chain(unusable(&contents))
            .chain(other_pins(&state, &contents))
            .collect(),
        warnings,
        contents,
        untried: Vec::new(),
        changed_settings: Vec::new(),
        start_seconds: 0.0,
        seconds: 0.0,
    };
    if rehearsal.problems.is_empty() {
        let Some(scratch) = ScratchFolder::new(&state, "drill")? else {
            return Err(refused(
                "another `drill` of this pipeline is running; wait until it ends".to_owned(),
            ));
        };
        let mut real = None;
        if backend == DrillBackend::Real && pipeline.dst.backend() != scratch.backend()?.backend() {
            let space = config.open_sink(pipeline)?.scratch.ok_or_else(|| {
                refused(format!(
                    "driftless makes no scratch store in {}; leave out `--real-backend`",
                    pipeline.dst.backend()
                ))
            })?;
            real = Some(DrillScratchBackend::new(space, &scratch.dir));
        }

        let mut audit_space = None;
        if backend == DrillBackend::Real {
            audit_space = ScratchAuditSpace::find(config, &scratch)?;
        }

        let rehearsing = async {
            // After a failback, the cluster returns to the files that it came from.
            let standby = if pipeline.is_reversed() {
                StandbyConfig::default()
            } else {
                config.standby.clone()
            };
            let (name, store) = match &real {
                Some(real) => (
                    real.name(),
                    real.create(&standby.servers.storage(false, pipeline.dst.backend().0))
                        .await?,
                ),
                None => ("drill", ScratchStore::new(scratch.backend()?)),
            };
            let filling = Config {
                standby,
                ..scratch.filling(name, Arc::clone(&pipeline.dst), &store)
            };

            // Hide the copy's log lines: they name a pipeline that the operator never configured.
            let copying = copy(
                &filling,
                &filling.pipelines[0],
                LiveStatus::new(&pipeline.name),
                stop.clone(),
            );
            Box::pin(copying)
                .with_subscriber(NoSubscriber::default())
                .await?
                .ok_or_else(stopped)?;

            let mut audit = None;
            if let Some(space) = &audit_space {
                audit = Some(space.create(config, &scratch, stop.clone()).await?);
            }

            let serving = Box::pin(scratch.rehearse(
                &filling,
                store,
                audit.as_ref(),
                program,
                &mut rehearsal,
            ));
            stop.run_until_cancelled(serving)
                .await
                .ok_or_else(stopped)?
        };
        let rehearsed = Box::pin(rehearsing).await;
        if let Some(real) = real {
            real.clean_up().await?;
        }
        if let Some(space) = audit_space {
            space.backend.clean_up().await?;
        }
        rehearsed?;
        scratch.remove()?;
    }
    rehearsal.passed = rehearsal.problems.is_empty();
    if rehearsal.passed {
        ca_pins::save(&state, &rehearsal.contents);
        state.note(|state| state.drilled = Some(wall_clock()));
    }
    note_outcome(&state, CopyKind::Replica, &rehearsal);
    rehearsal.seconds = begun.elapsed().as_secs_f64();
    Ok(rehearsal)
}

/// Rehearses the loss of everything: starts an auth server on the state that a plain restore of `backup` gives.
///
/// # Errors
/// As [`drill`], and those of the backup.
pub(crate) async fn of_backup(
    config: &Config,
    backup: BackupConfig,
    program: AuthServerProgram<'_>,
    stop: CancellationToken,
) -> Result<DrillReport> {
    let begun = Instant::now();
    let refused = |why: String| Error::config(why).during("rehearse a restore");
    program.require().map_err(refused)?;

    let mut gatherer = RecoveryGatherer::new(config, JournalSelection::None, None, Some(backup));
    let chosen =
        Box::pin(gatherer.choose(Wanted::LastGood, ANYWHERE, RecoveryOverrides::default())).await?;
    let HistoryState { reader, log, at } = gatherer.state_of(&chosen)?;
    let (name, source) = (reader.name, reader.src);

    let mut files = log
        .download
        .iter()
        .flat_map(|download| download.files.values());
    let saved_license = files
        .find(|file| file.path.ends_with("license.pem"))
        .cloned();
    if source.layout() != DataLayout::Cluster {
        return Err(refused("the backup holds no Teleport cluster".to_owned()));
    }

    let busy =
        || refused("another `drill` of this pipeline is running; wait until it ends".to_owned());
    let state = StateDir::new(&config.state_dir, &name);
    let scratch = ScratchFolder::new(&state, "drill")?.ok_or_else(busy)?;
    let store = ScratchStore::new(scratch.backend()?);
    let filling = scratch.filling("drill", source, &store);
    let restoring = restore(
        &filling,
        &filling.pipelines[0],
        &log,
        &at,
        RestoreWriteOptions::default(),
        LiveStatus::new(&name),
        stop.clone(),
    );
    Box::pin(restoring)
        .with_subscriber(NoSubscriber::default())
        .await?
        .ok_or_else(stopped)?;

    let route = scratch_route(&filling, &filling.pipelines[0])?;
    let contents = cluster_summary::read(&*route.whole_sink, &*route.codecs()?[1]).await?;
    let mut rehearsal = DrillReport {
        pipeline: format!("the backup of {name}"),
        passed: false,
        problems: contents
            .refusals()
            .into_iter()
            .chain(unusable(&contents))
            .collect(),
        warnings: Vec::from_iter(
            chosen
                .left_out
                .map(|hold| format!("a restore takes an earlier state, because {}", hold.cause())),
        ),
        contents,
        untried: Vec::new(),
        changed_settings: Vec::new(),
        start_seconds: 0.0,
        seconds: 0.0,
    };

    if rehearsal.problems.is_empty() {
        let license = saved_license
            .map(|file| {
                extra_file_backup::restore(&file, &scratch.dir, None)
                    .map(|()| below(&scratch.dir, &file.path))
            })
            .transpose()?;
        let program = AuthServerProgram {
            license: program.license.or(license.as_deref()),
            ..program
        };
        let rehearsing = Box::pin(scratch.rehearse(&filling, store, None, program, &mut rehearsal));
        stop.run_until_cancelled(rehearsing)
            .await
            .ok_or_else(stopped)??;
    }
    scratch.remove()?;

    rehearsal.passed = rehearsal.problems.is_empty();
    note_outcome(&state, CopyKind::Backup, &rehearsal);
    rehearsal.seconds = begun.elapsed().as_secs_f64();
    Ok(rehearsal)
}

/// Keeps a failure for the verdict, until a drill of the same `copy` passes.
fn note_outcome(local: &StateDir, copy: CopyKind, rehearsal: &DrillReport) {
    // A problem may quote the auth server's log, which must not reach a chat or the page.
    let failure = (!rehearsal.passed).then(|| FailedDrill {
        copy,
        at: jiff::Timestamp::now(),
    });

    local.note(|state| {
        state.failed_drills.retain(|earlier| earlier.copy != copy);
        state.failed_drills.extend(failure);
    });
}

fn stopped() -> Error {
    Error::transient("the drill was stopped before its end; its files are removed")
}

impl ScratchFolder {
    /// Returns a configuration whose pipeline `name` copies `source` to `store`.
    fn filling(
        &self,
        name: &str,
        source: Arc<dyn EndpointSettings>,
        store: &ScratchStore,
    ) -> Config {
        let mut fill = PipelineConfig::new(name, source, Arc::clone(&store.settings));
        // Without these, the server cannot act on other systems, such as a chat, a cloud account or a root cluster.
        fill.rules.drop = vec![
            ItemClass::Presence,
            ItemClass::Integrations,
            ItemClass::Clusters,
        ];
        fill.rules.exclude = ["/external_audit_storage/", "/spiffe_federation/"]
            .map(String::from)
            .into();
        Config {
            state_dir: self.dir.join("state"),
            ..Config::new([fill])
        }
    }

    /// Starts an auth server on the scratch copy, and compares the copy's contents before and after the start.
    async fn rehearse(
        &self,
        config: &Config,
        mut scratch: ScratchStore,
        audit: Option<&ScratchAuditTable>,
        program: AuthServerProgram<'_>,
        rehearsal: &mut DrillReport,
    ) -> Result<()> {
        let route = scratch_route(config, &config.pipelines[0])?;
        let store = &route.whole_sink;
        let [_, bodies] = route.codecs()?.clone();
        // Compare with the scratch copy, not the destination: `run` may change the destination at any time.
        let copy = cluster_summary::read(&**store, &*bodies).await?;
        let stored = ClusterSettings::read(&**store, &*bodies).await?;
        let guard = route
            .heartbeats()
            .ok_or_else(|| Error::bug("cannot read heartbeats without a guard"))?;

        scratch
            .storage
            .insert("type".to_owned(), Value::from(scratch.settings.backend().0));
        scratch
            .variables
            .extend(audit.iter().flat_map(|table| table.store.variables.clone()));
        let settings = DrillAuthServer {
            storage: &scratch.storage,
            audit: audit.map(|table| &table.store),
            standby: &config.standby.servers,
            folder: &self.dir,
            cluster: &copy.cluster,
            license: program.license,
            is_readable: |file| File::open(file).is_ok(),
        };
        rehearsal.untried = settings.untried();
        if let Some(file) = &config.standby.file
            && settings.standby.chart().is_none()
            && let Err(why) = self
                .run(program.teleport, &["configure", "--test"], file)
                .await
        {
            rehearsal
                .problems
                .push(format!("Teleport refuses {}: {why}", file.display()));
            return Ok(());
        }

        for is_restart in [false, true] {
            let begun = Instant::now();
            let before = guard.sink_servers().await?;
            let mut server = RunningAuthServer::start(program, &settings, &scratch.variables)?;
            let mut problem = server.until_ready(&guard, &before).await?;
            if !is_restart && problem.is_none() {
                rehearsal.start_seconds = begun.elapsed().as_secs_f64();
                problem = self.sign_and_lock(program).await.err();
                if let (None, Some(table)) = (&problem, audit) {
                    problem = table.until_written().await?;
                }
            }
            if let Some(problem) = problem {
                rehearsal.problems.push(if is_restart {
                    format!("at its second start, {problem}")
                } else {
                    problem
                });
                return Ok(());
            }
        }
        let running = cluster_summary::read(&**store, &*bodies).await?;
        rehearsal.problems.extend(differences(&copy, &running));
        rehearsal
            .warnings
            .extend(created_authorities(&copy, &running));
        // Without the standby's file, the server has reset the settings of the cluster's file to the defaults.
        if !settings.standby.config().is_null() {
            let started = ClusterSettings::read(&**store, &*bodies).await?;
            let mut changes = started.changes_since(&stored);
            changes.retain(|change| settings.has_tokens() || !change.what.starts_with("`tokens`"));
            rehearsal.note_changes(changes);
        }
        Ok(())
    }

    /// Lets the running server sign with the host authority and with the user authority, and then locks that user.
    /// Returns the problem if it does not sign, or signs in spite of the lock.
    async fn sign_and_lock(&self, program: AuthServerProgram<'_>) -> Result<(), String> {
        const USER: &str = "kind: role\nversion: v5\nmetadata: {name: driftless-drill}\n\
            spec: {allow: {logins: [driftless-drill]}}\n---\n\
            kind: user\nversion: v2\nmetadata: {name: driftless-drill}\nspec: {roles: [driftless-drill]}\n";
        const LOCK: &str = "kind: lock\nversion: v2\nmetadata: {name: driftless-drill}\nspec: {target: {user: driftless-drill}}\n";
        // The certificates are real ones, so they name nothing that exists, and expire at once.
        const SIGN_HOST: &str =
            "auth sign --format=openssh --host=driftless-drill.invalid --ttl=1m --overwrite --out";
        const SIGN_USER: &str = "auth sign --user=driftless-drill --ttl=1m --overwrite --out";

        for (name, text) in [("user.yaml", USER), ("lock.yaml", LOCK)] {
            fs::write(self.dir.join(name), text)
                .map_err(|error| format!("cannot write to {}: {error}", self.dir.display()))?;
        }

        for (words, name) in [
            ("create -f", "user.yaml"),
            (SIGN_HOST, "host"),
            (SIGN_USER, "user"),
        ] {
            self.tctl(program, words, name)
                .await
                .map_err(|why| format!("the auth server has signed no certificate: {why}"))?;
        }

        self.tctl(program, "create -f", "lock.yaml")
            .await
            .map_err(|why| format!("the auth server has taken no lock: {why}"))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match self.tctl(program, SIGN_USER, "user").await {
                // The words of `LockInForceAccessDenied`, in Teleport's `lib/services/lock.go`.
                Err(why) if why.contains("lock targeting") => return Ok(()),
                Err(why) => {
                    return Err(format!(
                        "the auth server has failed after a new lock: {why}"
                    ));
                }
                Ok(()) if Instant::now() > deadline => {
                    return Err("the auth server ignores a new lock".to_owned());
                }
                Ok(()) => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Runs a command of `tctl` that ends with the scratch file `name`.
    async fn tctl(
        &self,
        program: AuthServerProgram<'_>,
        words: &str,
        name: &str,
    ) -> Result<(), String> {
        let config = self.dir.join("teleport.yaml").display().to_string();
        let words: Vec<_> = ["-c", &config]
            .into_iter()
            .chain(words.split(' '))
            .collect();
        self.run(
            &program.teleport.with_file_name("tctl"),
            &words,
            &self.dir.join(name),
        )
        .await
    }

    /// Runs one of Teleport's programs, which reads or writes `file`. Returns its last error.
    async fn run(&self, program: &Path, words: &[&str], file: &Path) -> Result<(), String> {
        let mut command = tokio::process::Command::from(isolated(program));
        // A profile of `tsh` in the home folder would lead `tctl` to the real cluster.
        command.env("HOME", &self.dir).args(words).arg(file);

        match tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await {
            Ok(Ok(output)) if output.status.success() && file.exists() => Ok(()),
            Ok(Ok(output)) => Err(last_error(&output.stderr)),
            Ok(Err(error)) => Err(format!(
                "{} does not start: {}",
                program.display(),
                error.kind()
            )),
            Err(_) => Err(format!("no answer within {} s", TIMEOUT.as_secs())),
        }
    }
}

/// A running auth server. Dropping this value stops it.
struct RunningAuthServer {
    process: Child,
    log: PathBuf,
}

impl RunningAuthServer {
    fn start(
        program: AuthServerProgram<'_>,
        settings: &DrillAuthServer<'_>,
        variables: &[(String, String)],
    ) -> Result<Self> {
        let dir = settings.folder;
        let failed = |error: io::Error| {
            Error::transient("cannot start an auth server for the drill").because(error)
        };
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .and_then(|free| free.local_addr())
            .map_err(failed)?;
        let file = dir.join("teleport.yaml");
        let log = dir.join("log");
        let mut private = File::options();
        private.write(true).create(true).truncate(true).mode(0o600);
        let text = settings.config(&port.to_string());
        private
            .open(&file)
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(failed)?;
        let output = File::create(&log).map_err(failed)?;
        let mut command = isolated("sh");
        command
            .envs(variables.iter().cloned())
            .args(["-c", START, "sh"])
            .arg(program.teleport)
            .args(["start", "-c"])
            .arg(&file);

        // Use a separate process group. Otherwise a closing terminal sends SIGHUP, and Teleport restarts itself.
        command.process_group(0);
        command
            .stdin(Stdio::piped())
            .stdout(output.try_clone().map_err(failed)?)
            .stderr(output);
        Ok(Self {
            process: command.spawn().map_err(failed)?,
            log,
        })
    }

    /// Waits until the server has written a heartbeat that is newer than those `before`. Returns the problem if it does
    /// not.
    async fn until_ready(
        &mut self,
        guard: &RunningClusterDetector,
        before: &BTreeMap<String, UnixMicros>,
    ) -> Result<Option<String>> {
        let begun = Instant::now();
        let logged = || last_error(&fs::read(&self.log).unwrap_or_default());
        while begun.elapsed() < TIMEOUT {
            match guard.sink_servers().await {
                Ok(servers)
                    if servers
                        .iter()
                        .any(|(name, until)| before.get(name) < Some(until)) =>
                {
                    return Ok(None);
                }
                Err(error) if !error.kind().is_transient() => return Err(error),
                // The server may have locked its database.
                _ => {}
            }
            if let Ok(Some(status)) = self.process.try_wait() {
                return Ok(Some(format!(
                    "the auth server ended with {status}: {}",
                    logged()
                )));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(Some(format!(
            "the auth server was not ready after {} s: {}",
            TIMEOUT.as_secs(),
            logged()
        )))
    }
}

impl Drop for RunningAuthServer {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let begun = Instant::now();
        while begun.elapsed() < STOP_TIMEOUT && matches!(self.process.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        // Both calls fail if the server has already ended.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Reports the authorities that a drill cannot use, because their keys are in a key management service. A second auth
/// server must not get at that: it deletes the keys that it finds unused.
fn unusable(contents: &ClusterSummary) -> Option<String> {
    let kinds = contents.kept_elsewhere();
    (!kinds.is_empty()).then(|| {
        format!(
            "a drill cannot use the private keys of {}: they are in a key management service",
            kinds.join(", ")
        )
    })
}

/// Reports the authorities that are not those which the pipeline first saw, nor their successors by a rotation.
fn other_pins(state: &StateDir, contents: &ClusterSummary) -> Option<String> {
    let kinds = contents.replaced_since(&ca_pins::known(state)?).join(", ");
    (!kinds.is_empty()).then(|| {
        format!(
            "these authorities are not those that the pipeline first saw, and no rotation explains it: {kinds}; if you \
             have replaced them on purpose, remove {}",
            state.file(state_dir::STATE).display()
        )
    })
}

/// Compares the cluster before (`copy`) and after (`running`) the server's start. Returns one sentence per difference.
fn differences(copy: &ClusterSummary, running: &ClusterSummary) -> Vec<String> {
    let mut all = Vec::new();
    if copy.cluster != running.cluster {
        all.push(format!(
            "the auth server runs the cluster {}, not {}",
            running.cluster, copy.cluster
        ));
    }
    all.extend(
        running
            .replaced_since(copy)
            .iter()
            .map(|kind| format!("the auth server has changed the {kind} authority")),
    );
    let users = |contents: &ClusterSummary| {
        contents
            .classes
            .get(ItemClass::Users.name())
            .copied()
            .unwrap_or_default()
    };
    // Users of a single sign-on expire, so a few may be missing.
    if users(running) < users(copy) / 2 {
        all.push(format!(
            "the auth server has {} users, and the replica has {}",
            users(running),
            users(copy)
        ));
    }
    all
}

/// Returns a warning if the server has created types of authorities that the copy lacked.
fn created_authorities(copy: &ClusterSummary, running: &ClusterSummary) -> Option<String> {
    let new = running
        .authorities
        .iter()
        .filter(|one| !copy.authorities.iter().any(|known| known.kind == one.kind));
    let kinds: Vec<&str> = new.map(|one| one.kind.as_str()).collect();
    (!kinds.is_empty()).then(|| {
        format!(
            "the auth server created these certificate authorities, which the replica lacks: {}; that is normal if its \
             version is newer than that of your cluster",
            kinds.join(", ")
        )
    })
}

/// Returns the end of a log, from its last error on.
fn last_error(log: &[u8]) -> String {
    let log = String::from_utf8_lossy(log);
    let log = log.trim_end();
    let begin = log
        .rfind("ERROR")
        .or_else(|| log.rfind('\n'))
        .unwrap_or_default();
    // Leave out line ends and colours.
    let words = log[begin..]
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    let plain = words
        .split('\x1b')
        .enumerate()
        .map(|(index, part)| match part.split_once('m') {
            Some((_, rest)) if index > 0 => rest,
            _ => part,
        });
    plain.flat_map(str::chars).take(SHOWN).collect()
}
