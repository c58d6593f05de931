//! Keeps several commits of a lane in flight on one session.
//!
//! The server processes the commits in order. A commit lands (is applied) only if the previous commit has landed,
//! because each commit checks the commit number in the lane's record. So the next commit can be sent before the last
//! one is answered, which hides the round trip. Invariant: the caller gets the results in the order of the commits.
//! After a commit fails, the server's answers to later commits are ignored. If the server refused the commit, the lane
//! retries it and all later commits one by one. If the session is lost, all commits in flight fail, and the caller
//! sends them again.

use std::collections::VecDeque;
use std::sync::Arc;

use driftless_core::error::Error;
use driftless_core::model::LaneCommit;
use driftless_core::source::BoxedFuture;
use tokio::sync::mpsc;

use super::commit_protocol::PostgresLaneWriter;
use super::statement_pipeline::TransactionFailure;
use super::{JobResultSender, WriterJob};

/// LIMIT: commits in flight. The second commit is sent while the server makes the first one durable. A third commit
/// would only wait: one full commit is larger than TCP's window.
pub(crate) const IN_FLIGHT: usize = 2;

/// A commit that was sent, or that waits for earlier ones.
struct InFlightCommit {
    commit: Arc<LaneCommit>,
    done: JobResultSender,
    /// The server's answer, when it comes; `None` if the commit was not sent.
    answer: Option<BoxedFuture<'static, SentCommitOutcome>>,
    /// Whether all statements of the commit were sent. Then its transaction is sure to end, with success or failure, so
    /// the lane may already send the next commit.
    whole: bool,
    out_of_sync: bool,
}

/// The result of a commit that was sent.
enum SentCommitOutcome {
    Landed,
    /// The commit did not land. The lane retries it with no other commit in flight, to learn the reason and perhaps
    /// write the rows in another way.
    Refused,
    /// The session is gone, and the result is unknown.
    Lost(Error),
}

/// Runs the jobs of a lane until the channel is closed.
pub(super) async fn work(
    mut lane: PostgresLaneWriter,
    mut jobs: mpsc::UnboundedReceiver<WriterJob>,
) {
    lane.warm_up().await;
    let mut flights = VecDeque::new();
    loop {
        let job = tokio::select! {
            biased;
            end = oldest_answer(&mut flights) => {
                handle_answer(&mut lane, &mut flights, end).await;
                continue;
            }
            job = jobs.recv(), if flights.len() < IN_FLIGHT => job,
        };
        match job {
            None => {
                // The writer was dropped. Wait for the commits in flight before this task ends the session.
                for answer in flights
                    .iter_mut()
                    .filter_map(|flight: &mut InFlightCommit| flight.answer.as_mut())
                {
                    drop(answer.await);
                }
                return;
            }
            Some(WriterJob::Commit(commit, done)) => {
                // Send nothing after a transaction that was left open: the commit would become part of it.
                let before = flights
                    .iter()
                    .all(|flight| flight.whole)
                    .then_some(flights.len());
                let flight = send(&mut lane, commit, done, before).await;
                flights.push_back(flight);
            }
            Some(WriterJob::Stage(changes, done)) => {
                while !flights.is_empty() {
                    let end = oldest_answer(&mut flights).await;
                    handle_answer(&mut lane, &mut flights, end).await;
                }
                drop(done.send(Box::pin(lane.stage(&changes)).await));
            }
        }
    }
}

/// Sends a commit. `before` is the number of earlier commits in flight. If `before` is `None`, sends nothing: the
/// commit then waits until the earlier commits are answered.
async fn send(
    lane: &mut PostgresLaneWriter,
    commit: Arc<LaneCommit>,
    done: JobResultSender,
    before: Option<usize>,
) -> InFlightCommit {
    let sent = match before {
        Some(before) => Box::pin(lane.send_pipelined(&commit, before)).await,
        None => Ok(None),
    };
    // If the commit cannot be sent now, it is retried after the earlier commits, and reports its error then.
    let Ok(Some(sent)) = sent else {
        return InFlightCommit {
            commit,
            done,
            answer: None,
            whole: false,
            out_of_sync: false,
        };
    };
    let whole = sent.applied.is_ok();
    let out_of_sync = sent.out_of_sync;
    let answer: BoxedFuture<'static, SentCommitOutcome> = Box::pin(async move {
        Ok(match sent.answer().await {
            Ok(()) => SentCommitOutcome::Landed,
            Err(TransactionFailure::Lost(error)) if !out_of_sync => SentCommitOutcome::Lost(error),
            Err(_) => SentCommitOutcome::Refused,
        })
    });
    InFlightCommit {
        commit,
        done,
        answer: Some(answer),
        whole,
        out_of_sync,
    }
}

/// Waits for the answer to the oldest commit. Returns at once if that commit was not sent; waits forever if there is no
/// commit. Cancel-safe.
async fn oldest_answer(flights: &mut VecDeque<InFlightCommit>) -> SentCommitOutcome {
    match flights.front_mut() {
        None => std::future::pending().await,
        Some(InFlightCommit {
            answer: Some(answer),
            ..
        }) => answer.await.unwrap_or_else(SentCommitOutcome::Lost),
        Some(InFlightCommit { answer: None, .. }) => SentCommitOutcome::Refused,
    }
}

/// Handles the answer to the oldest commit. After a refusal, that commit and all later ones are tried again one by one.
async fn handle_answer(
    lane: &mut PostgresLaneWriter,
    flights: &mut VecDeque<InFlightCommit>,
    end: SentCommitOutcome,
) {
    if matches!(end, SentCommitOutcome::Landed) {
        let Some(flight) = flights.pop_front() else {
            return;
        };
        lane.landed(&flight.commit);
        drop(flight.done.send(Ok(())));
        return;
    }
    let mut sent = false;
    let mut out_of_sync = false;
    for (position, flight) in flights.iter_mut().enumerate() {
        sent |= flight.answer.is_some();
        out_of_sync |= flight.out_of_sync;
        if let (1.., Some(answer)) = (position, &mut flight.answer) {
            drop(answer.await);
        }
    }
    if sent {
        lane.clean_up(out_of_sync || matches!(end, SentCommitOutcome::Lost(_)))
            .await;
    }
    let mut failed = if let SentCommitOutcome::Lost(error) = end {
        Some(error)
    } else {
        None
    };
    for flight in flights.drain(..) {
        let result = match failed.take() {
            None => Box::pin(lane.commit(&flight.commit)).await,
            Some(error) => Err(error),
        };
        if result.is_err() {
            failed = Some(Error::transient(
                "cannot write to the destination: the previous commit failed",
            ));
        }
        drop(flight.done.send(result));
    }
}
