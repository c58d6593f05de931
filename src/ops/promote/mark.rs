//! Reads and writes the promotion mark, which says that a store is the live one; see [`Promotion`].
//!
//! A later promotion may make the other side the live store. driftless then replaces the old promotion mark with an
//! *end mark*, which says that this store is a copy again. So each store shows by itself whether it is live.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::endpoint::SinkEndpoint;
use driftless_core::error::{Error, Fault, Result};
use driftless_core::model::{Claim, Micros, Owner, PipelineId, Promotion};
use driftless_core::sink::Sink;
use driftless_core::source::Fut;
use driftless_engine::pipeline::Demote;
use uuid::Uuid;

use crate::ops::promote::Receipt;
use crate::ops::route::Route;
use crate::ops::status::inspect;
use crate::ops::wall_clock;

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

/// Marks the destination as the live store. `receipt` is JSON, and `cluster` the id of the Teleport cluster, if one is
/// promoted. If the source is reachable (`answers`) and marked as live, first writes an end mark to the source. Returns
/// a warning if writing the end mark fails.
///
/// # Errors
/// When the destination does not answer, or when another process left a mark at the same moment.
pub async fn set_live(
    route: &Route,
    owner: &Owner,
    receipt: String,
    cluster: Option<Uuid>,
    answers: bool,
) -> Result<Option<String>> {
    let marks = Marks::of(route, owner);
    let other = if answers { marks.of_source().await.unwrap_or_default() } else { StoredMark::default() };
    let known = marks.sink.read().await?;
    let earlier = || [&other.mark, &known.mark].into_iter().flatten();
    // The latest mark counts. So date this one after both earlier marks, even if this machine's clock is behind.
    let at = earlier().map(|earlier| earlier.at + 1).fold(wall_clock(), Micros::max);
    let cluster = Some(cluster.or_else(|| earlier().find_map(|earlier| earlier.cluster)).unwrap_or_else(Uuid::new_v4));
    let mut warning = None;
    if let Some(source) = marks.source.as_ref().filter(|_| other.is_live()) {
        let mark = Promotion::ended(at, cluster);
        let ended = tokio::time::timeout(marks.patience, source.write(owner, &mark, other.epoch)).await;
        warning = (!matches!(ended, Ok(Ok(())))).then(|| {
            "`driftless gate` may still let auth servers start on the old source; start none there until driftless \
             copies into it"
                .to_owned()
        });
    }
    marks.sink.write(owner, &Promotion { at, cluster, receipt }, known.epoch).await?;
    Ok(warning)
}

/// Returns the hook with which `run` and `clone` write an end mark to the destination, once all their checks have
/// passed.
pub fn demotion(route: &Route, owner: &Owner) -> Arc<dyn Demote> {
    Arc::new(Marks::of(route, owner))
}

/// The marks of both sides of a pipeline.
struct Marks {
    sink: Place,
    /// `None` if the source cannot have a mark, or is lost.
    source: Option<Place>,
    owner: Owner,
    /// Whether the user lets driftless write over a live cluster.
    overwrites: bool,
    /// How long the source may take to answer.
    patience: Duration,
}

impl Marks {
    fn of(route: &Route, owner: &Owner) -> Self {
        Self {
            sink: Place::of(&route.sink),
            source: route.source_as_sink.as_ref().map(Place::of),
            owner: owner.clone(),
            overwrites: route.overwrites,
            patience: route.timing.limits.answer,
        }
    }

    /// Returns the source's mark; `None` if the source cannot say whether it has one.
    async fn of_source(&self) -> Option<StoredMark> {
        tokio::time::timeout(self.patience, self.source.as_ref()?.read()).await.ok()?.ok()
    }
}

impl Demote for Marks {
    fn demote(&self, resumes: bool) -> Fut<'_, ()> {
        Box::pin(async move {
            let known = self.sink.read().await?;
            if resumes && !known.is_live() {
                return Ok(());
            }
            let source = self.of_source().await;
            if source.is_none() && !known.is_live() {
                return Ok(());
            }
            let changed =
                || Error::transient("cannot record that the destination is a replica: a mark has just changed");
            match decide(known.mark.as_ref(), source.and_then(|source| source.mark).as_ref(), self.overwrites) {
                Demotion::Needless => Ok(()),
                // The guard has admitted the session, so it has seen other marks. Let it decide again.
                Demotion::Forbidden => Err(changed()),
                Demotion::Write(mark) => match self.sink.write(&self.owner, &mark, known.epoch).await {
                    Err(error) if error.fault() == Fault::Fenced => Err(changed()),
                    written => written,
                },
            }
        })
    }
}

/// What a pipeline does to the mark of its destination.
#[derive(Debug, PartialEq, Eq)]
enum Demotion {
    Needless,
    /// The destination is live, and no later promotion has moved its cluster to the source.
    Forbidden,
    Write(Promotion),
}

/// Decides which mark a destination gets before it becomes a copy. The end mark has the time of the latest promotion,
/// and the source's cluster: a later `promote` needs both, and may find the source lost. Pure.
fn decide(known: Option<&Promotion>, source: Option<&Promotion>, overwrites: bool) -> Demotion {
    let stays_live = |known: &Promotion| known.is_live() && !source.is_some_and(|source| source.supersedes(known));
    if known.is_some_and(stays_live) && !overwrites {
        return Demotion::Forbidden;
    }
    let at = known.into_iter().chain(source).map(|mark| mark.at).max();
    let ended = at.map(|at| Promotion::ended(at, source.and_then(|source| source.cluster)));
    ended.filter(|ended| known != Some(ended)).map_or(Demotion::Needless, Demotion::Write)
}

/// Where a store keeps its mark.
struct Place {
    store: Arc<dyn Sink>,
    stream: PipelineId,
}

/// A store's promotion mark, as read from its record.
#[derive(Default)]
struct StoredMark {
    mark: Option<Promotion>,
    /// Epoch of the mark's record. Each new mark raises it.
    epoch: Option<u64>,
}

impl StoredMark {
    fn is_live(&self) -> bool {
        self.mark.as_ref().is_some_and(Promotion::is_live)
    }
}

impl Place {
    fn of(side: &SinkEndpoint) -> Self {
        Self { store: Arc::clone(&side.sink), stream: side.promotion_stream() }
    }

    async fn read(&self) -> Result<StoredMark> {
        let record = self.store.inspect(&self.stream).await?;
        let epoch = record.as_ref().and_then(|record| Some(record.lanes.first()?.epoch));
        Ok(StoredMark { mark: record.as_ref().map(Promotion::of), epoch })
    }

    /// Replaces the mark that has the epoch `seen_epoch` by `mark`.
    async fn write(&self, owner: &Owner, mark: &Promotion, seen_epoch: Option<u64>) -> Result<()> {
        let (stream, owner) = (self.stream.clone(), owner.clone());
        let claim = Claim { stream, lane: 0, owner, scope: mark.scope(), seen_epoch, seen_commit: None, foreign: true };
        self.store.claim(&claim).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::Demotion::{Forbidden, Needless, Write};
    use super::*;

    #[test]
    fn only_a_later_promotion_of_the_same_cluster_ends_a_mark() {
        let (ours, theirs) = (Some(Uuid::from_u128(1)), Some(Uuid::from_u128(2)));
        let live = |at, cluster| Some(Promotion { at, cluster, receipt: "{}".into() });
        let (ended, ends) = (|at, id| Some(Promotion::ended(at, id)), |at, id| Write(Promotion::ended(at, id)));
        let cases = [
            ("nothing was ever promoted", None, None, false, Needless),
            ("a replica of a promoted store", None, live(5, ours), false, ends(5, ours)),
            ("the same at the next start", ended(5, ours), live(5, ours), false, Needless),
            ("failback into a store that was lost", live(3, ours), live(5, ours), false, ends(5, ours)),
            ("the source was promoted earlier", live(5, ours), live(3, ours), false, Forbidden),
            ("the source was never promoted", live(5, ours), None, false, Forbidden),
            ("the source is a replica again", live(3, ours), ended(5, ours), false, Forbidden),
            ("another cluster was promoted later", live(3, ours), live(5, theirs), false, Forbidden),
            ("both clusters are unknown", live(3, None), live(5, None), false, Forbidden),
            ("the user overwrites a live store", live(5, ours), live(3, theirs), true, ends(5, theirs)),
            ("the user overwrites an unreadable mark", live(0, None), None, true, ends(1, None)),
            ("an old replica is filled with other data", ended(5, ours), None, false, ends(5, None)),
        ];
        for (what, known, source, overwrites, expected) in cases {
            assert_eq!(decide(known.as_ref(), source.as_ref(), overwrites), expected, "{what}");
        }
    }
}
