//! The control side of a source: reads its head, and opens its stream of changes.

use std::sync::Arc;

use driftless_core::batch_pool::BatchPool;
use driftless_core::model::Checkpoint;
use driftless_core::source::{
    BoxedFuture, ChangeObserver, ChangeStream, ChangeStreamObserver, Source,
};

use crate::connect::EtcdCluster;
use crate::read_rows::EtcdRowReader;
use crate::revision_position;
use crate::stream::{
    SharedWatchState, {self},
};

/// The control side of a source: one prefix of a cluster.
pub struct EtcdSource {
    reader: EtcdRowReader,
    shared: Arc<SharedWatchState>,
}

impl EtcdSource {
    /// Creates the source for the prefix of this cluster. Connects to nothing yet.
    pub fn new(cluster: &EtcdCluster) -> Self {
        Self {
            reader: EtcdRowReader::new(cluster),
            shared: Arc::default(),
        }
    }
}

impl Source for EtcdSource {
    /// Returns the source's newest position. A lease renewal counts as a change, but only the tail's polling finds it.
    /// So this function first waits until the tail has polled its pending leases.
    fn head(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let (cluster, revision) = self.reader.newest().await?;
            self.shared.raise_target(revision);
            self.shared.settled().await;
            let newest = revision_position::position(revision);
            let head = self
                .shared
                .delivered()
                .filter(|delivered| *delivered > newest)
                .unwrap_or(newest);
            Ok([(revision_position::partition(cluster), head)]
                .into_iter()
                .collect())
        })
    }

    fn spectate(&self) -> BoxedFuture<'_, Box<dyn ChangeObserver>> {
        Box::pin(ChangeStreamObserver::open(self))
    }

    fn snapshot_position(&self) -> BoxedFuture<'_, Checkpoint> {
        Box::pin(async {
            let (cluster, revision) = self.reader.newest().await?;
            Ok([(
                revision_position::partition(cluster),
                revision_position::position(revision),
            )]
            .into_iter()
            .collect())
        })
    }

    fn tail<'a>(
        &'a self,
        from: &'a Checkpoint,
        pool: &'a BatchPool,
    ) -> BoxedFuture<'a, Box<dyn ChangeStream>> {
        Box::pin(async move {
            let tail = stream::change_stream::open(&self.reader, &self.shared, from, pool).await?;
            Ok(Box::new(tail) as Box<dyn ChangeStream>)
        })
    }

    fn reconnections(&self) -> u64 {
        self.shared.reconnections()
    }

    fn problem(&self) -> Option<String> {
        self.shared
            .warning(self.reader.cluster.options().lease_budget)
    }
}
