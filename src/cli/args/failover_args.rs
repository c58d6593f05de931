//! The options of the commands for a failover.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use driftless_core::endpoint::PipelineSide;
use driftless_core::yaml::unit_parsing;
use jiff::Timestamp;

use super::{AssumeYes, ConfigArgs, ConfigOrUrisArgs};

/// Options of `promote`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PromoteArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Change nothing: say what would happen, and exit as the promotion would without a terminal
    #[arg(long)]
    pub dry_run: bool,
    /// Compare while the cluster still runs, then ask you to stop its auth servers; reads the answer from stdin
    #[arg(long, conflicts_with_all = ["source_lost", "at", "servers_stopped", "yes"])]
    pub planned: bool,
    /// Do not use the source, whatever it answers
    #[arg(long)]
    pub source_lost: bool,
    /// Set the replica back to this time first (2026-04-01T12:10:30Z, or an age: 1h); does not use the source
    #[arg(long, value_name = "TIME", value_parser = moment)]
    pub at: Option<Timestamp>,
    /// Take that state from the backup, which this age identity decrypts, and not from the journal
    #[arg(
        short,
        long,
        value_name = "FILE",
        env = "DRIFTLESS_IDENTITY",
        hide_env_values = true
    )]
    pub identity: Option<PathBuf>,
    /// What that state keeps from later.
    #[command(flatten)]
    pub choices: super::backup_args::RewindChoiceArgs,
    /// Apply the changes that the brake holds; with --at, those up to that time
    #[arg(long)]
    pub accept_held: bool,
    /// Promote this side of the file, whichever way the pipelines run; by default, the one that is the replica
    #[arg(long, value_name = "src|dst", value_parser = side)]
    pub to: Option<PipelineSide>,
    /// Confirm that the auth servers of the source are stopped, without being asked
    #[arg(long)]
    pub servers_stopped: bool,
    /// Promote although the standby or the replica fails a check
    #[arg(long)]
    pub accept_risk: bool,
    /// Stay until an auth server runs on the promoted backend; at most 15m, or this long
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "15m", value_parser = duration)]
    pub wait: Option<Duration>,
    /// The role that the printed change freeze leaves unlocked
    #[arg(long, value_name = "ROLE")]
    pub operator_role: Option<String>,
    /// Whether its questions are answered.
    #[command(flatten)]
    pub assume: AssumeYes,
}

fn side(text: &str) -> Result<PipelineSide, &'static str> {
    match text {
        "src" => Ok(PipelineSide::Source),
        "dst" => Ok(PipelineSide::Sink),
        _ => Err("it must be `src` or `dst`"),
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    unit_parsing::duration(text).ok_or_else(|| format!("it must be {}", unit_parsing::DURATION))
}

fn moment(text: &str) -> Result<Timestamp, String> {
    unit_parsing::moment(text, Timestamp::now())
        .ok_or_else(|| format!("it must be {}", unit_parsing::MOMENT))
}

/// Options of `resume`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ResumeArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Accept even changes that leave no cluster, or another one
    #[arg(long)]
    pub replace_copy: bool,
    /// Whether its questions are answered.
    #[command(flatten)]
    pub assume: AssumeYes,
}

/// Options of `failback`.
#[derive(Clone, Debug, Args)]
pub(crate) struct FailbackArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Overwrite the old backend even if it holds another cluster, or much that the live one has lost; create it if it
    /// is gone
    #[arg(long)]
    pub replace_copy: bool,
    /// Confirm that the old backend's auth servers are stopped, so that their last heartbeats need not expire first
    #[arg(long)]
    pub servers_stopped: bool,
    /// Only print the IAM policies for both directions; connects to nothing
    #[arg(long)]
    pub print_iam: bool,
}

/// Options of `forget`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ForgetArgs {
    /// Which pipelines.
    #[command(flatten)]
    pub sides: ConfigOrUrisArgs,
    /// Remove only the slot and the publication at a PostgreSQL source; checkpoints and journal stay
    #[arg(long)]
    pub slot_only: bool,
    /// Whether its questions are answered.
    #[command(flatten)]
    pub assume: AssumeYes,
}

/// Options of `drill`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DrillArgs {
    /// Which configuration, or which backup.
    #[command(flatten)]
    pub archive: super::HistorySourceArgs,
    /// The `teleport` program to start; the one in PATH by default
    #[arg(
        long,
        value_name = "FILE",
        default_value = "teleport",
        hide_default_value = true
    )]
    pub teleport: PathBuf,
    /// The license file of Teleport Enterprise
    #[arg(long, value_name = "FILE")]
    pub license: Option<PathBuf>,
    /// Use scratch tables, a scratch database or a scratch prefix beside the replica, and not a local SQLite file
    #[arg(long)]
    pub real_backend: bool,
}

/// Options of `gate`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GateArgs {
    /// Which configuration.
    #[command(flatten)]
    pub target: ConfigArgs,
    /// Wait until an auth server may start
    #[arg(long)]
    pub wait: bool,
}
