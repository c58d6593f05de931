//! Opens one side of a pipeline in etcd.

use std::sync::{Arc, OnceLock};

use driftless_core::endpoint::{
    BackendInspector, ItemSizeLimitProbe, NewConnectionProbe, OpenedSink, OpenedSource,
    PipelineOptions, PipelineSide, settings_of,
};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{CheckFinding, Checkpoint};
use driftless_core::source::BoxedFuture;

use crate::config_keys::EtcdSettings;
use crate::errors::{EtcdErrorCause, cause};
use crate::read_rows::EtcdRowReader;
use crate::{
    EtcdCluster, EtcdOptions, EtcdPipelineSide, EtcdSink, EtcdSource, EtcdStore, preflight_checks,
    revision_position,
};

pub(crate) fn source(
    settings: &EtcdSettings,
    pipeline: &PipelineOptions<'_>,
) -> Result<OpenedSource> {
    let (place, prefix) = open(settings, pipeline, PipelineSide::Source)?;
    let source = Arc::new(EtcdSource::new(&prefix.cluster));
    let store = Arc::new(EtcdStore::new(&prefix.cluster));
    Ok(OpenedSource {
        inspector: Arc::new(prefix),
        ..OpenedSource::new(place, source, store)
    })
}

pub(crate) fn sink(settings: &EtcdSettings, pipeline: &PipelineOptions<'_>) -> Result<OpenedSink> {
    let (place, prefix) = open(settings, pipeline, PipelineSide::Sink)?;
    let sink = Arc::new(EtcdSink::new(&prefix.cluster));
    let store = Arc::new(EtcdStore::new(&prefix.cluster));
    let limit = "1.5 MiB, unless `etcd_max_client_msg_size_bytes` names the --max-request-bytes of the cluster";
    Ok(OpenedSink {
        control: Some(Arc::new(prefix.cluster.clone())),
        scratch: Some(Arc::new(prefix.cluster.clone())),
        part: prefix.cluster.options().prefix.clone(),
        capacity: Some(ItemSizeLimitProbe {
            limit,
            largest: sink.records().largest(),
            write_units: None,
            unit_price: None,
        }),
        inspector: Arc::new(prefix),
        ..OpenedSink::new(place, sink, store)
    })
}

/// Returns the side's name in messages, and its prefix.
fn open(
    settings: &EtcdSettings,
    pipeline: &PipelineOptions<'_>,
    side: PipelineSide,
) -> Result<(String, EtcdInspector)> {
    let [src, dst] =
        [Some(pipeline.source), pipeline.sink].map(|side| settings_of::<EtcdSettings>(side?));
    let prefix = settings
        .prefix
        .as_deref()
        .or(src.and_then(|src| src.prefix.as_deref()));
    let missing = || {
        Error::config(
            "cannot open `dst`: the source topic's keys have no prefix; set `prefix` in `dst`",
        )
    };
    let prefix = prefix.ok_or_else(missing)?;
    let options = EtcdOptions {
        pipeline: pipeline.name.to_owned(),
        role: if side == PipelineSide::Source {
            EtcdPipelineSide::Source
        } else {
            EtcdPipelineSide::Sink
        },
        prefix: prefix.to_owned(),
        journaled: pipeline.journaled,
        ..settings.options.clone()
    };
    let cluster = EtcdCluster::sharing(&options, settings.recent.clone())
        .map_err(|error| error.during(format!("open `{side}`")))?;

    let place = format!("etcd {} {}", options.peers.join(","), options.prefix);
    let apart = src.zip(dst).is_some_and(|(src, dst)| src.is_apart(dst));
    Ok((
        place,
        EtcdInspector {
            cluster,
            apart,
            first_id: OnceLock::new(),
        },
    ))
}

/// The etcd-specific operations of an endpoint, for one prefix.
struct EtcdInspector {
    cluster: EtcdCluster,
    /// Whether the prefixes of source and destination do not overlap.
    apart: bool,
    /// The id of the cluster that the first fresh login has found.
    first_id: OnceLock<u64>,
}

impl BackendInspector for EtcdInspector {
    /// Two clusters may have one id. But only within one cluster does no read show a lower revision than an earlier read.
    fn log_in(&self) -> BoxedFuture<'_, NewConnectionProbe> {
        Box::pin(async {
            let Some(&first_id) = self.first_id.get() else {
                // The pipeline's own login is still fresh.
                let (id, _) = EtcdRowReader::new(&self.cluster).newest().await?;
                self.first_id.get_or_init(|| id);
                return Ok(NewConnectionProbe::default());
            };

            let fresh = EtcdRowReader::new(&EtcdCluster::new(self.cluster.options())?);
            let (id, before) = fresh.newest().await?;
            let mut has_moved = first_id != id;

            // The pipeline itself reports an open connection that fails.
            if !has_moved
                && let Ok((open_id, revision)) = EtcdRowReader::new(&self.cluster).newest().await
            {
                has_moved = open_id != id
                    || revision < before
                    || (revision > before && fresh.newest().await?.1 < revision);
            }
            Ok(NewConnectionProbe {
                has_moved,
                problem: None,
            })
        })
    }

    /// Returns the id that the cluster reports. If the prefixes of source and destination do not overlap, appends this
    /// side's prefix. The two sides then have different identities, and may share a cluster.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async {
            let live = self.cluster.live().await?;
            let number = match self.cluster.current_id().await {
                // The user may not read the prefix. A later request reports that with a clearer error.
                Err(error) if error.kind() == ErrorKind::Refused => live.cluster,
                number => number?,
            };
            let prefix = if self.apart {
                self.cluster.options().prefix.as_str()
            } else {
                ""
            };
            Ok(Some(format!("etcd/{number:016x}{prefix}")))
        })
    }

    fn lineage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(Some(format!("{:016x}", self.cluster.current_id().await?))) })
    }

    fn rollback<'a>(
        &'a self,
        lineage: Option<&'a str>,
        reached: &'a Checkpoint,
    ) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async move {
            let (cluster, newest) = EtcdRowReader::new(&self.cluster).newest().await?;
            if lineage.is_some_and(|known| known != format!("{cluster:016x}")) {
                return Ok(Some(
                    "etcd has a new cluster id, as after `snapshot restore`".to_owned(),
                ));
            }
            let reached =
                revision_position::revision(reached.get(&revision_position::partition(cluster)))?;
            Ok((newest < reached)
                .then(|| format!("etcd is at revision {newest}, and the replica at {reached}")))
        })
    }

    fn commit_counter(&self) -> BoxedFuture<'_, Option<u64>> {
        Box::pin(async {
            let (_, revision) = EtcdRowReader::new(&self.cluster).newest().await?;
            Ok(revision.try_into().ok())
        })
    }

    /// A watch from a future revision is silent until etcd gets there. One from a compacted revision fails, so that the
    /// client lists again.
    fn client_obstacle<'a>(&'a self, reached: &'a Checkpoint) -> BoxedFuture<'a, Option<String>> {
        /// LIMIT: revisions by which a lost source may have been ahead of its replica: a day at 100 writes a second.
        const MARGIN: i64 = 10_000_000;
        /// What etcd's guide for disaster recovery adds. It lets an operator take this step long before it is needed.
        const BUMP: i64 = 1_000_000_000;
        const ATTEMPT: &str = "compare the revisions of source and destination";
        Box::pin(async move {
            let reader = EtcdRowReader::new(&self.cluster);
            let (cluster, newest) = reader.newest().await?;
            let source = revision_position::reached(reached)?;
            let last = source.unwrap_or(0);
            match reader
                .probe_revision(ATTEMPT, last.saturating_add(MARGIN))
                .await?
            {
                _ if reached.names(&revision_position::partition(cluster)) => return Ok(None),
                Err(error) if cause(&error) == EtcdErrorCause::Compacted => return Ok(None),
                Err(error) if cause(&error) != EtcdErrorCause::Future => {
                    return Err(self.cluster.translate_error(ATTEMPT, &error));
                }
                _ => {}
            }
            let source = source.map_or_else(
                || "an unknown one (add it to the number below)".into(),
                |at| at.to_string(),
            );
            Ok(Some(format!(
                "the destination is at revision {newest} and the source at {source} or later, so a client that keeps \
                 running may miss changes. Stop driftless, run `etcdctl snapshot save replica.db` at the destination, \
                 and start each of its members from `etcdutl snapshot restore replica.db --bump-revision {} \
                 --mark-compacted --data-dir NEW`, with its own --name, --initial-cluster and \
                 --initial-advertise-peer-urls. Then promote again. This is needless only if you restart every client",
                last.saturating_add(BUMP)
            )))
        })
    }

    fn damage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async {
            let problems = self.cluster.problems().await?;
            let is_corrupt = problems.iter().any(|one| one.contains("CORRUPT"));
            Ok(is_corrupt.then(|| "`etcdctl alarm list` shows CORRUPT".to_owned()))
        })
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async { Ok(Box::pin(preflight_checks::look(self.cluster.options())).await) })
    }
}
