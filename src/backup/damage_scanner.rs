//! Passes the captured changes through the brake, before any of them is shipped. A trip holds nothing back: it goes
//! into the manifest, and tells a restore where to stop. A restore from a backup judges nothing itself.

use std::ops::Range;
use std::sync::Arc;

use driftless_backup::BackedUpBrakeState;
use driftless_core::error::Result;
use driftless_core::model::{
    BrakeHold, ChangeBatch, DetectedDamage, HeldDamageBacklog, Position, StoreItemCounts,
    UnixMicros, commit_time,
};
use driftless_core::row_transform::RowTransform;
use driftless_engine::damage_brake::{
    BrakeTrip, DamageBrake, DamageBrakeRules, DeletionThreshold, WINDOW,
};
use driftless_journal::relay::blocking;
use driftless_journal::{
    JournalDisk, JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader, snapshots,
};
use driftless_lifecycle::recovery_point::{RECORDED_DAMAGES, merge_holds};
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::config::AnyPipeline;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::registry::damage_policy;

/// What the brake has found in a journal, or in one snapshot.
#[derive(Clone)]
pub(super) struct DamageReport {
    rules: DamageBrakeRules,
    /// The disasters in their order. The `since` of each is the time of its last change.
    trips: Vec<BrakeHold>,
    /// When each damage of the `trips` first went too far.
    onsets: Vec<(Timestamp, DetectedDamage)>,
    /// The gaps in which one of the `trips` lies: from its `before` to its `since`.
    gaps: Vec<Range<Timestamp>>,
    /// The good changes that have come in one transaction with one of the `trips`: from its `before` to its first
    /// damage. SQLite gives a backlog that way.
    backlogs: Vec<Range<Timestamp>>,
    /// The last snapshot to which no changes lead.
    first_sight: Option<StoreItemCounts>,
    /// Whether that snapshot was read after the manifest that it is compared with, whatever their clocks say.
    is_on_demand: bool,
    /// The newest state; `None` from a gap until the next snapshot.
    newest: Option<StoreItemCounts>,
}

/// What an operator has accepted.
#[derive(Default)]
pub(crate) struct OperatorAcceptedDamage {
    /// The end of the last damage that was accepted for a primary without a replica.
    pub resumed: Option<Timestamp>,
    /// What the replica had when it last caught up with accepted changes.
    pub given: Option<StoreItemCounts>,
    /// Up to when its brake has let the changes pass. That alone is no consent: a first copy passes no brake, and a
    /// replica that has lost the same items sees no damage.
    pub applied: Option<Timestamp>,
}

impl OperatorAcceptedDamage {
    /// Returns what was accepted for a replica alone.
    pub(crate) fn of_replica(given: Option<StoreItemCounts>, applied: Option<Timestamp>) -> Self {
        Self {
            resumed: None,
            given,
            applied,
        }
    }

    pub(crate) fn given_at(&self) -> Option<Timestamp> {
        self.given.as_ref().map(|given| given.at)
    }

    /// Returns up to when all changes are accepted.
    pub(super) fn until(&self) -> Option<Timestamp> {
        self.resumed.max(self.given_at())
    }
}

impl DamageReport {
    /// Whether `consent` was given for the damage of `hold`, although that seems to end later: its gap was closed
    /// later, or single deletions have added to an accepted purge. What was lost since must be no disaster itself.
    pub(super) fn is_covered(&self, hold: &BrakeHold, consent: &OperatorAcceptedDamage) -> bool {
        let Some(given) = &consent.given else {
            return false;
        };
        let after_gap = self
            .first_sight
            .as_ref()
            .filter(|seen| hold.since <= seen.at);
        let began = hold.before.unwrap_or(hold.since);
        let had_tripped = |damage: &DetectedDamage| {
            self.onsets
                .iter()
                .any(|(at, known)| (began..=given.at).contains(at) && known.is_same_kind(damage))
        };
        let is_accepted = |damage: &DetectedDamage| match damage {
            DetectedDamage::Deletions { class, deleted, of } => match given.classes.get(class) {
                Some(had) => self
                    .shrinkage(
                        class,
                        *had,
                        of.saturating_sub(*deleted),
                        self.newest.as_ref().unwrap_or(given),
                    )
                    .is_none(),
                // The accepted changes may have emptied the class. Or the replica leaves it out, or it came later.
                None => after_gap.is_some() || had_tripped(damage),
            },
            _ => after_gap.is_some_and(|seen| seen.vital >= given.vital),
        };

        began <= given.at && Some(hold.since) <= consent.applied && hold.named().all(is_accepted)
    }

    /// Returns the damage, if `class` must not go from `had` items to `left`, beside the `others`.
    fn shrinkage(
        &self,
        class: &str,
        had: u64,
        left: u64,
        others: &StoreItemCounts,
    ) -> Option<DetectedDamage> {
        let has_items = |name: &str| name != class && others.classes.get(name) > Some(&0);
        self.rules
            .judge(class, had.saturating_sub(left), had, has_items)
    }

    /// Returns up to when the changes are judged, if the journal has all up to `complete`.
    pub(super) fn judged_until(&self, complete: Option<Timestamp>) -> Option<Timestamp> {
        complete.max(Some(self.newest.as_ref()?.at))
    }

    /// Whether all that was read is judged. What a gap hides is not, until the next snapshot.
    pub(super) fn is_settled(&self) -> bool {
        self.newest.is_some()
    }

    /// Returns one hold for the disasters that went on after the time `passed`. Leaves out that of a gap in which
    /// another writer has seen a `good` state: this journal would date it too early. Dates that of a backlog by it.
    fn hold(&self, passed: Option<Timestamp>, good: Option<Timestamp>) -> Option<BrakeHold> {
        let is_outdated = |trip: &BrakeHold| {
            let gap = self.gaps.iter().find(|gap| gap.end == trip.since);
            gap.zip(good)
                .is_some_and(|(gap, good)| gap.start < good && good < gap.end)
        };
        let redated = |trip: &BrakeHold| {
            let mut backlogs = self.backlogs.iter();
            let backlog = backlogs.find(|backlog| Some(backlog.start) == trip.before);
            let later = good.filter(|good| backlog.is_some_and(|backlog| backlog.contains(good)));
            BrakeHold {
                before: later.or(trip.before),
                ..trip.clone()
            }
        };

        self.trips
            .iter()
            .filter(|trip| Some(trip.since) > passed && !is_outdated(trip))
            .map(redated)
            .reduce(merge_holds)
    }

    /// Adds this verdict to the one in a manifest. The changes up to `passed` are accepted, and the journal has all up
    /// to `complete`. Pure.
    pub(super) fn record(
        &self,
        brake: &mut BackedUpBrakeState,
        passed: Option<Timestamp>,
        complete: Option<Timestamp>,
    ) {
        // The manifest's census stands in for the state before such a gap.
        let before_known = brake.hold.as_ref().and_then(|known| known.before);
        let good = brake.accepted.max(before_known);
        let own = self.hold(passed, good.filter(|_| brake.census.is_some()));

        // If a part of it is accepted, only the journal can date the rest, unless that was over when the journal began.
        let began = self.first_sight.as_ref().map(|seen| seen.at);
        let known = brake.hold.take().filter(|known| {
            own.is_none()
                || known.gap_in.is_some()
                || known.before >= passed
                || Some(known.since) <= began
        });
        let unseen = brake
            .census
            .as_ref()
            .and_then(|baseline| self.loss_since(baseline, complete));
        brake.hold = [known, unseen, own]
            .into_iter()
            .flatten()
            .filter(|hold| Some(hold.since) > passed)
            .reduce(merge_holds);

        let Some(mut newest) = self.newest.clone() else {
            return;
        };
        newest.at = newest.at.max(complete.unwrap_or(newest.at));
        if complete.is_some()
            || brake
                .census
                .as_ref()
                .is_none_or(|known| known.at < newest.at)
        {
            brake.census = Some(newest.bounded());
        }
    }

    /// Judges what happened between an earlier writer's `baseline` and this one's first sight of the source.
    fn loss_since(
        &self,
        baseline: &StoreItemCounts,
        complete: Option<Timestamp>,
    ) -> Option<BrakeHold> {
        /// LIMIT: by how much two clocks that are right may differ.
        const SKEW: jiff::SignedDuration = jiff::SignedDuration::from_secs(5);

        let seen = self.first_sight.as_ref()?;
        // A state with a date in the future is an earlier one, from a clock that was ahead.
        let is_in_future =
            complete.is_some_and(|present| baseline.at.duration_since(present) > SKEW);
        if !(self.is_on_demand || baseline.at < seen.at || is_in_future) {
            return None;
        }

        // A clock that was behind may have dated a later state as the earlier one. Nothing of it is missing then.
        if self
            .newest
            .as_ref()
            .is_some_and(|newest| self.losses_between(baseline, newest).is_empty())
        {
            return None;
        }
        dated(
            self.losses_between(baseline, seen),
            Some(baseline.at),
            seen.at,
        )
    }

    fn losses_between(
        &self,
        baseline: &StoreItemCounts,
        seen: &StoreItemCounts,
    ) -> Vec<DetectedDamage> {
        let mut damages = Vec::new();
        if seen.vital < baseline.vital {
            damages.push(DetectedDamage::Source(
                "has lost the cluster's name or private keys".to_owned(),
            ));
        }
        for (class, had) in &baseline.classes {
            let left = seen.classes.get(class).copied().unwrap_or(0);
            damages.extend(self.shrinkage(class, *had, left, seen));
        }
        damages
    }
}

fn dated(
    mut damages: Vec<DetectedDamage>,
    before: Option<Timestamp>,
    since: Timestamp,
) -> Option<BrakeHold> {
    damages.truncate(RECORDED_DAMAGES);
    Some(BrakeHold {
        before,
        ..BrakeHold::naming(damages, since)?
    })
}

/// Returns the hold for a wipe that no change shows.
pub(crate) fn wipe_found_at(time: Timestamp) -> BrakeHold {
    BrakeHold::new(
        DetectedDamage::Source("no longer holds the cluster".to_owned()),
        time,
    )
}

/// Returns the rules for the changes that `pipeline` captures.
pub(crate) fn rules_of(
    pipeline: &AnyPipeline,
    threshold: DeletionThreshold,
) -> Result<DamageBrakeRules> {
    let policy = damage_policy(&*pipeline.src, &pipeline.brake_kinds)?;
    Ok(DamageBrakeRules { policy, threshold })
}

/// Returns the armed brake of an empty source.
fn armed_brake(rules: &DamageBrakeRules) -> DamageBrake {
    let mut brake = DamageBrake::new(rules.clone());
    brake.is_armed = true;
    brake
}

/// Takes the census of a store while a snapshot reads it.
pub(super) struct SnapshotItemCounter {
    brake: Mutex<DamageBrake>,
    rules: DamageBrakeRules,
}

impl SnapshotItemCounter {
    pub(super) fn new(rules: DamageBrakeRules) -> Arc<Self> {
        Arc::new(Self {
            brake: Mutex::new(armed_brake(&rules)),
            rules,
        })
    }

    pub(super) fn verdict(&self, at: Timestamp) -> DamageReport {
        let seen = Some(self.brake.lock().census(at));
        DamageReport {
            rules: self.rules.clone(),
            trips: Vec::new(),
            onsets: Vec::new(),
            gaps: Vec::new(),
            backlogs: Vec::new(),
            first_sight: seen.clone(),
            is_on_demand: true,
            newest: seen,
        }
    }
}

impl RowTransform for SnapshotItemCounter {
    fn rows(&self, batch: &mut ChangeBatch) -> Result<()> {
        let mut brake = self.brake.lock();
        batch.rows().for_each(|row| brake.note(row, false));
        Ok(())
    }
}

/// Reads a journal, and notes each disaster in it. Blocks on the disk.
pub(super) struct JournalDamageScanner {
    disk: Arc<dyn JournalDisk>,
    keys: JournalKeyring,
    reader: JournalReader,
    empty: DamageBrake,
    /// The census up to the reader's place, or up to the last gap.
    brake: DamageBrake,
    /// The last time at which the source is known to have had that state.
    judged_until: UnixMicros,
    /// While the journal has a gap without a snapshot after it: the census of the snapshot under way, and what that
    /// has not shown yet of `brake`.
    resync: Option<[DamageBrake; 2]>,
    verdict: DamageReport,
}

impl JournalDamageScanner {
    /// Begins early enough to find every disaster that went on after the time `passed`. It may have begun before that,
    /// but not among the changes up to `accepted`, to which an operator has agreed.
    pub(super) fn open(
        disk: Arc<dyn JournalDisk>,
        keys: JournalKeyring,
        rules: DamageBrakeRules,
        passed: Option<Timestamp>,
        accepted: Option<Timestamp>,
    ) -> Result<Self> {
        let mut earlier = snapshots(&disk, &keys).unwrap_or_default();
        earlier.retain(|snapshot| {
            Some(snapshot.ended_at + WINDOW) < passed.map(Timestamp::as_microsecond)
        });
        let reader = match earlier
            .last()
            .map(|last| JournalReader::at_sequence(Arc::clone(&disk), keys.clone(), last.began))
        {
            Some(Ok(reader)) => reader,
            _ => JournalReader::at_beginning(Arc::clone(&disk), keys.clone())?,
        };

        let mut empty = armed_brake(&rules);
        empty.accepted_until = accepted.map(Timestamp::as_microsecond);
        Ok(Self {
            disk,
            keys,
            reader,
            brake: empty.clone(),
            judged_until: 0,
            resync: Some([empty.clone(), empty.clone()]),
            empty,
            verdict: DamageReport {
                rules,
                trips: Vec::new(),
                onsets: Vec::new(),
                gaps: Vec::new(),
                backlogs: Vec::new(),
                first_sight: None,
                is_on_demand: false,
                newest: None,
            },
        })
    }

    /// Reads on, up to the frame `through`. Damage counts as a gap, if a snapshot follows it.
    pub(super) fn read(&mut self, through: u64) -> Result<()> {
        while let Err(error) = self.read_undamaged(through) {
            let later = snapshots(&self.disk, &self.keys)?
                .into_iter()
                .filter(|snapshot| snapshot.began > self.reader.needs());
            self.reader = later
                .flat_map(|snapshot| {
                    JournalReader::at_sequence(
                        Arc::clone(&self.disk),
                        self.keys.clone(),
                        snapshot.began,
                    )
                })
                .next()
                .ok_or(error)?;
            self.begin_resync();
        }
        Ok(())
    }

    /// Whether it was opened with the knowledge that the changes up to this time are `accepted`.
    pub(super) fn knows_of(&self, accepted: Option<Timestamp>) -> bool {
        accepted.map(Timestamp::as_microsecond) <= self.empty.accepted_until
    }

    /// Returns the first frame that is not judged.
    pub(super) fn needs(&self) -> u64 {
        self.reader.needs()
    }

    pub(super) fn verdict(&self) -> DamageReport {
        let at = commit_time(self.judged_until).filter(|_| self.resync.is_none());
        DamageReport {
            newest: at.map(|at| self.brake.census(at)),
            ..self.verdict.clone()
        }
    }

    fn begin_resync(&mut self) {
        self.resync = Some([self.empty.clone(), self.brake.clone()]);
    }

    fn read_undamaged(&mut self, through: u64) -> Result<()> {
        let mut batch = ChangeBatch::unpooled();
        loop {
            if let Some(skipped) = self
                .reader
                .skip_heartbeats(through, |_| self.resync.is_none())
            {
                self.judged_until = self.judged_until.max(skipped.latest);
            }

            batch.clear();
            match (
                self.reader.next(&mut batch, 1 << 20, through)?,
                &mut self.resync,
            ) {
                (JournalReadOutcome::End | JournalReadOutcome::Torn(_), _) => return Ok(()),
                (JournalReadOutcome::Run, None) => self.judge(&batch),
                (JournalReadOutcome::Run, Some([next, _])) => {
                    batch.rows().for_each(|row| next.note(row, false))
                }
                (JournalReadOutcome::Page(_), Some([next, removed])) => {
                    batch.rows().for_each(|row| {
                        next.note(row, false);
                        removed.strike(row);
                    })
                }
                (JournalReadOutcome::Note(JournalEventRecord::Observed(until)), None) => {
                    self.judged_until = self.judged_until.max(until)
                }
                (JournalReadOutcome::Note(JournalEventRecord::Gap { .. }), _)
                | (JournalReadOutcome::Note(JournalEventRecord::Began { .. }), Some(_)) => {
                    self.begin_resync()
                }
                (
                    JournalReadOutcome::Note(JournalEventRecord::Ended {
                        whole: true, at, ..
                    }),
                    Some(_),
                ) => self.judge_snapshot(at),
                (JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_), _) => {}
            }
        }
    }

    fn judge_snapshot(&mut self, ended: UnixMicros) {
        let (Some([next, removed]), Some(at)) = (self.resync.take(), commit_time(ended)) else {
            return;
        };

        let damages = self.brake.judge_resync(&removed);
        self.verdict
            .onsets
            .extend(damages.iter().map(|damage| (at, damage.clone())));

        let before = commit_time(self.judged_until);
        if let Some(trip) = dated(damages, before, at) {
            self.verdict.gaps.extend(before.map(|before| before..at));
            self.verdict.trips.push(trip);
        }

        self.verdict.first_sight = Some(next.census(at));
        self.brake = next;
        self.brake.complete = Some(ended);
        self.judged_until = ended;
    }

    fn judge(&mut self, batch: &ChangeBatch) {
        let latest = batch.rows().map(|row| row.at).max().unwrap_or(0);
        self.judged_until = self.judged_until.max(latest);

        let mut judged = ChangeBatch::unpooled();
        judged.copy_from(batch);
        let Some(BrakeTrip {
            hold,
            damage_began_at,
        }) = self.brake.judge(&mut judged, latest)
        else {
            return;
        };

        // The brake has stopped at the first damage.
        let mut all = HeldDamageBacklog {
            damages: hold.named().cloned().collect(),
            ..HeldDamageBacklog::default()
        };
        self.brake.survey(batch, &Position::Start, &mut all);

        let trips = &mut self.verdict.trips;
        let begun = trips
            .pop_if(|last| last.before == hold.before && last.damage.is_same_kind(&hold.damage));
        if begun.is_none()
            && let Some(before) = hold.before
            && let Some(began) = commit_time(damage_began_at)
        {
            self.verdict.backlogs.push(before..began);
        }
        for damage in &all.damages {
            if !begun
                .iter()
                .flat_map(BrakeHold::named)
                .any(|known| known.is_same_kind(damage))
            {
                self.verdict.onsets.push((hold.since, damage.clone()));
            }
        }
        trips.extend(
            begun
                .into_iter()
                .chain(dated(all.damages, hold.before, hold.since))
                .reduce(merge_holds),
        );
    }
}

/// Returns the disasters in `log` that went on after the time `passed`, and that `consent` does not cover.
///
/// # Errors
/// If the journal cannot be read to its end, and shows none before that.
pub(crate) async fn disasters(
    ReadOnlyJournal { disk, keys, .. }: ReadOnlyJournal,
    rules: DamageBrakeRules,
    passed: Option<Timestamp>,
    consent: OperatorAcceptedDamage,
) -> Result<Vec<BrakeHold>> {
    let passed = passed.max(consent.until());
    blocking("read the history", move || {
        let through = JournalReader::settled(&*disk);
        let mut judge = JournalDamageScanner::open(disk, keys, rules, passed, consent.until())?;
        let read = judge.read(through);

        let mut found = judge.verdict.trips.clone();
        found.retain(|trip| Some(trip.since) > passed && !judge.verdict.is_covered(trip, &consent));
        if found.is_empty() {
            read?;
        }
        Ok(found)
    })
    .await
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    struct EveryRow;

    impl driftless_core::damage_policy::DamagePolicy for EveryRow {}

    pub(in crate::backup) fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    pub(in crate::backup) fn census(second: i64, roles: u64) -> StoreItemCounts {
        StoreItemCounts {
            at: at(second),
            classes: [("roles".to_owned(), roles)].into(),
            vital: 3,
        }
    }

    pub(in crate::backup) fn sight(second: i64, roles: u64) -> DamageReport {
        let seen = Some(census(second, roles));
        DamageReport {
            rules: DamageBrakeRules {
                policy: Arc::new(EveryRow),
                threshold: DeletionThreshold::default(),
            },
            trips: Vec::new(),
            onsets: Vec::new(),
            gaps: Vec::new(),
            backlogs: Vec::new(),
            first_sight: seen.clone(),
            is_on_demand: false,
            newest: seen,
        }
    }

    #[test]
    fn a_consent_that_counts_none_of_a_class_covers_only_what_had_tripped() {
        let purge = DetectedDamage::Deletions {
            class: "users".to_owned(),
            deleted: 30,
            of: 30,
        };
        let hold = dated(vec![purge.clone()], Some(at(20)), at(50)).unwrap();
        let consent = OperatorAcceptedDamage {
            resumed: None,
            given: Some(census(30, 100)),
            applied: Some(at(60)),
        };

        for (onset, is_covered) in [(15, false), (25, true), (40, false)] {
            let verdict = DamageReport {
                onsets: vec![(at(onset), purge.clone())],
                ..sight(10, 100)
            };
            assert_eq!(verdict.is_covered(&hold, &consent), is_covered, "{onset}");
        }
    }

    /// The report of a writer that has left at second 10, and finds half of the roles gone at second 50.
    fn report_after_absence(sight: DamageReport) -> DamageReport {
        let purge = DetectedDamage::Deletions {
            class: "roles".to_owned(),
            deleted: 50,
            of: 100,
        };
        DamageReport {
            trips: Vec::from_iter(dated(vec![purge], Some(at(10)), at(50))),
            ..sight
        }
    }

    /// Fails unless a restore stops at the second `stop`, after another writer has found the source `good`. Recording the
    /// `report` again must not change that.
    fn assert_restore_stops(report: &DamageReport, good: StoreItemCounts, stop: Option<i64>) {
        let passed = at(good.at.as_second() - 1);
        let mut brake = BackedUpBrakeState {
            accepted: Some(good.at),
            census: Some(good.clone()),
            ..BackedUpBrakeState::default()
        };

        for _round in 0..2 {
            report.record(&mut brake, Some(passed), Some(at(51)));
            let before = brake.hold.as_ref().and_then(|hold| hold.before);
            assert_eq!(before, stop.map(at), "after {good:?}");
        }
    }

    #[test]
    fn damage_in_a_backlog_is_dated_by_the_last_good_state_that_another_writer_has_seen() {
        let returned = report_after_absence(DamageReport {
            backlogs: vec![at(10)..at(45)],
            ..sight(5, 100)
        });

        assert_restore_stops(&returned, census(8, 100), Some(10));
        assert_restore_stops(&returned, census(40, 100), Some(40));
        assert_restore_stops(&returned, census(47, 100), Some(10));
    }

    #[test]
    fn a_writer_that_returns_judges_only_what_no_other_has_seen() {
        let returned = report_after_absence(DamageReport {
            gaps: vec![at(10)..at(50)],
            ..sight(50, 50)
        });

        assert_restore_stops(&returned, census(10, 100), Some(10));
        assert_restore_stops(&returned, census(40, 100), Some(40));
        assert_restore_stops(&returned, census(40, 51), None);
    }

    #[test]
    fn a_cluster_that_has_grown_is_no_purge_after_a_backup_with_a_slow_clock() {
        for (first, last, is_held) in [(0, 100, false), (30, 95, false), (30, 30, true)] {
            let mut brake = BackedUpBrakeState::default();
            sight(1, 100).record(&mut brake, None, Some(at(1)));

            let journal = DamageReport {
                newest: Some(census(60, last)),
                ..sight(50, first)
            };
            journal.record(&mut brake, None, Some(at(60)));
            assert_eq!(brake.hold.is_some(), is_held, "{first}, {last}");
        }
    }

    #[test]
    fn a_backup_with_a_fast_clock_hides_no_purge_from_the_next_writer() {
        for (roles, is_held) in [(0, true), (50, true), (95, false)] {
            let mut brake = BackedUpBrakeState::default();
            sight(9000, 100).record(&mut brake, None, Some(at(9000)));
            sight(50, roles).record(&mut brake, None, Some(at(51)));
            assert_eq!(brake.hold.is_some(), is_held, "{roles}");
        }
    }

    #[test]
    fn a_second_purge_hides_none_from_before_the_journal() {
        let mut brake = BackedUpBrakeState::default();
        sight(2, 200).record(&mut brake, None, None);
        // An operator has resumed at second 3, and the next writer finds half of the roles gone.
        sight(5, 100).record(&mut brake, Some(at(3)), None);
        report_after_absence(sight(5, 100)).record(&mut brake, Some(at(3)), Some(at(51)));

        assert_eq!(brake.hold.unwrap().before, Some(at(2)));
    }

    #[test]
    fn writers_that_share_only_the_manifest_find_a_purge_and_keep_its_date() {
        let mut brake = BackedUpBrakeState::default();
        for (second, roles, passed, before) in [
            (10, 100, None, None),
            // A journal that another machine has outrun.
            (5, 20, None, None),
            (20, 90, None, None),
            (30, 50, None, Some(20)),
            (40, 10, None, Some(20)),
            (50, 10, Some(30), Some(20)),
            (60, 10, Some(40), None),
        ] {
            sight(second, roles).record(&mut brake, passed.map(at), None);
            assert_eq!(
                brake.hold.as_ref().and_then(|hold| hold.before),
                before.map(at),
                "{second}"
            );
        }
    }
}
