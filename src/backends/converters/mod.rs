//! Converts rows between two backends.
//!
//! A row's *body* holds everything but its key, as bytes. If source and sink have the same backend, bodies are copied
//! unchanged. Otherwise a body is first converted to an [`Item`], the form that all backends share.
//!
//! How a row of the source is compared with a row of the sink:
//! - *Expiry* is compared in the coarser unit of the two sides. An expiry time is rounded up to that unit, never
//!   dropped. Times from etcd's leases are inexact, so they may differ by some seconds (`Codec::slack`).
//! - *Revisions* are compared if the sink can hold the source's revision unchanged. Two blank revisions are equal,
//!   however each backend writes them.
//! - An expired item counts as absent on either side: driftless never writes it, and deletes the sink's copy. An item
//!   that the sink cannot hold counts as absent, too. etcd and DynamoDB cannot hold an item that is too large. etcd
//!   also cannot hold an item with an empty value, because Teleport could not read it there.
//!
//! Filters run before the conversion. They leave out, rename or mask rows. To look into a backend's bodies, they use
//! [`bodies`]. Pure: the caller passes the time.

#[cfg(all(test, feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod tests;

use std::sync::Arc;

use crate::backends::Registration;
use crate::convert::{AUTH_SERVERS, Bodies, Converter, Events, Heartbeat, Largest, LeftOut, Verdict, same_item};
use crate::error::{Error, Result};
use crate::model::{Backend, Item, Layout, Micros, Row};

/// The key under which Teleport stores a cluster's identity, at the cluster's first start.
const CLUSTER_NAME_KEY: &[u8] = b"/cluster_configuration/name";

/// LIMIT: if source and sink have the same backend, driftless assumes that the sink accepts a body of up to this many
/// bytes, and skips the size check.
const SMALL_BODY: usize = 64 << 10;

/// The year 2191, in nanoseconds since the Unix epoch. If one side is etcd, all expiries after this time count as
/// equal. An etcd lease lasts for at most 285 years, so etcd cannot store a more distant expiry unchanged.
const FAR_FUTURE: i128 = 7_000_000_000_000_000_000;

/// The nil UUID as text, which Teleport shows for a blank revision.
const NIL: &[u8] = b"00000000-0000-0000-0000-000000000000";

/// Returns the converter from the backend `source` to the backend `sink`. `largest` is the size of the largest item
/// that the sink takes.
///
/// # Errors
/// Config if `layout` does not allow this pair of backends.
pub fn converter(source: Backend, sink: Backend, layout: Layout, largest: &Largest) -> Result<Arc<dyn Converter>> {
    let (from, to) = (Registration::of(source)?, Registration::of(sink)?);
    if layout == Layout::Teleport {
        let (source_codec, sink_codec) = ((from.codec)(largest)?, (to.codec)(largest)?);
        return Ok(Arc::new(Items { source: source_codec, sink: sink_codec, same_backend: source == sink }));
    }
    let raw = to.raw.filter(|_| source == sink).ok_or_else(|| {
        let what = "`layout: raw` needs the same backend on both sides: postgresql, etcd or dynamodb";
        Error::config(format!("cannot copy from {source} to {sink}: {what}"))
    })?;
    Ok(raw(largest))
}

/// Returns the functions that read and change Teleport's items in the bodies of `backend`.
///
/// # Errors
/// Bug if the backend is not registered.
pub fn bodies(backend: Backend) -> Result<Arc<dyn Bodies>> {
    Ok((Registration::of(backend)?.codec)(&Largest::default())?)
}

/// Returns the functions that read and write Teleport's audit events in the rows of `backend`.
///
/// # Errors
/// Bug if the backend holds no audit events.
pub fn events(backend: Backend) -> Result<Arc<dyn Events>> {
    let codec = Registration::of(backend)?.events;
    codec.ok_or_else(|| Error::bug(format!("cannot read audit events: {backend} holds none")))?()
}

/// Encodes and decodes Teleport's items as one backend stores them.
pub(crate) trait Codec: Bodies {
    /// Decodes the item in the body of `row`.
    fn item(&self, row: Row<'_>) -> Result<Item>;

    /// Encodes `item` as a body of this backend, and appends it to `out`. `row` is the other backend's row from which
    /// `item` was decoded. `now` is the current time.
    fn encode(&self, row: Row<'_>, item: &Item, now: Micros, out: &mut Vec<u8>) -> Result<()>;

    fn expired(&self, row: Row<'_>, now: Micros) -> Result<bool>;

    /// Whether two rows of this backend are equal.
    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool>;

    /// Fills in the values that a patch lacks, see [`Converter::fill`].
    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool>;

    /// Returns the unit in which the backend stores expiry times, in nanoseconds.
    fn unit(&self) -> i128;

    /// Returns by how many nanoseconds two expiry times may differ and still count as equal. Above 0 only for a backend
    /// whose expiry times are inexact.
    fn slack(&self) -> i128 {
        0
    }

    /// A quick check of `row`, which may come from any backend. Returns false if a sink of this backend certainly
    /// accepts the row. If it returns true, the caller decodes the item and calls [`Codec::left_out`].
    fn may_leave_out(&self, _row: Row<'_>) -> bool {
        false
    }

    /// Returns why a sink of this backend leaves out `item`; `None` if it takes the item.
    fn left_out(&self, _key: &[u8], _item: &Item) -> Result<Option<LeftOut>> {
        Ok(None)
    }

    /// Returns how many nanoseconds too early the sink's copy of `row` may expire, in addition to [`Codec::slack`].
    /// Above 0 only if the source can extend an expiry without reporting a change.
    fn expiry_lag(&self, _row: Row<'_>) -> Result<i128> {
        Ok(0)
    }

    /// Whether the backend can store `revision` unchanged.
    fn holds_revision(&self, revision: &[u8]) -> bool;

    /// Whether each stream from this backend sees only a slice of the keys, such as one partition of a topic. Such a
    /// stream identifies its source by the store's id, not by the Teleport cluster's id. The reason: the cluster's id
    /// is stored under one key, which only one slice has.
    fn is_sliced(&self) -> bool {
        false
    }
}

/// Converts Teleport's items between the encodings of two backends.
struct Items {
    source: Arc<dyn Codec>,
    sink: Arc<dyn Codec>,
    same_backend: bool,
}

impl Converter for Items {
    crate::without!(expires);

    fn translate(&self, row: Row<'_>, now: Micros, out: &mut Vec<u8>) -> Result<Verdict> {
        if self.same_backend {
            if self.source.expired(row, now)? {
                return Ok(Verdict::Delete);
            }
            return Ok(self.left_out(row)?.map_or(Verdict::AsIs, Verdict::LeaveOut));
        }
        let item = self.source.item(row)?;
        if item.expired(now) {
            return Ok(Verdict::Delete);
        }
        if let Some(why) = self.sink.left_out(row.key, &item)? {
            return Ok(Verdict::LeaveOut(why));
        }
        self.sink.encode(row, &item, now, out)?;
        Ok(Verdict::Body)
    }

    fn fill(&self, older: Row<'_>, patch: Row<'_>, out: &mut Vec<u8>) -> Result<bool> {
        self.source.fill(older, patch, out)
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        if self.same_backend {
            return self.source.same(source, sink);
        }
        let lag = self.source.expiry_lag(source)?;
        let (mut source, mut sink) = (self.source.item(source)?, self.sink.item(sink)?);
        for item in [&mut source, &mut sink] {
            if item.revision == NIL {
                item.revision.clear();
            }
        }
        let revision = self.sink.holds_revision(&source.revision);
        let slack = self.source.slack().max(self.sink.slack());
        if let (Some(a), Some(b)) = (source.expires, sink.expires)
            && ((-slack..=slack + lag).contains(&(a - b)) || (slack > 0 && a.min(b) >= FAR_FUTURE))
        {
            sink.expires = source.expires;
        }
        Ok(same_item(&source, &sink, self.source.unit().max(self.sink.unit()), revision))
    }

    fn expired(&self, row: Row<'_>, from_sink: bool, now: Micros) -> Result<bool> {
        if from_sink {
            return self.sink.expired(row, now);
        }
        Ok(self.source.expired(row, now)? || self.left_out(row)?.is_some())
    }

    fn left_out(&self, row: Row<'_>) -> Result<Option<LeftOut>> {
        if !self.sink.may_leave_out(row) || (self.same_backend && row.body.len() <= SMALL_BODY) {
            return Ok(None);
        }
        self.sink.left_out(row.key, &self.source.item(row)?)
    }

    fn identity_key(&self) -> Option<&'static [u8]> {
        (!self.source.is_sliced()).then_some(CLUSTER_NAME_KEY)
    }

    fn identity(&self, row: Row<'_>, from_sink: bool) -> Result<Option<String>> {
        let side = if from_sink { &self.sink } else { &self.source };
        Ok(cluster_id(&side.item(row)?.value))
    }

    fn heartbeats(&self) -> Option<&'static [u8]> {
        Some(AUTH_SERVERS)
    }

    fn parse_heartbeat(&self, row: Row<'_>, from_sink: bool) -> Result<Option<Heartbeat>> {
        let side = if from_sink { &self.sink } else { &self.source };
        Ok(heartbeat(row.key, &side.item(row)?))
    }
}

/// Reads an auth server's heartbeat from `item`. Prefers the expiry time in the item's JSON value, because a store may
/// round the expiry time that it keeps for the item.
fn heartbeat(key: &[u8], item: &Item) -> Option<Heartbeat> {
    let server = std::str::from_utf8(key.strip_prefix(AUTH_SERVERS)?).ok()?;
    let resource: serde_json::Value = serde_json::from_slice(&item.value).unwrap_or_default();
    let declared = resource["metadata"]["expires"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let stored = || item.expires.and_then(|at| Micros::try_from(at / 1_000).ok());
    let until = declared.map(jiff::Timestamp::as_microsecond).or_else(stored)?;
    let host = resource["spec"]["hostname"].as_str().unwrap_or_default().to_owned();
    Some(Heartbeat { server: server.to_owned(), host, until })
}

/// Returns the cluster's identifier from `value`, which is Teleport's resource `cluster_name`. A cluster gives itself
/// this identifier at its first start.
fn cluster_id(value: &[u8]) -> Option<String> {
    let resource: serde_json::Value = serde_json::from_slice(value).ok()?;
    let id = resource.get("spec")?.get("cluster_id")?.as_str()?;
    (!id.is_empty()).then(|| id.to_owned())
}
