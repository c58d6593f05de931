//! Sends keepalives. They show that a lane's owner is alive while the owner writes a huge transaction in stages, or
//! waits for a slow commit.
//!
//! The owner updates the lane's row in that same open transaction, so other processes see no progress there. Therefore
//! a second session updates a separate keepalive row.
//!
//! Invariant: keepalives never block commits or claims, and are never blocked by them. Commits, staged or not, never
//! touch keepalive rows. Each epoch has its own row, so a claim *adds* a row and need not update the previous owner's.
//! The previous owner may keep updating its row, but readers use only the row of the lane's current epoch.

use driftless_core::error::Result;
use driftless_core::model::PipelineId;
use tokio::sync::Mutex;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::destination::DestinationDatabase;
use crate::errors::translate;
use crate::session::{LockWait, SessionSettings};

/// Makes keepalives wait for neither the disk nor a synchronous standby, because a lost keepalive does no harm.
const SETTINGS: &str = "set synchronous_commit = off";
const INCREMENT: &str =
    "update driftless.beat set beat = beat + 1 where pipeline = $1 and lane = $2 and epoch = $3";
/// Inserts the keepalive row of a lane's new epoch, in the claim's transaction. Parameters: pipeline, lane, epoch.
pub(super) const INSERT: &str =
    "insert into driftless.beat (pipeline, lane, epoch) values ($1, $2, $3) on conflict do nothing";
/// Deletes the keepalive rows of the lane's earlier epochs, after a claim has committed. Skips a row that an earlier
/// owner has locked at this moment; a later claim deletes it. Parameters: pipeline, lane.
pub(super) const DELETE_OLDER: &str = "\
    delete from driftless.beat where ctid = any (array(select b.ctid from driftless.beat b \
        join driftless.lane l on l.pipeline = b.pipeline and l.lane = b.lane and l.epoch > b.epoch \
        where b.pipeline = $1 and b.lane = $2 for update of b skip locked))";

/// The database session that sends keepalives. The first keepalive opens it. If a keepalive fails or is cancelled, the
/// next keepalive opens a new session.
#[derive(Default)]
pub(crate) struct KeepaliveSession(Mutex<Option<Client>>);

impl KeepaliveSession {
    /// Sends a keepalive for a lane: see [`driftless_core::sink::Sink::keepalive`].
    pub(crate) async fn send(
        &self,
        destination: &DestinationDatabase,
        pipeline: &PipelineId,
        lane: u16,
        epoch: u64,
    ) -> Result<()> {
        let broken = |error| {
            translate(
                &error,
                format!("send a keepalive for lane {lane} of pipeline {pipeline}"),
            )
        };
        let mut held = self.0.lock().await;
        // The client goes back into `held` only after the server has answered. So a cancelled keepalive closes its
        // session.
        let client = match held.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => {
                let limit = destination.endpoint.limits().keepalive;
                let session = SessionSettings {
                    statement: Some(limit),
                    lock: LockWait::Upto(limit),
                    idle_in_transaction: Some(limit),
                    read_only: false,
                };
                let client = destination.endpoint.session(&session).await?;
                client.batch_execute(SETTINGS).await.map_err(broken)?;
                client
            }
        };
        let name = pipeline.as_str();
        let lane = i32::from(lane);
        let epoch = epoch.cast_signed();
        client
            .query_typed(
                INCREMENT,
                &[
                    (&name, Type::TEXT),
                    (&lane, Type::INT4),
                    (&epoch, Type::INT8),
                ],
            )
            .await
            .map_err(broken)?;
        *held = Some(client);
        Ok(())
    }
}
