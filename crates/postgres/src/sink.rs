//! Writes a pipeline to a PostgreSQL database, the destination.
//!
//! The sink keeps its records (checkpoints, and who owns each lane) in schema `driftless` of the destination database.
//! So one transaction commits the data and its checkpoint, and an operator can read the records with psql. Invariants:
//! `inspect` neither claims a lane nor creates anything; only `claim` returns a writer. The sink never creates a
//! database. In a table that the sink did not create, it only adds the source's new columns, and alters nothing else.

pub(crate) mod build_tables;
pub mod forget_pipeline;
pub(crate) mod lane_claim;
pub(crate) mod lane_keepalive;
pub mod sink_preflight;
mod table_compatibility;
pub mod teleport_tables;

use std::sync::Arc;

use driftless_core::control_record::ControlRecordStore;
use driftless_core::error::Result;
use driftless_core::model::{
    CheckFinding, LaneClaim, LaneRecord, PipelineId, PipelineRecord, SourceTable,
};
use driftless_core::row_store::RowStore;
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;

use self::table_compatibility::UpcomingRowOrigin;
use crate::destination::destination_session::refuse_standby;
use crate::destination::{DestinationDatabase, lock_waits};
use crate::lane_writer::{PostgresWriter, commits_in_flight};
use crate::raw::schema_follower::SchemaCopyingDestination;
use crate::{PostgresOptions, checkpoint_records};

/// LIMIT: changes in one commit. Each change needs some memory that [`BYTES`] does not count.
const CHANGES: usize = 32_768;
/// LIMIT: bytes in one commit. Larger commits were no faster in tests, and hold row locks longer. Much smaller commits
/// would cause more writes, because a commit writes each row only once, however often the row has changed.
const BYTES: usize = 12 << 20;
/// LIMIT: a commit may use the memory budget divided by this number. Memory holds three copies of a commit: rows,
/// statement parameters and socket data. Meanwhile a second commit may be in flight, while the lane collects a third
/// commit.
const MEMORY_SHARE: usize = 8;

/// A PostgreSQL database that receives a pipeline.
pub struct PostgresSink {
    destination: Arc<DestinationDatabase>,
    follower: Arc<SchemaCopyingDestination>,
    keepalives: lane_keepalive::KeepaliveSession,
}

impl PostgresSink {
    /// Creates a sink for the database that `options` name. Connects only when a method needs the server.
    ///
    /// # Errors
    /// Config if the connection string cannot be read.
    pub fn new(options: &PostgresOptions) -> Result<Self> {
        let destination = DestinationDatabase::new(options)?;
        Ok(Self::of(Arc::new(SchemaCopyingDestination::new(
            destination,
            None,
        ))))
    }

    pub(crate) fn of(follower: Arc<SchemaCopyingDestination>) -> Self {
        Self {
            destination: Arc::clone(&follower.destination),
            follower,
            keepalives: lane_keepalive::KeepaliveSession::default(),
        }
    }

    /// Awaits `work`, and reports a long wait: see [`lock_waits::watched`].
    fn watched<'a, T: 'a>(
        &'a self,
        what: &'static str,
        work: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxedFuture<'a, T> {
        Box::pin(lock_waits::watched(&self.destination, what, work))
    }
}

impl Sink for PostgresSink {
    fn limits(&self) -> CommitLimits {
        let bytes = (self.destination.memory / MEMORY_SHARE).clamp(64 << 10, BYTES);
        CommitLimits {
            changes: CHANGES,
            bytes,
            stage: true,
            in_flight: commits_in_flight::IN_FLIGHT,
        }
    }

    fn attach_source(&self, source: &Arc<dyn RowStore>) {
        self.destination.attach_source(source);
    }

    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        self.watched("the destination's records", async move {
            let client = self.destination.endpoint.borrow().await?;
            let (primary, record) = tokio::join!(
                refuse_standby(&client),
                checkpoint_records::inspect(&client, pipeline)
            );
            primary.and(record).inspect(|_| client.give_back())
        })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        self.watched(
            "the destination to accept the claim of the pipeline",
            async move {
                let (record, lane) = lane_claim::claim(&self.follower, claim).await?;
                Ok((
                    record,
                    Box::new(PostgresWriter::start(lane)) as Box<dyn SinkWriter>,
                ))
            },
        )
    }

    fn keepalive<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        lane: u16,
        epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(
            self.keepalives
                .send(&self.destination, pipeline, lane, epoch),
        )
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], load: bool) -> BoxedFuture<'a, ()> {
        self.watched(
            "the destination to create its tables",
            build_tables::prepare(&self.follower, tables, UpcomingRowOrigin::of(load)),
        )
    }

    fn refit<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.watched(
            "the destination to alter its tables",
            build_tables::prepare(&self.follower, tables, UpcomingRowOrigin::Resync),
        )
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        tables: &'a [Arc<SourceTable>],
        load: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        self.watched(
            "the destination's tables",
            sink_preflight::preflight(&self.follower, claim, tables, load),
        )
    }

    fn lost<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, Vec<String>> {
        self.watched(
            "the destination's tables",
            build_tables::lost(&self.follower, tables),
        )
    }

    fn settle<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.watched(
            "the destination to build keys and indexes",
            build_tables::settle(&self.follower, tables),
        )
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(forget_pipeline::forget(&self.destination, pipeline, seen))
    }
}

impl ControlRecordStore for PostgresSink {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        self.watched("the destination's records", async move {
            let client = self.destination.endpoint.borrow().await?;
            let (primary, record) = tokio::join!(
                refuse_standby(&client),
                checkpoint_records::load_control(&client)
            );
            primary.and(record).inspect(|_| client.give_back())
        })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        self.watched(
            "the destination's records",
            lane_claim::swap_control(&self.destination, seen, new),
        )
    }
}
