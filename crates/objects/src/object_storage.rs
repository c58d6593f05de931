//! The contract of a bucket or a folder.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use driftless_core::error::Result;
use driftless_core::model::CheckFinding;
use driftless_core::source::BoxedFuture;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::object_layout::OVERWRITABLE;

/// An object, as a listing shows it. If the store keeps versions, this is the one that Teleport reads: the oldest,
/// unless [`ObjectStorage::is_mutable`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedObject {
    /// The name, without the side's prefix.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// A text that changes with the contents, such as an ETag. Tags of different stores are not comparable.
    pub tag: String,
    /// The version id that a read must ask for; `None` if the object has no versions to choose from.
    pub version: Option<String>,
    /// Whether the store also has later versions of the object. Teleport writes a recording only once, so a later
    /// version may be a forgery.
    pub has_later_versions: bool,
    /// When the object was written, by the store's clock.
    pub modified: Option<Timestamp>,
    /// What the listing shows to be in the way of a copy.
    pub obstacle: Option<ObjectSkipReason>,
}

/// Why an object is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectSkipReason {
    /// It is in an archive such as S3 Glacier, and was not restored.
    Archived,
    /// It is no ordinary file.
    Special,
    /// Not every store can hold its name.
    Name,
    /// The destination would need a file and a folder of one name.
    Conflict,
    /// Teleport has not finished assembling it.
    Unfinished,
    /// It was overwritten, and one of the two stores counts only the first version.
    Overwritten,
    /// Its copy was written later, or it is truncated and its copy is not.
    Superseded,
    /// The source does not let driftless read it.
    Denied,
}

/// Writes a clause about several objects, which follows "because".
impl std::fmt::Display for ObjectSkipReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Archived => "they are archived, and not restored",
            Self::Special => "they are links or special files",
            Self::Name => "their names have a part that is empty, `.`, `..`, over 255 bytes, or not printable text",
            Self::Conflict => "the destination cannot have a file and a folder of one name",
            Self::Unfinished => "Teleport has not finished assembling them from their parts in `multi`",
            Self::Overwritten => "the replica has another version, and a bucket counts only the first",
            Self::Superseded => "they are truncated, or the replica has other versions that were written there later",
            Self::Denied => "driftless may not read them",
        })
    }
}

/// The [`driftless_core::error::Error::code`] for [`ObjectSkipReason::Archived`].
pub(crate) const ARCHIVED: &str = "InvalidObjectState";
/// The same for [`ObjectSkipReason::Conflict`].
pub(crate) const CONFLICT: &str = "FileOrFolder";

/// What a store keeps beside an object's bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectAttributes {
    /// `cache-control`, and `content-` with `type`, `encoding`, `language` or `disposition`.
    pub headers: BTreeMap<String, String>,
    /// The user's own metadata, with names in lower case.
    pub metadata: BTreeMap<String, String>,
    /// The object's tags.
    pub tags: BTreeMap<String, String>,
}

impl ObjectAttributes {
    /// Whether these belong to a summary that Teleport will still overwrite.
    pub fn is_pending(&self) -> bool {
        self.metadata
            .get(OVERWRITABLE)
            .is_some_and(|value| value == "true")
    }
}

/// An upload of one object in parts. It outlives the process that began it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResumableMultipartUpload {
    /// The name of the object.
    pub name: String,
    /// The id that [`ObjectStorage::begin`] returned.
    pub id: String,
    /// What [`ObjectStorage::begin`] was given. Azure takes it only at the end.
    pub attributes: ObjectAttributes,
}

/// A setting of a bucket that guards its objects. Each one can be set after those before it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketProtection {
    /// Earlier versions are kept.
    Versioning,
    /// No policy or ACL can make an object public.
    PublicAccessBlock,
    /// New objects are encrypted with a KMS key.
    Kms,
    /// New objects cannot be deleted for some time.
    Retention {
        /// `GOVERNANCE` or `COMPLIANCE`.
        mode: String,
        /// For how long.
        days: u32,
    },
}

/// The objects of one side.
pub trait ObjectStorage: Send + Sync {
    /// Lists the objects whose names fit the layout, begin with `prefix` and come after `after`. The listing is sorted
    /// by [`crate::object_layout::ObjectLayout::group`]. It may also include earlier names from the same group as `after`.
    /// Fails with [`driftless_core::error::ErrorKind::Refused`] if the store does not exist.
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<ListedObject>>;

    /// Reads exactly these bytes of a listed object. Fails if the object has changed since the listing.
    fn read<'a>(&'a self, object: &'a ListedObject, range: Range<u64>) -> BoxedFuture<'a, Bytes>;

    /// Reads the first `length` bytes like [`ObjectStorage::read`], and the object's attributes.
    fn open<'a>(
        &'a self,
        object: &'a ListedObject,
        length: u64,
    ) -> BoxedFuture<'a, (Bytes, ObjectAttributes)>;

    /// Creates an object, unless its name exists. Returns whether it was created. In a bucket, an object that already has
    /// these bytes counts as created, because it may come from a request whose answer was lost.
    fn create<'a>(
        &'a self,
        name: &'a str,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, bool>;

    /// Whether Teleport may overwrite the object `name` in this store, and reads its newest version.
    fn is_mutable(&self, name: &str) -> bool;

    /// Overwrites a listed object that [`ObjectStorage::is_mutable`].
    fn replace<'a>(
        &'a self,
        old: &'a ListedObject,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, ()>;

    /// Begins an upload in parts, and returns its id.
    fn begin<'a>(
        &'a self,
        name: &'a str,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, String>;

    /// Writes part number `index` (from 0), which begins at byte `offset`, and returns its id. Idempotent. The error is
    /// [`driftless_core::error::ErrorKind::PositionLost`] if the store no longer has the upload.
    fn put_part<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        index: usize,
        offset: u64,
        bytes: Bytes,
    ) -> BoxedFuture<'a, String>;

    /// Creates the object from the parts with these ids, unless its name exists. Returns whether it was created.
    fn complete<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        parts: Vec<String>,
    ) -> BoxedFuture<'a, bool>;

    /// Removes the parts of an upload.
    fn abort<'a>(&'a self, upload: &'a ResumableMultipartUpload) -> BoxedFuture<'a, ()>;

    /// Returns whether the store itself refuses an upload that was damaged in transit.
    fn verifies_uploads(&self) -> bool;

    /// Removes a listed object for good. In a bucket with versions, that is the listed version, unless it is locked.
    fn remove<'a>(&'a self, object: &'a ListedObject) -> BoxedFuture<'a, ()>;

    /// Returns whether the bucket or folder exists.
    fn exists(&self) -> BoxedFuture<'_, bool>;

    /// Creates the bucket or folder of a destination, if it is missing.
    fn make(&self) -> BoxedFuture<'_, ()>;

    /// Checks whether this side can be a destination. Changes nothing.
    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>>;

    /// The same for a source.
    fn source_findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns what guards the objects, as far as driftless may read that.
    fn protections(&self) -> BoxedFuture<'_, BTreeSet<BucketProtection>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }

    /// Returns a warning for each protection of `source` that this side lacks, and could have.
    fn lacking<'a>(&'a self, _source: &'a dyn ObjectStorage) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Gives a bucket versioning and the protections of `source`, as long as it is empty. Call it before the first write.
    fn protect_like<'a>(&'a self, _source: &'a dyn ObjectStorage) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns the object of this name, if `store` has one.
///
/// # Errors
/// If the store cannot be listed.
pub async fn find(store: &dyn ObjectStorage, name: &str) -> Result<Option<ListedObject>> {
    let mut listing = store.list(name, "");
    while let Some(object) = listing.try_next().await? {
        if object.name == name {
            return Ok(Some(object));
        }
    }
    Ok(None)
}
