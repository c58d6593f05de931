//! The common form of an item, for comparing and converting between backends.

use jiff::Timestamp;

/// Microseconds since the Unix epoch, UTC: the form of a time in rows and frames, and of what is compared with them.
pub type UnixMicros = i64;

/// A key-value item in a form that every backend understands.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct BackendItem {
    /// The value, as opaque bytes.
    pub value: Vec<u8>,
    /// When the item expires, in **nanoseconds** since the Unix epoch; `None` if never. Nanoseconds are the finest unit
    /// of any backend. A sink with a coarser unit rounds up.
    pub expires: Option<i128>,
    /// The revision, as opaque bytes that are only compared for equality. Empty if the source has none.
    pub revision: Vec<u8>,
}

impl BackendItem {
    /// Returns whether the item has expired at `now`.
    pub fn expired(&self, now: UnixMicros) -> bool {
        self.expires.is_some_and(|at| at <= i128::from(now) * 1_000)
    }
}

/// Returns a time for messages, in whole seconds.
pub fn time(at: UnixMicros) -> String {
    Timestamp::from_microsecond(at)
        .map(|at| format!("{at:.0}"))
        .unwrap_or_default()
}

/// Decodes the commit time of a row or a frame, which store 0 if the source gives none.
pub fn commit_time(at: UnixMicros) -> Option<Timestamp> {
    Timestamp::from_microsecond(at).ok().filter(|_| at != 0)
}
