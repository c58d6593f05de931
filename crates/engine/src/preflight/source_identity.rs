//! Decides whether the source may still change the replica.
//!
//! To a comparison, a source that is empty, damaged, rolled back or another one looks as if rows had been deleted. The
//! replica may then hold the only good data. So each resync, repair and promotion asks here first.

use std::sync::Arc;

use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, CheckpointMarker, PartitionId, PipelineRecord, Position, SourceTable,
};
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::RowStore;

use super::UPDATE;
use crate::pipeline::EnginePipeline;
use crate::replication_mode::ReplicationMode;
use crate::session_plan;
use crate::write_admission::WriteRefusal;

/// How the source is related to the replica.
pub(super) enum SourceIdentityCheck {
    /// Both hold the same cluster. With its table, and the keys of its vital items.
    SameCluster(Arc<SourceTable>, Vec<String>),
    Other(WriteRefusal),
    /// Nothing says that the replica has another source.
    Unknown,
}

/// Returns why the source cannot be trusted, if there is a sign of it. `record` is the sink's record of the pipeline.
/// Only reads.
///
/// # Errors
/// When a side does not answer.
pub async fn distrust(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> Result<Option<WriteRefusal>> {
    if let Some(source) = &pipeline.source_identity
        && let Some(damage) = source.damage().await?
    {
        return Ok(Some(WriteRefusal::DamagedSource(damage)));
    }

    let sign = async {
        match record {
            Some(record) => rollback(pipeline, record).await,
            None => Ok(None),
        }
    };
    let (found, sign) = futures_util::future::join(other_contents(pipeline, record), sign).await;
    if let Some(fact) = found? {
        return Ok(Some(fact));
    }
    match sign? {
        Some(sign) if !is_same_log(pipeline).await? => Ok(Some(WriteRefusal::RolledBack(sign))),
        _ => Ok(None),
    }
}

/// Returns the sign that the source is another one, or has lost what the replica must keep.
async fn other_contents(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> Result<Option<WriteRefusal>> {
    Ok(match kinship(pipeline, record).await? {
        SourceIdentityCheck::Other(fact) => Some(fact),
        // The operator has chosen this past state from a journal.
        _ if pipeline.source_identity.is_none() => None,
        SourceIdentityCheck::SameCluster(table, vital) => missing(pipeline, &table, &vital).await?,
        SourceIdentityCheck::Unknown => {
            let is_emptied = pipeline.settings.mode != ReplicationMode::Overlay
                && !holds_records(&*pipeline.source_store).await?
                && holds_records(&*pipeline.sink_store).await?;
            is_emptied.then_some(WriteRefusal::EmptySource)
        }
    })
}

/// Whether the replica is an append-only log that has some of the source's first events. Their ids are unique, so the
/// source is a copy of the one that it has followed. A resync from there removes nothing.
async fn is_same_log(pipeline: &EnginePipeline) -> Result<bool> {
    /// LIMIT: bytes of events that are looked up.
    const SAMPLE: usize = 64 << 10;

    if pipeline.append_only.is_none() {
        return Ok(false);
    }
    let source = &*pipeline.source_store;
    let Some(range) =
        super::first_range_with_rows(source, |range| !range.table.is_pseudo()).await?
    else {
        return Ok(false);
    };

    let mut pages = PageReader::new(source, &range, SAMPLE);
    while let Some(page) = pages.next().await? {
        let keys: Vec<_> = page.rows().map(|row| row.key).collect();
        if !keys.is_empty() {
            let known = pipeline
                .sink_store
                .get(page.row(0).table, &keys, ChangeBatch::unpooled())
                .await?;
            return Ok(!known.is_empty());
        }
    }
    Ok(false)
}

/// Returns the sign that the source is older than the replica with this `record`, if there is one. Reads no rows.
///
/// # Errors
/// When the source does not answer, or may still catch up.
pub async fn rollback(
    pipeline: &EnginePipeline,
    record: &PipelineRecord,
) -> Result<Option<String>> {
    let Some(source) = &pipeline.source_identity else {
        return Ok(None);
    };
    let frontier = record.frontier();
    if let Some(sign) = source
        .rollback(frontier.lineage(), &frontier.tail())
        .await?
    {
        return Ok(Some(sign));
    }

    let cloned = frontier.entries().find_map(|(entry, _)| match entry {
        CheckpointMarker::Commits(counter) => Some(counter),
        _ => None,
    });
    let Some(cloned) = cloned else {
        return Ok(None);
    };
    if source.is_reloaded_since(cloned).await? {
        let sign = "all items were loaded anew, and none is left from when it was cloned";
        return Ok(Some(sign.to_owned()));
    }

    let lower = source.commit_counter().await?.filter(|now| *now < cloned);
    Ok(lower.map(|now| format!("it has had {now} commits, and had {cloned} when it was cloned")))
}

/// Fails if the source cannot be trusted, unless the operator lets it replace the replica.
pub(crate) async fn refuse_untrusted_source(pipeline: &EnginePipeline) -> Result<()> {
    untrusted_source(pipeline)
        .await?
        .map_or(Ok(()), |fact| pipeline.admit(UPDATE, fact))
}

/// Calls [`distrust`], unless the operator lets the source replace the replica.
pub(crate) async fn untrusted_source(pipeline: &EnginePipeline) -> Result<Option<WriteRefusal>> {
    let record = if pipeline.source_identity.is_some() {
        pipeline.sink.inspect(&pipeline.settings.id).await?
    } else {
        None
    };
    if pipeline.permissions().replace_copy {
        return Ok(None);
    }
    distrust(pipeline, record.as_ref()).await
}

/// Fails if the source is not the one that was copied, unless the operator lets it replace the replica.
pub(crate) async fn refuse_other_source(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> Result<()> {
    if !pipeline.permissions().replace_copy
        && let SourceIdentityCheck::Other(fact) = kinship(pipeline, record).await?
    {
        pipeline.admit(UPDATE, fact)?;
    }
    Ok(())
}

/// Finds out whether the source has lost the replica's cluster while no session ran. Its stream would now bring the
/// deletes, and some would pass the brake. Finds nothing if the source does not answer.
pub(crate) async fn lost_cluster(
    pipeline: &EnginePipeline,
    tables: &[Arc<SourceTable>],
) -> Result<Option<WriteRefusal>> {
    let (Some(_), Some(key), Some(table)) = (
        &pipeline.source_identity,
        pipeline.damage_policy.identity_key(),
        tables.last(),
    ) else {
        return Ok(None);
    };
    let found = async {
        match compare_clusters(pipeline, table, key).await? {
            SourceIdentityCheck::SameCluster(table, vital) => {
                missing(pipeline, &table, &vital).await
            }
            SourceIdentityCheck::Other(fact) => Ok(Some(fact)),
            SourceIdentityCheck::Unknown => Ok(None),
        }
    };
    match found.await {
        Err(error) if error.kind().is_recoverable() => Ok(None),
        found => found,
    }
}

pub(super) async fn kinship(
    pipeline: &EnginePipeline,
    record: Option<&PipelineRecord>,
) -> Result<SourceIdentityCheck> {
    let Some(key) = pipeline.damage_policy.identity_key() else {
        let known = record.zip(identity(pipeline).await?);
        let is_other = known.is_some_and(|(record, identity)| {
            !session_plan::may_come_from(&record.checkpoints(), &identity)
        });
        return Ok(if is_other && !is_same_log(pipeline).await? {
            SourceIdentityCheck::Other(WriteRefusal::OtherSource)
        } else {
            SourceIdentityCheck::Unknown
        });
    };
    match pipeline.source_store.tables().await?.last() {
        Some(table) => compare_clusters(pipeline, table, key).await,
        None => Ok(SourceIdentityCheck::Unknown),
    }
}

/// Compares the items under `key`, which identifies a cluster.
async fn compare_clusters(
    pipeline: &EnginePipeline,
    table: &Arc<SourceTable>,
    key: &[u8],
) -> Result<SourceIdentityCheck> {
    let [source, sink] = get_both(pipeline, table, &[key]).await?;
    let id = |rows: &ChangeBatch, from_sink| {
        rows.rows().next().map_or(Ok(None), |row| {
            pipeline.damage_policy.identity(row, from_sink)
        })
    };
    Ok(match (id(&source, false)?, id(&sink, true)?) {
        (_, None) => SourceIdentityCheck::Unknown,
        (None, Some(_)) => SourceIdentityCheck::Other(WriteRefusal::ClusterGone),
        (source, sink) if source != sink => SourceIdentityCheck::Other(WriteRefusal::OtherCluster),
        _ => SourceIdentityCheck::SameCluster(
            Arc::clone(table),
            pipeline.damage_policy.vital_keys(sink.row(0))?,
        ),
    })
}

/// Whether a table of `store` has a row. Sequences do not count: they outlive a `truncate`.
///
/// # Errors
/// When the store does not answer.
pub async fn holds_records(store: &dyn RowStore) -> Result<bool> {
    Ok(
        super::first_range_with_rows(store, |range| !range.table.is_pseudo())
            .await?
            .is_some(),
    )
}

/// Names the `vital` items that are intact in the replica, and not at the source.
async fn missing(
    pipeline: &EnginePipeline,
    table: &Arc<SourceTable>,
    vital: &[String],
) -> Result<Option<WriteRefusal>> {
    if vital.is_empty() {
        return Ok(None);
    }
    let keys: Vec<_> = vital.iter().map(String::as_bytes).collect();
    let [source, sink] = get_both(pipeline, table, &keys).await?;
    let mut lost = Vec::new();
    for key in vital {
        let is_intact = |rows: &ChangeBatch, from_sink| {
            rows.rows()
                .find(|row| row.key == key.as_bytes())
                .map_or(Ok(false), |row| {
                    pipeline.damage_policy.is_intact(row, from_sink)
                })
        };
        if is_intact(&sink, true)? && !is_intact(&source, false)? {
            lost.push(key.as_str());
        }
    }
    Ok((!lost.is_empty())
        .then(|| WriteRefusal::DamagedSource(format!("it has lost {}", lost.join(", ")))))
}

/// Reads `keys` from the source and from the sink of a key-value layout.
async fn get_both(
    pipeline: &EnginePipeline,
    table: &Arc<SourceTable>,
    keys: &[&[u8]],
) -> Result<[ChangeBatch; 2]> {
    let (source, sink) = futures_util::future::try_join(
        pipeline
            .source_store
            .get(table, keys, ChangeBatch::unpooled()),
        pipeline
            .sink_store
            .get(table, keys, ChangeBatch::unpooled()),
    )
    .await?;
    Ok([source, sink])
}

/// Returns the checkpoint entries that record the source's identity and lineage.
pub(crate) async fn source_entries(
    pipeline: &EnginePipeline,
) -> Result<Vec<(PartitionId, Position)>> {
    let Some(source) = &pipeline.source_identity else {
        return Ok(Vec::new());
    };
    let identity = identity(pipeline)
        .await?
        .map(|identity| session_plan::source(&identity));
    let lineage = source
        .lineage()
        .await?
        .map(|text| CheckpointMarker::Lineage(&text).id());
    Ok(identity
        .into_iter()
        .chain(lineage)
        .map(|entry| (entry, Position::End))
        .collect())
}

/// Returns the identity of the source's store, or `None` if the data identifies itself, as a cluster does.
async fn identity(pipeline: &EnginePipeline) -> Result<Option<String>> {
    match &pipeline.source_identity {
        Some(source) if pipeline.damage_policy.identity_key().is_none() => source.identity().await,
        _ => Ok(None),
    }
}
