//! The flusher thread writes frames to the disk while the appender thread encodes the next frames.
//!
//! Invariant: the flusher writes only frames that were collected before the call of [`FlushThread::begin`]. So each write
//! ends exactly at the end of a batch, and the appender knows which batch.

use std::io;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use driftless_core::error::{Error, Result};

use crate::JournalWriter;

/// LIMIT: the assumed speed of packing (compression), in bytes per second. On a faster disk, packing saves no time.
const PACKING: f64 = 400e6;
/// LIMIT: the flusher measures the disk's speed only on writes of at least this many bytes. In smaller writes, the
/// fsync takes most of the time.
const MEASURABLE_BYTES: usize = 1 << 20;

/// A thread that writes to the disk.
pub(super) struct FlushThread {
    go: Option<Sender<()>>,
    results: Receiver<Result<u64>>,
    busy: bool,
    thread: Option<JoinHandle<()>>,
}

impl Drop for FlushThread {
    fn drop(&mut self) {
        self.go = None;
        // Wait until the thread has finished its write. Ignore a panic: `ended` reports it.
        self.thread
            .take()
            .map(JoinHandle::join)
            .transpose()
            .map_or_else(drop, drop);
    }
}

impl FlushThread {
    pub(super) fn start(writer: &JournalWriter) -> io::Result<Self> {
        let (go, started) = bounded::<()>(1);
        let (answer, results) = bounded(1);
        let writer = writer.clone();
        let work = move || {
            while started.recv().is_ok() && answer.send(put(&writer)).is_ok() {}
        };
        let thread = std::thread::Builder::new()
            .name("journal-disk".into())
            .spawn(work)?;
        Ok(Self {
            go: Some(go),
            results,
            busy: false,
            thread: Some(thread),
        })
    }

    /// Starts to write the frames that [`JournalWriter::take`] has collected.
    pub(super) fn begin(&mut self) {
        assert!(!self.busy, "the previous write must have ended");
        self.busy = true;
        // Ignore an error: if the thread is gone, `ended` reports that.
        self.go
            .iter()
            .for_each(|go| go.send(()).unwrap_or_default());
    }

    pub(super) fn is_busy(&self) -> bool {
        self.busy
    }

    /// Returns the receiver for the result of a write. Pass that result to [`FlushThread::ended`].
    pub(super) fn results(&self) -> &Receiver<Result<u64>> {
        &self.results
    }

    /// Marks the flusher as idle, and returns whether the write succeeded. `received` comes from [`FlushThread::results`].
    pub(super) fn ended(
        &mut self,
        received: Result<Result<u64>, crossbeam_channel::RecvError>,
    ) -> Result<()> {
        self.busy = false;
        received
            .map_err(|_| Error::bug("cannot write to the journal: its disk thread has panicked"))?
            .map(drop)
    }

    /// Waits for the write that is under way, if there is one, and returns how it ended.
    pub(super) fn wait(&mut self) -> Result<()> {
        if !self.busy {
            return Ok(());
        }
        let received = self.results.recv();
        self.ended(received)
    }
}

/// Writes the collected frames, and measures how fast the disk is.
fn put(writer: &JournalWriter) -> Result<u64> {
    let bytes = writer.under_way();
    let began = Instant::now();
    let last = writer.put()?;
    if bytes >= MEASURABLE_BYTES {
        writer.disk_is_quick(bytes as f64 / began.elapsed().as_secs_f64() > PACKING);
    }
    Ok(last)
}
