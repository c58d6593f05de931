//! Lists the log files of a folder and of its subfolders, and reads their lines. Follows no symbolic link.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use driftless_core::error::{Error, Result};
use driftless_core::source::BoxedFuture;
use driftless_core::symlink_safe_path::SymlinkSafePath;
use driftless_core::timing_settings::wall_clock;
use jiff::civil::{Date, DateTime};
use rustix::fs::OFlags;
use twox_hash::XxHash64;

use crate::audit_codec;

/// Ends the names of the files that driftless writes. Those of Teleport begin a second earlier.
pub(crate) const OWN: &str = ".00:00:01.log";
/// The subfolders that belong to no server.
const OTHERS: [&str; 4] = ["playbacks", "records", "upload", "lost+found"];
/// LIMIT: bytes of a line that are read. No backend holds a larger event.
const LONGEST: u64 = 1 << 20;
/// Bytes in a [`fingerprint`]. That usually covers a whole event, with its random id.
const FINGERPRINTED: u64 = 1 << 10;
/// LIMIT: microseconds by which a server's clock may be ahead.
const SKEW: i64 = 600_000_000;

/// A file that Teleport searches, as it was listed.
pub(crate) struct AuditLogFile {
    /// Its path below the folder.
    pub(crate) name: String,
    /// Names the files that one writer fills, one day after the other.
    pub(crate) series: String,
    pub(crate) day: Date,
    pub(crate) size: u64,
    /// When it was last written, in microseconds since 1970.
    pub(crate) modified: u64,
    /// Whether its series has a later file.
    pub(crate) is_closed: bool,
}

#[derive(Default)]
pub(crate) struct LogFileListing {
    /// Sorted by series and day.
    pub(crate) files: Vec<AuditLogFile>,
    /// Compressed and renamed log files, and links.
    pub(crate) skipped: Vec<String>,
}

/// Runs `work` on a thread that may block.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> BoxedFuture<'static, T> {
    let panicked = |_| Error::bug("cannot use the log files: the task has panicked");
    Box::pin(async move { tokio::task::spawn_blocking(work).await.map_err(panicked)? })
}

/// Returns a function that turns an error of the system into "cannot `verb` `path`".
pub(crate) fn failed(verb: &'static str, path: impl AsRef<Path>) -> impl Fn(io::Error) -> Error {
    move |error| {
        let what = format!("cannot {verb} {}: {error}", path.as_ref().display());
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => {
                Error::refused(what + "; check the path, and its mount")
            }
            ErrorKind::PermissionDenied => {
                Error::refused(what + "; run driftless as a user with this permission")
            }
            ErrorKind::ReadOnlyFilesystem => {
                Error::refused(what + "; under systemd, add it to `ReadWritePaths=`")
            }
            ErrorKind::Other => Error::refused(what),
            _ => Error::transient(what),
        }
    }
}

pub(crate) fn list(root: &Path) -> Result<LogFileListing> {
    let mut found = LogFileListing::default();
    let mut folders = vec![String::new()];
    let today = audit_codec::day(wall_clock() + SKEW);
    while let Some(folder) = folders.pop() {
        let failed = failed("list", root.join(&folder));
        // Read all names before the first size, so that the size of a closed file is final.
        for entry in fs::read_dir(root.join(&folder))
            .and_then(io::Result::<Vec<_>>::from_iter)
            .map_err(&failed)?
        {
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata.map_err(&failed)?,
            };
            let file = entry.file_name().to_string_lossy().into_owned();
            let is_text = entry.file_name().to_str().is_some();
            let name = format!("{folder}{file}");
            match DateTime::strptime("%F.%T.log", &file) {
                _ if OTHERS.contains(&&*name) || file == "events.log" => {}
                _ if metadata.is_dir() && folder.is_empty() && is_text => folders.push(name + "/"),
                Ok(at) if metadata.is_file() && at.strftime("%F.%T.log").to_string() == file => {
                    // A file from a wrong clock must not close those that come after it.
                    let series = if Some(at.date()) > today {
                        name.clone()
                    } else {
                        format!("{folder}{}", at.time())
                    };
                    let modified = metadata
                        .modified()
                        .map_err(&failed)?
                        .duration_since(UNIX_EPOCH)
                        .unwrap_or_default();
                    let size = metadata.len();
                    let modified = modified.as_micros() as u64;
                    found.files.push(AuditLogFile {
                        name,
                        series,
                        day: at.date(),
                        size,
                        modified,
                        is_closed: true,
                    });
                }
                _ => found.skipped.extend(
                    (metadata.is_symlink() || file.contains(".log") || !is_text).then_some(name),
                ),
            }
        }
    }
    found
        .files
        .sort_unstable_by(|one, other| (&one.series, one.day).cmp(&(&other.series, other.day)));
    for last in found
        .files
        .chunk_by_mut(|one, next| one.series == next.series)
        .filter_map(<[_]>::last_mut)
    {
        last.is_closed = false;
    }
    Ok(found)
}

impl AuditLogFile {
    /// Opens the file for `read`. Fails with a transient error if the file is rewritten meanwhile, because the result
    /// could mix both versions.
    pub(crate) fn read<T>(
        &self,
        root: &Path,
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<T> {
        let file =
            SymlinkSafePath::find(root, &self.name).and_then(|entry| entry.open(OFlags::RDONLY));
        let read_one_version = |file| {
            let before = fingerprint(&file, self.size)?;
            let result = read(&file)?;
            let rewritten = || io::Error::new(ErrorKind::Interrupted, "it was rewritten meanwhile");
            if fingerprint(&file, self.size)? == before {
                Ok(result)
            } else {
                Err(rewritten())
            }
        };
        file.and_then(read_one_version)
            .map_err(failed("read", root.join(&self.name)))
    }

    /// Returns the lines of the opened `file` after `offset`, up to the listed size. A last line without its end
    /// counts only if nobody will write there again.
    pub(crate) fn lines<'f>(
        &self,
        mut file: &'f File,
        offset: u64,
    ) -> io::Result<LogLineReader<'f>> {
        file.seek(SeekFrom::Start(offset))?;
        let end = if self.is_closed && !self.name.ends_with(OWN) {
            self.size
        } else {
            end_of_lines(file, self.size)?
        };
        Ok(LogLineReader {
            reader: BufReader::new(file.take(end.saturating_sub(offset))),
            offset,
        })
    }
}

pub(crate) struct LogLineReader<'f> {
    reader: BufReader<io::Take<&'f File>>,
    /// The offset after the last line that was read.
    pub(crate) offset: u64,
}

impl LogLineReader<'_> {
    /// Returns the next line that is not empty.
    pub(crate) fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            let mut line = Vec::new();
            if self
                .reader
                .by_ref()
                .take(LONGEST)
                .read_until(b'\n', &mut line)?
                == 0
            {
                return Ok(None);
            }
            let skipped = if line.ends_with(b"\n") {
                0
            } else {
                self.reader.skip_until(b'\n')?
            };
            self.offset += (line.len() + skipped) as u64;
            // A power failure may leave zeros where the last lines were.
            let text = line[line.iter().take_while(|byte| **byte == 0).count()..].trim_ascii();
            if !text.is_empty() {
                return Ok(Some(text.to_vec()));
            }
        }
    }
}

fn bytes_before(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; offset.min(FINGERPRINTED) as usize];
    file.read_exact_at(&mut bytes, offset.saturating_sub(FINGERPRINTED))
        .map(|()| bytes)
}

/// Returns the offset after the last line break in the first `size` bytes.
pub(crate) fn end_of_lines(file: &File, mut size: u64) -> io::Result<u64> {
    loop {
        match bytes_before(file, size)?
            .iter()
            .rev()
            .take_while(|byte| **byte != b'\n')
            .count()
        {
            0 => return Ok(size),
            unfinished => size -= unfinished as u64,
        }
    }
}

/// Returns a hash of the bytes just before `offset`. It changes if the file is rewritten.
pub(crate) fn fingerprint(file: &File, offset: u64) -> io::Result<u64> {
    Ok(XxHash64::oneshot(0, &bytes_before(file, offset)?))
}
