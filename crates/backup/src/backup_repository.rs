//! Lists and reads the objects of a backup. Anyone may have written them, so a name is only a hint.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_journal::relay::blocking;
use driftless_objects::config_keys::{ObjectEndpointSettings, ObjectLocation};
use driftless_objects::object_layout::ObjectLayout;
use driftless_objects::object_storage::{
    ListedObject, ObjectAttributes, ObjectSkipReason, ObjectStorage, find,
};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;

use crate::age_encryption::{BackupKeyring, HEADER_BYTES, hash};
use crate::manifest_format::{
    BRANCHES, BackupContentKind, BackupEntryManifest, BackupObjectManifest, CompleteBackupSnapshot,
    LOG, SNAPSHOTS, entry_name, entry_number, snapshot_of,
};

/// LIMIT: headers that are read at a time.
pub(crate) const HEADERS: usize = 64;
/// LIMIT: whole objects that are read or written at a time.
pub(crate) const OBJECTS: usize = 3;
/// LIMIT: entries among which a writer looks for its own. If others have written more since, it begins a new series.
pub(crate) const RECENT: usize = 32;

/// A backup, and the keys to it. Cheap to clone.
#[derive(Clone)]
pub struct BackupRepository {
    /// Where it is.
    pub settings: Arc<ObjectEndpointSettings>,
    /// Its bucket or folder.
    pub store: Arc<dyn ObjectStorage>,
    pub(crate) keys: Arc<BackupKeyring>,
}

/// The parts of each snapshot, by its folder.
pub(crate) type SnapshotParts = BTreeMap<String, Vec<ListedObject>>;

/// The first bytes of an authentic object.
#[derive(Clone)]
pub(crate) struct BackupObjectHeader {
    pub(crate) object: ListedObject,
    pub(crate) manifest: BackupObjectManifest,
    pub(crate) is_whole: bool,
    bytes: Vec<u8>,
}

impl BackupObjectHeader {
    /// Takes its bytes off `room`, or drops them if they do not fit.
    pub(crate) fn keep_within(&mut self, room: &mut usize) {
        match room.checked_sub(self.bytes.len()) {
            Some(left) => *room = left,
            None => self.bytes = Vec::new(),
        }
    }
}

/// An object in the log.
pub(crate) enum BackupLogObject {
    /// An entry, with its hash unless it is damaged.
    Entry(
        Box<BackupEntryManifest>,
        Box<BackupObjectHeader>,
        Option<String>,
    ),
    /// A sentence about an object that no writer of this backup vouches for.
    Foreign(String),
    /// One that the store does not hand out, such as an archived one.
    Unreadable(ListedObject),
}

impl BackupRepository {
    /// Opens the backup at `settings`. Connects to nothing.
    ///
    /// # Errors
    /// Config, if this build cannot use buckets.
    pub fn open(mut settings: ObjectEndpointSettings, keys: BackupKeyring) -> Result<Self> {
        // An object has its name only once it is whole.
        settings.timing.periods.settle = Duration::ZERO;
        Ok(Self {
            store: driftless_objects::open(&settings)?,
            settings: Arc::new(settings),
            keys: Arc::new(keys),
        })
    }

    /// Opens the backup in the subfolder `name`, with the same keys.
    ///
    /// # Errors
    /// As [`BackupRepository::open`].
    pub fn child(&self, name: &str) -> Result<Self> {
        Self::open(
            self.settings.child(name, ObjectLayout::Backup),
            BackupKeyring::clone(&self.keys),
        )
    }

    /// Opens one of [`super::BackupOriginPipeline::members`].
    ///
    /// # Errors
    /// As [`BackupRepository::open`].
    pub fn member(&self, name: &str, kind: BackupContentKind) -> Result<Self> {
        let layout = match kind {
            BackupContentKind::Events => ObjectLayout::Backup,
            BackupContentKind::Objects(_) => ObjectLayout::Raw,
        };
        Self::open(
            self.settings.child(&format!("members/{name}"), layout),
            BackupKeyring::clone(&self.keys),
        )
    }

    pub(crate) fn branch(&self, id: &str) -> Result<Self> {
        self.child(&format!("branch-{id}"))
    }

    /// Returns the backups of the cluster's copies, each with its newest entry.
    ///
    /// # Errors
    /// Those of the bucket.
    pub async fn branches(&self) -> Result<Vec<(Self, BackupEntryManifest)>> {
        let mut branches = Vec::new();
        let mut markers = self.store.list(BRANCHES, "");
        while let Some(marker) = markers.try_next().await? {
            let branch = self.branch(&marker.name[BRANCHES.len()..])?;
            if let Ok(Some(_)) = self.header(marker).await
                && let Ok(Some(newest)) = Box::pin(branch.newest()).await
            {
                branches.push((branch, newest));
            }
        }
        Ok(branches)
    }

    /// Whether this part of a backup has any object.
    ///
    /// # Errors
    /// Those of the bucket.
    pub async fn has_contents(&self) -> Result<bool> {
        Ok(self.store.exists().await? && self.store.list("", "").try_next().await?.is_some())
    }

    /// Creates an object. Returns false if readers would see another one under its name.
    pub(crate) async fn create(&self, name: &str, object: Vec<u8>) -> Result<bool> {
        if !self
            .store
            .create(name, object.into(), &ObjectAttributes::default())
            .await?
        {
            return Ok(false);
        }

        // In S3, a delete marker lets a taken name look free.
        Ok(!matches!(self.settings.location, ObjectLocation::S3(_))
            || find(&*self.store, name)
                .await?
                .is_some_and(|oldest| !oldest.has_later_versions))
    }

    pub(crate) async fn parts(&self) -> Result<SnapshotParts> {
        let mut parts = SnapshotParts::new();
        let mut listing = self.store.list(SNAPSHOTS, "");
        while let Some(object) = listing.try_next().await? {
            let folder = object.name.trim_end_matches(|c| c != '/');
            parts.entry(folder.to_owned()).or_default().push(object);
        }
        Ok(parts)
    }

    /// Lists the log after the name `after`, which is from [`before`].
    pub(crate) fn log<'a>(&'a self, after: &'a str) -> BoxStream<'a, Result<ListedObject>> {
        self.store
            .list(LOG, after)
            .try_filter(move |one| ready(*one.name > *after && entry_number(&one.name).is_some()))
            .boxed()
    }

    /// Reads the header of an object; `None` if the object is foreign.
    pub(crate) async fn header(&self, object: ListedObject) -> Result<Option<BackupObjectHeader>> {
        if object.obstacle.is_some() {
            return Ok(None);
        }
        let bytes = self
            .store
            .read(&object, 0..object.size.min(HEADER_BYTES))
            .await?
            .to_vec();
        let found = self
            .keys
            .manifest(&bytes)?
            .filter(|(manifest, _)| manifest.name == object.name);
        Ok(found.map(|(manifest, size)| BackupObjectHeader {
            is_whole: size == object.size,
            object,
            manifest,
            bytes,
        }))
    }

    /// Like [`Self::header`], but notes in `object` if the bucket refuses just this one, as it does once its encryption
    /// key is retired. Only a reader that needs the object then fails.
    pub(crate) async fn header_unless_denied(
        &self,
        object: &mut ListedObject,
    ) -> Result<Option<BackupObjectHeader>> {
        match self.header(object.clone()).await {
            Err(error) if error.kind() == ErrorKind::Refused => {
                object.obstacle = Some(ObjectSkipReason::Denied);
                Ok(None)
            }
            header => header,
        }
    }

    /// Fails with the bucket's own words, if it refuses `object`.
    async fn explain_denial(&self, object: &ListedObject) -> Result<()> {
        if object.obstacle == Some(ObjectSkipReason::Denied)
            && !matches!(self.settings.location, ObjectLocation::Folder(_))
        {
            self.header(ListedObject {
                obstacle: None,
                ..object.clone()
            })
            .await?;
        }
        Ok(())
    }

    /// Reads the rest of an object, and calls `work` with all its bytes. `None` if it has the wrong size.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        BackupObjectHeader {
            object,
            bytes,
            is_whole,
            ..
        }: &BackupObjectHeader,
        work: impl FnOnce(&BackupKeyring, &[u8]) -> Option<T> + Send + 'static,
    ) -> Result<Option<T>> {
        if !is_whole {
            return Ok(None);
        }
        let all = [
            &bytes[..],
            &self
                .store
                .read(object, bytes.len() as u64..object.size)
                .await?,
        ]
        .concat();
        let keys = Arc::clone(&self.keys);
        blocking("read the backup", move || Ok(work(&keys, &all))).await
    }

    /// Checks an object as far as the keys allow, and returns its hash; `None` if it is damaged.
    pub(crate) async fn check(&self, header: &BackupObjectHeader) -> Result<Option<String>> {
        self.read(header, |keys, all| {
            (!keys.can_read() || keys.open(all).is_some()).then(|| hash(all))
        })
        .await
    }

    /// Reads and checks objects of the log, in their order. With an `id`, entries of other backups are foreign.
    pub(crate) fn entries<'a>(
        &'a self,
        id: Option<&'a str>,
        objects: BoxStream<'a, Result<ListedObject>>,
    ) -> BoxStream<'a, Result<BackupLogObject>> {
        let header = move |mut object: ListedObject| async move {
            let header = self.header_unless_denied(&mut object).await?;
            Ok((object, header))
        };
        let check = move |(object, mut header): (ListedObject, Option<BackupObjectHeader>)| async move {
            let entry = header
                .as_mut()
                .and_then(|header| header.manifest.entry.take());
            let Some((entry, header)) = entry
                .filter(|entry| id.is_none_or(|id| id == entry.backup))
                .zip(header)
            else {
                return Ok(match object.obstacle {
                    Some(_) => BackupLogObject::Unreadable(object),
                    None => BackupLogObject::Foreign(unusable(&object)),
                });
            };
            let hash = self.check(&header).await?;
            Ok(BackupLogObject::Entry(entry.into(), header.into(), hash))
        };
        objects
            .map_ok(header)
            .try_buffered(HEADERS)
            .map_ok(check)
            .try_buffered(OBJECTS)
            .boxed()
    }

    /// Returns the id of the backup, from its oldest entry for these keys; `None` if the log is empty.
    ///
    /// # Errors
    /// Config, if the log has entries, and none for these keys.
    pub(crate) async fn id(&self, parts: &SnapshotParts) -> Result<Option<String>> {
        let mut is_empty = true;
        let mut unreadable = None;
        let is_readable = |(_, parts): &(&String, &Vec<ListedObject>)| parts[0].obstacle.is_none();
        // A lifecycle rule may have archived a year of snapshots.
        let readable = parts
            .iter()
            .filter(is_readable)
            .filter_map(|(name, _)| Some(snapshot_of(name)?.0));
        let starts = Vec::from_iter(BTreeSet::from_iter(readable.chain([1])));

        // Any entry will do, so a bad one stops nothing. The steps double, because many may be bad in the same way.
        let steps = std::iter::successors(Some(0), |index| Some(index * 2 + 1));
        let tried = steps
            .take_while(|index| index + 1 < starts.len())
            .chain([starts.len() - 1]);
        let mut failure = None;
        for index in tried {
            let after = before(starts[index]);
            let mut first = self.entries(None, self.log(&after).take(4).boxed());
            while let Some(logged) = first.next().await {
                match logged {
                    Ok(BackupLogObject::Entry(entry, ..)) => return Ok(Some(entry.backup)),
                    Ok(BackupLogObject::Foreign(_)) => is_empty = false,
                    Ok(BackupLogObject::Unreadable(object)) => unreadable = Some(object),
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                }
            }
        }

        if let Some(error) = failure {
            return Err(error);
        }
        if let Some(object) = unreadable {
            self.explain_denial(&object).await?;
            let readable = self
                .log("")
                .try_filter(|object| ready(object.obstacle.is_none()))
                .take(4);
            return match self.entries(None, readable.boxed()).try_next().await? {
                Some(BackupLogObject::Entry(entry, ..)) => Ok(Some(entry.backup)),
                _ => Err(Error::config(unusable(&object))
                    .during(format!("open the backup in {}", self.settings))),
            };
        }
        if is_empty {
            return Ok(None);
        }
        let mut readable = self
            .log("")
            .try_filter(|object| ready(object.obstacle.is_none()));
        let Some(first) = readable.try_next().await? else {
            return Ok(None);
        };
        let head = self.store.read(&first, 0..first.size.min(HEADER_BYTES));
        let why = self.keys.explain_missing_manifest(&head.await?);
        Err(Error::config(format!(
            "cannot open the backup in {}: {why}",
            self.settings
        )))
    }

    /// Returns the last `count` undamaged entries with their hashes, the newest first.
    pub(crate) async fn recent(
        &self,
        parts: &SnapshotParts,
        count: usize,
    ) -> Result<Vec<(BackupEntryManifest, String)>> {
        let mut found = Vec::new();
        self.walk_back(parts, count, |entry, hash| {
            found.push((entry, hash));
            found.len() < count
        })
        .await?;
        Ok(found)
    }

    /// Visits the undamaged entries with their hashes, the newest first, while `visit` returns true. Reads `count` at a
    /// time.
    pub(crate) async fn walk_back(
        &self,
        parts: &SnapshotParts,
        count: usize,
        mut visit: impl FnMut(BackupEntryManifest, String) -> bool,
    ) -> Result<()> {
        let Some(id) = self.id(parts).await? else {
            return Ok(());
        };
        let mut end = u64::MAX;
        let mut is_at_end = true;
        for start in starts(parts).into_iter().rev() {
            let after = before(start);
            let objects: Vec<_> = self
                .log_until(&after, std::mem::replace(&mut end, start))
                .try_collect()
                .await?;
            let newest_first = stream::iter(objects.into_iter().rev()).chunks(count);
            let mut entries = newest_first
                .flat_map(|some| self.entries(Some(&id), stream::iter(some).map(Ok).boxed()))
                .boxed();
            while let Some(logged) = entries.try_next().await? {
                match logged {
                    BackupLogObject::Entry(entry, _, Some(hash)) => {
                        is_at_end = false;
                        if !visit(*entry, hash) {
                            return Ok(());
                        }
                    }
                    // An older entry must not pass for the newest.
                    BackupLogObject::Unreadable(object) if is_at_end => {
                        self.explain_denial(&object).await?
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Lists the log like [`BackupRepository::log`], and stops before the number `end`.
    pub(crate) fn log_until<'a>(
        &'a self,
        after: &'a str,
        end: u64,
    ) -> BoxStream<'a, Result<ListedObject>> {
        self.log(after)
            .try_take_while(move |object| ready(Ok(entry_number(&object.name) < Some(end))))
            .boxed()
    }

    /// Returns the last entry, which knows the newest timelines; `None` if there is none.
    ///
    /// # Errors
    /// As [`BackupRepository::newest`].
    pub async fn head(&self) -> Result<Option<BackupEntryManifest>> {
        Ok(self.hashed_head().await?.map(|(entry, _)| entry))
    }

    /// Returns the last entry, if there is one and the bucket answers within `limit`.
    pub async fn head_within(&self, limit: Duration) -> Option<BackupEntryManifest> {
        let asked = tokio::time::timeout(limit, Box::pin(self.head())).await;
        asked.ok()?.ok()?
    }

    pub(crate) async fn hashed_head(&self) -> Result<Option<(BackupEntryManifest, String)>> {
        Ok(self.recent(&self.parts().await?, 1).await?.pop())
    }

    /// Whether the bucket lists all parts of a series' `snapshot`, and the entries from there to the number `last`.
    pub(crate) async fn is_restorable(
        &self,
        snapshot: Option<&CompleteBackupSnapshot>,
        last: u64,
    ) -> Result<bool> {
        let Some(snapshot) = snapshot else {
            return Ok(true);
        };

        let mut parts: Vec<_> = self.store.list(&snapshot.name, "").try_collect().await?;
        parts.retain(|part| part.obstacle.is_none());
        Ok(parts.len() >= snapshot.parts && self.has_entries(snapshot.start.number, last).await?)
    }

    /// Whether the log lists every entry from the number `first` to `last`, and has archived none.
    pub(crate) async fn has_entries(&self, first: u64, last: u64) -> Result<bool> {
        let after = before(first);
        let mut listing = self.log_until(&after, last + 1);
        let mut next = first;
        while let Some(object) = listing.try_next().await? {
            next +=
                u64::from(entry_number(&object.name) == Some(next) && object.obstacle.is_none());
        }
        Ok(next > last)
    }

    /// Returns a time from which on the bucket lists all objects of a series, which has begun at `earliest`.
    pub(crate) async fn unbroken_since(
        &self,
        earliest: Timestamp,
        newest: &CompleteBackupSnapshot,
    ) -> Result<Timestamp> {
        /// LIMIT: entries that are listed: those of a busy week. `verify` reads all.
        const SURVEYED: u64 = 60_000;

        let mut snapshots = self.parts().await?;
        snapshots.retain(|_, parts| parts.iter().all(|part| part.obstacle.is_none()));
        let snapshots: Vec<_> = snapshots
            .keys()
            .filter_map(|name| snapshot_of(name))
            .collect();
        let base = snapshots.iter().rposition(|(_, time)| *time <= earliest);
        let mut snapshots = snapshots.into_iter().skip(base.unwrap_or(0)).peekable();

        let end = newest.start.number;
        let mut next = snapshots
            .peek()
            .map_or(end, |(number, _)| *number)
            .max(end.saturating_sub(SURVEYED));
        let mut after_hole = 0;
        let after = before(next);
        let mut listing = self.log_until(&after, end + 1);
        while let Some(object) = listing.try_next().await? {
            if let Some(number) = entry_number(&object.name).filter(|_| object.obstacle.is_none()) {
                if number != next {
                    after_hole = number;
                }
                next = number + 1;
            }
        }

        // A name has whole seconds.
        Ok(match snapshots.find(|(number, _)| *number >= after_hole) {
            Some((_, time)) if time <= earliest && after_hole == 0 => earliest,
            Some((_, time)) => time.checked_add(Duration::from_secs(1)).unwrap_or(time),
            None => newest.time,
        })
    }

    /// Returns the newest entry that has a snapshot; `None` if there is none.
    ///
    /// # Errors
    /// Config, if the backup is for other keys. Those of the bucket.
    pub async fn newest(&self) -> Result<Option<BackupEntryManifest>> {
        self.newest_among(&self.parts().await?).await
    }

    pub(crate) async fn newest_among(
        &self,
        parts: &SnapshotParts,
    ) -> Result<Option<BackupEntryManifest>> {
        let recent = self.recent(parts, RECENT).await?;
        Ok(recent
            .into_iter()
            .map(|(entry, _)| entry)
            .find(|entry| entry.snapshot.is_some()))
    }

    pub(crate) fn empty(&self) -> Error {
        Error::config(format!(
            "cannot find a backup in {}; give the `uri` of `backup` as the pipeline had it",
            self.settings
        ))
    }
}

/// Returns the name after which a listing begins with the entry `number`.
pub(crate) fn before(number: u64) -> String {
    if number > 1 {
        entry_name(number - 1)
    } else {
        String::new()
    }
}

/// Returns the numbers at which the log and the snapshots begin. They spare a reader the listing of the whole log.
fn starts(parts: &SnapshotParts) -> BTreeSet<u64> {
    parts
        .keys()
        .filter_map(|name| Some(snapshot_of(name)?.0))
        .chain([1])
        .collect()
}

/// Says why an object has no [`BackupObjectHeader`].
pub(crate) fn unusable(object: &ListedObject) -> String {
    let what = match object.obstacle {
        Some(ObjectSkipReason::Archived) => "is archived, and must first be restored in its bucket",
        Some(ObjectSkipReason::Denied) => "may not be read by this user",
        Some(_) => "is no ordinary file",
        None => "is forged, destroyed, or for other recipients",
    };
    format!("{} {what}", object.name)
}
