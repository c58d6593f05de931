//! The contract of a source, the side from which driftless copies.
//!
//! The changes of a source form one or more *partitions*, each with an order of its own. A partition can close and have
//! *children* that continue it, like the shards of a change stream. A *checkpoint* has a position in each partition.
//! The *head* is the checkpoint after the newest change, and the *tail* is the stream of changes.

use std::pin::Pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::batch_pool::BatchPool;
use crate::error::{Error, Result};
use crate::model::{ChangeBatch, Checkpoint, UnixMicros};

/// A boxed future that returns a [`Result`]. It costs one allocation per batch, and none per change.
pub type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Controls a source: reads its head, makes it keep its history, and opens its stream of changes.
pub trait Source: Send + Sync {
    /// Returns the source's newest checkpoint: the end of everything that was durable at the time of the call. Changes
    /// nothing at the source.
    ///
    /// A partition without records is at `Start`, which every checkpoint covers. A closed partition stays in the head
    /// until the engine may forget it. After the source has dropped a partition from the head, it must never list it
    /// again. Such a source must report a position in each child partition before it reports the parent's end.
    ///
    /// May block until the open [`ChangeStream`] of this source advances; keep polling that tail.
    fn head(&self) -> BoxedFuture<'_, Checkpoint>;

    /// Pins the source: reads its head, and makes the source keep its history after that head. A database creates the
    /// publication and the slot if they are missing or unusable. The setting `manage` can forbid that. On return, the
    /// source's [`crate::row_store::RowStore`] shows everything up to the pin. [`Source::tail`] brings everything after it.
    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint>;

    /// Pins the source again, for a stream that was pinned before. Works like [`Source::snapshot_position`], but leaves
    /// out new tables that the source cannot stream until an operator acts. [`Source::problem`] reports these tables.
    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        self.snapshot_position()
    }

    /// Returns the start of the history that the source still keeps for this pipeline, or `None` if the source cannot
    /// tell. A tail can start at this checkpoint, and every sink of the pipeline has reached it.
    fn kept(&self) -> BoxedFuture<'_, Option<Checkpoint>> {
        Box::pin(async { Ok(None) })
    }

    /// If the source has a journal, makes the journal keep every change after the pin `from`. The engine calls this
    /// before the copy starts or resumes. So the tail can start at `from` after a long copy, even if the source has
    /// discarded its own history in the meantime.
    fn keep<'a>(&'a self, _from: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Opens the stream of changes after `from`. First *proves* that the stream can start there. The source must still
    /// have the history after `from`, and must not have been told to forget it. `from` must have the same lineage as
    /// the source, and must not be beyond the head. If the proof fails, the error is
    /// [`crate::error::ErrorKind::PositionLost`].
    ///
    /// `from` has a position for every partition that was pinned. The source ignores the engine's own partitions, whose
    /// names begin with `!`, with one exception: a stream that blames [single tables](crate::error::Error::in_tables)
    /// must never fail because of [`Checkpoint::stale_tables`]. It may leave them out.
    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>>;

    /// Opens the stream of changes from now on, for a person to watch. It changes nothing at the source, leaves nothing
    /// there even if this process is killed, and takes nothing that the source's own application needs. The source must
    /// outlive it.
    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(async { Err(Error::config("cannot watch this kind of source")) })
    }

    /// Says that a snapshot position or a tail will probably be asked for within seconds, so that the source can log in
    /// meanwhile. Must not wait, and must change nothing at the source.
    fn connect_ahead(&self) {}

    /// Returns a problem of the source that an operator must solve, in one sentence, or `None` if there is no problem.
    /// While there is one, the pipeline continues but reports that it is not ready. Called once a second, so it must
    /// not ask a server.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Returns the names of the tables that the stream leaves out because of [`Source::problem`]. Must not ask a server.
    fn unfollowed(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether the history that the source keeps for this stream has reached half of its size limit. Called
    /// once a second, so it must not ask a server.
    fn is_near_limit(&self) -> bool {
        false
    }

    /// Returns the time of the snapshot position, if a tail that opens at `from` may bring changes from before it again.
    /// Must not ask a server.
    fn repeats_until(&self, _from: &Checkpoint) -> Option<UnixMicros> {
        None
    }

    /// Returns how often an open stream has lost its connection, and has gone on without an error. It counts before the
    /// first change that follows. Only a source without commit times must tell: it reads those changes late. Called for
    /// each batch, so it must not ask a server.
    fn reconnections(&self) -> u64 {
        0
    }

    /// Returns how a source that is polled gets its changes now; `None` if they arrive as they happen. Called once a
    /// second, so it must not ask a server.
    fn feed(&self) -> Option<PollingCaptureProfile> {
        None
    }
}

/// How a source that is polled gets its changes, with the RPO and the cost of that.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PollingCaptureProfile {
    /// What the source does.
    pub way: CaptureMethod,
    /// What its last head rests on, and so the lag.
    pub evidence: CompletenessEvidence,
    /// How long a change may stay unseen while all is well.
    pub delay_seconds: f64,
    /// An estimate of what the reads cost, in US dollars; `None` if they are free.
    pub dollars_a_month: Option<f64>,
    /// Whether a stream is known to serve its reader, which may still be far from the head. Only for this process.
    #[serde(skip)]
    pub is_answering: bool,
}

/// The ways to find changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaptureMethod {
    /// Read the change stream.
    Stream,
    /// The same, but other readers go first for some seconds.
    Paused,
    /// Compare the whole store in passes, which miss the states in between.
    Compare,
}

/// How a source knows that it has read everything, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompletenessEvidence {
    /// It has seen a later change, or the whole store.
    Observed,
    /// It has kept up with a stream that is quiet now.
    Estimated,
    /// It is in a quiet stretch of a stream, and changes may wait behind that.
    Unconfirmed,
}

impl PollingCaptureProfile {
    /// Returns `delay_seconds`.
    pub fn delay(self) -> Duration {
        Duration::try_from_secs_f64(self.delay_seconds).unwrap_or_default()
    }
}

/// Writes the predicate of a sentence about driftless.
impl std::fmt::Display for PollingCaptureProfile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let way = match self.way {
            CaptureMethod::Stream => "reads the stream",
            CaptureMethod::Paused => "pauses, so that the other readers of the stream go first",
            CaptureMethod::Compare => "compares the source in passes",
        };
        write!(f, "{way} (RPO about {:.0} s", self.delay_seconds.max(1.0))?;
        self.dollars_a_month
            .iter()
            .try_for_each(|dollars| write!(f, ", about ${:.0} a month", dollars.max(1.0)))?;
        f.write_str(")")
    }
}

/// The changes of a source since [`Source::spectate`]. They have no position, so after an error nothing can resume them.
pub trait ChangeObserver: Send {
    /// Waits for the next batch, which may be empty. Not cancel-safe.
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch>;
}

/// The [`ChangeObserver`] of a source whose snapshot position and tail leave no trace.
pub struct ChangeStreamObserver(Box<dyn ChangeStream>);

impl ChangeStreamObserver {
    /// LIMIT: bytes of changes that wait to be shown.
    const MEMORY: usize = 16 << 20;

    /// Follows `source` from a new snapshot position.
    pub async fn open(source: &dyn Source) -> Result<Box<dyn ChangeObserver>> {
        let from = source.snapshot_position().await?;
        let tail = source
            .tail(&from, &BatchPool::for_memory(Self::MEMORY))
            .await?;
        Ok(Box::new(Self(tail)))
    }
}

impl ChangeObserver for ChangeStreamObserver {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        self.0.next()
    }
}

/// The open stream of a source's changes. It has one owner and is not shared.
pub trait ChangeStream: Send {
    /// Waits for the next batch and returns it. Each partition's batches come in order. A partition with children
    /// reaches `End` before the first change of a child. If a batch ends within a source transaction, the next batch
    /// continues that transaction. A batch without changes means "nothing happened up to here" and is processed like
    /// any other.
    ///
    /// Cancel-safe: dropping the future loses nothing.
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch>;

    /// Tells the source that everything up to `upto` is durable in the sink, so that the source may forget it. `upto`
    /// is never beyond the frontier, the checkpoint that all lanes have passed. The call may be repeated.
    /// It must not wait for the source: a stopping process makes it, too.
    fn release<'a>(&'a mut self, upto: &'a Checkpoint) -> BoxedFuture<'a, ()>;
}
