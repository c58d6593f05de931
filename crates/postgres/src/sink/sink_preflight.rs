//! Checks in advance whether claiming the pipeline or creating its tables would fail. Changes nothing.

use std::sync::Arc;

use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{CheckFinding, DataLayout, LaneClaim, SourceTable};

use super::{build_tables, teleport_tables};
use crate::checkpoint_records;
use crate::destination::destination_session::DestinationSession;
use crate::destination::destination_table::DestinationTable;
use crate::destination::{create_table, lock_waits};
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::session::TypedQueries;

/// Finds the problems that driftless can detect before it copies the first row: see
/// [`driftless_core::sink::Sink::preflight`].
pub(super) async fn preflight(
    follower: &SchemaCopyingDestination,
    claim: &LaneClaim,
    tables: &[Arc<SourceTable>],
    load: bool,
) -> Result<Vec<CheckFinding>> {
    let destination = &*follower.destination;
    let session = DestinationSession::for_schema(destination).await?;
    session.client.send(lock_waits::SET_READ_TIMEOUT);
    let mut refused = Vec::new();
    let known = checkpoint_records::inspect(&session.client, &claim.pipeline).await?;
    // Only a claim cares whether the owner has restarted in the meantime.
    if let Err(error) =
        super::lane_claim::decide(&session, destination.layout, claim, known.as_ref()).await
        && error.kind() != ErrorKind::Fenced
    {
        refused.push(CheckFinding::of_error(&error));
    }
    if destination.layout == DataLayout::Raw {
        refused.extend(build_tables::refusals(&session, follower, tables, load).await?);
        return Ok(refused);
    }
    match teleport_tables::is_complete(&session).await {
        Err(error) => refused.push(CheckFinding::of_error(&error)),
        Ok(true) => {}
        Ok(false)
            if DestinationTable::find(&session, &session.schema, "kv")
                .await?
                .is_some() => {}
        Ok(false) => refused.extend(
            create_table::dry_run(&session, &[Arc::new(teleport_tables::kv(&session.schema))])
                .await?,
        ),
    }
    Ok(refused)
}
