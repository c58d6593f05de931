//! Finds out what a source has lost by going back in time. A failover or an upgrade of its database usually loses
//! nothing, or only what is written again anyway.
//!
//! No value says when it was written. So a change after the rollback looks like a lost one, and counts, unless the
//! [recent changes](super::fork_point_search) tell the two apart. So a harmless [`SourceFork`] is remembered: the replica
//! may meet it again much later, if its own name moves to a copy from before the resync.

use std::collections::{BTreeSet, HashMap};

use driftless_core::damage_policy::RollbackLossPolicy;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, Checkpoint};
use driftless_core::page_reader::{PageReader, each_row_within};

use super::fork_point_search::KeysChangedSinceFork;
use crate::pipeline::EnginePipeline;

/// LIMIT: bytes of one side that are compared at a time.
const PAGE_BYTES: usize = 1 << 20;
/// LIMIT: items that a hold names.
const NAMED_ITEMS: usize = 8;

/// The lasting items in which a source differs from its replica.
#[derive(Default)]
pub(crate) struct RollbackLoss {
    count: usize,
    /// Those that the source lacks come first.
    names: BTreeSet<(bool, String)>,
    /// If known, only these keys count, and revocations.
    at_risk: Option<KeysChangedSinceFork>,
}

/// A source that has another lineage than the one that its replica has followed.
#[derive(Debug)]
pub(crate) struct SourceFork {
    old_lineage: String,
    new_lineage: String,
    /// How far any lane has come in the old one.
    reached: Checkpoint,
}

impl SourceFork {
    /// Returns `None` if the source has gone back within its lineage: nothing tells that from the next time.
    async fn of(pipeline: &EnginePipeline, lanes: &[Checkpoint]) -> Result<Option<Self>> {
        let Some(source) = &pipeline.source_identity else {
            return Ok(None);
        };
        let Some(new_lineage) = source.lineage().await? else {
            return Ok(None);
        };

        let mut old_lineage = None;
        let mut reached = Checkpoint::default();
        for lane in lanes {
            if let Some(lineage) = lane.lineage().filter(|one| *one != new_lineage) {
                old_lineage = Some(lineage.to_owned());
                reached.merge(&lane.tail());
            }
        }
        Ok(old_lineage.map(|old_lineage| Self {
            old_lineage,
            new_lineage,
            reached,
        }))
    }

    /// Whether `other` is the same fork, seen by a replica that has no further change of the old lineage.
    fn includes(&self, other: &Self) -> bool {
        self.old_lineage == other.old_lineage
            && self.new_lineage == other.new_lineage
            && self.reached.covers_open_partitions(&other.reached)
    }
}

impl RollbackLoss {
    /// Returns `None` if nothing is lost.
    pub(crate) async fn find(
        pipeline: &EnginePipeline,
        policy: &dyn RollbackLossPolicy,
        lanes: &[Checkpoint],
    ) -> Result<Option<Self>> {
        let fork = SourceFork::of(pipeline, lanes).await?;
        if let (Some(fork), Some(harmless)) = (&fork, &*pipeline.status.harmless_fork())
            && harmless.includes(fork)
        {
            return Ok(None);
        }

        let loss = Self::read_both_sides(pipeline, policy, lanes).await?;
        if loss.is_none() {
            *pipeline.status.harmless_fork() = fork;
        }
        Ok(loss)
    }

    async fn read_both_sides(
        pipeline: &EnginePipeline,
        policy: &dyn RollbackLossPolicy,
        lanes: &[Checkpoint],
    ) -> Result<Option<Self>> {
        let mut loss = Self {
            at_risk: changed_since_fork(pipeline, policy, lanes).await?,
            ..Self::default()
        };
        for (store, from_sink) in [
            (&pipeline.sink_store, true),
            (&pipeline.source_store, false),
        ] {
            for range in store.ranges(1).await? {
                let mut pages = PageReader::new(&**store, &range, PAGE_BYTES);
                while let Some(page) = pages.next().await? {
                    loss.compare(pipeline, policy, &page, from_sink).await?;
                }
            }
        }
        Ok((loss.count > 0).then_some(loss))
    }

    async fn compare(
        &mut self,
        pipeline: &EnginePipeline,
        policy: &dyn RollbackLossPolicy,
        page: &ChangeBatch,
        from_sink: bool,
    ) -> Result<()> {
        let now = pipeline.clock.agreed().expired_until;
        let mut lasting = Vec::new();
        for row in page.rows() {
            let is_at_risk = self
                .at_risk
                .as_ref()
                .is_none_or(|keys| keys.contains(row.key));
            if (is_at_risk || policy.is_revocation(row.key))
                && policy.is_lasting(row, from_sink)
                && !pipeline.converter.expired(row, from_sink, now)?
            {
                lasting.push(row);
            }
        }
        let Some(first) = lasting.first() else {
            return Ok(());
        };

        let other_side = if from_sink {
            &pipeline.source_store
        } else {
            &pipeline.sink_store
        };
        let keys: Vec<_> = lasting.iter().map(|row| row.key).collect();
        let others = other_side
            .get(first.table, &keys, ChangeBatch::unpooled())
            .await?;
        let others: HashMap<_, _> = others.rows().map(|row| (row.key, row)).collect();

        for row in lasting {
            let other = others.get(row.key);
            let differs = match other {
                None => true,
                Some(source) if from_sink => !policy.is_equivalent(*source, row),
                // Otherwise the pass over the sink has compared the two.
                Some(sink) => !policy.is_lasting(*sink, true),
            };
            if differs {
                self.count += 1;
                self.names
                    .insert((!from_sink || other.is_some(), policy.name(row.key)));
            }
            if self.names.len() > NAMED_ITEMS {
                self.names.pop_last();
            }
        }
        Ok(())
    }
}

async fn changed_since_fork(
    pipeline: &EnginePipeline,
    policy: &dyn RollbackLossPolicy,
    lanes: &[Checkpoint],
) -> Result<Option<KeysChangedSinceFork>> {
    let recent = pipeline.status.recent_changes().clone();
    let identity_key = pipeline.damage_policy.identity_key();
    let Some(mut search) = identity_key.and_then(|key| recent.into_search(lanes, key)) else {
        return Ok(None);
    };

    each_row_within(&*pipeline.source_store, pipeline.settings.memory, |row| {
        search.note(row, policy)
    })
    .await?;
    Ok(search.finish())
}

impl std::fmt::Display for RollbackLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.names.iter().map(|(_, name)| name.as_str()).collect();
        f.write_str(&names.join(", "))?;
        match self.count - names.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
