//! A queue of the session recordings that still have to be copied. An audit event *announces* each new recording.
//!
//! The queue is only in memory. After a restart, or if it overflows, a full listing finds the missed recordings.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::time::Duration;

use driftless_core::backoff;
use driftless_core::model::Micros;
use driftless_core::timing::wall_clock;
use driftless_objects::layout::is_session;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The pauses before a session is checked again. Teleport writes thumbnails and summaries after the announcement.
const RECHECKS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(600)];
/// LIMIT: entries in the queue, 3 MB in all. Once the queue is half full, it schedules no more [`RECHECKS`].
const CAPACITY: usize = 20_000;

/// A scheduled task: list the objects of one recorded session, and copy those that the destination lacks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Check {
    due: Instant,
    /// The session's id.
    pub(super) session: String,
    /// When the announcement arrived.
    announced: Micros,
    /// How many checks of this session have succeeded so far.
    round: usize,
    /// Number of failures in a row.
    pub(super) failures: u32,
}

/// The queue of announced recordings that one pipeline still has to copy.
#[derive(Debug, Default)]
pub(crate) struct Announcements(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    checks: BinaryHeap<Reverse<Check>>,
    /// The time and session id of each announced recording that is not copied yet, the oldest first.
    open: BTreeSet<(Micros, String)>,
    /// Number of announcements that were dropped because the queue was full.
    dropped: u64,
}

/// The announced recordings that are not copied yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    /// Number of announced recordings that are not copied yet.
    pub(super) open: u64,
    /// When the oldest recording in the backlog was announced.
    pub(super) oldest: Option<Micros>,
    /// Number of announcements that were dropped since the start.
    pub(super) dropped: u64,
}

impl Announcements {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock()
    }

    /// Adds the recording of a session. Ignores `session` if it is not a valid session id.
    pub(crate) fn announce(&self, session: &str) {
        let (mut queue, announced) = (self.lock(), wall_clock());
        if queue.checks.len() >= CAPACITY {
            queue.dropped += 1;
        } else if is_session(session) {
            let session = session.to_owned();
            queue.open.insert((announced, session.clone()));
            queue.checks.push(Reverse(Check { due: Instant::now(), session, announced, round: 0, failures: 0 }));
        }
    }

    /// Takes the next check that is due. Pass it to [`Announcements::finish`] afterwards.
    pub(super) fn take(&self) -> Option<Check> {
        let mut queue = self.lock();
        queue.checks.peek().filter(|Reverse(check)| check.due <= Instant::now())?;
        queue.checks.pop().map(|Reverse(check)| check)
    }

    /// Schedules the next check of a session, or a retry.
    pub(super) fn finish(&self, check: Check, has_succeeded: bool) {
        let mut queue = self.lock();
        let (pause, round, failures) = if has_succeeded {
            queue.open.remove(&(check.announced, check.session.clone()));
            let Some(pause) = RECHECKS.get(check.round).filter(|_| queue.checks.len() < CAPACITY / 2) else { return };
            (*pause, check.round + 1, 0)
        } else {
            let pause = backoff::pause(Duration::from_secs(1), Duration::from_secs(60), check.failures);
            (pause, check.round, check.failures.saturating_add(1))
        };
        queue.checks.push(Reverse(Check { due: Instant::now() + pause, round, failures, ..check }));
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
        let check = queue.take().unwrap();
        queue.finish(check.clone(), false);
        assert_eq!((queue.backlog().open, queue.take()), (1, None), "the retry comes after a pause");
        queue.finish(check, true);
        assert_eq!((queue.backlog().open, queue.backlog().dropped), (0, 0));
        (0..CAPACITY).for_each(|n| queue.announce(&format!("{n:016}")));
        assert_eq!(queue.backlog().dropped, 2);
    }
}
