//! Copies objects: session recordings and Athena's Parquet files, between buckets and folders.
//!
//! An object has a name and rarely changes. So copying objects needs no lanes, checkpoints or claims. A *pass* lists
//! both sides and creates the objects that the destination lacks.
//!
//! Invariant: driftless never removes an object that the destination had, and replaces only those that Teleport itself
//! overwrites, by a later version. So any number of passes may run at once, or end at any moment.
//!
//! Read the files in this order: `object_storage.rs` is the contract, `listing_merge.rs` pairs two listings,
//! `sync_pass.rs` goes through the pairs, `object_sync_verdict.rs` decides about one, and `object_transfer.rs` copies
//! one object.
//!
//! Of driftless, this crate uses only `driftless-core` and `driftless-aws`.
#![warn(unreachable_pub)]

#[cfg(feature = "buckets")]
pub mod bucket;
pub mod config_keys;
pub mod folder_store;
pub mod listing_merge;
pub mod object_layout;
pub mod object_storage;
pub mod object_sync_verdict;
pub mod object_transfer;
pub mod sync_pass;

use std::sync::Arc;

use driftless_core::error::Result;

use self::config_keys::{ObjectEndpointSettings, ObjectLocation};
use self::object_storage::ObjectStorage;

/// Opens one side of a pipeline. Connects to nothing.
///
/// # Errors
/// Config, if the side is a bucket and this build lacks the feature `buckets`.
pub fn open(settings: &ObjectEndpointSettings) -> Result<Arc<dyn ObjectStorage>> {
    match &settings.location {
        ObjectLocation::Folder(path) => Ok(Arc::new(folder_store::FolderStore::new(
            path,
            settings.layout,
            settings.timing.periods.settle,
        ))),
        #[cfg(feature = "buckets")]
        _ => Ok(Arc::new(bucket::BucketStore::new(settings))),
        #[cfg(not(feature = "buckets"))]
        _ => Err(driftless_core::error::Error::config(format!(
            "cannot open {settings}: this build of driftless lacks the feature `buckets`"
        ))),
    }
}
