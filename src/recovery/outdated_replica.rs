//! Finds a replica that is older than the journal or the backup: it was away, or its name has moved to an older copy.
//! `run` mends that from the source, so it matters only if the source is lost too.

use driftless_backup::{BackupEntryManifest, LastDurableChange};
use driftless_core::error::{CommandObjection, Result};
use driftless_core::model::{Checkpoint, PipelineRecord, UnixMicros, commit_time};
use driftless_journal::JournalReader;
use driftless_journal::relay::blocking;
use driftless_lifecycle::AdvisedCommand;
use driftless_teleport::live_cluster_guard::HEARTBEAT_TTL;
use jiff::Timestamp;

use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::progress_probe;
use crate::pipeline::source_readers::{self, ReadOnlyJournal};
use crate::pitr::time_resolver::point_at;
use crate::registry::is_ahead_of_other_reader;
use crate::sites::observe::ClusterView;

/// Whether the replica has got what this machine's journal can give it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JournalCatchUpState {
    Pending,
    Done,
}

/// Compares a replica with the other copies of its cluster.
pub(crate) struct ReplicaAgeCheck<'a> {
    pub cluster: &'a ClusterView,
}

impl ReplicaAgeCheck<'_> {
    /// Returns the objection to the replica of `route`, if the journal or the backup has good changes that it lacks.
    pub(crate) async fn find_newer_copy(
        &self,
        config: &Config,
        route: &OpenPipeline,
        catch_up: JournalCatchUpState,
    ) -> Result<Option<CommandObjection>> {
        let Some(record) = progress_probe::inspect(route).await? else {
            return self.older_than_backup(route, None).await;
        };

        let frontier = record.frontier();
        let mut reached = furthest(&record);
        let seen = route.local.complete().and_then(commit_time);
        let mut lost = None;
        let mut will_advance = false;
        // A journal that cannot be read proves nothing. Its end is quicker to find than a time.
        if let Ok(log) = ReadOnlyJournal::of(config, &route.pipeline)
            && let Ok(Some(end)) = source_readers::captured(config, &route.pipeline)
            && end.is_ahead_of(&frontier)
        {
            if catch_up == JournalCatchUpState::Pending && continues(&log, &frontier).await {
                reached.merge(&end);
                will_advance = was_consistent(&frontier);
            } else if let Some(seen) = seen {
                lost = self.lost_changes(&log, &frontier, seen).await;
            }
        }

        // The journal needs no identity, but another machine may have gone on since.
        if lost.is_some() && self.cluster.current_backup().and_then(last_news) <= seen {
            return Ok(lost);
        }

        let mut why = self.behind_backup(route, &reached).await?;
        if why.is_none() && !will_advance {
            why = self.older_than_backup(route, Some(&record)).await?;
        }
        Ok(why.or(lost))
    }

    /// Compares times where there are no positions: a backup on demand has none, nor has a copy that never followed
    /// the stream. Returns the objection, unless something shows that the replica is as new as the backup.
    async fn older_than_backup(
        &self,
        route: &OpenPipeline,
        record: Option<&PipelineRecord>,
    ) -> Result<Option<CommandObjection>> {
        let Some(entry) = self.cluster.current_backup() else {
            return Ok(None);
        };
        let Some((news, at)) = last_news(entry).zip(good_until(entry)) else {
            return Ok(None);
        };

        let has_position = record.is_some_and(|record| was_consistent(&record.frontier()));
        let placed = entry.last_change.as_ref().map(|change| change.time);
        if has_position && placed == Some(news) {
            return Ok(None);
        }

        let seen = route.local.complete().filter(|_| has_position);
        let needed = Some(news.min(at).as_microsecond());
        if seen >= needed || route.last_heartbeat().await? >= needed {
            return Ok(None);
        }

        let remedy = match record {
            Some(_) => AdvisedCommand::PromoteBeforeDamage(Some(at)),
            None => AdvisedCommand::Restore(route.pipeline.destination(), None),
        };
        let why = format!("the replica may be older than the backup of {at:.0}");
        let command = self
            .cluster
            .command(format_args!("{remedy} --identity FILE"));
        Ok(Some(
            CommandObjection::new(why).with_remedy("Give it that state", command),
        ))
    }

    /// Returns the objection to a replica that this machine has `seen` beyond its `frontier`.
    async fn lost_changes(
        &self,
        log: &ReadOnlyJournal,
        frontier: &Checkpoint,
        seen: Timestamp,
    ) -> Option<CommandObjection> {
        let then = point_at(log, seen.as_microsecond()).await.ok()??;

        then.at.is_ahead_of(frontier).then(|| {
            let command = self
                .cluster
                .command(AdvisedCommand::PromoteBeforeDamage(Some(seen)));
            CommandObjection::new(format!(
                "the replica has lost changes that it had at {seen:.0}"
            ))
            .with_remedy("Bring them back", command)
        })
    }

    /// Returns the objection to a replica that has not `reached` the backup's last good change.
    async fn behind_backup(
        &self,
        route: &OpenPipeline,
        reached: &Checkpoint,
    ) -> Result<Option<CommandObjection>> {
        let Some(entry) = self.cluster.current_backup() else {
            return Ok(None);
        };
        let Some(change) = &entry.last_change else {
            return Ok(None);
        };
        // Otherwise that change was the beginning of the damage.
        let Some(at) = good_until(entry).filter(|at| *at >= change.time) else {
            return Ok(None);
        };

        let is_missing = match is_missing_by_position(change, reached) {
            Some(is_missing) => is_missing,
            None => is_missing_by_heartbeat(change, route.last_heartbeat().await?),
        };
        Ok(is_missing.then(|| {
            let why = format!(
                "the replica lacks changes that the backup has, the last of {:.0}",
                change.time
            );
            let remedy = AdvisedCommand::PromoteBeforeDamage(Some(at));
            let command = self
                .cluster
                .command(format_args!("{remedy} --identity FILE"));
            CommandObjection::new(why).with_remedy("Bring them", command)
        }))
    }
}

/// Returns how far any lane has come. A change is in one lane, and the others record its position at their leisure.
fn furthest(record: &PipelineRecord) -> Checkpoint {
    let mut reached = Checkpoint::default();
    for lane in &record.lanes {
        reached.merge(&lane.checkpoint);
    }
    reached
}

/// Whether `log` has the changes that follow `frontier`.
async fn continues(log: &ReadOnlyJournal, frontier: &Checkpoint) -> bool {
    let ReadOnlyJournal { disk, keys, .. } = log.clone();
    let frontier = frontier.clone();
    let seek = move || JournalReader::at_checkpoint(disk, keys, &frontier).map(drop);
    blocking("read the journal", seek).await.is_ok()
}

/// Returns the time of the backup's newest state without damage.
fn good_until(entry: &BackupEntryManifest) -> Option<Timestamp> {
    let changed = entry.last_change.as_ref().map(|change| change.time);
    match &entry.brake.hold {
        Some(hold) => hold.before.or(changed.max(entry.last_on_demand)),
        None => entry.complete.max(changed),
    }
}

/// Returns when the backup last got anything that the brake has passed: a change, or the snapshot of a new series.
fn last_news(entry: &BackupEntryManifest) -> Option<Timestamp> {
    let changed = entry.last_change.as_ref().map(|change| change.time);
    match entry.brake.hold {
        Some(_) => changed.max(entry.last_on_demand).or(good_until(entry)),
        None => changed.max(entry.earliest),
    }
}

/// Whether a replica lacks `change`. `None` if it has not begun that partition, or has finished it long ago.
fn is_missing_by_position(change: &LastDurableChange, reached: &Checkpoint) -> Option<bool> {
    if is_ahead_of_other_reader(&change.position, reached) {
        return Some(true);
    }
    reached
        .covers_open_partitions(&change.position)
        .then_some(false)
}

/// The same by the replica's [last heartbeat](OpenPipeline::last_heartbeat): the server that made the change had a
/// valid one then.
fn is_missing_by_heartbeat(change: &LastDurableChange, heartbeat: Option<UnixMicros>) -> bool {
    heartbeat.is_some_and(|at| at + HEARTBEAT_TTL < change.time.as_microsecond())
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{PartitionId, Position};

    use super::*;

    fn at(partition: &str, position: &str) -> Checkpoint {
        Checkpoint::from_iter([(PartitionId::new(partition), Position::at(position))])
    }

    #[test]
    fn positions_decide_within_a_partition_and_heartbeats_across_them() {
        let time = 10 * HEARTBEAT_TTL;
        let change = LastDurableChange {
            time: Timestamp::from_microsecond(time).unwrap(),
            position: at("shard-2", "5"),
        };
        let valid = Some(time - HEARTBEAT_TTL);
        let expired = Some(time - HEARTBEAT_TTL - 1);

        let by_position = |shard, position| is_missing_by_position(&change, &at(shard, position));
        assert_eq!(by_position("shard-2", "4"), Some(true));
        assert_eq!(by_position("shard-2", "5"), Some(false));
        assert_eq!(by_position("shard-1", "9"), None);
        assert_eq!(by_position("shard-3", "1"), None);

        assert!(is_missing_by_heartbeat(&change, expired));
        assert!(!is_missing_by_heartbeat(&change, valid));
        assert!(!is_missing_by_heartbeat(&change, None));
    }
}
