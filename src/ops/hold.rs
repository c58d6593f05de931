//! Shows what the brake holds, and `resume`, which accepts it. The process that runs the pipeline finds the acceptance
//! in the destination, so `resume` works from any machine.

use std::collections::BTreeMap;

use driftless_core::control::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::{Acceptance, Batch, Damage, Hold, Op, Row, commit_time};
use driftless_core::store::Store;
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_engine::status::{Phase, Status};
use driftless_journal::Reader;
use driftless_teleport::cluster;
use driftless_teleport::filter::classes;
use driftless_teleport::vital::Vitals;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::ops::pins;
use crate::ops::promote::Source;
use crate::ops::promote::source::harm;
use crate::ops::route::Route;
use crate::ops::shared::Log;

/// The changes that the brake holds. Field names are stable: scripts read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The destination's record.
    #[serde(flatten)]
    pub hold: Hold,
    /// How many writes of each class or table wait in this machine's journal.
    pub writes: BTreeMap<String, u64>,
    /// The same for deletes. An emptied table counts as one.
    pub deletes: BTreeMap<String, u64>,
    /// Set if the changes leave no cluster: says why, in words that follow "the source".
    pub loss: Option<String>,
}

/// Changes the hold of a pipeline; see [`ControlRecord::edit_hold`].
pub(crate) async fn edit(
    route: &Route,
    edit: impl Fn(Option<Hold>) -> Option<Hold> + Sync,
) -> Result<Option<Hold>> {
    let Some(control) = &route.sink.control else {
        return Ok(None);
    };
    ControlRecord::edit_hold(&**control, route.id.as_str(), edit).await
}

/// Returns the hold of a pipeline, if it waits for a decision.
pub(crate) async fn pending(route: &Route) -> Result<Option<Hold>> {
    Ok(edit(route, |known| known)
        .await?
        .filter(|hold| hold.accepted.is_none()))
}

/// Lets the pipeline apply its held changes, if it has any.
pub(crate) async fn accept(route: &Route, what: Acceptance) -> Result<()> {
    edit(route, |known| {
        known.map(|hold| Hold {
            accepted: Some(what),
            ..hold
        })
    })
    .await
    .map(drop)
}

/// Fails if a running pipeline is held. For commands that would otherwise wait for it forever.
pub(crate) fn refuse_held(status: &Status) -> Result<()> {
    let held = status
        .hold
        .iter()
        .filter(|_| status.phase == Phase::Held)
        .map(|hold| Fact::Held(hold.to_string()));
    admit(
        &format!("update the replica of {}", status.name),
        held,
        Permissions::default(),
    )
}

/// Finds out what waits behind `hold`. If the source may be asked and answers, it shows what the changes leave;
/// otherwise the journal does.
pub(crate) async fn review(
    config: &Config,
    route: &Route,
    hold: Hold,
    asks_source: bool,
) -> Result<Held> {
    let replica = vitals(route, &*route.whole_sink, 1).await?;
    let loss = if let Damage::Source(loss) = &hold.damage {
        Some(loss.clone())
    } else {
        None
    };
    let mut held = Held {
        hold,
        writes: BTreeMap::new(),
        deletes: BTreeMap::new(),
        loss,
    };
    if let (Ok(log), None) = (Log::of(config, &route.pipeline), held.hold.gap_in) {
        let from = route
            .sink
            .sink
            .inspect(&route.id)
            .await?
            .map(|record| record.frontier().tail())
            .unwrap_or_default();
        let (start, codec) = (
            from.clone(),
            route.codecs.clone().map(|[of_source, _]| of_source),
        );
        let count = move |(held, vitals): &mut (Held, Vitals), batch: &Batch| {
            for row in batch
                .rows_after(from.get(&batch.partition))
                .filter(|row| !row.table.is_pseudo())
            {
                held.count(row, codec.is_some());
                codec.iter().for_each(|codec| vitals.apply(row, &**codec));
            }
        };
        let open = move |disk, keys| Reader::at_checkpoint(disk, keys, &start);
        // What cannot be read cannot be applied either.
        let ((counted, after), _) = log.fold(open, (held, replica.clone()), count).await?;
        held = counted;
        if held.has_changes() {
            held.loss = after.loss_since(&replica);
        }
    }
    if asks_source && route.source.topic.is_none() {
        let asked = tokio::time::timeout(
            route.timing.limits.facts,
            Box::pin(source_loss(config, route, &replica)),
        );
        if let Ok(Ok(loss)) = asked.await {
            held.loss = loss;
        }
    }
    Ok(held)
}

/// Says why the source is no longer the cluster in the `replica`. One that was only rolled back still is.
async fn source_loss(config: &Config, route: &Route, replica: &Vitals) -> Result<Option<String>> {
    match harm(config, route).await? {
        None | Some((Source::RolledBack, _)) => {
            let store = route.whole_source.as_ref().unwrap_or(&route.source.store);
            Ok(vitals(route, &**store, 0).await?.loss_since(replica))
        }
        Some((state, detail)) => Ok(Some(state.describe(detail.as_deref()))),
    }
}

/// Reads the vital items of the source (0) or the replica (1). A filter may give the replica others than the source
/// has, and then there are none.
async fn vitals(route: &Route, store: &dyn Store, side: usize) -> Result<Vitals> {
    let is_copied = route.is_cluster() && route.pipeline.rules.profile.is_none();
    if is_copied {
        cluster::read_vitals(store, &*route.codecs()?[side]).await
    } else {
        Ok(Vitals::default())
    }
}

impl Held {
    /// Whether this machine's journal has any of the changes.
    pub(crate) fn has_changes(&self) -> bool {
        !self.writes.is_empty() || !self.deletes.is_empty()
    }

    fn count(&mut self, row: Row<'_>, is_cluster: bool) {
        let class = match classes::of(row.key).filter(|_| is_cluster) {
            Some(known) => known.class.name(),
            None if !row.table.name.is_empty() => &row.table.name,
            None if row.op == Op::Clear => "whole table",
            None => "other",
        };
        let counts = if matches!(row.op, Op::Put | Op::Patch) {
            &mut self.writes
        } else {
            &mut self.deletes
        };
        *counts.entry(class.to_owned()).or_default() += 1;
        // The damage was found without the stream, so it may have begun with the first change.
        self.hold.before = self
            .hold
            .before
            .or(commit_time(row.at).and(commit_time(row.at - 1)));
    }
}

/// Accepts the held changes of all pipelines, or of none. Returns each held pipeline's name, and what was held.
pub(crate) async fn resume(config: &Config) -> Result<Vec<(String, Held)>> {
    let mut all = Vec::new();
    for pipeline in &config.pipelines {
        let route = Route::open(config, pipeline)?;
        let Some(hold) = edit(&route, |known| known).await? else {
            continue;
        };
        let held = Box::pin(review(config, &route, hold, true)).await?;
        let refusal = |loss| {
            Fact::Held(format!(
                "the source {loss}, so the replica may be the last good data; to make it the live backend, run \
 `driftless promote {}`. Only if the source is right, add `--replace-copy`",
                held.hold.way_back()
            ))
        };
        admit(
            &format!("resume {}", route.id),
            held.loss.as_ref().map(refusal),
            config.permissions,
        )?;
        all.push((route, held));
    }
    for (route, held) in &all {
        if held.loss.is_some() {
            pins::forget(&route.local);
        }
        accept(
            route,
            if held.loss.is_some() {
                Acceptance::Replacement
            } else {
                Acceptance::Changes
            },
        )
        .await?;
    }
    Ok(all
        .into_iter()
        .map(|(route, held)| (route.pipeline.name, held))
        .collect())
}
