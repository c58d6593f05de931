//! Reads and changes the hold of a pipeline.

use driftless_core::control::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::Hold;
use driftless_engine::admit::{Fact, Permissions, admit};
use driftless_engine::status::Status;

use crate::pipeline::route::Route;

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

/// Fails if a running pipeline is held. For commands that would otherwise wait for it forever.
pub(crate) fn refuse_held(status: &Status) -> Result<()> {
    let held = status.pending_hold().map(Fact::of_hold);
    admit(
        &format!("update the replica of {}", status.name),
        held,
        Permissions::default(),
    )
}
