//! Claims one lane of a pipeline.
//!
//! In this order:
//! 1. Refuse a claim that does not fit the pipeline's record, before anything changes.
//! 2. Create the tables for driftless' records and, in the Teleport layout, Teleport's tables, unless they exist.
//! 3. End the database session of the lane's previous owner.
//! 4. Raise the lane's epoch.
//!
//! Invariants: a refused claim disturbs no other process. When a claim returns, the previous owner's last commit is
//! either in the lane's record or can no longer succeed. Only one pipeline may write to a Teleport table, unless
//! [`LaneClaim::foreign`] is set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::{LaneTakeover, refuse_neighbours};
use driftless_core::model::{DataLayout, LaneClaim, LaneRecord, PipelineRecord};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::lane_keepalive;
use crate::checkpoint_records;
use crate::checkpoint_records::LOCK_TABLES;
use crate::destination::DestinationDatabase;
use crate::destination::destination_session::{DestinationSession, refuse_standby};
use crate::errors::translate;
use crate::lane_writer::commit_protocol::PostgresLaneWriter;
use crate::lane_writer::owner_fencing::{HOLD, end_sessions};
use crate::preflight_checks::sink_checks;
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::session::{QueryParameters, TypedQueries as _};
use crate::sql_name::quoted;

/// Takes the lock that serializes the claims of pipeline `$1`.
pub(super) const LOCK: &str = "select pg_advisory_xact_lock(hashtext('driftless'), hashtext($1))";
/// LIMIT: timeouts of the transaction in which a claim holds its locks. They are short, so that a suspended process
/// does not keep the locks for long.
pub(super) const BEGIN: &str = "begin isolation level read committed; set local synchronous_commit = on; \
    set local lock_timeout = '2s'; set local idle_in_transaction_session_timeout = '20s'";
/// LIMIT: how long a claim retries while another session keeps taking the locks that it needs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Claims one lane of a pipeline: see [`driftless_core::sink::Sink::claim`].
pub(crate) async fn claim(
    follower: &Arc<SchemaCopyingDestination>,
    claim: &LaneClaim,
) -> Result<(LaneRecord, PostgresLaneWriter)> {
    let destination = &*follower.destination;
    let session = DestinationSession::open(destination).await?;
    let LaneTakeover {
        lane: record,
        record: PipelineRecord { foreign, .. },
        ..
    } = raise_epoch(&session, destination.layout, claim).await?;
    tracing::debug!(pipeline = %claim.pipeline, lane = claim.lane, epoch = record.epoch, "claimed");
    destination.settings_warning.call_once(|| {
        warn_about_settings(
            &session,
            &destination.endpoint.info().user,
            destination.layout,
            destination.has_secrets,
        )
    });
    if !destination.has_secrets
        && let Some(found) = sink_checks::superuser(&session.client).await?
    {
        destination
            .superuser_warning
            .call_once(|| tracing::warn!(fix = found.advice, "at the destination, {}", found.what));
    }
    let lane = PostgresLaneWriter::new(follower, claim, foreign, session, &record);
    Ok((record, lane))
}

/// Logs a warning if driftless' database role may not change server settings that driftless needs.
fn warn_about_settings(
    session: &DestinationSession,
    role: &str,
    layout: DataLayout,
    is_teleports: bool,
) {
    // Skip `log_parameter_max_length` here: the check of `logs_parameters` below covers it.
    let settings = session
        .refused
        .iter()
        .filter(|name| **name != "log_parameter_max_length");
    let (triggers, log): (Vec<&str>, Vec<&str>) =
        settings.partition(|name| **name == "session_replication_role");
    // Teleport's tables have neither.
    let grant = |settings: &[&str]| {
        format!(
            "as a superuser: grant set on parameter {} to {}",
            settings.join(", "),
            quoted(role)
        )
    };
    if !triggers.is_empty() && !is_teleports {
        tracing::warn!(
            fix = grant(&triggers),
            "the destination's role may not set session_replication_role: triggers may fire, and foreign keys may \
             refuse rows"
        );
    }
    if !log.is_empty() {
        tracing::warn!(
            fix = grant(&log),
            "if a statement fails, the destination's server may log its values, because the role may not turn that off"
        );
    }
    if session.logs_parameters && !(layout == DataLayout::Cluster && session.temporaries) {
        tracing::error!(
            "the destination's server logs each row that is written, with all its values; `driftless check` prints how \
             to stop the logging"
        );
    } else if session.logs_parameters {
        tracing::warn!(
            "the destination's server logs the parameters of statements, so driftless writes items by COPY, which is \
             slower but not logged; `driftless check` prints how to stop the logging"
        );
    }
}

/// Creates the tables for driftless' records, unless they exist. In the Teleport layout, also creates Teleport's
/// tables.
async fn create_tables(session: &DestinationSession, layout: DataLayout) -> Result<()> {
    if !checkpoint_records::is_complete(&session.client).await? {
        create_record_tables(&session.client).await?;
    }
    if layout == DataLayout::Cluster {
        super::teleport_tables::create_tables(session).await?;
    }
    Ok(())
}

/// Runs [`checkpoint_records::create`] in a transaction of its own.
pub(super) async fn create_record_tables(client: &Client) -> Result<()> {
    let broken = |error| translate(&error, "create driftless' tables in the destination");
    let begin = format!("begin isolation level read committed; {LOCK_TABLES}");
    let (begun, created) = tokio::join!(
        client.batch_execute(&begin),
        checkpoint_records::create(client)
    );
    begun
        .map_err(broken)
        .and(created)
        .inspect_err(|_| client.send("rollback"))?;
    client.batch_execute("commit").await.map_err(broken)
}

/// Decides what `claim` changes. `known` is the pipeline's record. Changes nothing.
///
/// # Errors
/// Those of [`LaneTakeover::of`]. Config, if the pipeline is new, and another one writes to the same table `kv`.
pub(crate) async fn decide(
    session: &DestinationSession,
    layout: DataLayout,
    claim: &LaneClaim,
    known: Option<&PipelineRecord>,
) -> Result<LaneTakeover> {
    let target = if layout == DataLayout::Raw {
        String::new()
    } else {
        crate::sql_name::qualified(&session.schema, "kv")
    };
    if layout != DataLayout::Raw
        && known.is_none()
        && checkpoint_records::is_complete(&session.client).await?
    {
        let text = "select name from driftless.pipeline where manifest->>'target' = $1";
        let writers: Vec<String> = session
            .client
            .values(text, &[&target])
            .await
            .map_err(|error| translate(&error, claim))?;
        refuse_neighbours(
            claim,
            &format!("table {target} of the destination"),
            writers,
        )?;
    }
    // A later claim may have the flag only because of another pipeline, which need not stay; see
    // `checkpoint_records::inspect`.
    LaneTakeover::of(
        &LaneClaim {
            foreign: claim.foreign && known.is_none(),
            ..claim.clone()
        },
        &target,
        known,
        false,
    )
}

async fn raise_epoch(
    session: &DestinationSession,
    layout: DataLayout,
    claim: &LaneClaim,
) -> Result<LaneTakeover> {
    let client = &session.client;
    let begun = Instant::now();
    let broken = |error| translate(&error, claim);
    loop {
        let known = checkpoint_records::inspect(client, &claim.pipeline).await?;
        let expected = decide(session, layout, claim, known.as_ref()).await?;
        create_tables(session, layout).await?;
        // Do this before taking the lock: the previous owner may hold it in a transaction that never ends.
        end_previous_sessions(client, claim, &expected).await?;
        let taken = under_lock(session, layout, claim).await;
        match taken.inspect_err(|_| client.send("rollback")) {
            Ok(taken) => {
                let pipeline = claim.pipeline.as_str();
                let lane = i32::from(claim.lane);
                client
                    .run_all(&[
                        ("commit", &[]),
                        (lane_keepalive::DELETE_OLDER, &[&pipeline, &lane]),
                    ])
                    .await
                    .map_err(broken)?;
                return Ok(taken);
            }
            Err(error) if error.code() != Some(SqlState::LOCK_NOT_AVAILABLE.code()) => {
                return Err(error);
            }
            Err(_) if begun.elapsed() > TIMEOUT => {
                return Err(
                    Error::transient("another session keeps the lane's record locked")
                        .during(claim),
                );
            }
            Err(_) => {}
        }
    }
}

/// Ends the sessions of the writers that `takeover` fences.
async fn end_previous_sessions(
    client: &Client,
    claim: &LaneClaim,
    takeover: &LaneTakeover,
) -> Result<()> {
    let lane = (!takeover.resets).then(|| {
        (
            i32::from(claim.lane),
            (takeover.lane.epoch - 1).cast_signed(),
        )
    });
    if takeover.creates && !takeover.resets {
        Ok(())
    } else {
        end_sessions(client, claim.pipeline.as_str(), lane).await
    }
}

/// Begins a transaction, and does the part of a claim that needs the locks.
async fn under_lock(
    session: &DestinationSession,
    layout: DataLayout,
    claim: &LaneClaim,
) -> Result<LaneTakeover> {
    let client = &session.client;
    let pipeline = claim.pipeline.as_str();
    let broken = |error| translate(&error, claim);
    let text = "select from driftless.lane where pipeline = $1 and lane = $2 for update";
    let lock = async {
        client
            .run_all(&[
                (LOCK, &[&pipeline]),
                (text, &[&pipeline, &i32::from(claim.lane)]),
            ])
            .await
    };
    let (begun, locked, known) = tokio::join!(
        client.batch_execute(BEGIN),
        lock,
        checkpoint_records::read(client, &claim.pipeline)
    );
    let known = begun.and(locked).map_err(broken).and(known)?;
    if known.is_none() {
        // Of two new pipelines for one table, the second must see the first.
        let lock = client.batch_execute(LOCK_TABLES);
        // An operator may have deleted a damaged manifest, and left its lanes.
        let (locked, deleted) =
            tokio::join!(lock, checkpoint_records::delete_lanes(client, pipeline));
        locked.and(deleted).map_err(broken)?;
    }
    let takeover = decide(session, layout, claim, known.as_ref()).await?;
    // The previous owner may have opened a new session in the meantime.
    end_previous_sessions(client, claim, &takeover).await?;
    record_claim(client, claim, &takeover)
        .await
        .map_err(broken)?;
    Ok(takeover)
}

/// Stores `takeover`, and registers this session as the lane's writer.
async fn record_claim(
    client: &Client,
    claim: &LaneClaim,
    takeover: &LaneTakeover,
) -> Result<(), tokio_postgres::Error> {
    let pipeline = claim.pipeline.as_str();
    let lane = i32::from(claim.lane);
    let epoch = takeover.lane.epoch.cast_signed();
    if takeover.resets {
        checkpoint_records::delete_lanes(client, pipeline).await?;
    }
    let hold = format!(
        "insert into driftless.lane (pipeline, lane, epoch, backend_pid) values ($1::text, $2::int, $3, \
         pg_backend_pid()) on conflict (pipeline, lane) do update set epoch = $3, backend_pid = pg_backend_pid(), \
         refreshed = now() returning {HOLD}"
    );
    let manifest = "insert into driftless.pipeline values ($1, $2::text::json) \
        on conflict (name) do update set manifest = excluded.manifest";
    let key: QueryParameters<'_> = &[&pipeline, &lane, &epoch];
    client
        .run_all(&[
            (lane_keepalive::INSERT, key),
            (&hold, key),
            (manifest, &[&pipeline, &takeover.record.manifest()]),
        ])
        .await?;
    if takeover.creates {
        for (partition, position) in takeover.lane.checkpoint.iter() {
            let text = "insert into driftless.position (pipeline, lane, partition, position) values ($1, $2, $3, $4)";
            client
                .rows(
                    text,
                    &[&pipeline, &lane, &partition.as_str(), &position.to_string()],
                )
                .await?;
        }
    }
    Ok(())
}

/// Replaces the control record: see [`driftless_core::control_record::ControlRecordStore::swap`].
pub(crate) async fn swap_control(
    destination: &DestinationDatabase,
    seen: Option<&str>,
    new: &str,
) -> Result<bool> {
    let session = destination.endpoint.borrow().await?;
    let client = &*session;
    let broken = |error| translate(&error, "write the control record");
    // With this lock, `forget` cannot drop the schema in the meantime.
    let (primary, begun, locked, is_complete) = tokio::join!(
        refuse_standby(client),
        client.batch_execute(BEGIN),
        client.batch_execute(LOCK_TABLES),
        checkpoint_records::is_complete(client)
    );
    if !primary
        .and(begun.and(locked).map_err(broken))
        .and(is_complete)?
    {
        checkpoint_records::create(client).await?;
    }
    let written = match seen {
        Some(seen) => {
            client
                .rows(
                    "update driftless.control set record = $1 where record = $2 returning id",
                    &[&new, &seen],
                )
                .await
        }
        None => client
            .rows(
                "insert into driftless.control values (1, $1) on conflict do nothing returning id",
                &[&new],
            )
            .await,
    };
    let is_written = !written.map_err(broken)?.is_empty();
    client
        .batch_execute(if is_written { "commit" } else { "rollback" })
        .await
        .map_err(broken)?;
    session.give_back();
    Ok(is_written)
}
