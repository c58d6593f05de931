//! Finds out which way the pipelines of a file run. One file serves both directions.
//!
//! `failback` records a [`Turn`] in both backends. A reversed pipeline is a pipeline of its own, with `-back` after its
//! name, so it has its own records, slot and journal. Each machine remembers the last direction, for the time when no
//! backend answers. A stale direction does no harm: it leads into a promoted backend, which no pipeline writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::conditional::CONFLICTS;
use driftless_core::control::{ControlRecord, Turn};
use driftless_core::endpoint::SinkEndpoint;
use driftless_core::error::{Error, Result};
use driftless_core::model::{PipelineId, Slice};
use driftless_teleport::filter::classes::Class;
use futures_util::future::join_all;

use crate::config::{Config, ObjectPipeline, Pipeline, Rules, Snapshot};
use crate::ops::control;
use crate::ops::local::Local;
use crate::ops::route::Route;

/// The ending of a reversed pipeline's name. It is removed if that pipeline is reversed again.
const BACK: &str = "-back";

/// LIMIT: how many characters of a name are kept before [`BACK`] is appended. A pipeline's name has at most 50.
const MAX_NAME: usize = 45;

/// The file in which a machine remembers the direction: `true` if it is reversed.
const REMEMBERED: &str = "reversed";

/// For each pipeline that has had a failback, by its name in the file: whether it runs from `dst` to `src`.
pub(crate) type Directions = BTreeMap<String, bool>;

/// Returns the name of a pipeline's reverse.
pub(crate) fn back_name(name: &str) -> String {
    name.strip_suffix(BACK)
        .map_or_else(|| format!("{name:.MAX_NAME$}{BACK}"), str::to_owned)
}

/// Fails if the replica of a pipeline must not be copied back over its source.
pub(super) fn refuse_one_way(one: &Pipeline) -> Result<()> {
    let refused = |why: String| Err(Error::config(format!("cannot reverse {}: {why}", one.name)));
    let Rules {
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
        || drop.iter().any(|class| *class != Class::Presence)
    {
        return refused(
            "`include`, `exclude` or `drop` has kept items out of the replica, so the reversed pipeline would \
                 delete them from the old backend; to accept that, remove these keys from the file and try again"
                .to_owned(),
        );
    }
    Ok(())
}

/// Returns the pipeline that reads the first backend: `pipeline` itself, or the capture of its topic.
pub(super) fn origin<'c>(config: &'c Config, pipeline: &'c Pipeline) -> Result<&'c Pipeline> {
    if !pipeline.src.is_topic() {
        return Ok(pipeline);
    }
    let capture = config
        .pipelines
        .iter()
        .chain(&config.unselected)
        .find(|other| other.dst.same_store(&*pipeline.src).is_some());
    capture.ok_or_else(|| {
        Error::config(format!(
            "cannot reverse {}: this file does not say which backend fills its topic; add the pipeline of the capture \
             to it, and choose what `run` runs with `-p`",
            Slice::pipeline(&pipeline.name)
        ))
    })
}

/// Returns the pipeline that copies the replica of `pipeline` back. It leaves out a topic, which may be lost too.
pub(super) fn reversed(config: &Config, pipeline: &Pipeline) -> Result<Pipeline> {
    let (origin, name) = (
        origin(config, pipeline)?,
        back_name(Slice::pipeline(&pipeline.name)),
    );
    [origin, pipeline]
        .into_iter()
        .try_for_each(refuse_one_way)?;
    let src = pipeline
        .dst
        .as_source(&*origin.src)
        .unwrap_or_else(|| Arc::clone(&pipeline.dst));
    let Pipeline {
        backup,
        parallel,
        journal,
        max_retained,
        manage,
        lag_budget,
        ..
    } = origin.clone();
    Ok(Pipeline {
        shares: vec![name.clone()],
        is_reversed: true,
        snapshot: Snapshot::Diff,
        backup,
        parallel,
        journal,
        max_retained,
        manage,
        lag_budget,
        ..Pipeline::new(&name, src, Arc::clone(&origin.src))
    })
}

/// Returns the pipeline that copies the objects of `pipeline` back.
pub(super) fn reversed_objects(pipeline: &ObjectPipeline) -> ObjectPipeline {
    let ObjectPipeline {
        name,
        src,
        dst,
        announced_by,
        ..
    } = pipeline.clone();
    ObjectPipeline {
        name: back_name(&name),
        is_reversed: !pipeline.is_reversed,
        src: dst,
        dst: src,
        announced_by: announced_by.as_deref().map(back_name),
        ..pipeline.clone()
    }
}

/// Returns the pipelines of `config` as they run in these `directions`.
pub(crate) fn apply(config: &Config, directions: &Directions) -> Result<Config> {
    let mut turned = Config {
        pipelines: Vec::new(),
        ..config.clone()
    };
    for slices in config.replicas() {
        match directions.get(Slice::pipeline(&slices[0].name)) {
            None => turned.pipelines.extend_from_slice(slices),
            Some(true) => turned.pipelines.push(reversed(config, &slices[0])?),
            // The destination holds what the cluster left there.
            Some(false) => turned.pipelines.extend(slices.iter().map(|one| Pipeline {
                snapshot: Snapshot::Diff,
                force: false,
                ..one.clone()
            })),
        }
    }
    // A bucket holds no record, so objects go where the rows go.
    if directions.values().any(|is_reversed| *is_reversed) {
        turned.object_pipelines = config
            .object_pipelines
            .iter()
            .map(reversed_objects)
            .collect();
    }
    Ok(turned)
}

/// Returns the directions in which every pipeline of `config` runs from `dst` to `src`.
pub(crate) fn all_reversed(config: &Config) -> Directions {
    config
        .pipelines
        .iter()
        .filter(|one| !one.dst.is_topic())
        .map(|one| (Slice::pipeline(&one.name).to_owned(), true))
        .collect()
}

/// Returns the pipelines of `config`, and the reverse of each that has had a failback.
pub(crate) async fn both(config: &Config) -> Result<Config> {
    let back = apply(
        config,
        &read(config, false)
            .await
            .into_keys()
            .map(|name| (name, true))
            .collect(),
    )?;
    let mut both = config.clone();
    both.pipelines
        .extend(back.pipelines.into_iter().filter(|one| one.is_reversed));
    both.object_pipelines.extend(
        back.object_pipelines
            .into_iter()
            .filter(|one| !config.names().contains(&&*one.name)),
    );
    Ok(both)
}

fn folder(config: &Config, name: &str) -> Local {
    Local::new(&config.state_dir, name)
}

/// Returns the folder of the pipeline that runs against `route`.
pub(super) fn opposite_folder(route: &Route) -> Local {
    Local::new(
        &route.local.dir().with_file_name(""),
        &back_name(Slice::pipeline(&route.pipeline.name)),
    )
}

/// Returns the directions that this machine has last seen.
pub(crate) fn remembered(config: &Config) -> Directions {
    let names = config
        .pipelines
        .iter()
        .chain(&config.unselected)
        .map(|one| Slice::pipeline(&one.name));
    names
        .filter_map(|name| {
            Some((
                name.to_owned(),
                folder(config, name).read(REMEMBERED)?.parse().ok()?,
            ))
        })
        .collect()
}

/// Notes the direction of the pipeline `name` on this machine.
pub(super) fn remember(config: &Config, name: &str, is_reversed: bool) {
    let local = folder(config, name);
    if local.make().is_ok() {
        local.write(REMEMBERED, &is_reversed.to_string());
    }
}

/// Asks the backends for the directions. If `is_thorough`, waits longer, and allows for a `dst` that was wiped while it
/// was live.
pub(crate) async fn read(config: &Config, is_thorough: bool) -> Directions {
    let mut directions = remembered(config);
    let firsts: Vec<_> = config
        .replicas()
        .into_iter()
        .map(|slices| &slices[0])
        .collect();
    let known = |one: &Pipeline| directions.get(Slice::pipeline(&one.name)).copied();
    let answers = join_all(
        firsts
            .iter()
            .map(|one| Box::pin(ask(config, one, known(one), is_thorough))),
    )
    .await;
    for (name, answer) in firsts
        .iter()
        .map(|one| Slice::pipeline(&one.name))
        .zip(answers)
    {
        match answer {
            Ok(Some(is_reversed))
                if directions.insert(name.to_owned(), is_reversed) != Some(is_reversed) =>
            {
                remember(config, name, is_reversed)
            }
            Ok(None) => drop(directions.remove(name)),
            // The command itself says which side does not answer.
            Ok(Some(_)) | Err(_) => {}
        }
    }
    directions
}

/// Returns whether a pipeline is reversed; `None` if it has had no failback. Asks the replica first, as far as that is
/// `known`: in a disaster, only that side answers.
async fn ask(
    config: &Config,
    pipeline: &Pipeline,
    known: Option<bool>,
    is_thorough: bool,
) -> Result<Option<bool>> {
    let (back, name, limits) = (
        reversed(config, pipeline)?,
        Slice::pipeline(&pipeline.name),
        config.timing.limits,
    );
    let [near, far] = if known == Some(true) {
        [&back, pipeline]
    } else {
        [pipeline, &back]
    };
    if pipeline.dst.is_topic() || control::is_listening(&folder(config, &near.name)).await {
        return Ok(known);
    }
    let limit = if is_thorough {
        limits.answer
    } else {
        limits.status
    };
    let (sink, of) = (
        config.open_sink(near)?,
        |record: &ControlRecord, one: &Pipeline| {
            record
                .turns
                .get(name)
                .map(|turn: &Turn| turn.is_source != one.is_reversed)
        },
    );
    let first = control_record(&sink, limit).await;
    if let Ok(record) = &first {
        let is_plain = known.is_none()
            && (!is_thorough
                || record.promotion.is_some()
                || sink
                    .sink
                    .inspect(&PipelineId::new(near.name.as_str()))
                    .await?
                    .is_some());
        if is_plain || of(record, near).is_some() {
            return Ok(of(record, near));
        }
    }
    match of(&control_record(&config.open_sink(far)?, limit).await?, far) {
        None => first.map(|_| None),
        found => Ok(found),
    }
}

pub(super) async fn control_record(side: &SinkEndpoint, limit: Duration) -> Result<ControlRecord> {
    let Some(control) = &side.control else {
        return Ok(ControlRecord::default());
    };
    tokio::time::timeout(limit, ControlRecord::read(&**control))
        .await
        .map_err(|_| Error::transient(format!("{} does not answer", side.place)))?
}

/// Records in both backends which way `pipeline` runs from now on.
///
/// # Errors
/// Transient, if one does not answer.
pub(super) async fn record(config: &Config, pipeline: &Pipeline, is_reversed: bool) -> Result<()> {
    let (name, limit) = (
        Slice::pipeline(&pipeline.name),
        config.timing.limits.progress,
    );
    let mut sides = [
        config.open_sink(pipeline)?,
        config.open_sink(&reversed(config, pipeline)?)?,
    ];
    // Write the live side last: other machines ask it first, so that write turns the pipeline.
    if is_reversed {
        sides.reverse();
    }
    let number = control_record(&sides[1], limit)
        .await?
        .turns
        .get(name)
        .map_or(0, |turn| turn.number)
        + 1;
    for (side, is_source) in sides.iter().zip([false, true]) {
        let none = || Error::config(format!("{} cannot record a failback", side.place));
        let control = side.control.as_deref().ok_or_else(none)?;
        let write = || async {
            let mut record = control_record(side, limit).await?;
            record
                .turns
                .insert(name.to_owned(), Turn { number, is_source });
            record.write(control).await
        };
        // The pipeline writes the record once, too, at about this time.
        CONFLICTS.tries(2).retry(write, Result::is_err).await?;
    }
    remember(config, name, is_reversed);
    Ok(())
}
