//! Tells a quiet watch from one that has gone silent. Pure: the caller passes the times.
//!
//! A quiet watch says nothing by itself for ten minutes. So the task asks it for a sign of life after a few seconds.
//! Whenever driftless reads the cluster's newest revision, it also reports that revision here: the watch must reach it.
//! If a watch gives no sign of life, or does not reach such a revision, the task opens another watch at another peer.

use tokio::time::Instant;

use std::time::Duration;

/// How long a watch may be silent before it is asked.
const QUIET: Duration = Duration::from_secs(3);
/// LIMIT: the pause between two requests to a watch that is known to be behind. The server answers from memory.
const AGAIN: Duration = Duration::from_millis(100);
/// LIMIT: how long a watch may leave a request unanswered, or be behind without advancing. An election takes seconds.
const PATIENCE: Duration = Duration::from_secs(10);

/// What the task must do next with its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Say {
    /// Nothing until this time.
    Wait(Instant),
    /// Request the watch's progress and the cluster's newest revision.
    Ask,
    /// Open another watch, for this reason.
    GiveUp(&'static str),
}

/// The state of one watch.
#[derive(Debug)]
pub struct Health {
    /// Whether a quiet watch of this server answers when it is asked.
    answers: bool,
    /// Whether the watch reaches every revision of the cluster, by an event or by a progress notification.
    reaches: bool,
    heard: Instant,
    asked: Option<Instant>,
    /// When the watch was first asked after its last answer.
    open: Option<Instant>,
    place: i64,
    wanted: i64,
    /// When the watch fell behind, or last advanced while it was behind.
    behind: Option<Instant>,
}

impl Health {
    /// Creates the state of a watch that was just opened after the revision `place`. `answers` and `reaches`: what the
    /// server's version can do.
    pub fn new(now: Instant, place: i64, answers: bool, reaches: bool) -> Self {
        Self { answers, reaches, heard: now, asked: None, open: None, place, wanted: place, behind: None }
    }

    /// Notes that the watch answered, and has reached the revision `place`.
    pub fn heard(&mut self, now: Instant, place: i64) {
        (self.heard, self.open) = (now, None);
        if place > self.place {
            self.place = place;
            self.behind = (self.wanted > place).then_some(now);
        }
    }

    /// Notes that the cluster has reached `revision`, so the watch must reach it, too.
    pub fn want(&mut self, now: Instant, revision: i64) {
        self.wanted = self.wanted.max(revision);
        if self.wanted > self.place && self.behind.is_none() {
            self.behind = Some(now);
        }
    }

    /// Notes that the watch was asked.
    pub fn asked(&mut self, now: Instant) {
        self.asked = Some(now);
        self.open.get_or_insert(now);
    }

    /// Notes that the consumer did not read until now: earlier silence says nothing about the watch.
    pub fn resume(&mut self, now: Instant) {
        (self.heard, self.open) = (now, None);
        self.behind = self.behind.map(|_| now);
    }

    /// Returns whether the watch is known to be behind.
    pub fn is_behind(&self) -> bool {
        self.behind.is_some()
    }

    /// Returns what the task must do next.
    pub fn say(&self, now: Instant) -> Say {
        if self.answers && self.open.is_some_and(|open| now >= open + PATIENCE) {
            return Say::GiveUp("the watch no longer answers");
        }
        if self.reaches && self.behind.is_some_and(|since| now >= since + PATIENCE) {
            return Say::GiveUp("the watch no longer advances, although the cluster does");
        }
        let hurry = self.behind.filter(|_| self.reaches);
        let pause = if hurry.is_some() { AGAIN } else { QUIET };
        let quiet = hurry.unwrap_or(self.heard + QUIET);
        let due = self.asked.map_or(quiet, |asked| quiet.max(asked + pause));
        if due <= now { Say::Ask } else { Say::Wait(due) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(begin: Instant, millis: u64) -> Instant {
        begin + Duration::from_millis(millis)
    }

    #[test]
    fn quiet_watch_is_kept_while_it_answers() {
        let begin = Instant::now();
        let mut health = Health::new(begin, 5, true, true);
        assert_eq!(health.say(begin), Say::Wait(begin + QUIET));
        let mut now = begin;
        for _ in 0..100 {
            now += QUIET;
            assert_eq!(health.say(now), Say::Ask);
            health.asked(now);
            assert!(matches!(health.say(now), Say::Wait(_)));
            now = after(now, 5);
            health.heard(now, 5);
        }
    }

    #[test]
    fn watch_without_answers_is_given_up() {
        let begin = Instant::now();
        let mut health = Health::new(begin, 5, true, true);
        let asked = begin + QUIET;
        health.asked(asked);
        let again = asked + QUIET;
        assert_eq!(health.say(again), Say::Ask);
        health.asked(again);
        assert!(matches!(health.say(asked + PATIENCE), Say::GiveUp(_)), "the time must run from the first request");
        let mut old = Health::new(begin, 5, false, true);
        old.asked(asked);
        assert!(
            !matches!(old.say(asked + PATIENCE), Say::GiveUp(_)),
            "a watch of an old server must be kept without answers"
        );
    }

    #[test]
    fn watch_that_stops_before_an_expected_revision_is_given_up() {
        let begin = Instant::now();
        let mut health = Health::new(begin, 5, false, true);
        health.want(begin, 5);
        assert!(!health.is_behind());
        health.want(begin, 9);
        assert_eq!(health.say(begin), Say::Ask, "the server must be asked at once");
        health.asked(begin);
        assert_eq!(health.say(begin), Say::Wait(begin + AGAIN));
        health.heard(after(begin, 9_000), 7);
        assert!(health.is_behind());
        assert!(!matches!(health.say(begin + PATIENCE), Say::GiveUp(_)));
        assert!(matches!(health.say(after(begin, 9_000) + PATIENCE), Say::GiveUp(_)));
        health.heard(after(begin, 10_000), 9);
        assert!(!health.is_behind());
        // An answer alone does not excuse a watch that stays behind.
        health.want(after(begin, 10_000), 10);
        health.heard(after(begin, 19_000), 9);
        assert!(matches!(health.say(after(begin, 20_000)), Say::GiveUp(_)));
    }

    #[test]
    fn watch_is_kept_if_it_need_not_reach_the_revision() {
        let begin = Instant::now();
        let mut health = Health::new(begin, 5, true, false);
        health.want(begin, 9);
        health.heard(after(begin, 9_000), 5);
        assert!(matches!(health.say(begin + PATIENCE), Say::Wait(_)));
    }

    #[test]
    fn silence_during_a_pause_does_not_count() {
        let begin = Instant::now();
        let mut health = Health::new(begin, 5, true, true);
        health.want(begin, 9);
        health.asked(begin);
        let late = begin + 3 * PATIENCE;
        health.resume(late);
        assert!(!matches!(health.say(late), Say::GiveUp(_)));
    }
}
