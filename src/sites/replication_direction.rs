//! Turns the pipelines of a file. One file serves both directions: a pipeline keeps its name and
//! its settings, and only its [`ReplicationDirection`] changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::TopicPartition;
use driftless_lifecycle::{
    ConfiguredSite, LifecycleCommand, PrimaryClaim, ReplicationDirection, Timeline,
    TransitionAction,
};
use driftless_teleport::filter::item_classes::ItemClass;

use crate::config::{
    AnyPipeline, Config, FilterRules, LaneCount, ObjectPipelineConfig, PipelineConfig,
    SnapshotConfig,
};
use crate::sites::cluster_sites::ClusterSites;

/// The direction of each cluster, by [`PipelineConfig::cluster_name`].
pub(crate) type ClusterDirections = BTreeMap<String, ReplicationDirection>;

/// Returns the pipelines of the `written` file as they point in these `directions`.
///
/// # Errors
/// Config, if a pipeline that applies a topic is reversed, and the file lacks the topic's capture.
pub(crate) fn apply(written: &Config, directions: &ClusterDirections) -> Result<Config> {
    let direction_of = |cluster: &str| {
        directions
            .get(cluster)
            .copied()
            .unwrap_or(ReplicationDirection::INITIAL)
    };
    let mut turned = Config {
        pipelines: Vec::new(),
        ..written.clone()
    };

    for slices in written.replicas() {
        let direction = direction_of(slices[0].cluster_name());
        // The way back leaves out the topic, which may be lost too.
        let slices = if direction.source == ConfiguredSite::Dst {
            &slices[..1]
        } else {
            slices
        };
        for pipeline in slices {
            turned.pipelines.push(turn(written, pipeline, direction)?);
        }
    }

    for pipeline in &mut turned.object_pipelines {
        if written
            .cluster_of_objects(pipeline)
            .is_some_and(|cluster| direction_of(cluster).source == ConfiguredSite::Dst)
        {
            *pipeline = reversed_objects(pipeline);
        }
    }
    Ok(turned)
}

/// Returns one pipeline of the `written` file as it points in `direction`.
pub(crate) fn turn(
    written: &Config,
    pipeline: &PipelineConfig,
    direction: ReplicationDirection,
) -> Result<PipelineConfig> {
    let mut turned = match direction.source {
        ConfiguredSite::Src => pipeline.clone(),
        ConfiguredSite::Dst => {
            let origin = written.origin_of(pipeline).ok_or_else(|| {
                Error::config(format!(
                    "cannot reverse {}: this file does not say which backend fills its topic; add the pipeline of the \
                     capture to it, and choose what `run` runs with `-p`",
                    TopicPartition::pipeline(&pipeline.name)
                ))
            })?;
            reader_of(written, pipeline, direction).with_dst(Arc::clone(&origin.src))
        }
    };

    turned.direction = direction;
    // Who overwrites a primary says in the file what becomes of its items.
    if direction.is_seeded && !written.permissions.overwrite_live_cluster
        || direction.source == ConfiguredSite::Dst
    {
        turned.snapshot = SnapshotConfig::Diff;
        turned.force = false;
    }
    Ok(turned)
}

/// Returns the pipeline that only reads the source of `direction`, for its journal and its backup.
pub(crate) fn reader_of(
    written: &Config,
    pipeline: &PipelineConfig,
    direction: ReplicationDirection,
) -> AnyPipeline {
    let origin = written.origin_of(pipeline).unwrap_or(pipeline);
    let name = TopicPartition::pipeline(&pipeline.name).to_owned();
    let src = match direction.source {
        ConfiguredSite::Src => Arc::clone(&origin.src),
        ConfiguredSite::Dst => pipeline
            .dst
            .as_source(&*origin.src)
            .unwrap_or_else(|| Arc::clone(&pipeline.dst)),
    };

    // An interval that the file leaves to us depends on the source.
    let usual = |src: &Arc<_>| {
        PipelineConfig::new(&name, Arc::clone(src), Arc::clone(&pipeline.dst)).verify_every
    };

    PipelineConfig {
        lanes: if src.traits().one_lane.is_some() {
            LaneCount::Auto
        } else {
            pipeline.lanes
        },
        verify_every: if pipeline.verify_every == usual(&pipeline.src) {
            usual(&src)
        } else {
            pipeline.verify_every
        },
        src,
        direction,
        reader: TopicPartition::pipeline(&pipeline.reader).to_owned(),
        shares: vec![name.clone()],
        name,
        backup: origin.backup.clone(),
        journal: origin.journal.clone(),
        max_retained: origin.max_retained,
        manage: origin.manage,
        ..pipeline.clone()
    }
    .with_dst(None)
}

/// Returns a `pipeline` of the `written` file with the current primary as its source, and that primary's timeline if it
/// has a second site. Asks both sites.
///
/// # Errors
/// The life cycle's refusal, if no side is known to be the primary.
pub(crate) async fn primary_of(
    written: &Config,
    pipeline: &AnyPipeline,
) -> Result<(AnyPipeline, Option<PrimaryClaim>)> {
    let mut primary = pipeline.clone();
    let Some(replica) = written.replica_of(pipeline) else {
        return Ok((primary, None));
    };

    let view = ClusterSites::open(written, replica)?.observe().await;
    let [TransitionAction::Protect(site)] = view.decide(LifecycleCommand::Backup).await?[..] else {
        return Err(Error::bug(
            "cannot find the primary: the life cycle names no site",
        ));
    };
    view.warn_if_unconfirmed(site);
    view.try_to_remember();

    primary.direction = view.topology.direction_from(site);
    primary.src = reader_of(written, replica, primary.direction).src;
    Ok((primary, Some(view.topology.current().clone())))
}

/// Returns the pipeline that copies the objects of `pipeline` back.
pub(crate) fn reversed_objects(pipeline: &ObjectPipelineConfig) -> ObjectPipelineConfig {
    ObjectPipelineConfig {
        is_reversed: !pipeline.is_reversed,
        src: pipeline.dst.clone(),
        dst: pipeline.src.clone(),
        ..pipeline.clone()
    }
}

/// Returns the `written` file with every pipeline pointing from `dst` to `src`.
pub(crate) fn all_reversed(written: &Config) -> Result<Config> {
    let back = ReplicationDirection {
        source: ConfiguredSite::Dst,
        ..ReplicationDirection::INITIAL
    };
    let clusters = written
        .leaders()
        .into_iter()
        .map(|leader| (leader.cluster_name().to_owned(), back));
    apply(written, &clusters.collect())
}

/// Returns the `written` file as this machine has last seen it point. Asks no backend.
pub(crate) fn as_cached(written: &Config) -> Result<Config> {
    let clusters = written
        .leaders()
        .into_iter()
        .filter_map(|leader| ClusterSites::open(written, leader).ok());
    apply(
        written,
        &clusters
            .map(|sites| (sites.name().to_owned(), sites.cached_direction()))
            .collect(),
    )
}

/// Returns the timeline that a running pipeline reads, for its backup; `None` if it has no second site.
pub(crate) fn timeline_read(
    config: &Config,
    pipeline: &AnyPipeline,
) -> Result<Option<PrimaryClaim>> {
    let fills_topic = pipeline.dst.as_ref().is_some_and(|dst| dst.is_topic());
    let Some(replica) = config.replica_of(pipeline).filter(|_| !fills_topic) else {
        return Ok(None);
    };

    let sites = ClusterSites::open(config, replica)?;
    let initial = PrimaryClaim {
        timeline: Timeline::INITIAL,
        primary: sites.pair.location(ConfiguredSite::Src),
    };
    let mut known = std::iter::once(initial).chain(sites.cached_timelines());
    Ok(known.find(|claim| claim.timeline.id() == pipeline.direction.timeline))
}

/// Returns the reader of each timeline that this machine has seen of a `written` pipeline, the
/// oldest first.
pub(crate) fn readers_by_timeline(
    written: &Config,
    pipeline: &AnyPipeline,
) -> Vec<(Timeline, AnyPipeline)> {
    let mut all = vec![(Timeline::INITIAL, pipeline.clone())];
    let Some(replica) = written.replica_of(pipeline) else {
        return all;
    };
    let Ok(sites) = ClusterSites::open(written, replica) else {
        return all;
    };

    for PrimaryClaim { timeline, primary } in sites.cached_timelines() {
        if timeline.fork().is_none() {
            continue;
        }
        // A replica of a replica reads `src`, wherever the primary is.
        let source = sites.pair.find(&primary).unwrap_or(ConfiguredSite::Src);
        let direction = ReplicationDirection {
            source,
            timeline: timeline.id(),
            ..ReplicationDirection::INITIAL
        };
        let reader = match source {
            // The capture of a topic has no timelines.
            ConfiguredSite::Src if replica.name != pipeline.name => pipeline.clone(),
            ConfiguredSite::Src => PipelineConfig {
                direction,
                ..pipeline.clone()
            },
            ConfiguredSite::Dst => reader_of(written, replica, direction),
        };
        all.push((timeline, reader));
    }
    all
}

/// Fails if a pipeline of `cluster` in the `written` file must not run from `dst` to `src`.
pub(crate) fn refuse_one_way_cluster(written: &Config, cluster: &str) -> Result<()> {
    let members = written
        .pipelines
        .iter()
        .filter(|one| one.cluster_name() == cluster);
    members
        .flat_map(|one| written.origin_of(one).into_iter().chain([one]))
        .try_for_each(refuse_one_way)
}

/// Fails if the replica of a pipeline must not be copied back over its source.
pub(crate) fn refuse_one_way(one: &PipelineConfig) -> Result<()> {
    let refused = |why: String| Err(Error::config(format!("cannot reverse {}: {why}", one.name)));
    let FilterRules {
        include,
        exclude,
        drop,
        profile,
        rename,
        replace,
        pseudonyms: _,
    } = &one.rules;
    let one_way = [
        ("profile", profile.is_some()),
        ("rename", !rename.is_empty()),
        ("replace", !replace.is_empty()),
    ];
    if let Some((key, _)) = one_way.iter().find(|(_, is_set)| *is_set) {
        return refused(format!(
            "`{key}` changes the replica, so it must not be copied back over the original"
        ));
    }
    if !include.is_empty()
        || !exclude.is_empty()
        || drop.iter().any(|class| *class != ItemClass::Presence)
    {
        return refused(
            "`include`, `exclude` or `drop` has kept items out of the replica, so the reversed pipeline would \
                 delete them from the old backend; to accept that, remove these keys from the file and try again"
                .to_owned(),
        );
    }
    Ok(())
}
