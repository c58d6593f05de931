//! The options of `history` and `show`.

use clap::Args;

use super::{HistorySourceArgs, TimelineArg};

/// Options of `history`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
A time is an age (1h), `now`, a date, or a date and time (2026-04-01T12:10:30Z); UTC unless it has an offset. --json \
prints positions. Heartbeats are left out unless you name them; / names everything.\n\n\
Example: driftless history --since 1h role/dev --diff")]
pub(crate) struct HistoryArgs {
    /// Which history.
    #[command(flatten)]
    pub archive: HistorySourceArgs,
    /// Which timeline.
    #[command(flatten)]
    pub timeline: TimelineArg,
    /// Only this resource (role/dev), kind (role), prefix of keys (/roles/), table, or row (public.accounts/42)
    #[arg(num_args = 1..=2)]
    pub what: Vec<String>,
    /// Begin at this time, or after this position; by default where the journal begins, or a day back in a backup
    #[arg(long, value_name = "TIME|POSITION")]
    pub since: Option<String>,
    /// End with this time or position
    #[arg(long, value_name = "TIME|POSITION")]
    pub until: Option<String>,
    /// Show how each value changed
    #[arg(long)]
    pub diff: bool,
    /// Also print names and values that may be secrets, such as tokens and private keys
    #[arg(long)]
    pub with_secrets: bool,
}

/// Options of `show`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Prints a resource whole or not at all. Without --at, a deleted one is printed in its last version.\n\n\
Example: driftless show --changed --at 10m --with-secrets | tctl create -f")]
pub(crate) struct ShowArgs {
    /// Which history.
    #[command(flatten)]
    pub archive: HistorySourceArgs,
    /// Which timeline.
    #[command(flatten)]
    pub timeline: TimelineArg,
    /// A resource (role/dev), kind (role), key (/roles/dev/params), table, or row (public.accounts/42)
    #[arg(required_unless_present = "changed", num_args = 1..=2)]
    pub what: Vec<String>,
    /// Print all resources that were deleted or changed since --at, in the order in which `tctl create -f` needs them
    #[arg(long, requires = "at", conflicts_with = "what")]
    pub changed: bool,
    /// An age (1h), a date, a date and time, or a position; by default the end of the history
    #[arg(long, value_name = "TIME|POSITION")]
    pub at: Option<String>,
    /// Print it although it may hold secrets, such as tokens and private keys
    #[arg(long)]
    pub with_secrets: bool,
}
