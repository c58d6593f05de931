//! The command-line program around the library: arguments, output and exit code.
//!
//! `commands` returns values and prints nothing. This module prints the values. Only `print.rs` writes to stdout; logs,
//! progress and errors go to stderr.

pub mod args;
#[cfg(feature = "sqlite")]
mod demo;
pub mod exit;
mod failover;
mod history;
pub mod http;
mod init;
#[cfg(feature = "journal")]
mod journal;
mod manual;
mod page;
#[cfg(feature = "journal")]
mod past;
pub mod print;
pub mod progress;
pub mod signals;
mod watch;
mod work;

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Parser as _;

use crate::commands;
use crate::config::{self, Config};
use crate::error::{Error, Result};
use crate::model::{Level, Slice};
use crate::telemetry::{self, Format};
use args::{Cli, Command, LogFormat, Output, Overwrite, Target};
pub use exit::Exit;
use print::Printer;
use watch::Screen;

/// LIMIT: how long a finished command waits for calls that nothing needs any more, and that cannot be cancelled: the
/// lookup of a name in a lost region, or a read from its file system.
const SHUTDOWN: Duration = Duration::from_millis(250);

/// Runs the program: parses the command line, does the work, reports an error, and returns the exit code.
pub fn main() -> Exit {
    let Cli { command, output } = match Cli::try_parse() {
        Ok(cli) => cli,
        // clap also returns the texts of `--help` and `--version` as errors, but prints them to stdout.
        Err(error) => {
            drop(error.print());
            return if error.use_stderr() { Exit::Usage } else { Exit::Done };
        }
    };
    exit::install_panic_hook(output.json);
    start_logs(output);
    keep_memory_private();
    let done = block_on(run(&command, Printer { json: output.json }));
    done.unwrap_or_else(|error| exit::report(&error, output.json))
}

fn start_logs(output: Output) {
    let format = if output.log_format == LogFormat::Json { Format::Json } else { Format::Text };
    telemetry::start_logs(output.verbose, format, std::io::stderr().is_terminal(), || progress::Stderr);
}

/// Hides this process's memory, which holds secrets, from core dumps, and from other processes of the same user.
fn keep_memory_private() {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};
    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "cannot disable core dumps, which would contain keys and values");
    }
}

/// Starts the runtime and its threads, and runs a command.
fn block_on(command: impl Future<Output = Result<Exit>>) -> Result<Exit> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_name("driftless").build();
    let runtime = runtime.map_err(|error| Error::transient("cannot start the runtime").because(error))?;
    runtime.spawn(telemetry::waits::log_long_waits());
    let done = runtime.block_on(command);
    runtime.shutdown_timeout(SHUTDOWN);
    done
}

async fn run(command: &Command, printer: Printer) -> Result<Exit> {
    match command {
        Command::Init(options) => init::run(options, printer).map(|()| Exit::Done),
        Command::Status(status) => watch(&load(&status.target)?, status.watch, printer).await,
        Command::Check(options) => check(&load(&options.target)?, options.print_iam, printer).await,
        Command::Promote(options) => failover::promote(refuse_topics(load(&options.target)?)?, options, printer).await,
        #[cfg(feature = "sqlite")]
        Command::Drill(options) => {
            failover::drill(&require_rows(refuse_topics(load(&options.target)?)?)?, options, printer).await
        }
        #[cfg(not(feature = "sqlite"))]
        Command::Drill(_) => Err(Error::config("cannot run a drill: this build lacks the feature `sqlite`")),
        Command::Gate(options) => {
            failover::gate(&require_rows(refuse_topics(load(&options.target)?)?)?, options, printer).await
        }
        Command::Reverse(target) => failover::reverse(target, &refuse_topics(load(target)?)?, printer).await,
        Command::Forget(target) => failover::forget(&load(target)?, printer).await,
        Command::DropSlot(target) => {
            let dropped =
                commands::drop_slot::drop_slot(&require_rows(load(target)?)?, !target.pipelines.is_empty()).await?;
            dropped.iter().try_for_each(|dropped| printer.dropped(dropped))?;
            Ok(if dropped.iter().any(|dropped| dropped.stays) { Exit::Failed } else { Exit::Done })
        }
        Command::Capture(target) => {
            commands::capture::capture(&require_rows(load(target)?)?, &signals::listen()?).await.map(|()| Exit::Done)
        }
        Command::Run(options) => work::run(options, printer).await,
        Command::Clone(options) => work::clone(options, printer).await,
        #[cfg(feature = "journal")]
        Command::Replay(options) => past::replay(options, printer).await,
        #[cfg(feature = "journal")]
        Command::Restore(options) => past::restore(options, printer).await,
        #[cfg(not(feature = "journal"))]
        Command::Replay(_) | Command::Restore(_) => {
            Err(Error::config("cannot restore or replay: this build of driftless lacks the feature `journal`"))
        }
        Command::Verify(options) => work::compare(options, printer).await,
        #[cfg(feature = "journal")]
        Command::Journal(what) => journal::run(what, printer),
        #[cfg(not(feature = "journal"))]
        Command::Journal(_) => Err(Error::config("cannot read a journal: this build lacks the feature `journal`")),
        Command::Completions { shell } => manual::completions(*shell, printer).map(|()| Exit::Done),
        Command::Man { dir } => manual::pages(dir).map(|()| Exit::Done),
        #[cfg(feature = "sqlite")]
        Command::Demo(options) => demo::run(options, printer).await,
        #[cfg(not(feature = "sqlite"))]
        Command::Demo(_) => Err(Error::config("cannot run the demo: this build lacks the feature `sqlite`")),
    }
}

/// Prints the findings of `check`. With `print_iam`, prints only the IAM policies.
async fn check(config: &Config, print_iam: bool, printer: Printer) -> Result<Exit> {
    if print_iam {
        commands::check::policies(config)?.iter().try_for_each(|policy| printer.policy(policy))?;
        return Ok(Exit::Done);
    }
    let findings = commands::check::check(config).await;
    let wrong = findings.iter().any(|finding| finding.severity == Level::Error);
    printer.findings(findings)?;
    Ok(if wrong { Exit::Failed } else { Exit::Done })
}

/// Shows the status of every pipeline: once, or every second until stopped if `again` is true.
async fn watch(config: &Config, again: bool, printer: Printer) -> Result<Exit> {
    if !again {
        let (views, known) = commands::status::status(config).await;
        printer.status(&views)?;
        return known.map(|()| Exit::Done);
    }
    let mut stop = signals::listen_quietly()?;
    let mut screen = Screen::default();
    loop {
        // Ignore the error: the table marks the status as unknown, and the next refresh tries again.
        let (views, _) = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return Ok(Exit::Done),
            looked = commands::status::status(config) => looked,
        };
        if !printer.draw(&views, &mut screen)? {
            return Ok(Exit::Done);
        }
        let pause = tokio::time::timeout(Duration::from_secs(1), stop.wait_for(|stop| *stop));
        if pause.await.is_ok() {
            return Ok(Exit::Done);
        }
    }
}

/// Reads the configuration like [`load`], and adds the options `--overwrite-live-cluster` and `--replace-copy`.
fn load_to_write(target: &Target, overwrite: Overwrite, replace_copy: bool) -> Result<Config> {
    Ok(Config { overwrite_live_cluster: overwrite.overwrite_live_cluster, replace_copy, ..load(target)? })
}

/// Fails if none of the chosen pipelines copies a database. Commands that cannot work on objects call this.
fn require_rows(config: Config) -> Result<Config> {
    if config.pipelines.is_empty() {
        return Err(Error::config(format!(
            "cannot use pipeline {}: it copies objects, and this command works only on a database; choose another \
             pipeline",
            config.names().join(", ")
        )));
    }
    Ok(config)
}

/// Fails if one of the chosen pipelines writes or reads a topic. The failover commands call it.
fn refuse_topics(config: Config) -> Result<Config> {
    match config.pipelines.iter().find(|pipeline| pipeline.has_topic()) {
        None => Ok(config),
        Some(pipeline) => Err(Error::config(format!(
            "cannot fail over pipeline {}: this command does not support Kafka; choose other pipelines with \
             `-p`, or follow the steps in docs/kafka.md",
            Slice::pipeline(&pipeline.name)
        ))),
    }
}

/// Reads the configuration, and keeps only the pipelines that the user has chosen.
fn load(target: &Target) -> Result<Config> {
    let mut config = config::load(&target.config)?;
    for note in &config.notes {
        tracing::info!("{note}");
    }
    for name in &target.pipelines {
        let known = config.names();
        if !known.iter().any(|known| Slice::pipeline(known) == name) {
            let mut known: Vec<_> = known.into_iter().map(Slice::pipeline).collect();
            known.dedup();
            return Err(Error::config(format!(
                "cannot find pipeline {name:?}: the file has only {}",
                known.join(", ")
            )));
        }
    }
    if !target.pipelines.is_empty() {
        config.pipelines.retain(|pipeline| target.pipelines.iter().any(|name| name == Slice::pipeline(&pipeline.name)));
        config.object_pipelines.retain(|pipeline| target.pipelines.contains(&pipeline.name));
    }
    Ok(config)
}
