//! The steps by which a followed sink becomes consistent.

use driftless_core::error::Result;
use driftless_core::model::{Checkpoint, CheckpointMarker, Position, commit_time};
use driftless_core::source::CompletenessEvidence;

use crate::claimed_lanes::ClaimedLanes;
use crate::engine_status::PipelinePhase;
use crate::phase::stale_tables::TablesReadyForResync;
use crate::{pipeline_gauges, session_plan};

/// How close the sink is to being consistent.
pub(super) enum ConsistencyTracker {
    /// The walks of a resync are running.
    Walking { generation: u64 },
    /// The same for single tables.
    WalkingTables,
    /// The scans are finished. Next, the loop must request the source's head, and wait until the lanes reach it.
    NeedsHead,
    /// The sink becomes consistent when the frontier covers this head.
    Until { head: Checkpoint, is_flushed: bool },
    /// The sink is consistent, and the dispatch with this number records that; `None` if an earlier session has. Until
    /// the record is durable, a process that starts without the source would not know, so no status may say it yet.
    Recording(Option<u64>),
    /// The sink is consistent.
    Done,
}

/// Records that the sink is consistent, if the frontier covers the awaited head.
pub(super) fn record_consistent(
    claimed: &mut ClaimedLanes<'_>,
    consistency: &mut ConsistencyTracker,
    refitted: Option<&TablesReadyForResync>,
) -> Result<()> {
    let ConsistencyTracker::Until { head, is_flushed } = consistency else {
        return Ok(());
    };
    if !*is_flushed && claimed.dispatcher.routed().covers(head) {
        // A lane holds back positions without changes, in the hope of some.
        *is_flushed = true;
        claimed.dispatcher.flush()?;
    }
    let frontier = claimed.dispatcher.frontier().checkpoint();
    if !frontier.covers(head) || claimed.dispatcher.is_open() {
        return Ok(());
    }
    if !claimed.signals.read_ahead.settle() {
        *consistency = ConsistencyTracker::NeedsHead;
        return Ok(());
    }
    // The entry tells later sessions that lanes may no longer read rows ahead of the tail.
    let entry =
        CheckpointMarker::Settled(session_plan::generation(std::slice::from_ref(frontier))).id();
    let mut entries = Vec::new();
    if *frontier.get(&entry) != Position::End {
        // The first complete replica may come from a resync, too.
        entries.push((entry, Position::End));
        entries.push((CheckpointMarker::Loaded.id(), Position::End));
    }

    let pipeline = claimed.pipeline;
    let has_consent = pipeline.is_told_to_replace()
        || pipeline
            .status
            .get()
            .hold
            .is_some_and(|hold| hold.accepted.is_some());
    let mut replaced = Vec::new();
    if has_consent
        && let Some(brake) = &claimed.dispatcher.brake
        && let Some(now) = commit_time(pipeline.clock.wall())
    {
        let consent = session_plan::consent_entries(&brake.census(now).bounded());

        // A crash may have left entries in some of the lanes.
        let earlier = frontier.entries().map(|(entry, _)| entry);
        replaced.extend(
            earlier
                .filter(session_plan::is_consent)
                .map(CheckpointMarker::id),
        );
        replaced.retain(|entry| !consent.contains(entry));
        entries.extend(consent.into_iter().map(|entry| (entry, Position::End)));
    }

    // The rest of an accepted purge may have been too small to be named. No recovery may go back into it.
    if has_consent && let Some(brake) = &mut claimed.dispatcher.brake {
        brake.clear_window();
    }

    let seq = if entries.is_empty() {
        None
    } else {
        Some(claimed.dispatcher.edit_checkpoint(&replaced, &entries)?)
    };
    *consistency = ConsistencyTracker::Recording(
        refitted
            .map(|tables| tables.record(claimed))
            .transpose()?
            .or(seq),
    );
    Ok(())
}

/// Whether the sink's record says that it is consistent, and the status does not yet.
pub(super) fn is_recorded(claimed: &ClaimedLanes<'_>, consistency: &ConsistencyTracker) -> bool {
    let ConsistencyTracker::Recording(seq) = *consistency else {
        return false;
    };
    seq.is_none_or(|seq| claimed.dispatcher.frontier().has_passed(seq))
}

/// Declares the sink consistent. Call it once that [`is_recorded`].
pub(super) fn declare_consistent(
    claimed: &mut ClaimedLanes<'_>,
    consistency: &mut ConsistencyTracker,
    refitted: Option<&TablesReadyForResync>,
) {
    *consistency = ConsistencyTracker::Done;
    refitted.inspect(|tables| tables.publish(claimed.pipeline));
    match claimed.pipeline.source.feed().map(|feed| feed.evidence) {
        _ if !claimed.pipeline.status.get().stale_tables.is_empty() => {}
        Some(CompletenessEvidence::Unconfirmed) => {
            pipeline_gauges::unconfirmed(claimed.pipeline.settings.id.as_str())
        }
        _ => pipeline_gauges::consistency(claimed.pipeline.settings.id.as_str(), true),
    }
    claimed.pipeline.status.update(|status| {
        status.progress.consistent = true;
        status.is_settled = true;
    });
    claimed.publish(claimed.pipeline.clock.now());
}

pub(super) fn publish_state(claimed: &ClaimedLanes<'_>, consistency: &ConsistencyTracker) {
    claimed.pipeline.status.update(|status| {
        status.progress.reason = None;
        if let ConsistencyTracker::Walking { generation } = consistency {
            let (phase, reason) = PipelinePhase::of_resync(*generation);
            status.progress.phase = phase;
            status.progress.reason = Some(reason);
        } else {
            // A consistent copy stays consistent while the source does not answer, even if a new session begins.
            let is_away = status.progress.consistent && !status.silence.is_zero();
            status.set_following(matches!(consistency, ConsistencyTracker::Done) || is_away);
        }
    });
}
