//! Checks in advance whether claiming the pipeline or creating its tables would fail. Changes nothing.

use std::sync::Arc;

use driftless_core::error::{Fault, Result};
use driftless_core::model::{Claim, Finding, Layout, Table};

use super::{build, create, ledger, teleport};
use crate::conn::Query;
use crate::writer::destination::Destination;
use crate::writer::locks;
use crate::writer::session::Session;
use crate::writer::target::Target;

/// Finds the problems that driftless can detect before it copies the first row: see
/// [`driftless_core::sink::Sink::preflight`].
pub async fn preflight(
    destination: &Destination,
    claim: &Claim,
    tables: &[Arc<Table>],
    load: bool,
) -> Result<Vec<Finding>> {
    let session = Session::for_schema(destination).await?;
    session.client.send(locks::SET_READ_TIMEOUT);
    let mut refused = Vec::new();
    let known = ledger::inspect(&session.client, &claim.pipeline).await?;
    // Only a claim cares whether the owner has restarted in the meantime.
    if let Err(error) =
        super::claim::decide(&session, destination.layout, claim, known.as_ref()).await
        && error.fault() != Fault::Fenced
    {
        refused.push(Finding::of_error(&error));
    }
    if destination.layout == Layout::Raw {
        refused.extend(build::refusals(&session, destination, tables, load).await?);
        return Ok(refused);
    }
    match teleport::is_complete(&session).await {
        Err(error) => refused.push(Finding::of_error(&error)),
        Ok(true) => {}
        Ok(false)
            if Target::find(&session, &session.schema, "kv")
                .await?
                .is_some() => {}
        Ok(false) => refused
            .extend(create::dry_run(&session, &[Arc::new(teleport::kv(&session.schema))]).await?),
    }
    Ok(refused)
}
