//! Opens a table's stream, and starts the task that reads the shards.

use std::sync::Arc;

use driftless_core::background_stream::BackgroundChangeStream;
use driftless_core::batch_pool::BatchPool;
use driftless_core::error::Result;
use driftless_core::model::Checkpoint;
use tokio::sync::mpsc;

use super::shared_state::SharedStreamState;
use super::stream_follower::DynamoStreamFollower;
use super::streams_client::DynamoStreamsClient;

/// Opens the stream after the checkpoint `from`.
pub(crate) async fn open(
    streams: &DynamoStreamsClient,
    shared: &Arc<SharedStreamState>,
    from: &Checkpoint,
    pool: &BatchPool,
) -> Result<BackgroundChangeStream> {
    let (mut opened, ()) = tokio::try_join!(biased; super::resume_check::open(streams, from), async {
        // The reader asks again soon, and the stream's own error says more.
        drop(shared.find_servers().await);
        Ok(())
    })?;
    if let Some((_, latest)) = shared
        .latest
        .lock()
        .take_if(|(position, _)| *position == from.tail())
    {
        opened.latest = latest;
    }
    let (ask, head_requests) = mpsc::unbounded_channel();
    let number = shared.begin(ask);
    let at_end = Arc::clone(shared);
    let follow =
        |out| DynamoStreamFollower::new(streams, shared, pool, opened, head_requests, out).run();
    Ok(BackgroundChangeStream::start(follow, move || {
        at_end.end(number)
    }))
}
