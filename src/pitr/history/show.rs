//! `show`: items as they were at the recovery point that `restore --at` would take.
//!
//! A value is returned whole or not at all: `tctl create -f` would store a redacted one over the real one.

use std::collections::BTreeMap;

use driftless_core::convert::ItemCodec;
use driftless_core::endpoint::EndpointSettings;
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    BackendItem, ChangeBatch, ChangeOp, Checkpoint, RowChange, UnixMicros, commit_time,
};
use driftless_core::page_reader::each_row;
use driftless_core::timing_settings::wall_clock;
use driftless_journal::QuietStretch;
use driftless_journal::pitr::{RecoveryPoint, RecoveryTarget as Resolved, base, find_point};
use driftless_journal::time_range;
use driftless_journal::{JournalEventRecord, JournalReader, JournalSnapshot};
use driftless_teleport::resource_undo::{self, ClusterItems, UndoPlan, UndoRemedy};
use jiff::Timestamp;

use super::item_selection::{HistoryRowReader, ItemSelector};
use super::item_versions::{ItemVersion, ItemVersionTracker};
use super::{HistoryRecord, read};
use crate::config::{AnyPipeline, Config};
use crate::pipeline::replaced_items::hash;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::history_writer::seek;
use crate::pitr::journal_inspection::HistoryBound;
use crate::registry;
use crate::sites::replication_direction::primary_of;

/// What a journal knows of the selected items at one moment.
#[derive(Default)]
pub(crate) struct ItemsAtRecoveryPoint {
    /// The name and the value of each that existed.
    pub items: Vec<(String, Vec<u8>)>,
    /// Their parts that these values lack, such as the members of an access list.
    pub remedies: Vec<(String, UndoRemedy)>,
    /// If none existed, the last one that was deleted.
    pub deleted: Option<ItemDeletion>,
    /// Whether more may have existed, because no snapshot reaches that moment.
    pub is_partial: bool,
    /// Whether one item was named, and found.
    pub is_single: bool,
}

/// The end of an item.
pub(crate) struct ItemDeletion {
    /// The item's name, without secrets.
    pub name: String,
    /// When it was deleted.
    pub time: Option<Timestamp>,
    /// The last moment at which it existed; `None` if the journal lacks its value.
    pub last: Option<HistoryBound>,
    /// The same moment, by the position before its transaction.
    pub position: HistoryBound,
    /// Whether its value is shown without `--with-secrets`.
    pub is_public: bool,
}

/// Returns what a kind, a resource, a table, a row or a key was at `at`, or at the end of the journal.
///
/// # Errors
/// Config if the journal lacks that moment or a part of a value, if a value may be secret and `with_secrets` is not
/// set, or if the items are too many. Corrupt if the journal is damaged.
pub(crate) fn show(
    log: &ReadOnlyJournal,
    source: &dyn EndpointSettings,
    what: &str,
    at: Option<&HistoryBound>,
    with_secrets: bool,
) -> Result<ItemsAtRecoveryPoint> {
    let items = HistoryRowReader::of(source)?;
    let selector = items.selector(what, ItemSelector::Key)?;
    let selects = |row: RowChange<'_>| items.selects(&selector, row);
    let moment = ShownRecoveryPoint {
        needs_heartbeats: selector.may_select_heartbeats(),
        ..ShownRecoveryPoint::find(log, at)?
    };
    let (versions, deleted) = moment.follow(moment.base, &items, selects)?;
    if versions.has_overflowed() {
        return Err(Error::config(
            "cannot show that many items; name fewer, or use `restore`",
        ));
    }
    let mut shown = ItemsAtRecoveryPoint {
        is_partial: !versions.is_complete,
        ..ItemsAtRecoveryPoint::default()
    };
    let mut parents = ClusterItems::new();
    for (key, version) in versions
        .selected()
        .filter(|(_, version)| matches!(version, ItemVersion::Present(_)))
    {
        let row = version.whole(key).ok_or_else(|| {
            Error::config(
                "cannot show the item: the journal has only an update that omits its unchanged values; choose a \
                 moment after the next snapshot",
            )
        })?;
        let name = items.name(row, false)?;
        if !with_secrets && !items.is_public(row) {
            return Err(
                Error::config(format!("cannot show {name}: it may hold secrets"))
                    .with_remedy("To see them, add", "--with-secrets"),
            );
        }
        if matches!(&items, HistoryRowReader::Cluster(codec) if codec.expired(row, wall_clock())?) {
            tracing::warn!("{name} has expired by now");
        }
        if let (HistoryRowReader::Cluster(codec), ItemSelector::Name(_)) = (&items, &selector)
            && resource_undo::may_have_parts(row.key)
        {
            parents.insert(key.to_vec(), codec.item(row)?);
        }
        shown.is_single |= match &selector {
            ItemSelector::Name(wanted) => *wanted == name || *wanted == items.name(row, true)?,
            ItemSelector::Key(_) => true,
            ItemSelector::Prefix(_) => false,
        };
        let mut value = items.value(row)?;
        if let (HistoryRowReader::Cluster(_), ItemSelector::Name(_)) = (&items, &selector) {
            value = resource_undo::for_tctl(value);
        }
        shown.items.push((items.name(row, with_secrets)?, value));
    }
    drop(versions);
    if let HistoryRowReader::Cluster(codec) = &items
        && !parents.is_empty()
    {
        shown.add_parts(&moment, &items, &**codec, parents, with_secrets)?;
    }
    if shown.items.is_empty() {
        // The deletion, or the last value, may be older than the snapshot.
        let is_older = moment.base.is_some()
            && deleted
                .as_ref()
                .is_none_or(|deleted| deleted.last.is_none());
        shown.deleted = if is_older {
            moment.follow(None, &items, selects)?.1
        } else {
            deleted
        };
    }
    Ok(shown)
}

impl ItemsAtRecoveryPoint {
    /// Completes the items that are among `parents`, or names what they lack.
    fn add_parts(
        &mut self,
        moment: &ShownRecoveryPoint<'_>,
        items: &HistoryRowReader,
        codec: &dyn ItemCodec,
        parents: ClusterItems,
        with_secrets: bool,
    ) -> Result<()> {
        let mut values: BTreeMap<_, _> = self
            .items
            .iter_mut()
            .map(|(name, value)| (name.as_str(), value))
            .collect();
        let is_part = |row: RowChange<'_>| {
            Ok(resource_undo::parent(row.key)
                .is_some_and(|name| values.contains_key(name.as_str())))
        };
        let (versions, _) = moment.follow(moment.base, items, is_part)?;
        if !versions.is_complete || versions.has_overflowed() {
            return Err(Error::config(
                "cannot show the item with its credentials or members: no snapshot reaches that moment, or they are too many; \
                 its key selects the item alone",
            ));
        }

        let mut whole = parents.clone();
        for row in versions
            .selected()
            .filter_map(|(key, version)| version.whole(key))
        {
            whole.insert(row.key.to_vec(), codec.item(row)?);
        }

        let plan = UndoPlan::new(&whole, &parents, wall_clock(), with_secrets);
        for document in plan.documents {
            if let Some(value) = values.get_mut(document.name.as_str()) {
                **value = document.value.to_string().into_bytes();
            }
        }
        self.remedies = plan.remedies;
        Ok(())
    }
}

/// Passes what an undo may need of a cluster's state to `visit`, as it was at `at`, or at the end of the journal.
///
/// # Errors
/// Those of [`each_item`].
pub(crate) fn undoable_items(
    log: &ReadOnlyJournal,
    source: &dyn EndpointSettings,
    at: Option<&HistoryBound>,
    mut visit: impl FnMut(&[u8], BackendItem),
) -> Result<()> {
    let codec = registry::codec(source)?;
    let mut decoded = Ok(());
    each_item(log, source, at, resource_undo::concerns, |row| {
        if decoded.is_ok() {
            decoded = codec.item(row).map(|item| visit(row.key, item));
        }
    })?;
    decoded
}

/// Like [`undoable_items`], but reads the primary of a `written` pipeline.
///
/// # Errors
/// When the primary is unknown, or does not answer.
pub(crate) async fn live_items(
    config: &Config,
    written: &AnyPipeline,
    mut visit: impl FnMut(&[u8], BackendItem) + Send,
) -> Result<()> {
    let (pipeline, _) = primary_of(config, written).await?;
    let codec = registry::codec(&*pipeline.src)?;
    let mut decoded = Ok(());
    each_row(&*config.open_source(&pipeline)?.store, |row| {
        if decoded.is_ok() && resource_undo::concerns(row.key) {
            decoded = codec.item(row).map(|item| visit(row.key, item));
        }
    })
    .await?;
    decoded
}

/// Passes each item of a cluster whose key `is_wanted` to `visit`, as it was at `at`, or at the end of the journal. The
/// items come in no particular order, and only after the journal has been checked up to that moment.
///
/// It remembers the wanted keys, and reads their values from the journal again. So a state may have any size.
///
/// # Errors
/// Config if no snapshot reaches that moment. Corrupt if the journal is damaged.
pub(crate) fn each_item(
    log: &ReadOnlyJournal,
    source: &dyn EndpointSettings,
    at: Option<&HistoryBound>,
    is_wanted: fn(&[u8]) -> bool,
    mut visit: impl FnMut(RowChange<'_>),
) -> Result<()> {
    let items = HistoryRowReader::of(source)?;
    let moment = ShownRecoveryPoint::find(log, at)?;

    // The keys of a large cluster are followed in several parts, so that one part fits into memory.
    let mut versions = ItemVersionTracker::locating(&items);
    let (mut wanted, mut followed) = (0_u64, 0_u64);
    moment.read_rows(|row| {
        let is_wanted = is_wanted(row.key);
        wanted += u64::from(is_wanted);
        if versions.has_room() {
            followed = wanted;
            versions.follow(row, is_wanted);
        }
    })?;
    let parts = if versions.has_room() {
        1
    } else {
        (wanted / followed.max(1)) + 1
    };

    let mut located = Vec::new();
    for part in 0..parts {
        if parts > 1 {
            versions = ItemVersionTracker::locating(&items);
            moment.read_rows(|row| {
                versions.follow(row, hash(row.key) % parts == part && is_wanted(row.key))
            })?;
        }
        moment.read(moment.base, |record| record.apply(&mut versions))?;
        if !versions.is_complete {
            return Err(Error::config(
                "cannot read that state: no snapshot reaches it",
            ));
        }

        for (key, version) in versions.selected() {
            match version {
                ItemVersion::Located(number) => located.push(*number),
                kept => kept.whole(key).into_iter().for_each(&mut visit),
            }
        }
    }
    drop(versions);
    located.sort_unstable();

    let mut located = located.into_iter().peekable();
    let mut number = 0;
    moment.read_rows(|row| {
        number += 1;
        if located.next_if_eq(&number).is_some() {
            visit(row);
        }
    })?;
    if located.peek().is_some() {
        return Err(Error::transient(
            "cannot read that state: the journal has just removed a part of it",
        ));
    }
    Ok(())
}

/// A recovery point, and the last snapshot that is consistent there.
struct ShownRecoveryPoint<'l> {
    log: &'l ReadOnlyJournal,
    point: RecoveryPoint,
    base: Option<JournalSnapshot>,
    through: u64,
    needs_heartbeats: bool,
}

impl<'l> ShownRecoveryPoint<'l> {
    fn find(log: &'l ReadOnlyJournal, at: Option<&HistoryBound>) -> Result<Self> {
        let disk = &log.disk;
        let keys = &log.keys;
        let through = JournalReader::settled(&*log.disk);
        let reach =
            time_range(disk)?.map(|(from, to)| format!("the history reaches from {from} to {to}"));
        let reach = reach.as_deref().unwrap_or("the history is empty");
        let point = match at {
            Some(at) => seek(at, disk, keys, through)?
                .ok_or_else(|| Error::config(format!("cannot show the state at {at}: {reach}")))?,
            None => find_point(disk, keys, &Resolved::End, through)?,
        };
        if !point.has_more {
            tracing::info!(journal = log.name, "{reach}");
        }
        let bound = at.map_or(Ok(Resolved::End), |at| at.resolve(disk, keys))?;
        let base = base(disk, keys, &bound, &point)?
            .map(|base| base.snapshot)
            .filter(|base| base.ended <= through);
        Ok(Self {
            log,
            point,
            base,
            through,
            needs_heartbeats: true,
        })
    }

    /// Follows the selected items from `start` up to this moment. Also returns the last deletion of one.
    fn follow<'i>(
        &self,
        start: Option<JournalSnapshot>,
        items: &'i HistoryRowReader,
        selects: impl Fn(RowChange<'_>) -> Result<bool>,
    ) -> Result<(ItemVersionTracker<'i>, Option<ItemDeletion>)> {
        let mut versions = ItemVersionTracker::new(items, true);
        let mut deleted = None;
        self.read(start, |record| {
            if let HistoryRecord::Change(row, ..) | HistoryRecord::Page(row, _) = record {
                versions.follow(row, selects(row)?);
            }
            Ok(())
        })?;
        self.read(start, |record| {
            if let HistoryRecord::Change(row, batch, index) = record
                && matches!(row.op, ChangeOp::Delete | ChangeOp::Clear)
                && selects(row)?
            {
                let before = versions.get(row.table, row.key);
                let lost = match (row.op, &before) {
                    (ChangeOp::Clear, _) => versions
                        .selected()
                        .find_map(|(key, version)| version.row(key)),
                    (_, ItemVersion::Absent) => None,
                    _ => before.row(row.key).or(Some(row)),
                };
                if let Some(lost) = lost {
                    let name = items.name(lost, false)?;
                    let is_public = items.is_public(lost);
                    let (began, position) = transaction_start(batch, index);
                    let last = if lost.at < began {
                        HistoryBound::Time(began - 1)
                    } else {
                        position.clone()
                    };
                    deleted = Some(ItemDeletion {
                        name,
                        time: commit_time(row.at),
                        last: (lost.op == ChangeOp::Put).then_some(last),
                        position,
                        is_public,
                    });
                }
            }
            record.apply(&mut versions)
        })?;
        Ok((versions, deleted))
    }

    /// Passes the changes and page rows that lead from its snapshot to this moment to `visit`.
    fn read_rows(&self, mut visit: impl FnMut(RowChange<'_>)) -> Result<()> {
        self.read(self.base, |record| {
            if let HistoryRecord::Change(row, ..) | HistoryRecord::Page(row, _) = record {
                visit(row);
            }
            Ok(())
        })
    }

    /// Passes the records that lead to this moment to `visit`. The last pages of its snapshot may come after it.
    fn read(
        &self,
        start: Option<JournalSnapshot>,
        mut visit: impl FnMut(HistoryRecord<'_>) -> Result<()>,
    ) -> Result<()> {
        let RecoveryPoint {
            at,
            frame,
            has_more,
            ..
        } = &self.point;
        let last = self.base.map_or(*frame, |base| base.ended.max(*frame));
        let mut reached = Checkpoint::default();
        let mut is_passed = false;
        // Near the moment, the reader's positions count.
        let is_needless = |stretch: &QuietStretch| {
            !self.needs_heartbeats
                && self
                    .base
                    .is_some_and(|base| stretch.frames.end <= base.began)
        };
        read(
            self.log,
            start,
            self.through,
            is_needless,
            |record, reader| {
                let is_near = reader.sequence() >= *frame;
                if is_near {
                    reached.merge(reader.reached());
                }
                let is_reached = is_near && reached.covers_open_partitions(at);
                let counts = match record {
                    HistoryRecord::Change(_, batch, index) if is_near => {
                        // The point names neither the partitions that ended before it, nor those that begin after it.
                        let end = at.names(&batch.partition).then(|| at.get(&batch.partition));
                        let counts = end.map_or(!is_reached, |end| batch.position(index) <= *end);
                        is_passed |= !counts;
                        counts
                    }
                    HistoryRecord::Note(JournalEventRecord::Gap { .. })
                        if is_passed
                            || (!has_more
                                && reader.sequence() + 1 == *frame
                                && *frame <= self.through) =>
                    {
                        return Ok(false);
                    }
                    HistoryRecord::Note(JournalEventRecord::Began { snapshot, .. }) => {
                        self.base.is_some_and(|base| *snapshot <= base.id)
                    }
                    _ => true,
                };
                if counts {
                    visit(record)?;
                }
                Ok(counts || !is_reached || reader.sequence() <= last)
            },
        )
    }
}

/// Returns the time of the transaction that has the change `index` of `batch`, and the position before it.
fn transaction_start(batch: &ChangeBatch, index: usize) -> (UnixMicros, HistoryBound) {
    let before = batch
        .resume_points()
        .iter()
        .rfind(|point| point.changes <= index);
    let began = batch.row(before.map_or(0, |point| point.changes)).at;
    let position = before.map_or(batch.base(), |point| &point.upto).clone();
    (
        began,
        HistoryBound::Position(Some(batch.partition.clone()), position),
    )
}
