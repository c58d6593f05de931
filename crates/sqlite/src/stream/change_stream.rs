//! The tail: passes empty batches to the thread that reads the file, and gets them back filled.
//!
//! The thread works only while it holds a batch. That is the backpressure: while the sink is slow, the thread does not
//! read the file. Its next read must then prove that nothing was missed, as after any other pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crossbeam_channel::{Receiver, Sender};
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint};
use driftless_core::source::{BoxedFuture, ChangeStream};
use tokio::sync::mpsc;

use crate::source::SqliteSourceHandle;
use crate::stream::stream_follower::EventLogFollower;

/// Delivers the changes of a SQLite backend. A separate thread reads them from the file.
pub(crate) struct SqliteChangeStream {
    pool: BatchPool,
    empty: Sender<ChangeBatch>,
    filled: mpsc::Receiver<Result<ChangeBatch>>,
    /// Whether the reading thread has been given a batch to fill, and has not returned it yet.
    asked: bool,
    stop: Arc<AtomicBool>,
    shared: SqliteSourceHandle,
}

impl SqliteChangeStream {
    pub(crate) fn start(
        follower: EventLogFollower,
        shared: SqliteSourceHandle,
        pool: &BatchPool,
    ) -> Result<Self> {
        let (empty, asks) = crossbeam_channel::bounded(1);
        let (answers, filled) = mpsc::channel(1);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        thread::Builder::new()
            .name("sqlite-tail".into())
            .spawn(move || run(follower, &asks, &answers, &stopped))
            .map_err(|error| {
                Error::transient("cannot start the thread that follows a SQLite file")
                    .because(error)
            })?;
        Ok(Self {
            pool: pool.clone(),
            empty,
            filled,
            asked: false,
            stop,
            shared,
        })
    }
}

fn run(
    mut follower: EventLogFollower,
    asks: &Receiver<ChangeBatch>,
    answers: &mpsc::Sender<Result<ChangeBatch>>,
    stop: &AtomicBool,
) {
    for batch in asks {
        let Some(answer) = follower.next(batch, stop).transpose() else {
            return;
        };
        if answers.blocking_send(answer).is_err() {
            return;
        }
    }
}

impl ChangeStream for SqliteChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async move {
            let ended =
                || Error::bug("cannot follow a SQLite backend: the reader thread has ended");
            if !self.asked {
                let batch = self.pool.take().await;
                // The thread is idle, and the channel has room for one batch. So this fails only if the thread has
                // ended.
                self.empty.try_send(batch).map_err(|_| ended())?;
                self.asked = true;
            }
            let answer = self.filled.recv().await.ok_or_else(ended)?;
            self.asked = false;
            answer
        })
    }

    /// Does nothing: Teleport trims the log by its own rules.
    fn release<'a>(&'a mut self, _upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

impl Drop for SqliteChangeStream {
    fn drop(&mut self) {
        // ORDERING: Relaxed: no other memory depends on the flag.
        self.stop.store(true, Ordering::Relaxed);
        // The tail no longer updates its position, so the source must not compute its head from that position.
        self.shared.lock().cursor = None;
    }
}
