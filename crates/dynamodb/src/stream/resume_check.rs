//! Proves that a stream can continue from a checkpoint, and finds where a new stream begins.
//!
//! Every shard that was not read to its end must still exist, with all records after its position. To prove that, this
//! module requests an iterator after the last record that was read. The service gives none if it has deleted later
//! records. If no record of a shard was read yet, an iterator proves nothing. For such a shard, the time in its
//! position must be less than a day ago.
//!
//! New shards appear in listings late. So if a shard seems to be missing, this module repeats the listing, within the
//! limit [`STALE`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::{StreamSpecification, StreamViewType};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, DataLayout, Position, SourceTable};
use driftless_core::row_store::RowStore as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::shard_lineage::{ShardLineage, ShardProgress, leaves};
use super::shard_offset::{
    ShardOffset, {self},
};
use super::shared_state::SharedStreamState;
use super::streams_client::{DynamoStreamsClient, ShardReadError, lost};
use crate::connect::DynamoTableClient;
use crate::describe_table::{DynamoTableDescription, present};
use crate::key_codec::DynamoKeyCodec;
use crate::options::{DynamoCaptureSetting, DynamoOptions};
use crate::row_reader::DynamoStore;

/// Seconds for which the service keeps a record.
const DAY: i64 = 24 * 3600;
/// LIMIT: driftless treats a record as deleted this many seconds before it is a [`DAY`] old, because clocks differ.
const SLACK: i64 = 120;
/// LIMIT: how long driftless waits for a missing shard to appear in a listing, as a multiple of `stream_settle`: 90
/// seconds by default. The service's own client library waits for a little more than a minute.
pub(super) const STALE: u32 = 45;
/// LIMIT: the longest pause before the shards are listed again because a shard seems to be missing.
const PAUSE: Duration = Duration::from_secs(10);
/// LIMIT: iterators that are requested at the same time.
const AT_ONCE: usize = 8;

pub(super) struct OpenedDynamoStream {
    pub(super) arn: String,
    /// When the stream was turned on, in seconds of the service's clock.
    pub(super) created: Option<i64>,
    pub(super) keys: DynamoKeyCodec,
    pub(super) table: Arc<SourceTable>,
    pub(super) lineage: ShardLineage,
    /// The iterator at which the reader of each shard begins.
    pub(super) iterators: BTreeMap<String, String>,
    /// Iterators that begin exactly at the snapshot position, if this process has just taken it.
    pub(super) latest: BTreeMap<String, String>,
}

/// Returns the ARN of the table's stream. Fails if driftless cannot follow the stream. If the table's stream is off,
/// turns it on if the setting `manage.stream` allows that.
///
/// # Errors
/// Refused if there is no stream, or if its records lack the new state of items. If the pipeline has `followed` a
/// stream before, a missing stream is Transient instead, because an operator may turn the stream on again.
pub(crate) async fn stream_arn(access: &DynamoTableClient, followed: bool) -> Result<String> {
    let table = present(access).await?;
    match followable(access.options(), &table) {
        Ok(None) => turn_on_stream(access).await,
        Ok(Some(arn)) => Ok(arn),
        Err(_) if followed && table.shape.stream.is_none() => {
            Err(Error::transient(no_stream(access.options())))
        }
        Err(error) => Err(error),
    }
}

/// Returns the ARN of a table's stream, if driftless can follow it. Returns `None` if the stream is off and `manage`
/// lets driftless turn it on.
///
/// # Errors
/// Refused if there is no stream, or if its records lack the new state of items.
pub(crate) fn followable(
    options: &DynamoOptions,
    table: &DynamoTableDescription,
) -> Result<Option<String>> {
    match table.shape.stream {
        None if options.manage_stream => Ok(None),
        _ => stream_of(options, table).map(Some),
    }
}

async fn turn_on_stream(access: &DynamoTableClient) -> Result<String> {
    let name = access.table();
    let attempt = format!("turn on the stream of table {name}");
    let stream = StreamSpecification::builder()
        .stream_enabled(true)
        .stream_view_type(StreamViewType::NewImage);
    let stream = stream
        .build()
        .map_err(|_| Error::bug(format!("cannot {attempt}: the request is incomplete")))?;
    let update = |client: Client| {
        client
            .update_table()
            .table_name(name)
            .stream_specification(stream.clone())
            .send()
    };
    let done = access.send(&attempt, update).await;
    // If another process has just turned the stream on, the service refused our request. So look at the table anyway.
    match stream_of(access.options(), &present(access).await?) {
        Ok(arn) => {
            tracing::info!(
                table = name,
                stream = arn,
                "the table's stream was turned on, with new images"
            );
            Ok(arn)
        }
        Err(_) => Err(done.err().unwrap_or_else(|| {
            Error::transient(format!("cannot {attempt}: the stream is not enabled yet"))
        })),
    }
}

/// Returns advice on how to give a table a stream that driftless can follow.
fn advice(options: &DynamoOptions) -> String {
    let by_hand = format!(
        "turn one on with `aws dynamodb update-table --table-name {} --stream-specification \
         StreamEnabled=true,StreamViewType=NEW_IMAGE`, or set `manage: {{ stream: true }}` so that `run` does it",
        options.table
    );
    match options.layout {
        DataLayout::Cluster => {
            format!("{by_hand}; Teleport also turns one on when it opens the table")
        }
        DataLayout::Raw => by_hand,
    }
}

fn stream_of(options: &DynamoOptions, table: &DynamoTableDescription) -> Result<String> {
    let name = &options.table;
    let advice = advice(options);
    match (table.shape.stream.as_deref(), &table.stream) {
        (Some("NEW_IMAGE" | "NEW_AND_OLD_IMAGES"), Some(arn)) => Ok(arn.clone()),
        (Some(view), _) => Err(Error::refused(format!(
            "cannot follow table {name}: its stream is of type {view}, which lacks the new state of items; turn the \
             stream off, then {advice}"
        ))),
        // A restored table has no stream until one is switched on.
        (None, _) => Err(Error::refused(no_stream(options))),
    }
}

fn no_stream(options: &DynamoOptions) -> String {
    format!(
        "cannot follow table {}: it has no stream; {}",
        options.table,
        advice(options)
    )
}

/// Returns where a new pipeline begins to read: after the newest record of every shard without children. Returns
/// `None` if auth servers leave no room for driftless, and it may compare instead. `again` is true if the pipeline has
/// followed a stream before.
///
/// # Errors
/// As [`stream_arn`].
pub(crate) async fn snapshot_position(
    streams: &DynamoStreamsClient,
    shared: &SharedStreamState,
    again: bool,
) -> Result<Option<Checkpoint>> {
    let arn = stream_arn(streams.access(), again).await?;
    let table = streams.access().table();
    let first = streams.list(&arn).await?;
    if !first.is_on {
        return Err(Error::transient(format!(
            "cannot begin to follow table {table}: its stream is being turned on"
        )));
    }
    // After this pause, the listing has every shard that existed before the pause.
    sleep(streams.access().options().stream_settle).await;
    let listing = streams.list(&arn).await?;
    if listing.shards.is_empty() {
        return Err(Error::transient(format!(
            "cannot begin to follow table {table}: its stream has no shard yet"
        )));
    }
    let leaves = leaves(&listing.shards)
        .into_iter()
        .map(|id| (id.to_owned(), None))
        .collect();
    let latest = iterators(streams, &arn, leaves).await?;
    if let Some((shard, iterator)) = latest.first_key_value()
        && !has_room(streams, shared, shard, iterator).await?
    {
        return Ok(None);
    }
    let begin = ShardOffset::begin(first.second)
        .with_snapshot(Some(listing.second))
        .position();
    let position: Checkpoint = latest
        .keys()
        .map(|id| (shard_offset::partition(&arn, id), begin.clone()))
        .collect();
    *shared.latest.lock() = Some((position.clone(), latest));
    Ok(Some(position))
}

/// Tries to read a shard beside two auth servers, if there is a choice. That saves a resync right after the snapshot.
async fn has_room(
    streams: &DynamoStreamsClient,
    shared: &SharedStreamState,
    shard: &str,
    iterator: &str,
) -> Result<bool> {
    let options = streams.access().options();
    if options.changes != DynamoCaptureSetting::Auto || shared.is_running() {
        return Ok(true);
    }
    shared.find_servers().await?;
    while shared.readers.lock().is_crowded() {
        if shared.readers.lock().has_no_room() {
            return Ok(false);
        }
        let Err(ShardReadError::Throttled) = streams.page(shard, iterator).await else {
            break;
        };
        shared.readers.lock().refused(Instant::now());
        sleep(options.shard_pause(true)).await;
    }
    shared.readers.lock().served(Instant::now());
    Ok(true)
}

/// Opens the table's stream after the checkpoint `from`.
///
/// # Errors
/// PositionLost if DynamoDB has deleted a record after `from`.
pub(super) async fn open(
    streams: &DynamoStreamsClient,
    from: &Checkpoint,
) -> Result<OpenedDynamoStream> {
    let access = streams.access();
    let arn = stream_arn(access, !from.is_empty()).await?;
    let attempt = format!("follow table {}", access.table());
    let mut known = known(from, &arn).map_err(|error| error.during(&attempt))?;
    let mut listing = streams.list(&arn).await?;
    if known.is_empty() {
        let begin = |id: &str| {
            (
                id.to_owned(),
                ShardProgress::At(ShardOffset::begin(listing.second)),
            )
        };
        known = leaves(&listing.shards).into_iter().map(begin).collect();
    }
    // If a shard was read less than `stale` seconds ago, it exists, even if a listing lacks it.
    let seen_of = |progress: &ShardProgress| {
        if let ShardProgress::At(offset) = progress {
            Some(offset.seen())
        } else {
            None
        }
    };
    let seen = known.values().filter_map(seen_of).max();
    let mut pause = access.options().stream_settle;
    let mut looks = 0;
    let stale = i64::try_from((pause * STALE).as_secs()).unwrap_or(i64::MAX);
    let lineage = loop {
        match ShardLineage::open(&known, &listing.shards, listing.second) {
            Ok(lineage) => break lineage,
            Err(gap)
                if looks > 0
                    && seen.is_none_or(|seen| listing.second.saturating_sub(seen) > stale) =>
            {
                return Err(lost(&attempt, &gap.0));
            }
            Err(_) => {}
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE);
        looks += 1;
        listing = streams.list(&arn).await?;
    };
    for (id, offset) in lineage.open_shards() {
        refuse_if_trimmed(offset, listing.second)
            .map_err(|error| error.during(format!("{attempt}, shard {id}")))?;
    }
    let ready = lineage
        .ready()
        .map(|(id, offset)| (id.to_owned(), Some(offset.clone())))
        .collect();
    let iterators = iterators(streams, &arn, ready).await?;
    let table = DynamoStore::new(access).tables().await?.into_iter().next();
    let table = table.ok_or_else(|| {
        Error::transient(format!("cannot {attempt}: the table has just been deleted"))
    })?;
    let keys = DynamoKeyCodec::of(access.options().layout, &table)?;
    Ok(OpenedDynamoStream {
        arn,
        created: listing.created,
        keys,
        table,
        lineage,
        iterators,
        latest: BTreeMap::new(),
    })
}

/// Fails if DynamoDB may have deleted the first record of a shard before driftless has read it. `second` is the
/// service's time.
pub(super) fn refuse_if_trimmed(offset: &ShardOffset, second: i64) -> Result<()> {
    if offset.is_begin() && second.saturating_sub(offset.seen()) > DAY - SLACK {
        return Err(lost(
            "read the shard's first record",
            "DynamoDB keeps records for a day, and may have deleted it",
        ));
    }
    Ok(())
}

async fn iterators(
    streams: &DynamoStreamsClient,
    arn: &str,
    ready: Vec<(String, Option<ShardOffset>)>,
) -> Result<BTreeMap<String, String>> {
    let prove = |(id, offset): (String, Option<ShardOffset>)| async move {
        let iterator = Box::pin(streams.prove(arn, &id, offset.as_ref())).await?;
        Ok((id, iterator))
    };
    stream::iter(ready.into_iter().map(prove))
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await
}

/// Reads from a checkpoint how far each shard of the stream `arn` was read.
fn known(from: &Checkpoint, arn: &str) -> Result<BTreeMap<String, ShardProgress>> {
    let mut known = BTreeMap::new();
    let ours = from.iter().filter(|(partition, _)| !partition.is_engine());
    for (partition, position) in ours {
        let named = shard_offset::shard_of(partition);
        let Some((_, shard)) = named.filter(|(stream, _)| *stream == arn) else {
            let was = named.map_or(partition.as_str(), |(stream, _)| stream);
            return Err(Error::position_lost(format!(
                "the table's stream is {arn}, but the checkpoint belongs to {was}: the stream was turned off and on \
                 again, or the table was replaced"
            )));
        };
        let progress = match position {
            Position::End => ShardProgress::Ended,
            position => {
                ShardOffset::read(position)?.map_or(ShardProgress::InSomeLanes, ShardProgress::At)
            }
        };
        known.insert(shard.to_owned(), progress);
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;
    use driftless_core::model::PartitionId;

    use super::*;

    const ARN: &str =
        "arn:aws:dynamodb:us-east-1:000000000000:table/t/stream/2026-04-01T12:00:00.000";

    #[test]
    fn checkpoint_of_another_stream_is_a_lost_position() {
        let of = |name: PartitionId, at| [(name, at)].into_iter().collect::<Checkpoint>();
        let walk = of(PartitionId::new("!snapshot/1"), Position::End);
        assert!(known(&walk, ARN).unwrap().is_empty());
        let ours = of(
            shard_offset::partition(ARN, "s"),
            ShardOffset::begin(5).position(),
        );
        assert_eq!(
            known(&ours, ARN).unwrap()["s"],
            ShardProgress::At(ShardOffset::begin(5))
        );
        assert_eq!(
            known(&of(shard_offset::partition(ARN, "s"), Position::Start), ARN).unwrap()["s"],
            ShardProgress::InSomeLanes
        );
        for other in [
            shard_offset::partition("arn:x", "s"),
            PartitionId::new("etcd/1"),
        ] {
            assert_eq!(
                known(&of(other, Position::Start), ARN).unwrap_err().kind(),
                ErrorKind::PositionLost
            );
        }
    }

    #[test]
    fn shard_not_started_within_a_day_is_a_lost_position() {
        let begin = ShardOffset::begin(1_000);
        assert!(refuse_if_trimmed(&begin, 1_000 + DAY - SLACK).is_ok());
        assert_eq!(
            refuse_if_trimmed(&begin, 1_001 + DAY - SLACK)
                .unwrap_err()
                .kind(),
            ErrorKind::PositionLost
        );
        assert!(
            refuse_if_trimmed(&ShardOffset::after("17", 1_000).unwrap(), 1_000 + 9 * DAY).is_ok()
        );
    }
}
