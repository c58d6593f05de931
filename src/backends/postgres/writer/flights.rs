//! Keeps several commits of a lane in flight on one session.
//!
//! The server processes them in order. A commit lands only if the commit before it did, because it compares the lane's
//! record with its own number. So the next commit can be sent before the last one is answered, which hides the round
//! trip. Invariant: answers are given in the order of commits. After a failure, no answer to a later commit counts. If
//! the server refused a commit, that commit and all later ones are tried again one by one. If the session is lost, all
//! of them report an error, and the caller sends them again.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::lane::Lane;
use super::pipeline::Failure;
use super::{Done, Job};
use crate::error::Error;
use crate::model::Commit;
use crate::source::Fut;

/// LIMIT: commits in flight. The second commit travels while the server makes the first one durable. A third would only
/// wait behind it.
pub const IN_FLIGHT: usize = 2;

/// A commit that was sent, or that waits for earlier ones.
struct Flight {
    commit: Arc<Commit>,
    done: Done,
    /// The server's answer, when it comes; `None` if the commit was not sent.
    answer: Option<Fut<'static, End>>,
    /// Whether all statements were sent. If so, the transaction ends, whether it succeeds or fails, and another commit
    /// may follow.
    whole: bool,
    out_of_sync: bool,
}

/// The result of a commit that was sent.
enum End {
    Landed,
    /// The commit did not land. A retry with no other commit in flight shows the reason, and can try another way to
    /// write the rows.
    Refused,
    /// The session is gone, and the result is unknown.
    Lost(Error),
}

/// Does the jobs of a lane until the channel is closed.
pub(super) async fn work(mut lane: Lane, mut jobs: mpsc::UnboundedReceiver<Job>) {
    let mut flights = VecDeque::new();
    loop {
        let job = tokio::select! {
            biased;
            end = oldest(&mut flights) => {
                settle(&mut lane, &mut flights, end).await;
                continue;
            }
            job = jobs.recv(), if flights.len() < IN_FLIGHT => job,
        };
        match job {
            None => {
                // The writer was dropped. Wait for the commits in flight before this task ends the session.
                for answer in flights.iter_mut().filter_map(|flight: &mut Flight| flight.answer.as_mut()) {
                    drop(answer.await);
                }
                return;
            }
            Some(Job::Commit(commit, done)) => {
                // Send nothing after a transaction that was left open: the commit would become part of it.
                let before = flights.iter().all(|flight| flight.whole).then_some(flights.len());
                let flight = send(&mut lane, commit, done, before).await;
                flights.push_back(flight);
            }
            Some(Job::Stage(changes, done)) => {
                while !flights.is_empty() {
                    let end = oldest(&mut flights).await;
                    settle(&mut lane, &mut flights, end).await;
                }
                drop(done.send(Box::pin(lane.stage(&changes)).await));
            }
        }
    }
}

/// Sends a commit. `before` is the number of earlier commits in flight; if it is `None`, only queues the commit.
async fn send(lane: &mut Lane, commit: Arc<Commit>, done: Done, before: Option<usize>) -> Flight {
    let sent = match before {
        Some(before) => Box::pin(lane.send_behind(&commit, before)).await,
        None => Ok(None),
    };
    // A commit that cannot be sent is tried again in its turn, and reports its error then.
    let Ok(Some(sent)) = sent else { return Flight { commit, done, answer: None, whole: false, out_of_sync: false } };
    let (whole, out_of_sync) = (sent.applied.is_ok(), sent.out_of_sync);
    let answer: Fut<'static, End> = Box::pin(async move {
        Ok(match sent.answer().await {
            Ok(()) => End::Landed,
            Err(Failure::Lost(error)) if !out_of_sync => End::Lost(error),
            Err(_) => End::Refused,
        })
    });
    Flight { commit, done, answer: Some(answer), whole, out_of_sync }
}

/// Waits for the answer to the oldest commit. Returns at once if that commit was not sent; waits forever if there is no
/// commit. Cancel-safe.
async fn oldest(flights: &mut VecDeque<Flight>) -> End {
    match flights.front_mut() {
        None => std::future::pending().await,
        Some(Flight { answer: Some(answer), .. }) => answer.await.unwrap_or_else(End::Lost),
        Some(Flight { answer: None, .. }) => End::Refused,
    }
}

/// Handles the answer to the oldest commit. After a refusal, that commit and all later ones are tried again one by one.
async fn settle(lane: &mut Lane, flights: &mut VecDeque<Flight>, end: End) {
    if matches!(end, End::Landed) {
        let Some(flight) = flights.pop_front() else { return };
        lane.landed(&flight.commit);
        drop(flight.done.send(Ok(())));
        return;
    }
    let (mut sent, mut out_of_sync) = (false, false);
    for (position, flight) in flights.iter_mut().enumerate() {
        sent |= flight.answer.is_some();
        out_of_sync |= flight.out_of_sync;
        if let (1.., Some(answer)) = (position, &mut flight.answer) {
            drop(answer.await);
        }
    }
    if sent {
        lane.clean_up(out_of_sync || matches!(end, End::Lost(_))).await;
    }
    let mut failed = if let End::Lost(error) = end { Some(error) } else { None };
    for flight in flights.drain(..) {
        let result = match failed.take() {
            None => Box::pin(lane.commit(&flight.commit)).await,
            Some(error) => Err(error),
        };
        if result.is_err() {
            failed = Some(Error::transient("write to the destination: the previous commit failed"));
        }
        drop(flight.done.send(result));
    }
}
