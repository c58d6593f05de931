//! The contract of a converter: converts and compares the rows of two backends, with pure functions. The engine gets a
//! converter and never names a backend.
//!
//! The *body* of a row is everything but its key, in the backend's own encoding. A *put* has the whole body. A *patch*
//! is a partial update: it omits some unchanged parts of the body.

pub mod column_reader;
pub mod debezium_envelope;

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::Result;
use crate::model::{AuditEvent, BackendItem, ChangeSelection, RowChange, SourceTable, UnixMicros};

/// An expiry that is later than every real expiry: the year 2191, in microseconds since 1970. The value still fits into
/// 64 bits when a backend converts it to nanoseconds.
pub const FAR: UnixMicros = 7_000_000_000_000_000;

/// How a put is sent to the sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowConversionResult {
    /// The put is sent unchanged.
    AsIs,
    /// The put is sent with a new body, which [`RowConverter::translate`] has appended to `out`.
    Body,
    /// The item has expired: the sink removes the key.
    Delete,
    /// The sink cannot hold the item, so it is left out: the sink removes the key.
    LeaveOut(UnstorableReason),
}

/// Why a sink cannot hold an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnstorableReason {
    /// The item's value is empty, and a cluster cannot read an empty value from this sink's backend.
    Empty,
    /// The item or its key is larger than the sink takes.
    TooLarge,
    /// The row is not a valid audit event, or the sink would refuse one of its values.
    Malformed,
}

/// A sink's size limit for one item, in bytes. The limit is unknown at first. Clones of this value share the limit.
#[derive(Clone, Debug)]
pub struct ItemSizeLimit(Arc<AtomicUsize>);

impl Default for ItemSizeLimit {
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(usize::MAX)))
    }
}

impl ItemSizeLimit {
    /// Returns the known limit in bytes, or `usize::MAX` while none is known.
    pub fn get(&self) -> usize {
        // ORDERING: Relaxed, a number that guards no other memory.
        self.0.load(Ordering::Relaxed)
    }

    /// Lowers the limit to `bytes`, unless it is already lower.
    pub fn limit(&self, bytes: usize) {
        // ORDERING: Relaxed, see `get`.
        self.0.fetch_min(bytes, Ordering::Relaxed);
    }
}

/// Converts between the encodings of a source backend and a sink backend.
pub trait RowConverter: Send + Sync {
    /// Appends the body of the put `row` to `out`, in the sink's encoding. Never called for patches, deletes and
    /// clears. `now` decides whether the item has expired.
    fn translate(
        &self,
        row: RowChange<'_>,
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<RowConversionResult>;

    /// Completes `patch` from `older`, which is an earlier version of the same row in the source's encoding. Appends
    /// the result to `out`. Returns true if the result is a whole body, so that the patch becomes a put.
    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool>;

    /// Returns whether a source row and a sink row of one key have equal values and expiries. Compares expiries in the
    /// coarser unit of the two backends, and revisions only if both sides have them.
    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool>;

    /// Returns whether the sink's row expires too early, even if by so little that both count as the [same](Self::same).
    /// A resync writes it again, because the next reading of an inexact expiry may fall outside that tolerance.
    fn expires_early(&self, _source: RowChange<'_>, _sink: RowChange<'_>) -> Result<bool> {
        Ok(false)
    }

    /// Returns whether a row has expired at `now` and so counts as absent. A source row (`from_sink` is false) also
    /// counts as absent if the sink cannot hold it.
    fn expired(&self, row: RowChange<'_>, from_sink: bool, now: UnixMicros) -> Result<bool>;

    /// Returns the reason why the sink cannot hold a source row, or `None` if it can. Such a row is left out and
    /// counted.
    fn left_out(&self, _row: RowChange<'_>) -> Result<Option<UnstorableReason>> {
        Ok(None)
    }

    /// Returns whether a row has an expiry, even one that has passed.
    fn expires(&self, row: RowChange<'_>, from_sink: bool) -> Result<bool> {
        self.expired(row, from_sink, FAR)
    }

    /// Returns the sink's tables for the source's `tables`.
    fn sink_tables<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> &'a [Arc<SourceTable>] {
        tables
    }

    /// Returns `changes` under the sink's keys, or `None` if a row has the same key on both sides. The result must
    /// depend on nothing else, because a commit that is sent again must be the same (invariant 2).
    fn rekey(&self, _changes: &ChangeSelection) -> Option<ChangeSelection> {
        None
    }
}

/// Reads and changes a cluster's items inside row bodies. Each backend implements it for its own encoding.
pub trait ItemBodyEditor: Send + Sync {
    /// Returns whether the item has an expiry, even a past one. Returns `None` for a patch that omits the expiry.
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>>;

    /// Returns the item's value, which may be empty. Returns `None` for a patch that omits the value.
    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>>;

    /// Appends the row's body to `out`, with `key` and `value` replaced if they are given. Parts that a patch omits
    /// stay omitted. If the body would not change, appends nothing and returns false.
    fn rewrite(
        &self,
        row: RowChange<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool>;
}

/// Reads and writes a cluster's audit events as one backend stores them.
pub trait AuditEventCodec: Send + Sync {
    /// Returns the table of events as a cluster creates it.
    fn table(&self) -> &Arc<SourceTable>;

    /// Fails if `table` does not look like a cluster's table of audit events.
    fn refuse_other(&self, table: &SourceTable) -> Result<()>;

    /// Returns whether the event in `row` has one of the types `kinds`. Cheaper than [`AuditEventCodec::decode`].
    fn has_kind(&self, row: RowChange<'_>, kinds: &[&str]) -> bool;

    /// Returns the event in `row`, or `None` if the row is not a valid event.
    fn decode(&self, row: RowChange<'_>) -> Option<AuditEvent>;

    /// Whether a `delete` of the change stream is surely no expiry, in a log that keeps its events since `kept_since`.
    /// Never, for a backend whose stream has no deletes.
    fn is_early_delete(&self, _delete: RowChange<'_>, _kept_since: UnixMicros) -> bool {
        false
    }

    /// Returns the key and the body of `event` in [`AuditEventCodec::table`], or why the backend cannot hold the event.
    fn encode(&self, event: &AuditEvent) -> Result<(Vec<u8>, Vec<u8>), UnstorableReason>;
}

/// Compares two key-value items, for converters. Rounds both expiries up to `unit` nanoseconds. Compares revisions only
/// if `revision` is true.
pub fn same_item(source: &BackendItem, sink: &BackendItem, unit: i128, revision: bool) -> bool {
    let round = |at: i128| (at + unit - 1).div_euclid(unit);
    source.value == sink.value
        && source.expires.map(round) == sink.expires.map(round)
        && (!revision || source.revision == sink.revision)
}

/// Encodes and decodes a cluster's items as one backend stores them.
pub trait ItemCodec: ItemBodyEditor {
    /// Decodes the item in the body of `row`.
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem>;

    /// Encodes `item` as a body of this backend, and appends it to `out`. `row` is the other backend's row from which
    /// `item` was decoded. `now` is the current time.
    fn encode(
        &self,
        row: RowChange<'_>,
        item: &BackendItem,
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()>;

    /// Whether the item in `row` has expired at `now`.
    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool>;

    /// Whether two rows of this backend are equal.
    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool>;

    /// Fills in the values that a patch lacks, see [`RowConverter::fill`].
    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool>;

    /// Returns the unit in which the backend stores expiry times, in nanoseconds.
    fn unit(&self) -> i128;

    /// Returns by how many nanoseconds two expiry times may differ and still count as equal. Above 0 only for a backend
    /// whose expiry times are inexact.
    fn slack(&self) -> i128 {
        0
    }

    /// A quick check of `row`, which may come from any backend. Returns false if a sink of this backend certainly
    /// accepts the row. If it returns true, the caller decodes the item and calls [`ItemCodec::left_out`].
    fn may_leave_out(&self, _row: RowChange<'_>) -> bool {
        false
    }

    /// Returns why a sink of this backend leaves out `item`; `None` if it takes the item.
    fn left_out(&self, _key: &[u8], _item: &BackendItem) -> Result<Option<UnstorableReason>> {
        Ok(None)
    }

    /// Returns how many nanoseconds too early the sink's copy of `row` may expire, in addition to [`ItemCodec::slack`].
    /// Above 0 only if the source can extend an expiry without reporting a change.
    fn expiry_lag(&self, _row: RowChange<'_>) -> Result<i128> {
        Ok(0)
    }

    /// Whether the backend can store `revision` unchanged.
    fn holds_revision(&self, revision: &[u8]) -> bool;

    /// Whether each stream from this backend sees only a slice of the keys, such as one partition of a topic. Such a
    /// stream identifies its source by the store's id, not by the cluster's id. The reason: the cluster's id
    /// is stored under one key, which only one slice has.
    fn is_sliced(&self) -> bool {
        false
    }
}
