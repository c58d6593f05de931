//! Decides how to react to an error, and when to retry. Pure.

use std::time::Duration;

use crate::backoff;
use crate::error::Fault;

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

/// LIMIT: the longest pause between two attempts. driftless notices within this time that a sink is back. A sink that
/// is down for a day gets one connection attempt every five seconds.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// LIMIT: how long a stopping process retries commits that the sink refuses. Giving up loses no data. The time is long
/// enough for a leader election or a server restart, and ends before a service manager kills the process.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// Returns the pause before retry number `attempt` (from 0): 50 ms, doubled each time, at most [`PAUSE_MAX`].
pub fn pause(attempt: u32) -> Duration {
    backoff::pause(Duration::from_millis(50), PAUSE_MAX, attempt)
}

/// Returns the reaction to an error of one commit in a lane. `attempt` is the number of earlier retries of this commit.
pub fn of_commit(fault: Fault, attempt: u32) -> Reaction {
    match fault {
        Fault::Transient => Reaction::Retry(pause(attempt)),
        Fault::Throttled(wait) => Reaction::Retry(wait.max(pause(attempt))),
        Fault::StageLost => Reaction::Restart(Duration::ZERO),
        _ => Reaction::Stop,
    }
}

/// Returns the reaction to an error that ended a session. `attempt` counts the attempts since the pipeline last made
/// progress. `has_worked` is true if the stream has ever written changes to its sink, even in an earlier process.
pub fn of_attempt(fault: Fault, attempt: u32, has_worked: bool) -> Reaction {
    match fault {
        Fault::Transient | Fault::StageLost => Reaction::Restart(pause(attempt)),
        Fault::Throttled(wait) => Reaction::Restart(wait.max(pause(attempt))),
        Fault::PositionLost => Reaction::Resync,
        // A refused login may count against a limit of the server, so do not repeat it quickly.
        Fault::Refused if has_worked => Reaction::Restart(PAUSE_MAX),
        Fault::Refused
        | Fault::Fenced
        | Fault::Rejected
        | Fault::Corrupt
        | Fault::Config
        | Fault::Live
        | Fault::Stopped
        | Fault::Bug => Reaction::Stop,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_pause_grows_up_to_a_limit() {
        assert_eq!([0, 3, u32::MAX].map(pause), [Duration::from_millis(50), Duration::from_millis(400), PAUSE_MAX]);
    }

    #[test]
    fn permanent_faults_stop_and_a_lost_position_resyncs() {
        for fault in
            [Fault::Fenced, Fault::Corrupt, Fault::Rejected, Fault::Config, Fault::Live, Fault::Bug, Fault::Stopped]
        {
            assert_eq!(of_attempt(fault, 0, true), Reaction::Stop);
            assert_eq!(of_commit(fault, 0), Reaction::Stop);
        }
        assert_eq!(of_attempt(Fault::PositionLost, 0, false), Reaction::Resync);
    }

    #[test]
    fn refusal_stops_only_a_stream_that_never_worked() {
        assert_eq!(of_attempt(Fault::Refused, 1, false), Reaction::Stop);
        assert_eq!(of_attempt(Fault::Refused, 1, true), Reaction::Restart(PAUSE_MAX));
    }
}
