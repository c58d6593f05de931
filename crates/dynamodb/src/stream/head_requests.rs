//! Decides when the reader can answer a request for the head. The *head* is the position after the last record that
//! existed at the time of the request. Pure: the caller passes the times.
//!
//! DynamoDB does not report where an open shard ends. It also allows only two readers per shard, so driftless cannot
//! start an extra reader to look for the end. Instead, the running reader finds the head. The reader has *passed* a
//! shard when it has read all records that existed at the time of the request. It concludes that from either of these:
//! - The last two pages were empty, and both were requested at least `stream_settle` after the request for the head. By
//!   then, all older records were readable.
//! - The reader has read a record that is newer than the request, by the service's own clock. This is the usual case
//!   for a busy shard.
//!
//! If a shard has ended, the reader must pass its children instead.
//!
//! DynamoDB also returns empty pages for idle periods in the middle of a shard. So the older the last record is, the
//! more empty pages in a row are required. That is a guess, so each head comes with its [`CompletenessEvidence`].

use std::collections::BTreeSet;
use std::time::Duration;

use driftless_core::source::CompletenessEvidence;
use tokio::time::Instant;

use super::shard_offset::ShardOffset;

/// A request for a head that was not answered yet.
#[derive(Debug)]
pub(crate) struct PendingHead {
    /// The time of the request for the head, plus `settle`. By then, all records from before the request are readable.
    /// An empty page counts only if it was requested at this time or later.
    from: Instant,
    settle: Duration,
    /// DynamoDB's time, in seconds, when it answered the first page that was requested after the request for the head.
    second: Option<i64>,
    passed: BTreeSet<String>,
    /// The weakest evidence by which a shard was passed.
    pub evidence: CompletenessEvidence,
}

/// The timestamps of one page of records. They show whether the reader has caught up with the shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPageTimestamps {
    /// When the page was requested.
    pub asked: Instant,
    /// The service's time when it answered, in seconds.
    pub second: Option<i64>,
    /// When the last record of the page was made, in seconds of the service's clock; `None` if the page is empty.
    pub newest: Option<i64>,
    /// When the previous page was requested. Set only if the shard is open and seems idle (enough empty pages in a
    /// row).
    pub quiet: Option<Instant>,
    /// Whether the reader's [`ShardSearchTime`] is the present.
    pub is_current: bool,
}

/// LIMIT: the fewest seconds of a shard that an empty page is taken to cover. AWS documents none.
const PAGE_SECONDS: i64 = 10;

/// The time up to which a reader has searched its shard, in seconds of the service's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardSearchTime(pub i64);

impl ShardSearchTime {
    /// Returns the reach of a new iterator after `offset`. The name of a `shard` has the time of its beginning, in
    /// milliseconds. No shard is older than its stream, which was `created` at that time.
    pub(crate) fn after(offset: &ShardOffset, shard: &str, created: Option<i64>) -> Self {
        let began = shard
            .split('-')
            .nth(1)
            .and_then(|millis| millis.parse::<i64>().ok())
            .map(|millis| millis / 1000);
        Self(if offset.is_begin() {
            began.max(created).unwrap_or(0)
        } else {
            offset.seen()
        })
    }

    /// Notes a page whose last record, if any, has the time `newest`. Returns whether the reader has reached `now`. One
    /// that keeps its `pause` between two pages does not fall behind.
    pub(crate) fn page(&mut self, newest: Option<i64>, now: i64, pause: Duration) -> bool {
        let searched = (self.0.max(now - 24 * 3600)
            + PAGE_SECONDS.max(2 * pause.as_secs().cast_signed()))
        .min(now);
        // The time of a record may be rounded to a minute.
        self.0 = newest
            .filter(|newest| searched < now || *newest < now - 60 - PAGE_SECONDS)
            .unwrap_or(searched);
        self.0 >= now
    }
}

/// LIMIT: after this many empty pages in a row, driftless assumes that the shard has no more records. AWS documents no
/// limit for the number of empty pages before a record. A shard is open for four hours, so this limit is enough if each
/// empty page covers at least twelve minutes of the shard.
const MAX_EMPTY_PAGES: u32 = 20;

/// Counts the empty pages of a shard since its last record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EmptyPageCounter {
    /// The time of the last record that was read, or of the shard's beginning, in seconds of the service's clock.
    since: i64,
    /// How many pages in a row were empty since the last record.
    pages: u32,
    /// When the last empty page was requested.
    last: Option<Instant>,
}

impl EmptyPageCounter {
    /// Starts a count of empty pages. `second` is the Unix time of the shard's last record, or of the shard's
    /// beginning.
    pub(crate) fn since(second: i64) -> Self {
        Self {
            since: second,
            pages: 0,
            last: None,
        }
    }

    /// Starts a count of empty pages for a reader that resumes after `offset`. If no record was read yet, the shard may
    /// be as old as its stream, which was `created` at that Unix time. If that is unknown too, the shard counts as idle
    /// only after [`MAX_EMPTY_PAGES`] empty pages.
    pub(crate) fn after(offset: &ShardOffset, created: Option<i64>) -> Self {
        Self::since(if offset.is_begin() {
            created.unwrap_or(0)
        } else {
            offset.seen()
        })
    }

    /// Counts an empty page that was requested at `asked`. If the shard now seems idle (see
    /// [`EmptyPageCounter::is_enough`]), returns the time at which the previous empty page was requested.
    pub(crate) fn page(&mut self, asked: Instant, second: Option<i64>) -> Option<Instant> {
        self.pages = self.pages.saturating_add(1);
        let before = self.last.replace(asked);
        before.filter(|_| self.is_enough(second))
    }

    /// Whether enough pages in a row were empty: two, and one more for each minute since the last record, up to
    /// [`MAX_EMPTY_PAGES`]. `second` is the service's time.
    pub(crate) fn is_enough(&self, second: Option<i64>) -> bool {
        let minutes = second.map_or(i64::MAX, |second| {
            second.saturating_sub(self.since).max(0) / 60
        });
        let run = u32::try_from(minutes)
            .unwrap_or(MAX_EMPTY_PAGES)
            .saturating_add(2)
            .min(MAX_EMPTY_PAGES);
        self.pages >= run
    }
}

impl PendingHead {
    /// Starts to track a request for the head, made at the time `asked`. Records take `settle` to become readable.
    pub(crate) fn new(asked: Instant, settle: Duration) -> Self {
        Self {
            from: asked + settle,
            settle,
            second: None,
            passed: BTreeSet::new(),
            evidence: CompletenessEvidence::Observed,
        }
    }

    /// Returns the time of the request for the head, plus `settle`. By then, all older records are readable. An empty
    /// page that was requested before this time does not prove that the reader has caught up.
    pub(crate) fn from(&self) -> Instant {
        self.from
    }

    /// Marks `shard` as passed if a page's `times` show that the reader has caught up. The reader has caught up once it
    /// has read all records from before the request for the head.
    pub(crate) fn page(&mut self, shard: &str, times: &ShardPageTimestamps) {
        if times.asked + self.settle >= self.from && self.second.is_none() {
            self.second = times.second;
        }
        let is_quiet = times.quiet.is_some_and(|before| before >= self.from);
        let settle = i64::try_from(self.settle.as_secs())
            .unwrap_or(i64::MAX)
            .saturating_add(1);
        let is_later = self
            .second
            .zip(times.newest)
            .is_some_and(|(asked, newest)| newest > asked.saturating_add(settle));
        let is_new = (is_quiet || is_later) && self.passed.insert(shard.to_owned());
        if is_new && !is_later {
            self.evidence = self.evidence.max(if times.is_current {
                CompletenessEvidence::Estimated
            } else {
                CompletenessEvidence::Unconfirmed
            });
        }
    }

    /// Marks `shard` as passed if its `parent` is marked as passed. In that case, all records of `shard` are newer than
    /// the request for the head.
    pub(crate) fn follows(&mut self, shard: &str, parent: &str) {
        if self.passed.contains(parent) {
            self.passed.insert(shard.to_owned());
        }
    }

    /// Whether the reader has read all records that `shard` had at the time of the request.
    pub(crate) fn has_passed(&self, shard: &str) -> bool {
        self.passed.contains(shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTLE: Duration = Duration::from_secs(2);

    fn times(
        asked: Instant,
        second: i64,
        newest: Option<i64>,
        quiet: Option<Instant>,
    ) -> ShardPageTimestamps {
        ShardPageTimestamps {
            asked,
            second: Some(second),
            newest,
            quiet,
            is_current: true,
        }
    }

    #[test]
    fn only_late_empty_pages_prove_that_a_shard_has_passed() {
        let now = Instant::now();
        let mut pending = PendingHead::new(now, SETTLE);
        let late = now + SETTLE;
        pending.page("a", &times(now, 100, None, Some(now)));
        pending.page("a", &times(late, 102, None, Some(now)));
        pending.page("a", &times(late, 102, None, None));
        assert!(!pending.has_passed("a"));
        pending.page("a", &times(late, 102, None, Some(late)));
        assert!(pending.has_passed("a") && !pending.has_passed("b"));
    }

    #[test]
    fn older_last_record_requires_more_empty_pages() {
        let now = Instant::now();
        let pages = |mut empty_pages: EmptyPageCounter, second: Option<i64>| {
            let page = |_: &u32| empty_pages.page(now, second).is_some();
            (1..100).find(page).unwrap()
        };
        let record =
            |second| EmptyPageCounter::after(&ShardOffset::after("17", second).unwrap(), None);
        for (ago, expected) in [
            (0, 2),
            (59, 2),
            (60, 3),
            (600, 12),
            (3_600, MAX_EMPTY_PAGES),
            (90_000, MAX_EMPTY_PAGES),
        ] {
            assert_eq!(
                pages(record(100_000 - ago), Some(100_000)),
                expected,
                "{ago}"
            );
        }
        assert_eq!(
            pages(record(100_001), Some(100_000)),
            2,
            "two pages must be enough after a record from the future"
        );
        assert_eq!(pages(record(100_000), None), MAX_EMPTY_PAGES);
        // A shard's first record may lie anywhere after its beginning.
        let unread = |created| {
            pages(
                EmptyPageCounter::after(&ShardOffset::begin(100_000), created),
                Some(100_000),
            )
        };
        assert_eq!(
            [None, Some(90_000), Some(99_820)].map(unread),
            [MAX_EMPTY_PAGES, MAX_EMPTY_PAGES, 5]
        );
        assert_eq!(pages(EmptyPageCounter::since(100_000), Some(100_000)), 2);
    }

    #[test]
    fn descendants_of_a_passed_shard_have_passed() {
        let now = Instant::now();
        let mut pending = PendingHead::new(now, SETTLE);
        pending.page("a", &times(now + SETTLE, 102, None, Some(now + SETTLE)));
        pending.follows("b", "a");
        pending.follows("c", "b");
        pending.follows("y", "x");
        assert!(pending.has_passed("c") && !pending.has_passed("y"));
    }

    #[test]
    fn busy_shard_has_passed_once_it_brings_newer_records() {
        let now = Instant::now();
        let mut pending = PendingHead::new(now, SETTLE);
        // This page was requested before the head, so its clock tells nothing.
        pending.page("a", &times(now - SETTLE, 90, Some(99), None));
        pending.page("a", &times(now, 100, Some(100), None));
        for newest in 101..=103 {
            pending.page("a", &times(now, newest, Some(newest), None));
            assert!(!pending.has_passed("a"), "{newest}");
        }
        pending.page("a", &times(now, 104, Some(104), None));
        assert!(pending.has_passed("a"));
    }
}
