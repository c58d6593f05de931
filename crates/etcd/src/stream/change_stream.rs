//! Opens the stream of a cluster, and starts the task that follows it.

use std::sync::Arc;

use driftless_core::background_stream::BackgroundChangeStream;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position};

use super::ATTEMPT;
use super::shared_state::SharedWatchState;
use super::stream_follower::EtcdWatchFollower;
use super::watch_connection::WatchConnection;
use crate::read_rows::EtcdRowReader;
use crate::revision_position;

/// LIMIT: how many revisions a stream may be behind when it opens. If it is further behind, driftless compares source
/// and destination instead.
///
/// An etcd member sends a backlog in batches of a thousand revisions. For each batch it reads the whole remaining
/// backlog again, and accepts no writes meanwhile. At this limit, these pauses add up to a few seconds. At ten times
/// the limit, they add up to minutes.
const MAX_LAG: i64 = 100_000;

/// Opens the stream after the checkpoint `from`.
pub(crate) async fn open(
    reader: &EtcdRowReader,
    shared: &Arc<SharedWatchState>,
    from: &Checkpoint,
    pool: &BatchPool,
) -> Result<BackgroundChangeStream> {
    let (cluster, newest) = reader.newest().await?;
    let partition = revision_position::partition(cluster);
    let partial = from.names(&partition) && from.get(&partition).ordinal() > 0;
    let from = resume_position(from, &partition)?;
    let revision = revision_position::revision(&from)?;
    check_lag(revision, newest)?;
    let link = Box::pin(WatchConnection::open(reader, cluster, revision)).await?;
    Ok(EtcdWatchFollower::start(
        reader, shared, pool, link, from, newest, partial,
    ))
}

/// Fails if `revision` is ahead of the cluster's `newest` revision, or more than [`MAX_LAG`] revisions behind it.
fn check_lag(revision: i64, newest: i64) -> Result<()> {
    if revision > newest {
        return Err(Error::position_lost(format!(
            "cannot {ATTEMPT}: the cluster is at revision {newest}, but the replica is already at {revision}: the \
             cluster was restored from a backup"
        )));
    }
    if newest - revision > MAX_LAG {
        return Err(Error::position_lost(format!(
            "cannot {ATTEMPT}: the replica is {} revisions behind, which is too far: the cluster would accept no \
             writes while sending that backlog",
            newest - revision
        )));
    }
    Ok(())
}

/// Opens another watch after the revision `cursor`. Fails if that is too far behind, see [`MAX_LAG`].
pub(super) async fn reopen(
    reader: &EtcdRowReader,
    cluster: u64,
    cursor: i64,
) -> Result<WatchConnection> {
    let (_, newest) = reader.newest().await?;
    check_lag(cursor, newest)?;
    WatchConnection::open(reader, cluster, cursor).await
}

/// Returns the checkpoint's position in a partition. Fails if the checkpoint is from another cluster.
fn resume_position(from: &Checkpoint, partition: &PartitionId) -> Result<Position> {
    if from.names(partition) {
        // The server cannot start within a transaction. It sends the whole transaction again.
        return Ok(from
            .get(partition)
            .boundary()
            .map_or(Position::End, Position::at));
    }
    match from.iter().find(|(named, _)| !named.is_engine()) {
        None => Ok(Position::Start),
        Some((other, _)) => Err(Error::position_lost(format!(
            "cannot {ATTEMPT}: this is not the cluster that was copied (now {partition}, before {other})"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;

    use super::*;

    #[test]
    fn partly_committed_transaction_is_read_again_from_its_start() {
        let ours = revision_position::partition(1);
        let from = [(ours.clone(), revision_position::position(7).plus(3))]
            .into_iter()
            .collect();
        assert_eq!(
            resume_position(&from, &ours).unwrap(),
            revision_position::position(7)
        );
    }

    #[test]
    fn restored_or_far_advanced_cluster_is_a_lost_position() {
        assert!(check_lag(7, 7).is_ok() && check_lag(7, 7 + MAX_LAG).is_ok());
        for (revision, newest, why) in [
            (8, 7, "restored from a backup"),
            (7, 8 + MAX_LAG, "accept no writes"),
        ] {
            let error = check_lag(revision, newest).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::PositionLost);
            assert!(error.to_string().contains(why), "{error}");
        }
    }

    #[test]
    fn checkpoint_of_another_cluster_is_a_lost_position() {
        let ours = revision_position::partition(1);
        let other = revision_position::partition(2);
        let walk = PartitionId::new("!snapshot/1");
        let stand = |named: &PartitionId| {
            [
                (named.clone(), revision_position::position(7)),
                (walk.clone(), Position::End),
            ]
            .into_iter()
            .collect::<Checkpoint>()
        };
        assert_eq!(
            resume_position(&stand(&ours), &ours).unwrap(),
            revision_position::position(7)
        );
        assert_eq!(
            resume_position(&stand(&other), &ours).unwrap_err().kind(),
            ErrorKind::PositionLost
        );
        assert_eq!(
            resume_position(&Checkpoint::default(), &ours).unwrap(),
            Position::Start
        );
    }
}
