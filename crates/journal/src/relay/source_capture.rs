//! The capture is the only reader of a source. It passes the source's batches to the ring (the newest batches in
//! memory) and to the appender (which writes the journal), and tells the source what it may forget.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{Checkpoint, PartitionId};
use driftless_core::source::{BoxedFuture, ChangeStream, Source};

use super::excluded_tables::{ExcludedTables, TableNames};
use super::head_observer::SourceHeadObserver;
use super::journal_appender::AppendRequest;
use super::shared_capture_state::SharedCaptureState;

/// LIMIT: how often the capture requests the source's head, as a multiple of `TaskPeriods::tick`. It asks only while the
/// journal tracks ended partitions. Once the head no longer lists such a partition, the journal may forget it.
const HEAD_EVERY: u32 = 10;

/// Reads the source until the source or the appender fails, or the capture is stopped. After a failure, every follower
/// gets the error.
pub(super) async fn run(
    source: Arc<dyn Source>,
    tail: Box<dyn ChangeStream>,
    hub: Arc<SharedCaptureState>,
    requests: Sender<AppendRequest>,
    left_out: Arc<ExcludedTables>,
    observer: Option<Arc<SourceHeadObserver>>,
    tick: Duration,
) {
    let observer = observer.as_deref();
    if let Err(error) = follow(&*source, tail, &hub, &requests, &left_out, observer, tick).await {
        left_out.blame(&error);
        hub.fail(&error);
    }
}

/// A running request for the source's head, with the partitions that had ended before the request.
type PendingHeadRequest<'s> = (Vec<PartitionId>, BoxedFuture<'s, Checkpoint>);

async fn await_head(head_request: &mut Option<PendingHeadRequest<'_>>) -> Result<Checkpoint> {
    match head_request {
        Some((_, head)) => head.await,
        None => std::future::pending().await,
    }
}

async fn follow(
    source: &dyn Source,
    mut tail: Box<dyn ChangeStream>,
    hub: &SharedCaptureState,
    requests: &Sender<AppendRequest>,
    left_out: &ExcludedTables,
    observer: Option<&SourceHeadObserver>,
    tick: Duration,
) -> Result<()> {
    let mut releases = hub.releases();
    let mut look = tokio::time::interval(tick);
    releases.mark_changed();
    let mut head_request: Option<PendingHeadRequest<'_>> = None;
    let mut looks: u32 = 0;
    let mut returning = pin!(left_out.returning(source, hub, tick));
    let mut returned = None;
    let mut is_open = false;
    loop {
        if let Some(tables) = returned.take_if(|_| !is_open) {
            left_out
                .next
                .lock()
                .retain(|name| !TableNames::contains(&tables, name));
            return Err(Error::new(
                ErrorKind::StageLost,
                "some tables come back into the journal",
            ));
        }
        tokio::select! {
            biased;
            tables = &mut returning, if returned.is_none() => returned = Some(tables),
            changed = releases.changed() => {
                changed.map_err(|_| Error::bug("cannot capture the source: the shared state was dropped"))?;
                let upto = releases.borrow_and_update().clone();
                tail.release(&upto).await?;
            }
            _ = look.tick() => {
                hub.set_near_limit(source.is_near_limit());
                if hub.has_ended() {
                    return Ok(());
                }
                looks += 1;
                if head_request.is_none() && looks.is_multiple_of(HEAD_EVERY) {
                    let ended = hub.listed_ends();
                    head_request = (!ended.is_empty()).then(|| (ended, source.head()));
                }
            }
            head = await_head(&mut head_request) => {
                // Ignore an error: if the source does not answer, its tail reports that.
                if let (Some((ended, _)), Ok(head)) = (head_request.take(), head) {
                    hub.note_unlisted(&head, ended);
                }
            }
            batch = tail.next() => {
                let batch = Arc::new(batch?);
                is_open = batch.is_open();
                if let Some(observer) = observer {
                    observer.note_batch(&batch);
                }

                let number = hub.push(Arc::clone(&batch));
                let gone = |_| Error::transient("cannot capture the source: the journal's writer has stopped");
                // This never blocks. The number of batches in the pool limits what the channel holds.
                requests.send(AppendRequest::Batch(number, batch)).map_err(gone)?;
            }
        }
    }
}
