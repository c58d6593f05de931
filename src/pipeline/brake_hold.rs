//! Reads and changes the hold of a pipeline.

use driftless_core::control_record::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::BrakeHold;
use driftless_engine::engine_status::EngineStatus;
use driftless_engine::write_admission::{Overrides, WriteRefusal, admit};

use crate::pipeline::live_status::HeldReplica;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::pipeline_status::was_consistent;
use crate::pipeline::progress_probe::inspect;

/// Changes the hold of a pipeline; see [`ControlRecord::edit_hold`].
pub(crate) async fn edit(
    route: &OpenPipeline,
    edit: impl Fn(Option<BrakeHold>) -> Option<BrakeHold> + Sync,
) -> Result<Option<BrakeHold>> {
    let Some(control) = &route.sink.control else {
        return Ok(None);
    };
    ControlRecord::edit_hold(&**control, route.id.as_str(), edit).await
}

/// Returns the hold of a pipeline, if it waits for a decision.
pub(crate) async fn pending(route: &OpenPipeline) -> Result<Option<BrakeHold>> {
    Ok(edit(route, |known| known)
        .await?
        .filter(|hold| hold.accepted.is_none()))
}

impl HeldReplica {
    /// Returns `None` unless a hold waits for a decision.
    pub(crate) async fn read(route: &OpenPipeline) -> Result<Option<Self>> {
        let Some(hold) = pending(route).await? else {
            return Ok(None);
        };
        Ok(inspect(route).await?.map(|record| Self {
            hold,
            was_consistent: was_consistent(&record.frontier()),
        }))
    }
}

/// Fails if a running pipeline is held. For commands that would otherwise wait for it forever.
pub(crate) fn refuse_held(status: &EngineStatus) -> Result<()> {
    let held = status.pending_hold().map(WriteRefusal::of_hold);
    admit(
        &format!("update the replica of {}", status.name),
        held,
        Overrides::default(),
    )
}
