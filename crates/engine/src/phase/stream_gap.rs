//! A gap: the source no longer has the changes after the stream's position, so the copy needs a resync.

use driftless_core::model::Checkpoint;

use crate::claimed_lanes::ClaimedLanes;
use crate::engine_status::PipelinePhase;
use crate::status_reason::StatusReason;
use crate::{pipeline_gauges, session_plan};

/// A suspected gap: the source has refused to continue from a position. The next session treats it as a gap only if the
/// sink's checkpoint is still at that position. If the checkpoint has moved, another process has continued the stream.
#[derive(Debug)]
pub(crate) struct SuspectedStreamGap {
    /// The position of the stream.
    pub(crate) at: Checkpoint,
    /// The cause of the gap: the source's error message, or a description of the data that the sink has lost.
    pub(crate) why: String,
    /// Whether the gap was already reported.
    pub(crate) reported: bool,
}

impl SuspectedStreamGap {
    /// Returns a gap if the sink has reported that the copy's data is lost, although its checkpoints remain.
    pub(crate) fn of_lost_data(lanes: &[Checkpoint]) -> Option<Self> {
        let why = "the destination does not hold all data that this pipeline wrote: tables were dropped, or another \
                   state was restored";
        session_plan::is_replaced(lanes).then(|| Self {
            at: Checkpoint::default(),
            why: why.to_owned(),
            reported: false,
        })
    }
}

impl ClaimedLanes<'_> {
    /// Reports a gap once, and shows it in the status.
    pub(crate) fn report_gap(&self, gap: &SuspectedStreamGap) {
        if !gap.reported {
            pipeline_gauges::gap_opened(self.pipeline.settings.id.as_str(), &gap.why);
        }
        self.pipeline.status.update(|status| {
            status.gaps += u64::from(!gap.reported);
            status.progress.phase = PipelinePhase::Gap;
            status.progress.consistent = false;
            status.progress.reason = Some(StatusReason::Gap(gap.why.clone()));
        });
    }
}
