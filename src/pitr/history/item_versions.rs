//! Follows the versions of chosen items through the snapshots, changes and gaps of a journal.
//!
//! Invariant: a version is right, or is marked as unknown. A page of a snapshot may be newer than the changes that
//! follow it, so it counts only at the snapshot's end, and only for what no change has set meanwhile.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{ChangeOp, RowChange, SourceTable, UnixMicros};
use driftless_journal::JournalEventRecord;

use super::item_selection::HistoryRowReader;

/// LIMIT: bytes for the keys that are followed, and as many for their values: together half of the default `memory`.
const ROOM: usize = 64 << 20;
/// LIMIT: about what a key or a value costs beside its own bytes.
const OVERHEAD: usize = 128;

/// What an item was at some moment.
#[derive(Clone, Default)]
pub(super) enum ItemVersion {
    #[default]
    Unknown,
    Absent,
    /// The item existed. `None` if its body is unknown, or was not kept.
    Present(Option<Rc<ChangeBody>>),
    /// The item existed, and all of it is in the change or page row with this number. The first one has the number 1.
    Located(u64),
}

/// A put or a patch, without its key.
pub(super) struct ChangeBody {
    op: ChangeOp,
    table: Arc<SourceTable>,
    bytes: Vec<u8>,
    at: UnixMicros,
}

impl ItemVersion {
    fn of(row: RowChange<'_>) -> Self {
        let body = ChangeBody {
            op: row.op,
            table: Arc::clone(row.table),
            bytes: row.body.to_vec(),
            at: row.at,
        };
        Self::Present(Some(Rc::new(body)))
    }

    /// Returns the put or patch that is known of the item `key`.
    pub(super) fn row<'a>(&'a self, key: &'a [u8]) -> Option<RowChange<'a>> {
        let Self::Present(Some(body)) = self else {
            return None;
        };
        Some(RowChange {
            op: body.op,
            fresh: false,
            by_client: false,
            table: &body.table,
            key,
            body: &body.bytes,
            from: None,
            at: body.at,
        })
    }

    /// Returns the row of the item `key`, if all of it is known.
    pub(super) fn whole<'a>(&'a self, key: &'a [u8]) -> Option<RowChange<'a>> {
        self.row(key).filter(|row| row.op == ChangeOp::Put)
    }

    /// Returns what `patch` makes of this version.
    fn patched(&self, patch: RowChange<'_>, items: &HistoryRowReader) -> Result<Self> {
        let Some(older) = self.row(patch.key) else {
            return Ok(Self::of(patch));
        };
        let mut body = Vec::new();
        let op = if items.fill(older, patch, &mut body)? {
            ChangeOp::Put
        } else {
            ChangeOp::Patch
        };
        Ok(Self::of(RowChange {
            op,
            body: &body,
            ..patch
        }))
    }

    fn size(&self) -> usize {
        if let Self::Present(Some(body)) = self {
            body.bytes.len() + OVERHEAD
        } else {
            0
        }
    }
}

#[derive(Default)]
struct TrackedItem {
    current: ItemVersion,
    /// What the running snapshot has of the item.
    paged: ItemVersion,
    /// Whether a change has come since that snapshot began.
    has_changed: bool,
    /// False if the item is followed only because its row moves to another key.
    is_selected: bool,
    /// Whether a patch needs its earlier value.
    is_patched: bool,
}

/// Counts the memory of keys and values.
#[derive(Default)]
struct HistoryMemoryBudget {
    keys: usize,
    values: usize,
    keeps_values: bool,
    is_exceeded: bool,
    /// Set if values are only located, so that there is room for any number of items.
    is_unlimited: bool,
}

impl HistoryMemoryBudget {
    fn set(&mut self, place: &mut ItemVersion, version: ItemVersion) {
        self.values -= place.size();
        let fits = self.is_unlimited || self.values + version.size() <= ROOM;
        self.is_exceeded |= self.keeps_values && !fits;
        *place = if version.size() == 0 || (self.keeps_values && fits) {
            version
        } else {
            ItemVersion::Present(None)
        };
        self.values += place.size();
    }
}

/// The current versions of the items that were named to [`ItemVersionTracker::follow`].
pub(super) struct ItemVersionTracker<'i> {
    items: &'i HistoryRowReader,
    tables: BTreeMap<String, BTreeMap<Vec<u8>, TrackedItem>>,
    budget: HistoryMemoryBudget,
    /// Number of changes and page rows so far.
    rows: u64,
    /// The running snapshot, if its beginning was seen.
    snapshot: Option<u64>,
    /// Whether a snapshot has ended, with no gap since.
    pub is_complete: bool,
}

impl<'i> ItemVersionTracker<'i> {
    pub(super) fn new(items: &'i HistoryRowReader, keeps_values: bool) -> Self {
        let budget = HistoryMemoryBudget {
            keeps_values,
            ..HistoryMemoryBudget::default()
        };
        Self {
            items,
            tables: BTreeMap::new(),
            budget,
            rows: 0,
            snapshot: None,
            is_complete: false,
        }
    }

    /// Returns a tracker for any number of items. It keeps only the values that a patch needs, and says of the others
    /// where they are: see [`ItemVersion::Located`].
    pub(super) fn locating(items: &'i HistoryRowReader) -> Self {
        let mut tracker = Self::new(items, true);
        tracker.budget.is_unlimited = true;
        tracker
    }

    /// Returns the version in `row`, which is the latest row and has all of an item.
    fn whole_version(&self, row: RowChange<'_>) -> ItemVersion {
        let slot = self.slot(row.table, row.key);
        if self.budget.is_unlimited && slot.is_none_or(|slot| !slot.is_patched) {
            ItemVersion::Located(self.rows)
        } else {
            ItemVersion::of(row)
        }
    }

    fn slot(&self, table: &SourceTable, key: &[u8]) -> Option<&TrackedItem> {
        self.tables.get(&table.name)?.get(key)
    }

    /// Whether its keys take less than their share of the memory.
    pub(super) fn has_room(&self) -> bool {
        self.budget.keys < ROOM
    }

    /// Whether a key or a value has found no room.
    pub(super) fn has_overflowed(&self) -> bool {
        self.budget.is_exceeded
    }

    /// Follows the item of `row` if it is selected, or if it carries values to another key. Comes before all other
    /// calls.
    pub(super) fn follow(&mut self, row: RowChange<'_>, is_selected: bool) {
        let own = (is_selected && row.op != ChangeOp::Clear).then_some((row.key, true));
        let is_patched = row.op == ChangeOp::Patch;
        for (key, is_selected) in own.into_iter().chain(row.from.map(|from| (from, false))) {
            let slots = self.tables.entry(row.table.name.clone()).or_default();
            if let Some(slot) = slots.get_mut(key) {
                slot.is_selected |= is_selected;
                slot.is_patched |= is_patched;
            } else if self.budget.is_unlimited || self.budget.keys < ROOM {
                self.budget.keys += key.len() + OVERHEAD;
                slots.insert(
                    key.to_vec(),
                    TrackedItem {
                        is_selected,
                        is_patched,
                        ..TrackedItem::default()
                    },
                );
            } else {
                self.budget.is_exceeded = true;
            }
        }
    }

    /// Returns the keys and versions of the selected items.
    pub(super) fn selected(&self) -> impl Iterator<Item = (&[u8], &ItemVersion)> {
        let slots = self
            .tables
            .values()
            .flatten()
            .filter(|(_, slot)| slot.is_selected);
        slots.map(|(key, slot)| (&key[..], &slot.current))
    }

    pub(super) fn get(&self, table: &SourceTable, key: &[u8]) -> ItemVersion {
        let slot = self.slot(table, key);
        slot.map(|slot| slot.current.clone()).unwrap_or_default()
    }

    /// Applies a change, and returns the new version of its item.
    pub(super) fn change(&mut self, row: RowChange<'_>) -> Result<ItemVersion> {
        self.rows += 1;
        let mut after = match row.op {
            ChangeOp::Put => self.whole_version(row),
            ChangeOp::Patch => self
                .get(row.table, row.from.unwrap_or(row.key))
                .patched(row, self.items)?,
            ChangeOp::Delete | ChangeOp::Clear => ItemVersion::Absent,
        };
        // A page must not complete it later: under the new key, that may have another row.
        let is_whole = matches!(after, ItemVersion::Located(_)) || after.whole(row.key).is_some();
        if row.from.is_some() && !is_whole {
            after = ItemVersion::Present(None);
        }
        let set = |slot: &mut TrackedItem| {
            slot.has_changed = true;
            self.budget.set(&mut slot.current, after.clone());
        };
        match self.tables.get_mut(&row.table.name) {
            Some(slots) if row.op == ChangeOp::Clear => slots.values_mut().for_each(set),
            Some(slots) => slots.get_mut(row.key).into_iter().for_each(set),
            None => {}
        }
        Ok(after)
    }

    /// Notes a row of a snapshot.
    pub(super) fn page(&mut self, snapshot: u64, row: RowChange<'_>) {
        self.rows += 1;
        if self.snapshot != Some(snapshot) || self.slot(row.table, row.key).is_none() {
            return;
        }

        let version = self.whole_version(row);
        let slot = self
            .tables
            .get_mut(&row.table.name)
            .and_then(|slots| slots.get_mut(row.key));
        if let Some(slot) = slot {
            self.budget.set(&mut slot.paged, version);
        }
    }

    /// Notes a gap, or the beginning or end of a snapshot.
    pub(super) fn note(&mut self, note: &JournalEventRecord) -> Result<()> {
        let slots = self.tables.values_mut().flatten();
        match note {
            JournalEventRecord::Gap { .. } => {
                self.snapshot = None;
                self.is_complete = false;
                slots
                    .for_each(|(_, slot)| self.budget.set(&mut slot.current, ItemVersion::Unknown));
            }
            JournalEventRecord::Began { snapshot, .. } => {
                self.snapshot = Some(*snapshot);
                for (_, slot) in slots {
                    slot.has_changed = false;
                    self.budget.set(&mut slot.paged, ItemVersion::Absent);
                }
            }
            JournalEventRecord::Ended {
                snapshot,
                whole: true,
                ..
            } if self.snapshot == Some(*snapshot) => {
                self.snapshot = None;
                self.is_complete = true;
                for (key, slot) in slots {
                    let version = match slot.current.row(key) {
                        _ if !slot.has_changed => slot.paged.clone(),
                        Some(patch) if patch.op == ChangeOp::Patch => {
                            slot.paged.patched(patch, self.items)?
                        }
                        _ => slot.current.clone(),
                    };
                    self.budget.set(&mut slot.paged, ItemVersion::Unknown);
                    self.budget.set(&mut slot.current, version);
                }
            }
            // It has nothing new, so a reader may skip its pages.
            JournalEventRecord::RolledUp { .. } if self.is_complete => self.snapshot = None,
            JournalEventRecord::RolledUp { .. }
            | JournalEventRecord::Continued { .. }
            | JournalEventRecord::Covers(_)
            | JournalEventRecord::Ended { .. }
            | JournalEventRecord::Forgot(_)
            | JournalEventRecord::Observed(_)
            | JournalEventRecord::Released(_) => {}
        }
        Ok(())
    }
}
