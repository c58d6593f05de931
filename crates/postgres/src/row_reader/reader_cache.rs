//! Keeps a reader (an open statement, or the sorted keys of a `SortedKeyRun`) between the pages of a range, so that the
//! next page continues where the last one ended.
//!
//! Invariant: a page gets a reader only if that reader is exactly where the page begins. A reader at another position
//! belongs to an abandoned scan, and is dropped.

use std::collections::VecDeque;

use driftless_core::model::Position;
use parking_lot::Mutex;

/// LIMIT: readers that are kept, each with its own session. The engine reads eight ranges at a time.
pub(crate) const MAX_READERS: usize = 8;

/// The kept readers; the most recently used is last.
pub(crate) struct RangeReaderCache<T>(Mutex<VecDeque<CachedRangeReader<T>>>);

struct CachedRangeReader<T> {
    range: String,
    /// The position of the last row that was read.
    at: Position,
    reader: T,
}

impl<T> RangeReaderCache<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    /// Takes the reader of `range`, if the last row that it has read is at `after`.
    pub(crate) fn take(&self, range: &str, after: &Position) -> Option<T> {
        let mut all = self.0.lock();
        let index = all.iter().position(|open| open.range == range)?;
        let open = all.remove(index)?;
        // A reader at another position is dropped: its scan was abandoned.
        (open.at == *after).then_some(open.reader)
    }

    /// Keeps a reader for the next page of its range. `at` is the position of the last row that it has read.
    pub(crate) fn keep(&self, range: &str, at: Position, reader: T) {
        let mut all = self.0.lock();
        if all.len() == MAX_READERS {
            all.pop_front();
        }
        all.push_back(CachedRangeReader {
            range: range.to_owned(),
            at,
            reader,
        });
    }

    /// Drops the readers that are not `wanted`.
    pub(crate) fn retain(&self, wanted: impl Fn(&T) -> bool) {
        self.0.lock().retain(|open| wanted(&open.reader));
    }

    /// Drops the reader of a range, because another scan of it begins.
    pub(crate) fn end(&self, range: &str) {
        drop(self.take(range, &Position::Start));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_reader_is_used_only_at_its_position() {
        let cache = RangeReaderCache::new();
        cache.keep("t/..", Position::at("b"), 1);
        assert_eq!(cache.take("u/..", &Position::at("b")), None);
        assert_eq!(cache.take("t/..", &Position::at("b")), Some(1));
        assert_eq!(
            cache.take("t/..", &Position::at("b")),
            None,
            "the reader was already taken"
        );
        cache.keep("t/..", Position::at("b"), 2);
        assert_eq!(cache.take("t/..", &Position::at("a")), None);
        assert_eq!(
            cache.take("t/..", &Position::at("b")),
            None,
            "the reader belonged to an abandoned scan"
        );
        cache.keep("t/..", Position::at("b"), 3);
        cache.end("t/..");
        assert_eq!(
            cache.take("t/..", &Position::at("b")),
            None,
            "another scan has begun"
        );
    }

    #[test]
    fn least_recently_used_reader_is_dropped_first() {
        let cache = RangeReaderCache::new();
        for range in 0..=MAX_READERS {
            cache.keep(&range.to_string(), Position::at("a"), range);
        }
        assert_eq!(cache.take("0", &Position::at("a")), None);
        assert_eq!(cache.take("1", &Position::at("a")), Some(1));
    }
}
