//! Decides how to react to an error, and when to retry. Pure.

use std::time::Duration;

use driftless_core::backoff;
use driftless_core::error::Fault;

/// The reaction to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// Retry the same operation after a pause.
    Retry(Duration),
    /// Drop everything in flight and start again from the sink's checkpoint, after a pause.
    Restart(Duration),
    /// Start again from the sink's checkpoint and resync, because the source has lost some of its history.
    Resync,
    /// Stop.
    Stop,
}

/// Returns the pause before retry number `attempt` (from 0): 50 ms, doubled each time, at most `longest`.
/// `longest` caps the pause.
pub fn pause(attempt: u32, longest: Duration) -> Duration {
    backoff::pause(Duration::from_millis(50), longest, attempt)
}

/// Returns the reaction to an error of one commit in a lane. `attempt` is the number of earlier retries of this commit.
/// `longest` caps the pause.
pub(crate) fn of_commit(fault: Fault, attempt: u32, longest: Duration) -> Reaction {
    match fault {
        Fault::Transient => Reaction::Retry(pause(attempt, longest)),
        Fault::Throttled(wait) => Reaction::Retry(wait.max(pause(attempt, longest))),
        Fault::StageLost => Reaction::Restart(Duration::ZERO),
        _ => Reaction::Stop,
    }
}

/// Returns the reaction to an error that ended a session. `attempt` counts the attempts since the pipeline last made
/// progress. `has_worked` is true if the stream has ever written changes to its sink, even in an earlier process.
/// `longest` caps the pause.
pub fn of_attempt(fault: Fault, attempt: u32, has_worked: bool, longest: Duration) -> Reaction {
    match fault {
        Fault::Transient | Fault::StageLost => Reaction::Restart(pause(attempt, longest)),
        Fault::Throttled(wait) => Reaction::Restart(wait.max(pause(attempt, longest))),
        Fault::PositionLost => Reaction::Resync,
        // A refused login may count against a limit of the server, so do not repeat it quickly.
        Fault::Refused if has_worked => Reaction::Restart(longest),
        Fault::Refused
        | Fault::Fenced
        | Fault::Rejected
        | Fault::Corrupt
        | Fault::Config
        | Fault::Live
        | Fault::NeedsRestart
        | Fault::Stopped
        | Fault::Bug => Reaction::Stop,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_secs(5);

    #[test]
    fn retry_pause_grows_up_to_a_limit() {
        assert_eq!(
            [0, 3, u32::MAX].map(|attempt| pause(attempt, LONGEST)),
            [
                Duration::from_millis(50),
                Duration::from_millis(400),
                LONGEST
            ]
        );
    }

    #[test]
    fn permanent_faults_stop_and_a_lost_position_resyncs() {
        for fault in [
            Fault::Fenced,
            Fault::Corrupt,
            Fault::Rejected,
            Fault::Config,
            Fault::Live,
            Fault::Bug,
            Fault::Stopped,
        ] {
            assert_eq!(of_attempt(fault, 0, true, LONGEST), Reaction::Stop);
            assert_eq!(of_commit(fault, 0, LONGEST), Reaction::Stop);
        }
        assert_eq!(
            of_attempt(Fault::PositionLost, 0, false, LONGEST),
            Reaction::Resync
        );
    }

    #[test]
    fn refusal_stops_only_a_stream_that_never_worked() {
        assert_eq!(
            of_attempt(Fault::Refused, 1, false, LONGEST),
            Reaction::Stop
        );
        assert_eq!(
            of_attempt(Fault::Refused, 1, true, LONGEST),
            Reaction::Restart(LONGEST)
        );
    }
}
