//! The queue of work for a lane. It consists of a channel, and a notification that signals new work in the channel.
//!
//! An idle lane waits on the channel itself. A lane with a commit in flight waits for the sink's answer and for the
//! notification, so that it can collect new work meanwhile.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, TrySendError};
use driftless_core::error::{Error, Result};
use tokio::sync::Notify;

use crate::lane::lane_router::LaneWork;

/// The dispatcher's end of the queue.
#[derive(Debug)]
pub(crate) struct LaneQueueSender {
    sender: Sender<LaneWork>,
    wakeup: Arc<Notify>,
}

/// The lane's end of the queue.
#[derive(Debug)]
pub(crate) struct LaneQueueReceiver {
    pub(crate) receiver: Receiver<LaneWork>,
    /// Notified when work may have arrived.
    pub(crate) wakeup: Arc<Notify>,
}

/// Creates a queue into a lane, with room for `capacity` pieces of work.
pub(crate) fn inbox(capacity: usize) -> (LaneQueueSender, LaneQueueReceiver) {
    let (sender, receiver) = crossbeam_channel::bounded(capacity);
    let wakeup = Arc::new(Notify::new());
    (
        LaneQueueSender {
            sender,
            wakeup: Arc::clone(&wakeup),
        },
        LaneQueueReceiver { receiver, wakeup },
    )
}

impl LaneQueueSender {
    /// Passes work to the lane.
    ///
    /// # Errors
    /// Stopped, if the lane has ended; the lane reports its own error. Bug, if the queue is full: it has room for every
    /// batch of the pool, plus some marks.
    pub(crate) fn give(&self, work: LaneWork) -> Result<()> {
        self.sender.try_send(work).map_err(|error| match error {
            TrySendError::Disconnected(_) => Error::stopped(),
            TrySendError::Full(_) => {
                Error::bug("cannot pass work to a lane: its queue is full, although the queue is sized for all batches")
            }
        })?;
        self.wakeup.notify_one();
        Ok(())
    }
}
