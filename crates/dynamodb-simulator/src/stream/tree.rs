//! Decides which shards DescribeStream lists, possibly with a lag.
//!
//! If a lag is configured, DescribeStream shows the start and the end of each shard late, and leaves out some closed
//! shards for a while. So a listing can have a child next to an open parent, a child without its parent, or a closed
//! parent without its children. After the lag, the listing is correct. Its order says nothing about the age of shards.

use super::TableStream;
use super::shard::StreamShard;
use crate::options::SimulatorOptions;
use crate::rng::{hash, mix};

/// A shard, as DescribeStream lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardDescription {
    /// The shard's name.
    pub id: String,
    /// The name of the shard that this one continues.
    pub parent: Option<String>,
    /// The shard's first sequence number.
    pub start: u128,
    /// The shard's last sequence number, if the listing shows its end.
    pub end: Option<u128>,
}

/// Returns the key by which a listing is sorted. It has nothing to do with a shard's age.
pub fn rank(id: &str) -> (u64, &str) {
    (hash(id.as_bytes()), id)
}

fn seen(shard: &StreamShard, now: u64, options: &SimulatorOptions) -> Option<ShardDescription> {
    let random = |what: u64| mix(options.seed ^ mix(shard.number) ^ what);
    let lag = |what: u64| random(what) % (options.tree_lag_milliseconds + 1);
    if shard.parent.is_some() && now < shard.opened + lag(1) {
        return None;
    }
    let missing = |closed: u64| random(2).is_multiple_of(4) && now < closed + lag(3);
    if shard.closed.is_some_and(|closed| missing(closed.at)) {
        return None;
    }
    let end = shard
        .closed
        .filter(|closed| now >= closed.at + lag(4))
        .map(|closed| closed.sequence);
    Some(ShardDescription {
        id: shard.id.clone(),
        parent: shard.parent.clone(),
        start: shard.start,
        end,
    })
}

/// Returns the shards that DescribeStream lists at the time `now`, beginning after the shard `after`. If `parent` is
/// set, returns only its children.
pub fn listing(
    stream: &TableStream,
    parent: Option<&str>,
    after: Option<&str>,
    now: u64,
    options: &SimulatorOptions,
) -> Vec<ShardDescription> {
    let wanted = |shard: &&StreamShard| {
        parent.is_none_or(|parent| shard.parent.as_deref() == Some(parent))
            && after.is_none_or(|after| rank(&shard.id) > rank(after))
    };
    let mut views: Vec<ShardDescription> = stream
        .shards
        .iter()
        .filter(wanted)
        .filter_map(|shard| seen(shard, now, options))
        .collect();
    views.sort_by(|a, b| rank(&a.id).cmp(&rank(&b.id)));
    views
}
