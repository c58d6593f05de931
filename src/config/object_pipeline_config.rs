//! Reads the keys of a pipeline that copies objects, such as session recordings.

use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::yaml::ConfigSection;
use driftless_objects::config_keys::{ObjectEndpointSettings, TYPE};
use driftless_objects::object_layout::ObjectLayout;

use crate::config::ObjectPipelineEndpoints;
use crate::config::pipeline_config::{PipelineConfig, read_name, read_parallel};

/// The configuration of a pipeline that copies objects.
#[derive(Clone, Debug)]
pub struct ObjectPipelineConfig {
    /// The pipeline's name.
    pub name: String,
    /// The source.
    pub src: ObjectEndpointSettings,
    /// The destination.
    pub dst: ObjectEndpointSettings,
    /// Whether a failback has swapped the file's `src` and `dst`.
    pub is_reversed: bool,
    /// The name of a pipeline that copies audit events. Its events tell this pipeline about new recordings.
    pub announced_by: Option<String>,
    /// Time between two full listings. `None`: the default for the layout.
    pub list_every: Option<Duration>,
    /// Number of objects that are copied at a time.
    pub parallel: usize,
    /// Largest number of bytes to read in a second. `None` without a limit.
    pub max_rate: Option<u64>,
    /// Bytes of memory for objects in flight.
    pub memory: u64,
    /// The lag above which the pipeline is not ready.
    pub lag_budget: Duration,
}

/// Returns whether `src` or `dst` in `section` has `type: objects`.
pub(super) fn has_object_side(section: &ConfigSection<'_>) -> Result<bool> {
    // Whoever reads `src` reports its errors, or does without it.
    Ok(holds_objects(section, "src").unwrap_or_default() || holds_objects(section, "dst")?)
}

fn holds_objects(section: &ConfigSection<'_>, side: &'static str) -> Result<bool> {
    Ok(section
        .section(side)?
        .map_or(Ok(None), |keys| keys.text("type"))?
        .as_deref()
        == Some(TYPE))
}

fn side(section: &ConfigSection<'_>, side: &'static str) -> Result<ObjectEndpointSettings> {
    match section.section(side)? {
        Some(keys) if holds_objects(section, side)? => ObjectEndpointSettings::read(keys),
        _ => Err(section.wrong(
            side,
            "must have `type: objects` and a `uri`, like the other side",
        )),
    }
}

/// Reads the keys of a pipeline. The caller sets its `memory`.
pub(super) fn read(section: &ConfigSection<'_>) -> Result<ObjectPipelineConfig> {
    let src = side(section, "src")?;
    let dst = side(section, "dst")?;
    if src.layout != dst.layout {
        return Err(section.wrong("layout", "must be the same in `src` and `dst`"));
    }
    if src.overlaps(&dst) {
        return Err(section.wrong("dst", "overlaps `src`; choose another destination"));
    }
    let announced_by = section.text("announced_by")?;
    if announced_by.is_some() && src.layout != ObjectLayout::Recordings {
        return Err(section.wrong("announced_by", "works only with `layout: recordings`"));
    }
    let list_every = section.duration("list_every")?;
    if list_every.is_some_and(|every| every < Duration::from_secs(1)) {
        return Err(section.wrong("list_every", "must be at least 1s"));
    }
    let parallel = read_parallel(section, 16)?;
    Ok(ObjectPipelineConfig {
        name: read_name(section, || TYPE.to_owned())?,
        announced_by,
        list_every,
        parallel,
        max_rate: section.size("max_rate", 1 << 20)?,
        is_reversed: false,
        memory: 0,
        // A large recording, or a listing, may take minutes.
        lag_budget: section
            .duration("lag_budget")?
            .unwrap_or(Duration::from_secs(300)),
        src,
        dst,
    })
}

/// Reads a pipeline whose objects go only into their cluster's backup.
pub(super) fn read_without_destination(
    section: &ConfigSection<'_>,
) -> Result<ObjectPipelineEndpoints> {
    Ok(ObjectPipelineEndpoints {
        name: read_name(section, || TYPE.to_owned())?,
        src: side(section, "src")?,
        dst: None,
    })
}

/// Fails unless each `announced_by` names a pipeline with `layout: audit`.
pub(super) fn check_announced_by(
    file: &str,
    objects: &[ObjectPipelineConfig],
    others: &[PipelineConfig],
) -> Result<()> {
    let announces = |name: &String| others.iter().any(|one| one.name == *name && one.is_audit());
    match objects.iter().find(|one| {
        one.announced_by
            .as_ref()
            .is_some_and(|name| !announces(name))
    }) {
        None => Ok(()),
        Some(one) => Err(Error::config(format!(
            "cannot read {file}: `announced_by` of `{}` must name a pipeline of this file with `layout: audit`",
            one.name
        ))),
    }
}
