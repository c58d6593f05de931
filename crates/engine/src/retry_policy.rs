//! Decides how to react to an error, and when to retry. Pure.

use std::time::Duration;

use driftless_core::backoff;
use driftless_core::error::ErrorKind;

/// The reaction to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorReaction {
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
pub(crate) fn of_commit(error_kind: ErrorKind, attempt: u32, longest: Duration) -> ErrorReaction {
    match error_kind {
        ErrorKind::Transient => ErrorReaction::Retry(pause(attempt, longest)),
        ErrorKind::Throttled(wait) => ErrorReaction::Retry(wait.max(pause(attempt, longest))),
        ErrorKind::StageLost => ErrorReaction::Restart(Duration::ZERO),
        _ => ErrorReaction::Stop,
    }
}

/// Returns the reaction to an error that ended a session. `attempt` counts the attempts since the pipeline last made
/// progress. `has_worked` is true if the stream has ever written changes to its sink, even in an earlier process.
/// `longest` caps the pause.
pub fn of_attempt(
    error_kind: ErrorKind,
    attempt: u32,
    has_worked: bool,
    longest: Duration,
) -> ErrorReaction {
    match error_kind {
        ErrorKind::Transient | ErrorKind::StageLost => {
            ErrorReaction::Restart(pause(attempt, longest))
        }
        ErrorKind::Throttled(wait) => ErrorReaction::Restart(wait.max(pause(attempt, longest))),
        ErrorKind::PositionLost => ErrorReaction::Resync,
        // A refused login may count against a limit of the server, so do not repeat it quickly.
        ErrorKind::Refused if has_worked => ErrorReaction::Restart(longest),
        ErrorKind::Refused
        | ErrorKind::Fenced
        | ErrorKind::Rejected
        | ErrorKind::Corrupt
        | ErrorKind::Config
        | ErrorKind::Live
        | ErrorKind::NeedsRestart
        | ErrorKind::Stopped
        | ErrorKind::Bug => ErrorReaction::Stop,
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
        for error_kind in [
            ErrorKind::Fenced,
            ErrorKind::Corrupt,
            ErrorKind::Rejected,
            ErrorKind::Config,
            ErrorKind::Live,
            ErrorKind::Bug,
            ErrorKind::Stopped,
        ] {
            assert_eq!(
                of_attempt(error_kind, 0, true, LONGEST),
                ErrorReaction::Stop
            );
            assert_eq!(of_commit(error_kind, 0, LONGEST), ErrorReaction::Stop);
        }
        assert_eq!(
            of_attempt(ErrorKind::PositionLost, 0, false, LONGEST),
            ErrorReaction::Resync
        );
    }

    #[test]
    fn refusal_stops_only_a_stream_that_never_worked() {
        assert_eq!(
            of_attempt(ErrorKind::Refused, 1, false, LONGEST),
            ErrorReaction::Stop
        );
        assert_eq!(
            of_attempt(ErrorKind::Refused, 1, true, LONGEST),
            ErrorReaction::Restart(LONGEST)
        );
    }
}
