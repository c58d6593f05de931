//! Removes the beginning of a backup's log, and the snapshots there. Members and branches stay as they are.
//!
//! Invariant: nothing is removed that restores the newest state or a time after the horizon, on any timeline. So a
//! prune may end anywhere, and run beside a writer.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_lifecycle::TimelineId;
use driftless_objects::object_storage::ListedObject;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use serde::Serialize;

use crate::backup_repository::{BackupRepository, HEADERS};
use crate::manifest_format::{BackupEntryManifest, BackupPruneHorizon, HORIZONS, snapshot_of};

/// LIMIT: a series that was written this recently may go on, and keeps its snapshot.
const IDLE: Duration = Duration::from_mins(10);

/// What [`BackupRepository::prune`] has removed, or would remove.
#[derive(Debug, Serialize)]
pub struct BackupPruneReport {
    /// Every recovery point from this time on is kept.
    pub horizon: Timestamp,
    /// Number of snapshots.
    pub snapshots: usize,
    /// Number of objects: entries, parts of snapshots, and heartbeats.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// Finds the first entry to keep, from all entries in reverse order. Pure.
///
/// No entry ends the search: if its clock was behind, those before it are newer than it claims to be.
struct PruneBoundaryFinder {
    horizon: BackupPruneHorizon,
    /// The series that reach the horizon, and whether a snapshot of each is early enough.
    series: HashMap<String, bool>,
    /// The newest timeline.
    timeline: Option<TimelineId>,
    /// Since when an entry shows a live `run`; `None` once that is found or ruled out.
    writer_since: Option<Timestamp>,
    now: Timestamp,
    /// Whether the entry after the next one to take is within the horizon.
    is_next_recent: bool,
    /// The snapshots that an entry names. No writer is still adding to them.
    finished: HashSet<String>,
}

impl PruneBoundaryFinder {
    fn take(&mut self, entry: BackupEntryManifest) {
        let BackupPruneHorizon { number, time } = &mut self.horizon;
        let is_current = *self.timeline.get_or_insert(entry.timeline()) == entry.timeline();
        self.writer_since.take_if(|_| !is_current);
        let may_go_on = self
            .writer_since
            .take_if(|_| entry.resume.is_some())
            .is_some_and(|since| entry.written >= since);

        // An entry from the future is no newer than the one after it.
        let is_from_future = entry.written > self.now + IDLE;
        if !is_from_future {
            self.is_next_recent = entry.end().max(Some(entry.written)) >= Some(*time);
        }
        if may_go_on || self.series.is_empty() || self.is_next_recent {
            *number = entry.number.min(*number);
            self.series.insert(entry.series.clone(), false);
        }

        if let Some(has_base @ false) = self.series.get_mut(&entry.series) {
            let snapshot = entry.snapshot.as_ref();
            *number = snapshot
                .map_or(entry.number, |one| one.start.number)
                .min(*number);
            *has_base = snapshot.is_none_or(|one| one.time <= *time || one.start.index == 0);
        }
        self.finished
            .extend(entry.snapshot.map(|snapshot| snapshot.name));
    }
}

impl BackupRepository {
    /// Removes what only restores times before `since`, after it has verified the rest.
    ///
    /// # Errors
    /// Config, without an identity, under a hold or a split brain, or if the newest timeline has no snapshot. Corrupt,
    /// if what is kept is damaged. Those of the bucket, such as for a locked object.
    pub async fn prune(&self, since: Timestamp, is_dry_run: bool) -> Result<BackupPruneReport> {
        let attempt = format!("prune {}", self.settings);
        let (horizon, finished) = Box::pin(self.verified_horizon(since))
            .await
            .map_err(|error| error.during(&attempt))?;

        let mut snapshots = self.parts().await?;
        snapshots.retain(|name, _| {
            snapshot_of(name).is_some_and(|(number, time)| {
                number < horizon.number && (time < horizon.time || finished.contains(name))
            })
        });
        let mut pruned = BackupPruneReport {
            horizon: horizon.time,
            snapshots: snapshots.len(),
            objects: 0,
            bytes: 0,
        };

        let parts: Vec<_> = snapshots.into_values().flatten().map(Ok).collect();
        let mut old = self
            .log_until("", horizon.number)
            .chain(stream::iter(parts))
            .chain(self.heartbeats_before(horizon.number))
            .inspect_ok(|object| {
                pruned.objects += 1;
                pruned.bytes += object.size;
            })
            .boxed();

        if is_dry_run {
            while old.try_next().await?.is_some() {}
        } else if let Some(oldest) = old.try_next().await? {
            // Whoever may not remove the oldest object leaves no trace.
            self.remove(oldest).await?;
            self.create(&horizon.name(), self.keys.seal(&horizon.name(), None, &[])?)
                .await?;
            old.by_ref()
                .try_for_each_concurrent(HEADERS, |object| self.remove(object))
                .await?;
        }
        drop(old);
        Ok(pruned)
    }

    async fn remove(&self, object: ListedObject) -> Result<()> {
        const ADVICE: &str =
            "if it is locked, keep more than the lock does; else use credentials that may delete";

        driftless_core::failpoint::reach("prune-object");
        self.store
            .remove(&object)
            .await
            .map_err(|error| error.with(ADVICE))
    }

    /// Also returns the names of the snapshots that are finished.
    async fn verified_horizon(
        &self,
        since: Timestamp,
    ) -> Result<(BackupPruneHorizon, HashSet<String>)> {
        if !self.keys.can_read() {
            return Err(Error::config("only an identity can verify what is kept")
                .with_remedy("To verify it, add", "--identity FILE"));
        }
        let newest = self.last_good_time().await?;
        let earlier = self.horizon().await?;

        let time = Timestamp::from_second(since.min(newest).as_second()).unwrap_or(since);
        let mut finder = PruneBoundaryFinder {
            horizon: BackupPruneHorizon {
                number: u64::MAX,
                time,
            },
            series: HashMap::new(),
            timeline: None,
            writer_since: Some(Timestamp::now() - IDLE),
            now: Timestamp::now(),
            is_next_recent: true,
            finished: HashSet::new(),
        };
        let parts = self.parts().await?;

        self.walk_back(&parts, HEADERS, |entry, _| {
            finder.take(entry);
            true
        })
        .await?;

        // An interrupted prune has left holes before its horizon.
        let horizon = finder.horizon;
        let first = horizon.number.max(
            earlier
                .filter(|earlier| earlier.time > time)
                .map_or(0, |earlier| earlier.number),
        );
        let (report, _) = self.verify_state(first).await?;
        let is_headless = !self.has_entries(first, first).await?
            && self.log_until("", first).try_next().await?.is_some();
        let damage = report
            .damage
            .first()
            .map(String::as_str)
            .or(is_headless.then_some("the first entry to keep is missing"));
        if let Some(damage) = damage {
            let why = format!(
                "{damage}; nothing was removed, and only what follows the damage can be kept"
            );
            return Err(Error::corrupt(why).with_remedy("Add a whole snapshot", "driftless backup"));
        }

        // The verification may have taken long.
        self.last_good_time().await?;
        Ok((horizon, finder.finished))
    }

    /// Returns the end of the backup, if that is what a restore would take.
    async fn last_good_time(&self) -> Result<Timestamp> {
        let head = self.head().await?.ok_or_else(|| self.empty())?;
        if let Some(hold) = &head.brake.hold {
            return Err(Error::config(format!("{}; recover first", hold.cause()))
                .with_remedy("It was intentional", "driftless resume"));
        }
        if !head.rivals.is_empty() {
            return Err(
                Error::config("it has timelines of which none supersedes the others")
                    .with_remedy("Choose one", "driftless promote"),
            );
        }
        head.complete.ok_or_else(|| {
            Error::config("its newest state has no snapshot yet")
                .with_remedy("Add one", "driftless backup")
        })
    }

    /// Returns where the backup was last pruned. Any writer could say so, and so no restore is refused because of it.
    pub(crate) async fn horizon(&self) -> Result<Option<BackupPruneHorizon>> {
        let markers: Vec<_> = self.store.list(HORIZONS, "").try_collect().await?;
        for mut marker in markers.into_iter().rev() {
            if let Some(horizon) = BackupPruneHorizon::parse(&marker.name)
                && self.header_unless_denied(&mut marker).await?.is_some()
            {
                return Ok(Some(horizon));
            }
        }
        Ok(None)
    }
}
