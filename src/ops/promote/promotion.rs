//! Reads and writes the promotion record, which says that a store is the live one; see [`Promotion`].
//!
//! A later promotion may make the other side the live store. driftless then replaces the old promotion record with an
//! ended promotion, which says that this store is a copy again. So each store shows by itself whether it is live.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::control::{ControlRecord, ControlStore};
use driftless_core::endpoint::Side;
use driftless_core::error::{Error, Result};
use driftless_core::model::{PromotedRole, Promotion};
use driftless_core::source::Fut;
use driftless_engine::pipeline::Demote;
use jiff::{SignedDuration, Timestamp};
use uuid::Uuid;

use crate::ops::direction;
use crate::ops::local::Local;
use crate::ops::route::Route;
use crate::ops::status::inspect;

/// The file with the time at which this machine has last promoted a pipeline's destination.
const PROMOTED: &str = "promoted";

/// Returns the destination's promotion record, if the destination is the live store now.
///
/// # Errors
/// When the destination does not answer.
pub(crate) async fn read(route: &Route) -> Result<Option<Promotion>> {
    let Some(guard) = route.guard() else {
        return Ok(None);
    };
    let Some(promotion) = guard.promotion().await? else {
        return Ok(None);
    };
    // A PostgreSQL database has one promotion record for all pipelines. A pipeline that still has its record was not
    // promoted.
    let is_named = matches!(&promotion.role, PromotedRole::Live { pipelines, .. } if pipelines.contains(&route.pipeline.name));
    let is_other = !is_named && inspect(route).await?.is_some();
    // A backend that was lost while its cluster moved back still has its record. If the source is silent now, only the
    // machine that has promoted the source knows better.
    let left = remembered(&direction::opposite_folder(route));
    Ok((!is_other && Some(promotion.at) > left).then_some(promotion))
}

/// Returns when this machine has last promoted the destination of the pipeline with this folder.
pub(crate) fn remembered(local: &Local) -> Option<Timestamp> {
    local.read(PROMOTED)?.parse().ok()
}

/// Returns the command that makes the destination of `route` live as it is, or else its source.
pub(crate) fn command(route: &Route, side: Side) -> String {
    let key = if (side == Side::Sink) == route.pipeline.is_reversed {
        "src"
    } else {
        "dst"
    };
    format!("`driftless promote --to {key} --source-lost`")
}

/// Returns the store of the destination's control record.
///
/// # Errors
/// Config, if its backend has none.
pub(crate) fn control(route: &Route) -> Result<&Arc<dyn ControlStore>> {
    let none = || {
        Error::config(format!(
            "cannot promote {}: {} cannot record a promotion",
            route.id, route.sink.place
        ))
    };
    route.sink.control.as_ref().ok_or_else(none)
}

/// Records that the destination is live. `cluster` is the id of the Teleport cluster, if one is promoted. If the source
/// `answers` and is recorded as live, first ends its promotion. Returns a warning if that fails.
///
/// # Errors
/// When the destination does not answer, or when another process wrote its record at the same moment.
pub(crate) async fn set_live(
    route: &Route,
    role: PromotedRole,
    cluster: Option<Uuid>,
    answers: bool,
) -> Result<Option<String>> {
    let sides = Sides::of(route)?;
    let mut other = if answers {
        sides.of_source().await.unwrap_or_default()
    } else {
        ControlRecord::default()
    };
    let mut known = ControlRecord::read(&*sides.sink).await?;
    let earlier = || other.promotion.iter().chain(&known.promotion);
    // The latest promotion counts. So date this one after both earlier ones, even if this machine's clock is behind.
    let after =
        earlier().filter_map(|earlier| earlier.at.checked_add(SignedDuration::from_micros(1)).ok());
    let at = after.fold(Timestamp::now(), Timestamp::max);
    let cluster = cluster
        .map(|id| id.to_string())
        .or_else(|| earlier().find_map(|earlier| earlier.cluster.clone()));
    let cluster = Some(cluster.unwrap_or_else(|| Uuid::new_v4().to_string()));
    let mut warning = None;
    if let Some(source) = sides
        .source
        .as_ref()
        .filter(|_| other.promotion.as_ref().is_some_and(Promotion::is_live))
    {
        other.promotion = Some(Promotion::ended(at, cluster.clone()));
        let ended = tokio::time::timeout(sides.patience, other.write(&**source)).await;
        warning = (!matches!(ended, Ok(Ok(())))).then(|| {
            "`driftless gate` may still let auth servers start on the old source; start none there until driftless \
             copies into it"
                .to_owned()
        });
    }
    known.promotion = Some(Promotion { at, cluster, role });
    known.write(&*sides.sink).await?;
    route.local.write(PROMOTED, &at.to_string());
    Ok(warning)
}

/// Returns the hook with which `run` and `clone` write an ended promotion to the destination, once all their checks
/// have passed.
pub(crate) fn demotion(route: &Route) -> Option<Arc<dyn Demote>> {
    Some(Arc::new(Sides::of(route).ok()?))
}

/// The promotion records of both sides of a pipeline.
struct Sides {
    sink: Arc<dyn ControlStore>,
    /// `None` if the source cannot have a promotion record, or is lost.
    source: Option<Arc<dyn ControlStore>>,
    /// Whether the user lets driftless write over a live cluster.
    overwrites: bool,
    /// How long the source may take to answer.
    patience: Duration,
}

impl Sides {
    fn of(route: &Route) -> Result<Self> {
        Ok(Self {
            sink: Arc::clone(control(route)?),
            source: route
                .source_as_sink
                .as_ref()
                .and_then(|source| source.control.clone()),
            overwrites: route.overwrites,
            patience: route.timing.limits.answer,
        })
    }

    /// Returns the source's control record; `None` if the source cannot say what it is.
    async fn of_source(&self) -> Option<ControlRecord> {
        tokio::time::timeout(self.patience, ControlRecord::read(self.source.as_deref()?))
            .await
            .ok()?
            .ok()
    }
}

impl Demote for Sides {
    fn demote(&self, resumes: bool) -> Fut<'_, ()> {
        Box::pin(async move {
            let mut known = ControlRecord::read(&*self.sink).await?;
            let is_live = known.promotion.as_ref().is_some_and(Promotion::is_live);
            if resumes && !is_live {
                return Ok(());
            }
            let source = self.of_source().await;
            if source.is_none() && !is_live {
                return Ok(());
            }
            match decide(
                known.promotion.as_ref(),
                source.and_then(|source| source.promotion).as_ref(),
                self.overwrites,
            ) {
                Demotion::Needless => Ok(()),
                // The guard has admitted the session, so it has seen other records. Let it decide again.
                Demotion::Forbidden => Err(Error::transient(
                    "cannot write to the destination: it was just promoted",
                )),
                Demotion::Write(ended) => {
                    known.promotion = Some(ended);
                    known.write(&*self.sink).await
                }
            }
        })
    }
}

/// What a pipeline does to the promotion record of its destination.
#[derive(Debug, PartialEq, Eq)]
enum Demotion {
    Needless,
    /// The destination is live, and no later promotion has moved its cluster to the source.
    Forbidden,
    Write(Promotion),
}

/// Decides which promotion record a destination gets before it becomes a copy. The ended promotion has the time of the
/// latest promotion, and the source's cluster: a later `promote` needs both, and may find the source lost. Pure.
fn decide(known: Option<&Promotion>, source: Option<&Promotion>, overwrites: bool) -> Demotion {
    let stays_live = |known: &Promotion| {
        known.is_live() && !source.is_some_and(|source| source.supersedes(known))
    };
    if known.is_some_and(stays_live) && !overwrites {
        return Demotion::Forbidden;
    }
    let at = known
        .into_iter()
        .chain(source)
        .map(|promotion| promotion.at)
        .max();
    let ended = at.map(|at| Promotion::ended(at, source.and_then(|source| source.cluster.clone())));
    ended
        .filter(|ended| known != Some(ended))
        .map_or(Demotion::Needless, Demotion::Write)
}

#[cfg(test)]
mod tests {
    use super::Demotion::{Forbidden, Needless, Write};
    use super::*;

    #[test]
    fn only_a_later_promotion_of_the_same_cluster_ends_a_mark() {
        let (ours, theirs) = (Some("ours"), Some("theirs"));
        let replica = |at, id: Option<&str>| {
            Promotion::ended(Timestamp::constant(at, 0), id.map(str::to_owned))
        };
        let role = PromotedRole::Live {
            pipelines: Vec::new(),
            receipt: serde_json::Value::Null,
        };
        let live = |at, id| {
            Some(Promotion {
                role: role.clone(),
                ..replica(at, id)
            })
        };
        let (ended, ends) = (
            |at, id| Some(replica(at, id)),
            |at, id| Write(replica(at, id)),
        );
        let cases = [
            ("nothing was ever promoted", None, None, false, Needless),
            (
                "a replica of a promoted backend",
                None,
                live(5, ours),
                false,
                ends(5, ours),
            ),
            (
                "the same at the next start",
                ended(5, ours),
                live(5, ours),
                false,
                Needless,
            ),
            (
                "failback into a store that was lost",
                live(3, ours),
                live(5, ours),
                false,
                ends(5, ours),
            ),
            (
                "the source was promoted earlier",
                live(5, ours),
                live(3, ours),
                false,
                Forbidden,
            ),
            (
                "the source was never promoted",
                live(5, ours),
                None,
                false,
                Forbidden,
            ),
            (
                "the source is a replica again",
                live(3, ours),
                ended(5, ours),
                false,
                Forbidden,
            ),
            (
                "another cluster was promoted later",
                live(3, ours),
                live(5, theirs),
                false,
                Forbidden,
            ),
            (
                "both clusters are unknown",
                live(3, None),
                live(5, None),
                false,
                Forbidden,
            ),
            (
                "the user overwrites a live backend",
                live(5, ours),
                live(3, theirs),
                true,
                ends(5, theirs),
            ),
            (
                "an old replica is filled with other data",
                ended(5, ours),
                None,
                false,
                ends(5, None),
            ),
        ];
        for (what, known, source, overwrites, expected) in cases {
            assert_eq!(
                decide(known.as_ref(), source.as_ref(), overwrites),
                expected,
                "{what}"
            );
        }
    }
}
