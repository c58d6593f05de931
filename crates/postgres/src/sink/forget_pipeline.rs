//! Removes the records of a pipeline that has ended permanently.
//!
//! Invariant: [`forget`] takes the same locks as a claim. It removes nothing if a lane was claimed after the caller
//! read the records. If no other pipeline is left, it also drops schema `driftless`, but only if driftless' database
//! role could create the schema again.

use driftless_core::error::Result;
use driftless_core::lane_ownership::refuse_if_claimed;
use driftless_core::model::{PipelineId, PipelineRecord};
use tokio_postgres::Client;

use super::lane_claim;
use crate::checkpoint_records;
use crate::destination::DestinationDatabase;
use crate::destination::destination_session::refuse_standby;
use crate::errors::translate;
use crate::session::TypedQueries as _;

const MAY_DROP_SCHEMA: &str = "\
    select not exists (select from driftless.pipeline) and not exists (select from driftless.control) \
    and not exists (select from driftless.made_table where not settled) \
    and has_database_privilege(current_database(), 'create') \
    and exists (select from pg_namespace where nspname = 'driftless' and pg_has_role(nspowner, 'usage'))";

/// Removes the records of a pipeline: see [`driftless_core::sink::Sink::forget`].
pub async fn forget(
    destination: &DestinationDatabase,
    pipeline: &PipelineId,
    seen: &PipelineRecord,
) -> Result<()> {
    let session = destination.endpoint.borrow().await?;
    let client = &*session;
    let (primary, is_complete) = tokio::join!(
        refuse_standby(client),
        checkpoint_records::is_complete(client)
    );
    if !primary.and(is_complete)? {
        // The record may have an earlier format.
        if checkpoint_records::inspect(client, pipeline)
            .await?
            .is_none()
        {
            return Ok(());
        }
        lane_claim::create_record_tables(client).await?;
    }
    let broken = |error| translate(&error, format!("forget pipeline {pipeline}"));
    let removed = remove(client, pipeline, seen).await;
    let end = if removed.is_ok() {
        "commit"
    } else {
        "rollback"
    };
    client.batch_execute(end).await.map_err(broken)?;
    session.give_back();
    removed
}

async fn remove(client: &Client, pipeline: &PipelineId, seen: &PipelineRecord) -> Result<()> {
    let broken = |error| translate(&error, format!("forget pipeline {pipeline}"));
    // Take the locks in the same order as a claim, to avoid a deadlock: first the pipeline's lock, then the lock for
    // creating records.
    let lock = async {
        client
            .run_all(&[
                (lane_claim::LOCK, &[&pipeline.as_str()]),
                (checkpoint_records::LOCK_TABLES, &[]),
            ])
            .await
    };
    let (begun, locked, known) = tokio::join!(
        client.batch_execute(lane_claim::BEGIN),
        lock,
        checkpoint_records::read(client, pipeline)
    );
    if let Some(record) = begun.and(locked).map_err(broken).and(known)? {
        refuse_if_claimed(pipeline, seen, &record)?;
    }
    let (lanes, manifest, is_last) = tokio::join!(
        checkpoint_records::delete_lanes(client, pipeline.as_str()),
        async {
            client
                .rows(
                    "delete from driftless.pipeline where name = $1",
                    &[&pipeline.as_str()],
                )
                .await
        },
        client.value::<bool>(MAY_DROP_SCHEMA, &[])
    );
    if lanes.and(manifest).and(is_last).map_err(broken)? {
        client
            .batch_execute("drop schema driftless cascade")
            .await
            .map_err(broken)?;
    }
    Ok(())
}
