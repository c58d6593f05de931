//! Implements [`Source`] for a table: by its stream, or by [`PollingSource`] if auth servers leave no room on the stream.
//!
//! The way is chosen with each snapshot position. A tail ends with a lost position when the other way is due, so a
//! change of the way is a gap, and the resync closes it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, DataLayout, UnixMicros};
use driftless_core::polling_source::{
    self, PolledStore, PollingInterval, PollingSource, StoreChangeProbe,
};
use driftless_core::source::{
    BoxedFuture, ChangeObserver, ChangeStream, ChangeStreamObserver, PollingCaptureProfile, Source,
};
use tokio::time::Instant;

use crate::connect::DynamoTableClient;
use crate::options::DynamoCaptureSetting;
use crate::stream::{self, DynamoStreamsClient, SharedStreamState};
use crate::{DynamoStore, cost_estimate, describe_table};

/// A source that is one DynamoDB table.
pub struct DynamoSource {
    streams: DynamoStreamsClient,
    shared: Arc<SharedStreamState>,
    passes: PollingSource,
    changes: DynamoCaptureSetting,
    /// The source that a spectator of a cluster follows.
    spectated: OnceLock<Box<Self>>,
}

impl DynamoSource {
    /// Creates the source. Connects to nothing yet.
    pub fn new(access: &DynamoTableClient) -> Self {
        Self::with_changes(access, access.options().changes)
    }

    fn with_changes(access: &DynamoTableClient, changes: DynamoCaptureSetting) -> Self {
        let shared = Arc::new(SharedStreamState::new(access));
        let table = Arc::new(PolledDynamoTable {
            access: access.clone(),
            shared: Arc::clone(&shared),
            changes,
        });
        let passes = PollingSource::new(
            access.options().place(),
            Arc::new(DynamoStore::new(access)),
            table,
        );
        Self {
            streams: DynamoStreamsClient::new(access),
            shared,
            passes,
            changes,
            spectated: OnceLock::new(),
        }
    }

    fn compares(&self) -> bool {
        self.changes == DynamoCaptureSetting::Compare || self.passes.feed().is_some()
    }

    async fn begin(&self, again: bool) -> Result<Checkpoint> {
        if !self.compares() {
            if let Some(position) =
                stream::snapshot_position(&self.streams, &self.shared, again).await?
            {
                self.shared.expect(true);
                return Ok(position);
            }
            tracing::warn!(
                table = self.streams.access().table(),
                "auth servers leave no room on the table's stream; comparing the table in passes instead"
            );
        }
        let position = self.passes.snapshot_position().await?;
        self.shared.expect(false);
        Ok(position)
    }
}

impl Source for DynamoSource {
    /// DynamoDB does not report where an open shard ends. So this method waits until the running tail has caught up,
    /// and returns the tail's positions. Returns an empty checkpoint if this process does not follow the table.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            match self.shared.head().await? {
                Some(head) => Ok(head),
                None => self.passes.head().await,
            }
        })
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.begin(false))
    }

    fn resync_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(self.begin(true))
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        if self.compares() || polling_source::stamp(from).is_some() {
            return self.passes.tail(from, pool);
        }
        Box::pin(async move {
            let tail = Box::pin(stream::change_stream::open(
                &self.streams,
                &self.shared,
                from,
                pool,
            ))
            .await?;
            Ok(Box::new(tail) as Box<dyn ChangeStream>)
        })
    }

    /// A shard has room for two readers, and a cluster's are its auth servers and `run`. So its table is compared.
    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        let access = self.streams.access();
        let source: &Self = match access.options().layout {
            DataLayout::Raw => self,
            DataLayout::Cluster => self.spectated.get_or_init(|| {
                Box::new(Self::with_changes(access, DynamoCaptureSetting::Compare))
            }),
        };
        Box::pin(ChangeStreamObserver::open(source))
    }

    fn problem(&self) -> Option<String> {
        self.shared.problem()
    }

    fn repeats_until(&self, from: &Checkpoint) -> Option<UnixMicros> {
        stream::shard_offset::snapshot_time(from)
    }

    fn feed(&self) -> Option<PollingCaptureProfile> {
        if let Some(spectated) = self.spectated.get() {
            return spectated.feed();
        }

        let limit = self.streams.access().options().timing.limits.silence;
        let is_answering = self
            .shared
            .readers
            .lock()
            .was_served(tokio::time::Instant::now(), limit);
        self.passes
            .feed()
            .or(*self.shared.feed.lock())
            .map(|feed| PollingCaptureProfile {
                is_answering,
                ..feed
            })
    }
}

struct PolledDynamoTable {
    access: DynamoTableClient,
    shared: Arc<SharedStreamState>,
    changes: DynamoCaptureSetting,
}

impl PolledStore for PolledDynamoTable {
    fn look(&self) -> BoxedFuture<'_, StoreChangeProbe> {
        Box::pin(async {
            Ok(StoreChangeProbe {
                lineage: format!(
                    "dynamodb {}",
                    describe_table::present(&self.access).await?.id
                ),
                ..StoreChangeProbe::default()
            })
        })
    }

    fn pace(&self, bytes: u64, took: Duration) -> PollingInterval {
        cost_estimate::pace(
            self.access.options(),
            self.access.reads().units(),
            bytes,
            took,
        )
    }

    fn has_transactions(&self) -> bool {
        false
    }

    fn before_pass(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let options = self.access.options();
            if self.changes == DynamoCaptureSetting::Compare {
                return Ok(());
            }
            self.shared.find_servers().await?;
            let readers = self.shared.readers.lock();
            // Sit out the restart of a server.
            if readers.is_crowded()
                || !readers.is_steady(Instant::now(), options.timing.periods.tables)
            {
                return Ok(());
            }
            Err(Error::position_lost(format!(
                "the stream of table {} has room again; going back to it",
                options.table
            )))
        })
    }
}
