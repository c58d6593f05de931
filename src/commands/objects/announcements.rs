//! The recordings that audit events have announced, until they are copied.
//!
//! The queue is only in memory. After a restart, or if it overflows, a full listing finds what it has lost.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::backoff;
use crate::engine::clock::{Clock as _, RealClock};
use crate::model::Micros;
use crate::objects::layout::is_session;

/// The pauses before further looks at a session. Teleport writes thumbnails and summaries after the announcement.
const AGAIN: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(600)];
/// LIMIT: looks in the queue, which take 3 MB. Further looks at a session may take half of it.
const MOST: usize = 20_000;

/// One look at the objects of a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Look {
    due: Instant,
    /// The session's id.
    pub(super) session: String,
    /// When the announcement arrived.
    announced: Micros,
    /// Number of earlier looks that succeeded.
    round: usize,
    /// Number of failures in a row.
    pub(super) failures: u32,
}

/// The announcements for one pipeline.
#[derive(Debug, Default)]
pub struct Announcements(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    looks: BinaryHeap<Reverse<Look>>,
    /// The announcements whose first look has not succeeded, the oldest first.
    open: BTreeSet<(Micros, String)>,
    /// Number of announcements that found the queue full.
    dropped: u64,
}

/// How far the pipeline is behind the announcements.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    /// Number of announced recordings that are not copied yet.
    pub(super) open: u64,
    /// When the oldest of them was announced.
    pub(super) oldest: Option<Micros>,
    /// Number of announcements that were dropped since the start.
    pub(super) dropped: u64,
}

impl Announcements {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the recording of a session. Ignores a text that is no session id.
    pub fn announce(&self, session: &str) {
        let (mut queue, announced) = (self.lock(), RealClock::default().wall());
        if queue.looks.len() >= MOST {
            queue.dropped += 1;
        } else if is_session(session) {
            let session = session.to_owned();
            queue.open.insert((announced, session.clone()));
            queue.looks.push(Reverse(Look { due: Instant::now(), session, announced, round: 0, failures: 0 }));
        }
    }

    /// Takes the next look that is due. Pass it to [`Announcements::finish`] afterwards.
    pub(super) fn take(&self) -> Option<Look> {
        let mut queue = self.lock();
        queue.looks.peek().filter(|Reverse(look)| look.due <= Instant::now())?;
        queue.looks.pop().map(|Reverse(look)| look)
    }

    /// Plans the next look at a session, or a retry.
    pub(super) fn finish(&self, look: Look, has_succeeded: bool) {
        let mut queue = self.lock();
        let (pause, round, failures) = if has_succeeded {
            queue.open.remove(&(look.announced, look.session.clone()));
            let Some(pause) = AGAIN.get(look.round).filter(|_| queue.looks.len() < MOST / 2) else { return };
            (*pause, look.round + 1, 0)
        } else {
            let pause = backoff::pause(Duration::from_secs(1), Duration::from_secs(60), look.failures);
            (pause, look.round, look.failures.saturating_add(1))
        };
        queue.looks.push(Reverse(Look { due: Instant::now() + pause, round, failures, ..look }));
    }

    pub(super) fn backlog(&self) -> Backlog {
        let queue = self.lock();
        Backlog { open: queue.open.len() as u64, oldest: queue.open.first().map(|(at, _)| *at), dropped: queue.dropped }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_stays_open_until_a_look_succeeds() {
        let queue = Announcements::default();
        ["", "../../etc/passwd/0123", "0b5d3c9e-1f44-4a8e"].iter().for_each(|session| queue.announce(session));
        let look = queue.take().unwrap();
        queue.finish(look.clone(), false);
        assert_eq!((queue.backlog().open, queue.take()), (1, None), "the retry comes after a pause");
        queue.finish(look, true);
        assert_eq!((queue.backlog().open, queue.backlog().dropped), (0, 0));
        (0..MOST).for_each(|n| queue.announce(&format!("{n:016}")));
        assert_eq!(queue.backlog().dropped, 2);
    }
}
