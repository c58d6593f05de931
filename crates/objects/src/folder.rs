//! The objects in a folder, which may be on a network file system.
//!
//! A new file gets its final name only after all its bytes are on the disk. Other users cannot read it. Symbolic links
//! below the folder are listed as unreadable, and never followed. The folder store of `object_store` does not fit here:
//! its listings are unsorted, and it cannot resume an upload.

use std::collections::{BinaryHeap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::Finding;
use driftless_core::source::Fut;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use rustix::fs::{Access, OFlags};
use uuid::Uuid;

use crate::entry::Entry;
use crate::layout::{LINK, Layout, UNFINISHED};
use crate::store::{Object, Objects, Upload};

/// LIMIT: file names in one page of a listing; only one page is in memory. driftless scans the folder once for each
/// page.
const PAGE: usize = 20_000;
/// LIMIT: age after which an unfinished file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

/// A folder with objects.
#[derive(Clone, Debug)]
pub struct Folder {
    /// The folder's path.
    pub root: PathBuf,
    layout: Layout,
    /// How long a file must be unchanged before it counts as finished.
    settle: Duration,
}

impl Folder {
    /// Returns the folder at `root`, which need not exist.
    pub fn new(root: &Path, layout: Layout, settle: Duration) -> Self {
        Self { root: root.to_owned(), layout, settle }
    }

    /// Calls `work` with `name`, on a thread that may block. Errors begin with "cannot `verb` `path`".
    pub(crate) fn blocking<T: Send + 'static>(
        &self,
        verb: &str,
        name: &str,
        work: impl FnOnce(&Self, &str) -> io::Result<T> + Send + 'static,
    ) -> Fut<'static, T> {
        let path = if name.is_empty() { self.root.clone() } else { self.root.join(name) };
        let (folder, name, attempt) = (self.clone(), name.to_owned(), format!("{verb} {}", path.display()));
        Box::pin(async move {
            let done = tokio::task::spawn_blocking(move || work(&folder, &name)).await;
            done.map_err(|_| Error::bug(format!("cannot {attempt}: the task has panicked")))?.map_err(|error| {
                let (fault, advice) = match error.kind() {
                    ErrorKind::NotFound | ErrorKind::NotADirectory => (Fault::Refused, "; check `uri`"),
                    ErrorKind::PermissionDenied => (Fault::Refused, "; run driftless as a user with this permission"),
                    ErrorKind::StaleNetworkFileHandle => (Fault::PositionLost, ""),
                    _ => (Fault::Transient, ""),
                };
                Error::new(fault, format!("cannot {attempt}: {error}{advice}"))
            })
        })
    }

    /// Returns the first [`PAGE`] names that begin with `prefix` and come after `after`, in order.
    fn names(&self, prefix: &str, after: &str) -> io::Result<Vec<String>> {
        let (mut names, mut folders) = (BinaryHeap::new(), vec![String::new()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(self.root.join(&folder))? {
                let entry = entry?;
                let (name, kind) = (format!("{folder}{}", entry.file_name().to_string_lossy()), entry.file_type()?);
                let is_folder = self.layout.has_folder(&name) && name != LINK;
                let is_object =
                    if kind.is_dir() { is_folder } else { self.layout.has(&name) || (kind.is_symlink() && is_folder) };
                if kind.is_dir() && is_folder && entry.file_name().to_str().is_some() {
                    let name = name + "/";
                    folders.extend((name.starts_with(prefix) || prefix.starts_with(&name)).then_some(name));
                } else if is_object && name.starts_with(prefix) && *name > *after {
                    names.push(name);
                    if names.len() > PAGE {
                        names.pop();
                    }
                }
            }
        }
        Ok(names.into_sorted_vec())
    }

    /// Returns one page of a listing. If more pages may follow, also returns the `after` for the next call.
    fn page(&self, prefix: &str, after: &str) -> io::Result<(Vec<Object>, Option<String>)> {
        let names = self.names(prefix, after)?;
        let more = names.last().filter(|_| names.len() == PAGE).cloned();
        let mut objects = Vec::with_capacity(names.len());
        for name in names {
            match self.root.join(&name).symlink_metadata() {
                Ok(file) if file.is_file() => {
                    objects.push(Object { name, size: file.len(), tag: tag(&file), ..Object::default() });
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                // The file is gone. A name that was not UTF-8 is not found either, and counts as unreadable.
                Err(_) if !name.contains(char::REPLACEMENT_CHARACTER) => {}
                _ => objects.push(Object { name, is_unreadable: true, ..Object::default() }),
            }
        }
        // Check the uploads last. If an upload ended after the listing, its file's tag has changed, so `read` fails.
        let uploading = self.uploading();
        objects.retain(|object| !uploading.contains(&object.name));
        Ok((objects, more))
    }

    /// Returns the names of the recordings that Teleport is still assembling from parts in `multi/<upload>/<session>/`.
    fn uploading(&self) -> HashSet<String> {
        let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
        let uploads = entries(self.root.join("multi")).filter(|_| self.layout == Layout::Recordings);
        let sessions = uploads.flat_map(|upload| entries(upload.path()));
        sessions.map(|session| format!("{}.tar", session.file_name().to_string_lossy())).collect()
    }

    /// Opens the object `name` for reading.
    pub(crate) fn open(&self, name: &str) -> io::Result<File> {
        Entry::find(&self.root, name)?.open(OFlags::RDONLY)
    }

    /// Finds an unfinished file.
    pub(crate) fn unfinished(&self, id: &str) -> io::Result<Entry> {
        Entry::find(&self.root, &format!("{UNFINISHED}/{id}"))
    }

    /// Fails if the subfolder [`UNFINISHED`] has vanished since [`Objects::make`], probably because of an unmount.
    pub(crate) fn require_made(&self) -> io::Result<()> {
        let gone =
            "the destination folder was unmounted or replaced during the run; mount it again, or restart driftless";
        self.root.join(UNFINISHED).try_exists()?.then_some(()).ok_or_else(|| io::Error::other(gone))
    }

    /// Creates an empty unfinished file, and returns its id.
    fn begin_file(&self) -> io::Result<(String, File)> {
        self.require_made()?;
        let id = Uuid::new_v4().to_string();
        let file = self.unfinished(&id)?.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        Ok((id, file))
    }

    /// Renames an unfinished file to `name`, unless that exists. Returns whether it renamed the file.
    fn publish(&self, id: &str, name: &str) -> io::Result<bool> {
        let unfinished = self.unfinished(id)?;
        let named = unfinished.publish(&Entry::make(&self.root, name)?);
        drop(unfinished.remove());
        match named {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            named => named.map(|()| true),
        }
    }
}

/// Reads exactly these bytes of a file.
pub(crate) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
}

/// Converts a `NotFound` error into an error that [`Folder::blocking`] reports as [`Fault::PositionLost`].
fn gone(error: io::Error, what: &str) -> io::Error {
    if error.kind() == ErrorKind::NotFound { io::Error::new(ErrorKind::StaleNetworkFileHandle, what) } else { error }
}

fn tag(file: &Metadata) -> String {
    format!("{} {}.{}", file.len(), file.mtime(), file.mtime_nsec())
}

fn is_abandoned(entry: &fs::DirEntry) -> bool {
    let modified = entry.metadata().and_then(|file| file.modified());
    modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > ABANDONED_AFTER))
}

impl Objects for Folder {
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxStream<'a, Result<Object>> {
        let next = move |after: Option<String>| async move {
            let Some(after) = after else { return Ok(None) };
            let prefix = prefix.to_owned();
            let (objects, more) = self.blocking("list", "", move |folder, _| folder.page(&prefix, &after)).await?;
            Ok::<_, Error>(Some((stream::iter(objects).map(Ok), more)))
        };
        stream::try_unfold(Some(after.to_owned()), next).try_flatten().boxed()
    }

    fn read<'a>(&'a self, object: &'a Object, range: Range<u64>) -> Fut<'a, Bytes> {
        let listed = object.tag.clone();
        let settle = self.settle;
        self.blocking("read", &object.name, move |folder, name| {
            let file = folder.open(name).map_err(|error| gone(error, "the file is gone"))?;
            if let Some(age) = file.metadata()?.modified()?.elapsed().ok().filter(|age| *age < settle) {
                std::thread::sleep(settle - age);
            }
            let bytes = read_range(&file, range)?;
            if tag(&file.metadata()?) != listed {
                return Err(io::Error::other("the file is still being written"));
            }
            Ok(bytes.into())
        })
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Fut<'a, bool> {
        self.blocking("create", name, move |folder, name| {
            let (id, file) = folder.begin_file()?;
            let written = file.write_all_at(&bytes, 0).and_then(|()| file.sync_data());
            let published = written.and_then(|()| folder.publish(&id, name));
            published.inspect_err(|_| drop(folder.unfinished(&id).and_then(|file| file.remove())))
        })
    }

    fn begin<'a>(&'a self, name: &'a str) -> Fut<'a, String> {
        self.blocking("create", name, |folder, _| Ok(folder.begin_file()?.0))
    }

    fn put_part<'a>(&'a self, upload: &'a Upload, _: usize, offset: u64, bytes: Bytes) -> Fut<'a, String> {
        let id = upload.id.clone();
        self.blocking("write", &upload.name, move |folder, _| {
            let file = folder.unfinished(&id).and_then(|file| file.open(OFlags::WRONLY));
            let file = file.map_err(|error| gone(error, "the partly written file is gone"))?;
            file.write_all_at(&bytes, offset).and_then(|()| file.sync_data()).map(|()| String::new())
        })
    }

    fn complete<'a>(&'a self, upload: &'a Upload, _: Vec<String>) -> Fut<'a, bool> {
        let id = upload.id.clone();
        self.blocking("create", &upload.name, move |folder, name| folder.publish(&id, name))
    }

    fn abort<'a>(&'a self, upload: &'a Upload) -> Fut<'a, ()> {
        let id = upload.id.clone();
        self.blocking("remove the parts of", &upload.name, move |folder, _| folder.unfinished(&id)?.remove())
    }

    fn verifies_uploads(&self) -> bool {
        true
    }

    fn remove_damaged<'a>(&'a self, name: &'a str) -> Fut<'a, ()> {
        self.blocking("remove", name, |folder, name| Entry::find(&folder.root, name)?.remove())
    }

    fn exists(&self) -> Fut<'_, bool> {
        self.blocking("open", "", |folder, _| folder.root.try_exists())
    }

    fn make(&self) -> Fut<'_, ()> {
        self.blocking("create", UNFINISHED, |folder, name| {
            Entry::make(&folder.root, &format!("{name}/"))?;
            let mut abandoned = fs::read_dir(folder.root.join(name))?.flatten().filter(is_abandoned);
            abandoned.try_for_each(|entry| folder.unfinished(&entry.file_name().to_string_lossy())?.remove())
        })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        self.blocking("write to", "", |folder, _| {
            let path = folder.root.as_path();
            let nearest = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path);
            rustix::fs::access(nearest.join("."), Access::WRITE_OK | Access::EXEC_OK)?;
            Ok(Vec::from_iter((nearest != path).then(|| Finding::note(format!("`run` creates {}", path.display())))))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listing_is_in_order_across_pages_and_folders() {
        let dir = tempfile::tempdir().unwrap();
        let mut names: Vec<String> = (0..PAGE + 7).map(|n| format!("{}{n}", ["a/", "a-", "b/c/"][n % 3])).collect();
        for name in &names {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            File::create(dir.path().join(name)).unwrap();
        }
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("link")).unwrap();
        let folder = Folder::new(dir.path(), Layout::Raw, Duration::ZERO);
        let mut listed: Vec<Object> = folder.list("", "").try_collect().await.unwrap();
        assert!(listed.pop().is_some_and(|link| link.name == "link" && link.is_unreadable));
        names.sort();
        assert!(listed.into_iter().map(|object| object.name).eq(names));
    }
}
