//! A stream: shards that continue each other, and the records in them.
//!
//! Invariants: each hash of a key belongs to one open shard. A shard's records have growing sequence numbers, within
//! the shard's range. A shard ends at the instant at which its children begin. So a reader gets a key's records in
//! order if it reads each shard before its children. `tree` decides which shards a reader sees. Each record has a time
//! from which it can be read.

mod lineage;
mod shard;
mod token;
mod tree;

#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use shard::{StreamRecord, StreamShard};
pub use token::{IteratorPosition, ShardIterator};
pub use tree::{ShardDescription, listing};

use crate::options::SimulatorOptions;
use crate::rng::Rng;
use crate::table::KeySchema;
use crate::value::{AttributeMap, item_size};

/// A stream of a table.
#[derive(Clone, Debug)]
pub struct TableStream {
    pub arn: String,
    /// The part of the ARN that differs between a table's streams: when the stream was switched on.
    pub label: String,
    /// The name of the stream's table.
    pub table: String,
    /// The table's key.
    pub schema: KeySchema,
    /// What the stream's records hold: `NEW_IMAGE`, `KEYS_ONLY`, …
    pub view: String,
    /// When the stream was switched on, in milliseconds.
    pub created: u64,
    /// When the stream was switched off, in milliseconds.
    pub ended: Option<u64>,
    /// The stream's shards, oldest first, without those that were deleted.
    pub shards: Vec<StreamShard>,
    /// How many records were ever written to the stream.
    pub written: u64,
    last: u128,
    trimmed_at: u64,
}

/// A change of an item.
#[derive(Clone, Debug)]
pub struct ItemChange {
    /// The hash of the item's key, which selects the shard.
    pub token: u64,
    /// The item's key.
    pub keys: AttributeMap,
    /// The item before the change.
    pub old: Option<Arc<AttributeMap>>,
    /// The item after the change.
    pub new: Option<Arc<AttributeMap>>,
    /// Whether the service deleted the item because it expired.
    pub by_service: bool,
}

impl TableStream {
    /// Creates a stream with its first shards.
    pub fn new(
        arn: String,
        table: &str,
        schema: KeySchema,
        view: &str,
        now: u64,
        options: &SimulatorOptions,
        rng: &mut Rng,
    ) -> Self {
        let label = arn.rsplit('/').next().unwrap_or_default().to_owned();
        let mut stream = Self {
            arn,
            label,
            table: table.to_owned(),
            schema,
            view: view.to_owned(),
            created: now,
            ended: None,
            shards: Vec::new(),
            written: 0,
            // Begin just below 10^23. So sequence numbers soon have different lengths, as in the service.
            last: 99_999_999_999_999_999_900_000 + u128::from(rng.below(50_000)),
            trimmed_at: 0,
        };
        stream.begin(options.shards.max(1), now, options, rng);
        stream
    }

    fn sequence(&mut self, rng: &mut Rng) -> u128 {
        self.last += u128::from(1 + rng.below(1000));
        self.last
    }

    /// Whether the stream ended so long ago that DescribeStream and ListStreams no longer know it.
    pub fn is_gone(&self, now: u64, options: &SimulatorOptions) -> bool {
        self.ended
            .is_some_and(|ended| ended + options.retention_seconds * 1000 <= now)
    }

    /// Adds a record of a change to the shard of the item's key.
    pub fn append(
        &mut self,
        change: ItemChange,
        now: u64,
        options: &SimulatorOptions,
        rng: &mut Rng,
    ) {
        let sequence = self.sequence(rng);
        let late = rng.below(options.late_milliseconds + 1);
        let (keeps_new, keeps_old) = match self.view.as_str() {
            "NEW_IMAGE" => (true, false),
            "OLD_IMAGE" => (false, true),
            "NEW_AND_OLD_IMAGES" => (true, true),
            _ => (false, false),
        };
        let event = match (&change.old, &change.new) {
            (None, _) => "INSERT",
            (Some(_), Some(_)) => "MODIFY",
            (Some(_), None) => "REMOVE",
        };
        let new = change.new.filter(|_| keeps_new);
        let old = change.old.filter(|_| keeps_old);
        let size = item_size(&change.keys)
            + [&new, &old]
                .into_iter()
                .flatten()
                .map(|item| item_size(item))
                .sum::<usize>();
        let id = (rng.next(), rng.next());
        let shard = self.open_shard(change.token);
        // Within a shard, records become visible in the order in which they were written.
        let visible = (now + late).max(shard.records.back().map_or(0, |record| record.visible));
        let record = StreamRecord {
            sequence,
            at: now,
            visible,
            id,
            event,
            keys: change.keys,
            new,
            old,
            size,
            by_service: change.by_service,
        };
        shard.records.push_back(record);
        self.written += 1;
    }

    fn open_shard(&mut self, token: u64) -> &mut StreamShard {
        let open = self
            .shards
            .iter_mut()
            .rev()
            .find(|shard| shard.is_open() && shard.holds(token));
        open.expect("open shards cover all hashes while the stream is on")
    }

    /// Returns the shard with the name `id`.
    pub fn shard(&self, id: &str) -> Option<&StreamShard> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// Returns the shard with the name `id`, to change it.
    pub fn shard_mut(&mut self, id: &str) -> Option<&mut StreamShard> {
        self.shards.iter_mut().find(|shard| shard.id == id)
    }

    /// Deletes the records and the closed shards that are older than the retention.
    pub fn trim(&mut self, now: u64, options: &SimulatorOptions) {
        // LIMIT: trim at most once a second, because a stream may have thousands of shards.
        if now < self.trimmed_at + 1000 {
            return;
        }
        self.trimmed_at = now;
        let retention = options.retention_seconds * 1000;
        self.shards.retain(|shard| {
            shard
                .closed
                .is_none_or(|closed| closed.at + retention > now)
        });
        for shard in &mut self.shards {
            while shard
                .records
                .front()
                .is_some_and(|record| record.at + retention <= now)
            {
                shard.trimmed = shard
                    .records
                    .pop_front()
                    .map(|record| record.sequence)
                    .or(shard.trimmed);
            }
        }
    }
}
