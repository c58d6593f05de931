//! Reads and writes the promotion mark, which says that a store is the live one; see [`Promotion`].
//!
//! A later promotion may make the other side the live store. driftless then replaces the old promotion mark with an
//! *end mark*, which says that this store is a copy again. So each store shows by itself whether it is live.

use crate::backends::endpoint::Endpoint;
use crate::commands::promote::Receipt;
use crate::commands::route::{Route, sink_of};
use crate::commands::status::inspect;
use crate::commands::wall_clock;
use crate::config::{Pipeline, Snapshot};
use crate::error::Result;
use crate::model::{Claim, Micros, Owner, Promotion};

/// Returns the destination's promotion mark, if the destination is the live store now.
///
/// # Errors
/// When the destination does not answer.
pub async fn read(route: &Route) -> Result<Option<Promotion>> {
    let Some(guard) = route.guard() else { return Ok(None) };
    let Some(mark) = guard.promotion().await? else { return Ok(None) };
    // A PostgreSQL database has one mark for all pipelines. A pipeline that still has its record was not promoted.
    let receipt: Receipt = serde_json::from_str(&mark.receipt).unwrap_or_default();
    let is_other = !receipt.with.iter().any(|name| name == route.stream.as_str()) && inspect(route).await?.is_some();
    Ok((!is_other).then_some(mark))
}

/// Marks the destination as the live store. `receipt` is JSON. If the source is reachable (`answers`) and marked as
/// live, first writes an end mark to the source. Returns a warning if writing the end mark fails.
///
/// # Errors
/// When the destination does not answer, or when another process left a mark at the same moment.
pub async fn set_live(route: &Route, owner: &Owner, receipt: String, answers: bool) -> Result<Option<String>> {
    let other = if answers { source_mark(route).await } else { None };
    let known = stored_mark(&route.sink).await?;
    // The latest mark counts. So date this one after both earlier marks, even if this machine's clock is behind.
    let at = [&known.mark, &other].into_iter().flatten().map(|earlier| earlier.at + 1).fold(wall_clock(), Micros::max);
    let mut warning = None;
    if let (Some(source), Some(_)) = (&route.source_as_sink, other.filter(Promotion::is_live)) {
        let ended = async { write(source, owner, &Promotion::ended(at), stored_mark(source).await?.epoch).await };
        let ended = tokio::time::timeout(route.timing.limits.answer, ended).await;
        warning = (!matches!(ended, Ok(Ok(())))).then(|| {
            "`driftless gate` may still let auth servers start on the old source; start none there until driftless \
             copies into it"
                .to_owned()
        });
    }
    write(&route.sink, owner, &Promotion { at, receipt }, known.epoch).await?;
    Ok(warning)
}

/// Writes an end mark to the destination. An end mark says that a store is a copy and not the live store. Call this
/// function before the pipeline's first write. It writes the mark only in two cases:
///
/// - The source is marked as live, and the destination has an older mark or none.
/// - The destination is marked as live, but the user lets driftless write over a live cluster. In addition, the
///   destination must have a record of the stream, or the pipeline must set `force` or `snapshot: diff`.
///
/// # Errors
/// When the destination does not answer.
pub async fn end_earlier(route: &Route, configured: &Pipeline, owner: &Owner) -> Result<()> {
    let StoredMark { mark: known, epoch } = stored_mark(&route.sink).await?;
    let at = match &known {
        Some(known) if route.overwrites => {
            let is_admitted = configured.force || configured.snapshot == Snapshot::Diff;
            (known.is_live() && (is_admitted || inspect(route).await?.is_some())).then_some(known.at)
        }
        _ => source_mark(route).await.filter(Promotion::is_live).map(|other| other.at),
    };
    match at {
        Some(at) if known.is_none_or(|known| known.at < at || (route.overwrites && known.is_live())) => {
            write(&route.sink, owner, &Promotion::ended(at), epoch).await
        }
        _ => Ok(()),
    }
}

/// A store's promotion mark, as read from its record.
struct StoredMark {
    mark: Option<Promotion>,
    /// Epoch of the mark's record. Each new mark raises it.
    epoch: Option<u64>,
}

async fn stored_mark(side: &Endpoint) -> Result<StoredMark> {
    let record = sink_of(side)?.inspect(&side.promotion_stream()).await?;
    let epoch = record.as_ref().and_then(|record| Some(record.lanes.first()?.epoch));
    Ok(StoredMark { mark: record.as_ref().map(Promotion::of), epoch })
}

/// Returns the source's promotion mark; `None` if it has none or does not answer.
async fn source_mark(route: &Route) -> Option<Promotion> {
    let source = route.source_as_sink.as_ref()?;
    tokio::time::timeout(route.timing.limits.answer, stored_mark(source)).await.ok()?.ok()?.mark
}

/// Replaces the mark that has the epoch `seen_epoch` by `mark`.
async fn write(side: &Endpoint, owner: &Owner, mark: &Promotion, seen_epoch: Option<u64>) -> Result<()> {
    let (stream, owner) = (side.promotion_stream(), owner.clone());
    let claim = Claim { stream, lane: 0, owner, scope: mark.scope(), seen_epoch, seen_commit: None, foreign: true };
    sink_of(side)?.claim(&claim).await.map(drop)
}
