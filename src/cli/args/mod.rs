//! The command line: clap types only, no decisions.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use clap::{
    ArgAction, ArgGroup, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    ValueEnum,
};
use clap_complete::Shell;
use driftless_teleport::change_freeze::shell_word;

mod backup_args;
mod failover_args;
mod history_args;

pub(crate) use self::backup_args::{BackupArgs, BackupCommand, HistorySourceArgs, TimelineArg};
pub(crate) use self::failover_args::{
    DrillArgs, FailbackArgs, ForgetArgs, GateArgs, PromoteArgs, ResumeArgs,
};
pub(crate) use self::history_args::{HistoryArgs, ShowArgs};

/// The commands in `--help`, by the time at which an operator needs them.
const GROUPS: [(&str, &[&str]); 4] = [
    ("Set up", &["demo", "init", "check", "drill", "completions"]),
    ("Run", &["run", "clone", "backup", "replay", "forget"]),
    (
        "Recover",
        &["promote", "resume", "restore", "show", "failback", "gate"],
    ),
    (
        "Inspect",
        &["status", "verify", "tail", "history", "journal"],
    ),
];

/// The end of `--help`.
const EXAMPLES: &str = "\
What happened?
  The region is gone       driftless promote --wait
  The backend was wiped    driftless promote --wait
  Both regions are gone    driftless restore --from URI --identity FILE --to URI
  Roles were deleted       driftless show --changed --at 10m --with-secrets | tctl create -f

Exit codes: 0 done, 1 failed, 2 refused, 3 another process has taken over,
4 the sides differ, or the journal or backup is damaged.";

/// Joins the arguments that name a resource. As for `tctl`, they are `role/dev`, `role dev` or `scoped_role /staging::dev`.
pub(crate) fn selector(words: &[String]) -> Option<String> {
    match words {
        [kind, name] if name.starts_with('/') => Some(format!("{kind} {name}")),
        [] => None,
        _ => Some(words.join("/")),
    }
}

pub(crate) const CONFIG_VARIABLE: &str = "DRIFTLESS_CONFIG";
const DEFAULT_CONFIG: &str = "/etc/driftless/clone.yaml";

/// The end of `init --help`.
const INIT: &str = "\
Warns about each backend that it cannot copy, and says why. Connects to nothing, except with --reverse.

--reverse is for a region that is gone for good: it swaps `src` and `dst`; then change `dst`. To return to the old \
backend, use `failback`.

Examples:
  driftless init --helm-values values.yaml --standby us-west-2 --enable-streams -o clone.yaml
  driftless init --helm-values values.yaml --standby standby-values.yaml -o clone.yaml
  driftless init --teleport-config /etc/teleport.yaml --standby /mnt/standby -o clone.yaml
  driftless init --teleport-config /etc/teleport.yaml --standby us-west-2 \\
      --to postgresql://teleport@db-2/teleport_backend \\
      --to-audit postgresql://teleport@db-2/teleport_audit -o clone.yaml";

/// Each feature, and whether this build has it.
const FEATURES: [(&str, bool); 8] = [
    ("buckets", cfg!(feature = "buckets")),
    ("dynamodb", cfg!(feature = "dynamodb")),
    ("etcd", cfg!(feature = "etcd")),
    ("files", cfg!(feature = "files")),
    ("firestore", cfg!(feature = "firestore")),
    ("kafka", cfg!(feature = "kafka")),
    ("postgresql", cfg!(feature = "postgresql")),
    ("sqlite", cfg!(feature = "sqlite")),
];

/// Returns the version, the commit, and the features of this build.
pub(crate) fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let features: Vec<&str> = FEATURES
            .iter()
            .filter(|(_, is_there)| *is_there)
            .map(|(name, _)| *name)
            .collect();
        let commit = option_env!("DRIFTLESS_BUILT_FROM").unwrap_or("debug build");
        format!(
            "{} ({commit}) with {}",
            env!("CARGO_PKG_VERSION"),
            features.join(", ")
        )
    });
    &VERSION
}

/// Disaster recovery for a self-hosted Teleport cluster
#[derive(Debug, Parser)]
#[command(name = "driftless", version = version(), propagate_version = true)]
#[command(after_help = EXAMPLES, max_term_width = 80)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: CliCommand,
    /// How to show results and logs.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Lets `-c` come before the command. clap passes the value on to the command's own [`ConfigArgs`].
    #[command(flatten)]
    _config: ConfigFileArg,
}

impl Cli {
    /// Reads the arguments of the process. clap has no headings for commands, so this writes their part of `--help`.
    pub(crate) fn read() -> Result<Self, clap::Error> {
        let all = Self::command();
        let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
        let header = *all.get_styles().get_header();
        let literal = *all.get_styles().get_literal();
        for (group, names) in GROUPS {
            template += &format!("\n{header}{group}:{header:#}\n");
            for (name, about) in names
                .iter()
                .filter_map(|name| Some((name, all.find_subcommand(name)?.get_about()?)))
            {
                template += &format!("  {literal}{name:11}{literal:#}  {about}\n");
            }
        }
        template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
        Self::from_arg_matches(&all.help_template(template).try_get_matches()?)
    }
}

/// The option `-c`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConfigFileArg {
    /// Configuration file [default: /etc/driftless/clone.yaml]
    #[arg(
        short = 'c',
        long = "config",
        global = true,
        value_name = "FILE",
        env = CONFIG_VARIABLE
    )]
    pub given: Option<PathBuf>,
}

impl ConfigFileArg {
    pub(crate) fn path(&self) -> &Path {
        self.given.as_deref().unwrap_or(Path::new(DEFAULT_CONFIG))
    }

    /// Returns the option as a shell takes it, unless the next command finds this file without it.
    pub(crate) fn option(&self) -> Option<String> {
        let usual = std::env::var_os(CONFIG_VARIABLE).unwrap_or_else(|| DEFAULT_CONFIG.into());
        let path = Some(self.path()).filter(|path| *path != usual)?;
        Some(format!("-c {}", shell_word(&path.display().to_string())))
    }
}

/// Options that every command has: the format of results and logs.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct OutputArgs {
    /// Write results to stdout as JSON, one object per line; logs stay on stderr
    #[arg(long, global = true)]
    pub json: bool,
    /// Log more to stderr; -vv logs everything
    #[arg(short, long, action = ArgAction::Count, global = true)]
    pub verbose: u8,
    /// Format of the log lines on stderr, text by default
    #[arg(long, value_enum, default_value_t = LogFormat::Text, global = true, value_name = "text|json")]
    #[arg(hide_possible_values = true, hide_default_value = true)]
    pub log_format: LogFormat,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// The configuration file, and the pipelines to use from it.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConfigArgs {
    /// Which file.
    #[command(flatten)]
    pub config: ConfigFileArg,
    /// Only the pipeline of this name; may be given several times
    #[arg(short, long = "pipeline", global = true, value_name = "NAME")]
    pub pipelines: Vec<String>,
}

/// A configuration file, or the two sides of one pipeline.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConfigOrUrisArgs {
    /// Which configuration, if there are no URIs.
    #[command(flatten)]
    pub target: ConfigArgs,
    /// The source, in place of a file: postgresql://…, etcd://HOST/PREFIX, dynamodb://TABLE?region=…, firestore://… or
    /// sqlite:///DIR
    #[arg(requires = "dst")]
    pub src: Option<String>,
    /// The destination, likewise
    pub dst: Option<String>,
}

/// Options of `tail`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TailArgs {
    /// postgresql://…, etcd://HOST/PREFIX, dynamodb://TABLE?region=…, firestore://… or sqlite:///DIR
    pub src: String,
    /// Only these items: a kind (role), a resource (role/dev), a table (public.orders), or a prefix of keys
    #[arg(num_args = 1..=2)]
    pub what: Vec<String>,
    /// Also print the values and names that may be Teleport's secrets
    #[arg(long)]
    pub with_secrets: bool,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Write the configuration from teleport.yaml or Helm values
    #[command(after_help = INIT)]
    Init(InitArgs),
    /// Copy everything once, then exit
    #[command(after_help = "\
Continues an interrupted `clone`. Refuses a destination that holds data which this pipeline did not write, unless the \
configuration sets `force: true`. Also refuses a replica on which a cluster has run, or to which others have added \
items since the last `clone`. Needs no replication slot, publication or `wal_level = logical` at the source.\n\n\
With --json the last line is {\"event\":\"done\",\"items\":…,\"bytes\":…,\"seconds\":…,…}.")]
    Clone(ReplicationArgs),
    /// Copy if needed, then follow every change until stopped
    #[command(
        after_help = "On SIGTERM or Ctrl-C, driftless finishes the writes in progress and exits with 0. A second \
                            signal ends it at once, and the next start resumes. While another process owns the \
                            pipeline, this process stands by. It takes over when the owner has shown no sign of life \
                            for ten seconds. Serves /metrics, /livez, /readyz and /status.json at `listen` \
                            (127.0.0.1:9464)."
    )]
    Run(ReplicationArgs),
    /// Make a backup now, or list and verify backups
    Backup(BackupArgs),
    /// Replay past changes, for example into a test cluster
    #[command(after_help = "\
Applies the configured filters, and does not contact the source. --since is a time (2026-04-01T12:10:30Z), or a \
position as `status` and `history --json` print it. The destination must hold the state at --since: `restore --at` \
creates it. If a replay is interrupted, run it again, and it continues. When it is done, it removes its own records \
from the destination.\n\n\
With --json the last line is {\"event\":\"done\",\"name\":…,\"changes\":…,\"first\":…,\"last\":…,…}.")]
    Replay(ReplayArgs),
    /// Restore a backup, or a past state, into an empty backend
    #[command(after_help = "\
Takes the journal's newest snapshot before that time (`journal.snapshot_every`), and the changes after it. The result \
is the state before the first transaction that was committed after that time. Applies the configured filters, and does \
not contact the source. If a restore is interrupted, run it again, and it continues. When it is done, it removes its \
own records from the destination.\n\n\
With --json the last line is {\"event\":\"done\",\"name\":…,\"at\":…,\"items\":…,\"changes\":…,\"last\":…,…}.")]
    Restore(RestoreArgs),
    /// Print the changes of a backend as they happen
    #[command(after_help = "\
Needs no configuration, changes nothing, and leaves nothing behind. Shows Teleport's heartbeats only if WHAT asks for \
them. With --json each line is a change event in Debezium's layout, as driftless writes it to Kafka.")]
    Tail(TailArgs),
    /// List what was created, updated and deleted, and when
    History(HistoryArgs),
    /// Print a resource as it was at a past time, for `tctl create -f`
    Show(ShowArgs),
    /// Compare the replica with its source, also while they change
    #[command(
        after_help = "While `run` follows the source, changes that are still in flight do not count as \
                            differences, and --repair asks that process to correct the replica. If no process follows \
                            the source, `verify` compares both sides as they are. Exit code 4 if they differ."
    )]
    Verify(VerifyArgs),
    /// Say whether the cluster is protected, and what each pipeline does
    Status(StatusArgs),
    /// Fail over: make the replica the live backend
    #[command(after_help = "\
Says whether the source is healthy, silent, still written, or no longer the cluster. From a healthy source, it first \
copies the last changes, and compares both sides. Any other needs --source-lost, or your answer at the terminal. \
Refuses a replica on which the standby cannot run. Afterwards driftless writes nothing there, runs `on_promote`, and \
prints the steps that are left. After a crash, run the same command again to finish.\n\n\
Exit codes, also of --dry-run: 0 promoted (now or earlier), 1 failed, 2 refused.")]
    #[command(alias = "failover")]
    Promote(PromoteArgs),
    /// Accept the changes that the brake holds
    #[command(after_help = "\
Shows all damage that waits, and asks. Without a terminal or --yes, accepts only what the hold names. A running process \
applies that at once, on whichever machine it runs, and holds again for any other damage.")]
    Resume(ResumeArgs),
    /// After `promote`: make the old backend the replica
    #[command(after_help = "\
Needs an answer from both sides, and no auth server on the old one. Fetches the last recordings, turns the pipelines \
around, and waits until the old backend is a complete replica. Lists what only the old backend had, for `tctl create`. \
From then on, `run` with the same file follows the live backend. If it is interrupted, run it again.")]
    Failback(FailbackArgs),
    /// Rehearse a failover with an auth server on a scratch copy
    #[command(
        after_help = "Copies the destination into a temporary SQLite backend in `state_dir`, and starts your own \
                            `teleport` on it. That server listens only on 127.0.0.1, and gets neither the integrations \
                            nor the keys of the standby's file that lead to other systems. Lets it sign certificates with `tctl`, restarts it, \
                            compares its pins with those that the pipeline first saw, and removes everything. Only \
                            reads the destination, so you need not \
                            stop `run`. Exit code 1 if the rehearsal fails."
    )]
    Drill(DrillArgs),
    /// Exit with 0 only if an auth server may start on the replica
    Gate(GateArgs),
    /// Remove a pipeline's checkpoints, slot and journal
    #[command(after_help = "\
Drops the replication slot at a PostgreSQL source. Removes the journal, so you can no longer restore a past state from \
it. Keeps `replaced.jsonl` in `state_dir`, which may be the only copy of items that driftless has replaced.\n\n\
Stop the pipeline first. The copied data stays. A shared slot and journal are removed with their last pipeline.\n\n\
--slot-only makes the server stop keeping WAL, and needs no destination. A later `run` resyncs the replica. If `manage` \
does not let driftless remove the slot, it prints the statement for you, and exits with 1.")]
    Forget(ForgetArgs),
    /// Find what would go wrong, and print how to fix it
    #[command(
        after_help = "Changes nothing. Exit code 1 if it finds an error. -v also lists what is in order."
    )]
    Check(CheckArgs),
    /// List and verify the journal's segments and snapshots
    #[command(
        subcommand,
        after_help = "\
Changes nothing, so you need not stop `run`. Shows a journal only once if several pipelines share it."
    )]
    Journal(JournalCommand),
    /// Watch a simulated cluster survive four disasters
    Demo(DemoArgs),
    /// Print the JSON Schema of the configuration, for editors
    #[command(hide = true)]
    Schema,
    /// Print the completion script for your shell
    #[command(after_help = "\
Bash: driftless completions bash > /etc/bash_completion.d/driftless\n\
Zsh:  driftless completions zsh > /usr/share/zsh/vendor-completions/_driftless\n\
Fish: driftless completions fish > /etc/fish/completions/driftless.fish")]
    Completions {
        /// Which shell
        shell: Shell,
    },
    /// Write the man pages into a folder
    #[command(hide = true)]
    Man {
        /// An existing folder
        dir: PathBuf,
    },
}

/// Options of `init`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("cluster")))]
#[command(group(ArgGroup::new("input").required(true).multiple(true).args(["teleport_config", "helm_values", "reverse", "add_to"])))]
#[command(group(ArgGroup::new("destination").required(true).multiple(true)))]
#[command(
    override_usage = "driftless init --teleport-config <FILE> --standby <WHERE> [OPTIONS]\n       \
                            driftless init --helm-values <FILE> --standby <WHERE> [OPTIONS]\n       \
                            driftless init --add-to <FILE> <--to <URI>|--backup-to <URI>> [OPTIONS]\n       \
                            driftless init --reverse [OPTIONS]"
)]
pub(crate) struct InitArgs {
    /// The teleport.yaml of an auth server
    #[arg(long, value_name = "FILE", group = "cluster")]
    pub teleport_config: Option<PathBuf>,
    /// The values of the Helm chart teleport-cluster
    #[arg(long, value_name = "FILE", group = "cluster")]
    pub helm_values: Option<PathBuf>,
    /// An AWS region, an absolute folder, or the teleport.yaml or Helm values of the standby cluster
    #[arg(
        long,
        value_name = "WHERE",
        group = "destination",
        requires = "cluster"
    )]
    pub standby: Option<String>,
    /// Destination of the state: dynamodb://TABLE?region=…, firestore://COLLECTION?projectID=…, postgresql://…,
    /// etcd://HOST,HOST/PREFIX or sqlite:///DIR
    #[arg(long = "to", value_name = "URI", group = "destination")]
    pub to_state: Option<String>,
    /// Destination of the audit events, as in Teleport's `audit_events_uri`; may be given several times
    #[arg(long, value_name = "URI", group = "destination", requires = "cluster")]
    pub to_audit: Vec<String>,
    /// Destination of the recordings, as in Teleport's `audit_sessions_uri`
    #[arg(long, value_name = "URI", group = "destination", requires = "cluster")]
    pub to_recordings: Option<String>,
    /// Back up the state and the cluster's files to this bucket or file:///FOLDER; prints a new identity, once
    #[arg(long, value_name = "URI", group = "destination")]
    pub backup_to: Option<String>,
    /// Encrypt the backup to this age recipient, or to those in this file, instead of a new identity; may be repeated
    #[arg(long, value_name = "KEY|FILE", requires = "backup_to")]
    pub recipient: Vec<String>,
    /// Add the replica or the backup to this existing configuration, instead of writing a new one
    #[arg(long, value_name = "FILE", conflicts_with_all = ["output", "reverse"])]
    pub add_to: Option<PathBuf>,
    /// Write /etc/driftless/clone.yaml, and give the packaged systemd service the user and the folders that it needs
    #[arg(long, conflicts_with_all = ["output", "reverse"])]
    pub service: bool,
    /// Allow `run` to turn on the stream of a DynamoDB audit table, without asking
    #[arg(long)]
    pub enable_streams: bool,
    /// Let the standby's auth servers wait for `promote`, in an init container with this image of driftless
    #[arg(long, value_name = "IMAGE", requires_all = ["helm_values", "output"])]
    pub gate_image: Option<String>,
    /// After `promote`: start from the configuration, and make the promoted backend the source
    #[arg(long, groups = ["cluster", "destination"])]
    #[arg(conflicts_with_all = ["standby", "to_state", "to_audit", "to_recordings", "backup_to", "enable_streams"])]
    pub reverse: bool,
    /// Which configuration to reverse.
    #[command(flatten)]
    pub config: ConfigFileArg,
    /// Reverse only the pipeline of this name; may be given several times
    #[arg(short, long = "pipeline", value_name = "NAME", conflicts_with_all = ["teleport_config", "helm_values"])]
    pub pipelines: Vec<String>,
    /// Write a new file that only you can read, and the standby's configuration beside it; without it, print the first
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Whether its questions are answered.
    #[command(flatten)]
    pub assume: AssumeYes,
}

/// The option `--yes`, which every command that asks accepts.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct AssumeYes {
    /// Answer yes to each question, also without a terminal
    #[arg(short, long)]
    pub yes: bool,
}

/// The option `--overwrite-live-cluster`, which every command that writes accepts.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct OverwriteArgs {
    /// Write even if an auth server runs on the destination: this destroys its cluster
    #[arg(long)]
    pub overwrite_live_cluster: bool,
}

/// Options of `clone` and `run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReplicationArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Take the pipeline over from its current owner at once, instead of standing by
    #[arg(long)]
    pub takeover: bool,
    /// Replace the replica even if it came from another source, if others changed it, or if the source is empty,
    /// damaged or rolled back
    #[arg(long)]
    pub replace_copy: bool,
    /// Whether to overwrite a running cluster.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
}

/// Options of `replay`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReplayArgs {
    /// Which history.
    #[command(flatten)]
    pub archive: HistorySourceArgs,
    /// Which timeline.
    #[command(flatten)]
    pub timeline: TimelineArg,
    /// Write here instead of `dst`: sqlite:///DIR, postgresql://…, dynamodb://TABLE?region=…, firestore://… or etcd://…
    #[arg(long, value_name = "URI")]
    pub to: Option<String>,
    /// Begin with the first change after this time or position
    #[arg(long, value_name = "TIME|POSITION")]
    pub since: String,
    /// End with the last change up to this time or position; by default at the current end of the journal
    #[arg(long, value_name = "TIME|POSITION")]
    pub until: Option<String>,
    /// Speed relative to the commit times: 1x as it happened, 10x, or max (the default)
    #[arg(long, value_name = "1x|10x|max")]
    pub speed: Option<String>,
    /// Fill a test cluster, even a running one: restore the state at --since first, and leave out all secrets
    #[arg(long, conflicts_with_all = ["force", "overwrite_live_cluster"])]
    pub test_cluster: bool,
    /// Replace the names of users with stable pseudonyms, made with the key in this file; creates a missing file
    #[arg(long, value_name = "KEY_FILE", requires = "test_cluster")]
    pub pseudonyms: Option<PathBuf>,
    /// Only show what would be written, by class or table; touches no destination
    #[arg(long, conflicts_with_all = ["speed", "force"])]
    pub dry_run: bool,
    /// Write even if the destination differs from the state at `--since`, is this pipeline's copy, or holds
    /// certificate authorities
    #[arg(long)]
    pub force: bool,
    /// Whether to overwrite a running cluster.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
}

/// Options of `restore`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Which history.
    #[command(flatten)]
    pub archive: HistorySourceArgs,
    /// Which timeline.
    #[command(flatten)]
    pub timeline: TimelineArg,
    /// `src` or `dst`, which becomes the primary; or sqlite:///DIR, postgresql://…, dynamodb://TABLE?region=…, firestore://… or etcd://…
    #[arg(long, value_name = "src|dst|URI", required_unless_present_any = ["identity", "at"])]
    pub to: Option<String>,
    /// The time or position to restore, or `end`; by default the end, or the moment before a disaster
    #[arg(long, value_name = "TIME|POSITION")]
    pub at: Option<String>,
    /// Restore the backup's files below this folder; with `--to src` and no configuration, / is the default
    #[arg(long, value_name = "DIR", requires = "identity")]
    pub files_to: Option<PathBuf>,
    /// Restore its audit events there, as in `audit_events_uri`; once for each audit pipeline, by their names' order
    #[arg(long, value_name = "URI", requires = "identity")]
    pub to_audit: Vec<String>,
    /// Restore its recordings there, as in `audit_sessions_uri`
    #[arg(long, value_name = "URI", requires = "identity")]
    pub to_recordings: Option<String>,
    /// Restore all but the state, which is in --to already
    #[arg(long, requires_all = ["identity", "to"])]
    pub skip_state: bool,
    /// Declare the result production, so that its backup continues this one; any other restore to a URI is a branch
    #[arg(long, requires_all = ["identity", "to"])]
    pub production: bool,
    /// Do nothing, with exit code 0, if the destination is not empty or the backup is; for an init container
    #[arg(long, requires = "to", conflicts_with_all = ["force", "skip_state"])]
    pub if_empty: bool,
    /// Stay until an auth server runs on the restored backend; at most 15m, or this long
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "15m", value_parser = failover_args::duration)]
    pub wait: Option<Duration>,
    /// Restore only the state from the journal, although files, audit events or recordings are lost too
    #[arg(long)]
    pub accept_risk: bool,
    /// What the state keeps from later.
    #[command(flatten)]
    pub choices: backup_args::RewindChoiceArgs,
    /// Change nothing: read and review the state, and say what would be written where
    #[arg(long)]
    pub dry_run: bool,
    /// Write into a destination that is not empty; its other items stay, unless it is a site of the cluster
    #[arg(long)]
    pub force: bool,
    /// Confirm that no auth server runs, for a restore into a site of the cluster
    #[arg(long)]
    pub servers_stopped: bool,
    /// Whether to overwrite a running cluster.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
}

/// Options of `verify`.
#[derive(Clone, Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Make the destination equal to the source where they differ
    #[arg(long)]
    pub repair: bool,
    /// Also compare all bytes of objects, such as recordings; reads both sides completely
    #[arg(long)]
    pub contents: bool,
    /// Print at most this many differing keys
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub show: usize,
    /// For the repair, take the pipeline over from the process that owns it
    #[arg(long, requires = "repair")]
    pub takeover: bool,
    /// Replace the replica even if it came from another source, if others changed it, or if the source is empty,
    /// damaged or rolled back
    #[arg(long, requires = "repair")]
    pub replace_copy: bool,
    /// Whether to overwrite a running cluster.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
}

/// Options of `status`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StatusArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Refresh every second until stopped
    #[arg(short, long)]
    pub watch: bool,
    /// Exit with 0 only if the cluster is protected
    #[arg(long, conflicts_with = "watch")]
    pub check: bool,
}

/// Options of `check`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Print the minimal IAM policy of driftless, and that of the auth servers; connects to nothing
    #[arg(long)]
    pub print_iam: bool,
    /// Also send a test to the addresses of `notify`
    #[arg(long, conflicts_with = "print_iam")]
    pub test_notify: bool,
}

/// The commands of `journal`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum JournalCommand {
    /// List segments, readers and snapshots
    Ls(ConfigArgs),
    /// Read the whole journal and check every frame; exit code 4 if it is damaged
    Verify(ConfigArgs),
}

/// Options of `demo`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DemoArgs {
    /// Keep the demo's files here instead of removing them
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Keep running with the status page, and wait for Enter before each disaster
    #[arg(long)]
    pub serve: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_is_in_one_group() {
        for command in Cli::command()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(clap::Command::get_name)
        {
            assert_eq!(
                GROUPS
                    .iter()
                    .filter(|(_, names)| names.contains(&command))
                    .count(),
                1,
                "{command}"
            );
        }
    }

    #[test]
    fn the_version_can_name_every_default_feature() {
        let default = include_str!("../../../Cargo.toml")
            .lines()
            .find(|line| line.starts_with("default = "))
            .unwrap();
        assert_eq!(
            default.split('"').skip(1).step_by(2).collect::<Vec<_>>(),
            FEATURES.map(|(name, _)| name)
        );
    }
}
