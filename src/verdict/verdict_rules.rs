//! Decides the verdict. Pure.
//!
//! Each pipeline is judged alone. It *keeps a copy* while its replica or its backup is good, and lacks nothing that the
//! source would give. Whatever is wrong then only degrades the cluster.

use driftless_core::error::RemedyCommand;
use driftless_core::model::DetectedDamage;
use driftless_core::model::{BrakeHold, TopicPartition};
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::AdvisedCommand;
use driftless_lifecycle::ConfiguredSite;
use jiff::Timestamp;

use super::pipeline_safeguards::DestinationRole;
use super::{
    ConcernKind, CopyKind, PipelineSafeguards, ProtectionConcern, ProtectionLevel,
    ProtectionVerdict, RecoverableCopy, span,
};
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus, RestoreOffer};
use crate::pipeline::status_reasons::{StatusReasons, undo_command};

/// LIMIT: seconds that the backup beside a replica may lack. It is shipped every ten.
pub(crate) const OLD_BACKUP: f64 = 300.0;

/// Returns the verdict on `pipelines` at the time `now`. Each partition of a topic has an entry of its own.
pub(crate) fn judge(
    pipelines: &[(PipelineStatus, PipelineSafeguards)],
    now: Timestamp,
) -> ProtectionVerdict {
    let has_leader = pipelines.iter().any(|(_, one)| !one.is_secondary);
    let all: Vec<_> = pipelines
        .iter()
        .map(|(view, safeguards)| PipelineVerdictInput {
            view,
            safeguards,
            is_secondary: safeguards.is_secondary && has_leader,
            now,
        })
        .collect();
    let has_several = all.iter().any(|one| one.name() != all[0].name());

    let mut reasons = concerns(&all);
    reasons.sort_by(|one, other| {
        let by_name = (one.kind, &one.pipeline).cmp(&(other.kind, &other.pipeline));
        other.level.cmp(&one.level).then(by_name)
    });
    reasons.dedup_by(|one, other| one.kind == other.kind && one.pipeline == other.pipeline);
    for reason in reasons.iter_mut().filter(|_| has_several) {
        reason.what = format!(
            "{} ({}).",
            reason.what.trim_end_matches('.'),
            reason.pipeline
        );
    }

    // The partitions of a topic are spread over processes, and each answers for its own.
    let unseen = |one: &&PipelineVerdictInput<'_>| {
        let mut siblings = all.iter().filter(|other| other.name() == one.name());
        siblings.all(PipelineVerdictInput::is_elsewhere)
    };
    let elsewhere: Vec<_> = all.iter().filter(unseen).collect();
    let best = if elsewhere.is_empty() {
        ProtectionLevel::Protected
    } else {
        ProtectionLevel::Unknown
    };

    let mut other_hosts: Vec<_> = elsewhere
        .iter()
        .filter(|one| one.view.state != PipelineState::Promoted)
        .filter_map(|one| one.view.host.clone())
        .collect();
    other_hosts.sort();
    other_hosts.dedup();

    let is_delegated = all
        .iter()
        .filter(|one| !one.is_secondary)
        .all(PipelineVerdictInput::is_elsewhere)
        && reasons
            .iter()
            .all(|reason| reason.kind == ConcernKind::NoReplica);

    ProtectionVerdict {
        level: reasons.first().map_or(best, |worst| worst.level),
        reasons,
        recovery: oldest_copy(&all),
        other_hosts,
        is_delegated,
    }
}

/// Returns the concerns of all pipelines. What has struck the cluster's state is not repeated for its events and
/// recordings.
fn concerns(all: &[PipelineVerdictInput<'_>]) -> Vec<ProtectionConcern> {
    let of = |is_secondary| {
        let pipelines = all
            .iter()
            .filter(move |one| one.is_secondary == is_secondary);
        pipelines.flat_map(PipelineVerdictInput::concerns)
    };
    let is_shared = |kind| {
        matches!(
            kind,
            ConcernKind::NoProcess
                | ConcernKind::NoReplica
                | ConcernKind::Starting
                | ConcernKind::DiskLow
        )
    };

    let leading: Vec<_> = of(false).collect();
    // Only a replica of rows records who runs it. The others are where the state is.
    let is_run_elsewhere = all.iter().all(|one| one.is_secondary || one.is_elsewhere());
    let is_told = |kind| {
        (is_shared(kind) && leading.iter().any(|one| one.kind == kind))
            || (kind == ConcernKind::NoProcess && is_run_elsewhere)
    };
    let others: Vec<_> = of(true).filter(|one| !is_told(one.kind)).collect();
    [leading, others].concat()
}

/// Returns the oldest of the copies that a recovery needs, if all of them are there.
fn oldest_copy(all: &[PipelineVerdictInput<'_>]) -> Option<RecoverableCopy> {
    let needed = all
        .iter()
        .filter(|one| !one.is_secondary && !one.has(&StatusReason::AssignedElsewhere));
    let copies: Option<Vec<_>> = needed.map(PipelineVerdictInput::best_copy).collect();
    copies?.into_iter().min_by_key(|copy| copy.at)
}

struct PipelineVerdictInput<'a> {
    view: &'a PipelineStatus,
    safeguards: &'a PipelineSafeguards,
    /// Not set if only secondary pipelines were chosen.
    is_secondary: bool,
    now: Timestamp,
}

impl PipelineVerdictInput<'_> {
    fn name(&self) -> &str {
        TopicPartition::pipeline(&self.view.name)
    }

    fn has(&self, reason: &StatusReason) -> bool {
        self.view.reasons.contains(reason)
    }

    fn has_any(&self, is: fn(&StatusReason) -> bool) -> bool {
        self.view.reasons.iter().any(is)
    }

    fn has_failed(&self) -> bool {
        self.has_any(|reason| matches!(reason, StatusReason::Failed(_)))
    }

    fn is_source_silent(&self) -> bool {
        self.has_any(|reason| {
            matches!(
                reason,
                StatusReason::SourceSilent(_) | StatusReason::SourceFailed(_)
            )
        })
    }

    /// Whether another process runs the pipeline, so that its backup and its lag are not known here.
    fn is_elsewhere(&self) -> bool {
        let is_backed_up_elsewhere = self.view.state == PipelineState::Promoted
            && self.safeguards.has_backup
            && self.view.backup.is_none()
            && !self.has_no_process()
            && !self.has_failed();

        is_backed_up_elsewhere
            || self.view.state == PipelineState::Passive
            || self.has_any(|reason| {
                matches!(
                    reason,
                    StatusReason::RunElsewhere(_)
                        | StatusReason::OwnedBy(_)
                        | StatusReason::AssignedElsewhere
                )
            })
    }

    fn has_no_process(&self) -> bool {
        matches!(
            self.view.state,
            PipelineState::Unresponsive | PipelineState::Unknown
        ) || (self.view.state == PipelineState::Stopped
            && self.has_any(|reason| {
                matches!(
                    reason,
                    StatusReason::NothingCopied | StatusReason::CopiedOnce
                )
            }))
            || self.has(&StatusReason::NoProcess)
    }

    fn hold(&self) -> Option<&BrakeHold> {
        self.view.reasons.iter().find_map(|reason| match reason {
            StatusReason::Held(hold) => Some(&**hold),
            _ => None,
        })
    }

    fn differs(&self) -> bool {
        self.view.state == PipelineState::Gap
            || self.has_any(|reason| matches!(reason, StatusReason::Differs(_)))
    }

    /// Whether the replica is not known to hold a cluster that can start. Only the process that copies it has looked.
    fn lacks_cluster(&self) -> bool {
        let has_looked = self.view.heads > 0 && !self.is_elsewhere();
        has_looked && (self.safeguards.unfit.is_some() || self.safeguards.is_cluster_unseen)
    }

    fn replica(&self) -> Option<RecoverableCopy> {
        let from = match self.safeguards.destination {
            DestinationRole::Replica => CopyKind::Replica,
            DestinationRole::Topic => CopyKind::Topic,
            DestinationRole::TestCluster | DestinationRole::None => return None,
        };
        let is_usable = !matches!(
            self.view.state,
            PipelineState::DestinationStalled | PipelineState::Promoted
        );
        // A hold is what keeps the replica different from a damaged source.
        let is_good = self.hold().is_some() || !self.differs();

        let at = self.before_damage().or(self.complete());
        (self.view.was_consistent && is_usable && is_good && !self.lacks_cluster())
            .then_some(RecoverableCopy { from, at })
    }

    fn backup(&self) -> Option<RecoverableCopy> {
        // Under a hold, a recovery takes an earlier state than the empty one.
        let backup = self.view.backup.as_ref();
        let backup = backup.filter(|one| !one.is_branch);
        let backup = backup.filter(|one| !one.is_empty || self.hold().is_some())?;
        let complete = backup.complete?;
        let at = match self.hold() {
            Some(_) => self.before_damage().map(|before| before.min(complete)),
            None => Some(complete),
        };
        Some(RecoverableCopy {
            from: CopyKind::Backup,
            at,
        })
    }

    /// Up to when the replica has every change. A process that has not heard from the source knows only what was saved.
    fn complete(&self) -> Option<Timestamp> {
        let has_no_news = self.view.heads == 0 || self.hold().is_some();
        let saved = self.safeguards.saved_complete.filter(|_| has_no_news);
        self.view.complete.or(saved)
    }

    /// The last time that is known to lie before the held damage.
    fn before_damage(&self) -> Option<Timestamp> {
        self.safeguards.before_damage(self.hold()?, self.complete())
    }

    fn best_copy(&self) -> Option<RecoverableCopy> {
        self.replica().or(self.backup())
    }

    /// Returns the seconds that the backup lacks, if they are too many.
    fn backup_overdue(&self) -> Option<f64> {
        let complete = self.view.backup.as_ref()?.complete?;
        let allowed = match self.safeguards.destination {
            DestinationRole::None => self.safeguards.lag_budget.as_secs_f64(),
            _ => OLD_BACKUP,
        };
        let age = self.now.duration_since(complete).as_secs_f64();
        (age > allowed + self.feed_delay() && !self.is_source_silent()).then_some(age)
    }

    fn feed_delay(&self) -> f64 {
        self.view.feed.map_or(0.0, |feed| feed.delay_seconds)
    }

    fn keeps_a_copy(&self) -> bool {
        let is_replicating = self.view.state != PipelineState::Stopped && self.replica().is_some();
        let is_backing_up = self.backup().is_some() && self.backup_overdue().is_none();
        !self.has_no_process() && (is_replicating || is_backing_up)
    }

    fn concerns(&self) -> Vec<ProtectionConcern> {
        let of_copies = [
            self.held(),
            self.no_process(),
            self.replication(),
            self.backing_up(),
        ];
        let mut all: Vec<_> = of_copies.into_iter().flatten().collect();

        // A process that has only just started has not read the replica's record yet.
        let is_unread = self.view.state == PipelineState::Starting
            && self.safeguards.destination != DestinationRole::None
            && !self.has_failed();
        let is_exposed =
            !self.keeps_a_copy() && !self.is_secondary && !self.is_elsewhere() && !is_unread;
        for concern in all.iter_mut().filter(|_| is_exposed) {
            concern.level = ProtectionLevel::Unprotected;
        }

        all.extend(self.tampered());
        all.extend(self.low_disk());
        all.extend(self.failed_drills());
        all
    }

    fn held(&self) -> Option<ProtectionConcern> {
        let hold = self.hold()?;
        let undo = self.view.reasons.iter().find_map(|reason| match reason {
            StatusReason::Undoable(before, _) => {
                let command = undo_command(*before, &self.safeguards.selector);
                Some(RemedyCommand::new("Bring them back", command))
            }
            _ => None,
        });
        let mut choices = vec![self.advise("Fail over", AdvisedCommand::PromoteBeforeDamage(None))];
        choices.extend(
            self.view
                .restore_offer
                .map(|offer| self.offer_restore(offer)),
        );
        choices.push(self.advise("It was intentional", AdvisedCommand::Resume));

        // The brake has tripped at the first sign. The changes that wait behind it show the whole event.
        let waiting = self.view.reasons.iter().flat_map(|reason| match reason {
            StatusReason::HeldDamage(damages) => &damages[..],
            _ => &[],
        });
        let waiting = Vec::from_iter(waiting);
        let named = hold
            .named()
            .filter(|one| !waiting.iter().any(|other| other.is_same_kind(one)));
        let mut what = capitalised(DetectedDamage::describe(&Vec::from_iter(
            named.chain(waiting.iter().copied()),
        )));
        if let Some(before) = hold
            .before
            .filter(|_| hold.damage != DetectedDamage::Rewind)
        {
            what += &before.strftime(" at %H:%M:%S UTC").to_string();
        }
        what += ". Replication is paused.";
        if self.has(&StatusReason::Undone) {
            what += " All that was deleted is back.";
            choices.reverse();
        }
        Some(ProtectionConcern {
            detail: String::new(),
            remedies: [look()].into_iter().chain(undo).chain(choices).collect(),
            ..self.concern(ConcernKind::Held, what, [])
        })
    }

    fn no_process(&self) -> Option<ProtectionConcern> {
        let (what, remedy) = match self.view.state {
            _ if !self.has_no_process() || self.is_elsewhere() => return None,
            PipelineState::Unresponsive => {
                ("driftless does not answer, and must be restarted.", None)
            }
            _ => (
                "driftless does not run on this machine.",
                Some(RemedyCommand::new("Start it", "driftless run")),
            ),
        };
        Some(self.concern(ConcernKind::NoProcess, what, remedy))
    }

    /// Returns the first thing that is wrong between the source and the destination.
    fn replication(&self) -> Option<ProtectionConcern> {
        let view = self.view;
        let found = |kind, what: &str, remedy| Some(self.concern(kind, what, [remedy]));

        match view.state {
            PipelineState::Promoted => Some(self.no_replica()),
            _ if self.hold().is_some() || self.has_no_process() => None,
            PipelineState::Stopped => {
                found(ConcernKind::Stopped, "Replication has stopped.", look())
            }
            PipelineState::DestinationStalled => found(
                ConcernKind::ReplicaStalled,
                "The replica takes no changes.",
                diagnose(),
            ),
            _ if self.is_source_silent() => Some(self.source_silent()),
            _ if self.is_elsewhere() && self.has_failed() => found(
                ConcernKind::Problem,
                "This process could not take over.",
                diagnose(),
            ),
            _ if self.is_elsewhere() => None,
            _ if self.safeguards.destination == DestinationRole::None && self.has_failed() => {
                let restore = (!self.is_secondary).then(|| {
                    self.advise(
                        "If its data is lost, stop Teleport, and restore it",
                        AdvisedCommand::Restore(ConfiguredSite::Src, None),
                    )
                });
                let remedies = [diagnose()].into_iter().chain(restore);
                Some(self.concern(ConcernKind::Problem, "The source cannot be read.", remedies))
            }
            _ if self.safeguards.destination == DestinationRole::None && view.backup.is_some() => {
                None
            }
            PipelineState::Starting if self.has_failed() => found(
                ConcernKind::Starting,
                "Replication cannot start.",
                diagnose(),
            ),
            PipelineState::Starting => {
                let what = match self.safeguards.destination {
                    DestinationRole::None => "The backup is starting.",
                    _ => "Replication is starting.",
                };
                found(ConcernKind::Starting, what, look())
            }
            _ if self.differs() => found(
                ConcernKind::Resyncing,
                "The replica differs from the source, and is being corrected.",
                look(),
            ),
            _ if !view.was_consistent => found(
                ConcernKind::Incomplete,
                "The initial snapshot is not finished.",
                look(),
            ),
            _ => self.following(),
        }
    }

    /// A failback copies the primary, so it helps only while that is sound.
    fn no_replica(&self) -> ProtectionConcern {
        let primary = self.view.lone_primary.filter(|_| !self.is_secondary);
        let damage = self
            .view
            .backup
            .as_ref()
            .and_then(|one| one.damage.as_ref());
        let restore = |purpose, site| self.advise(purpose, AdvisedCommand::Restore(site, None));

        let (what, remedies) = match (primary, damage) {
            (Some(primary), _) if self.has_failed() => (
                "The primary cannot be read, and has no replica.".to_owned(),
                vec![diagnose(), restore("It is lost for good", primary.other())],
            ),
            (Some(primary), Some(damage)) => (
                format!("The primary has no replica, and looks damaged: {damage}."),
                vec![
                    restore("Stop the auth servers, and restore it", primary),
                    self.advise("It was intentional", AdvisedCommand::Resume),
                ],
            ),
            _ => (
                "The primary has no replica.".to_owned(),
                vec![self.advise(
                    "Once the old primary is reachable",
                    AdvisedCommand::Failback,
                )],
            ),
        };
        self.concern(ConcernKind::NoReplica, what, remedies)
    }

    fn source_silent(&self) -> ProtectionConcern {
        let recover = match self.best_copy().map(|copy| copy.from) {
            _ if self.is_secondary => None,
            Some(CopyKind::Replica) => Some(self.advise(
                "It is lost for good",
                AdvisedCommand::PromoteBeforeDamage(None),
            )),
            Some(CopyKind::Topic | CopyKind::Backup) | None => None,
        };
        self.concern(
            ConcernKind::SourceSilent,
            "The source does not answer.",
            [look()].into_iter().chain(recover),
        )
    }

    /// The same for a complete replica that this process keeps up to date.
    fn following(&self) -> Option<ProtectionConcern> {
        let view = self.view;

        if self.lacks_cluster() {
            let what = match self.safeguards.unfit {
                Some(_) => "No auth server can start on the replica.",
                None => "driftless has seen no cluster in the replica yet.",
            };
            let dry_run = RemedyCommand::new("See what it lacks", "driftless promote --dry-run");
            return Some(ProtectionConcern {
                detail: self.safeguards.unfit.clone().unwrap_or_default(),
                ..self.concern(ConcernKind::NoCluster, what, [dry_run])
            });
        }
        if self.safeguards.destination == DestinationRole::TestCluster
            && !self.is_secondary
            && !self.safeguards.has_backup
        {
            let what = "The only copy is a test cluster, which lacks the secrets.";
            return Some(self.concern(ConcernKind::NoCluster, what, []));
        }

        let budget = self.safeguards.lag_budget.as_secs_f64();
        if let Some(lag) = view
            .lag_seconds
            .filter(|lag| *lag > budget + self.feed_delay())
        {
            let what = format!(
                "The replica is {} behind; `lag_budget` allows {}.",
                span(lag),
                span(budget)
            );
            return Some(self.concern(ConcernKind::ReplicaBehind, what, [look()]));
        }

        let needs_person = self.has_any(|reason| {
            matches!(
                reason,
                StatusReason::Problem(_) | StatusReason::StoppedTables(..)
            )
        });
        if needs_person || self.has_failed() {
            let what = "Replication has met a problem.";
            return Some(self.concern(ConcernKind::Problem, what, [diagnose()]));
        }

        (!view.consistent || view.lag_seconds.is_none()).then(|| {
            let what = "The replica may lack recent changes.";
            self.concern(ConcernKind::Unconfirmed, what, [look()])
        })
    }

    fn backing_up(&self) -> Option<ProtectionConcern> {
        if !self.safeguards.has_backup || self.is_elsewhere() || self.has_no_process() {
            return None;
        }
        let backup = self.view.backup.clone().unwrap_or_default();
        if backup.is_branch {
            let what =
                "Another installation is production. This one is backed up only as a branch.";
            let declare =
                RemedyCommand::new("If this one is production", "driftless backup --production");
            return Some(ProtectionConcern {
                level: ProtectionLevel::Unprotected,
                detail: backup.error.unwrap_or_default(),
                ..self.concern(ConcernKind::BackupFailing, what, [look(), declare])
            });
        }

        if let Some(damage) = backup
            .damage
            .as_ref()
            .filter(|_| self.safeguards.destination == DestinationRole::None)
        {
            let what = format!(
                "{}. The backup still has the undamaged state.",
                capitalised(damage.clone())
            );
            let remedies = [
                look(),
                self.offer_restore(
                    self.view
                        .restore_offer
                        .unwrap_or(RestoreOffer::FromJournal(ConfiguredSite::Src)),
                ),
                self.advise("It was intentional", AdvisedCommand::Resume),
            ];
            return Some(ProtectionConcern {
                detail: String::new(),
                ..self.concern(ConcernKind::BackupFailing, what, remedies)
            });
        }

        let (kind, what) = match (&backup.error, backup.complete, self.backup_overdue()) {
            (Some(_), ..) => (
                ConcernKind::BackupFailing,
                "The backup needs attention.".to_owned(),
            ),
            (None, _, Some(age)) => (
                ConcernKind::BackupBehind,
                format!("The backup is {} behind.", span(age)),
            ),
            (None, None, _) => (
                ConcernKind::BackupBehind,
                "This process has not written to the backup yet.".to_owned(),
            ),
            (None, Some(_), None) => return None,
        };
        Some(ProtectionConcern {
            detail: backup.error.unwrap_or_default(),
            ..self.concern(kind, what, [look()])
        })
    }

    fn tampered(&self) -> Option<ProtectionConcern> {
        let alarm = self.view.reasons.iter().find_map(|reason| match reason {
            StatusReason::Tampered(alarm) => Some(alarm),
            _ => None,
        })?;

        let what = "Audit events were changed or deleted. The replica has kept its own.";
        let clear = self.advise("You know who did it", AdvisedCommand::Resume);
        Some(ProtectionConcern {
            detail: alarm.to_string(),
            ..self.concern(ConcernKind::AuditTampered, what, [clear])
        })
    }

    fn low_disk(&self) -> Option<ProtectionConcern> {
        let disk = self.safeguards.low_disk?;
        if self.is_elsewhere() || self.has_no_process() {
            return None;
        }

        let what = "The disk of `state_dir` is nearly full.";
        Some(ProtectionConcern {
            detail: format!(
                "{} MiB are free, and driftless leaves the last {} MiB to other programs: it then drops old history, \
                 and pauses if that is not enough; make room, or lower `max_bytes` in `journal`",
                disk.free >> 20,
                disk.reserve() >> 20
            ),
            ..self.concern(ConcernKind::DiskLow, what, [])
        })
    }

    fn failed_drills(&self) -> impl Iterator<Item = ProtectionConcern> {
        self.safeguards.failed_drills.iter().map(|drill| {
            // Only the operator knows where the identity of a backup is.
            let again = (drill.copy == CopyKind::Replica)
                .then(|| RemedyCommand::new("See why, or try again", "driftless drill"));

            let what = format!("The drill of the {} failed at {:.0}.", drill.copy, drill.at);
            ProtectionConcern {
                detail: String::new(),
                ..self.concern(ConcernKind::DrillFailed, what, again)
            }
        })
    }

    fn offer_restore(&self, offer: RestoreOffer) -> RemedyCommand {
        let (site, identity) = match offer {
            RestoreOffer::FromJournal(site) => (site, ""),
            RestoreOffer::FromBackup(site) => (site, " --identity FILE"),
        };
        let command = AdvisedCommand::Restore(site, None);
        RemedyCommand::new(
            "Stop Teleport, and restore it in place",
            format!("{command}{identity}{}", self.safeguards.selector),
        )
    }

    /// Returns a remedy that changes this pipeline's cluster, and no other of the file.
    fn advise(&self, purpose: &str, command: AdvisedCommand) -> RemedyCommand {
        RemedyCommand::new(purpose, format!("{command}{}", self.safeguards.selector))
    }

    /// Returns a concern that degrades the cluster, with the pipeline's own reasons as its detail.
    fn concern(
        &self,
        kind: ConcernKind,
        what: impl Into<String>,
        remedies: impl IntoIterator<Item = RemedyCommand>,
    ) -> ProtectionConcern {
        let causes: StatusReasons = self
            .view
            .reasons
            .iter()
            .filter(|reason| !matches!(reason, StatusReason::NoProcess | StatusReason::Tampered(_)))
            .cloned()
            .collect();

        ProtectionConcern {
            pipeline: self.name().to_owned(),
            kind,
            level: ProtectionLevel::Degraded,
            what: what.into(),
            detail: causes.to_string(),
            remedies: remedies.into_iter().collect(),
        }
    }
}

/// The command that `status` does not advise, because it is that command.
pub(crate) const LOOK: &str = "driftless status";

fn look() -> RemedyCommand {
    RemedyCommand::new("See more", LOOK)
}

fn diagnose() -> RemedyCommand {
    RemedyCommand::new("Find the cause", "driftless check")
}

fn capitalised(mut clause: String) -> String {
    if let Some(first) = clause.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    clause
}
