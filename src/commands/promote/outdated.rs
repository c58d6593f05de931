//! Finds a replica that is older than the journal or the backup: it was away, or its name has moved to an older copy.
//! `run` mends that from the source, so it matters only if the source is lost too.

use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, Micros, PipelineRecord, commit_time};
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_journal::Reader;
use driftless_journal::backup::LastChange;
use driftless_journal::relay::blocking;
use driftless_lifecycle::Advice;
use driftless_teleport::guard::HEARTBEAT_TTL;
use jiff::Timestamp;

use super::Replica;
use crate::config::Config;
use crate::pipeline::probe;
use crate::pipeline::route::Route;
use crate::pipeline::shared::{self, Log};
use crate::pitr::resolver::point_at;
use crate::registry::is_ahead_of_other_reader;

/// Whether the replica has got what this machine's journal can give it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CatchUp {
    Pending,
    Done,
}

impl Replica {
    /// Objects to a replica that has got its last changes, and still lacks some that a history has.
    pub(super) async fn refuse_outdated(
        &mut self,
        config: &Config,
        confirmed: Permissions,
    ) -> Result<()> {
        let Some(why) = self.why_outdated(config, CatchUp::Done).await? else {
            return Ok(());
        };
        self.receipt.set_complete(None, false);
        self.admit_risk(why, confirmed)
    }

    /// The same for a dry run.
    pub(super) async fn foresee_outdated(
        &self,
        config: &Config,
        confirmed: Permissions,
    ) -> Result<()> {
        let why = self.why_outdated(config, CatchUp::Pending).await?;
        why.map_or(Ok(()), |why| self.admit_risk(why, confirmed))
    }

    /// Says what a promotion without the source cannot learn from the backup, or gives up of it.
    pub(crate) fn warn_of_backup(&mut self) {
        let pipeline = &self.slices[0];
        let is_as_it_is =
            !self.receipt.promoted && !self.receipt.source_used && self.receipt.catches_up();
        let Some(backup) = pipeline
            .backup
            .as_ref()
            .filter(|_| is_as_it_is && self.can_rewind())
        else {
            return;
        };

        if !self.cluster.has_read_backup() {
            self.receipt.warn(format!(
                "{} is empty or cannot be read, so it is unknown whether the backup is newer than the replica",
                backup.location
            ));
        } else if !self.cluster.topology.is_replica(pipeline.destination())
            && let Some(until) = self
                .cluster
                .current_backup()
                .and_then(|entry| entry.complete)
        {
            self.receipt.warn(format!(
                "this abandons the primary's changes up to {until:.0}, which the backup has; a restore into this side would keep them"
            ));
        }
    }

    fn admit_risk(&self, why: String, confirmed: Permissions) -> Result<()> {
        let attempt = format!("promote {}", self.receipt.pipeline);
        admit(&attempt, [Fact::Risky(why)], confirmed)
    }

    async fn why_outdated(&self, config: &Config, catch_up: CatchUp) -> Result<Option<String>> {
        if self.receipt.source_used || !self.can_rewind() || !self.catches_up() {
            return Ok(None);
        }
        let route = Route::open(config, &self.slices[0])?;
        let Some(record) = probe::inspect(&route).await? else {
            return Ok(None);
        };

        let frontier = record.frontier();
        let mut reached = furthest(&record);
        let seen = route.local.complete().and_then(commit_time);
        let mut lost = None;
        // A journal that cannot be read proves nothing. Its end is quicker to find than a time.
        if let Ok(log) = Log::of(config, &route.pipeline)
            && let Ok(Some(end)) = shared::captured(config, &route.pipeline)
            && end.is_ahead_of(&frontier)
        {
            if catch_up == CatchUp::Pending && continues(&log, &frontier).await {
                reached.merge(&end);
            } else if let Some(seen) = seen {
                lost = self.lost_changes(&log, &frontier, seen).await;
            }
        }

        // The journal needs no identity, but another machine may have gone on since.
        let newest = self
            .cluster
            .current_backup()
            .and_then(|entry| entry.last_change.as_ref());
        if lost.is_some() && newest.map(|change| change.time) <= seen {
            return Ok(lost);
        }
        Ok(self.behind_backup(&route, &reached).await?.or(lost))
    }

    /// Returns the objection to a replica that this machine has `seen` beyond its `frontier`.
    async fn lost_changes(
        &self,
        log: &Log,
        frontier: &Checkpoint,
        seen: Timestamp,
    ) -> Option<String> {
        let then = point_at(log, seen.as_microsecond()).await.ok()??;

        then.at.is_ahead_of(frontier).then(|| {
            format!(
                "the replica has lost changes that it had at {seen:.0}; `{}{}` brings them back",
                Advice::PromoteBeforeDamage(Some(seen)),
                self.cluster.sites.selector
            )
        })
    }

    /// Returns the objection to a replica that has not `reached` the backup's last good change.
    async fn behind_backup(&self, route: &Route, reached: &Checkpoint) -> Result<Option<String>> {
        let Some(entry) = self.cluster.current_backup() else {
            return Ok(None);
        };
        let Some(change) = &entry.last_change else {
            return Ok(None);
        };
        let good_until = match &entry.brake.hold {
            Some(hold) => hold.before.or(Some(change.time)),
            None => entry.complete.max(Some(change.time)),
        };
        // Otherwise that change was the beginning of the damage.
        let Some(at) = good_until.filter(|at| *at >= change.time) else {
            return Ok(None);
        };

        let is_covered = reached.covers_open_partitions(&change.position);
        let heartbeat = match route.heartbeats().filter(|_| !is_covered) {
            Some(guard) => guard.last_heartbeat().await?,
            None => None,
        };
        Ok(is_missing(change, reached, heartbeat).then(|| {
            format!(
                "the replica lacks changes that the backup has, the last of {:.0}; `{} --identity FILE{}` brings them",
                change.time,
                Advice::PromoteBeforeDamage(Some(at)),
                self.cluster.sites.selector
            )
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
async fn continues(log: &Log, frontier: &Checkpoint) -> bool {
    let Log { disk, keys, .. } = log.clone();
    let frontier = frontier.clone();
    let seek = move || Reader::at_checkpoint(disk, keys, &frontier).map(drop);
    blocking("read the journal", seek).await.is_ok()
}

/// Whether a replica lacks `change`. `heartbeat` is the time of its newest one of an auth server.
fn is_missing(change: &LastChange, reached: &Checkpoint, heartbeat: Option<Micros>) -> bool {
    if is_ahead_of_other_reader(&change.position, reached) {
        return true;
    }
    if reached.covers_open_partitions(&change.position) {
        return false;
    }

    // The replica has not begun that partition, or has finished it long ago. But the server that made the change had
    // a valid heartbeat then.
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
        let change = LastChange {
            time: Timestamp::from_microsecond(time).unwrap(),
            position: at("shard-2", "5"),
        };
        let valid = Some(time - HEARTBEAT_TTL);
        let expired = Some(time - HEARTBEAT_TTL - 1);

        assert!(is_missing(&change, &at("shard-2", "4"), valid));
        assert!(!is_missing(&change, &at("shard-2", "5"), expired));
        assert!(is_missing(&change, &at("shard-1", "9"), expired));
        assert!(!is_missing(&change, &at("shard-3", "1"), valid));
        assert!(!is_missing(&change, &at("shard-3", "1"), None));
    }
}
