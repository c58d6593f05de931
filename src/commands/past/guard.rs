//! Refuses destinations that `replay` and `restore` must not write to. Marks a replica that they overwrite anyway.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::{Coverage, Work};
use crate::backends::endpoint::Endpoint;
use crate::commands::pages;
use crate::commands::route::Route;
use crate::engine::clock::RealClock;
use crate::engine::flow::live_cluster::Guard;
use crate::engine::plan;
use crate::error::{Error, Result};
use crate::filter::{Filter, Say, classes};
use crate::model::{
    Batch, Changes, Claim, Commit, Layout, Owner, PartitionId, Position, StreamId, StreamMark, StreamRecord,
};
use crate::sink::Sink;
use crate::store::Store;

impl Work<'_> {
    /// Fails if the destination must not get this data. `begins` is true for a new run, and false for a resumed one.
    ///
    /// # Errors
    /// Config, with the reason.
    pub(in crate::commands) async fn admit(&self, route: &Route, covers: &Coverage, begins: bool) -> Result<()> {
        self.refuse_source(route, covers).await?;
        if begins { self.refuse_foreign(route).await } else { Ok(()) }
    }

    /// Fails if a cluster runs on the destination. Returns the guard that repeats this check during the run.
    ///
    /// # Errors
    /// Live, if a cluster runs there.
    pub(super) async fn refuse_live(&self, route: &Route) -> Result<Option<Arc<Guard>>> {
        let (Some(guard), Some(sink)) = (route.guard(Arc::new(RealClock::default())), &route.sink.sink) else {
            return Ok(None);
        };
        // Heartbeats on the destination may be copies that the pipeline itself made.
        let own = sink.inspect(&StreamId::new(self.configured.name.as_str())).await?;
        guard.admit(own.as_ref()).await.map_err(|error| error.during(self.attempt()))?;
        Ok(Some(Arc::new(guard)))
    }

    /// Fails if the destination is the database from which the journal was captured, whatever its name. With `--force`
    /// it does not fail, because a server that was made from a copy of the source's files has the same identity.
    ///
    /// # Errors
    /// Config, if it is that database.
    async fn refuse_source(&self, route: &Route, covers: &Coverage) -> Result<()> {
        let Some(place) = route.sink.identity().await? else { return Ok(()) };
        let is_there = |partition: &PartitionId| {
            partition.as_str().strip_prefix(place.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        if self.force || !covers.end.iter().any(|(partition, _)| is_there(partition)) {
            return Ok(());
        }
        Err(Error::config(format!(
            "{}: the destination is the database that the journal was captured from, or a copy of its files; choose \
             another destination, or add `--force` if it is a copy",
            self.attempt()
        )))
    }

    /// Fails if the destination is the copy of the configured pipeline, or holds another cluster. `--force` allows it.
    ///
    /// # Errors
    /// Config, in both cases.
    async fn refuse_foreign(&self, route: &Route) -> Result<()> {
        if self.force {
            return Ok(());
        }
        let sink = route.sink.sink.as_ref().ok_or_else(|| Error::bug(format!("open {}: no sink", self.stream)))?;
        let own = sink.inspect(&StreamId::new(self.configured.name.as_str())).await?;
        if own.as_ref().is_some_and(follows) {
            return Err(Error::config(format!(
                "{}: the destination is the copy of pipeline {}, and this command would overwrite it with old data; \
                 choose another destination, or add `--force`",
                self.attempt(),
                self.configured.name
            )));
        }
        let (Some(store), Layout::Teleport) = (&route.whole_sink, route.sink.layout) else { return Ok(()) };
        let filter = Filter::new(&self.configured.rules)?;
        let mut scratch = Vec::new();
        let mut is_foreign = |key: &[u8]| {
            let takes = matches!(filter.verdict_of_image(key, &mut scratch), Some(Say::Take));
            classes::is_authority(key) && !(own.is_some() && takes)
        };
        if !holds(store.as_ref(), &mut is_foreign).await? {
            return Ok(());
        }
        Err(Error::config(format!(
            "{}: the destination holds certificate authorities that did not come from this source, so it is \
             another cluster; choose another destination, or add `--force` to write over its items",
            self.attempt()
        )))
    }

    /// Fails if the destination holds items that the current filters leave out. Call it before a run starts over with
    /// other filters, because that run would not remove them.
    ///
    /// # Errors
    /// Config, if there are such items.
    pub(super) async fn refuse_leftovers(&self, sink: &Endpoint) -> Result<()> {
        let (Some(store), Layout::Teleport) = (&sink.store, sink.layout) else { return Ok(()) };
        let filter = Filter::new(&self.configured.rules)?;
        let mut scratch = Vec::new();
        let mut is_left_out = |key: &[u8]| !matches!(filter.verdict_of_image(key, &mut scratch), Some(Say::Take));
        if !holds(store.as_ref(), &mut is_left_out).await? {
            return Ok(());
        }
        Err(Error::config(format!(
            "{}: the unfinished run used other filters, and the destination holds items that the current filters leave \
             out; empty the destination first, or set the old filters again and finish that run",
            self.attempt()
        )))
    }

    /// Marks a replica as overwritten, because its positions no longer describe its data. The pipeline that feeds the
    /// replica will then compare both sides.
    ///
    /// # Errors
    /// When the destination cannot be written.
    pub(super) async fn mark_replica(&self, sink: &dyn Sink, owner: &Owner) -> Result<()> {
        let stream = StreamId::new(self.configured.name.as_str());
        let Some(record) = sink.inspect(&stream).await?.filter(follows) else { return Ok(()) };
        if record.lanes.iter().all(|lane| lane.checkpoint.names(&StreamMark::Replaced.id())) {
            return Ok(());
        }
        tracing::warn!(
            %stream,
            "writing the journal's data over this replica; the next `run` compares it with its source and corrects it"
        );
        for (lane, seen) in (0..).zip(&record.lanes) {
            let claim = Claim {
                stream: stream.clone(),
                lane,
                owner: owner.clone(),
                scope: record.scope.clone(),
                seen: Some(seen.epoch),
                still: None,
                foreign: record.foreign,
            };
            let (known, mut writer) = sink.claim(&claim).await?;
            let upto = [(StreamMark::Replaced.id(), Position::End)].into_iter().collect();
            let commit = Commit { number: known.number + 1, changes: Changes::default(), forget: Vec::new(), upto };
            writer.commit(Arc::new(commit)).await?;
        }
        Ok(())
    }
}

/// Returns whether a stream has begun to copy its source.
fn follows(record: &StreamRecord) -> bool {
    plan::generation(&[record.frontier()]) > 0
}

/// Returns whether a store has a row whose key is `wanted`.
async fn holds(store: &dyn Store, wanted: &mut (dyn FnMut(&[u8]) -> bool + Send)) -> Result<bool> {
    let look = |page: &Batch| match page.rows().any(|row| wanted(row.key)) {
        true => Ok(ControlFlow::Break(())),
        false => Ok(ControlFlow::Continue(())),
    };
    pages::each(store, look).await
}
