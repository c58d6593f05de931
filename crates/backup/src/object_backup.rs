//! Backs up recordings and other objects, each in sealed parts.
//!
//! ```text
//! 0b5d….tar/9437184-1c0a55e2-5f3a9c01-000001.zst.age    name / size - recipients - upload - part
//! inventory-<random>.zst.age                            the names of some uploads, so that a loss shows
//! ```
//!
//! The names say all, so a writer needs only two listings. An upload counts once it has all its parts. An object whose
//! size changes is uploaded again, and a restore takes the version that Teleport would read.

use std::collections::{BTreeMap, HashSet};
use std::future::ready;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_journal::relay::blocking;
use driftless_objects::object_layout::{ObjectLayout, is_portable};
use driftless_objects::object_storage::{
    ListedObject, ObjectAttributes, ObjectSkipReason, ObjectStorage, ResumableMultipartUpload,
};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{Semaphore, SemaphorePermit};
use uuid::Uuid;

use crate::age_encryption::BackupKeyring;
use crate::backup_inspection::BackupVerifyReport;
use crate::backup_repository::{BackupRepository, unusable};

/// LIMIT: bytes of a part before it is sealed. S3 takes 10 000 parts of at least 5 MiB.
const PART_BYTES: u64 = 8 << 20;
/// LIMIT: objects in flight. Together they have the bytes of one part, each in up to four forms.
const CONCURRENCY: usize = 16;
const ENDING: &str = ".zst.age";
const INVENTORY: &str = "inventory-";
/// LIMIT: bytes of names in one inventory.
const INVENTORY_BYTES: usize = 1 << 20;

/// One upload of an object.
struct BackedUpObjectVersion {
    size: u64,
    /// The beginning of the digest of its recipients.
    recipients: String,
    parts: Vec<ListedObject>,
}

impl BackedUpObjectVersion {
    fn is_whole(&self) -> bool {
        self.parts.len() as u64 == part_count(self.size)
    }
}

/// The uploads of one object, by their ids.
struct BackedUpObject {
    name: String,
    versions: BTreeMap<String, BackedUpObjectVersion>,
}

impl BackedUpObject {
    /// Adds a listed part, unless its name is not ours.
    fn add(&mut self, part: ListedObject) {
        let file = part
            .name
            .rsplit('/')
            .next()
            .and_then(|file| file.strip_suffix(ENDING));
        let fields: Vec<_> = file.unwrap_or_default().split('-').collect();
        if let [size, recipients, upload, _] = fields[..]
            && let Ok(size) = size.parse()
        {
            let empty = BackedUpObjectVersion {
                size,
                recipients: recipients.to_owned(),
                parts: Vec::new(),
            };
            self.versions
                .entry(upload.to_owned())
                .or_insert(empty)
                .parts
                .push(part);
        }
    }

    /// Returns the whole uploads, the best first: the oldest that is not empty, or of a summary the newest.
    fn candidates(&self, layout: ObjectLayout) -> Vec<&BackedUpObjectVersion> {
        let mut whole: Vec<_> = self
            .versions
            .values()
            .filter(|version| version.is_whole())
            .collect();
        whole.sort_by_key(|version| version.parts[0].modified);
        if layout.is_summary(&self.name) {
            whole.reverse();
        }
        whole.sort_by_key(|version| version.size == 0);
        whole
    }
}

fn part_count(size: u64) -> u64 {
    size.div_ceil(PART_BYTES).max(1)
}

/// Keeps the objects in flight within one part's bytes.
struct ObjectMemoryBudget(Semaphore);

impl ObjectMemoryBudget {
    fn new() -> Self {
        Self(Semaphore::new(PART_BYTES as usize))
    }

    async fn reserve(&self, size: u64) -> SemaphorePermit<'_> {
        let permit = self.0.acquire_many(size.min(PART_BYTES) as u32).await;
        permit.expect("the semaphore is never closed")
    }
}

/// Ships the objects of one bucket or folder.
pub struct ObjectBackupShipper {
    repository: BackupRepository,
    hasher: RandomState,
    /// The hash of the name and the size of each saved object. A million take 20 MB.
    saved: HashSet<u64>,
}

impl ObjectBackupShipper {
    /// Lists what a member has. With `is_suspect`, also reads each part.
    ///
    /// # Errors
    /// Those of the bucket.
    pub async fn connect(repository: BackupRepository, is_suspect: bool) -> Result<Self> {
        repository.store.make().await?;
        let recipients = repository.keys.digest();
        let hasher = RandomState::new();

        let mut saved = HashSet::new();
        let mut listing = repository.saved_objects();
        while let Some(object) = listing.try_next().await? {
            for version in object.versions.values() {
                if version.is_whole()
                    && recipients.starts_with(&version.recipients)
                    && (!is_suspect || repository.damage_of(version).await?.is_none())
                {
                    saved.insert(hasher.hash_one((&object.name, version.size)));
                }
            }
        }
        drop(listing);
        Ok(Self {
            repository,
            hasher,
            saved,
        })
    }

    /// Returns how many objects the member has.
    pub fn count(&self) -> usize {
        self.saved.len()
    }

    /// Ships the finished objects of `source` that the member lacks. One that fails does not stop the others.
    ///
    /// # Errors
    /// That of the first object that has failed, or of the listing.
    pub async fn ship(&mut self, source: &dyn ObjectStorage) -> Result<()> {
        // Teleport creates it with the first recording.
        if self.saved.is_empty() && !source.exists().await? {
            return Ok(());
        }

        let this = &*self;
        let budget = &ObjectMemoryBudget::new();
        let hash = |object: &ListedObject| this.hasher.hash_one((&object.name, object.size));
        let mut uploads = source
            .list("", "")
            .try_filter(|object| {
                ready(
                    object.obstacle != Some(ObjectSkipReason::Unfinished)
                        && !this.saved.contains(&hash(object)),
                )
            })
            .map_ok(|object| async move {
                let _reserved = budget.reserve(object.size).await;
                Ok(this.upload(source, &object).await?.then_some(object))
            })
            .try_buffer_unordered(CONCURRENCY)
            .boxed();

        let mut added = Vec::new();
        let mut result = Ok(());
        let mut names = String::new();
        while let Some(uploaded) = uploads.next().await {
            match uploaded {
                Ok(Some(object)) => {
                    added.push(hash(&object));
                    names.extend([&object.name, "\n"]);
                }
                other => result = result.and(other.map(drop)),
            }
            if names.len() >= INVENTORY_BYTES {
                result = result.and(
                    this.repository
                        .add_inventory(&std::mem::take(&mut names))
                        .await,
                );
            }
        }
        if !names.is_empty() {
            result = result.and(this.repository.add_inventory(&names).await);
        }

        drop(uploads);
        self.saved.extend(added);
        result
    }

    /// Returns false for an object that Teleport will still replace.
    async fn upload(&self, source: &dyn ObjectStorage, object: &ListedObject) -> Result<bool> {
        let ListedObject { name, size, .. } = object;
        if let Some(why) = object
            .obstacle
            .or((!is_portable(name)).then_some(ObjectSkipReason::Name))
        {
            return Err(Error::config(format!(
                "cannot back up objects such as {name:?}, because {why}"
            )));
        }

        let recipients = &self.repository.keys.digest()[..8];
        let upload = Uuid::new_v4().as_fields().0;
        for index in 0..part_count(*size) {
            let range = index * PART_BYTES..((index + 1) * PART_BYTES).min(*size);
            let bytes = if index == 0 {
                let (bytes, attributes) = source.open(object, range.end).await?;
                if attributes.is_pending() {
                    return Ok(false);
                }
                bytes
            } else {
                source.read(object, range).await?
            };

            let part = format!("{name}/{size}-{recipients}-{upload:08x}-{index:06}{ENDING}");
            let keys = Arc::clone(&self.repository.keys);
            let own = part.clone();
            let sealed = blocking("write a backup", move || keys.seal(&own, None, &bytes)).await?;
            if !self
                .repository
                .store
                .create(&part, sealed.into(), &ObjectAttributes::default())
                .await?
            {
                return Err(Error::transient(format!("cannot create {part}: it exists")));
            }
        }
        Ok(true)
    }
}

impl BackupRepository {
    fn saved_objects(&self) -> BoxStream<'_, Result<BackedUpObject>> {
        let start = (self.store.list("", "").fuse(), None::<ListedObject>);
        let objects = stream::try_unfold(start, |(mut listing, mut next)| async move {
            let mut object = None;
            loop {
                let part = match next.take() {
                    None => listing.try_next().await?,
                    held => held,
                };
                let Some(part) = part else { break };
                let Some((name, _)) = part.name.rsplit_once('/') else {
                    continue;
                };

                let object = object.get_or_insert_with(|| BackedUpObject {
                    name: name.to_owned(),
                    versions: BTreeMap::new(),
                });
                if object.name != name {
                    next = Some(part);
                    break;
                }
                object.add(part);
            }
            Ok(object.map(|object| (object, (listing, next))))
        });
        objects
            .try_filter(|object| ready(!object.versions.is_empty() && is_portable(&object.name)))
            .boxed()
    }

    async fn add_inventory(&self, names: &str) -> Result<()> {
        let name = format!("{INVENTORY}{}{ENDING}", Uuid::new_v4());
        self.create(&name, self.keys.seal(&name, None, names.as_bytes())?)
            .await
            .map(drop)
    }

    /// Says which objects are gone that were saved after `since`, unless one `is_needless`. Needs an identity.
    async fn lost_objects(
        &self,
        since: Option<jiff::Timestamp>,
        is_needless: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>> {
        // In this order, because a writer may add to both.
        let inventories: Vec<_> = self
            .store
            .list(INVENTORY, "")
            .try_filter(|one| ready(one.modified >= since && !one.name.contains('/')))
            .try_collect()
            .await?;
        let hasher = RandomState::new();
        let mut known: HashSet<_> = self
            .saved_objects()
            .map_ok(|object| hasher.hash_one(&object.name))
            .try_collect()
            .await?;

        let mut lost = Vec::new();
        let mut inventories = stream::iter(inventories)
            .map(|one| async move { self.contents(&one).await })
            .buffered(CONCURRENCY)
            .boxed();
        while let Some(names) = inventories.next().await {
            let names = match names {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    tracing::warn!("ignoring an object: {error}");
                    continue;
                }
                names => names?,
            };
            for name in String::from_utf8_lossy(&names).lines() {
                if known.insert(hasher.hash_one(name)) && !is_needless(name) {
                    lost.push(format!("{name} is missing"));
                }
            }
        }
        Ok(lost)
    }

    /// Says what is wrong with the first part of `version` that is not sound.
    async fn damage_of(&self, version: &BackedUpObjectVersion) -> Result<Option<String>> {
        for part in &version.parts {
            match self.header(part.clone()).await? {
                Some(header) if self.check(&header).await?.is_some() => {}
                Some(_) => return Ok(Some(format!("{} is damaged", part.name))),
                None => return Ok(Some(unusable(part))),
            }
        }
        Ok(None)
    }

    /// Checks the objects of a member that were saved after `since`.
    pub(crate) async fn verify_objects(
        &self,
        layout: ObjectLayout,
        since: Option<jiff::Timestamp>,
    ) -> Result<BackupVerifyReport> {
        let mut report = BackupVerifyReport {
            decrypted: self.keys.can_read(),
            ..BackupVerifyReport::default()
        };
        let mut listing = self.saved_objects();
        while let Some(object) = listing.try_next().await? {
            let candidates = object.candidates(layout);
            if candidates.is_empty() {
                report.warnings.push(unfinished(&object));
            }

            let mut damage = None;
            for version in candidates
                .into_iter()
                .filter(|version| version.parts[0].modified >= since)
            {
                damage = self.damage_of(version).await?;
                if damage.is_none() {
                    report.entries += 1;
                    break;
                }
            }
            report.damage.extend(damage);
        }

        if report.decrypted {
            report
                .damage
                .extend(self.lost_objects(since, |_| false).await?);
        }
        Ok(report)
    }

    /// Creates the objects of a member in `to`, unless their names exist there. The report counts those that it has
    /// created, and names those that are damaged.
    ///
    /// # Errors
    /// Those of both stores.
    pub async fn restore_objects(
        &self,
        to: &dyn ObjectStorage,
        layout: ObjectLayout,
    ) -> Result<BackupVerifyReport> {
        to.make().await?;
        let hasher = RandomState::new();
        let present: HashSet<_> = to
            .list("", "")
            .map_ok(|object| hasher.hash_one(&object.name))
            .try_collect()
            .await?;

        let budget = &ObjectMemoryBudget::new();
        let mut restores = self
            .saved_objects()
            .try_filter(|object| ready(!present.contains(&hasher.hash_one(&object.name))))
            .map_ok(|object| async move {
                let mut damage = unfinished(&object);
                for version in object.candidates(layout) {
                    let _reserved = budget.reserve(version.size).await;
                    match self.restore_object(&object.name, version, to).await {
                        Err(error) if error.kind() == ErrorKind::Corrupt => {
                            damage = error.to_string()
                        }
                        restored => return restored.map(|()| None),
                    }
                }
                Ok(Some(damage))
            })
            .try_buffer_unordered(CONCURRENCY)
            .boxed();

        let mut report = BackupVerifyReport {
            decrypted: true,
            ..BackupVerifyReport::default()
        };
        while let Some(damage) = restores.try_next().await? {
            report.entries += u64::from(damage.is_none());
            report.damage.extend(damage);
        }

        let is_present = |name: &str| present.contains(&hasher.hash_one(name));
        report
            .damage
            .extend(self.lost_objects(None, is_present).await?);
        Ok(report)
    }

    async fn restore_object(
        &self,
        name: &str,
        version: &BackedUpObjectVersion,
        to: &dyn ObjectStorage,
    ) -> Result<()> {
        let attributes = ObjectAttributes::default();
        if let [part] = &version.parts[..] {
            return to
                .create(name, self.contents(part).await?.into(), &attributes)
                .await
                .map(drop);
        }

        let upload = ResumableMultipartUpload {
            name: name.to_owned(),
            id: to.begin(name, &attributes).await?,
            attributes,
        };
        let writing = async {
            let mut ids = Vec::new();
            for (index, part) in version.parts.iter().enumerate() {
                let bytes = self.contents(part).await?.into();
                ids.push(
                    to.put_part(&upload, index, index as u64 * PART_BYTES, bytes)
                        .await?,
                );
            }
            to.complete(&upload, ids).await
        };
        let written = writing.await;
        if !matches!(written, Ok(true)) {
            // Parts that stay are no object.
            drop(to.abort(&upload).await);
        }
        written.map(drop)
    }

    async fn contents(&self, part: &ListedObject) -> Result<Vec<u8>> {
        let header = self
            .header(part.clone())
            .await?
            .ok_or_else(|| Error::corrupt(unusable(part)))?;
        let contents = self.read(&header, BackupKeyring::open).await?;
        contents.ok_or_else(|| Error::corrupt(format!("{} is damaged", part.name)))
    }
}

fn unfinished(object: &BackedUpObject) -> String {
    format!("{} lacks some of its parts", object.name)
}
