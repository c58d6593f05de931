//! Keeps the changes of a streamed transaction until it commits, in little memory.
//!
//! A few blocks stay in memory. The rest goes to a file in `state_dir` that is created without a name, or is unlinked
//! at once. So no file remains if the process dies. The spool stores each message of the server unchanged, with the xid
//! of its subtransaction. It also remembers the xids of rolled-back subtransactions, and skips their messages when
//! reading back.
//!
//! Invariant: a spool returns exactly the messages that were pushed and not rolled back, in that order. Every method
//! that waits is cancel-safe.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use driftless_core::disk_reserve;
use driftless_core::error::{Error, Result};
use tokio::task::JoinHandle;

/// LIMIT: size of one write or read, unless a single change is larger. A spool holds only a few such blocks in memory.
pub(super) const BLOCK: usize = 128 << 10;
/// Bytes before each message: its length and its xid.
const RECORD: usize = 8;

/// A write or read of one block, in progress.
type SpoolIoTask = JoinHandle<io::Result<(Arc<File>, Vec<u8>)>>;

/// The changes of one streamed transaction.
#[derive(Default)]
pub(super) struct TransactionSpool {
    dir: PathBuf,
    file: Option<Arc<File>>,
    /// Bytes in the file, including a block that is still being written.
    written: u64,
    /// Messages that are not in the file yet.
    unwritten: Vec<u8>,
    spare: Vec<u8>,
    work: Option<SpoolIoTask>,
    aborted: HashSet<u32, foldhash::fast::RandomState>,
}

impl TransactionSpool {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            ..Self::default()
        }
    }

    /// Appends a message of subtransaction `xid`.
    pub(super) fn push(&mut self, xid: u32, message: &[u8]) {
        let length =
            u32::try_from(message.len()).expect("a protocol frame must be smaller than 2 GiB");
        self.unwritten.extend_from_slice(&length.to_be_bytes());
        self.unwritten.extend_from_slice(&xid.to_be_bytes());
        self.unwritten.extend_from_slice(message);
    }

    /// Returns the number of bytes that are still in memory.
    pub(super) fn held(&self) -> usize {
        self.unwritten.len()
    }

    /// Marks subtransaction `xid` as rolled back; its changes are skipped.
    pub(super) fn abort(&mut self, xid: u32) {
        self.aborted.insert(xid);
    }

    /// Starts to write the bytes in memory to the disk. First waits for the write in progress.
    pub(super) async fn spill(&mut self) -> Result<()> {
        self.finish_write().await?;
        if self.unwritten.is_empty() {
            return Ok(());
        }
        let block = std::mem::replace(&mut self.unwritten, std::mem::take(&mut self.spare));
        let file = self.file.take();
        let dir = self.dir.clone();
        let at = self.written;
        self.written += block.len() as u64;
        self.work = Some(tokio::task::spawn_blocking(move || {
            let file = file.map_or_else(|| nameless(&dir).map(Arc::new), Ok)?;
            disk_reserve::write_all_at(&file, &block, at)?;
            Ok((file, block))
        }));
        Ok(())
    }

    /// Waits for the write in progress.
    async fn finish_write(&mut self) -> Result<()> {
        if let Some(mut block) = self.await_block("write").await?
            && block.capacity() <= 2 * BLOCK
        {
            block.clear();
            self.spare = block;
        }
        Ok(())
    }

    /// Waits for the write or read in progress, if there is one. Returns its block.
    async fn await_block(&mut self, what: &str) -> Result<Option<Vec<u8>>> {
        let Some(work) = &mut self.work else {
            return Ok(None);
        };
        let done = work.await;
        self.work = None;
        let (file, block) = done
            .unwrap_or_else(|_| {
                Err(io::Error::other(
                    "the thread that accesses the file has ended",
                ))
            })
            .map_err(|error| failed(what, &self.dir, error))?;
        self.file = Some(file);
        Ok(Some(block))
    }

    /// Finishes writing. Returns a reader that starts at the first change.
    pub(super) async fn read_back(&mut self) -> Result<SpoolReader> {
        self.finish_write().await?;
        self.spare = Vec::new();
        Ok(SpoolReader {
            spool: std::mem::take(self),
            at: 0,
            window: Vec::new(),
            read: 0,
        })
    }
}

/// Reads the changes of a spool back.
pub(super) struct SpoolReader {
    spool: TransactionSpool,
    /// The offset in the file at which the next read begins.
    at: u64,
    window: Vec<u8>,
    /// Bytes at the start of `window` that were returned or skipped.
    read: usize,
}

impl SpoolReader {
    /// Returns the next message that was not rolled back, if it is in memory. [`SpoolReader::pass`] moves to the following
    /// message.
    pub(super) fn peek(&mut self) -> Option<&[u8]> {
        loop {
            let rest = self.window.get(self.read..)?;
            let (length, xid) = header(rest)?;
            let whole = RECORD + length;
            if rest.len() < whole {
                return None;
            }
            if !self.spool.aborted.contains(&xid) {
                return self.window.get(self.read + RECORD..self.read + whole);
            }
            self.read += whole;
        }
    }

    /// Moves past the message that [`SpoolReader::peek`] returned.
    pub(super) fn pass(&mut self) {
        if let Some((length, _)) = self.window.get(self.read..).and_then(header) {
            self.read += RECORD + length;
        }
    }

    /// Loads more messages into memory, after [`SpoolReader::peek`] found none. Returns false at the end.
    pub(super) async fn refill(&mut self) -> Result<bool> {
        self.request_block();
        let block = self.spool.await_block("read").await?;
        let more = block.unwrap_or_else(|| std::mem::take(&mut self.spool.unwritten));
        if more.is_empty() {
            if self.read < self.window.len() {
                return Err(Error::bug(
                    "cannot read a streamed transaction back: the spool ends within a change",
                ));
            }
            return Ok(false);
        }
        self.window.drain(..self.read);
        self.read = 0;
        self.window.extend_from_slice(&more);
        // Read the next block while the caller works on this one.
        self.request_block();
        Ok(true)
    }

    /// Starts to read the next block, if there is one. Does nothing while another read is in progress.
    fn request_block(&mut self) {
        let at = self.at;
        let left = self.spool.written - self.at;
        let Some(file) = self.spool.file.take_if(|_| left > 0) else {
            return;
        };
        let size = usize::try_from(left).unwrap_or(BLOCK).min(BLOCK);
        self.at += size as u64;
        self.spool.work = Some(tokio::task::spawn_blocking(move || {
            let mut block = vec![0; size];
            file.read_exact_at(&mut block, at)?;
            Ok((file, block))
        }));
    }
}

fn header(rest: &[u8]) -> Option<(usize, u32)> {
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let xid = rest.first_chunk::<4>()?;
    Some((
        u32::from_be_bytes(*length) as usize,
        u32::from_be_bytes(*xid),
    ))
}

fn failed(what: &str, dir: &Path, error: io::Error) -> Error {
    let what = format!(
        "cannot {what} the file of a large transaction in {}: check that the disk has room and that driftless may \
         write there",
        dir.display()
    );
    Error::transient(what).because(error)
}

/// Creates a file without a name, for this process alone.
fn nameless(dir: &Path) -> io::Result<File> {
    if !dir.exists() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)?;
    }
    let mut options = File::options();
    options.read(true).write(true).mode(0o600);
    #[cfg(target_os = "linux")]
    {
        let unnamed = rustix::fs::OFlags::TMPFILE.bits().cast_signed();
        if let Ok(file) = options.clone().custom_flags(unnamed).open(dir) {
            return Ok(file);
        }
    }
    // For file systems without unnamed files: create a unique name, and remove it at once.
    let path = dir.join(format!(".spool-{}", uuid::Uuid::new_v4()));
    let file = options.create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn all(spool: &mut TransactionSpool) -> Vec<Vec<u8>> {
        let mut playback = spool.read_back().await.unwrap();
        let mut seen = Vec::new();
        loop {
            while let Some(message) = playback.peek() {
                seen.push(message.to_vec());
                playback.pass();
            }
            if !playback.refill().await.unwrap() {
                return seen;
            }
        }
    }

    #[tokio::test]
    async fn spool_returns_all_but_aborted_messages_in_order() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("made/when/needed");
        let mut spool = TransactionSpool::new(&dir);
        let mut expected = Vec::new();
        for n in 0..5_000u32 {
            // A few messages are larger than a block.
            let message = vec![n as u8; if n % 1000 == 7 { 3 * BLOCK } else { 200 }];
            spool.push(n % 3, &message);
            if n % 3 != 1 {
                expected.push(message);
            }
            if spool.held() >= BLOCK {
                spool.spill().await.unwrap();
                assert_eq!(
                    std::fs::read_dir(&dir).map_or(0, Iterator::count),
                    0,
                    "the file must have no name"
                );
            }
        }
        spool.abort(1);
        assert!(
            spool.written > 10 * BLOCK as u64,
            "the test must write to the disk"
        );
        assert!(all(&mut spool).await == expected);
    }

    #[tokio::test]
    async fn a_small_transaction_never_touches_the_disk() {
        let mut spool = TransactionSpool::new(Path::new("/dev/null/state"));
        spool.push(1, b"a");
        spool.push(2, b"");
        assert_eq!(all(&mut spool).await, [&b"a"[..], b""]);
    }

    #[tokio::test]
    async fn unwritable_directory_is_named() {
        let mut spool = TransactionSpool::new(Path::new("/dev/null/state"));
        spool.push(1, b"a");
        spool.spill().await.unwrap();
        let error = spool.spill().await.unwrap_err().to_string();
        assert!(error.contains("/dev/null/state"), "{error}");
    }
}
