//! Opens shards, and ends them: at their age limit, when a caller asks for it, and when the stream ends.

use super::TableStream;
use super::shard::{RecentShardReads, ShardEnd, StreamShard};
use crate::options::SimulatorOptions;
use crate::rng::Rng;

impl TableStream {
    /// Opens the first shards, and divides all hashes among them.
    pub(super) fn begin(
        &mut self,
        count: u32,
        now: u64,
        options: &SimulatorOptions,
        rng: &mut Rng,
    ) {
        let count = u64::from(count.min(options.max_open_shards.max(1)));
        let step = u64::MAX / count;
        for n in 0..count {
            let to = if n + 1 == count {
                u64::MAX
            } else {
                (n + 1) * step - 1
            };
            self.open(None, (n * step, to), now, options, rng);
        }
    }

    fn open(
        &mut self,
        parent: Option<String>,
        range: (u64, u64),
        now: u64,
        options: &SimulatorOptions,
        rng: &mut Rng,
    ) {
        let start = self.sequence(rng);
        // Shards that begin together end at different times.
        let life = options.rotate_every_seconds * 1000;
        let ends = (life > 0).then(|| now + (life - rng.below(life / 8 + 1)).max(1));
        let salt = rng.next() as u32;
        let number = self.shards.last().map_or(0, |last| last.number + 1);
        self.shards.push(StreamShard {
            number,
            id: format!("shardId-{now:020}-{salt:08x}"),
            parent,
            range,
            opened: now,
            start,
            closed: None,
            ends,
            records: std::collections::VecDeque::new(),
            trimmed: None,
            readers: RecentShardReads::default(),
        });
    }

    /// Returns when the next open shard reaches its age limit.
    pub fn next_end(&self) -> Option<u64> {
        self.shards
            .iter()
            .filter(|shard| shard.is_open())
            .filter_map(|shard| shard.ends)
            .min()
    }

    /// Ends the shards that have reached their age limit. Each gets one or two children.
    pub fn rotate_due(&mut self, now: u64, options: &SimulatorOptions, rng: &mut Rng) {
        let due =
            |shard: &&StreamShard| shard.is_open() && shard.ends.is_some_and(|ends| ends <= now);
        let ids: Vec<String> = self
            .shards
            .iter()
            .filter(due)
            .map(|shard| shard.id.clone())
            .collect();
        for id in ids {
            let open = self.shards.iter().filter(|shard| shard.is_open()).count();
            let split =
                open < options.max_open_shards as usize && rng.permille(options.split_permille);
            self.end_shard(&id, split, now, options, rng);
        }
    }

    /// Ends an open shard, and opens its children: two if `split` is set, otherwise one.
    pub fn end_shard(
        &mut self,
        id: &str,
        split: bool,
        now: u64,
        options: &SimulatorOptions,
        rng: &mut Rng,
    ) {
        let Some((low, high)) = self.close(id, now, rng) else {
            return;
        };
        let parent = Some(id.to_owned());
        if split && low < high {
            let middle = low + (high - low) / 2;
            self.open(parent.clone(), (low, middle), now, options, rng);
            self.open(parent, (middle + 1, high), now, options, rng);
        } else {
            self.open(parent, (low, high), now, options, rng);
        }
    }

    fn close(&mut self, id: &str, now: u64, rng: &mut Rng) -> Option<(u64, u64)> {
        let sequence = self.sequence(rng);
        let shard = self.shard_mut(id).filter(|shard| shard.is_open())?;
        shard.closed = Some(ShardEnd { at: now, sequence });
        Some(shard.range)
    }

    /// Ends the stream: its open shards end without children.
    pub fn end(&mut self, now: u64, rng: &mut Rng) {
        let open: Vec<String> = self
            .shards
            .iter()
            .filter(|shard| shard.is_open())
            .map(|shard| shard.id.clone())
            .collect();
        for id in open {
            self.close(&id, now, rng);
        }
        self.ended = Some(now);
    }
}
