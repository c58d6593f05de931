//! Keeps the source's lineage in the checkpoint up to date while the stream runs.
//!
//! A stream may go on through a switchover of the source's server. With the lineage from before it, any later gap would
//! look as if the source had gone back to the moment of that switchover.

use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, CheckpointMarker, Position};
use futures_util::future::BoxFuture;

use crate::claimed_lanes::ClaimedLanes;
use crate::pipeline::EnginePipeline;

/// Waits for the next lineage, and then for the moment at which it can be recorded.
pub(super) enum SourceLineageWatcher<'p> {
    Asking(BoxFuture<'p, (String, Checkpoint)>),
    Found { lineage: String, from: Checkpoint },
}

impl<'p> SourceLineageWatcher<'p> {
    pub(super) fn new(claimed: &ClaimedLanes<'p>) -> Self {
        let known = claimed.dispatcher.routed().lineage().map(str::to_owned);
        Self::Asking(Box::pin(next_lineage(claimed.pipeline, known)))
    }

    /// Returns once for each new lineage. Cancel-safe.
    pub(super) async fn found(&mut self) {
        let Self::Asking(answer) = self else {
            return std::future::pending().await;
        };
        let (lineage, from) = answer.await;
        *self = Self::Found { lineage, from };
    }

    /// Records a new lineage, if the lanes have received the stream up to there.
    pub(super) fn record<'a: 'p>(&mut self, claimed: &mut ClaimedLanes<'a>) -> Result<()> {
        let Self::Found { lineage, from } = self else {
            return Ok(());
        };
        let routed = claimed.dispatcher.routed();
        // An entry within a source transaction would commit the first half of that transaction.
        if !routed.covers(from) || claimed.dispatcher.is_open() {
            return Ok(());
        }

        let old = routed
            .lineage()
            .map(|known| CheckpointMarker::Lineage(known).id());
        let new = (CheckpointMarker::Lineage(lineage).id(), Position::End);
        claimed.dispatcher.edit_checkpoint(old.as_slice(), &[new])?;
        *self = Self::new(claimed);
        Ok(())
    }
}

/// Asks the source until it names another lineage than `known`.
async fn next_lineage(pipeline: &EnginePipeline, known: Option<String>) -> (String, Checkpoint) {
    let (Some(source), Some(known)) = (&pipeline.source_identity, known) else {
        return std::future::pending().await;
    };
    loop {
        // The stream itself reports a source that does not answer.
        if let Ok(Some((lineage, from))) = source.next_lineage(&known).await
            && lineage != known
        {
            return (lineage, from);
        }
        pipeline
            .clock
            .sleep(pipeline.settings.timing.periods.tables)
            .await;
    }
}
