//! Distinguishes an idle watch from a dead one. Pure: the caller passes the times.
//!
//! etcd sends nothing on an idle watch for ten minutes. So the task requests a progress notification every few seconds.
//! Whenever driftless reads the cluster's newest revision, that revision becomes the watch's target. If a watch does
//! not respond, or does not reach its target, the task opens a new watch at another peer.

use std::time::Duration;

use driftless_core::timing_settings::TimingSettings;
use tokio::time::Instant;

/// LIMIT: the pause between two requests to a watch that is known to be behind. The server answers from memory.
const POLL_BEHIND: Duration = Duration::from_millis(100);

/// What the task must do next with its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchAction {
    /// Do nothing until this time.
    Wait(Instant),
    /// Request the watch's progress and the cluster's newest revision.
    Ask,
    /// Open another watch, for this reason.
    GiveUp(&'static str),
}

/// The state of one watch.
#[derive(Debug)]
pub(crate) struct WatchHealth {
    /// Whether this server answers progress requests on an idle watch.
    answers: bool,
    /// Whether the watch learns of every revision of the cluster, through an event or a progress notification. If not,
    /// it advances only when a watched key changes.
    reaches: bool,
    last_answer: Instant,
    asked: Option<Instant>,
    /// When the oldest unanswered progress request was sent.
    unanswered_since: Option<Instant>,
    /// The revision after which the watch began.
    start: i64,
    cursor: i64,
    target: i64,
    /// When the watch fell behind, or last advanced while it was behind.
    behind: Option<Instant>,
    /// How long the watch may be silent before the task requests its progress.
    quiet: Duration,
    /// After this time without an answer or without progress, the watch counts as dead.
    timeout: Duration,
}

impl WatchHealth {
    /// Creates the state of a new watch that begins after the revision `cursor`. `answers`: the server answers progress
    /// requests on an idle watch. `reaches`: the watch learns of every revision of the cluster.
    pub(crate) fn new(
        now: Instant,
        cursor: i64,
        answers: bool,
        reaches: bool,
        timing: &TimingSettings,
    ) -> Self {
        Self {
            quiet: timing.periods.quiet_watch,
            timeout: timing.limits.watch,
            answers,
            reaches,
            last_answer: now,
            asked: None,
            unanswered_since: None,
            start: cursor,
            cursor,
            target: cursor,
            behind: None,
        }
    }

    /// Notes that the watch answered, and has reached the revision `cursor`.
    pub(crate) fn on_answer(&mut self, now: Instant, cursor: i64) {
        self.last_answer = now;
        self.unanswered_since = None;
        if cursor > self.cursor {
            self.cursor = cursor;
            self.behind = (self.target > cursor).then_some(now);
        }
    }

    /// Notes that the cluster has reached `revision`, so the watch must reach it, too.
    pub(crate) fn raise_target(&mut self, now: Instant, revision: i64) {
        self.target = self.target.max(revision);
        if self.target > self.cursor && self.behind.is_none() {
            self.behind = Some(now);
        }
    }

    /// Notes the cluster's answer that `revision` is its newest. etcd ignores progress requests until it has the first
    /// revision of the watch (`progressIfSync` in `watchable_store.go`), so until then this answer stands in.
    pub(crate) fn on_newest(&mut self, now: Instant, revision: i64) {
        self.raise_target(now, revision);
        if revision == self.start {
            self.on_answer(now, revision);
        }
    }

    /// Notes that a progress request was sent.
    pub(crate) fn asked(&mut self, now: Instant) {
        self.asked = Some(now);
        self.unanswered_since.get_or_insert(now);
    }

    /// Restarts the timeouts after a slow consumer blocked the task, which did not read the watch meanwhile.
    pub(crate) fn resume(&mut self, now: Instant) {
        self.last_answer = now;
        self.unanswered_since = None;
        self.behind = self.behind.map(|_| now);
    }

    /// Returns whether the watch is known to be behind.
    pub(crate) fn is_behind(&self) -> bool {
        self.behind.is_some()
    }

    /// Returns what the task must do next.
    pub(crate) fn next_action(&self, now: Instant) -> WatchAction {
        if self.answers
            && self
                .unanswered_since
                .is_some_and(|since| now >= since + self.timeout)
        {
            return WatchAction::GiveUp("the watch no longer answers");
        }
        if self.reaches && self.behind.is_some_and(|since| now >= since + self.timeout) {
            return WatchAction::GiveUp("the watch no longer advances, although the cluster does");
        }
        let hurry = self.behind.filter(|_| self.reaches);
        let pause = if hurry.is_some() {
            POLL_BEHIND
        } else {
            self.quiet
        };
        let quiet = hurry.unwrap_or(self.last_answer + self.quiet);
        let due = self.asked.map_or(quiet, |asked| quiet.max(asked + pause));
        if due <= now {
            WatchAction::Ask
        } else {
            WatchAction::Wait(due)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const QUIET: Duration = Duration::from_secs(3);
    const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

    fn after(begin: Instant, millis: u64) -> Instant {
        begin + Duration::from_millis(millis)
    }

    #[test]
    fn quiet_watch_is_kept_while_it_answers() {
        let begin = Instant::now();
        let mut health = WatchHealth::new(begin, 5, true, true, &TimingSettings::default());
        assert_eq!(health.next_action(begin), WatchAction::Wait(begin + QUIET));
        let mut now = begin;
        for _ in 0..100 {
            now += QUIET;
            assert_eq!(health.next_action(now), WatchAction::Ask);
            health.asked(now);
            assert_matches!(health.next_action(now), WatchAction::Wait(_));
            now = after(now, 5);
            health.on_answer(now, 5);
        }
    }

    #[test]
    fn watch_without_answers_is_given_up() {
        let begin = Instant::now();
        let mut health = WatchHealth::new(begin, 5, true, true, &TimingSettings::default());
        let asked = begin + QUIET;
        health.asked(asked);
        let again = asked + QUIET;
        assert_eq!(health.next_action(again), WatchAction::Ask);
        health.asked(again);
        assert!(
            matches!(
                health.next_action(asked + PROGRESS_TIMEOUT),
                WatchAction::GiveUp(_)
            ),
            "the time must run from the first request"
        );
        let mut old = WatchHealth::new(begin, 5, false, true, &TimingSettings::default());
        old.asked(asked);
        assert!(
            !matches!(
                old.next_action(asked + PROGRESS_TIMEOUT),
                WatchAction::GiveUp(_)
            ),
            "a watch of an old server must be kept without answers"
        );
    }

    #[test]
    fn watch_owes_no_answer_before_its_first_revision() {
        for (newest, is_kept) in [(5, true), (6, false)] {
            let begin = Instant::now();
            let mut health = WatchHealth::new(begin, 5, true, true, &TimingSettings::default());
            health.on_answer(begin, newest);
            health.asked(begin);
            health.on_newest(begin, newest);
            assert_eq!(
                health.next_action(begin + PROGRESS_TIMEOUT) == WatchAction::Ask,
                is_kept
            );
        }
    }

    #[test]
    fn watch_that_stops_before_an_expected_revision_is_given_up() {
        let begin = Instant::now();
        let mut health = WatchHealth::new(begin, 5, false, true, &TimingSettings::default());
        health.raise_target(begin, 5);
        assert!(!health.is_behind());
        health.raise_target(begin, 9);
        assert_eq!(
            health.next_action(begin),
            WatchAction::Ask,
            "the server must be asked at once"
        );
        health.asked(begin);
        assert_eq!(
            health.next_action(begin),
            WatchAction::Wait(begin + POLL_BEHIND)
        );
        health.on_answer(after(begin, 9_000), 7);
        assert!(health.is_behind());
        assert!(!matches!(
            health.next_action(begin + PROGRESS_TIMEOUT),
            WatchAction::GiveUp(_)
        ));
        assert_matches!(
            health.next_action(after(begin, 9_000) + PROGRESS_TIMEOUT),
            WatchAction::GiveUp(_)
        );
        health.on_answer(after(begin, 10_000), 9);
        assert!(!health.is_behind());
        // An answer alone does not excuse a watch that stays behind.
        health.raise_target(after(begin, 10_000), 10);
        health.on_answer(after(begin, 19_000), 9);
        assert_matches!(
            health.next_action(after(begin, 20_000)),
            WatchAction::GiveUp(_)
        );
    }

    #[test]
    fn watch_is_kept_if_it_need_not_reach_the_revision() {
        let begin = Instant::now();
        let mut health = WatchHealth::new(begin, 5, true, false, &TimingSettings::default());
        health.raise_target(begin, 9);
        health.on_answer(after(begin, 9_000), 5);
        assert_matches!(
            health.next_action(begin + PROGRESS_TIMEOUT),
            WatchAction::Wait(_)
        );
    }

    #[test]
    fn silence_during_a_pause_does_not_count() {
        let begin = Instant::now();
        let mut health = WatchHealth::new(begin, 5, true, true, &TimingSettings::default());
        health.raise_target(begin, 9);
        health.asked(begin);
        let late = begin + 3 * PROGRESS_TIMEOUT;
        health.resume(late);
        assert!(!matches!(health.next_action(late), WatchAction::GiveUp(_)));
    }
}
