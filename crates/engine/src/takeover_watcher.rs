//! Decides when a passive process may claim a pipeline. A passive process is a process that waits until the pipeline's
//! owner is gone. Pure: the caller passes the time.
//!
//! The sink's record of a pipeline names its owner. A live owner changes the record with every commit, at least every
//! two seconds. During a slow commit, the owner's keepalives change the record instead. The passive process measures
//! with its own clock how long the record stays the same. It never trusts time stamps in the record.

use std::time::Duration;

use driftless_core::model::{LaneActivityCounters, OwnerId, PipelineRecord};

/// Watches the sink's record of one pipeline.
#[derive(Debug)]
pub(crate) struct TakeoverWatcher {
    seen: Option<(LaneActivityCounters, Duration)>,
    takeover_after: Duration,
}

impl TakeoverWatcher {
    /// Creates a passive process that may claim a pipeline whose record has not changed for `takeover_after`.
    pub(crate) fn new(takeover_after: Duration) -> Self {
        Self {
            seen: None,
            takeover_after,
        }
    }

    /// Returns whether the process `owner` may claim the pipeline now. If not, another process may still own the
    /// pipeline: ask again later. `record` is the sink's record at the time `now`. With `takeover` the process never
    /// waits.
    pub(crate) fn may_claim(
        &mut self,
        record: Option<&PipelineRecord>,
        owner: &OwnerId,
        takeover: bool,
        now: Duration,
    ) -> bool {
        let Some(record) = record else { return true };
        if record.owner == *owner || takeover {
            return true;
        }
        let activity = record.activity();
        match &self.seen {
            Some((seen, since)) if *seen == activity => {
                now.saturating_sub(*since) >= self.takeover_after
            }
            _ => {
                self.seen = Some((activity, now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{LaneRecord, StoredPipelineSettings};

    use super::*;

    fn record(owner: &str, number: u64) -> PipelineRecord {
        PipelineRecord {
            lanes: vec![LaneRecord {
                number,
                ..LaneRecord::default()
            }],
            ..PipelineRecord::new(
                OwnerId(owner.into()),
                StoredPipelineSettings {
                    layout: String::new(),
                    extent: String::new(),
                    lanes: 1,
                    history: None,
                },
            )
        }
    }

    #[test]
    fn keepalive_or_claim_keeps_a_passive_waiting() {
        let us = OwnerId("us".into());
        let seconds = Duration::from_secs;
        let lane = |epoch, number, keepalive| PipelineRecord {
            lanes: vec![LaneRecord {
                epoch,
                number,
                keepalive,
                ..LaneRecord::default()
            }],
            ..record("them", 0)
        };
        let mut passive = TakeoverWatcher::new(seconds(10));
        // The last record is a new claim, although the sums of its counters equal those before.
        for (at, record) in [
            (0, lane(1, 5, 0)),
            (9, lane(1, 5, 1)),
            (18, lane(1, 5, 2)),
            (27, lane(2, 5, 1)),
        ] {
            assert!(
                !passive.may_claim(Some(&record), &us, false, seconds(at)),
                "{record:?}"
            );
        }
        assert!(!passive.may_claim(Some(&lane(2, 5, 1)), &us, false, seconds(36)));
        assert!(passive.may_claim(Some(&lane(2, 5, 1)), &us, false, seconds(37)));
    }

    #[test]
    fn owner_claims_at_once_and_a_passive_after_silence() {
        let us = OwnerId("us".into());
        let seconds = Duration::from_secs;
        let mut passive = TakeoverWatcher::new(seconds(10));
        assert!(passive.may_claim(None, &us, false, seconds(0)));
        assert!(passive.may_claim(Some(&record("us", 1)), &us, false, seconds(0)));
        assert!(passive.may_claim(Some(&record("them", 1)), &us, true, seconds(0)));
        assert!(!passive.may_claim(Some(&record("them", 1)), &us, false, seconds(1)));
        assert!(!passive.may_claim(Some(&record("them", 2)), &us, false, seconds(9)));
        assert!(!passive.may_claim(Some(&record("them", 2)), &us, false, seconds(18)));
        assert!(passive.may_claim(Some(&record("them", 2)), &us, false, seconds(19)));
    }
}
