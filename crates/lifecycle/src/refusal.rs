//! Why a command does nothing, and which commands help. Advice is data, so that tests can run it.

use std::fmt;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::BrakeHold;
use jiff::Timestamp;

use crate::site_identity::{ConfiguredSite, SitePair};

/// The reason for which [`crate::decide`] refuses a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The command needs the record of this site.
    Unreachable(ConfiguredSite),
    /// Both sites are primary.
    SplitBrain,
    /// The primary is a third site, at this address.
    MovedAway(String),
    /// The site is the primary since this time.
    Primary(ConfiguredSite, Timestamp),
    /// Another pipeline has made `dst` a primary at this time.
    ForeignPrimary(Timestamp),
    /// The site is neither the primary nor its replica.
    NoReplica(ConfiguredSite),
    /// The same for a site that is to be promoted: it lacks all changes of the current timeline.
    Outdated(ConfiguredSite),
    /// The site is the replica, and not the primary.
    StillReplica(ConfiguredSite),
    /// There was no promotion from which the cluster could go back.
    NeverPromoted,
    /// The primary no longer holds the cluster.
    PrimaryLost(ConfiguredSite),
    /// The primary has had damage that nobody has accepted, and that the other site may still be free of.
    PrimaryDamaged(ConfiguredSite, Box<BrakeHold>),
    /// The primary has got a dump from before its timeline, so the other site may be newer.
    PrimarySetBack(ConfiguredSite),
    /// A restore of the site to this time is not finished.
    Restoring(ConfiguredSite, Option<Timestamp>),
    /// The site is the primary already, with the state of another time than this one.
    TooLateToRewind(ConfiguredSite, Timestamp),
    /// The state of this time has the damage that the brake holds.
    AfterDamage(Timestamp, Box<BrakeHold>),
    /// The brake holds changes, and nobody has decided on them.
    Held(Box<BrakeHold>),
}

/// A command that leads on from a [`Refusal`]. It is displayed as a command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AdvisedCommand {
    /// Promote the replica.
    Promote,
    /// Make this site the primary as it is.
    PromoteSite(ConfiguredSite),
    /// Promote the replica with the state of this time, or else as the brake has kept it.
    PromoteBeforeDamage(Option<Timestamp>),
    /// Promote the replica with the state of this time, although that has held changes.
    PromoteWithDamage(Timestamp),
    /// Make the other site the replica.
    Failback,
    /// The same, although the primary has lost much of what that site has.
    FailbackWithDamage,
    /// Accept the held changes, or a primary that was set back.
    Resume,
    /// Restore this site in place, to this time or to the end of the history.
    Restore(ConfiguredSite, Option<Timestamp>),
}

impl Refusal {
    /// Returns the commands that help, the safest first. None does while a site must come back, or
    /// if the file names the wrong sites.
    pub fn advice(&self) -> Vec<AdvisedCommand> {
        match self {
            Self::Unreachable(_)
            | Self::MovedAway(_)
            | Self::ForeignPrimary(_)
            | Self::NeverPromoted => Vec::new(),
            Self::SplitBrain => ConfiguredSite::BOTH.map(AdvisedCommand::PromoteSite).into(),
            Self::Primary(..) | Self::NoReplica(_) => vec![AdvisedCommand::Failback],
            Self::Outdated(site) => {
                vec![AdvisedCommand::Failback, AdvisedCommand::PromoteSite(*site)]
            }
            Self::StillReplica(_) => vec![AdvisedCommand::Promote],
            Self::PrimaryLost(site) => vec![
                AdvisedCommand::Restore(*site, None),
                AdvisedCommand::Restore(site.other(), None),
                AdvisedCommand::PromoteSite(site.other()),
            ],
            Self::PrimaryDamaged(site, hold) => vec![
                AdvisedCommand::Restore(*site, hold.before),
                AdvisedCommand::PromoteSite(site.other()),
                AdvisedCommand::FailbackWithDamage,
            ],
            Self::PrimarySetBack(site) => vec![
                AdvisedCommand::Restore(*site, None),
                AdvisedCommand::PromoteSite(site.other()),
                AdvisedCommand::Resume,
            ],
            Self::Restoring(site, to) => vec![
                AdvisedCommand::Restore(*site, *to),
                AdvisedCommand::PromoteSite(site.other()),
            ],
            Self::TooLateToRewind(site, at) => vec![AdvisedCommand::Restore(*site, Some(*at))],
            Self::AfterDamage(at, hold) => vec![
                AdvisedCommand::PromoteBeforeDamage(hold.before),
                AdvisedCommand::PromoteWithDamage(*at),
            ],
            Self::Held(_) => vec![
                AdvisedCommand::PromoteBeforeDamage(None),
                AdvisedCommand::Resume,
            ],
        }
    }

    /// Returns the error for an operator whose file has the sites `pair`. `options` follows each
    /// advised command, and is empty or begins with a space.
    pub fn to_error(&self, pair: &SitePair, options: &str) -> Error {
        let error_kind = match self {
            Self::Unreachable(_) => ErrorKind::Transient,
            Self::SplitBrain
            | Self::MovedAway(_)
            | Self::Primary(..)
            | Self::ForeignPrimary(_)
            | Self::NoReplica(_)
            | Self::Restoring(..) => ErrorKind::Live,
            _ => ErrorKind::Config,
        };

        let mut error = Error::new(error_kind, self.fact(pair));
        for advice in self.advice() {
            error = error.with_remedy(advice.purpose(), format!("{advice}{options}"));
        }
        error
    }

    fn fact(&self, pair: &SitePair) -> String {
        let named = |site: ConfiguredSite| format!("{site} ({})", pair.addresses[site]);

        match self {
            Self::Unreachable(site) => format!("{} does not answer", named(*site)),
            Self::SplitBrain => format!(
                "split brain: {} and {} have both been the primary, so neither is overwritten",
                named(ConfiguredSite::Src),
                named(ConfiguredSite::Dst)
            ),
            Self::MovedAway(address) => {
                format!("the cluster has moved on to {address}; use a file that names it")
            }
            Self::Primary(site, since) => format!(
                "{} is the primary: it was promoted at {since:.0}",
                named(*site)
            ),
            Self::ForeignPrimary(since) => format!(
                "{} is the primary of another pipeline: it was promoted at {since:.0}; choose another `dst`",
                named(ConfiguredSite::Dst)
            ),
            Self::NoReplica(site) | Self::Outdated(site) => format!(
                "{} is the primary, and {} does not follow it",
                named(site.other()),
                named(*site)
            ),
            Self::StillReplica(site) => format!("{} is still a replica", named(*site)),
            Self::NeverPromoted => {
                "`dst` was never promoted and is still a replica, so `src` is the primary"
                    .to_owned()
            }
            Self::PrimaryLost(site) => format!(
                "the primary, {}, no longer holds the cluster; start no auth server there",
                named(*site)
            ),
            Self::PrimaryDamaged(site, hold) => format!(
                "the primary, {}, looks damaged, so the other side keeps what it has: {}",
                named(*site),
                hold.cause()
            ),
            Self::PrimarySetBack(site) => format!(
                "the primary, {}, has lost the record of its promotion, as with an older dump, so the other side and the backup may be newer",
                named(*site)
            ),
            Self::Restoring(site, _) => format!("a restore into {} is not finished", named(*site)),
            Self::TooLateToRewind(site, at) => format!(
                "{} is already the primary, and does not have the state of {at}; auth servers may be using it",
                named(*site)
            ),
            Self::AfterDamage(at, hold) => describe_late_time(*at, hold),
            Self::Held(hold) => format!("the brake holds it, because {}", hold.cause()),
        }
    }
}

pub(crate) fn describe_late_time(time: Timestamp, hold: &BrakeHold) -> String {
    format!(
        "{time} is too late, because the damage had begun: {}",
        hold.cause()
    )
}

impl AdvisedCommand {
    pub(crate) fn purpose(self) -> String {
        match self {
            Self::Promote => "Fail over".to_owned(),
            Self::PromoteSite(site) => format!("Continue from {site}"),
            Self::PromoteBeforeDamage(_) => "Fail over to the earlier state".to_owned(),
            Self::PromoteWithDamage(_) | Self::FailbackWithDamage | Self::Resume => {
                "It was intentional".to_owned()
            }
            Self::Failback => "Make the other side its replica".to_owned(),
            Self::Restore(site, _) => format!("Stop the auth servers, and restore {site}"),
        }
    }
}

impl fmt::Display for AdvisedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("driftless ")?;
        match self {
            Self::Promote => f.write_str("promote"),
            Self::PromoteSite(site) => write!(f, "promote --to {site} --source-lost"),
            Self::PromoteBeforeDamage(Some(at)) => write!(f, "promote --at {at}"),
            Self::PromoteBeforeDamage(None) => f.write_str("promote --source-lost"),
            Self::PromoteWithDamage(at) => write!(f, "promote --at {at} --accept-held"),
            Self::Failback => f.write_str("failback"),
            Self::FailbackWithDamage => f.write_str("failback --replace-copy"),
            Self::Resume => f.write_str("resume"),
            Self::Restore(site, at) => {
                write!(f, "restore --to {site} --force --servers-stopped")?;
                at.iter().try_for_each(|at| write!(f, " --at {at}"))
            }
        }
    }
}
