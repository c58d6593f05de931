//! What this machine's journal shows: its disasters, its last cluster, and whether it has a moment.

use std::sync::Arc;

use crate::pipeline::progress_probe::answer_within;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::BrakeHold;
use driftless_core::model::{ChangeBatch, Checkpoint, DataLayout, UnixMicros, commit_time};
use driftless_journal::pitr::restorable_periods;
use driftless_journal::relay::blocking;
use driftless_journal::{JournalReader, aliases, snapshots, unbroken};
use driftless_lifecycle::recovery_point::{JournalEvidence, Moment, MomentProof};
use driftless_lifecycle::{TimelineName, TimelineTree};
use driftless_teleport::cluster_summary::ClusterSummary;
use driftless_teleport::cluster_summary::read_authorities;
use driftless_teleport::filter::item_classes;
use jiff::Timestamp;

use super::{HistoryState, JournalSelection, MomentLookup, RecoveryGatherer};
use crate::backup::damage_scanner::{self, OperatorAcceptedDamage};
use crate::config::AnyPipeline;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history::show::each_item;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::unrestorable;
use crate::pitr::time_resolver::{
    JournalHistory, RecoveryTimeOrigin, last_proven_time, point_at, require_proof,
};
use crate::recovery::rewind_review::quietly;
use crate::registry::codec;

impl RecoveryGatherer {
    pub(super) fn open_journal(&self) -> Result<(AnyPipeline, ReadOnlyJournal)> {
        let reader = self.reader()?;
        let log = ReadOnlyJournal::history_of(&self.config, &reader)?;
        Ok((reader, log))
    }

    /// Passes the journal through the brake. Returns `None` if this machine has none of the timeline in question.
    pub(super) async fn scan_journal(&self) -> Result<Option<JournalEvidence>> {
        let Ok((reader, log)) = self.open_journal() else {
            return Ok(None);
        };
        if let Some(span) = &self.backed_up_span
            && span.timeline != Some(reader.direction.timeline)
        {
            return Ok(None);
        }

        let evidence = &self.evidence;
        let backup = evidence.backup.known();
        let mut found = JournalEvidence::default();
        if let Some(complete) = backup.and_then(|backup| backup.complete)
            && self.backed_up_span.is_some()
        {
            found.last_unshipped = last_lasting_change(log.clone(), complete).await?;
        }
        let Some(threshold) = reader.brake else {
            return Ok(Some(found));
        };

        let applied = evidence.replica.known().and_then(|replica| replica.applied);
        let consent = OperatorAcceptedDamage {
            resumed: evidence.cache.resumed,
            given: self.consent.clone(),
            applied: applied.or(evidence.cache.replica_applied.max(evidence.cache.resumed)),
        };
        let passed = backup
            .and_then(|backup| backup.accepted)
            .max(self.scanned_until);
        let rules = damage_scanner::rules_of(&reader, threshold)?;
        found.disasters = damage_scanner::disasters(log.clone(), rules, passed, consent).await?;

        let is_cluster = reader.src.layout() == DataLayout::Cluster;
        let whole_log = log.clone();
        let outline = blocking("read the history", move || {
            let all = snapshots(&log.disk, &log.keys)?;
            let began = all.first().and_then(|first| commit_time(first.ended_at));
            let is_unbroken = all
                .last()
                .filter(|_| is_cluster)
                .map(|newest| unbroken(&log.disk, &log.keys, newest.began, u64::MAX));
            Ok((began, matches!(is_unbroken, Some(Ok(false)))))
        });
        // The restore itself says what else is wrong with the journal.
        (found.began, found.ends_in_gap) = outline.await.unwrap_or_default();

        // With a replica, its brake finds such a wipe.
        if found.ends_in_gap && reader.dst.is_none() && self.is_source_wiped(&reader).await {
            let ReadOnlyJournal { disk, keys, .. } = whole_log;
            let periods =
                blocking("read the history", move || restorable_periods(&disk, &keys)).await?;
            let last_seen = periods.last().and_then(|period| period.until);
            found.disasters.extend(
                last_seen
                    .and_then(|time| commit_time(time + 1))
                    .map(|since| BrakeHold {
                        before: last_seen.and_then(commit_time),
                        ..damage_scanner::wipe_found_at(since)
                    }),
            );
        }
        Ok(Some(found))
    }

    /// Whether the source of `reader` is reachable, and has no authority.
    async fn is_source_wiped(&self, reader: &AnyPipeline) -> bool {
        let reading = async {
            let store = self.config.open_source(reader)?.store;
            read_authorities(&*store, &*codec(&*reader.src)?).await
        };
        let cluster = answer_within(self.config.timing.limits.answer, Box::pin(reading)).await;
        cluster.is_ok_and(|cluster| cluster.own().next().is_none())
    }

    /// Returns the id of the cluster at the end of the journal, if an auth server could start on that state.
    pub(super) async fn read_journal_cluster(&self) -> Result<Option<String>> {
        let (reader, log) = self.open_journal()?;
        let source = Arc::clone(&reader.src);
        let codec = codec(&*source)?;
        quietly(move || {
            let mut rows = ChangeBatch::unpooled();
            each_item(&log, &*source, None, ClusterSummary::concerns, |row| {
                rows.push_row(row)
            })?;

            let mut cluster = ClusterSummary::default();
            rows.rows().try_for_each(|row| cluster.note(row, &*codec))?;
            let id = cluster.id.filter(|_| cluster.refusals().is_empty());
            Ok(id.map(|id| id.to_string()))
        })
        .await
    }

    /// Whether the journal has the changes before and after `position` only as one transaction.
    pub(super) async fn is_within_transaction(&self, position: &Checkpoint) -> bool {
        let Ok((_, ReadOnlyJournal { disk, keys, .. })) = self.open_journal() else {
            return false;
        };
        let position = position.tail();
        let search = move || aliases(&disk, &keys, &position, JournalReader::settled(&*disk));
        let found = blocking("read the history", search).await;
        found.is_ok_and(|found| !found.is_empty())
    }

    pub(super) async fn look_up_in_journal(&self, moment: Moment) -> Result<MomentLookup> {
        let (reader, log) = self.open_journal()?;
        let proven = MomentLookup {
            proof: MomentProof::Proven { snapshot: None },
            state: Some(HistoryState {
                reader: reader.clone(),
                log: log.clone(),
                at: moment.time().into(),
            }),
            failure: None,
        };
        let Some(time) = moment.time() else {
            return Ok(proven);
        };
        self.require_own_timeline(&reader, time)?;

        let origin = match moment {
            Moment::Named(_) => RecoveryTimeOrigin::Named,
            _ => RecoveryTimeOrigin::BeforeDamage,
        };
        let proving = async {
            require_proof(&self.config, &reader, &log, time, origin).await?;
            match point_at(&log, time.as_microsecond()).await? {
                Some(_) => Ok(()),
                None => Err(unrestorable(
                    &log.disk,
                    &log.keys,
                    &HistoryBound::from(Some(time)),
                )?),
            }
        };
        let failure = match Box::pin(proving).await {
            Ok(()) => return Ok(proven),
            Err(error) if error.kind() == ErrorKind::Config => error,
            Err(error) => return Err(error),
        };

        let last = time.min(Timestamp::now()).as_microsecond();
        let mut earlier = last_proven_time(&self.config, &reader, last)
            .await
            .unwrap_or_default();
        // That may lie before the journal's first snapshot.
        if let Some(time) = earlier
            && let Ok(None) = point_at(&log, time.as_microsecond()).await
        {
            earlier = None;
        }
        Ok(MomentLookup {
            proof: MomentProof::Missing {
                earlier: earlier.filter(|earlier| *earlier < time),
                later: None,
            },
            state: None,
            failure: Some(failure),
        })
    }

    /// Fails if `time` is on another timeline than the journal of `reader`.
    fn require_own_timeline(&self, reader: &AnyPipeline, time: Timestamp) -> Result<()> {
        let own = Some(reader.direction.timeline);
        let is_own = |timelines: &TimelineTree| {
            Ok::<_, Error>(timelines.span_at(Some(time))?.timeline == own)
        };

        // The backup may know of a timeline that this machine has missed.
        let mut is_on_it = match &self.backup_history {
            Some(backup) => is_own(&backup.timelines)?,
            None => true,
        };
        if let JournalSelection::Own(_) = self.journal {
            let chosen = own.map(TimelineName::Id);
            is_on_it &= is_own(&JournalHistory::open(&self.config, reader, chosen)?.timelines)?;
        }
        if is_on_it {
            return Ok(());
        }
        Err(Error::config(
            "that time is on an earlier timeline; promote without it, and then restore in place",
        ))
    }
}

/// Returns the time of the last change after `since` that is no heartbeat.
async fn last_lasting_change(log: ReadOnlyJournal, since: Timestamp) -> Result<Option<Timestamp>> {
    let since = since.as_microsecond();
    let open = move |disk, keys| JournalReader::at_time(disk, keys, since + 1);
    let note = move |last: &mut Option<UnixMicros>, batch: &ChangeBatch| {
        let lasting = batch.rows().filter(|row| {
            row.at > since && !row.table.is_pseudo() && !item_classes::is_presence(row.key)
        });
        *last = lasting.map(|row| row.at).max().max(*last);
    };
    let (last, _unread) = log.fold(open, |_| true, None, note).await?;
    Ok(last.and_then(commit_time))
}
