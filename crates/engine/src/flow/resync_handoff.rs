//! Passes rows from the comparer to the loop that feeds the lanes. The *comparer* reads both stores during a resync or
//! repair.
//!
//! The comparer opens a [`ChangedKeyWindow`], which records the keys that the tail changes. Then the comparer reads
//! rows, and gives the loop these rows and the source's head. The loop passes the tail's changes to the lanes up to
//! that head. It then closes the window, writes the rows whose keys did not change, and tells the comparer which rows
//! to reread.

use std::collections::HashSet;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, Checkpoint, PartitionId, Position};
use driftless_core::telemetry::wait_registry::waiting;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use crate::flow::changed_key_window::{ChangedKeyWindow, ConcurrentRowChange};
use crate::flow::lane_dispatcher::LaneDispatcher;

/// A request of the comparer.
enum ResyncRequest {
    /// Open this window, which records from now on which keys the tail changes.
    Open(ChangedKeyWindow, oneshot::Sender<()>),
    /// Write these rows once the lanes have received the tail up to `until`. The answer has the indices of rows to read
    /// again.
    Write {
        until: Checkpoint,
        rows: ChangeBatch,
        answer: oneshot::Sender<Vec<u32>>,
    },
    /// Commit these positions after all rows that were written before. The answer comes when they are durable in every
    /// lane.
    Entries {
        forget: Vec<PartitionId>,
        upto: Vec<(PartitionId, Position)>,
        answer: oneshot::Sender<()>,
    },
    /// Answer once this dispatch is durable in every lane.
    Recorded {
        seq: u64,
        answer: oneshot::Sender<()>,
    },
}

/// Holds the comparer's request. There is at most one at a time.
#[derive(Default)]
pub(crate) struct ResyncHandoff {
    request: Mutex<Option<ResyncRequest>>,
    placed: Notify,
}

impl ResyncHandoff {
    pub(crate) async fn open(&self, window: ChangedKeyWindow) -> Result<()> {
        self.ask(|answer| ResyncRequest::Open(window, answer)).await
    }

    /// Writes rows once the lanes have received the tail up to `until`. Returns the indices of rows to read again.
    pub(crate) async fn write(&self, until: Checkpoint, rows: ChangeBatch) -> Result<Vec<u32>> {
        let answer = self.ask(|answer| ResyncRequest::Write {
            until,
            rows,
            answer,
        });
        waiting("the changes that were made during the comparison", answer).await
    }

    /// Makes every lane remove the partitions in `forget` and commit the positions in `upto`. Returns when both are
    /// durable.
    pub(crate) async fn edit_checkpoint(
        &self,
        forget: Vec<PartitionId>,
        upto: Vec<(PartitionId, Position)>,
    ) -> Result<()> {
        let answer = self.ask(|answer| ResyncRequest::Entries {
            forget,
            upto,
            answer,
        });
        waiting(
            "the destination to write the result of the comparison",
            answer,
        )
        .await
    }

    /// Waits until the comparer has a request.
    pub(crate) async fn placed(&self) {
        self.placed.notified().await;
    }

    /// Handles the request, if there is one and it can be handled now.
    pub(crate) fn serve(&self, dispatcher: &mut LaneDispatcher) -> Result<()> {
        let mut slot = self.lock();
        let due = match slot.as_ref() {
            None => false,
            Some(ResyncRequest::Write { until, .. }) => {
                dispatcher.routed().covers(&until.tail()) && !dispatcher.is_open()
            }
            Some(ResyncRequest::Recorded { seq, .. }) => dispatcher.frontier().has_passed(*seq),
            Some(ResyncRequest::Open(..)) => true,
            Some(ResyncRequest::Entries { .. }) => !dispatcher.is_open(),
        };
        let Some(request) = slot.take_if(|_| due) else {
            return Ok(());
        };
        drop(slot);
        // If an answer cannot be sent, ignore that: the comparer has ended.
        match request {
            ResyncRequest::Open(window, answer) => {
                dispatcher.window = Some(window);
                answer.send(()).unwrap_or_default();
            }
            ResyncRequest::Write { rows, answer, .. } => {
                let again = close_window(dispatcher, rows)?;
                drop(answer.send(again));
            }
            ResyncRequest::Entries {
                forget,
                upto,
                answer,
            } => {
                let seq = dispatcher.edit_checkpoint(&forget, &upto)?;
                *self.lock() = Some(ResyncRequest::Recorded { seq, answer });
            }
            ResyncRequest::Recorded { answer, .. } => answer.send(()).unwrap_or_default(),
        }
        Ok(())
    }

    /// Hands the request to the loop that feeds the lanes, and returns a future of the answer. The request is handed
    /// over at once, even if the future is never polled.
    fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ResyncRequest,
    ) -> impl Future<Output = Result<T>> {
        let (sender, answer) = oneshot::channel();
        let before = self.lock().replace(request(sender));
        assert!(
            before.is_none(),
            "the comparer must wait for the answer to its last request"
        );
        self.placed.notify_one();
        async move { answer.await.map_err(|_| Error::stopped()) }
    }

    fn lock(&self) -> MutexGuard<'_, Option<ResyncRequest>> {
        self.request.lock()
    }
}

fn close_window(dispatcher: &mut LaneDispatcher, mut rows: ChangeBatch) -> Result<Vec<u32>> {
    let window = dispatcher.window.take().unwrap_or_default();
    let mut keep = Vec::new();
    let mut again = Vec::new();
    let mut patched = HashSet::new();
    for (index, row) in rows.rows().enumerate() {
        match window.row_state(&row.table.name, row.key) {
            ConcurrentRowChange::Clean => keep.push(index as u32),
            ConcurrentRowChange::Patched if row.op == ChangeOp::Put => {
                keep.push(index as u32);
                patched.insert(row.key.to_vec());
            }
            ConcurrentRowChange::Superseded => {}
            ConcurrentRowChange::Patched | ConcurrentRowChange::Again => again.push(index as u32),
        }
    }
    for patch in window
        .patches
        .rows()
        .filter(|patch| patched.contains(patch.key))
    {
        keep.push(rows.len() as u32);
        let table = rows.table(patch.table);
        rows.push(patch.op, false, table, patch.key, patch.body, patch.at);
    }
    // These rows enter the stream as one unit.
    rows.resume_at(Position::End);
    if !keep.is_empty() {
        dispatcher.picked(rows, keep)?;
    }
    Ok(again)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::model::ChangePositionScheme;

    use super::*;
    use crate::flow::commit_frontier::CommitFrontier;
    use crate::lane::lane_progress::LaneProgress;
    use crate::lane::lane_queue::inbox;
    use crate::lane::lane_router::LaneWork;

    fn tail_batch(key: &str, to: u8) -> ChangeBatch {
        let mut batch = ChangeBatch::unpooled();
        batch.begin(
            &PartitionId::new("p"),
            Position::at([to - 1]),
            ChangePositionScheme::Ordinal,
        );
        let table = batch.table(&Arc::default());
        batch.push(ChangeOp::Delete, false, table, key.as_bytes(), b"", 0);
        batch.resume_at(Position::at([to]));
        batch
    }

    #[tokio::test]
    async fn repair_rows_wait_for_the_head_and_skip_touched_keys() {
        let (feeder, work) = inbox(8);
        let frontier = CommitFrontier::new(vec![LaneProgress::default()], Checkpoint::default());
        let mut dispatcher = LaneDispatcher::new(vec![feeder], frontier, None);
        let handoff = ResyncHandoff::default();
        let comparer = async {
            handoff.open(ChangedKeyWindow::default()).await.unwrap();
            let mut rows = ChangeBatch::unpooled();
            rows.begin(
                &PartitionId::new("!repair"),
                Position::Start,
                ChangePositionScheme::Key,
            );
            let table = rows.table(&Arc::default());
            rows.push(ChangeOp::Put, false, table, b"a", b"old", 0);
            rows.push(ChangeOp::Put, false, table, b"b", b"value", 0);
            let until = [(PartitionId::new("p"), Position::at([2]))]
                .into_iter()
                .collect();
            handoff.write(until, rows).await.unwrap()
        };
        let feeder = async {
            handoff.placed().await;
            handoff.serve(&mut dispatcher).unwrap();
            handoff.placed().await;
            handoff.serve(&mut dispatcher).unwrap();
            dispatcher.batch(tail_batch("a", 1)).unwrap();
            handoff.serve(&mut dispatcher).unwrap();
            assert_eq!(
                std::iter::from_fn(|| work.receiver.try_recv().ok()).count(),
                1,
                "the row waits until the tail has passed the head"
            );
            dispatcher.batch(tail_batch("c", 2)).unwrap();
            handoff.serve(&mut dispatcher).unwrap();
        };
        let (again, ()) = tokio::join!(comparer, feeder);
        assert!(again.is_empty());
        let Some(LaneWork::Share(share)) =
            std::iter::from_fn(|| work.receiver.try_recv().ok()).last()
        else {
            panic!("the row must reach the lane")
        };
        assert_eq!(share.picks.as_deref(), Some(&[1u32][..]));
    }
}
