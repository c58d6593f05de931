//! Lists the shards, and moves from one that has ended to its children.

use driftless_core::error::Result;
use driftless_core::model::Position;
use tokio::time::Instant;

use super::{DynamoStreamFollower, FORGET_AFTER, LISTING_PAUSES, RELIST_AFTER, RELISTINGS};
use crate::stream::resume_check::{STALE, stream_arn};
use crate::stream::shard_offset::ShardOffset;
use crate::stream::streams_client::{ShardListing, lost};

impl DynamoStreamFollower {
    /// Requests a listing of the shards if one is due.
    pub(super) fn list_if_due(&mut self) {
        if self.next_listing.is_some() || self.list_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        self.list_at = None;
        let streams = self.streams.clone();
        let arn = self.filler.arn.clone();
        // If a shard still has no children, the stream may have been turned off. So look at the table, too.
        let is_odd = self
            .drained
            .values()
            .any(|drained| drained.child_listed.is_none() && drained.listings >= 2);
        self.next_listing = Some(Box::pin(async move {
            let is_on = !is_odd || stream_arn(streams.access(), true).await? == arn;
            Ok((streams.list(&arn).await?, is_on))
        }));
    }

    /// Processes a listing of the shards. When a listing first shows a child of a fully read shard, more children may
    /// still appear. So the task sends that shard's end only after another listing, at least `stream_settle` later.
    pub(super) async fn listed(&mut self, listing: ShardListing, is_on: bool) -> Result<()> {
        let asked = listing.asked;
        let now = Instant::now();
        let attempt = format!("follow table {}", self.streams.access().table());
        let long = i64::try_from(self.settle.as_millis())
            .unwrap_or(i64::MAX / 2)
            .saturating_mul(FORGET_AFTER)
            / 1000;
        let gap = self
            .lineage
            .listed(&listing.shards, listing.second)
            .err()
            .map(|gap| gap.0);
        self.lineage.forget_old_ends(listing.second, long);
        match (gap, self.gap_since) {
            (None, _) => self.gap_since = None,
            (Some(gap), Some(since)) if asked >= since + self.settle * STALE => {
                return Err(lost(&attempt, &gap));
            }
            (Some(_), Some(_)) => {}
            (Some(_), None) => self.gap_since = Some(asked),
        }
        let mut again = self.gap_since.map(|_| now + self.settle);
        for shard in self.drained.keys().cloned().collect::<Vec<_>>() {
            let children = self.lineage.children(&shard);
            let Some(drained) = self.drained.get_mut(&shard) else {
                continue;
            };
            let due = match (children.is_empty(), drained.child_listed) {
                (true, _) if drained.listings > 2 && !is_on => {
                    return Err(lost(
                        &attempt,
                        "the stream was turned off, or the table was deleted",
                    ));
                }
                (true, _) => {
                    drained.listings += 1;
                    now + (LISTING_PAUSES.0 * drained.listings).min(LISTING_PAUSES.1)
                }
                (false, Some(first)) if asked >= first + self.settle => {
                    self.finish(&shard, children).await?;
                    continue;
                }
                (false, Some(first)) => first + self.settle,
                (false, None) if asked >= drained.at => {
                    drained.child_listed = Some(asked);
                    asked + self.settle
                }
                (false, None) => now,
            };
            again = Some(again.map_or(due, |again| again.min(due)));
        }
        if again.is_none() && self.relistings < RELISTINGS {
            again = Some(now + self.settle * (RELIST_AFTER << self.relistings));
            self.relistings += 1;
        }
        self.list_at = self.list_at.into_iter().chain(again).min();
        Ok(())
    }

    /// Sends the first positions of a shard's children, and then the shard's end.
    async fn finish(&mut self, shard: &str, children: Vec<String>) -> Result<()> {
        let Some(drained) = self.drained.remove(shard) else {
            return Ok(());
        };
        self.relistings = 0;
        let is_new = |child: &String| self.lineage.is_found(child);
        for child in children.into_iter().filter(is_new).collect::<Vec<_>>() {
            self.announce(&child, ShardOffset::begin(drained.seen))
                .await?;
            for (pending, _) in &mut self.pending_heads {
                pending.follows(&child, shard);
            }
        }
        self.filler
            .resume_at(shard, drained.offset.position(), Position::End)
            .await?;
        self.lineage.end(shard, drained.seen);
        tracing::debug!(shard, "a shard has ended");
        Ok(())
    }
}
