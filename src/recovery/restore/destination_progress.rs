//! How far an earlier restore has come at a destination. The destination itself records that, so any machine can go on.

use driftless_core::control_record::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::DataLayout;
use driftless_core::page_reader::any_row;
use driftless_lifecycle::SiteRole;
use serde_json::Value;

use crate::backup::restore_id;
use crate::config::{Config, PipelineConfig};
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::restore::bound_of_request;
use crate::sites::observe::own_record;

/// The key in the control record that is set from the end of the state to the end of the recordings. No pipeline can
/// have this name.
const LACKS_MEMBERS: &str = "!restore-members";

/// What a destination holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DestinationProgress {
    Empty,
    /// A part of a state. A copy must go on with the state at this bound; a site is compared with any.
    Unfinished(Option<HistoryBound>),
    /// A restored state, whose audit events and recordings are not complete.
    LacksMembers,
    /// Anything else.
    Occupied,
}

impl DestinationProgress {
    pub(super) async fn read(config: &Config, pipeline: &PipelineConfig) -> Result<Self> {
        let destination = config.open_sink(pipeline)?;
        if let Some(database) = &destination.database
            && !database.exists().await?
        {
            return Ok(Self::Empty);
        }

        if let Some(record) = destination
            .sink
            .inspect(&restore_id(&pipeline.name))
            .await?
        {
            let range = record.scope.history;
            return Ok(Self::Unfinished(
                range.and_then(|range| bound_of_request(&range.request)),
            ));
        }
        // Only the history knows the tables of other data, so the restore itself looks into them.
        if pipeline.dst.layout() != DataLayout::Cluster {
            return Ok(Self::Empty);
        }

        let role = own_record(&destination).await?.map(|record| record.role());
        if matches!(role, Some(SiteRole::Restoring { .. })) {
            return Ok(Self::Unfinished(None));
        }
        if !any_row(&*destination.store, |_| Ok(true)).await? {
            return Ok(Self::Empty);
        }
        Ok(match &destination.control {
            Some(control)
                if ControlRecord::read(&**control)
                    .await?
                    .receipts
                    .contains_key(LACKS_MEMBERS) =>
            {
                Self::LacksMembers
            }
            _ => Self::Occupied,
        })
    }
}

/// Records that the destination of `pipeline` has its state, and that the rest is still to come.
pub(super) async fn note_lacks_members(config: &Config, pipeline: &PipelineConfig) -> Result<()> {
    edit(config, pipeline, |record| {
        record
            .receipts
            .insert(LACKS_MEMBERS.to_owned(), Value::Bool(true));
    })
    .await
}

/// Records that the restore has tried every part.
pub(super) async fn note_complete(config: &Config, pipeline: &PipelineConfig) -> Result<()> {
    edit(config, pipeline, |record| {
        record.receipts.remove(LACKS_MEMBERS);
    })
    .await
}

async fn edit(
    config: &Config,
    pipeline: &PipelineConfig,
    change: fn(&mut ControlRecord),
) -> Result<()> {
    let Some(control) = config.open_sink(pipeline)?.control else {
        return Ok(());
    };
    ControlRecord::edit(&*control, |record| {
        change(record);
        Ok(())
    })
    .await
}
