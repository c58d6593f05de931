//! Chooses the snapshot and the entries that restore a period. Pure.
//!
//! Invariant: the order of the chain says which state is the newest. Clocks only rank writers that worked at once.

use std::collections::{BTreeMap, BTreeSet};

use driftless_lifecycle::TimelineId;
use jiff::{SignedDuration, Timestamp};

use crate::manifest_format::{BackupEntryManifest, CompleteBackupSnapshot};

/// The period that a reader wants.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreWindow {
    /// The earliest state that it needs; `None` if any snapshot will do.
    pub since: Option<Timestamp>,
    /// The latest one; `None` for the end of the backup.
    pub until: Option<Timestamp>,
}

impl RestoreWindow {
    /// Returns the window of one moment.
    pub fn at(time: Timestamp) -> Self {
        Self {
            since: Some(time),
            until: Some(time),
        }
    }

    /// Whether it needs more than the log has up to `entry`.
    pub(crate) fn ends_after(self, entry: &BackupEntryManifest) -> bool {
        self.until.is_none_or(|until| entry.complete < Some(until))
    }
}

/// The authentic entries of a part of the log.
#[derive(Default)]
pub(crate) struct BackupLogCatalog {
    /// The timeline whose snapshots count; `None` for any.
    pub(crate) timeline: Option<TimelineId>,
    pub(crate) entries: BTreeMap<u64, BackupEntryManifest>,
    /// The entries whose lines are useless. Their manifests still prove that they were written.
    pub(crate) damaged: BTreeSet<u64>,
    pub(crate) damaged_snapshots: BTreeSet<String>,
}

/// A snapshot, and consecutive entries of its series from its start on.
pub(crate) struct BackupDownloadPlan<'c> {
    pub(crate) snapshot: &'c CompleteBackupSnapshot,
    pub(crate) entries: Vec<&'c BackupEntryManifest>,
    /// The last of them.
    pub(crate) last: &'c BackupEntryManifest,
    /// Whether other entries show that the backup once went further into the window.
    pub(crate) falls_short: bool,
}

impl BackupLogCatalog {
    /// Returns the plan that goes furthest into `window`.
    pub(crate) fn plan(&self, window: RestoreWindow) -> Option<BackupDownloadPlan<'_>> {
        let reaches = if window.since.is_none() && window.until.is_none() {
            self.ends_in_chain_order()
        } else {
            self.ends_within(window)
        };
        let reach = |entry: &BackupEntryManifest| reaches.get(&entry.number).copied();
        let snapshots: BTreeMap<_, _> = self
            .within(window)
            .map(|(entry, snapshot)| (&snapshot.name, (&entry.series, snapshot)))
            .collect();
        let plans = snapshots
            .into_values()
            .filter_map(|(series, snapshot)| self.follow(series, snapshot));
        let furthest = |plan: &BackupDownloadPlan<'_>| {
            plan.entries.iter().filter_map(|entry| reach(entry)).max()
        };
        let first = self.first_to_prove(window);
        let best = plans.max_by_key(|plan| {
            let was_first = first == Some(&plan.last.series);
            (
                furthest(plan),
                was_first,
                plan.last.number,
                plan.snapshot.start.index,
            )
        })?;
        let reached = furthest(&best);
        let is_cut = self
            .entries
            .values()
            .any(|one| one.series == best.last.series && one.index > best.last.index);
        let falls_short = (is_cut && window.ends_after(best.last))
            || self.within(window).any(|(entry, _)| reach(entry) > reached);
        Some(BackupDownloadPlan {
            falls_short,
            ..best
        })
    }

    /// Returns how far each entry goes into `window`, by its number.
    fn ends_within(&self, window: RestoreWindow) -> BTreeMap<u64, Timestamp> {
        // No moment is later than the last entry, whatever an earlier writer's clock has said.
        let last = self.entries.values().next_back().map(|last| last.written);
        let limit = last.min(Some(window.until.unwrap_or(Timestamp::MAX)));
        self.entries
            .values()
            .filter_map(|entry| Some((entry.number, entry.end().min(limit)?)))
            .collect()
    }

    /// Returns the end of each entry, by its number. Where the chain shows that another entry has a newer state, the
    /// end is moved back to before that of the other one.
    fn ends_in_chain_order(&self) -> BTreeMap<u64, Timestamp> {
        const INSTANT: SignedDuration = SignedDuration::from_nanos(1);

        let mut ends = BTreeMap::new();
        // The entries up to each of these numbers end before its time.
        let mut limits = BTreeMap::<u64, Timestamp>::new();
        let mut limit = Timestamp::MAX;
        // Of the later entries that have come from a journal: the earliest time of writing, and the end of that entry.
        let mut next_shipped = (Timestamp::MAX, Timestamp::MAX);

        let entries: Vec<_> = self.within(RestoreWindow::default()).collect();
        for (entry, snapshot) in entries.into_iter().rev() {
            let Some(claimed) = entry.end() else { continue };
            limit = limits
                .split_off(&entry.number)
                .into_values()
                .fold(limit, Timestamp::min);

            // Its clock was ahead of the next writer's, so only their order says anything.
            let (next_written, next_end) = next_shipped;
            let mut end = claimed.min(limit);
            if claimed > next_written {
                end = end.min(next_end);
            }
            ends.insert(entry.number, end);

            let just_before = end.checked_sub(INSTANT).unwrap_or(end);
            if entry.resume.is_some() {
                next_shipped = next_shipped.min((entry.written, just_before));
            }
            if let Some(number) = self.read_after(entry, snapshot) {
                let known = limits.entry(number).or_insert(just_before);
                *known = just_before.min(*known);
            }
        }
        ends
    }

    /// Returns the number of an entry that was already written when the source had the state of `entry`.
    fn read_after(
        &self,
        entry: &BackupEntryManifest,
        snapshot: &CompleteBackupSnapshot,
    ) -> Option<u64> {
        /// LIMIT: earlier entries among which the one before, of the same series, is looked for.
        const NEIGHBOURS: usize = 32;

        // A snapshot on demand finds the end of the chain before it reads the source.
        if entry.resume.is_none() {
            return snapshot.start.number.checked_sub(1);
        }

        // A journal may ship an old backlog. Both of these times are from one clock.
        let mut earlier = self.entries.range(..entry.number).rev().take(NEIGHBOURS);
        let (number, previous) = earlier.find(|(_, other)| other.series == entry.series)?;
        (entry.complete >= Some(previous.written)).then_some(*number)
    }

    /// Returns the series that was the first to have all of `window`. Another may have read that time in a backlog,
    /// which is less exact.
    pub(crate) fn first_to_prove(&self, window: RestoreWindow) -> Option<&str> {
        let until = window.until?;
        let (entry, _) = self
            .within(window)
            .find(|(entry, _)| entry.complete >= Some(until))?;
        Some(&entry.series)
    }

    /// Returns the ends of the gap between `plan` and the next series, if the one moment of `window` lies there.
    pub(crate) fn gap(
        &self,
        plan: &BackupDownloadPlan<'_>,
        window: RestoreWindow,
    ) -> Option<[Timestamp; 2]> {
        let end = plan.entries.iter().filter_map(|entry| entry.end()).max()?;
        let at = window
            .since
            .filter(|at| window.until == Some(*at) && end < *at)?;
        let later = self
            .within(RestoreWindow::default())
            .map(|(_, snapshot)| snapshot.time)
            .filter(|time| *time > at);
        Some([end, later.min()?])
    }

    /// Returns the entries whose snapshot is early enough for `window`.
    pub(crate) fn within(
        &self,
        window: RestoreWindow,
    ) -> impl Iterator<Item = (&BackupEntryManifest, &CompleteBackupSnapshot)> {
        let all = self
            .entries
            .values()
            .filter(|entry| self.timeline.is_none_or(|id| id == entry.timeline()))
            .filter_map(|entry| Some((entry, entry.snapshot.as_ref()?)));
        all.filter(move |(_, snapshot)| window.since.is_none_or(|since| snapshot.time <= since))
    }

    fn follow<'c>(
        &'c self,
        series: &str,
        snapshot: &'c CompleteBackupSnapshot,
    ) -> Option<BackupDownloadPlan<'c>> {
        let mut entries = Vec::new();
        for (number, entry) in self.entries.range(snapshot.start.number..) {
            let is_next = entry.series == series
                && entry.index == snapshot.start.index + entries.len() as u64;
            entries.extend((is_next && !self.damaged.contains(number)).then_some(entry));
        }
        let is_whole = entries
            .iter()
            .any(|entry| entry.snapshot.as_ref() == Some(snapshot))
            && !self.damaged_snapshots.contains(&snapshot.name);
        is_whole.then_some(BackupDownloadPlan {
            snapshot,
            last: entries.last()?,
            entries,
            falls_short: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest_format::{ShipperResumeState, SnapshotReplayStart};
    use super::*;

    /// A letter is an entry of that series, and a capital one has a snapshot. Entry n is complete at second n.
    fn catalog(log: &str) -> BackupLogCatalog {
        let mut catalog = BackupLogCatalog::default();
        for (number, letter) in (1..).zip(log.chars()) {
            let series = letter.to_lowercase().to_string();
            let time = Timestamp::from_second(number as i64).unwrap();
            let before = catalog
                .entries
                .values()
                .rfind(|entry| entry.series == series);
            let index = before.map_or(0, |entry| entry.index + 1);
            let start = SnapshotReplayStart {
                number,
                index,
                offset: 0,
            };
            let new = CompleteBackupSnapshot {
                name: number.to_string(),
                time,
                start,
                ..CompleteBackupSnapshot::default()
            };
            let snapshot = if letter.is_uppercase() {
                Some(new)
            } else {
                before.unwrap().snapshot.clone()
            };
            let entry = BackupEntryManifest {
                number,
                series,
                index,
                snapshot,
                written: time,
                complete: Some(time),
                resume: Some(ShipperResumeState::default()),
                ..BackupEntryManifest::default()
            };
            catalog.entries.insert(number, entry);
        }
        catalog
    }

    #[test]
    fn the_chain_and_no_clock_says_which_state_is_the_newest() {
        let table = [
            // The log, in which B is on demand; the error of B's clock in seconds; and the last entry to take.
            ("BA", 1_000, 2),
            ("AaBa", 1_000, 4),
            ("AaBaa", 2, 5),
            ("AaB", 1_000, 3),
            ("AaB", -1_000, 3),
            ("AaBa", -1_000, 4),
            ("AaBC", 1_000, 4),
            ("BAaCc", 1_000, 5),
        ];
        for (log, error, expected) in table {
            let mut catalog = catalog(log);
            for entry in catalog.entries.values_mut() {
                if entry.series == "b" {
                    entry.resume = None;
                    entry.written += SignedDuration::from_secs(error);
                    entry.complete = Some(entry.written);
                } else {
                    // A writer proves a time, and writes its entry a little later.
                    entry.written += SignedDuration::from_millis(500);
                }
            }

            let plan = catalog.plan(RestoreWindow::default()).unwrap();
            assert_eq!(plan.last.number, expected, "{log} {error}");
            assert!(!plan.falls_short, "{log} {error}");
        }
    }

    #[test]
    fn a_backlog_that_is_shipped_late_is_not_the_newest_state() {
        let mut catalog = catalog("AaBa");
        catalog.entries.get_mut(&3).unwrap().resume = None;
        catalog.entries.get_mut(&4).unwrap().complete = catalog.entries[&2].complete;

        let plan = catalog.plan(RestoreWindow::default()).unwrap();
        assert_eq!(plan.last.number, 3);
    }

    #[test]
    fn a_plan_goes_as_far_as_the_objects_prove() {
        let table = [
            // The log, the harm and its place, the wanted time, and the plan.
            ("Aaa", "", 0, None, "123"),
            ("AaAa", "", 0, None, "34"),
            ("AaAa", "", 0, Some(2), "1234"),
            ("AaBa", "", 0, None, "124"),
            ("AaaB", "", 0, None, "4"),
            ("ABab", "", 0, None, "24"),
            ("AaBbba", "", 0, Some(4), "345"),
            ("Aaaa", "missing", 3, None, "12 short"),
            ("Aaaa", "missing", 3, Some(2), "12"),
            ("Aaaa", "damaged", 4, None, "123 short"),
            ("AaAa", "missing", 2, None, "34"),
            ("AaAa", "snapshot", 3, None, "1234"),
            ("AaBb", "snapshot", 3, None, "12 short"),
            ("ABaba", "missing", 3, None, "24 short"),
            ("Aaa", "missing", 1, None, ""),
            ("Aaa", "", 0, Some(0), ""),
        ];
        for (log, harm, number, at, expected) in table {
            let mut catalog = catalog(log);
            catalog
                .entries
                .retain(|known, _| (harm, *known) != ("missing", number));
            catalog
                .damaged
                .extend((harm == "damaged").then_some(number));
            catalog
                .damaged_snapshots
                .extend((harm == "snapshot").then(|| number.to_string()));
            let at = at.map(|second| Timestamp::from_second(second).unwrap());
            let found = catalog
                .plan(RestoreWindow {
                    since: at,
                    until: at,
                })
                .map(|plan| {
                    let numbers: String = plan
                        .entries
                        .iter()
                        .map(|entry| entry.number.to_string())
                        .collect();
                    numbers + if plan.falls_short { " short" } else { "" }
                });
            assert_eq!(
                found.unwrap_or_default(),
                expected,
                "{log} {harm} {number} {at:?}"
            );
        }
    }
}
