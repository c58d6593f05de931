//! Decides whether a command may write: the one table of what driftless refuses, and of what overrides each refusal.
//! Pure.
//!
//! Callers observe [`WriteRefusal`]s and pass them to [`admit`]. They may skip a costly observation if
//! [`Overrides::overrides`] says that its fact would not matter.

use driftless_core::error::{CommandObjection, Error, ErrorKind, Result};
use driftless_core::model::BrakeHold;

/// What the operator allows. By default, nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Write over data in the destination that this pipeline did not write.
    pub force: bool,
    /// With `force`: remove rows that only the destination has.
    pub prune: bool,
    /// `snapshot: diff`: treat the data in the destination as an older state of the source, and fix only the
    /// differences.
    pub starts_with_diff: bool,
    /// Replace the copy, even if the source is now empty or is not the source that was copied. This ends when the copy
    /// first becomes consistent.
    pub replace_copy: bool,
    /// Claim the pipeline without waiting for its current owner.
    pub takeover: bool,
    /// Run without a [`driftless_core::live_cluster_guard::LiveClusterGuard`]: write even if a cluster runs on the
    /// destination.
    pub overwrite_live_cluster: bool,
    /// Promote without using the source, whatever it answers, and lose the changes that were not copied.
    pub source_lost: bool,
    /// Promote although servers have recently written to the source: the operator has stopped them.
    pub servers_stopped: bool,
    /// Apply the changes that the brake holds.
    pub accept_held: bool,
    /// Promote although the replica may be harmed, or the standby's servers would not work as they should.
    pub accept_risk: bool,
    /// Undo what others have changed in the copy, because that is the purpose of the command or the pipeline.
    pub undoes_changes: bool,
}

/// An observation that speaks against a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteRefusal {
    /// The destination has rows in this table, and no record of the pipeline. The name is empty in a key-value layout.
    ForeignData(String),
    /// The destination should hold an older state of the source, but this sample says otherwise.
    UnrelatedData(String),
    /// The source is empty, and the copy is not.
    EmptySource,
    /// The source's store is not the one that was copied.
    OtherSource,
    /// The source holds another cluster than the copy.
    OtherCluster,
    /// The source holds no cluster, and the copy does.
    ClusterGone,
    /// The source fails its integrity check, or lacks a vital item of the replica. The text says which.
    DamagedSource(String),
    /// The source has gone back in time. The text has the sign.
    RolledBack(String),
    /// The brake holds changes. The remedies are the choices.
    Held(CommandObjection),
    /// Another program has added items to the copy since the last `clone`.
    AddedItems {
        /// Their number.
        count: u64,
        /// Whether the command can leave them in place.
        may_keep: bool,
    },
    /// A cluster has run on the copy, and a new copy would undo its changes. The text has the sign.
    UsedCopy(String),
    /// A replay would begin without the state at its start. The text says what the destination lacks.
    NoStartState(String),
    /// A replay would begin on rows that may not be the state at its start. The text says why.
    OtherStartState(String),
    /// A past state would be written to the database from which it was captured.
    JournalSource,
    /// A past state would be written to the copy of the pipeline with this name.
    OwnReplica(String),
    /// A past state would be written over another cluster.
    ForeignAuthorities,
    /// Test data would be written to the cluster that it came from, or to a replica of it.
    NoTestCluster,
    /// The copy cannot become the live store, for this reason.
    Unfit(CommandObjection),
    /// The replica may be harmed, or servers could not use it or would harm it, for this reason.
    Risky(CommandObjection),
    /// A promotion cannot use its source. The text says why, and follows "the source".
    SourceUnusable(String),
    /// The source of a promotion is still written. The text says what has changed.
    SourceWritten(String),
    /// Servers may still write to the source of a promotion. The text says which, and how to stop them.
    ServersRunning(String),
}

impl Overrides {
    /// Returns whether a command may go on in spite of `fact`.
    pub fn overrides(self, fact: &WriteRefusal) -> bool {
        match fact {
            WriteRefusal::ForeignData(_)
            | WriteRefusal::OtherStartState(_)
            | WriteRefusal::JournalSource
            | WriteRefusal::OwnReplica(_)
            | WriteRefusal::ForeignAuthorities => self.force,
            WriteRefusal::Risky(_) => self.accept_risk,
            WriteRefusal::UnrelatedData(_)
            | WriteRefusal::EmptySource
            | WriteRefusal::OtherSource
            | WriteRefusal::OtherCluster
            | WriteRefusal::ClusterGone
            | WriteRefusal::DamagedSource(_) => self.replace_copy,
            WriteRefusal::RolledBack(_) | WriteRefusal::Held(_) => {
                self.replace_copy || self.accept_held
            }
            WriteRefusal::AddedItems { may_keep, .. } => {
                self.removes_added_items() || (self.force && *may_keep)
            }
            WriteRefusal::UsedCopy(_) => {
                self.force
                    || self.replace_copy
                    || self.overwrite_live_cluster
                    || self.undoes_changes
            }
            WriteRefusal::Unfit(_)
            | WriteRefusal::NoTestCluster
            | WriteRefusal::NoStartState(_) => false,
            WriteRefusal::SourceUnusable(_) | WriteRefusal::SourceWritten(_) => self.source_lost,
            WriteRefusal::ServersRunning(_) => self.servers_stopped || self.source_lost,
        }
    }

    /// Whether items that another program has added to the copy may be removed.
    pub(crate) fn removes_added_items(self) -> bool {
        self.starts_with_diff || self.prune || self.replace_copy
    }
}

/// Fails unless `permissions` override all `facts`. `attempt` follows "cannot" in the error.
///
/// # Errors
/// Config, with the first fact that stands and its remedies.
pub fn admit(
    attempt: &str,
    facts: impl IntoIterator<Item = WriteRefusal>,
    permissions: Overrides,
) -> Result<()> {
    match facts.into_iter().find(|fact| !permissions.overrides(fact)) {
        Some(fact) => Err(refusal(fact).during(attempt)),
        None => Ok(()),
    }
}

impl WriteRefusal {
    /// Returns what `hold` has against a write into its replica.
    pub fn of_hold(hold: &BrakeHold) -> Self {
        let objection = CommandObjection::new(format!("{hold:#}"))
            .with_remedy(
                "Fail over to the earlier state",
                "driftless promote --source-lost",
            )
            .with_remedy("It was intentional", "driftless resume");
        Self::Held(objection)
    }

    /// Says why a source cannot be trusted. The text follows "the source".
    pub(crate) fn harm(&self) -> String {
        match self {
            Self::EmptySource => "holds nothing any more".to_owned(),
            Self::OtherCluster => "is another cluster than the one that was copied".to_owned(),
            Self::ClusterGone => "no longer holds the cluster that was copied".to_owned(),
            Self::DamagedSource(why) => format!("is damaged: {why}"),
            Self::RolledBack(sign) => format!("was rolled back: {sign}"),
            _ => "is not the one that was copied".to_owned(),
        }
    }
}

fn refusal(fact: WriteRefusal) -> Error {
    const RESTORE_START: &str = "First write that state into an empty one";

    match fact {
        WriteRefusal::ForeignData(table) => {
            let data = if table.is_empty() {
                "items".to_owned()
            } else {
                format!("rows in {table}")
            };
            Error::config(format!(
                "it already holds {data} that this pipeline did not write. Make sure that `src` and `dst` are not \
                 swapped. If an earlier configuration made this replica, use that configuration's `name`. Otherwise \
                 empty the destination, or choose another"
            ))
            .with_remedy("It is an older state of the source: set", "snapshot: diff")
            .with_remedy("To write over it, set", "force: true")
            .with_remedy("With `restore`, add", "--force")
        }
        WriteRefusal::UnrelatedData(sample) => Error::config(format!(
            "it should hold an older state of the source, but holds other data: {sample}. Check that it is the \
             right place"
        ))
        .with_remedy("To overwrite it, add", "--replace-copy"),
        WriteRefusal::EmptySource
        | WriteRefusal::OtherSource
        | WriteRefusal::OtherCluster
        | WriteRefusal::ClusterGone
        | WriteRefusal::DamagedSource(_)
        | WriteRefusal::RolledBack(_) => Error::config(format!(
            "the source {}. driftless changed nothing in the replica, which may be the last good data. Check `src`. \
             If another pipeline made the replica, give this pipeline a `name` of its own",
            fact.harm()
        ))
        .with_remedy("Fail over to the replica", "driftless promote --source-lost")
        .with_remedy("To overwrite the replica, add", "--replace-copy"),
        WriteRefusal::Held(why) => why.into_error(ErrorKind::Config),
        WriteRefusal::AddedItems { count, may_keep } => {
            let keep = if may_keep {
                "To keep them, set"
            } else {
                "To keep them, give it another `name`, and set"
            };
            Error::config(format!(
                "another program has changed the replica since the last `clone`, and the replica has {count} items \
                 that the source does not have; driftless changed nothing"
            ))
            .with_remedy(keep, "force: true")
            .with_remedy("To remove them, add", "--replace-copy")
        }
        WriteRefusal::UsedCopy(sign) => Error::config(format!(
            "the destination has been in use: {sign}. Another copy would undo those changes, and bring back deleted \
             users and roles. driftless changed nothing"
        ))
        .with_remedy("Your cluster runs there now", "driftless promote --source-lost")
        .with_remedy("To undo the changes, add", "--replace-copy"),
        WriteRefusal::NoStartState(why) => Error::config(format!(
            "the destination must hold the state at `--since`, but {why}. driftless changed nothing"
        ))
        .with_remedy(RESTORE_START, "driftless restore --at TIME"),
        WriteRefusal::OtherStartState(why) => Error::config(format!(
            "the destination must hold the state at `--since`, but {why}. driftless changed nothing"
        ))
        .with_remedy(RESTORE_START, "driftless restore --at TIME")
        .with_remedy("To write the changes over its rows, add", "--force"),
        WriteRefusal::JournalSource => Error::config(
            "the destination is the database that the journal was captured from, or a copy of its files; choose \
             another destination",
        )
        .with_remedy("If it is a copy, add", "--force"),
        WriteRefusal::OwnReplica(name) => Error::config(format!(
            "the destination is the replica of pipeline {name}, and this command would overwrite it with old data; \
             choose another destination"
        ))
        .with_remedy("To overwrite it, add", "--force"),
        WriteRefusal::ForeignAuthorities => Error::config(
            "the destination holds certificate authorities that this pipeline did not write, so it is another \
             cluster, or the source itself; choose another destination",
        )
        .with_remedy("To write over its items, add", "--force"),
        WriteRefusal::NoTestCluster => Error::config(
            "the destination is no test cluster, but the cluster of this history or a replica of it; choose an empty \
             backend, or that of a cluster with its own authorities",
        ),
        WriteRefusal::Unfit(why) if why.remedies.is_empty() => why
            .into_error(ErrorKind::Config)
            .with_remedy("See how far the replica is", "driftless status"),
        WriteRefusal::Unfit(why) => why.into_error(ErrorKind::Config),
        WriteRefusal::Risky(why) => why
            .into_error(ErrorKind::Config)
            .with_remedy("To promote the replica anyway, add", "--accept-risk"),
        WriteRefusal::SourceUnusable(why) => Error::config(format!("the source {why}"))
            .with_remedy("To promote the replica without it, add", "--source-lost"),
        WriteRefusal::SourceWritten(what) => Error::config(format!(
            "the source is still being written: {what}. Stop whatever writes there, and try again"
        ))
        .with_remedy("To be told when to stop it, add", "--planned")
        .with_remedy("To lose its last changes, add", "--source-lost"),
        WriteRefusal::ServersRunning(what) => {
            Error::config(what).with_remedy("Once it is stopped, add", "--servers-stopped")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 11] = [
        "force",
        "prune",
        "diff",
        "replace-copy",
        "takeover",
        "live",
        "source-lost",
        "servers-stopped",
        "accept-held",
        "accept-risk",
        "undoes-changes",
    ];

    #[test]
    fn each_fact_is_overridden_by_its_own_permissions_alone() {
        let text = String::new;
        let table: [(WriteRefusal, &[&str]); 23] = [
            (WriteRefusal::ForeignData(text()), &["force"]),
            (WriteRefusal::UnrelatedData(text()), &["replace-copy"]),
            (WriteRefusal::EmptySource, &["replace-copy"]),
            (WriteRefusal::OtherSource, &["replace-copy"]),
            (WriteRefusal::OtherCluster, &["replace-copy"]),
            (WriteRefusal::ClusterGone, &["replace-copy"]),
            (
                WriteRefusal::AddedItems {
                    count: 1,
                    may_keep: true,
                },
                &["force", "prune", "diff", "replace-copy"],
            ),
            (
                WriteRefusal::AddedItems {
                    count: 1,
                    may_keep: false,
                },
                &["replace-copy", "prune", "diff"],
            ),
            (
                WriteRefusal::UsedCopy(text()),
                &["replace-copy", "force", "live", "undoes-changes"],
            ),
            (WriteRefusal::NoStartState(text()), &[]),
            (WriteRefusal::OtherStartState(text()), &["force"]),
            (WriteRefusal::JournalSource, &["force"]),
            (WriteRefusal::OwnReplica(text()), &["force"]),
            (WriteRefusal::ForeignAuthorities, &["force"]),
            (WriteRefusal::NoTestCluster, &[]),
            (WriteRefusal::Unfit(text().into()), &[]),
            (WriteRefusal::DamagedSource(text()), &["replace-copy"]),
            (
                WriteRefusal::RolledBack(text()),
                &["replace-copy", "accept-held"],
            ),
            (
                WriteRefusal::Held(CommandObjection::new("").with_remedy("Add", "--accept-held")),
                &["accept-held", "replace-copy"],
            ),
            (WriteRefusal::Risky(text().into()), &["accept-risk"]),
            (WriteRefusal::SourceUnusable(text()), &["source-lost"]),
            (WriteRefusal::SourceWritten(text()), &["source-lost"]),
            (
                WriteRefusal::ServersRunning(text()),
                &["servers-stopped", "source-lost"],
            ),
        ];
        for bits in 0..1 << NAMES.len() {
            let given: [bool; 11] = std::array::from_fn(|bit| bits >> bit & 1 == 1);
            let [
                force,
                prune,
                starts_with_diff,
                replace_copy,
                takeover,
                live,
                source_lost,
                servers_stopped,
                accept_held,
                accept_risk,
                undoes_changes,
            ] = given;
            let permissions = Overrides {
                force,
                prune,
                starts_with_diff,
                replace_copy,
                takeover,
                overwrite_live_cluster: live,
                source_lost,
                servers_stopped,
                accept_held,
                accept_risk,
                undoes_changes,
            };
            for (fact, overrides) in &table {
                let is_allowed = NAMES
                    .iter()
                    .zip(given)
                    .any(|(name, is_given)| is_given && overrides.contains(name));
                let refusal = admit("write", [fact.clone()], permissions).err();
                assert_eq!(
                    refusal.is_none(),
                    is_allowed,
                    "{fact:?} with {permissions:?}"
                );
                assert!(
                    refusal
                        .zip(overrides.first())
                        .is_none_or(|(error, remedy)| error.to_string().contains(remedy))
                );
            }
        }
    }
}
