//! A pool with a fixed number of batch buffers, which creates the backpressure.
//!
//! A *batch* holds consecutive changes of a source. To read further, a source needs an empty batch. So the pool limits
//! the memory for changes in flight. A batch returns to the pool when the last lane has committed its share of the
//! batch. This is the only way in which a slow sink slows down its source.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::{BatchBuffers, BufferRecycler, ChangeBatch};

/// LIMIT: the least memory that is counted for a batch, in bytes.
const SMALL: usize = 4 << 10;

/// Hands out empty batches. Clones share one pool and are cheap.
#[derive(Clone)]
pub struct BatchPool(Arc<BatchPoolInner>);

struct BatchPoolInner {
    credits: Semaphore,
    /// Room for the copies that [`BatchPool::compact`] makes, in units of [`SMALL`] bytes.
    small: Arc<Semaphore>,
    spare_in: Sender<BatchBuffers>,
    spare_out: Receiver<BatchBuffers>,
    batch_bytes: usize,
    count: usize,
}

impl BatchPool {
    /// Creates a pool of `count` batches. Each is filled up to about `batch_bytes` bytes.
    pub fn new(count: usize, batch_bytes: usize) -> Self {
        let (spare_in, spare_out) = crossbeam_channel::bounded(count);
        let small = Arc::new(Semaphore::new(count * batch_bytes / 4 / SMALL));
        Self(Arc::new(BatchPoolInner {
            credits: Semaphore::new(count),
            small,
            spare_in,
            spare_out,
            batch_bytes,
            count,
        }))
    }

    /// Creates a pool that limits the changes in flight to `memory` bytes. Half of the memory is for batches, the other
    /// half for the requests that sinks build from them. A batch is filled to at most 1 MiB, far less than a commit.
    /// The pool budgets twice the fill size for each batch, because buffers grow by doubling.
    pub fn for_memory(memory: usize) -> Self {
        let half = memory / 2;
        let batch_bytes = (half / 16).clamp(16 << 10, 1 << 20);
        Self::new((half / (2 * batch_bytes)).clamp(4, 64), batch_bytes)
    }

    /// Returns the size in bytes at which a source should stop filling a batch. A single larger change gets a batch of
    /// its own.
    pub fn batch_bytes(&self) -> usize {
        self.0.batch_bytes
    }

    /// Waits for an empty batch.
    pub async fn take(&self) -> ChangeBatch {
        let permit = self
            .0
            .credits
            .acquire()
            .await
            .expect("the pool's semaphore is never closed");
        permit.forget();
        let buffers = self.0.spare_out.try_recv().unwrap_or_default();
        ChangeBatch::with_buffers(
            buffers,
            Some(Arc::clone(&self.0) as Arc<dyn BufferRecycler>),
        )
    }

    /// Returns `batch`, or a copy without spare room if the pool runs low. A far sink holds each batch for a round trip,
    /// and a few dozen small transactions would use up the pool. All copies take an eighth of the pool's memory.
    pub fn compact(&self, batch: ChangeBatch) -> ChangeBatch {
        let bytes = batch.bytes() + 128 * batch.len();
        if self.free() > self.count() / 2 || bytes > self.batch_bytes() / 4 {
            return batch;
        }
        let Ok(room) = Arc::clone(&self.0.small).try_acquire_many_owned((bytes / SMALL + 1) as u32)
        else {
            return batch;
        };
        let mut copy = ChangeBatch::with_buffers(BatchBuffers::default(), Some(Arc::new(room)));
        copy.copy_from(&batch);
        copy
    }

    /// Returns how many batches can be in use, with the copies of [`BatchPool::compact`].
    pub fn most(&self) -> usize {
        self.count() + self.count() * self.batch_bytes() / 4 / SMALL
    }

    /// Returns how many batches the pool has, free or in use.
    pub fn count(&self) -> usize {
        self.0.count
    }

    /// Returns how many batches are free.
    pub fn free(&self) -> usize {
        self.0.credits.available_permits()
    }
}

impl BufferRecycler for OwnedSemaphorePermit {
    fn recycle(&self, _: BatchBuffers) {}
}

impl BufferRecycler for BatchPoolInner {
    fn recycle(&self, buffers: BatchBuffers) {
        // Drop a buffer that grew for one large change. Otherwise each buffer of the pool could stay as large as the
        // largest change so far.
        let buffers = if buffers.capacity() > 2 * self.batch_bytes {
            BatchBuffers::default()
        } else {
            buffers
        };
        // If the channel is full, the pool has enough buffers, and this one is dropped.
        drop(self.spare_in.try_send(buffers));
        self.credits.add_permits(1);
    }
}
