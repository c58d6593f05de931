//! `forget --slot-only`: removes the slot and publication that a pipeline has at its PostgreSQL source.
//!
//! Use it for a pipeline that will not run again: the server then stops keeping its log for the pipeline. The
//! destination is not touched.

use std::collections::BTreeSet;

use driftless_core::error::{Error, Result};
use driftless_core::model::{CheckFinding, FindingSeverity};

use crate::config::{AnyPipeline, Config};
use crate::pipeline::command_reports::DroppedSlotReport;
use crate::pipeline::control_socket::{self, LocalProcessState};
use crate::pipeline::pipeline_status::PipelineState;
use crate::pipeline::source_readers::unchosen_readers;
use crate::state_dir::StateDir;

/// Removes the slots and publications of the configured pipelines. `named` is true if the user chose them with `-p`.
///
/// # Errors
/// Config, in four cases: a pipeline has no slot, a process of this machine runs the pipeline, another pipeline uses
/// the same slot, or there are several slots and `named` is false.
pub(crate) async fn drop_slot(config: &Config, named: bool) -> Result<Vec<DroppedSlotReport>> {
    let pipelines: Vec<_> = config.sources().collect();
    let slots: BTreeSet<&str> = pipelines
        .iter()
        .map(|pipeline| pipeline.reader.as_str())
        .collect();
    if slots.len() > 1 && !named {
        let names: Vec<_> = pipelines
            .iter()
            .map(|pipeline| pipeline.name.as_str())
            .collect();
        return Err(Error::config(format!(
            "cannot drop a slot: the configuration has several pipelines: {}; choose one with `-p`",
            names.join(", ")
        )));
    }
    let mut done = Vec::new();
    for pipeline in &pipelines {
        refuse_shared(config, pipeline)?;
        let name = &pipeline.name;
        let local = StateDir::new(&config.state_dir, name);
        // After a promotion the process reads the other side.
        if let Ok(LocalProcessState::Answers(view)) =
            control_socket::status(&local, config.timing.limits.status).await
            && view.state != PipelineState::Promoted
        {
            let what = format!(
                "cannot drop the slot of {name}: a process runs this pipeline; stop it first"
            );
            return Err(Error::config(what));
        }
    }
    for slot in slots {
        let Some(pipeline) = pipelines
            .iter()
            .find(|pipeline| pipeline.reader.as_str() == slot)
        else {
            continue;
        };
        // Open the source only: a destination that no longer exists is a good reason to drop a slot.
        let none =
            "cannot drop the slot: only a PostgreSQL source has one, so there is nothing to remove";
        let slot = config
            .open_source(pipeline)?
            .slot
            .ok_or_else(|| Error::config(none))?;
        for CheckFinding {
            level,
            what,
            advice,
            ..
        } in slot.remove().await?
        {
            done.push(DroppedSlotReport {
                name: pipeline.name.clone(),
                what,
                advice,
                stays: level == FindingSeverity::Error,
            });
        }
    }
    Ok(done)
}

/// Fails if other pipelines still use the slot. Pipelines with the same source share its slot.
fn refuse_shared(config: &Config, pipeline: &AnyPipeline) -> Result<()> {
    let others = unchosen_readers(config, pipeline);
    if others.is_empty() {
        return Ok(());
    }
    let all: Vec<String> = pipeline
        .shares
        .iter()
        .map(|name| format!("-p {name}"))
        .collect();
    Err(Error::config(format!(
        "cannot drop the slot of {}: other pipelines also use it: {}; to drop the slot anyway, name all its pipelines: \
         `{}`; to stop only this pipeline, remove it from the configuration",
        pipeline.name,
        others.join(", "),
        all.join(" ")
    )))
}
