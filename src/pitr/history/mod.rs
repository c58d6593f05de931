//! `history` and `show`: what happened to an item, and what it was at some moment.
//!
//! A change does not say what was there before. So both commands read the journal twice, from the last snapshot before
//! their period: first to find the items in question, and then to follow only those. They take no lock, contact no
//! backend, apply no filter, and block on the disk. What they return holds no secret unless the user has asked for it.

pub(crate) mod item_selection;
mod item_versions;
pub(crate) mod show;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, Position, RowChange, UnixMicros, commit_time};
use driftless_journal::QuietStretch;
use driftless_journal::pitr::RecoveryTarget as Resolved;
use driftless_journal::time_range;
use driftless_journal::{
    JournalEventRecord, JournalReadOutcome, JournalReader, JournalSnapshot, snapshots,
};
use driftless_lifecycle::TimelineSpan;
use driftless_teleport::filter::item_classes::ItemClass;
use jiff::Timestamp;
use serde::Serialize;
use similar::TextDiff;

use self::item_selection::{HistoryRowReader, ItemSelector};
use self::item_versions::{ItemVersion, ItemVersionTracker};
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::journal_inspection::HistoryBound;

pub(crate) use self::item_selection::readable;

/// LIMIT: about how many bytes of changes are read at a time.
const FILL: usize = 256 << 10;
/// LIMIT: how long to search for the shortest diff of two values. After that, a longer one is taken.
const DIFF_TIME: Duration = Duration::from_secs(1);

/// What `history` lists.
#[derive(Clone)]
pub(crate) struct HistoryQuery<'a> {
    /// A kind, a resource, a table, a row, or a prefix of keys. `None` for everything but heartbeats.
    pub what: Option<&'a str>,
    /// Begin at this time, or after this position.
    pub since: Option<HistoryBound>,
    /// End with this time or position.
    pub until: Option<HistoryBound>,
    /// Whether to compare each version with the one before.
    pub diff: bool,
    /// Whether names and diffs may hold secrets.
    pub with_secrets: bool,
}

impl HistoryQuery<'_> {
    /// Whether the period has a moment between these two times.
    pub(crate) fn overlaps(&self, from: Option<Timestamp>, until: Option<Timestamp>) -> bool {
        let first = from.max(self.since.as_ref().and_then(HistoryBound::time));
        let ends = [until, self.until.as_ref().and_then(HistoryBound::time)];
        ends.into_iter().flatten().all(|end| first <= Some(end))
    }

    /// Returns this query without what follows `span`.
    pub(crate) fn ending_with(&self, span: &TimelineSpan) -> Self {
        let until = match (&self.until, span.until.map(Timestamp::as_microsecond)) {
            (None | Some(HistoryBound::End), Some(end)) => Some(HistoryBound::Time(end)),
            (Some(HistoryBound::Time(own)), Some(end)) => Some(HistoryBound::Time(end.min(*own))),
            (own, _) => own.clone(),
        };
        Self {
            until,
            ..self.clone()
        }
    }
}

/// An entry of the history.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum HistoryEntry<'a> {
    /// A change. Its `position` is in the form that [`HistoryBound`] reads.
    Change {
        time: Option<Timestamp>,
        action: &'static str,
        name: String,
        position: String,
        #[serde(flatten)]
        diff: Option<ValueDiff>,
    },
    /// Changes are missing between `from` and `time`.
    Gap {
        from: Option<Timestamp>,
        time: Option<Timestamp>,
        why: &'a str,
    },
    /// At `time`, the cluster went back to its state of `from`, and left the rest of `timeline` behind.
    Branch {
        from: Timestamp,
        time: Timestamp,
        timeline: String,
    },
}

/// How a change has changed the value.
#[derive(Serialize)]
pub(crate) enum ValueDiff {
    /// A unified diff.
    #[serde(rename = "diff")]
    Lines(String),
    /// Why there is none.
    #[serde(rename = "no_diff")]
    Omitted(&'static str),
}

/// What `history` has found, and how far the journal reaches.
#[derive(Default, Serialize)]
pub(crate) struct HistorySummary {
    /// The journal's name.
    pub name: String,
    /// Number of listed changes.
    pub changes: u64,
    /// Number of heartbeats that were left out.
    pub heartbeats: u64,
    /// When the journal begins; `None` if it is empty.
    pub earliest: Option<Timestamp>,
    /// The time of its newest change.
    pub latest: Option<Timestamp>,
}

/// Passes the changes and gaps of a period to `take`, in the journal's order, until `take` returns false.
///
/// # Errors
/// PositionLost if the journal lacks the position `since`. Corrupt at damage, after the entries before it. Config if
/// the journal's key is missing, or the kind is unknown.
pub(crate) fn history(
    log: &ReadOnlyJournal,
    source: &dyn EndpointSettings,
    query: &HistoryQuery<'_>,
    take: &mut dyn FnMut(HistoryEntry<'_>) -> Result<bool>,
) -> Result<HistorySummary> {
    let items = HistoryRowReader::of(source)?;
    let selector = query
        .what
        .map(|text| items.selector(text, ItemSelector::Prefix))
        .transpose()?;
    // A node that does not expire was registered by hand, so its changes are no heartbeats.
    let selects = |row: RowChange<'_>, is_static: bool| match &selector {
        Some(selector) => items.selects(selector, row),
        None => Ok(
            (is_static && (row.op == ChangeOp::Delete || items.is_static_presence(row)))
                || items.class(row) != Some(ItemClass::Presence),
        ),
    };
    let mut statics = HashSet::new();
    let lists_heartbeats = selector
        .as_ref()
        .is_some_and(ItemSelector::may_select_heartbeats);
    let period = HistoryPeriod::new(log, query, lists_heartbeats)?;
    let mut versions = ItemVersionTracker::new(&items, query.diff);
    // The second pass meets any damage again, and lists what came before it.
    drop(period.read(log, |record, is_within| {
        if let HistoryRecord::Change(row, ..) | HistoryRecord::Page(row, _) = record
            && items.is_static_presence(row)
        {
            statics.insert(row.key.to_vec());
        }
        if let HistoryRecord::Change(row, ..) = record {
            versions.follow(row, is_within && selects(row, statics.contains(row.key))?);
        }
        Ok(true)
    }));
    let (earliest, latest) = time_range(&log.disk)?.unzip();
    let mut summary = HistorySummary {
        name: log.name.clone(),
        earliest,
        latest,
        ..HistorySummary::default()
    };
    let mut from = None;
    period.read(log, |record, is_within| {
        let (row, batch, index) = match record {
            HistoryRecord::Change(row, batch, index) => (row, batch, index),
            HistoryRecord::Note(JournalEventRecord::Gap { at, why, .. }) if is_within => {
                record.apply(&mut versions)?;
                return take(HistoryEntry::Gap {
                    from,
                    time: commit_time(*at),
                    why,
                });
            }
            HistoryRecord::Skipped(stretch) => {
                from = commit_time(stretch.latest).or(from);
                if is_within && selector.is_none() {
                    summary.heartbeats += stretch.heartbeats;
                }
                return Ok(true);
            }
            _ => return record.apply(&mut versions).map(|()| true),
        };
        from = commit_time(row.at);
        let before = versions.get(row.table, row.key);
        let after = versions.change(row)?;
        if !is_within || !selects(row, statics.contains(row.key))? {
            summary.heartbeats += u64::from(is_within && selector.is_none());
            return Ok(true);
        }
        summary.changes += 1;
        let before = if row.fresh && matches!(before, ItemVersion::Unknown) {
            ItemVersion::Absent
        } else {
            before
        };
        let has_diff = query.diff && row.op != ChangeOp::Clear;
        take(HistoryEntry::Change {
            time: commit_time(row.at),
            action: action(row.op, &before),
            name: items.name(row, query.with_secrets)?,
            position: HistoryBound::Position(Some(batch.partition.clone()), position(batch, index))
                .to_string(),
            diff: has_diff
                .then(|| diff(&items, row, [&before, &after], query.with_secrets))
                .transpose()?,
        })
    })?;
    if versions.has_overflowed() {
        tracing::warn!(
            "too many items have changed to remember all earlier versions; name fewer, or a shorter period"
        );
    }
    Ok(summary)
}

fn action(op: ChangeOp, before: &ItemVersion) -> &'static str {
    match (op, before) {
        (ChangeOp::Clear, _) => "truncated",
        (ChangeOp::Delete, _) => "deleted",
        (_, ItemVersion::Absent) => "created",
        (ChangeOp::Patch, _) | (_, ItemVersion::Present(_) | ItemVersion::Located(_)) => "updated",
        (ChangeOp::Put, ItemVersion::Unknown) => "written",
    }
}

fn diff(
    items: &HistoryRowReader,
    row: RowChange<'_>,
    [before, after]: [&ItemVersion; 2],
    with_secrets: bool,
) -> Result<ValueDiff> {
    let mut versions = [before, after]
        .into_iter()
        .filter_map(|version| version.whole(row.key));
    let is_public = items.is_public(row) && versions.all(|version| items.is_public(version));
    if !with_secrets && !is_public {
        return Ok(ValueDiff::Omitted(
            "the value may hold secrets; --with-secrets shows it",
        ));
    }
    let text = |version: &ItemVersion| match version {
        ItemVersion::Absent => Ok(Some(String::new())),
        _ => version
            .whole(row.key)
            .map(|row| items.value(row).map(|value| readable(&value)))
            .transpose(),
    };
    Ok(match text(before)?.zip(text(after)?) {
        None => ValueDiff::Omitted("the earlier value is unknown"),
        Some((old, new)) if old == new => ValueDiff::Omitted("the value is the same"),
        Some((old, new)) => {
            let lines = TextDiff::configure()
                .timeout(DIFF_TIME)
                .diff_lines(&old, &new);
            ValueDiff::Lines(lines.unified_diff().to_string())
        }
    })
}

/// Returns the position right after a change: the source's own if it gave one, or else one with a count (`@42#3`).
fn position(batch: &ChangeBatch, index: usize) -> Position {
    let points = batch.resume_points();
    let next = points.get(points.partition_point(|point| point.changes <= index));
    next.filter(|point| point.changes == index + 1)
        .map_or_else(|| batch.position(index), |point| point.upto.clone())
}

#[derive(Clone, Copy)]
enum HistoryRecord<'a> {
    /// A change, with its batch and its index there.
    Change(RowChange<'a>, &'a ChangeBatch, usize),
    /// A row of the snapshot with this number.
    Page(RowChange<'a>, u64),
    Note(&'a JournalEventRecord),
    /// Heartbeats that were not read.
    Skipped(&'a QuietStretch),
}

impl HistoryRecord<'_> {
    fn apply(self, versions: &mut ItemVersionTracker<'_>) -> Result<()> {
        match self {
            Self::Change(row, ..) => drop(versions.change(row)?),
            Self::Page(row, snapshot) => versions.page(snapshot, row),
            Self::Note(note) => versions.note(note)?,
            Self::Skipped(_) => {}
        }
        Ok(())
    }
}

/// Reads from the snapshot `start`, or from the beginning, until the frame `through` or until `visit` returns false.
fn read(
    log: &ReadOnlyJournal,
    start: Option<JournalSnapshot>,
    through: u64,
    is_needless: impl Fn(&QuietStretch) -> bool,
    mut visit: impl FnMut(HistoryRecord<'_>, &JournalReader) -> Result<bool>,
) -> Result<()> {
    let disk = Arc::clone(&log.disk);
    let keys = log.keys.clone();
    let mut reader = match start {
        Some(snapshot) => JournalReader::at_sequence(disk, keys, snapshot.began)?,
        None => JournalReader::at_beginning(disk, keys)?,
    };

    let mut begun = None;
    let mut has_snapshot = false;
    loop {
        let may_skip =
            |stretch: &QuietStretch| (has_snapshot || !stretch.has_pages) && is_needless(stretch);
        if let Some(skipped) = reader.skip_heartbeats(through, may_skip)
            && !visit(HistoryRecord::Skipped(&skipped), &reader)?
        {
            return Ok(());
        }

        let mut batch = ChangeBatch::unpooled();
        let fetched = reader.next(&mut batch, FILL, through)?;
        match fetched {
            JournalReadOutcome::Note(JournalEventRecord::Began { snapshot, .. }) => {
                begun = Some(snapshot)
            }
            JournalReadOutcome::Note(JournalEventRecord::Ended {
                snapshot, whole, ..
            }) => has_snapshot |= whole && begun == Some(snapshot),
            _ => {}
        }

        let snapshot = match fetched {
            JournalReadOutcome::Run => None,
            JournalReadOutcome::Page(snapshot) => Some(snapshot),
            JournalReadOutcome::Note(note) if visit(HistoryRecord::Note(&note), &reader)? => {
                continue;
            }
            JournalReadOutcome::Note(_) | JournalReadOutcome::End | JournalReadOutcome::Torn(_) => {
                return Ok(());
            }
        };
        for (index, row) in batch
            .rows()
            .enumerate()
            .filter(|(_, row)| !row.table.is_pseudo())
        {
            let record = snapshot.map_or(HistoryRecord::Change(row, &batch, index), |snapshot| {
                HistoryRecord::Page(row, snapshot)
            });
            if !visit(record, &reader)? {
                return Ok(());
            }
        }
    }
}

/// The part of a journal that `history` lists.
struct HistoryPeriod {
    since: Option<Resolved>,
    until: Option<Resolved>,
    /// No change before this frame is listed.
    first: u64,
    /// The last snapshot before the period.
    start: Option<JournalSnapshot>,
    through: u64,
    lists_heartbeats: bool,
}

impl HistoryPeriod {
    fn new(
        ReadOnlyJournal { disk, keys, .. }: &ReadOnlyJournal,
        query: &HistoryQuery<'_>,
        lists_heartbeats: bool,
    ) -> Result<Self> {
        let resolve = |bound: &Option<HistoryBound>| {
            bound
                .as_ref()
                .map(|bound| bound.resolve(disk, keys))
                .transpose()
        };
        let since = resolve(&query.since)?;
        let until = resolve(&query.until)?;
        let through = JournalReader::settled(&**disk);
        // If the journal begins after that time or is damaged, it is read from its beginning.
        let first = match &since {
            Some(Resolved::Position(partition, at)) => {
                JournalReader::at_position(Arc::clone(disk), keys.clone(), partition, at)?.needs()
            }
            Some(Resolved::Time(time)) => {
                JournalReader::at_time(Arc::clone(disk), keys.clone(), *time)
                    .map_or(0, |reader| reader.needs())
            }
            None | Some(Resolved::End) => 0,
        };
        let is_before = |snapshot: &JournalSnapshot| {
            snapshot.ended < first
                && !matches!(since, Some(Resolved::Time(time)) if snapshot.ended_at > time)
        };
        let start = snapshots(disk, keys)
            .unwrap_or_default()
            .into_iter()
            .rfind(is_before);
        Ok(Self {
            since,
            until,
            first,
            start,
            through,
            lists_heartbeats,
        })
    }

    /// Passes each record to `visit`, and whether it is a change or a gap within the period.
    fn read(
        &self,
        log: &ReadOnlyJournal,
        mut visit: impl FnMut(HistoryRecord<'_>, bool) -> Result<bool>,
    ) -> Result<()> {
        let is_late =
            |at: UnixMicros| matches!(self.until, Some(Resolved::Time(until)) if at > until);
        // A change without a time is always listed.
        let is_early = |at: UnixMicros, frame: u64| match self.since {
            Some(Resolved::Time(since)) => at != 0 && at < since,
            _ => frame < self.first,
        };
        // A stretch is counted as a whole, so it must lie on one side of each bound.
        let is_needless = |QuietStretch {
                               frames,
                               earliest,
                               latest,
                               ..
                           }: &QuietStretch| {
            let is_divided = frames.contains(&self.first)
                || is_early(*earliest, frames.start) != is_early(*latest, frames.end - 1)
                || is_late(*latest)
                || matches!(self.until, Some(Resolved::Position(..)));
            is_late(*earliest) || !(is_divided || self.lists_heartbeats)
        };

        let mut last = 0;
        read(
            log,
            self.start,
            self.through,
            is_needless,
            |record, reader| {
                let frame = reader.sequence();
                let is_within = match record {
                    HistoryRecord::Change(row, batch, index) => {
                        let is_after = |bound: &Option<Resolved>| match bound {
                            Some(Resolved::Position(own, at)) if *own == batch.partition => {
                                Some(position(batch, index) > *at)
                            }
                            _ => None,
                        };
                        if frame >= self.first && is_after(&self.until) == Some(true) {
                            return Ok(false);
                        }
                        last = row.at;
                        let precedes = frame == self.first && is_after(&self.since) == Some(false);
                        !precedes && !is_early(row.at, frame) && !is_late(row.at)
                    }
                    HistoryRecord::Skipped(QuietStretch { latest, .. }) => {
                        last = last.max(*latest);
                        !is_early(*latest, frame) && !is_late(*latest)
                    }
                    // A gap lasts from the last change until it was found.
                    HistoryRecord::Note(JournalEventRecord::Gap { at, .. }) => {
                        !is_early(*at, frame) && !is_late(last)
                    }
                    HistoryRecord::Note(_) | HistoryRecord::Page(..) => false,
                };
                visit(record, is_within)
            },
        )
    }
}
