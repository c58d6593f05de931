//! A gap: the source no longer has the changes after the stream's position, so the copy needs a resync.

use crate::engine::claimed_lanes::ClaimedLanes;
use crate::engine::plan;
use crate::engine::report;
use crate::engine::status::State;
use crate::model::Checkpoint;

/// A position from which the source refused to continue. This is a gap only if the stream is still at this position
/// after the next claim. Otherwise another process has continued the stream.
#[derive(Debug)]
pub(crate) struct Gap {
    /// The position of the stream.
    pub(crate) at: Checkpoint,
    /// The source's message, or what the sink found.
    pub(crate) why: String,
    /// Whether the gap was already reported.
    pub(crate) reported: bool,
}

impl Gap {
    /// Returns a gap if the sink has reported that the copy's data is lost, although its checkpoints remain.
    pub(crate) fn of_lost_data(lanes: &[Checkpoint]) -> Option<Self> {
        let why = "the destination does not hold all data that this stream wrote: tables were dropped, or another \
                   state was restored";
        plan::is_replaced(lanes).then(|| Self { at: Checkpoint::default(), why: why.to_owned(), reported: false })
    }
}

impl ClaimedLanes<'_> {
    /// Reports a gap once, and shows it in the status.
    pub(crate) fn report_gap(&self, gap: &Gap) {
        if !gap.reported {
            report::gap_opened(self.pipeline.settings.stream.as_str(), &gap.why);
        }
        self.pipeline.status.update(|status| {
            status.gaps += u64::from(!gap.reported);
            status.state = State::Gap;
            status.consistent = false;
            status.reason.clone_from(&gap.why);
        });
    }
}
