//! The command-line program around the library: arguments, output and exit code.
//!
//! The library returns values and prints nothing. This module prints the values. Only `result_printer.rs` writes to stdout;
//! logs, progress and errors go to stderr.

mod allocator;
mod args;
mod backup_command;
mod command_receipts;
mod confirm;
#[cfg(feature = "sqlite")]
mod demo;
mod exit_codes;
mod failover_commands;
mod history_commands;
mod history_source;
mod init_command;
mod journal_command;
mod man_pages;
mod message;
mod page;
mod progress;
mod replay_command;
mod replay_parts;
mod replication_commands;
mod restore;
mod result_printer;
mod run_as_owner;
mod signals;
mod status_server;
mod status_watch;
mod systemd;
mod tail_command;
mod telemetry;
mod test_cluster_filters;

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use args::{
    CheckArgs, Cli, CliCommand, ConfigArgs, ConfigOrUrisArgs, HistorySourceArgs, InitArgs,
    LogFormat, OutputArgs, OverwriteArgs, ReplicationArgs, StatusArgs,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::FindingSeverity;
use driftless_core::telemetry::wait_registry;
use driftless_engine::write_admission::Overrides;
use history_source::OpenedHistorySource;
use result_printer::ResultPrinter;
use rustix::process::geteuid;
use status_watch::StatusWatchScreen;

use self::telemetry::LogLineFormat;
use crate::config::{self, Config, PipelineConfig};
use crate::sites::replication_direction;
use crate::state_dir::StateDir;
use crate::{CheckResult, ProtectionLevel, Replicator};

pub use exit_codes::ProgramExitCode;

/// LIMIT: how long a finished command waits for calls that nothing needs any more, and that cannot be cancelled: the
/// lookup of a name in a lost region, or a read from its file system.
const SHUTDOWN: Duration = Duration::from_millis(250);

/// Runs the program: parses the command line, does the work, reports an error, and returns the exit code.
pub fn main() -> ProgramExitCode {
    allocator::shorten_purge_delay();

    let Cli {
        command, output, ..
    } = match Cli::read() {
        Ok(cli) => cli,
        // clap also returns the texts of `--help` and `--version` as errors, but prints them to stdout.
        Err(error) => {
            drop(error.print());
            return if error.use_stderr() {
                ProgramExitCode::Usage
            } else {
                ProgramExitCode::Done
            };
        }
    };
    exit_codes::install_panic_hook(output.json);
    start_logs(output);
    keep_memory_private();
    let started_as = geteuid();
    let done = run(
        &command,
        ResultPrinter {
            json: output.json,
            verbose: output.verbose > 0,
        },
    );
    if geteuid() != started_as && !matches!(done, Ok(ProgramExitCode::Done)) {
        tracing::info!(
            "this command ran as {}, who owns `state_dir` or its folder",
            run_as_owner::name(geteuid().as_raw())
        );
    }
    done.unwrap_or_else(|error| exit_codes::report(&error, output.json))
}

fn start_logs(output: OutputArgs) {
    let format = if output.log_format == LogFormat::Json {
        LogLineFormat::Json
    } else {
        LogLineFormat::Text
    };
    telemetry::start_logs(
        output.verbose,
        format,
        message::TerminalStyle::of(std::io::stderr()).has_colour,
        || progress::ProgressAwareStderr,
    );
}

/// Hides this process's memory, which holds secrets, from core dumps; on Linux also from other processes of its user.
fn keep_memory_private() {
    use rustix::process;

    #[cfg(target_os = "linux")]
    let hidden = process::set_dumpable_behavior(process::DumpableBehavior::NotDumpable);
    #[cfg(not(target_os = "linux"))]
    let hidden = process::setrlimit(
        process::Resource::Core,
        process::Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    );

    if let Err(error) = hidden {
        tracing::warn!(%error, "cannot disable core dumps, which would contain keys and values");
    }
}

/// Starts the runtime and its threads, and runs a command.
fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("driftless")
        .build();
    let runtime = runtime.map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::transient(exit_codes::thread_refused(error)),
        _ => Error::transient("cannot start the runtime").because(error),
    })?;
    runtime.spawn(wait_registry::log_long_waits());
    #[cfg(feature = "sqlite")]
    runtime.spawn(signals::suspend_between_reads());

    // ORDERING: SeqCst for both, see the panic hook.
    exit_codes::IS_RUNTIME_GONE.store(false, Ordering::SeqCst);
    let done = runtime.block_on(command);
    exit_codes::IS_RUNTIME_GONE.store(true, Ordering::SeqCst);
    runtime.shutdown_timeout(SHUTDOWN);
    done
}

/// Runs a command. [`load`] may change the user, so it must come before [`block_on`].
fn run(command: &CliCommand, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let to_write = |options: &ReplicationArgs| {
        load_to_write(
            &options.sides,
            options.overwrite,
            options.replace_copy,
            options.takeover,
        )
    };
    match command {
        CliCommand::Init(options) if options.reverse => reverse(options, printer),
        CliCommand::Init(options) => {
            init_command::run(options, printer).map(|()| ProgramExitCode::Done)
        }
        CliCommand::Status(options) => {
            block_on(status(&as_the_service(&options.sides)?, options, printer))
        }
        CliCommand::Check(options) => block_on(check(
            &Replicator::new(load_sides(&options.sides)?)?,
            options,
            printer,
        )),
        CliCommand::Promote(options) => {
            let keys = history_source::identity(options.identity.as_deref())?;
            let sides = &options.sides;
            let mut config = match options.source_lost || options.at.is_some() {
                true if sides.src.is_none() => load_without_source(&sides.target)?,
                _ => load_sides(sides)?,
            };
            config.standby.operator_role = options
                .operator_role
                .clone()
                .or(config.standby.operator_role);
            block_on(Box::pin(failover_commands::promote(
                &Replicator::new(config)?,
                options,
                keys,
                printer,
            )))
        }
        CliCommand::Resume(options) => block_on(failover_commands::resume(
            &replacing(&options.sides, options.replace_copy)?,
            options.assume.into(),
            printer,
        )),
        CliCommand::Failback(options) => block_on(failover_commands::failback(
            &permitted(
                &options.sides,
                Overrides {
                    replace_copy: options.replace_copy,
                    servers_stopped: options.servers_stopped,
                    ..Overrides::default()
                },
            )?,
            options.print_iam,
            printer,
        )),
        #[cfg(feature = "sqlite")]
        CliCommand::Drill(options) => block_on(Box::pin(failover_commands::drill(
            &OpenedHistorySource::load(&options.archive, load)?,
            options,
            printer,
        ))),
        #[cfg(not(feature = "sqlite"))]
        CliCommand::Drill(_) => Err(Error::config(
            "cannot run a drill: this build lacks the feature `sqlite`",
        )),
        CliCommand::Gate(options) => block_on(failover_commands::gate(
            &require_rows(load_without_source(&options.target)?.without_captures()?)?,
            options,
            printer,
        )),
        CliCommand::Forget(options) if options.slot_only => block_on(drop_slot(
            &require_rows(replication_direction::as_cached(&load_sides(
                &options.sides,
            )?)?)?,
            &options.sides.target,
            printer,
        )),
        CliCommand::Forget(options) => block_on(failover_commands::forget(
            &Replicator::new(load_sides(&options.sides)?)?,
            options.assume.into(),
            printer,
        )),
        CliCommand::Backup(options) => backup_command::run(options, printer),
        CliCommand::Run(options) => block_on(replication_commands::run(
            &Replicator::new(to_write(options)?)?,
            options,
            printer,
        )),
        CliCommand::Clone(options) => block_on(replication_commands::clone(
            &Replicator::new(to_write(options)?)?,
            printer,
        )),
        CliCommand::Replay(options) => block_on(Box::pin(replay_command::replay(
            load_for_history(&options.archive, options.overwrite)?,
            options,
            printer,
        ))),
        CliCommand::Restore(options) => {
            // `src` and `dst` mean those of this machine's configuration, if it has one.
            let mut source = options.archive.clone();
            let file = &mut source.target.config;
            if matches!(options.to.as_deref(), Some("src" | "dst")) && file.path().exists() {
                file.given = Some(file.path().to_owned());
            }
            let archive = load_for_history(&source, options.overwrite)?;
            block_on(Box::pin(restore::run(archive, options, printer)))
        }
        CliCommand::Verify(options) => {
            let config = load_to_write(
                &options.sides,
                options.overwrite,
                options.replace_copy,
                options.takeover,
            )?;
            block_on(replication_commands::compare(
                &Replicator::new(config)?,
                options,
                printer,
            ))
        }
        CliCommand::Tail(options) => block_on(tail_command::run(options, printer)),
        CliCommand::History(options) => history_commands::history(options, printer),
        CliCommand::Show(options) => history_commands::show(options, printer),
        CliCommand::Journal(what) => journal_command::run(what, printer),
        CliCommand::Schema => printer
            .text(include_str!("../../packaging/clone.schema.json"))
            .map(|()| ProgramExitCode::Done),
        CliCommand::Completions { shell } => {
            man_pages::completions(*shell, printer).map(|()| ProgramExitCode::Done)
        }
        CliCommand::Man { dir } => man_pages::pages(dir).map(|()| ProgramExitCode::Done),
        #[cfg(feature = "sqlite")]
        CliCommand::Demo(options) => block_on(demo::run(options, printer)),
        #[cfg(not(feature = "sqlite"))]
        CliCommand::Demo(_) => Err(Error::config(
            "cannot run the demo: this build lacks the feature `sqlite`",
        )),
    }
}

fn reverse(options: &InitArgs, printer: ResultPrinter) -> Result<ProgramExitCode> {
    let target = &ConfigArgs {
        config: options.config.clone(),
        pipelines: options.pipelines.clone(),
    };
    let all = read(target, config::load)?;
    let text = crate::commands::reverse_config::reverse(target.config.path(), &target.pipelines);

    // Only that thread changes its user: only root may be able to write beside the configuration.
    let check = || block_on(failover_commands::refuse_replicas(&enter(all, target)?));
    std::thread::scope(|scope| scope.spawn(check).join())
        .map_err(|_| Error::bug("cannot ask the destinations"))??;
    failover_commands::write_like(
        target.config.path(),
        options.output.as_deref(),
        &text?,
        printer,
    )
    .map(|()| ProgramExitCode::Done)
}

async fn drop_slot(
    config: &Config,
    target: &ConfigArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    let dropped =
        crate::commands::drop_slot::drop_slot(config, !target.pipelines.is_empty()).await?;
    dropped
        .iter()
        .try_for_each(|dropped| printer.dropped(dropped))?;
    Ok(if dropped.iter().any(|dropped| dropped.stays) {
        ProgramExitCode::Failed
    } else {
        ProgramExitCode::Done
    })
}

/// Prints the findings of `check`. With `print_iam`, prints only the IAM policies.
async fn check(
    replicator: &Replicator,
    options: &CheckArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    if options.print_iam {
        crate::commands::iam_policies::policies(&[replicator.config()])?
            .iter()
            .try_for_each(|policy| printer.policy(policy))?;
        return Ok(ProgramExitCode::Done);
    }
    let mut findings = replicator.oriented().await?.check().await;
    if options.test_notify {
        findings.extend(replicator.test_notify().await);
    }

    let file = options.sides.target.config.path();
    let unreadable = run_as_owner::unreadable_files(file, &replicator.config().referenced_files);
    findings.extend(unreadable.into_iter().map(|finding| CheckResult {
        name: replicator.config().names().join(", "),
        side: String::new(),
        severity: finding.level,
        what: finding.what,
        advice: finding.advice,
    }));

    let wrong = findings
        .iter()
        .any(|finding| finding.severity == FindingSeverity::Error);
    printer.findings(findings)?;
    Ok(if wrong {
        ProgramExitCode::Failed
    } else {
        ProgramExitCode::Done
    })
}

/// Shows the verdict and the status of every pipeline: once, or every second until stopped.
async fn status(
    replicator: &Replicator,
    options: &StatusArgs,
    printer: ResultPrinter,
) -> Result<ProgramExitCode> {
    if !options.watch {
        let (views, known) = Box::pin(replicator.report()).await;
        printer.status(&views)?;

        let is_wanting = options.check && views.verdict.level != ProtectionLevel::Protected;
        return known.map(|()| {
            if is_wanting {
                ProgramExitCode::Failed
            } else {
                ProgramExitCode::Done
            }
        });
    }

    let stop = signals::listen_quietly()?;
    let mut screen = StatusWatchScreen::default();
    loop {
        // Ignore the error: the table marks the status as unknown, and the next refresh tries again.
        let (views, _) = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(ProgramExitCode::Done),
            looked = Box::pin(replicator.report()) => looked,
        };
        if !printer.draw(&views, &mut screen)? {
            return Ok(ProgramExitCode::Done);
        }
        let pause = tokio::time::timeout(Duration::from_secs(1), stop.cancelled());
        if pause.await.is_ok() {
            return Ok(ProgramExitCode::Done);
        }
    }
}

/// Reads the configuration like [`load`], and adds what the command line allows.
fn load_to_write(
    sides: &ConfigOrUrisArgs,
    overwrite: OverwriteArgs,
    replace_copy: bool,
    takeover: bool,
) -> Result<Config> {
    let OverwriteArgs {
        overwrite_live_cluster,
    } = overwrite;
    let permissions = Overrides {
        overwrite_live_cluster,
        replace_copy,
        takeover,
        ..Overrides::default()
    };
    let config = load_sides(sides)?;
    if let (Some(src), Some(dst)) = (&sides.src, &sides.dst) {
        let explained = config::uri_config::explain_layout(&config, src, dst);
        for line in block_on(Box::pin(explained))? {
            result_printer::tell(&line);
        }
    }
    Ok(Config {
        permissions,
        ..config
    })
}

/// Opens the pipelines for a command whose only permission is `--replace-copy`.
fn replacing(sides: &ConfigOrUrisArgs, replace_copy: bool) -> Result<Replicator> {
    let permissions = Overrides {
        replace_copy,
        ..Overrides::default()
    };
    permitted(sides, permissions)
}

fn permitted(sides: &ConfigOrUrisArgs, permissions: Overrides) -> Result<Replicator> {
    Replicator::new(Config {
        permissions,
        ..require_rows(load_sides(sides)?)?
    })
}

/// Reads the configuration of `restore` or `replay`.
fn load_for_history(
    args: &HistorySourceArgs,
    overwrite: OverwriteArgs,
) -> Result<OpenedHistorySource> {
    let mut archive = OpenedHistorySource::load(args, |target| require_rows(load(target)?))?;
    archive.config.permissions.overwrite_live_cluster = overwrite.overwrite_live_cluster;
    Ok(archive)
}

/// Fails if none of the chosen pipelines copies a database. Commands that cannot work on objects call this.
fn require_rows(config: Config) -> Result<Config> {
    if config.sources().next().is_none() {
        return Err(Error::config(format!(
            "cannot use pipeline {}: it copies objects, and this command works only on a database; choose another \
             pipeline",
            config.names().join(", ")
        )));
    }
    Ok(config)
}

/// Opens the pipelines for a command that tells an operator why the service does not run.
fn as_the_service(sides: &ConfigOrUrisArgs) -> Result<Replicator> {
    let config = load_sides(sides)?;
    for finding in
        run_as_owner::unreadable_files(sides.target.config.path(), &config.referenced_files)
    {
        tracing::warn!("{}: {}", finding.what, finding.advice);
    }
    Replicator::new(config)
}

/// Like [`load`], unless two URIs stand in for the file.
fn load_sides(ConfigOrUrisArgs { target, src, dst }: &ConfigOrUrisArgs) -> Result<Config> {
    let (Some(src), Some(dst)) = (src, dst) else {
        return load(target);
    };
    // A URI may hold a password.
    message::advise_with("SRC DST".to_owned());

    // Its threads have ended before `enter` changes the user.
    let config = block_on(Box::pin(config::uri_config::between(src, dst)))?;
    enter(config, target)
}

/// Calls [`read`] and [`enter`].
fn load(target: &ConfigArgs) -> Result<Config> {
    enter(read(target, config::load)?, target)
}

/// The same for a command that must work when `src` has lost its secrets.
fn load_without_source(target: &ConfigArgs) -> Result<Config> {
    enter(read(target, config::load_without_source)?, target)
}

/// Reads the configuration of all pipelines.
fn read(target: &ConfigArgs, load: fn(&Path) -> Result<Config>) -> Result<Config> {
    if target.config.given.is_none() && matches!(target.config.path().try_exists(), Ok(false)) {
        return Err(
            Error::config(format!("cannot find {}", target.config.path().display()))
                .with_remedy("To name your configuration, add", "-c FILE")
                .with_remedy("Write one", "driftless init --help"),
        );
    }
    if let Some(option) = target.config.option() {
        message::advise_with(option);
    }

    let config = load(target.config.path())?;
    for note in &config.notes {
        tracing::info!("{note}");
    }
    Ok(config)
}

/// Keeps only the pipelines that the user has chosen, becomes the owner of their state, and checks that state.
fn enter(mut config: Config, target: &ConfigArgs) -> Result<Config> {
    config.select(&target.pipelines)?;
    allocator::fit_to(config.memory);

    let has_others = |leader: &PipelineConfig| !config.selector(leader.cluster_name()).is_empty();
    if !target.pipelines.is_empty() && config.leaders().into_iter().any(has_others) {
        let options = target.pipelines.iter().map(|name| format!(" -p {name}"));
        message::advise_pipelines_with(options.collect());
    }

    // A pipeline may read the journal in the folder of another one.
    let shared: Vec<_> = config
        .sources()
        .flat_map(|one| one.shares.into_iter().chain([one.reader]))
        .collect();
    let names = config
        .names()
        .into_iter()
        .chain(shared.iter().map(String::as_str));
    let folders: Vec<_> = names
        .map(|name| StateDir::new(&config.state_dir, name))
        .collect();
    run_as_owner::become_owner(&config.state_dir, &folders, target.config.path())?;
    run_as_owner::warn_of_other_writers(target.config.path());
    // A change of the user resets this setting.
    keep_memory_private();
    folders.iter().try_for_each(StateDir::refuse_links)?;
    Ok(config)
}
