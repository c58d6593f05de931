//! The options of `backup`, and of all commands that read one.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use driftless_lifecycle::TimelineName;
use driftless_teleport::rewind_review::{RewindChoices, RewindVersionChoice};

/// Where the history comes from: the journal of a configuration, or a backup.
#[derive(Clone, Debug, Args)]
pub(crate) struct HistorySourceArgs {
    /// Which configuration.
    #[command(flatten)]
    pub target: super::ConfigArgs,
    /// Read the backup at this URI, and need no configuration: s3://…, gs://…, azblob://… or file:///…
    #[arg(
        long,
        value_name = "URI",
        requires = "identity",
        env = "DRIFTLESS_BACKUP"
    )]
    pub from: Option<String>,
    /// The age identity that decrypts the backup, or the journal key for what `failback` has saved; without --from, reads the backup of the configuration
    #[arg(
        short,
        long,
        value_name = "FILE",
        env = "DRIFTLESS_IDENTITY",
        hide_env_values = true
    )]
    pub identity: Option<PathBuf>,
}

/// Whose ancestry a command reads.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TimelineArg {
    /// Read this timeline, such as an abandoned one, in place of the current one
    #[arg(id = "timeline", long = "timeline", value_name = "NUMBER")]
    pub chosen: Option<TimelineName>,
}

/// What an earlier state keeps from later.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct RewindChoiceArgs {
    /// If the keys of an authority have changed since that time: which ones the cluster gets
    #[arg(long, value_name = "earlier|later", value_parser = choice)]
    ca_keys: Option<RewindVersionChoice>,
    /// Which locks the cluster gets; by default the later ones too, unless they shut out every administrator
    #[arg(long, value_name = "earlier|later", value_parser = choice)]
    locks: Option<RewindVersionChoice>,
    /// Keep nothing from after that time, as a downgrade needs
    #[arg(long, conflicts_with_all = ["ca_keys", "locks"])]
    exact: bool,
}

impl From<RewindChoiceArgs> for RewindChoices {
    fn from(
        RewindChoiceArgs {
            ca_keys,
            locks,
            exact,
        }: RewindChoiceArgs,
    ) -> Self {
        Self {
            ca_keys,
            locks,
            exact,
        }
    }
}

fn choice(text: &str) -> Result<RewindVersionChoice, &'static str> {
    match text {
        "earlier" => Ok(RewindVersionChoice::Earlier),
        "later" => Ok(RewindVersionChoice::Later),
        _ => Err("it must be `earlier` or `later`"),
    }
}

/// Options of `backup`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Reads the live backend once, and writes a snapshot and the files to the pipeline's `backup`. Works with or without a \
running `run`, which backs up all the time.")]
pub(crate) struct BackupArgs {
    /// Which configuration.
    #[command(flatten)]
    pub target: super::ConfigArgs,
    /// Declare this cluster production, although the backup follows another installation; that becomes a branch
    #[arg(long)]
    pub production: bool,
    /// Do so even if that installation is alive, and still being backed up
    #[arg(long, requires = "production")]
    pub force: bool,
    /// What to do instead.
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
}

/// The commands of `backup`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// List the snapshots, and say how far the backup reaches
    Ls(HistorySourceArgs),
    /// Check every object, and with --identity its contents; exit code 4 if any is missing or damaged
    Verify {
        /// Which backup.
        #[command(flatten)]
        archive: HistorySourceArgs,
        /// Check only what restores this time and later ones, such as 7d
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
    },
    /// Remove old recovery points, after verifying the others; never the newest one, audit events or recordings
    Prune {
        /// Which backup.
        #[command(flatten)]
        archive: HistorySourceArgs,
        /// Keep every recovery point of this period, such as 30d
        #[arg(long, value_name = "DURATION")]
        keep_within: String,
        /// Verify, say what would be removed, and remove nothing
        #[arg(long)]
        dry_run: bool,
    },
}
