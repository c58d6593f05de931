//! Checks that the pipelines of a file do not contradict each other.

use std::sync::Arc;

use driftless_core::error::{Error, Result};

use crate::config::pipeline_config::{AnyPipeline, PipelineConfig};

/// Sets `shares` in each pipeline: the names of all pipelines with the same source.
pub(super) fn fill_shares(pipelines: &mut [PipelineConfig], all: &[PipelineConfig]) {
    for pipeline in pipelines {
        pipeline.shares = all
            .iter()
            .filter(|other| other.src.equals(&*pipeline.src))
            .map(|other| other.name.clone())
            .collect();
    }
}

/// Lets audit events follow the state of their cluster, if the file leaves no doubt which that is.
pub(super) fn fill_leaders(pipelines: &mut [PipelineConfig], all: &[PipelineConfig]) {
    let leader = only_standby(all.iter()).cloned().map(Arc::new);
    for pipeline in pipelines
        .iter_mut()
        .filter(|one| one.is_audit() && !one.dst.is_topic())
    {
        pipeline.leader.clone_from(&leader);
    }
}

/// Returns the pipeline that copies a cluster's state to its standby, if there is exactly one.
pub(super) fn only_standby<'p>(
    all: impl Iterator<Item = &'p PipelineConfig>,
) -> Option<&'p PipelineConfig> {
    let mut standbys = all.filter(|one| one.is_standby());
    standbys.next().filter(|_| standbys.next().is_none())
}

/// Fails if two pipelines with the same source have different `journal` settings.
pub(super) fn check_journals(pipelines: &[PipelineConfig]) -> Result<()> {
    for (i, later) in pipelines.iter().enumerate() {
        let conflicts = |earlier: &&PipelineConfig| {
            earlier.src.equals(&*later.src) && earlier.journal != later.journal
        };
        if let Some(earlier) = pipelines[..i].iter().find(conflicts) {
            return Err(Error::config(format!(
                "pipelines `{}` and `{}` read the same source and share its journal, but their \
                 `journal` settings differ; set `journal` once at the top of the file, or make both equal",
                earlier.name, later.name
            )));
        }
    }
    Ok(())
}

/// Fails unless exactly those pipelines have the same reader that share a source through a journal.
pub(super) fn check_readers(pipelines: &[PipelineConfig]) -> Result<()> {
    for (i, later) in pipelines.iter().enumerate() {
        for earlier in &pipelines[..i] {
            let first = &earlier.name;
            let second = &later.name;
            let must_share = later.is_journaled() && later.shares.contains(first);
            let meet = earlier.reader == later.reader
                || earlier.reader == *second
                || later.reader == *first;
            let what = if must_share && earlier.reader != later.reader {
                format!(
                    "read the same source, so they share its slot and its journal; name these with one `reader` in \
                     both: `reader: {}` if `{first}` has run before, or else `reader: {}`",
                    earlier.reader, later.reader
                )
            } else if !must_share && meet {
                "use one name for their readers, but share no source and journal; change `reader`"
                    .to_owned()
            } else {
                continue;
            };
            return Err(Error::config(format!(
                "pipelines `{first}` and `{second}` {what}"
            )));
        }
    }
    Ok(())
}

/// Fails if two pipelines have the same backup, or if one without a destination reads what another one does.
pub(super) fn check_backups(pipelines: &[AnyPipeline]) -> Result<()> {
    for (i, later) in pipelines.iter().enumerate() {
        for earlier in &pipelines[..i] {
            let backups = earlier.backup.as_ref().zip(later.backup.as_ref());
            let what = if backups.is_some_and(|(one, other)| one.location.overlaps(&other.location))
            {
                "have the same `uri` in `backup`; give each its own"
            } else if later.dst.is_none()
                && (earlier.src.equals(&*later.src) || earlier.reader == later.reader)
            {
                "have the same source or reader, and the second has no `dst`; move its `backup` into the first"
            } else {
                continue;
            };
            return Err(Error::config(format!(
                "pipelines `{}` and `{}` {what}",
                earlier.name, later.name
            )));
        }
    }
    Ok(())
}
