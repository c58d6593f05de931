//! The objects in a folder, which may be on a network file system.
//!
//! A new file gets its final name only after all its bytes are on the disk. Other users cannot read it. Symbolic links
//! below the folder are listed as special, and never followed. The folder store of `object_store` does not fit here:
//! its listings are unsorted, and it cannot resume an upload.

use std::collections::{BinaryHeap, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use driftless_core::disk_reserve;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::CheckFinding;
use driftless_core::source::BoxedFuture;
use driftless_core::symlink_safe_path::SymlinkSafePath;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use rustix::fs::{Access, OFlags, XattrFlags};
use uuid::Uuid;

use crate::object_layout::{OVERWRITABLE, ObjectLayout, SUMMARY, UNFINISHED};
use crate::object_storage::{
    CONFLICT, ListedObject, ObjectAttributes, ObjectSkipReason, ObjectStorage,
    ResumableMultipartUpload,
};

/// LIMIT: file names in one page of a listing; only one page is in memory. driftless scans the folder once for each
/// page.
const PAGE: usize = 20_000;
/// LIMIT: age after which an unfinished file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

/// LIMIT: how long Teleport may pause while it assembles a recording.
const ASSEMBLING: Duration = Duration::from_secs(600);
/// The subfolder with pending summaries. One is listed under its final name, until that exists.
const PENDING: &str = "pending/";
/// The extended attribute that holds an object's [`ObjectAttributes`] as JSON, if the file system has room for them.
const ATTRIBUTES: &str = "user.driftless.attributes";

/// A folder with objects.
#[derive(Clone, Debug)]
pub struct FolderStore {
    /// The folder's path.
    root: PathBuf,
    layout: ObjectLayout,
    /// How long a file must be unchanged before it counts as finished.
    settle: Duration,
}

impl FolderStore {
    /// Returns the folder at `root`, which need not exist.
    pub fn new(root: &Path, layout: ObjectLayout, settle: Duration) -> Self {
        Self {
            root: root.to_owned(),
            layout,
            settle,
        }
    }

    /// Calls `work` with `name`, on a thread that may block. Errors begin with "cannot `verb` `path`".
    fn blocking<T: Send + 'static>(
        &self,
        verb: &str,
        name: &str,
        work: impl FnOnce(&Self, &str) -> io::Result<T> + Send + 'static,
    ) -> BoxedFuture<'static, T> {
        let path = if name.is_empty() {
            self.root.clone()
        } else {
            self.root.join(name)
        };
        let folder = self.clone();
        let name = name.to_owned();
        let attempt = format!("{verb} {}", path.display());
        Box::pin(async move {
            let done = tokio::task::spawn_blocking(move || work(&folder, &name)).await;
            done.map_err(|_| Error::bug(format!("cannot {attempt}: the task has panicked")))?
                .map_err(|error| {
                    let (error_kind, advice) = match error.kind() {
                        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                            (ErrorKind::Refused, "; check `uri`")
                        }
                        io::ErrorKind::PermissionDenied => (
                            ErrorKind::Refused,
                            "; run driftless as a user with this permission",
                        ),
                        io::ErrorKind::StaleNetworkFileHandle => (ErrorKind::PositionLost, ""),
                        _ => (ErrorKind::Transient, ""),
                    };
                    let is_conflict = matches!(
                        error.kind(),
                        io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory
                    );
                    let error =
                        Error::new(error_kind, format!("cannot {attempt}: {error}{advice}"));
                    if is_conflict {
                        error.with_code(CONFLICT)
                    } else {
                        error
                    }
                })
        })
    }

    /// Returns the first [`PAGE`] names that begin with `prefix` and come after `after`, in order. A subfolder that
    /// cannot be listed is among them.
    fn names(&self, prefix: &str, after: &str) -> io::Result<Vec<String>> {
        let mut names = BinaryHeap::new();
        let mut folders = vec![String::new()];
        let mut keep = |name: String| {
            names.extend(Some(name).filter(|name| name.starts_with(prefix) && **name > *after));
            if names.len() > PAGE {
                names.pop();
            }
        };
        let pending = entries(self.root.join(PENDING))
            .filter_map(|entry| entry.file_name().into_string().ok());
        pending
            .filter(|name| self.layout.is_summary(name))
            .for_each(&mut keep);
        while let Some(folder) = folders.pop() {
            let entries = match fs::read_dir(self.root.join(&folder)) {
                Err(error) if !folder.is_empty() && is_about_file(&error) => {
                    keep(folder.trim_end_matches('/').to_owned());
                    continue;
                }
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let name = format!("{folder}{}", entry.file_name().to_string_lossy());
                let kind = entry.file_type()?;
                let is_folder = self.layout.has_folder(&name);
                if kind.is_dir() {
                    let name = name + "/";
                    folders.extend(
                        (is_folder && (name.starts_with(prefix) || prefix.starts_with(&name)))
                            .then_some(name),
                    );
                } else if self.layout.has(&name) || (kind.is_symlink() && is_folder) {
                    keep(name);
                }
            }
        }
        Ok(names.into_sorted_vec())
    }

    /// Returns one page of a listing. If more pages may follow, also returns the `after` for the next call.
    fn page(&self, prefix: &str, after: &str) -> io::Result<(Vec<ListedObject>, Option<String>)> {
        let mut names = self.names(prefix, after)?;
        let more = names.last().filter(|_| names.len() == PAGE).cloned();
        names.dedup_by(|one, other| one == other && self.layout.is_summary(one));
        let mut objects: Vec<ListedObject> = names
            .into_iter()
            .filter_map(|name| self.object(name).transpose())
            .collect::<io::Result<_>>()?;
        // Check the uploads last. If an upload ended after the listing, its file's tag has changed, so `read` fails.
        let mut uploads = HashMap::<_, Vec<_>>::new();
        for session in entries(self.root.join("multi")).flat_map(|upload| entries(upload.path())) {
            uploads
                .entry(format!("{}.tar", session.file_name().to_string_lossy()))
                .or_default()
                .push(session.path());
        }
        for object in objects
            .iter_mut()
            .filter(|object| self.layout == ObjectLayout::Recordings && object.obstacle.is_none())
        {
            let is_unfinished = uploads
                .get(&object.name)
                .into_iter()
                .flatten()
                .any(|parts| self.lacks_parts(object, parts));
            object.obstacle = is_unfinished.then_some(ObjectSkipReason::Unfinished);
        }
        Ok((objects, more))
    }

    /// Describes a name of a listing; `None` if it is gone.
    fn object(&self, name: String) -> io::Result<Option<ListedObject>> {
        let is_pending =
            self.layout.is_summary(&name) && self.root.join(&name).symlink_metadata().is_err();
        let version = is_pending.then(|| format!("{PENDING}{name}"));
        let obstacle = match self
            .root
            .join(version.as_ref().unwrap_or(&name))
            .symlink_metadata()
        {
            Ok(file) if file.is_file() => {
                let size = file.len();
                let tag = tag(&file);
                let modified = file.modified()?.try_into().ok();
                return Ok(Some(ListedObject {
                    name,
                    size,
                    tag,
                    version,
                    modified,
                    ..ListedObject::default()
                }));
            }
            Ok(file) if file.is_dir() => ObjectSkipReason::Denied,
            Ok(_) => ObjectSkipReason::Special,
            Err(error) if !is_about_file(&error) => return Err(error),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                ObjectSkipReason::Denied
            }
            // A name that was not UTF-8 is not found either.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && !name.contains(char::REPLACEMENT_CHARACTER) =>
            {
                return Ok(None);
            }
            Err(_) => ObjectSkipReason::Name,
        };
        Ok(Some(ListedObject {
            name,
            obstacle: Some(obstacle),
            ..ListedObject::default()
        }))
    }

    /// Whether a recording is only the beginning of the parts in `folder`, from which Teleport assembles it under its
    /// final name. An abandoned upload of the same session may stay there for ever.
    fn lacks_parts(&self, recording: &ListedObject, folder: &Path) -> bool {
        let part = |entry: fs::DirEntry| {
            let number: u64 = entry
                .file_name()
                .to_str()?
                .strip_suffix(".part")?
                .parse()
                .ok()?;
            Some((
                number,
                entry.metadata().ok()?.len(),
                entry.file_name().into_string().ok()?,
            ))
        };
        let parts: Vec<_> = entries(folder.to_owned()).filter_map(part).collect();
        let Some((_, size, first)) = parts.iter().min() else {
            return false;
        };
        let start = |root, name| {
            read_range(
                &open(root, name).ok()?,
                0..recording.size.min(*size).min(4 << 10),
            )
            .ok()
        };
        let is_active = [
            recording.modified.and_then(|at| at.try_into().ok()),
            folder
                .join(first)
                .metadata()
                .and_then(|part| part.modified())
                .ok(),
        ]
        .into_iter()
        .flatten()
        .all(|at| !is_older(at, ASSEMBLING));
        recording.size < parts.iter().map(|(_, size, _)| size).sum()
            && (is_active || start(folder, first) == start(&self.root, &recording.name))
    }

    /// Reads a range of a listed object, and its attributes.
    fn fetch(
        &self,
        object: &ListedObject,
        range: Range<u64>,
    ) -> BoxedFuture<'static, (Bytes, ObjectAttributes)> {
        let listed = object.tag.clone();
        let is_pending = object.version.is_some();
        self.blocking(
            "read",
            object.version.as_ref().unwrap_or(&object.name),
            move |folder, name| {
                let file =
                    open(&folder.root, name).map_err(|error| gone(error, "the file is gone"))?;
                if let Some(age) = file
                    .metadata()?
                    .modified()?
                    .elapsed()
                    .ok()
                    .filter(|age| *age < folder.settle)
                {
                    std::thread::sleep(folder.settle - age);
                }
                let bytes = read_range(&file, range)?;
                if tag(&file.metadata()?) != listed {
                    return Err(io::Error::other("the file is still being written"));
                }
                let mut json = [0; 16 << 10];
                let length = rustix::fs::fgetxattr(&file, ATTRIBUTES, &mut json).unwrap_or(0);
                let mut attributes: ObjectAttributes =
                    serde_json::from_slice(&json[..length]).unwrap_or_default();
                attributes
                    .metadata
                    .extend(is_pending.then(|| (OVERWRITABLE.to_owned(), "true".to_owned())));
                Ok((bytes.into(), attributes))
            },
        )
    }

    /// Writes a whole file. Unless it `replaces`, returns false if its name exists.
    fn write(
        &self,
        name: &str,
        bytes: Bytes,
        attributes: &ObjectAttributes,
        replaces: bool,
    ) -> BoxedFuture<'static, bool> {
        let attributes = attributes.clone();
        self.blocking("create", name, move |folder, name| {
            let mut pending = folder
                .layout
                .is_summary(name)
                .then(|| format!("{PENDING}{name}"));
            let name = pending
                .take_if(|_| attributes.is_pending())
                .unwrap_or_else(|| name.to_owned());
            let (id, file) = folder.begin_file(&attributes)?;
            let published = disk_reserve::write_all_at(&file, &bytes, 0)
                .and_then(|()| file.sync_data())
                .and_then(|()| match replaces {
                    true => folder
                        .unfinished(&id)?
                        .replace(&SymlinkSafePath::make(&folder.root, &name)?)
                        .map(|()| true),
                    false => folder.publish(&id, &name),
                });
            let needless = if published.is_ok() {
                pending
            } else {
                Some(format!("{UNFINISHED}/{id}"))
            };
            drop(needless.map(|name| SymlinkSafePath::find(&folder.root, &name)?.remove()));
            published
        })
    }

    /// Finds an unfinished file.
    fn unfinished(&self, id: &str) -> io::Result<SymlinkSafePath> {
        SymlinkSafePath::find(&self.root, &format!("{UNFINISHED}/{id}"))
    }

    /// Fails if the subfolder [`UNFINISHED`] has vanished since [`ObjectStorage::make`], probably because of an unmount.
    fn require_made(&self) -> io::Result<()> {
        let gone =
            "the destination folder was unmounted or replaced during the run; mount it again";
        self.root
            .join(UNFINISHED)
            .try_exists()?
            .then_some(())
            .ok_or_else(|| io::Error::other(gone))
    }

    /// Creates an empty unfinished file, and returns its id.
    fn begin_file(&self, attributes: &ObjectAttributes) -> io::Result<(String, File)> {
        self.require_made()?;
        let id = Uuid::new_v4().to_string();
        let file = self.unfinished(&id)?.create(OFlags::WRONLY)?;
        if *attributes != ObjectAttributes::default() {
            rustix::fs::fsetxattr(
                &file,
                ATTRIBUTES,
                &serde_json::to_vec(attributes)?,
                XattrFlags::empty(),
            )
            .unwrap_or_default();
        }
        Ok((id, file))
    }

    /// Renames an unfinished file to `name`, unless that exists. Returns whether it renamed the file.
    fn publish(&self, id: &str, name: &str) -> io::Result<bool> {
        let unfinished = self.unfinished(id)?;
        let named = unfinished.publish(&SymlinkSafePath::make(&self.root, name)?);
        drop(unfinished.remove());
        match named {
            Err(_) if self.root.join(name).is_dir() => Err(io::ErrorKind::IsADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            named => named.map(|()| true),
        }
    }
}

fn open(root: &Path, name: &str) -> io::Result<File> {
    SymlinkSafePath::find(root, name)?.open(OFlags::RDONLY)
}

/// Lists a folder that need not exist.
fn entries(folder: PathBuf) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Whether an error concerns one name, and not the whole disk.
fn is_about_file(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidFilename
    )
}

fn is_older(time: SystemTime, age: Duration) -> bool {
    time.elapsed().is_ok_and(|elapsed| elapsed > age)
}

/// Reads exactly these bytes of a file.
fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
}

/// Converts a `NotFound` error into an error that [`FolderStore::blocking`] reports as [`ErrorKind::PositionLost`].
fn gone(error: io::Error, what: &str) -> io::Error {
    if error.kind() == io::ErrorKind::NotFound {
        io::Error::new(io::ErrorKind::StaleNetworkFileHandle, what)
    } else {
        error
    }
}

fn tag(file: &Metadata) -> String {
    format!("{} {}.{}", file.len(), file.mtime(), file.mtime_nsec())
}

fn is_abandoned(entry: &fs::DirEntry) -> bool {
    let modified = entry.metadata().and_then(|file| file.modified());
    modified.is_ok_and(|at| is_older(at, ABANDONED_AFTER))
}

impl ObjectStorage for FolderStore {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<ListedObject>> {
        let next = move |after: Option<String>| async move {
            let Some(after) = after else { return Ok(None) };
            let prefix = prefix.to_owned();
            let (objects, more) = self
                .blocking("list", "", move |folder, _| folder.page(&prefix, &after))
                .await?;
            Ok::<_, Error>(Some((stream::iter(objects).map(Ok), more)))
        };
        stream::try_unfold(Some(after.to_owned()), next)
            .try_flatten()
            .boxed()
    }

    fn read<'a>(&'a self, object: &'a ListedObject, range: Range<u64>) -> BoxedFuture<'a, Bytes> {
        Box::pin(async { Ok(self.fetch(object, range).await?.0) })
    }

    fn open<'a>(
        &'a self,
        object: &'a ListedObject,
        length: u64,
    ) -> BoxedFuture<'a, (Bytes, ObjectAttributes)> {
        self.fetch(object, 0..length)
    }

    fn create<'a>(
        &'a self,
        name: &'a str,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, bool> {
        self.write(name, bytes, attributes, false)
    }

    fn is_mutable(&self, name: &str) -> bool {
        self.layout == ObjectLayout::Recordings
            && [SUMMARY, ".metadata", ".thumbnail"]
                .iter()
                .any(|end| name.ends_with(end))
    }

    fn replace<'a>(
        &'a self,
        old: &'a ListedObject,
        bytes: Bytes,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async {
            self.write(&old.name, bytes, attributes, true)
                .await
                .map(drop)
        })
    }

    fn begin<'a>(
        &'a self,
        name: &'a str,
        attributes: &'a ObjectAttributes,
    ) -> BoxedFuture<'a, String> {
        let attributes = attributes.clone();
        self.blocking("create", name, move |folder, _| {
            Ok(folder.begin_file(&attributes)?.0)
        })
    }

    fn put_part<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        _: usize,
        offset: u64,
        bytes: Bytes,
    ) -> BoxedFuture<'a, String> {
        let id = upload.id.clone();
        self.blocking("write", &upload.name, move |folder, _| {
            let file = folder
                .unfinished(&id)
                .and_then(|file| file.open(OFlags::WRONLY));
            let file = file.map_err(|error| gone(error, "the partly written file is gone"))?;
            disk_reserve::write_all_at(&file, &bytes, offset)
                .and_then(|()| file.sync_data())
                .map(|()| String::new())
        })
    }

    fn complete<'a>(
        &'a self,
        upload: &'a ResumableMultipartUpload,
        _: Vec<String>,
    ) -> BoxedFuture<'a, bool> {
        let id = upload.id.clone();
        self.blocking("create", &upload.name, move |folder, name| {
            folder.publish(&id, name)
        })
    }

    fn abort<'a>(&'a self, upload: &'a ResumableMultipartUpload) -> BoxedFuture<'a, ()> {
        let id = upload.id.clone();
        self.blocking("remove the parts of", &upload.name, move |folder, _| {
            folder.unfinished(&id)?.remove()
        })
    }

    fn verifies_uploads(&self) -> bool {
        true
    }

    fn remove<'a>(&'a self, object: &'a ListedObject) -> BoxedFuture<'a, ()> {
        self.blocking("remove", &object.name, |folder, name| {
            SymlinkSafePath::find(&folder.root, name)?.remove()?;

            // As in a bucket, a folder ends with its last object. This fails for any other.
            if let Some((parent, _)) = name.rsplit_once('/') {
                drop(fs::remove_dir(folder.root.join(parent)));
            }
            Ok(())
        })
    }

    fn exists(&self) -> BoxedFuture<'_, bool> {
        self.blocking("open", "", |folder, _| folder.root.try_exists())
    }

    fn make(&self) -> BoxedFuture<'_, ()> {
        self.blocking("create", UNFINISHED, |folder, name| {
            SymlinkSafePath::make(&folder.root, &format!("{name}/"))?;
            let mut abandoned = fs::read_dir(folder.root.join(name))?
                .flatten()
                .filter(is_abandoned);
            abandoned.try_for_each(|entry| {
                folder
                    .unfinished(&entry.file_name().to_string_lossy())?
                    .remove()
            })
        })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        self.blocking("write to", "", |folder, _| {
            let path = folder.root.as_path();
            let nearest = path
                .ancestors()
                .find(|ancestor| ancestor.exists())
                .unwrap_or(path);
            rustix::fs::access(nearest.join("."), Access::WRITE_OK | Access::EXEC_OK)?;
            Ok(Vec::from_iter((nearest != path).then(|| {
                CheckFinding::note(format!("`run` creates {}", path.display()))
            })))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listing_is_in_order_across_pages_and_folders() {
        let dir = tempfile::tempdir().unwrap();
        let mut names: Vec<String> = (0..PAGE + 7)
            .map(|n| format!("{}{n}", ["a/", "a-", "b/c/"][n % 3]))
            .collect();
        for name in &names {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            File::create(dir.path().join(name)).unwrap();
        }
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("link")).unwrap();
        let folder = FolderStore::new(dir.path(), ObjectLayout::Raw, Duration::ZERO);
        let mut listed: Vec<ListedObject> = folder.list("", "").try_collect().await.unwrap();
        assert!(listed.pop().is_some_and(
            |link| link.name == "link" && link.obstacle == Some(ObjectSkipReason::Special)
        ));
        names.sort();
        assert!(listed.into_iter().map(|object| object.name).eq(names));
    }
}
