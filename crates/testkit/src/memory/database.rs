//! The state of a memory source: its rows, the logs of its partitions, and the calls that change them.
//!
//! Transactions are numbered from 1. The world logs each change in the partition (shard) that the hash of its key
//! selects. With one shard, the log is like that of a database. With several shards, it is like that of a sharded
//! table: a transaction that changes keys of two shards is logged as two.
//!
//! The world keeps all versions of each row, each with its position in its partition. So a reader can lag behind the
//! log, a store can be frozen at one moment, and a test can compute what the source contained at any checkpoint. Memory
//! use grows with every write, so a world is only for tests and benches.
//!
//! A world does nothing by itself. The test calls the functions that split shards, trim the log, restore a backup or
//! break connections.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeOp, Checkpoint, PartitionId, Position, SourceTable};

use crate::memory::faults::{FaultInjector, FaultPlan, lock};

/// One write of a source transaction. The first value is the table's index in the world, the second the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionWrite {
    /// Sets both fields of a row, whether or not the row exists.
    Put(u16, Vec<u8>, [Vec<u8>; 2]),
    /// Sets the first field of a row. The log gets a patch that omits the second field. Does nothing if the row does
    /// not exist.
    Touch(u16, Vec<u8>, Vec<u8>),
    /// Moves a row from the first key to the second key, and sets the row's first field. The log gets a patch that
    /// names both keys, then a delete of the old key. Does nothing unless the old key exists and the new key is free.
    /// Needs a world with one open shard.
    Move(u16, Vec<u8>, Vec<u8>, Vec<u8>),
    /// Removes a row. Does nothing if the row does not exist.
    Delete(u16, Vec<u8>),
    /// Removes all rows of the table. Needs a world with one open shard.
    Clear(u16),
}

/// One version of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowVersion {
    /// Number of the transaction that wrote this version.
    pub transaction: u64,
    /// The partition whose log has the change.
    pub partition: PartitionId,
    /// The position in `partition`, right after the change.
    pub position: Position,
    /// The body of the row; `None` if the transaction removed the row.
    pub body: Option<Arc<[u8]>>,
}

#[derive(Clone, Debug)]
pub(super) struct LoggedChange {
    pub(super) op: ChangeOp,
    pub(super) fresh: bool,
    pub(super) table: u16,
    pub(super) key: Vec<u8>,
    pub(super) body: Vec<u8>,
    pub(super) from: Option<Vec<u8>>,
}

#[derive(Clone, Debug)]
pub(super) struct LoggedTransaction {
    pub(super) transaction: u64,
    pub(super) changes: Arc<Vec<LoggedChange>>,
}

#[derive(Clone, Debug)]
pub(super) struct MemoryShard {
    pub(super) id: PartitionId,
    pub(super) parents: Vec<PartitionId>,
    pub(super) log: VecDeque<LoggedTransaction>,
    /// Number of the last transaction that was logged in this shard; 0 if there was none.
    pub(super) last: u64,
    /// Number of the last transaction that was removed from the log; 0 if there was none.
    pub(super) trimmed: u64,
    pub(super) closed: bool,
    low: u8,
    high: u8,
}

/// All versions of each row, oldest first. The key is the table's index and the row's key.
pub type RowHistories = BTreeMap<(u16, Vec<u8>), Vec<RowVersion>>;

/// The part of a world that a backup contains.
#[derive(Clone, Default)]
pub(super) struct MemoryDatabaseData {
    lineage: u64,
    next_shard: u64,
    pub(super) transactions: u64,
    pub(super) rows: RowHistories,
    pub(super) shards: Vec<MemoryShard>,
    /// The checkpoint up to which the stream has released the log. `None` if there is no slot.
    pub(super) slot: Option<Checkpoint>,
    /// Number of the last transaction that readers see.
    pub(super) visible: u64,
}

#[derive(Default)]
pub(super) struct MemoryDatabaseState {
    pub(super) data: MemoryDatabaseData,
    /// How many writes the world has had. A restore does not set it back, so the versions in bodies stay unique.
    pub(super) versions: u64,
    lineages: u64,
    lagging: bool,
    pub(super) freezes: bool,
    /// The number of the newest transaction, as of the last time that the source reported its head.
    pub(super) last_head: u64,
    /// Counts how often all connections broke, so that open tails notice it.
    pub(super) connection: u64,
    /// The size in bytes at which a tail or a scan ends a batch, even if the pool's batches are larger.
    pub(super) batch_bytes: usize,
    /// The pool that the newest tail takes its batches from.
    pub(super) pool: Option<BatchPool>,
    /// The checkpoint at which the slot was created.
    pub(super) slot_start: Checkpoint,
    pub(super) faults: FaultInjector,
}

/// A source in memory. Tests can split its shards, trim its log and break its connections. Cheap to clone; clones share
/// their state.
#[derive(Clone)]
pub struct MemoryDatabase {
    pub(super) state: Arc<Mutex<MemoryDatabaseState>>,
    pub(super) tables: Arc<[Arc<SourceTable>]>,
}

/// A backup of a world.
#[derive(Clone)]
pub struct MemoryDatabaseDump(MemoryDatabaseData);

/// Returns the position after a transaction. The bytes of positions sort in the order of their transactions.
pub(super) fn position_after(transaction: u64) -> Position {
    Position::at(format!("{transaction:016x}"))
}

/// Returns the number of the last transaction before `position`: 0 at the start of a partition, `u64::MAX` at its end.
pub(super) fn transaction(position: &Position) -> Result<u64> {
    match position.boundary() {
        None => Ok(u64::MAX),
        Some([]) => Ok(0),
        Some(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| u64::from_str_radix(text, 16).ok())
            .ok_or_else(|| {
                Error::corrupt(format!(
                    "cannot read memory position {position}: it is not a number"
                ))
            }),
    }
}

fn hash(key: &[u8]) -> u8 {
    let hash = key.iter().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    });
    (hash >> 24) as u8 ^ hash as u8
}

impl MemoryDatabase {
    /// Creates an empty world with these tables and `shards` shards (1 to 64).
    pub fn new(tables: &[&str], shards: u8) -> Self {
        assert!(
            (1..=64).contains(&shards) && !tables.is_empty(),
            "a world needs tables, and 1 to 64 shards"
        );
        let tables = tables
            .iter()
            .map(|name| {
                Arc::new(SourceTable {
                    name: (*name).to_owned(),
                    shape: vec![],
                })
            })
            .collect();
        let data = MemoryDatabaseData {
            lineage: 1,
            ..MemoryDatabaseData::default()
        };
        let mut state = MemoryDatabaseState {
            data,
            lineages: 1,
            batch_bytes: usize::MAX,
            ..MemoryDatabaseState::default()
        };
        for i in 0..u16::from(shards) {
            let edge = |i: u16| i * 256 / u16::from(shards);
            state
                .data
                .open(vec![], edge(i) as u8, (edge(i + 1) - 1) as u8);
        }
        Self {
            state: Arc::new(Mutex::new(state)),
            tables,
        }
    }

    /// Sets whether the world's stores lag behind its log. If they do, they show a transaction only after
    /// [`MemoryDatabase::settle`].
    #[must_use]
    pub fn with_lagging_readers(self, lagging: bool) -> Self {
        self.lock().lagging = lagging;
        self
    }

    /// Sets whether `RowStore::frozen` returns a store that is frozen at one moment, or `None`.
    #[must_use]
    pub fn with_frozen_views(self, freezes: bool) -> Self {
        self.lock().freezes = freezes;
        self
    }

    /// Makes tails and scans end a batch at `bytes` bytes, so that a transaction or a table takes several batches.
    #[must_use]
    pub fn with_batch_bytes(self, bytes: usize) -> Self {
        self.lock().batch_bytes = bytes;
        self
    }

    /// Sets the plan that decides what goes wrong at each call.
    pub fn plan(&self, plan: impl FaultPlan + 'static) {
        self.lock().faults.plan = Box::new(plan);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, MemoryDatabaseState> {
        lock(&self.state)
    }

    /// Commits one transaction and returns its number. If `writes` is empty, the log gets a transaction without
    /// changes.
    pub fn transact(&self, writes: &[TransactionWrite]) -> u64 {
        let mut state = self.lock();
        state.data.transactions += 1;
        let number = state.data.transactions;
        let mut logs: BTreeMap<usize, Vec<LoggedChange>> = BTreeMap::new();
        for write in writes {
            state.write(number, write, &mut logs);
        }
        if writes.is_empty() {
            let open = state.data.shards.iter().position(|shard| !shard.closed);
            logs.insert(open.expect("a world has an open shard"), vec![]);
        }
        for (shard, changes) in logs {
            let shard = &mut state.data.shards[shard];
            shard.last = number;
            shard.log.push_back(LoggedTransaction {
                transaction: number,
                changes: Arc::new(changes),
            });
        }
        if !state.lagging {
            state.data.visible = number;
        }
        state.faults.changed();
        number
    }

    /// Lets readers see every transaction that is in the log now.
    pub fn settle(&self) {
        let mut state = self.lock();
        state.data.visible = state.data.transactions;
        state.faults.changed();
    }

    /// Closes an open shard and opens two children for its keys. `pick` selects the shard, and may be any number.
    /// Returns false if no shard can be split.
    pub fn split(&self, pick: usize) -> bool {
        let mut state = self.lock();
        let count = state
            .data
            .shards
            .iter()
            .filter(|shard| shard.can_split())
            .count();
        let Some(pick) = pick.checked_rem(count) else {
            return false;
        };
        let mut wide = state
            .data
            .shards
            .iter_mut()
            .filter(|shard| shard.can_split());
        let shard = wide.nth(pick).expect("the picked shard must exist");
        shard.closed = true;
        let parent = shard.id.clone();
        let low = shard.low;
        let high = shard.high;
        let middle = low + (high - low) / 2;
        state.data.open(vec![parent.clone()], low, middle);
        state.data.open(vec![parent], middle + 1, high);
        state.faults.changed();
        true
    }

    /// Closes two neighbouring open shards and opens one child for the keys of both. Returns false if fewer than two
    /// are open.
    pub fn merge(&self) -> bool {
        let mut state = self.lock();
        let mut open: Vec<_> = state
            .data
            .shards
            .iter_mut()
            .filter(|shard| !shard.closed)
            .collect();
        open.sort_by_key(|shard| shard.low);
        let [left, right, ..] = &mut open[..] else {
            return false;
        };
        left.closed = true;
        right.closed = true;
        let parents = vec![left.id.clone(), right.id.clone()];
        let low = left.low;
        let high = right.high;
        state.data.open(parents, low, high);
        state.faults.changed();
        true
    }

    /// Removes the whole log, all closed shards and the slot, even if a stream still needs them. This simulates a
    /// source whose history is too short.
    pub fn trim(&self) {
        let mut state = self.lock();
        let newest = state.data.transactions;
        state.data.shards.retain(|shard| !shard.closed);
        for shard in &mut state.data.shards {
            shard.trim(newest);
        }
        state.data.slot = None;
        state.faults.changed();
    }

    /// Removes each closed shard whose end the stream has released.
    pub fn prune(&self) {
        let data = &mut self.lock().data;
        let released = data.slot.clone().unwrap_or_default();
        data.shards
            .retain(|shard| *released.get(&shard.id) != Position::End);
    }

    /// Breaks all connections. Open tails fail, and must be opened again.
    pub fn disconnect(&self) {
        let mut state = self.lock();
        state.connection += 1;
        state.faults.changed();
    }

    /// Releases all calls that `CallOutcome::Hold` blocks.
    pub fn release_held(&self) {
        self.lock().faults.release_held();
    }

    /// Returns a backup of the world.
    pub fn backup(&self) -> MemoryDatabaseDump {
        MemoryDatabaseDump(self.lock().data.clone())
    }

    /// Restores a backup, and breaks all connections. With `new_lineage`, the partitions get other names, as after a
    /// recovery that starts a new history. Otherwise the names stay, and a stream can detect the lost changes only by
    /// comparing positions.
    pub fn restore(&self, backup: &MemoryDatabaseDump, new_lineage: bool) {
        let mut state = self.lock();
        state.data = backup.0.clone();
        state.data.visible = state.data.transactions;
        state.last_head = 0;
        state.connection += 1;
        if new_lineage {
            state.lineages += 1;
            state.data.lineage = state.lineages;
            state.data.slot = None;
            let mut edges: Vec<_> = state
                .data
                .shards
                .iter()
                .filter(|shard| !shard.closed)
                .map(|shard| (shard.low, shard.high))
                .collect();
            edges.sort_unstable();
            state.data.shards.clear();
            for (low, high) in edges {
                state.data.open(vec![], low, high);
            }
        }
        state.faults.changed();
    }

    /// Returns the newest body of each row that exists, by table name and key.
    pub fn rows(&self) -> BTreeMap<(String, Vec<u8>), Vec<u8>> {
        let state = self.lock();
        let newest = state.data.transactions;
        let row = |((table, key), versions): (&(u16, Vec<u8>), &Vec<RowVersion>)| {
            let body = at(versions, newest)?;
            Some((
                (self.tables[usize::from(*table)].name.clone(), key.clone()),
                body.to_vec(),
            ))
        };
        state.data.rows.iter().filter_map(row).collect()
    }

    /// Calls `look` with all versions of all rows, and returns its result.
    pub fn history<T>(&self, look: impl FnOnce(&RowHistories) -> T) -> T {
        look(&self.lock().data.rows)
    }

    /// Returns the pool that the newest tail takes its batches from.
    pub fn pool(&self) -> Option<BatchPool> {
        self.lock().pool.clone()
    }

    /// Returns the checkpoint at which the source's slot was created.
    pub fn slot_start(&self) -> Checkpoint {
        self.lock().slot_start.clone()
    }

    /// Returns the head of the source. Unlike `Source::head`, it does not ask the plan, so it never fails.
    pub fn newest(&self) -> Checkpoint {
        self.lock().data.head()
    }

    /// Returns the checkpoint up to which the stream has released the log; `None` if there is no slot.
    pub fn released(&self) -> Option<Checkpoint> {
        self.lock().data.slot.clone()
    }

    /// Returns the number of open shards. Only these take writes.
    pub fn open_shards(&self) -> usize {
        self.lock()
            .data
            .shards
            .iter()
            .filter(|shard| !shard.closed)
            .count()
    }
}

/// Returns the body that a row had after `transaction`; `None` if the row did not exist then.
pub(super) fn at(versions: &[RowVersion], transaction: u64) -> Option<&Arc<[u8]>> {
    let seen = versions.partition_point(|version| version.transaction <= transaction);
    versions[..seen].last()?.body.as_ref()
}

impl MemoryShard {
    fn can_split(&self) -> bool {
        !self.closed && self.low < self.high
    }

    pub(super) fn trim(&mut self, upto: u64) {
        while let Some(entry) = self.log.pop_front_if(|entry| entry.transaction <= upto) {
            self.trimmed = entry.transaction;
        }
    }
}

impl MemoryDatabaseData {
    fn open(&mut self, parents: Vec<PartitionId>, low: u8, high: u8) {
        let id = PartitionId::new(format!("memory/{}/{:04}", self.lineage, self.next_shard));
        self.next_shard += 1;
        let log = VecDeque::new();
        let last = 0;
        let trimmed = 0;
        let closed = false;
        self.shards.push(MemoryShard {
            id,
            parents,
            log,
            last,
            trimmed,
            closed,
            low,
            high,
        });
    }

    /// Returns whether `partition` belongs to the world's current lineage (history).
    pub(super) fn is_ours(&self, partition: &PartitionId) -> bool {
        partition
            .as_str()
            .starts_with(&format!("memory/{}/", self.lineage))
    }

    pub(super) fn head(&self) -> Checkpoint {
        let end = |shard: &MemoryShard| match shard.last {
            _ if shard.closed => Position::End,
            0 => Position::Start,
            last => position_after(last),
        };
        self.shards
            .iter()
            .map(|shard| (shard.id.clone(), end(shard)))
            .collect()
    }

    pub(super) fn shard_of(&self, key: &[u8]) -> usize {
        let hash = hash(key);
        let takes = |shard: &MemoryShard| !shard.closed && (shard.low..=shard.high).contains(&hash);
        self.shards
            .iter()
            .position(takes)
            .expect("every key has an open shard")
    }

    pub(super) fn body(&self, table: u16, key: &[u8]) -> Option<Arc<[u8]>> {
        self.rows.get(&(table, key.to_vec()))?.last()?.body.clone()
    }
}
