//! Converts rows between two backends.
//!
//! A row's *body* holds everything but its key, as bytes. If source and sink have the same backend, bodies are copied
//! unchanged. Otherwise a body is first converted to a `BackendItem`, the form that all backends share.
//!
//! How a row of the source is compared with a row of the sink:
//! - *Expiry* is compared in the coarser unit of the two sides. An expiry time is rounded up to that unit, never
//!   dropped. Times from etcd's leases are inexact, so they may differ by some seconds (`ItemCodec::slack`).
//! - *Revisions* are compared if the sink can hold the source's revision unchanged. Two blank revisions are equal,
//!   however each backend writes them.
//! - An expired item counts as absent on either side: driftless never writes it, and deletes the sink's copy. An item
//!   that the sink cannot hold counts as absent, too. etcd and DynamoDB cannot hold an item that is too large. etcd
//!   also cannot hold an item with an empty value, because Teleport could not read it there.
//!
//! Filters run before the conversion. They leave out, rename or mask rows. To look into a backend's bodies, they use
//! [`driftless_core::convert::ItemBodyEditor`]. Pure: the caller passes the time.

use std::sync::Arc;

use driftless_core::convert::{
    ItemCodec, RowConversionResult, RowConverter, UnstorableReason, same_item,
};
use driftless_core::error::Result;
use driftless_core::model::{RowChange, UnixMicros};

/// LIMIT: if source and sink have the same backend, driftless assumes that the sink accepts a body of up to this many
/// bytes, and skips the size check.
const SMALL_BODY: usize = 64 << 10;

/// The year 2191, in nanoseconds since the Unix epoch. If one side is etcd, all expiries after this time count as
/// equal. An etcd lease lasts for at most 285 years, so etcd cannot store a more distant expiry unchanged.
const FAR_FUTURE: i128 = 7_000_000_000_000_000_000;

/// The nil UUID as text, which Teleport shows for a blank revision.
pub(crate) const NIL: &[u8] = b"00000000-0000-0000-0000-000000000000";

/// Converts Teleport's items between the encodings of two backends.
pub struct ItemConverter {
    source: Arc<dyn ItemCodec>,
    sink: Arc<dyn ItemCodec>,
    same_backend: bool,
}

impl ItemConverter {
    /// Creates the converter. If both codecs are of the `same_backend`, it copies bodies unchanged.
    pub fn new(source: Arc<dyn ItemCodec>, sink: Arc<dyn ItemCodec>, same_backend: bool) -> Self {
        Self {
            source,
            sink,
            same_backend,
        }
    }
}

impl RowConverter for ItemConverter {
    fn translate(
        &self,
        row: RowChange<'_>,
        now: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        if self.same_backend {
            if self.source.expired(row, now)? {
                return Ok(RowConversionResult::Delete);
            }
            return Ok(self
                .left_out(row)?
                .map_or(RowConversionResult::AsIs, RowConversionResult::LeaveOut));
        }
        let item = self.source.item(row)?;
        if item.expired(now) {
            return Ok(RowConversionResult::Delete);
        }
        if let Some(why) = self.sink.left_out(row.key, &item)? {
            return Ok(RowConversionResult::LeaveOut(why));
        }
        self.sink.encode(row, &item, now, out)?;
        Ok(RowConversionResult::Body)
    }

    fn fill(&self, older: RowChange<'_>, patch: RowChange<'_>, out: &mut Vec<u8>) -> Result<bool> {
        self.source.fill(older, patch, out)
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        if self.same_backend {
            return self.source.same(source, sink);
        }
        let lag = self.source.expiry_lag(source)?;
        let mut source = self.source.item(source)?;
        let mut sink = self.sink.item(sink)?;
        for item in [&mut source, &mut sink] {
            if item.revision == NIL {
                item.revision.clear();
            }
        }
        let revision = self.sink.holds_revision(&source.revision);
        let slack = self.source.slack().max(self.sink.slack());
        // A destination rounds up. So an earlier expiry there is a renewal that it has missed.
        let early = self.source.slack().max(slack / 5) + lag;
        if let (Some(a), Some(b)) = (source.expires, sink.expires)
            && ((-slack..=early).contains(&(a - b)) || (slack > 0 && a.min(b) >= FAR_FUTURE))
        {
            sink.expires = source.expires;
        }
        Ok(same_item(
            &source,
            &sink,
            self.source.unit().max(self.sink.unit()),
            revision,
        ))
    }

    fn expires_early(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        // Only an exact source shows that, and only an inexact sink hides it.
        if self.source.slack() > 0 || self.sink.slack() == 0 {
            return Ok(false);
        }
        let Some(found) = self.sink.item(sink)?.expires else {
            return Ok(false);
        };
        Ok(found < FAR_FUTURE && Some(found) < self.source.item(source)?.expires)
    }

    fn expired(&self, row: RowChange<'_>, from_sink: bool, now: UnixMicros) -> Result<bool> {
        if from_sink {
            return self.sink.expired(row, now);
        }
        Ok(self.source.expired(row, now)? || self.left_out(row)?.is_some())
    }

    fn left_out(&self, row: RowChange<'_>) -> Result<Option<UnstorableReason>> {
        if !self.sink.may_leave_out(row) || (self.same_backend && row.body.len() <= SMALL_BODY) {
            return Ok(None);
        }
        self.sink.left_out(row.key, &self.source.item(row)?)
    }
}
