//! The contract of a bucket or a folder. No method replaces an object.

use std::ops::Range;

use bytes::Bytes;
use driftless_core::error::Result;
use driftless_core::model::Finding;
use driftless_core::source::Fut;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;

/// An object, as a listing shows it. If the store keeps versions, this is the oldest one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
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
    /// Whether driftless cannot read the object: it is in an archive such as S3 Glacier, or it is no ordinary file.
    pub is_unreadable: bool,
}

/// An upload of one object in parts. It outlives the process that began it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    /// The name of the object.
    pub name: String,
    /// The id that [`Objects::begin`] returned.
    pub id: String,
}

/// The objects of one side.
pub trait Objects: Send + Sync {
    /// Lists the objects whose names fit the layout, begin with `prefix` and come after `after`. The listing is sorted
    /// by [`crate::layout::Layout::group`]. It may also include earlier names from the same group as `after`.
    /// Fails with [`driftless_core::error::Fault::Refused`] if the store does not exist.
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<Object>>;

    /// Reads exactly these bytes of a listed object. Fails if the object has changed since the listing.
    fn read<'a>(&'a self, object: &'a Object, range: Range<u64>) -> Fut<'a, Bytes>;

    /// Creates an object, unless its name exists. Returns whether it was created.
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Fut<'a, bool>;

    /// Begins an upload in parts, and returns its id.
    fn begin<'a>(&'a self, name: &'a str) -> Fut<'a, String>;

    /// Writes part number `index` (from 0), which begins at byte `offset`, and returns its id. Idempotent. The error is
    /// [`driftless_core::error::Fault::PositionLost`] if the store no longer has the upload.
    fn put_part<'a>(&'a self, upload: &'a Upload, index: usize, offset: u64, bytes: Bytes) -> Fut<'a, String>;

    /// Creates the object from the parts with these ids, unless its name exists. Returns whether it was created.
    fn complete<'a>(&'a self, upload: &'a Upload, parts: Vec<String>) -> Fut<'a, bool>;

    /// Removes the parts of an upload.
    fn abort<'a>(&'a self, upload: &'a Upload) -> Fut<'a, ()>;

    /// Returns whether the store itself refuses an upload that was damaged in transit.
    fn verifies_uploads(&self) -> bool;

    /// Removes an object that this process has just created, because its bytes are damaged.
    fn remove_damaged<'a>(&'a self, name: &'a str) -> Fut<'a, ()>;

    /// Returns whether the bucket or folder exists.
    fn exists(&self) -> Fut<'_, bool>;

    /// Creates the bucket or folder of a destination, if it is missing.
    fn make(&self) -> Fut<'_, ()>;

    /// Checks whether this side can be a destination. Changes nothing.
    fn findings(&self) -> Fut<'_, Vec<Finding>>;
}

/// Returns the object of this name, if `store` has one.
///
/// # Errors
/// If the store cannot be listed.
pub async fn find(store: &dyn Objects, name: &str) -> Result<Option<Object>> {
    let mut listing = store.list(name, "");
    while let Some(object) = listing.try_next().await? {
        if object.name == name {
            return Ok(Some(object));
        }
    }
    Ok(None)
}
