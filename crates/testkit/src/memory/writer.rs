//! A connection to a memory sink: the staged changes, and the unanswered commits in the order of the calls.
//!
//! The sink applies the commits of a connection in order, whenever any future of the connection is polled. If the
//! connection breaks, the sink drops its staged changes and the commits that it has not applied. The next call opens a
//! new connection, under the same epoch. If the writer is dropped, the sink may still apply its unanswered commits
//! later.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeSelection, LaneClaim, LaneCommit, LaneRecord, PipelineId};
use driftless_core::sink::SinkWriter;
use driftless_core::source::BoxedFuture;

use crate::memory::MemorySink;
use crate::memory::faults::{CallOutcome, DecidedCall, FaultPoint};
use crate::memory::sink::MemorySinkState;

/// A commit that was sent, and has no answer yet.
#[derive(Clone)]
pub(super) struct UnansweredCommit {
    pub(super) pipeline: PipelineId,
    pub(super) lane: u16,
    pub(super) epoch: u64,
    pub(super) commit: Arc<LaneCommit>,
    pub(super) staged: Vec<Arc<ChangeSelection>>,
    /// Whether the commit was sent again without the changes that were staged for its first attempt.
    pub(super) lacks_stage: bool,
    /// The highest commit number that the engine had passed to the writer when this commit was sent.
    pub(super) highest_sent: u64,
    ticket: u64,
    call: DecidedCall,
}

impl UnansweredCommit {
    /// Copies the commit's changes, so that the commit no longer holds the engine's batches. A sink must release those
    /// batches when it answers, because the source waits for free batches.
    fn owned(self) -> Self {
        let number = self.commit.number;
        let changes = owned(&self.commit.changes);
        let forget = self.commit.forget.clone();
        let upto = self.commit.upto.clone();
        Self {
            commit: Arc::new(LaneCommit {
                number,
                changes,
                forget,
                upto,
            }),
            ..self
        }
    }
}

/// Copies changes into a batch that does not belong to the engine's pool.
fn owned(changes: &ChangeSelection) -> ChangeSelection {
    let mut copy = changes.clone();
    copy.compact();
    copy
}

#[derive(Default)]
pub(super) struct MemoryConnection {
    lost: bool,
    staged: Vec<Arc<ChangeSelection>>,
    sent: VecDeque<UnansweredCommit>,
    tickets: u64,
    answers: Vec<(u64, Result<()>)>,
}

impl MemorySinkState {
    pub(super) fn lose(&mut self, id: u64) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.lost = true;
        connection.staged.clear();
        for sent in connection.sent.drain(..) {
            let error = Error::transient("cannot commit to a memory sink: no answer came");
            connection.answers.push((sent.ticket, Err(error)));
        }
        self.faults.changed();
    }

    /// Processes the commits of connection `id` in order, until one must wait.
    fn pump(&mut self, id: u64, cx: &Context<'_>) {
        while let Some(sent) = self
            .connections
            .get_mut(&id)
            .and_then(|c| c.sent.front_mut())
        {
            if sent.call.poll(&mut self.faults, cx).is_pending() {
                return;
            }
            let sent = sent.clone();
            match sent.call.outcome {
                CallOutcome::Reject => self.lose(id),
                CallOutcome::Late => {
                    self.delayed.push(sent.owned());
                    self.lose(id);
                }
                CallOutcome::AnswerLost => {
                    let unanswered = self
                        .connections
                        .get(&id)
                        .map(|c| c.sent.clone())
                        .unwrap_or_default();
                    let fine = |sent: &UnansweredCommit| {
                        !matches!(sent.call.outcome, CallOutcome::Reject | CallOutcome::Late)
                    };
                    // After the first commit that fails, the later ones cannot be applied either: each needs its
                    // predecessor.
                    unanswered
                        .iter()
                        .take_while(|sent| fine(sent))
                        .all(|sent| self.land(sent, false).is_ok());
                    self.lose(id);
                }
                CallOutcome::Go | CallOutcome::Slow(_) | CallOutcome::Hold => {
                    let answer = self.land(&sent, false);
                    let failed = answer.is_err();
                    let connection = self
                        .connections
                        .get_mut(&id)
                        .expect("the connection was found above");
                    connection.sent.pop_front();
                    connection.answers.push((sent.ticket, answer));
                    if failed {
                        self.lose(id);
                    }
                    self.faults.changed();
                }
            }
        }
    }
}

pub(super) struct MemoryWriter {
    sink: MemorySink,
    pipeline: PipelineId,
    lane: u16,
    epoch: u64,
    connection: u64,
    /// Whether changes are staged that belong to no commit yet.
    staged: bool,
    /// The number of the last commit that had staged changes.
    with_stage: Option<u64>,
    /// The highest commit number that the engine has passed to this writer.
    highest_sent: u64,
}

impl MemoryWriter {
    pub(super) fn new(sink: MemorySink, claim: &LaneClaim, taken: &LaneRecord) -> Self {
        let connection = sink.lock().connect();
        let pipeline = claim.pipeline.clone();
        let lane = claim.lane;
        let epoch = taken.epoch;
        let highest_sent = taken.number;
        Self {
            sink,
            pipeline,
            lane,
            epoch,
            connection,
            staged: false,
            with_stage: None,
            highest_sent,
        }
    }

    /// Opens a new connection if the last one broke. Fails if the broken connection had staged changes, which are lost.
    fn reconnect(&mut self) -> Result<()> {
        let mut state = self.sink.lock();
        if state
            .connections
            .get(&self.connection)
            .is_some_and(|connection| !connection.lost)
        {
            return Ok(());
        }
        self.connection = state.connect();
        if std::mem::take(&mut self.staged) {
            return Err(Error::new(
                ErrorKind::StageLost,
                "cannot write to a memory sink: the staged changes were lost with the connection",
            ));
        }
        Ok(())
    }
}

impl Drop for MemoryWriter {
    fn drop(&mut self) {
        // Unanswered commits stay in flight. The sink may apply them at any later time, or never.
        let mut state = self.sink.lock();
        let sent = state
            .connections
            .remove(&self.connection)
            .map(|connection| connection.sent);
        let landing = sent
            .into_iter()
            .flatten()
            .filter(|sent| sent.call.outcome != CallOutcome::Reject);
        state.delayed.extend(landing.map(UnansweredCommit::owned));
    }
}

impl SinkWriter for MemoryWriter {
    fn stage<'a>(&'a mut self, changes: &'a Arc<ChangeSelection>) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let mut call = self.sink.lock().faults.begin(FaultPoint::Stage);
            poll_fn(|cx| call.poll(&mut self.sink.lock().faults, cx)).await;
            if !matches!(
                call.outcome,
                CallOutcome::Go | CallOutcome::Slow(_) | CallOutcome::Hold
            ) {
                self.sink.lock().lose(self.connection);
            }
            self.reconnect()?;
            call.refused("stage changes in a memory sink")?;
            self.staged = true;
            let mut state = self.sink.lock();
            let connection = state
                .connections
                .get_mut(&self.connection)
                .expect("`reconnect` has opened it");
            connection.staged.push(Arc::new(owned(changes)));
            Ok(())
        })
    }

    fn commit(&mut self, commit: Arc<LaneCommit>) -> BoxedFuture<'static, ()> {
        if let Err(error) = self.reconnect() {
            return Box::pin(async { Err(error) });
        }
        let sink = self.sink.clone();
        let id = self.connection;
        let number = commit.number;
        let mut state = sink.lock();
        let call = state.faults.begin(FaultPoint::Commit);
        let connection = state
            .connections
            .get_mut(&id)
            .expect("`reconnect` has opened it");
        connection.tickets += 1;
        let ticket = connection.tickets;
        let staged = std::mem::take(&mut connection.staged);
        let lacks_stage = !self.staged && self.with_stage == Some(number);
        if std::mem::take(&mut self.staged) {
            self.with_stage = Some(number);
        }
        self.highest_sent = self.highest_sent.max(number);
        let pipeline = self.pipeline.clone();
        let lane = self.lane;
        let epoch = self.epoch;
        let highest_sent = self.highest_sent;
        let sent = UnansweredCommit {
            pipeline,
            lane,
            epoch,
            commit,
            staged,
            lacks_stage,
            highest_sent,
            ticket,
            call,
        };
        connection.sent.push_back(sent);
        drop(state);
        Box::pin(poll_fn(move |cx| {
            let mut state = sink.lock();
            state.pump(id, cx);
            let Some(connection) = state.connections.get_mut(&id) else {
                return Poll::Ready(Err(Error::transient(
                    "cannot commit to a memory sink: the writer was dropped",
                )));
            };
            let answers = &mut connection.answers;
            if let Some(index) = answers.iter().position(|(answered, _)| *answered == ticket) {
                return Poll::Ready(answers.swap_remove(index).1);
            }
            state.faults.wait(cx);
            Poll::Pending
        }))
    }
}
