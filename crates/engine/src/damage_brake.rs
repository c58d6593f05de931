//! Decides whether changes would destroy the replica (P13). Pure: the caller passes the rows and the time.
//!
//! A delete does not say whether its item had an expiry, and a put does not say what it replaces. So the brake keeps a
//! *census* of the replica: the values of the few vital items, and for each class a hash of each key without expiry.
//! Judging a batch then takes no request to either side.
//!
//! A class is compared with its largest size within [`WINDOW`]. So items that come and go never add up.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

use driftless_core::damage_policy::{DamagePolicy, ItemImportance, VitalItems};
use driftless_core::model::{
    BrakeHold, ChangeBatch, ChangeOp, Checkpoint, DetectedDamage, HeldDamageBacklog, PartitionId,
    Position, RowChange, StoreItemCounts, UnixMicros, commit_time,
};
use foldhash::quality::FixedState;
use jiff::Timestamp;

/// The time within which deletions add up, in microseconds of commit time: five minutes.
pub const WINDOW: UnixMicros = 300 * SECOND;
const SECOND: UnixMicros = 1_000_000;
/// LIMIT: the longest pause between two overwrites of one burst.
const OVERWRITE_PAUSE: UnixMicros = SECOND;
/// LIMIT: the same for deletions, unless the damage itself is slower.
const DELETION_PAUSE: UnixMicros = 2 * SECOND;
/// LIMIT: keys that the census has of one class; they take 150 KiB. Of a larger class it has a uniform sample, whose
/// standard error at a threshold of 20 % is at most half a percentage point.
const SAMPLE: usize = 14_000;
const HASHER: FixedState = FixedState::with_seed(0x62_7261_6b65);

/// How many items without expiry a class may lose within [`WINDOW`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletionThreshold {
    /// The brake trips above this share, in percent. At 100, only vital items and the last of an essential class trip it.
    pub percent: u8,
    /// A share trips it only with at least this many items.
    pub min_items: u64,
}

impl Default for DeletionThreshold {
    fn default() -> Self {
        Self {
            percent: 20,
            min_items: 10,
        }
    }
}

/// What trips a brake.
#[derive(Clone)]
pub struct DamageBrakeRules {
    /// What each item is worth.
    pub policy: Arc<dyn DamagePolicy>,
    /// How many may go.
    pub threshold: DeletionThreshold,
}

impl DamageBrakeRules {
    /// Returns the damage, if `class` must not lose `deleted` `of` its items. `has_items` says whether a class has any
    /// afterwards.
    pub fn judge(
        &self,
        class: &str,
        deleted: u64,
        of: u64,
        has_items: impl Fn(&str) -> bool,
    ) -> Option<DetectedDamage> {
        let DeletionThreshold { percent, min_items } = self.threshold;
        let is_too_many = deleted >= min_items && deleted * 100 > of * u64::from(percent);

        let is_emptied =
            |group: &&[&str]| group.contains(&class) && !group.iter().any(|class| has_items(class));
        let is_last =
            deleted > 0 && deleted == of && self.policy.essential_classes().iter().any(is_emptied);

        ((is_too_many || is_last) && self.policy.counts(class)).then(|| DetectedDamage::Deletions {
            class: class.to_owned(),
            deleted,
            of,
        })
    }
}

/// The items of one [`ItemImportance`], by their classes.
#[derive(Clone, Default)]
struct ItemCountsByClass(BTreeMap<String, ItemClassCount>);

impl ItemCountsByClass {
    /// See [`ItemClassCount::insert`].
    fn insert(&mut self, class: &str, hash: u64) -> bool {
        match self.0.get_mut(class) {
            Some(known) => known.insert(hash),
            None => self.0.entry(class.to_owned()).or_default().insert(hash),
        }
    }

    /// Removes an item that is not lost. Returns whether it was there.
    fn withdraw(&mut self, class: &str, hash: u64) -> bool {
        self.0.get_mut(class).is_some_and(|class| {
            let was_there = class.keys.remove(&hash);
            if was_there {
                class.excuse(class.keys.len() + 1);
            }
            was_there
        })
    }

    /// Removes the item of `row` from its `class`, or all that `row` clears. Calls `shrunk` for each class that has
    /// lost any, with the number of keys that it had.
    fn remove(
        &mut self,
        row: RowChange<'_>,
        class: Option<&str>,
        mut shrunk: impl FnMut(&str, &mut ItemClassCount, usize),
    ) {
        if row.op == ChangeOp::Clear {
            let table = &row.table.name;
            for (name, class) in &mut self.0 {
                if (table.is_empty() || table == name) && !class.keys.is_empty() {
                    let size = class.keys.drain().count();
                    shrunk(name, class, size);
                }
            }
        } else if let Some(name) = class
            && let Some(class) = self.0.get_mut(name)
            && class.keys.remove(&HASHER.hash_one(row.key))
        {
            let size = class.keys.len() + 1;
            shrunk(name, class, size);
        }
    }

    fn size(&self, class: &str) -> u64 {
        self.0
            .get(class)
            .map_or(0, |class| class.items(class.keys.len()))
    }
}

/// The items without expiry of one class.
#[derive(Clone, Default)]
struct ItemClassCount {
    /// The hashes that begin with `level` zero bits.
    keys: HashSet<u64, FixedState>,
    level: u32,
    /// The sizes of `keys` before recent deletions, with their times. Sizes fall from front to back.
    peaks: VecDeque<(UnixMicros, usize)>,
}

impl ItemClassCount {
    /// Returns whether the class may have had the key already. That is unknown outside the sample.
    fn insert(&mut self, hash: u64) -> bool {
        let is_new = hash.leading_zeros() >= self.level && self.keys.insert(hash);
        if self.keys.len() > SAMPLE {
            self.level += 1;
            self.keys.retain(|hash| hash.leading_zeros() >= self.level);
            self.peaks.clear();
        }
        !is_new
    }

    /// Notes that the class had `size` keys until the time `at`.
    fn shrunk(&mut self, size: usize, at: UnixMicros) {
        let recent = self
            .peaks
            .partition_point(|(then, _)| *then < at.saturating_sub(WINDOW));
        self.peaks.drain(..recent);
        self.peaks
            .truncate(self.peaks.partition_point(|(_, peak)| *peak > size));
        self.peaks.push_back((at, size));
    }

    /// Notes that the class had `size` keys before deletions that do not count.
    fn excuse(&mut self, size: usize) {
        for (_, peak) in &mut self.peaks {
            *peak = peak.saturating_sub(size - self.keys.len());
        }
    }

    /// Returns when the class began to shrink within the window before `now`, and how many items it has lost since.
    fn decline(&self, now: UnixMicros) -> Option<(UnixMicros, u64)> {
        let (since, peak) = self
            .peaks
            .iter()
            .find(|(then, _)| *then >= now.saturating_sub(WINDOW))?;
        (*peak > self.keys.len()).then(|| (*since, self.items(peak - self.keys.len())))
    }

    /// Like [`Self::decline`], but without a first deletion that stands alone: that of one item, followed by a pause which
    /// is longer than all the rest.
    fn decline_without_stray(&self, now: UnixMicros) -> Option<(UnixMicros, u64)> {
        let (since, lost) = self.decline(now)?;
        let next = self
            .peaks
            .iter()
            .find(|(then, peak)| *then > since && *peak > self.keys.len());
        let rest = next.map(|(then, peak)| (*then, self.items(peak - self.keys.len())));
        let (rest_since, rest_lost) = rest.unwrap_or((now, 0));

        let is_stray = lost - rest_lost == self.items(1)
            && rest_since - since > DELETION_PAUSE.max(now - rest_since);
        if is_stray { rest } else { Some((since, lost)) }
    }

    fn items(&self, sampled: usize) -> u64 {
        (sampled as u64) << self.level
    }
}

/// When something has happened within the last [`WINDOW`]: each second, with the first and the last time in it.
#[derive(Clone, Default)]
struct SlidingWindowCounter(BTreeMap<i64, (UnixMicros, UnixMicros)>);

impl SlidingWindowCounter {
    fn note(&mut self, at: UnixMicros) {
        let (first, last) = self.0.entry(at / SECOND).or_insert((at, at));
        (*first, *last) = (at.min(*first), at.max(*last));
        while let Some(oldest) = self
            .0
            .first_entry()
            .filter(|oldest| *oldest.key() < (at - WINDOW) / SECOND)
        {
            oldest.remove();
        }
    }

    fn first(&self, now: UnixMicros) -> Option<UnixMicros> {
        let mut seconds = self.0.range((now - WINDOW) / SECOND..);
        seconds.next().map(|(_, (first, _))| *first)
    }

    /// Returns the beginning of the burst that leads up to the time `at`. A longer `pause` ends a burst.
    fn start_of_burst(&self, at: UnixMicros, pause: UnixMicros) -> UnixMicros {
        let mut start = at;
        for (first, last) in self.0.range(..=at / SECOND).rev().map(|(_, times)| times) {
            if start - last > pause {
                break;
            }
            start = start.min(*first);
        }
        start
    }
}

/// The first and the last time of each transaction that reaches into the [`WINDOW`], if they differ. No recovery point
/// lies in between, and SQLite gives a whole backlog as one transaction.
#[derive(Clone, Default)]
struct LongTransactions(BTreeMap<UnixMicros, UnixMicros>);

impl LongTransactions {
    fn note(&mut self, first: UnixMicros, last: UnixMicros) {
        if last <= first {
            return;
        }

        self.0.insert(first, last);
        while let Some(oldest) = self.0.first_entry()
            && *oldest.get() < last - WINDOW
        {
            oldest.remove();
        }
    }

    /// Returns when the transaction of a change with the time `at` has begun.
    fn start_of(&self, at: UnixMicros) -> UnixMicros {
        match self.0.range(..=at).next_back() {
            Some((first, last)) if at <= *last => *first,
            _ => at,
        }
    }
}

/// What [`DamageBrake::judge`] has found in a batch.
#[derive(Debug, PartialEq)]
pub struct BrakeTrip {
    /// It is dated before the whole transaction in which the damage began.
    pub hold: BrakeHold,
    /// The commit time of the first change that belongs to the damage.
    pub damage_began_at: UnixMicros,
}

/// The census of one replica, including the changes that are on their way there.
#[derive(Clone)]
pub struct DamageBrake {
    rules: DamageBrakeRules,
    counted: ItemCountsByClass,
    uncounted: ItemCountsByClass,
    vital: VitalItems,
    /// The vital items among the rows that were [struck](Self::strike).
    struck_vital: VitalItems,
    /// The classes of the counted ones.
    struck_classes: BTreeSet<String>,
    /// Overwrites and deletions of items without expiry. The others change all the time.
    overwrites_and_losses: SlidingWindowCounter,
    /// Those of them that have left no value which is known to be readable.
    losses: SlidingWindowCounter,
    /// The deletions among them.
    deletions: SlidingWindowCounter,
    /// Overwrites that have left a resource unreadable.
    garbled: SlidingWindowCounter,
    /// For each partition within a transaction, the time of its first change.
    open_since: BTreeMap<PartitionId, UnixMicros>,
    long_transactions: LongTransactions,
    /// While this is false, the brake only keeps its census.
    pub is_armed: bool,
    /// The hold whose accepted damage passes.
    pub accepted: Option<Arc<BrakeHold>>,
    /// An operator has accepted all changes up to this time. They do no damage, and later damage never begins with them.
    pub accepted_until: Option<UnixMicros>,
    /// The census has every write up to this time. A stream may repeat earlier ones, which overwrite nothing.
    pub complete: Option<UnixMicros>,
}

impl DamageBrake {
    /// Creates the brake of an empty replica. It is not armed.
    pub fn new(rules: DamageBrakeRules) -> Self {
        Self {
            rules,
            counted: ItemCountsByClass::default(),
            uncounted: ItemCountsByClass::default(),
            vital: VitalItems::new(),
            struck_vital: VitalItems::new(),
            struck_classes: BTreeSet::new(),
            overwrites_and_losses: SlidingWindowCounter::default(),
            losses: SlidingWindowCounter::default(),
            deletions: SlidingWindowCounter::default(),
            garbled: SlidingWindowCounter::default(),
            open_since: BTreeMap::new(),
            long_transactions: LongTransactions::default(),
            is_armed: false,
            accepted: None,
            accepted_until: None,
            complete: None,
        }
    }

    /// Notes a row that the replica has (`from_sink`), or a change that it gets without being judged.
    pub fn note(&mut self, row: RowChange<'_>, from_sink: bool) {
        self.apply(row, from_sink, None, None);
    }

    /// Judges a batch of the change stream. If the brake trips, cuts `batch` before the damage.
    /// The census is useless after that. `now` stands in for unknown commit times.
    pub fn judge(&mut self, batch: &mut ChangeBatch, now: UnixMicros) -> Option<BrakeTrip> {
        let mut deletions = Vec::new();
        let accepted = self.accepted.clone();
        let mut open_since = self.open_since.remove(&batch.partition);
        let mut ends = batch.resume_points().iter().peekable();
        for index in 0..batch.len() {
            if ends.next_if(|end| end.changes <= index).is_some() {
                open_since = None;
            }

            let row = batch.row(index);
            let at = if row.at == 0 { now } else { row.at };
            self.long_transactions
                .note(*open_since.get_or_insert(at), at);

            let covers = accepted.as_ref().map(|hold| {
                |damage: &DetectedDamage| {
                    hold.covers(damage, &batch.partition, &batch.position(index))
                }
            });
            let covers = covers.as_ref().map(|covers| covers as _);
            let is_judged = self.is_armed && Some(at) > self.accepted_until;
            let (deletes, damages) = self.apply(row, false, is_judged.then_some(at), covers);
            deletions.extend(deletes.then_some((index, at)));
            let Some(damage) = damages.first().filter(|_| is_judged) else {
                continue;
            };
            let onset = self.find_onset(row, damage, at);
            let began = self.long_transactions.start_of(onset);
            let through = reach(batch);
            batch.truncate_before(
                deletions
                    .iter()
                    .find(|(_, at)| *at >= began)
                    .map_or(index, |(first, _)| *first),
            );
            let before = commit_time(began.saturating_sub(1));
            let hold = BrakeHold::naming(damages, commit_time(now).unwrap_or_default())?;
            return Some(BrakeTrip {
                hold: BrakeHold {
                    before,
                    through,
                    ..hold
                },
                damage_began_at: onset,
            });
        }

        if let Some(since) = open_since.filter(|_| ends.peek().is_none()) {
            self.open_since.insert(batch.partition.clone(), since);
        }
        None
    }

    /// Returns the time of the first change that belongs to the `damage`, which `row` has revealed at the time `at`.
    fn find_onset(
        &self,
        row: RowChange<'_>,
        damage: &DetectedDamage,
        at: UnixMicros,
    ) -> UnixMicros {
        // No garbled value is a good change, however long before it was written.
        let first_garbled = self.garbled.first(at).map_or(at, |first| first.min(at));

        let is_write = matches!(row.op, ChangeOp::Put | ChangeOp::Patch);
        if is_write && self.rules.policy.is_garbled(row) {
            // The damage has garbled, so a readable edit is no part of it.
            self.losses.start_of_burst(first_garbled, OVERWRITE_PAUSE)
        } else if is_write && matches!(damage, DetectedDamage::Source(_)) {
            // Another cluster's items look like any others. Only a pause tells them from the good changes.
            self.overwrites_and_losses
                .start_of_burst(first_garbled, OVERWRITE_PAUSE)
        } else {
            self.find_onset_of_deletions(at).min(first_garbled)
        }
    }

    /// Deletions add up, and a wipe that goes key by key has already passed through other classes. But most clusters
    /// delete something every few minutes, so a class that has lost little counts only with the burst of the damage.
    fn find_onset_of_deletions(&self, at: UnixMicros) -> UnixMicros {
        let percent = u64::from(self.rules.threshold.percent);
        let mut onset = at;
        let mut pause = DELETION_PAUSE;
        for class in self.counted.0.values().chain(self.uncounted.0.values()) {
            let left = class.items(class.keys.len());
            let has_lost_much = class
                .decline(at)
                .is_some_and(|(_, lost)| lost * 100 >= (lost + left) * percent);
            if has_lost_much && let Some((since, lost)) = class.decline_without_stray(at) {
                onset = onset.min(since);
                pause = pause.max(3 * (at - since) / lost.cast_signed());
            }
        }
        self.deletions.start_of_burst(onset, pause)
    }

    /// Adds to `backlog` all damage that the changes of `batch` after the position `from` do.
    pub fn survey(
        &mut self,
        batch: &ChangeBatch,
        from: &Position,
        backlog: &mut HeldDamageBacklog,
    ) {
        for row in batch.rows_after(from) {
            if Some(row.at) <= self.accepted_until {
                self.note(row, false);
                continue;
            }

            let (_, damages) = self.apply(row, false, Some(row.at), None);
            damages.into_iter().for_each(|damage| backlog.note(damage));
        }
        backlog.through.merge(&reach(batch));
    }

    /// Forgets the recent deletions and overwrites, so that later damage neither adds to them nor begins with them.
    pub(crate) fn clear_window(&mut self) {
        let classes = self
            .counted
            .0
            .values_mut()
            .chain(self.uncounted.0.values_mut());
        classes.for_each(|class| class.peaks.clear());

        self.overwrites_and_losses = SlidingWindowCounter::default();
        self.losses = SlidingWindowCounter::default();
        self.deletions = SlidingWindowCounter::default();
        self.garbled = SlidingWindowCounter::default();
    }

    /// Returns how many items there are. `at` is the time of that state.
    pub fn census(&self, at: Timestamp) -> StoreItemCounts {
        let size = |class: &ItemClassCount| class.items(class.keys.len());
        StoreItemCounts {
            at,
            classes: self
                .counted
                .0
                .iter()
                .map(|(name, class)| (name.clone(), size(class)))
                .collect(),
            vital: self.vital.len(),
        }
    }

    /// Returns a brake with the same rules, for an empty replica.
    #[must_use]
    pub fn without_census(&self) -> Self {
        Self::new(self.rules.clone())
    }

    /// Strikes a row of the source from a copy of the census. After the last row, the copy has what a resync removes.
    pub fn strike(&mut self, row: RowChange<'_>) {
        let policy = &self.rules.policy;
        let weight = policy.weight(row, false);
        if matches!(weight, None | Some(ItemImportance::Void)) {
            return;
        }

        if let Some(class) = policy.class(row) {
            self.counted.withdraw(class, HASHER.hash_one(row.key));
            if weight == Some(ItemImportance::Counted) && !self.struck_classes.contains(class) {
                self.struck_classes.insert(class.to_owned());
            }
        }
        if let Some(value) = policy.vital_value(row, false)
            && (self.vital.contains_key(row.key)
                || policy.loss(row.key, &value, &VitalItems::new()).is_some())
        {
            self.struck_vital.insert(row.key.to_vec(), value);
        }
    }

    /// Judges a resync by what it would remove; see [`DamageBrake::strike`]. Returns each damage that goes too far beyond
    /// what was accepted.
    pub fn judge_resync(&self, removed: &Self) -> Vec<DetectedDamage> {
        let rules = &self.rules;
        let has_items = |class: &str| removed.struck_classes.contains(class);

        let vital = self
            .vital
            .iter()
            .filter_map(|(key, old)| rules.policy.loss(key, old, &removed.struck_vital));
        let deletions = self.counted.0.keys().filter_map(|class| {
            rules.judge(
                class,
                removed.counted.size(class),
                self.counted.size(class),
                has_items,
            )
        });
        let mut damages: Vec<_> = vital.map(DetectedDamage::Source).chain(deletions).collect();
        if let Some(hold) = &self.accepted {
            damages.retain(|damage| match hold.uncovered_removal(damage) {
                Some(DetectedDamage::Deletions { class, deleted, of }) => {
                    rules.judge(&class, deleted, of, has_items).is_some()
                }
                rest => rest.is_some(),
            });
        }
        damages
    }

    /// Updates the census. Deletions count only if they have a time `at`, and no acceptance `covers` them. Returns
    /// whether any did, and the damage.
    fn apply(
        &mut self,
        row: RowChange<'_>,
        from_sink: bool,
        at: Option<UnixMicros>,
        covers: Option<&dyn Fn(&DetectedDamage) -> bool>,
    ) -> (bool, Vec<DetectedDamage>) {
        let weight = match row.op {
            ChangeOp::Put | ChangeOp::Patch => self.rules.policy.weight(row, from_sink),
            ChangeOp::Delete | ChangeOp::Clear => Some(ItemImportance::Void),
        };
        let is_void = weight == Some(ItemImportance::Void);

        let mut damages = self.apply_vital(row, from_sink, !is_void);
        if let Some(covers) = covers {
            damages.retain(|damage| !covers(damage));
        }
        let deletes = is_void && self.apply_deletion(row, at, covers, &mut damages);

        let class = weight
            .filter(|_| !is_void)
            .and_then(|_| self.rules.policy.class(row));
        let overwrites = match class {
            Some(class) => {
                let (own, other) = match weight {
                    Some(ItemImportance::Counted) => (&mut self.counted, &mut self.uncounted),
                    _ => (&mut self.uncounted, &mut self.counted),
                };
                let hash = HASHER.hash_one(row.key);
                own.insert(class, hash) | other.withdraw(class, hash)
            }
            // The census does not know the keys that have no class.
            None => !is_void,
        };
        if let Some(at) = at.filter(|_| matches!(row.op, ChangeOp::Put | ChangeOp::Patch)) {
            // Commit times may be rounded down to a second.
            let is_repeated = Some(at + SECOND) <= self.complete;
            if overwrites && !is_repeated {
                self.overwrites_and_losses.note(at);
                if !self.rules.policy.is_readable(row) {
                    self.losses.note(at);
                }
            }
            if (overwrites || is_void) && self.rules.policy.is_garbled(row) {
                self.garbled.note(at);
            }
        }
        if let Some(at) = at.filter(|_| deletes) {
            self.overwrites_and_losses.note(at);
            self.losses.note(at);
            self.deletions.note(at);
        }
        (deletes, damages)
    }

    /// The part of [`Self::apply`] for a row that leaves no item. Adds to `damages`.
    fn apply_deletion(
        &mut self,
        row: RowChange<'_>,
        at: Option<UnixMicros>,
        covers: Option<&dyn Fn(&DetectedDamage) -> bool>,
        damages: &mut Vec<DetectedDamage>,
    ) -> bool {
        let class = self.rules.policy.class(row);
        let mut deletes = false;

        // No acceptance names these. While one is applied, they belong to it.
        self.uncounted.remove(row, class, |_, class, size| {
            match at.filter(|_| covers.is_none()) {
                Some(at) => {
                    class.shrunk(size, at);
                    deletes = true;
                }
                None => class.excuse(size),
            }
        });

        let mut losses = Vec::new();
        self.counted.remove(row, class, |name, class, size| {
            let is_accepted = covers.is_some_and(|covers| {
                covers(&DetectedDamage::Deletions {
                    class: name.to_owned(),
                    deleted: class.items(size - class.keys.len()),
                    of: class.items(size),
                })
            });
            let Some(at) = at.filter(|_| !is_accepted) else {
                return class.excuse(size);
            };
            class.shrunk(size, at);
            deletes = true;
            losses.extend(class.decline(at).map(|(_, lost)| (name.to_owned(), lost)));
        });

        let has_items = |class: &str| self.counted.size(class) > 0;
        for (class, lost) in losses {
            damages.extend(self.rules.judge(
                &class,
                lost,
                lost + self.counted.size(&class),
                has_items,
            ));
        }
        deletes
    }

    /// Updates the vital items. Returns what is lost.
    fn apply_vital(
        &mut self,
        row: RowChange<'_>,
        from_sink: bool,
        stays: bool,
    ) -> Vec<DetectedDamage> {
        let policy = &self.rules.policy;
        let nothing = VitalItems::new();
        if row.op == ChangeOp::Clear {
            return std::mem::take(&mut self.vital)
                .iter()
                .filter_map(|(key, old)| policy.loss(key, old, &nothing))
                .map(DetectedDamage::Source)
                .collect();
        }

        let new = stays.then(|| policy.vital_value(row, from_sink)).flatten();
        if stays && new.is_none() {
            return Vec::new();
        }
        let old = match new.filter(|value| policy.loss(row.key, value, &nothing).is_some()) {
            Some(value) => self.vital.insert(row.key.to_vec(), value),
            None => self.vital.remove(row.key),
        };
        let loss = old.and_then(|old| policy.loss(row.key, &old, &self.vital));
        Vec::from_iter(loss.map(DetectedDamage::Source))
    }
}

/// Returns a bound for the positions of all transactions that have begun in `batch`.
fn reach(batch: &ChangeBatch) -> Checkpoint {
    let last = batch.upto();
    let bound = if batch.is_open() {
        last.plus(u64::MAX - last.ordinal())
    } else {
        last.clone()
    };
    Checkpoint::from_iter([(batch.partition.clone(), bound)])
}

#[cfg(test)]
mod tests;
