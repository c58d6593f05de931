//! Copies one object, in bounded memory. A large object goes in parts, and its copy resumes after a crash.
//!
//! A local file records each multipart upload: one line of JSON for the upload, then one for each finished part. If the
//! file is lost, the copy begins again.

use std::collections::HashSet;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use driftless_core::error::{Error, ErrorKind, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::object_layout::ObjectLayout;
use crate::object_storage::{
    ListedObject, ObjectAttributes, ObjectStorage, ResumableMultipartUpload, find,
};
use crate::object_sync_verdict::{ObjectSyncVerdict, ObjectSyncVerdictCache};

/// Size of a part in bytes. S3 and GCS need at least 5 MiB.
const PART_SIZE: u64 = 8 << 20;
/// LIMIT: S3 and GCS take this many parts for one object. An object above 78 GiB gets larger parts.
const MAX_PARTS: u64 = 10_000;
/// LIMIT: how many parts of one object are copied at a time. This leaves memory for other objects.
const PARTS_AT_ONCE: usize = 4;
/// Pause between two checks whether another pass has finished an object.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An error, with the side that it came from.
pub(crate) enum TransferFailure {
    Source(Error),
    Sink(Error),
}

/// Most requests go to the destination.
impl From<Error> for TransferFailure {
    fn from(error: Error) -> Self {
        Self::Sink(error)
    }
}

/// Limits the memory and the rate of all copies of one pipeline.
pub struct TransferBudget {
    /// The free memory, as one permit for each KiB.
    memory: Semaphore,
    kibibytes: u32,
    /// Bytes a second; `None` without a limit.
    rate: Option<u64>,
    /// The earliest time at which `rate` allows the next read.
    next_read: Mutex<Instant>,
}

impl TransferBudget {
    /// Allows `memory` bytes in flight, and `rate` bytes a second.
    pub fn new(memory: u64, rate: Option<u64>) -> Self {
        let kibibytes = u32::try_from(memory >> 10).unwrap_or(u32::MAX).max(1);
        Self {
            memory: Semaphore::new(kibibytes as usize),
            kibibytes,
            rate,
            next_read: Mutex::new(Instant::now()),
        }
    }

    /// Reserves `bytes` of memory, or all memory if `bytes` exceeds the limit. Then waits for the rate limit.
    pub(crate) async fn take(&self, bytes: u64) -> SemaphorePermit<'_> {
        let needed = u32::try_from(bytes.div_ceil(1 << 10))
            .unwrap_or(u32::MAX)
            .min(self.kibibytes);
        let permit = self
            .memory
            .acquire_many(needed)
            .await
            .expect("the semaphore is never closed");
        if let Some(rate) = self.rate {
            let due = {
                let mut next = self.next_read.lock();
                let due = Instant::now().max(*next);
                *next = due + Duration::from_secs_f64(bytes as f64 / rate as f64);
                due
            };
            tokio::time::sleep_until(due).await;
        }
        permit
    }
}

/// Copies objects from one side to the other.
pub struct ObjectCopier {
    /// What both sides hold.
    pub layout: ObjectLayout,
    /// The source.
    pub source: Arc<dyn ObjectStorage>,
    /// The destination.
    pub sink: Arc<dyn ObjectStorage>,
    /// Number of objects that one pass copies at a time.
    pub parallel: usize,
    /// The limits of memory and rate.
    pub budget: TransferBudget,
    /// The folder for the files that record the progress of multipart uploads.
    pub uploads: PathBuf,
    /// A callback for each object that the copier has written.
    pub created: Box<dyn Fn(&ListedObject) + Send + Sync>,
    /// The names of the objects that are being copied.
    pub busy: Mutex<HashSet<String>>,
    /// What earlier passes have found out.
    pub verdicts: Mutex<ObjectSyncVerdictCache>,
}

/// The first line of the local file that records a multipart upload.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct UploadStateFileHeader {
    size: u64,
    tag: String,
    id: String,
}

/// A part that the destination has.
#[derive(Serialize, Deserialize)]
struct UploadedPart {
    id: String,
    /// SHA-256 of the part's bytes. Empty if the destination verifies uploads itself.
    checksum: String,
}

/// A guard that removes a name from [`ObjectCopier::busy`] when it is dropped.
pub(crate) struct CopyInProgressGuard<'a>(&'a ObjectCopier, &'a str);

impl Drop for CopyInProgressGuard<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(self.1);
    }
}

impl ObjectCopier {
    /// Waits until no other pass works on this object. A listing and an audit event may both find it.
    pub(crate) async fn turn<'a>(&'a self, name: &'a str) -> CopyInProgressGuard<'a> {
        while !self.busy.lock().insert(name.to_owned()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        CopyInProgressGuard(self, name)
    }

    /// Copies an object of the source, unless the destination already has an object of that name.
    pub(crate) async fn copy(
        &self,
        object: &ListedObject,
    ) -> Result<ObjectSyncVerdict, TransferFailure> {
        let created = if object.size <= PART_SIZE {
            self.whole(object).await
        } else {
            self.in_parts(object).await
        };
        if let Some(checksums) = created? {
            self.read_back(object, &checksums).await?;
            (self.created)(object);
            return Ok(ObjectSyncVerdict::Missing);
        }
        match find(&*self.sink, &object.name).await? {
            Some(copy) if copy.size == object.size => Ok(ObjectSyncVerdict::Present),
            Some(_) if self.sink.is_mutable(&object.name) => {
                Err(Error::transient(format!("cannot create {}: another version has just arrived", object.name)).into())
            }
            Some(_) => Ok(ObjectSyncVerdict::Different),
            None => Err(Error::transient(format!(
                "cannot create {}: the destination says that this name is in use, but lists no such object",
                object.name
            ))
            .into()),
        }
    }

    /// Compares all bytes of two objects of the same size.
    pub(crate) async fn compare(
        &self,
        object: &ListedObject,
        copy: &ListedObject,
    ) -> Result<ObjectSyncVerdict, TransferFailure> {
        for range in parts(object.size) {
            let _memory = self.budget.take(2 * (range.end - range.start)).await;
            match tokio::try_join!(
                self.source.read(object, range.clone()),
                self.sink.read(copy, range)
            ) {
                Err(error) if error.kind() == ErrorKind::Refused => {
                    return Ok(ObjectSyncVerdict::Uncompared);
                }
                Ok((ours, theirs)) if ours != theirs => return Ok(ObjectSyncVerdict::Different),
                read => drop(read?),
            }
        }
        Ok(ObjectSyncVerdict::Present)
    }

    fn checksum(&self, bytes: &Bytes) -> String {
        if self.sink.verifies_uploads() {
            String::new()
        } else {
            sha256(bytes)
        }
    }

    /// Copies a small object. Returns its checksum, or `None` if the name exists already.
    async fn whole(&self, object: &ListedObject) -> Result<Option<Vec<String>>, TransferFailure> {
        let _memory = self.budget.take(object.size).await;
        let (bytes, attributes) = self
            .source
            .open(object, object.size)
            .await
            .map_err(TransferFailure::Source)?;
        let checksum = self.checksum(&bytes);
        Ok(self
            .sink
            .create(&object.name, bytes, &attributes)
            .await?
            .then(|| vec![checksum]))
    }

    /// Copies a large object. Returns the checksums of its parts, or `None` if the name exists already.
    async fn in_parts(
        &self,
        object: &ListedObject,
    ) -> Result<Option<Vec<String>>, TransferFailure> {
        if find(&*self.sink, &object.name).await?.is_some() {
            return Ok(None);
        }
        let record = self.uploads.join(sha256(object.name.as_bytes()));
        let (_, attributes) = self
            .source
            .open(object, 1)
            .await
            .map_err(TransferFailure::Source)?;
        let (upload, mut done) = self.resume(object, &attributes, &record).await?;
        let completed = match self.put_parts(object, &upload, &record, &mut done).await {
            // The next attempt continues after the recorded parts.
            Err(error) if error.kind() != ErrorKind::PositionLost => return Err(error.into()),
            Err(error) => Err(error),
            Ok(()) => {
                self.sink
                    .complete(&upload, done.iter().map(|part| part.id.clone()).collect())
                    .await
            }
        };
        if !matches!(completed, Ok(true)) {
            // If this fails, the store's lifecycle rule removes the parts.
            drop(self.sink.abort(&upload).await);
        }
        drop(std::fs::remove_file(&record));
        Ok(completed?.then(|| done.into_iter().map(|part| part.checksum).collect()))
    }

    /// Resumes the upload that the file `record` describes, or begins a new upload. Also returns the finished parts.
    async fn resume(
        &self,
        object: &ListedObject,
        attributes: &ObjectAttributes,
        record: &Path,
    ) -> Result<(ResumableMultipartUpload, Vec<UploadedPart>)> {
        let upload = |id| ResumableMultipartUpload {
            name: object.name.clone(),
            id,
            attributes: attributes.clone(),
        };
        let text = std::fs::read_to_string(record).unwrap_or_default();
        // A crash may have cut the last line.
        let (first, rest) = text.split_once('\n').unwrap_or_default();
        let mut done: Vec<UploadedPart> = rest
            .lines()
            .map_while(|line| serde_json::from_str(line).ok())
            .collect();
        let id = match serde_json::from_str::<UploadStateFileHeader>(first) {
            Ok(header) if (header.size, &header.tag) == (object.size, &object.tag) => header.id,
            outdated => {
                if let Ok(header) = outdated {
                    drop(self.sink.abort(&upload(header.id)).await);
                }
                done.clear();
                self.sink.begin(&object.name, attributes).await?
            }
        };
        drop(
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.uploads),
        );
        let new = record.with_extension("new");
        drop(std::fs::remove_file(&new));
        append(
            &new,
            &UploadStateFileHeader {
                size: object.size,
                tag: object.tag.clone(),
                id: id.clone(),
            },
        );
        done.iter().for_each(|part| append(&new, part));
        drop(std::fs::rename(new, record));
        Ok((upload(id), done))
    }

    async fn put_parts(
        &self,
        object: &ListedObject,
        upload: &ResumableMultipartUpload,
        record: &Path,
        done: &mut Vec<UploadedPart>,
    ) -> Result<()> {
        let put = |(index, range): (usize, Range<u64>)| async move {
            let _memory = self.budget.take(range.end - range.start).await;
            let bytes = self.source.read(object, range.clone()).await?;
            let checksum = self.checksum(&bytes);
            Ok::<_, Error>(UploadedPart {
                id: self
                    .sink
                    .put_part(upload, index, range.start, bytes)
                    .await?,
                checksum,
            })
        };
        let left = parts(object.size).enumerate().skip(done.len());
        let mut finished = stream::iter(left).map(put).buffered(PARTS_AT_ONCE);
        while let Some(part) = finished.try_next().await? {
            append(record, &part);
            done.push(part);
        }
        Ok(())
    }

    /// Reads a new object back and compares it with `checksums`. Does nothing if the destination verifies uploads.
    async fn read_back(&self, object: &ListedObject, checksums: &[String]) -> Result<()> {
        if self.sink.verifies_uploads() {
            return Ok(());
        }
        let copy = ListedObject {
            name: object.name.clone(),
            size: object.size,
            ..ListedObject::default()
        };
        for (range, checksum) in parts(object.size).zip(checksums) {
            let _memory = self.budget.take(range.end - range.start).await;
            if sha256(&self.sink.read(&copy, range).await?) != *checksum {
                let name = &object.name;
                let damaged =
                    format!("cannot copy {name}: the checksums of source and copy differ");
                self.sink
                    .remove(&copy)
                    .await
                    .map_err(|error| error.about(&damaged))?;
                return Err(Error::transient(damaged));
            }
        }
        Ok(())
    }
}

/// Returns the ranges of the parts of an object of `size` bytes.
fn parts(size: u64) -> impl Iterator<Item = Range<u64>> {
    let part = PART_SIZE.max(size.div_ceil(MAX_PARTS));
    (0..size.div_ceil(part))
        .map(move |index| index * part..size.min((index + 1).saturating_mul(part)))
}

/// Returns about how many requests the copy of these objects sends to each side.
pub fn requests(objects: u64, bytes: u64) -> u64 {
    objects + bytes / PART_SIZE
}

fn sha256(bytes: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, bytes))
}

/// Appends a line to `record`, the file that records an upload. If the write fails, removes the file: parts are
/// identified by line number, so after a missing line all later parts would get wrong numbers.
fn append(record: &Path, line: &impl Serialize) {
    let line = serde_json::to_string(line).expect("a record is plain data") + "\n";
    let file = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(record);
    if file
        .and_then(|mut file| file.write_all(line.as_bytes()))
        .is_err()
    {
        drop(std::fs::remove_file(record));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_an_object_and_are_at_most_ten_thousand() {
        assert_eq!(parts(0).count(), 0);
        let part = PART_SIZE;
        assert_eq!(
            parts(2 * part + 1).collect::<Vec<_>>(),
            [0..part, part..2 * part, 2 * part..2 * part + 1]
        );
        for size in [
            PART_SIZE * MAX_PARTS,
            PART_SIZE * MAX_PARTS + 1,
            5 << 40,
            u64::MAX,
        ] {
            assert!(parts(size).count() as u64 <= MAX_PARTS);
            assert_eq!(parts(size).last().unwrap().end, size);
        }
    }
}
