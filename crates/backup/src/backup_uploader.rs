//! Adds snapshots and entries to a backup. Any number of writers may do that at once, and end at any moment.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, RowChange, commit_time};
use driftless_core::page_reader::PageReader;
use driftless_core::page_reader::any_row;
use driftless_core::row_store::RowStore;
use driftless_core::source::BoxedFuture;
use driftless_journal::JournalItemReader;
use driftless_journal::relay::blocking;
use driftless_lifecycle::{PrimaryClaim, Timeline, TimelineId};
use driftless_objects::object_storage::find;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::age_encryption::hash;
use crate::backup_repository::{BackupLogObject, BackupRepository, OBJECTS, RECENT};
use crate::heartbeat_backup::{HeartbeatSet, MergedSet};
use crate::json_lines::BackupLineEncoder;
use crate::manifest_format::{
    BRANCHES, BackedUpBrakeState, BackedUpFile, BackupEntryManifest, BackupOriginPipeline,
    CompleteBackupSnapshot, OBJECT_BYTES, SnapshotReplayStart, entry_name, part_name,
    snapshot_name,
};
use crate::restore_mark::{RestoreMark, address_of_site};

/// LIMIT: how far the clocks of two writers may differ before one distrusts what the other has accepted.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

/// Fails if the folder of a backup must not be created.
pub type BackupFolderCheck = Arc<dyn Fn() -> BoxedFuture<'static, ()> + Send + Sync>;

/// Why a source at an address that the backup has not recorded may be production all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProductionSourceEvidence {
    /// Nothing says so.
    Unknown,
    /// Its replica follows it. That counts if the replica is a recorded site.
    Followed,
    /// An operator says so.
    Declared,
    /// An operator says so, even if production is alive elsewhere.
    Forced,
    /// An operator has just restored it in place.
    Restored,
}

/// A writer of a backup.
pub struct BackupUploader {
    /// The backup that the configuration names.
    production: BackupRepository,
    /// The same, or this writer's branch of it.
    pub(crate) repository: BackupRepository,
    /// Set on a branch: the last entry of production.
    trunk: Option<Box<BackupEntryManifest>>,
    /// What is known of the source.
    pub standing: ProductionSourceEvidence,
    /// Set if a restore has filled the source.
    mark: Option<RestoreMark>,
    /// Runs just before and just after each time that the backup's folder may be created.
    pub folder_check: Option<BackupFolderCheck>,
    pub(crate) items: Option<JournalItemReader>,
    origin: BackupOriginPipeline,
    /// The newest entry that this writer knows of, and its hash.
    head: Option<(BackupEntryManifest, String)>,
    /// The heartbeats that have changed since some were last written.
    pub(crate) heartbeats: Mutex<HeartbeatSet>,
}

impl BackupUploader {
    /// Creates a writer. `items` is `None` for other data than a cluster's state. Connects to nothing.
    pub fn new(
        repository: BackupRepository,
        origin: BackupOriginPipeline,
        items: Option<JournalItemReader>,
    ) -> Self {
        Self {
            production: repository.clone(),
            repository,
            trunk: None,
            standing: ProductionSourceEvidence::Unknown,
            mark: None,
            folder_check: None,
            items,
            origin,
            head: None,
            heartbeats: Mutex::default(),
        }
    }

    /// Says which restore has filled the source, if any. Returns whether that makes the source another site.
    pub fn identify_source(&mut self, mark: Option<RestoreMark>) -> bool {
        if mark == self.mark {
            return false;
        }

        if let Some(source) = self.origin.sites.first_mut() {
            let address = address_of_site(source);
            *source = match &mark {
                Some(mark) => mark.site_at(address),
                None => address.to_owned(),
            };
        }
        self.mark = mark;
        true
    }

    /// Whether the backup has entries of production, and the source is none of its sites.
    ///
    /// # Errors
    /// Config, if the backup is for other keys. Those of the bucket.
    pub async fn has_other_production(&mut self) -> Result<bool> {
        self.repository = self.production.clone();
        self.read_end().await?;
        Ok(self.has_moved())
    }

    /// Backs up `files` and the rows that `store` has now, as a series of their own. Needs no journal. `judge` gets the
    /// time of the snapshot, once that is read.
    ///
    /// # Errors
    /// Config, if the backup holds another cluster or is for other keys. Those of the store and of the bucket.
    pub async fn back_up(
        &mut self,
        store: &dyn RowStore,
        files: &[BackedUpFile],
        judge: impl FnOnce(&mut BackedUpBrakeState, Timestamp),
    ) -> Result<CompleteBackupSnapshot> {
        self.connect().await?;
        // A reader asks in whole microseconds.
        let time = commit_time(Timestamp::now().as_microsecond()).unwrap_or_default();
        store.begin().await?;
        let frozen = store.frozen().await?;
        let mut entry = self.new_series();
        // What the brake has found at another site, or before a restore, says nothing about this state.
        let has_moved = self.has_moved();
        if (has_moved && !self.replaces_production())
            || self.standing == ProductionSourceEvidence::Restored
        {
            entry.brake = BackedUpBrakeState::default();
            entry.last_change = None;
            entry.last_on_demand = None;
        }
        if has_moved {
            self.origin.declared = Some(time);
        }

        let mut cluster = None;
        if let (Some(key), Some(table)) = (self.identity_key(), store.tables().await?.first()) {
            cluster = store
                .get(table, &[key], ChangeBatch::unpooled())
                .await?
                .rows()
                .find_map(|row| self.cluster_in(row));
        }
        let is_wiped =
            self.items.is_some() && cluster.is_none() && !any_row(store, |_| Ok(true)).await?;
        if is_wiped || !self.takes(&cluster) {
            return Err(self.refusal());
        }
        let start = SnapshotReplayStart {
            number: self.next_number(),
            index: 0,
            offset: 0,
        };
        let snapshot = self
            .snapshot(frozen.as_deref().unwrap_or(store), start, time)
            .await?;
        entry.cluster = cluster;
        entry.snapshot = Some(snapshot.clone());
        entry.complete = Some(time);
        entry.earliest = Some(time);
        judge(&mut entry.brake, time);
        if entry.brake.hold.is_none() {
            entry.last_on_demand = Some(time);
        }

        let mut encoder = BackupLineEncoder::default();
        files.iter().for_each(|file| encoder.file(file));
        self.append(entry, encoder.lines).await?;
        self.write_heartbeats().await;
        Ok(snapshot)
    }

    /// Writes the heartbeats that have changed. A failure costs nothing that the agents do not send again.
    pub(crate) async fn write_heartbeats(&self) {
        let mut set = std::mem::take(&mut *self.heartbeats.lock());
        let Some((head, _)) = &self.head else { return };
        if head.brake.hold.is_some() {
            set.forget_ends();
        }
        if !set.is_empty()
            && let Err(error) = self.repository.write_heartbeats(head, set).await
        {
            tracing::warn!(%error, "the backup lacks the newest heartbeats");
        }
    }

    /// Finds the end of this writer's chain. Returns its last entries, the newest first.
    pub(crate) async fn connect(&mut self) -> Result<Vec<BackupEntryManifest>> {
        self.repository = self.production.clone();
        self.trunk = None;
        let mut recent = self.read_end().await?;
        self.origin.declared = None;
        if self.replaces_production() {
            self.origin.declared = commit_time(Timestamp::now().as_microsecond());
        }

        if !self.is_production() {
            if self.shares_a_site() {
                return Err(Error::config(format!(
                    "cannot add to {}: the source is at a new address, and the replica does \
                     not follow it yet; if it is production, run `driftless backup \
                     --production`",
                    self.production.settings
                )));
            }

            let sites = BTreeSet::from_iter(&self.origin.sites);
            let id = &hash(format!("{sites:?}").as_bytes())[..8];
            let marker = format!("{BRANCHES}{id}");
            self.production
                .create(&marker, self.production.keys.seal(&marker, None, &[])?)
                .await?;

            self.repository = self.production.branch(id)?;
            self.trunk = self.head.take().map(|(head, _)| head.into());
            recent = self.read_end().await?;
        }
        self.refuse_superseded()?;
        Ok(recent)
    }

    async fn read_end(&mut self) -> Result<Vec<BackupEntryManifest>> {
        self.check_folder().await?;
        self.repository.store.make().await?;
        self.check_folder().await?;

        let parts = self.repository.parts().await?;
        let recent = self.repository.recent(&parts, RECENT).await?;
        self.head = recent.first().cloned();
        // An entry from before timelines names no site. So it counts as this source's, unless a restore has made that.
        if let Some((head, _)) = &mut self.head
            && head.origin.sites.is_empty()
            && self.mark.is_none()
        {
            head.origin.sites.clone_from(&self.origin.sites);
        }
        self.adopt_site_names();
        Ok(recent.into_iter().map(|(entry, _)| entry).collect())
    }

    async fn check_folder(&self) -> Result<()> {
        match &self.folder_check {
            Some(check) => check().await,
            None => Ok(()),
        }
    }

    /// After a promotion, the timeline identifies both sites. They keep their names, so that a machine which one of
    /// them has replaced remains a branch.
    fn adopt_site_names(&mut self) {
        let (Some((head, _)), Some(claim)) = (&self.head, &self.origin.timeline) else {
            return;
        };
        if claim.timeline.id() == TimelineId::INITIAL {
            return;
        }

        for site in &mut self.origin.sites {
            let mut recorded = head.origin.sites.iter();
            if let Some(name) = recorded.find(|name| address_of_site(name) == site.as_str()) {
                site.clone_from(name);
            }
        }
    }

    /// Whether the source is none of the sites of the last entry.
    fn has_moved(&self) -> bool {
        let both = self.head.as_ref().zip(self.origin.sites.first());
        both.is_some_and(|((head, _), source)| !head.origin.sites.contains(source))
    }

    /// Whether the source was restored to replace the production of the last entry.
    fn replaces_production(&self) -> bool {
        let both = self.head.as_ref().zip(self.mark.as_ref());
        self.has_moved() && both.is_some_and(|((head, _), mark)| mark.replaces(head))
    }

    /// Whether the source is the cluster that the chain has followed so far, and no copy of it.
    fn is_production(&self) -> bool {
        let (Some((head, _)), Some(source)) = (&self.head, self.origin.sites.first()) else {
            return true;
        };
        let begins_timeline = self
            .origin
            .timeline
            .as_ref()
            .is_some_and(|ours| !head.knows(ours.timeline.id()));

        head.origin.sites.contains(source)
            || self.replaces_production()
            || matches!(
                self.standing,
                ProductionSourceEvidence::Declared
                    | ProductionSourceEvidence::Forced
                    | ProductionSourceEvidence::Restored
            )
            || (self.shares_a_site()
                && (begins_timeline || self.standing == ProductionSourceEvidence::Followed))
    }

    fn shares_a_site(&self) -> bool {
        let mut recorded = self.head.iter().flat_map(|(head, _)| &head.origin.sites);
        recorded.any(|site| self.origin.sites.contains(site))
    }

    /// Returns the backup to which the last entry went.
    pub fn repository(&self) -> &BackupRepository {
        &self.repository
    }

    /// Returns the writer of production, if that backup is only a branch.
    pub fn production_origin(&self) -> Option<&BackupOriginPipeline> {
        Some(&self.trunk.as_ref()?.origin)
    }

    /// Whether this writer is on a branch whose source has become production.
    pub(crate) async fn was_declared(&self) -> Result<bool> {
        let Some(source) = self.trunk.as_ref().and(self.origin.sites.first()) else {
            return Ok(false);
        };
        let head = Box::pin(self.production.head()).await?;
        Ok(head.is_some_and(|head| head.origin.sites.contains(source)))
    }

    /// Returns the origin of the next entry. What this writer's file does not name stays as it was.
    pub(crate) fn next_origin(&self) -> BackupOriginPipeline {
        let mut origin = self.origin.clone();
        let Some(known) = self.head.as_ref().map(|(head, _)| head.origin.clone()) else {
            return origin;
        };

        origin.timeline = origin.timeline.or(known.timeline);
        if origin.declared.is_none() || !self.has_moved() {
            origin.declared = known.declared;
        }
        origin.members = known.members.into_iter().chain(origin.members).collect();
        if let [source] = &self.origin.sites[..]
            && known.sites.contains(source)
        {
            origin
                .sites
                .extend(known.sites.into_iter().filter(|site| site != source));
        }
        origin
    }

    /// Returns the first entry of a new series. The last change and what the brake has decided hold across series,
    /// until an operator begins another timeline, or ends a hold with a restore.
    pub(crate) fn new_series(&self) -> BackupEntryManifest {
        let head = self
            .head
            .as_ref()
            .filter(|_| self.timelines().is_none_or(|(ours, newest)| ours == newest))
            .map(|(head, _)| head)
            .filter(|head| head.brake.hold.is_none() || !self.replaces_production());

        // A writer whose clock was ahead has not accepted the changes that come after its entries.
        let mut brake = head.map(|head| head.brake.clone()).unwrap_or_default();
        if brake.accepted > Some(Timestamp::now() + CLOCK_SKEW) {
            brake.accepted = None;
        }
        BackupEntryManifest {
            series: Uuid::new_v4().to_string(),
            brake,
            last_change: head.and_then(|head| head.last_change.clone()),
            last_on_demand: head.and_then(|head| head.last_on_demand),
            ..BackupEntryManifest::default()
        }
    }

    /// Returns the timelines of this writer and of the newest entry, if both have one.
    fn timelines(&self) -> Option<(&Timeline, &Timeline)> {
        let ours = self.origin.timeline.as_ref()?;
        let newest = self.head.as_ref()?.0.origin.timeline.as_ref()?;
        Some((&ours.timeline, &newest.timeline))
    }

    fn claims(&self) -> impl Iterator<Item = &PrimaryClaim> {
        self.head.iter().flat_map(|(head, _)| head.claims())
    }

    /// Returns the timelines in the backup that `ours` neither is nor supersedes.
    fn rivals_of(&self, ours: &Timeline) -> Vec<PrimaryClaim> {
        let others = self
            .claims()
            .filter(|claim| !ours.knows(claim.timeline.id()));
        let mut rivals: Vec<_> = others.cloned().collect();
        for rival in &mut rivals {
            rival.timeline.drop_earlier_forks();
        }
        rivals
    }

    /// Fails if the source was abandoned. Its state must not become the newest one.
    fn refuse_superseded(&self) -> Result<()> {
        let Some(ours) = &self.origin.timeline else {
            return Ok(());
        };
        match self
            .claims()
            .find(|claim| claim.timeline.supersedes(&ours.timeline))
        {
            Some(newest) => Err(Error::config(format!(
                "cannot add to {}: it has timeline {}, which supersedes that of this source",
                self.repository.settings,
                newest.timeline.number()
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.head.as_ref().map_or(1, |(head, _)| head.number + 1)
    }

    pub(crate) fn identity_key(&self) -> Option<&'static [u8]> {
        self.items.as_ref()?.policy.identity_key()
    }

    /// Returns the id of the cluster, if `row` has it.
    pub(crate) fn cluster_in(&self, row: RowChange<'_>) -> Option<String> {
        self.items
            .as_ref()
            .filter(|_| self.identity_key() == Some(row.key))?
            .policy
            .identity(row, false)
            .ok()?
    }

    /// Whether a snapshot of `cluster` belongs here. That of a wiped or reinstalled source must not become the newest.
    pub(crate) fn takes(&self, cluster: &Option<String>) -> bool {
        let head = self.head.as_ref().map(|(head, _)| head);
        head.or(self.trunk.as_deref())
            .is_none_or(|head| match head.cluster {
                Some(_) => head.cluster == *cluster,
                None => head.origin.pipeline == self.origin.pipeline,
            })
    }

    pub(crate) fn refusal(&self) -> Error {
        Error::config(format!(
            "cannot add a snapshot to {}: the source is empty, or not the cluster or pipeline that is backed up there; \
             to back up another one, choose another `uri`",
            self.repository.settings
        ))
    }

    /// Writes all rows of `store` as the parts of a snapshot. It counts once an entry names it.
    pub(crate) async fn snapshot(
        &self,
        store: &dyn RowStore,
        start: SnapshotReplayStart,
        time: Timestamp,
    ) -> Result<CompleteBackupSnapshot> {
        let name = snapshot_name(start.number, time, Uuid::new_v4().as_fields().0);
        let (sender, mut receiver) = mpsc::channel(1);
        let parts = stream::poll_fn(move |context| receiver.poll_recv(context)).enumerate();
        let parts = parts
            .map(|(index, pages)| self.part(part_name(&name, index), pages))
            .buffered(OBJECTS);
        let ((), parts) = tokio::try_join!(scan(store, sender), parts.try_collect::<Vec<_>>())?;
        let (items, bytes) = parts
            .iter()
            .fold((0, 0), |all, part| (all.0 + part.0, all.1 + part.1));
        Ok(CompleteBackupSnapshot {
            name,
            time,
            items,
            bytes,
            tables: Default::default(),
            parts: parts.len(),
            start,
        })
    }

    /// Writes one part. Returns its number of items, and its bytes.
    async fn part(&self, name: String, pages: Vec<ChangeBatch>) -> Result<(u64, u64)> {
        let keys = Arc::clone(&self.repository.keys);
        let mut encoder = BackupLineEncoder::new(self.items.clone());
        let own = name.clone();
        let (items, object, heartbeats) = blocking("write a backup", move || {
            pages.into_iter().for_each(|page| encoder.page(&page));
            Ok((
                encoder.rows,
                keys.seal(&own, None, &encoder.lines)?,
                encoder.heartbeats,
            ))
        })
        .await?;
        // The changes that a shipper has read are newer than the pages of a snapshot.
        self.heartbeats.lock().merge(heartbeats, MergedSet::Own);
        let bytes = object.len() as u64;
        let is_taken = || {
            Error::transient(format!(
                "cannot create {}/{name}: it exists",
                self.repository.settings
            ))
        };
        self.repository
            .create(&name, object)
            .await?
            .then_some((items, bytes))
            .ok_or_else(is_taken)
    }

    /// Writes `entry` under the next free number.
    pub(crate) async fn append(
        &mut self,
        mut entry: BackupEntryManifest,
        lines: Vec<u8>,
    ) -> Result<()> {
        let lines = Arc::new(lines);
        entry.number = self.next_number();
        loop {
            self.refuse_superseded()?;
            if !self.is_production() {
                return Err(Error::transient(format!(
                    "cannot add to {}: production has moved to another site",
                    self.repository.settings
                )));
            }

            entry.origin = self.next_origin();
            if let Some(ours) = &entry.origin.timeline {
                entry.rivals = self.rivals_of(&ours.timeline);
            }

            let id = self.head.as_ref().map(|(head, _)| head.backup.clone());
            entry.backup = id.clone().unwrap_or_else(|| Uuid::new_v4().to_string());
            entry.previous = self
                .head
                .as_ref()
                .map(|(head, hash)| (head.number, hash.clone()));
            entry.cluster = entry
                .cluster
                .or_else(|| self.head.as_ref()?.0.cluster.clone());
            entry.written = Timestamp::now();
            let keys = Arc::clone(&self.repository.keys);
            let own = entry.clone();
            let lines = Arc::clone(&lines);
            let object = blocking("write a backup", move || {
                keys.seal(&entry_name(own.number), Some(own), &lines)
            })
            .await?;
            let name = entry_name(entry.number);
            let hash = hash(&object);
            if self.repository.create(&name, object).await? {
                self.head = Some((entry, hash));
                return Ok(());
            }
            let other =
                stream::iter(find(&*self.repository.store, &name).await.transpose()).boxed();
            let conflict = || {
                Error::transient(format!(
                    "cannot create {name}: another request writes it, too"
                ))
            };
            match self
                .repository
                .entries(id.as_deref(), other)
                .try_next()
                .await?
                .ok_or_else(conflict)?
            {
                BackupLogObject::Entry(other, _, Some(found)) => {
                    let is_own = other.series == entry.series;
                    let is_same = found == hash;
                    self.head = Some((*other, found));
                    // A request was repeated, or that of a killed process has arrived late.
                    if is_own {
                        return is_same.then_some(()).ok_or_else(conflict);
                    }
                }
                _ => tracing::warn!(
                    name,
                    "skipping a foreign or damaged object in the backup; find out who writes there"
                ),
            }
            entry.number += 1;
        }
    }
}

impl BackupRepository {
    /// Records that a timeline has begun, in an entry without changes. From then on a restore follows its ancestry, and
    /// no writer of an earlier timeline can add to the backup. Returns false if the backup is empty, knows the timeline
    /// already, has recorded none of its `sites`, or holds a cluster whose id `is_foreign`.
    ///
    /// # Errors
    /// Config, if the backup is for other keys. Those of the bucket.
    pub async fn announce(
        &self,
        claim: &PrimaryClaim,
        sites: Vec<String>,
        is_foreign: impl Fn(&str) -> bool,
    ) -> Result<bool> {
        let Some((head, hash)) = self.hashed_head().await? else {
            return Ok(false);
        };
        if head.cluster.as_deref().is_some_and(is_foreign) || head.knows(claim.timeline.id()) {
            return Ok(false);
        }

        let origin = BackupOriginPipeline {
            timeline: Some(Box::new(claim.clone())),
            sites,
            ..head.origin.clone()
        };
        let mut uploader = BackupUploader::new(self.clone(), origin, None);
        uploader.head = Some((head, hash));
        uploader.adopt_site_names();
        if !uploader.is_production() {
            return Ok(false);
        }
        uploader
            .append(uploader.new_series(), Vec::new())
            .await
            .map(|()| true)
    }
}

/// Sends all pages of `store`, those of one part at a time.
async fn scan(store: &dyn RowStore, parts: mpsc::Sender<Vec<ChangeBatch>>) -> Result<()> {
    let mut part = vec![ChangeBatch::unpooled()];
    for table in store.tables().await? {
        part[0].table(&table);
    }
    for range in store.ranges(1).await? {
        let mut pages = PageReader::new(store, &range, OBJECT_BYTES / 4);
        while let Some(page) = pages.next().await? {
            part.push(page);
            // A line takes about 64 bytes more than its row.
            if part
                .iter()
                .map(|page| page.bytes() + 64 * page.len())
                .sum::<usize>()
                >= OBJECT_BYTES
            {
                drop(parts.send(std::mem::take(&mut part)).await);
            }
        }
    }
    // If the receiver is gone, it has an error of its own.
    drop(parts.send(part).await);
    Ok(())
}

#[cfg(test)]
mod tests {
    use driftless_objects::config_keys::ObjectEndpointSettings;
    use driftless_objects::object_layout::ObjectLayout;
    use serde_json::json;

    use super::super::{BackupKeyring, RestoreWindow, RestoreWindowTolerance};
    use super::*;

    fn claim(id: u64, supersedes: &[u64]) -> PrimaryClaim {
        let timeline = json!({"id": id, "number": 2, "supersedes": supersedes});
        let primary =
            json!({"pipeline": "state", "addresses": {"src": "a", "dst": "b"}, "site": "dst"});
        serde_json::from_value(json!({"timeline": timeline, "primary": primary})).unwrap()
    }

    fn repository_in(folder: &std::path::Path) -> BackupRepository {
        let uri = format!("file://{}", folder.display());
        let keys = BackupKeyring::of_identities(BackupKeyring::generate().0.reveal()).unwrap();
        BackupRepository::open(
            ObjectEndpointSettings::parse(&uri, ObjectLayout::Backup).unwrap(),
            keys,
        )
        .unwrap()
    }

    /// Writes a series of one entry, with an empty snapshot of the given `time`.
    async fn write_series(repository: &BackupRepository, time: Timestamp, complete: Timestamp) {
        let origin = BackupOriginPipeline {
            backend: "sqlite".to_owned(),
            ..BackupOriginPipeline::default()
        };
        let mut writer = BackupUploader::new(repository.clone(), origin, None);
        writer.connect().await.unwrap();

        let start = SnapshotReplayStart {
            number: writer.next_number(),
            index: 0,
            offset: 0,
        };
        let name = snapshot_name(start.number, time, 0);
        writer.part(part_name(&name, 0), Vec::new()).await.unwrap();

        let snapshot = CompleteBackupSnapshot {
            name,
            time,
            start,
            parts: 1,
            ..CompleteBackupSnapshot::default()
        };
        let entry = BackupEntryManifest {
            snapshot: Some(snapshot),
            complete: Some(complete),
            ..writer.new_series()
        };
        writer.append(entry, Vec::new()).await.unwrap();
    }

    /// A process takes over, and ends just after it has shipped its snapshot. The earlier one has shipped once more
    /// since that snapshot was read.
    #[tokio::test]
    async fn a_time_that_only_the_earlier_of_two_writers_proves_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let repository = repository_in(folder.path());
        let second = |n: i64| Timestamp::from_second(1_700_000_000 + n).unwrap();
        write_series(&repository, second(0), second(12)).await;
        write_series(&repository, second(10), second(10)).await;

        let download = repository.download(
            None,
            RestoreWindow::at(second(11)),
            RestoreWindowTolerance::Exact,
        );
        assert_eq!(download.await.unwrap().complete(), Some(second(12)));
    }

    #[tokio::test]
    async fn the_last_entry_names_each_timeline_that_none_has_superseded() {
        let folder = tempfile::tempdir().unwrap();
        let repository = repository_in(folder.path());
        let mut first =
            BackupUploader::new(repository.clone(), BackupOriginPipeline::default(), None);
        first.connect().await.unwrap();
        first.append(first.new_series(), Vec::new()).await.unwrap();

        for (announced, tips) in [
            (claim(1, &[0]), vec![1]),
            (claim(2, &[0]), vec![2, 1]),
            (claim(3, &[0, 2]), vec![3, 1]),
            (claim(2, &[0]), vec![3, 1]),
            (claim(4, &[0, 1, 2, 3]), vec![4]),
        ] {
            repository
                .announce(&announced, Vec::new(), |_| false)
                .await
                .unwrap();
            let head = repository.head().await.unwrap().unwrap();
            let ids: Vec<_> = head.claims().map(|claim| claim.timeline.id().0).collect();
            assert_eq!(ids, tips);
        }
    }
}
