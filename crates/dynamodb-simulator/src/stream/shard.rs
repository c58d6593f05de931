//! A shard and its records.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::value::AttributeMap;

/// A record of one change of one item.
#[derive(Clone, Debug)]
pub struct StreamRecord {
    /// The record's sequence number.
    pub sequence: u128,
    /// When the record was written, in milliseconds.
    pub at: u64,
    /// When the record can first be read, in milliseconds.
    pub visible: u64,
    /// The record's unique id.
    pub id: (u64, u64),
    /// What happened to the item: `INSERT`, `MODIFY` or `REMOVE`.
    pub event: &'static str,
    /// The item's key.
    pub keys: AttributeMap,
    /// The item after the change, if the stream keeps it.
    pub new: Option<Arc<AttributeMap>>,
    /// The item before the change, if the stream keeps it.
    pub old: Option<Arc<AttributeMap>>,
    /// The record's size in a page, in bytes.
    pub size: usize,
    /// Whether the service deleted the item because it expired.
    pub by_service: bool,
}

/// The end of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardEnd {
    /// When the shard ended, in milliseconds.
    pub at: u64,
    /// The shard's last sequence number.
    pub sequence: u128,
}

/// The calls that read a shard in the last second, oldest first. Each has its time, in milliseconds, and its reader.
#[derive(Clone, Debug, Default)]
pub struct RecentShardReads {
    calls: VecDeque<(u64, u64)>,
}

impl RecentShardReads {
    /// Counts a call of `reader`, unless it exceeds a limit. Within a second, a shard allows `calls` calls from
    /// `readers` readers.
    ///
    /// # Errors
    /// Says which limit is exceeded.
    pub fn call(
        &mut self,
        reader: u64,
        now: u64,
        readers: u32,
        calls: u32,
    ) -> Result<(), &'static str> {
        while self.calls.front().is_some_and(|(at, _)| at + 1000 <= now) {
            self.calls.pop_front();
        }
        if calls > 0 && self.calls.len() >= calls as usize {
            return Err("Rate exceeded for shard");
        }
        let others: BTreeSet<u64> = self
            .calls
            .iter()
            .map(|(_, other)| *other)
            .filter(|other| *other != reader)
            .collect();
        if readers > 0 && others.len() >= readers as usize {
            return Err("Too many readers read this shard at the same time");
        }
        self.calls.push_back((now, reader));
        Ok(())
    }
}

/// A shard. While it is open, it takes the records of all keys whose hashes are in its range.
#[derive(Clone, Debug)]
pub struct StreamShard {
    /// How many shards of its stream were opened before it. Unlike the name, this does not depend on the clock.
    pub number: u64,
    /// The shard's name.
    pub id: String,
    /// The name of the shard that this one continues.
    pub parent: Option<String>,
    /// The range of hashes that the shard takes, both ends included.
    pub range: (u64, u64),
    /// When the shard was opened, in milliseconds.
    pub opened: u64,
    /// The shard's first sequence number.
    pub start: u128,
    /// The shard's end; `None` while the shard is open.
    pub closed: Option<ShardEnd>,
    /// When the shard reaches its age limit, in milliseconds; `None` if it has none.
    pub ends: Option<u64>,
    /// The shard's records, oldest first.
    pub records: VecDeque<StreamRecord>,
    /// The sequence number of the newest record that was deleted.
    pub trimmed: Option<u128>,
    /// The recent readers of the shard.
    pub readers: RecentShardReads,
}

impl StreamShard {
    /// Whether the shard still takes records.
    pub fn is_open(&self) -> bool {
        self.closed.is_none()
    }

    /// Whether a key with the hash `token` belongs to the shard.
    pub fn holds(&self, token: u64) -> bool {
        (self.range.0..=self.range.1).contains(&token)
    }

    /// Whether `sequence` is within the sequence numbers of the shard.
    pub fn covers(&self, sequence: u128) -> bool {
        sequence >= self.start && self.closed.is_none_or(|closed| sequence <= closed.sequence)
    }

    /// Returns the time of the last record whose sequence number is below `sequence`. If there is none, returns when
    /// the shard was opened.
    pub fn before(&self, sequence: u128) -> u64 {
        let passed = self
            .records
            .partition_point(|record| record.sequence < sequence);
        passed
            .checked_sub(1)
            .map_or(self.opened, |at| self.records[at].at)
    }

    /// Returns the sequence number of the newest record that can be read or was deleted. If there is none, returns the
    /// number before the shard's first.
    pub fn newest(&self, now: u64) -> u128 {
        let visible = self.records.partition_point(|record| record.visible <= now);
        let newest = visible.checked_sub(1).map(|at| self.records[at].sequence);
        newest.or(self.trimmed).unwrap_or(self.start - 1)
    }
}
