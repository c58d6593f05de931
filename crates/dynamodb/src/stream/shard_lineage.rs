//! Decides which shards are read, from where, which have ended, and what is missing. Pure: the caller passes listings
//! and the time of the service's clock.
//!
//! When a shard ends, its *children* continue it. A shard is *remembered* if the checkpoint of a lane names it.
//!
//! This module keeps the following rules. They are easy to miss, and other programs have broken each of them.
//! - A shard is read from its first record, and only after its parent has ended, no matter when it was found.
//! - The reader sends all records of a shard, then the first positions of its children (it *announces* them), and then
//!   the shard's end. So a lane that has received the end remembers the children, and a lane that remembers a child has
//!   received all records of the shard.
//! - So if a descendant of a shard is remembered, the shard has ended, whatever a listing says. If a listed shard is
//!   not remembered and has no remembered ancestor or descendant, that is a gap.
//! - If a shard is remembered, has not ended and is no longer listed, that is a gap.
//! - The lanes forget a shard's end once the shard has been missing from listings for a long time (decision 0020). So a
//!   listed shard may be unknown to all lanes, although its parent has ended. If such a shard is open, it was only
//!   listed late. If it is closed, driftless may or may not have read it, so that is a gap.
//!
//! Listings may be wrong for a while. The caller decides how long to retry before it reports a gap. A shard is not
//! forgotten only because one listing lacks it.

use std::collections::{BTreeMap, BTreeSet};

use super::shard_offset::ShardOffset;

/// A shard, as the service lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedShard {
    /// The shard's name.
    pub id: String,
    /// The name of the shard that this one continues.
    pub parent: Option<String>,
    /// Whether the shard is closed: it gets no more records.
    pub closed: bool,
}

/// What the checkpoints of all lanes together say about a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShardProgress {
    /// Only some lanes have a position in the shard, so it is read from its beginning.
    InSomeLanes,
    /// Everything up to this position was sent.
    At(ShardOffset),
    /// The whole shard was sent.
    Ended,
}

/// The parent of each listed shard.
type ShardParents<'a> = BTreeMap<&'a str, Option<&'a str>>;

/// A gap in the stream, with one sentence about what is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamGap(pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardReadStage {
    /// The shard was listed, but its first position was not sent yet.
    Found,
    /// The shard's first position was sent. Its parent may not have ended.
    Announced,
    /// All records of the shard were sent, but not its end.
    Drained,
    /// The shard has ended, but some lanes have not recorded that, so the reader must still send the end. The proof of
    /// the end: at startup, all lanes had a position in a descendant of the shard.
    EndPending,
    /// The end of the shard was sent.
    Ended,
}

#[derive(Clone, Debug)]
struct ShardLineageNode {
    parent: Option<String>,
    offset: ShardOffset,
    stage: ShardReadStage,
    /// Whether the lanes must still remember the shard's end.
    keep_end: bool,
    /// Whether this process sent the shard's end.
    is_ours: bool,
    /// When a listing first lacked the shard, in seconds of the service's clock. `None` if the last listing has it.
    gone: Option<i64>,
}

impl ShardLineageNode {
    fn new(parent: Option<String>, offset: ShardOffset, stage: ShardReadStage) -> Self {
        Self {
            parent,
            offset,
            stage,
            keep_end: false,
            is_ours: false,
            gone: None,
        }
    }
}

/// LIMIT: after the lanes forget an ended shard, this process remembers the shard for this many more seconds. So a
/// shard that reappears in a listing is not read twice. After a day, the shard's records are deleted anyway.
const KEPT: i64 = 24 * 3600;

/// LIMIT: how long a shard can stay open, in seconds. DynamoDB closes a shard after about a third of this time. If
/// driftless does not know when a shard ended, driftless assumes that the shard's children began this long ago.
const OPEN: i64 = 12 * 3600;

/// The shards of one stream: their parents, and how far each was read.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardLineage(BTreeMap<String, ShardLineageNode>);

impl ShardLineage {
    /// Builds the lineage from a `listing` of the shards. `known` holds each shard's progress according to the lanes'
    /// checkpoints. `now` is the time of the listing by the service's clock, in seconds.
    ///
    /// # Errors
    /// A [`StreamGap`] if unread records may be missing.
    pub(crate) fn open(
        known: &BTreeMap<String, ShardProgress>,
        listing: &[ListedShard],
        now: i64,
    ) -> Result<Self, StreamGap> {
        let parents = parents_of(listing);
        let passed = passed(known, &parents);
        let mut lineage = Self::default();
        for (id, known) in known {
            let has_ended = *known == ShardProgress::Ended || passed.contains(id.as_str());
            if !has_ended && !parents.contains_key(id.as_str()) {
                return Err(StreamGap(format!(
                    "DynamoDB no longer lists shard {id}, and driftless has not read all of it"
                )));
            }
            let (offset, stage) = match known {
                ShardProgress::At(offset) if has_ended => {
                    (offset.clone(), ShardReadStage::EndPending)
                }
                ShardProgress::At(offset) => (offset.clone(), ShardReadStage::Announced),
                ShardProgress::Ended => (ShardOffset::begin(now - OPEN), ShardReadStage::Ended),
                // `add_listing` adds this shard below, like a new one.
                ShardProgress::InSomeLanes => continue,
            };
            let parent = parents
                .get(id.as_str())
                .copied()
                .flatten()
                .map(str::to_owned);
            lineage.0.insert(
                id.clone(),
                ShardLineageNode {
                    keep_end: stage == ShardReadStage::Ended,
                    ..ShardLineageNode::new(parent, offset, stage)
                },
            );
        }
        lineage.add_listing(listing, now, |id| known.contains_key(id))?;
        Ok(lineage)
    }

    /// Adds the new shards of a later `listing`, and notes which known shards are missing from that listing.
    ///
    /// # Errors
    /// A [`StreamGap`] if records before a new shard may be missing. That shard and its descendants are not added; all
    /// other new shards are.
    pub(crate) fn listed(&mut self, listing: &[ListedShard], now: i64) -> Result<(), StreamGap> {
        self.add_listing(listing, now, |_| false)
    }

    fn add_listing(
        &mut self,
        listing: &[ListedShard],
        now: i64,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<(), StreamGap> {
        let parents = parents_of(listing);
        for (id, node) in &mut self.0 {
            node.gone = if parents.contains_key(id.as_str()) {
                None
            } else {
                node.gone.or(Some(now))
            };
        }
        let mut missing = None;
        let before = self.before_known(&parents);
        for shard in listing {
            if let Some(node) = self.0.get_mut(&shard.id) {
                node.parent.clone_from(&shard.parent);
            } else if before.contains(shard.id.as_str()) {
                let node = ShardLineageNode::new(
                    shard.parent.clone(),
                    ShardOffset::begin(now - OPEN),
                    ShardReadStage::Ended,
                );
                self.0.insert(shard.id.clone(), node);
            }
        }
        let new: Vec<&ListedShard> = listing
            .iter()
            .filter(|shard| !self.0.contains_key(&shard.id))
            .collect();
        let mut refused = BTreeSet::new();
        for shard in &new {
            let may_be_new = is_known(&shard.id) || !shard.closed;
            let found = self.descends(shard, &parents);
            if let Err(gap) = found.and_then(|()| {
                if may_be_new {
                    Ok(())
                } else {
                    self.refuse_forgotten(shard, &parents)
                }
            }) {
                refused.insert(shard.id.as_str());
                missing = Some(gap);
            }
        }
        // Once a shard is remembered, its ancestors count as ended. So do not add the descendants of a refused shard:
        // that would hide the gap.
        let follows_gap = |id: &str| ancestors(Some(id), &parents).any(|id| refused.contains(id));
        for shard in new.into_iter().filter(|shard| !follows_gap(&shard.id)) {
            let node = ShardLineageNode::new(
                shard.parent.clone(),
                ShardOffset::begin(now),
                ShardReadStage::Found,
            );
            self.0.insert(shard.id.clone(), node);
        }
        missing.map_or(Ok(()), Err)
    }

    /// Returns the ancestors of every announced shard. A shard is announced once its first position was sent.
    fn before_known<'a>(&self, parents: &ShardParents<'a>) -> BTreeSet<&'a str> {
        let mut before = BTreeSet::new();
        let is_remembered = |node: &ShardLineageNode| node.stage != ShardReadStage::Found;
        for (id, _) in self.0.iter().filter(|(_, node)| is_remembered(node)) {
            let first = parents.get(id.as_str()).copied().flatten();
            for ancestor in ancestors(first, parents) {
                // An ancestor that is already in the set was added with its own ancestors.
                if !before.insert(ancestor) {
                    break;
                }
            }
        }
        before
    }

    /// Fails unless the new shard `shard` descends from a known one.
    fn descends(&self, shard: &ListedShard, parents: &ShardParents<'_>) -> Result<(), StreamGap> {
        let Some(first) = shard.parent.as_deref() else {
            return Err(StreamGap(format!(
                "changes before shard {} may be missing: it has no parent, and did not exist when driftless began to \
                 follow the stream",
                shard.id
            )));
        };
        for ancestor in ancestors(Some(first), parents) {
            match self.0.get(ancestor) {
                // The parent ended before this child was found. If the service no longer lists the parent, it may have
                // deleted the child's first records, too.
                Some(node)
                    if node.stage == ShardReadStage::Ended
                        && ancestor == first
                        && !parents.contains_key(first) =>
                {
                    return Err(StreamGap(format!(
                        "the first records of shard {} may be gone: when driftless found the shard, DynamoDB no longer \
                         listed its parent {first}",
                        shard.id
                    )));
                }
                Some(_) => return Ok(()),
                None if parents.contains_key(ancestor) => {}
                None => break,
            }
        }
        Err(StreamGap(format!(
            "shard {} follows {first}, which driftless has not read",
            shard.id
        )))
    }

    /// Fails if driftless may already have read and forgotten the closed `shard`. That is possible if an earlier
    /// process sent the end of the shard's nearest known ancestor. If this process sent that end, `shard` is unread and
    /// was only listed late.
    fn refuse_forgotten(
        &self,
        shard: &ListedShard,
        parents: &ShardParents<'_>,
    ) -> Result<(), StreamGap> {
        let known = |id: &str| {
            self.0
                .get(id)
                .filter(|node| node.stage != ShardReadStage::Found)
        };
        let before =
            ancestors(shard.parent.as_deref(), parents).find_map(|id| Some((id, known(id)?)));
        match before {
            Some((before, node)) if node.stage == ShardReadStage::Ended && !node.is_ours => {
                let what = format!("a closed shard that follows {before}");
                Err(StreamGap(format!(
                    "driftless does not know whether it has read shard {}, {what}",
                    shard.id
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the shards to read now, each with the position to start after. A shard is ready once its first position
    /// was sent and its parent has ended.
    pub(crate) fn ready(&self) -> impl Iterator<Item = (&str, &ShardOffset)> {
        let ready = move |node: &ShardLineageNode| {
            node.stage == ShardReadStage::Announced && self.parent_has_ended(node)
        };
        self.0
            .iter()
            .filter(move |(_, node)| ready(node))
            .map(|(id, node)| (id.as_str(), &node.offset))
    }

    fn parent_has_ended(&self, node: &ShardLineageNode) -> bool {
        // If the parent is unknown, it ended before its child was first remembered.
        let parent = node.parent.as_ref().and_then(|parent| self.0.get(parent));
        parent.is_none_or(|parent| parent.stage == ShardReadStage::Ended)
    }

    /// Notes that everything in the shard `id` was sent, up to the position `offset`.
    pub(crate) fn moved(&mut self, id: &str, offset: &ShardOffset) {
        if let Some(node) = self.0.get_mut(id) {
            node.offset.clone_from(offset);
        }
    }

    /// Notes that all records of a shard were sent.
    pub(crate) fn drained(&mut self, id: &str) {
        if let Some(node) = self.0.get_mut(id) {
            node.stage = ShardReadStage::Drained;
        }
    }

    /// Returns the children of a shard that listings have shown so far.
    pub(crate) fn children(&self, id: &str) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, node)| node.parent.as_deref() == Some(id))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Whether the shard `id` was listed, but its first position was not sent yet.
    pub(crate) fn is_found(&self, id: &str) -> bool {
        self.0
            .get(id)
            .is_some_and(|node| node.stage == ShardReadStage::Found)
    }

    /// Returns the *late* shards, each with its first position. A shard is late if it first appeared in a listing after
    /// its parent had ended. Its position holds the time of the parent's end, because its records may be that old.
    pub(crate) fn late(&self) -> Vec<(String, ShardOffset)> {
        let found = self
            .0
            .iter()
            .filter(|(_, node)| node.stage == ShardReadStage::Found);
        let late = |(id, node): (&String, &ShardLineageNode)| {
            let parent = self
                .0
                .get(node.parent.as_ref()?)
                .filter(|parent| parent.stage == ShardReadStage::Ended)?;
            Some((id.clone(), ShardOffset::begin(parent.offset.seen())))
        };
        found.filter_map(late).collect()
    }

    /// Returns the shards whose end must still be sent: all lanes remember a descendant, but some lanes lack the
    /// shard's end.
    pub(crate) fn end_pending(&self) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, node)| node.stage == ShardReadStage::EndPending)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Records that `offset` was sent as the first position of a shard.
    pub(crate) fn announce(&mut self, id: &str, offset: ShardOffset) {
        if let Some(node) = self
            .0
            .get_mut(id)
            .filter(|node| node.stage == ShardReadStage::Found)
        {
            node.offset = offset;
            node.stage = ShardReadStage::Announced;
        }
    }

    /// Notes that the end of a shard was sent. `seen` is a Unix time in seconds: everything written before it was read.
    pub(crate) fn end(&mut self, id: &str, seen: i64) {
        if let Some(node) = self.0.get_mut(id) {
            node.stage = ShardReadStage::Ended;
            node.keep_end = true;
            node.is_ours = true;
            node.offset = ShardOffset::begin(seen);
        }
    }

    /// Lets the lanes forget the end of each shard that was missing from all listings for `long` seconds. `now` is the
    /// time of the service's clock, in seconds.
    pub(crate) fn forget_old_ends(&mut self, now: i64, long: i64) {
        let is_gone = |node: &ShardLineageNode, long: i64| {
            node.stage == ShardReadStage::Ended
                && node
                    .gone
                    .is_some_and(|gone| now.saturating_sub(gone) >= long)
        };
        self.0
            .retain(|_, node| !is_gone(node, long.saturating_add(KEPT)));
        for node in self.0.values_mut() {
            node.keep_end &= !is_gone(node, long);
        }
    }

    /// Returns the shards whose ends the lanes must remember.
    pub(crate) fn ended(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|(_, node)| node.stage == ShardReadStage::Ended && node.keep_end)
            .map(|(id, _)| id.as_str())
    }

    /// Returns the shards that have not ended, with their positions.
    pub(crate) fn open_shards(&self) -> impl Iterator<Item = (&str, &ShardOffset)> {
        self.0
            .iter()
            .filter(|(_, node)| node.stage != ShardReadStage::Ended)
            .map(|(id, node)| (id.as_str(), &node.offset))
    }

    /// Returns the position of a shard; `None` if the shard is unknown.
    pub(crate) fn offset(&self, id: &str) -> Option<&ShardOffset> {
        self.0.get(id).map(|node| &node.offset)
    }
}

fn parents_of(listing: &[ListedShard]) -> ShardParents<'_> {
    listing
        .iter()
        .map(|shard| (shard.id.as_str(), shard.parent.as_deref()))
        .collect()
}

/// Returns the ancestors of each shard that is in the checkpoints of all lanes. These ancestors have ended.
fn passed<'a>(
    known: &'a BTreeMap<String, ShardProgress>,
    parents: &ShardParents<'a>,
) -> BTreeSet<&'a str> {
    let by_all = known
        .iter()
        .filter(|(_, known)| **known != ShardProgress::InSomeLanes);
    by_all
        .flat_map(|(id, _)| ancestors(parents.get(id.as_str()).copied().flatten(), parents))
        .collect()
}

/// Returns the shard `first`, its parent, its grandparent, and so on. Stops after a shard that has no parent or is not
/// listed. Terminates even if the listing has a cycle.
fn ancestors<'a>(
    first: Option<&'a str>,
    parents: &ShardParents<'a>,
) -> impl Iterator<Item = &'a str> {
    let next = |id: &&'a str| parents.get(id).copied().flatten();
    std::iter::successors(first, next).take(parents.len() + 1)
}

/// Returns the shards that have no child in `listing`. A new pipeline begins to read at these shards, because all new
/// records go to them or to their future children.
pub(crate) fn leaves(listing: &[ListedShard]) -> Vec<&str> {
    let followed: BTreeSet<&str> = listing
        .iter()
        .filter_map(|shard| shard.parent.as_deref())
        .collect();
    listing
        .iter()
        .map(|shard| shard.id.as_str())
        .filter(|id| !followed.contains(id))
        .collect()
}

#[cfg(test)]
#[path = "shard_lineage_tests.rs"]
mod tests;
