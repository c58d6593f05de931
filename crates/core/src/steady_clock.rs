//! The wall clock of this process: the system clock, without its short steps.
//!
//! The time decides which items have expired and which history is removed, and neither can be undone. So after a step
//! of the system clock, the time continues by the monotonic clock until the step has lasted.

use std::sync::LazyLock;
use std::time::Instant;

use parking_lot::Mutex;

use crate::model::UnixMicros;

/// LIMIT: a smaller change of the system clock is followed at once. It may be a leap second, or a thread's pause.
const JITTER: UnixMicros = 2_000_000;
/// LIMIT: how long a step must last. A step that corrects the clock is ignored just as long.
const LASTING: UnixMicros = 60_000_000;
/// LIMIT: how far times may be out of order without a step: commits wait for locks, and machines differ.
const DISORDER: UnixMicros = 10_000_000;

/// Returns the current time by the clock of this machine. A step of that clock counts once it has lasted a minute.
pub fn wall_clock() -> UnixMicros {
    static CLOCK: LazyLock<(Instant, Mutex<SteadyClock>)> =
        LazyLock::new(|| (Instant::now(), Mutex::default()));
    let (begun, clock) = &*CLOCK;
    let mut clock = clock.lock();
    clock.read(
        jiff::Timestamp::now().as_microsecond(),
        begun.elapsed().as_micros() as UnixMicros,
    )
}

/// Returns whether a clock was set back between two of its readings.
pub fn went_back(first: UnixMicros, second: UnixMicros) -> bool {
    first.saturating_sub(second) > DISORDER
}

#[derive(Default)]
struct SteadyClock {
    /// The accepted difference between the system clock and the monotonic clock.
    offset: Option<UnixMicros>,
    /// Another difference, and the monotonic time since which the system clock has shown it.
    step: Option<(UnixMicros, UnixMicros)>,
}

impl SteadyClock {
    fn read(&mut self, system: UnixMicros, monotonic: UnixMicros) -> UnixMicros {
        let shown = system - monotonic;
        let is_shown = |offset: UnixMicros| (shown - offset).abs() <= JITTER;
        let since = self
            .step
            .filter(|(offset, _)| is_shown(*offset))
            .map_or(monotonic, |(_, since)| since);
        if let Some(offset) = self
            .offset
            .filter(|offset| !is_shown(*offset) && monotonic - since < LASTING)
        {
            self.step = Some((shown, since));
            return monotonic + offset;
        }
        *self = Self {
            offset: Some(shown),
            step: None,
        };
        system
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_counts_only_after_it_has_lasted() {
        // In seconds: the monotonic time, and the offsets of the system clock and of the result.
        for step in [7_200, -7_200, 5] {
            let short = [
                (0, 0, 0),
                (100, step, 0),
                (159, step, 0),
                (160, 0, 0),
                (161, step, 0),
            ];
            let lasting = [
                (200, -step, 0),
                (259, -step, 0),
                (260, -step, -step),
                (261, 1 - step, 1 - step),
            ];
            let mut clock = SteadyClock::default();
            for (at, shown, expected) in short.into_iter().chain(lasting) {
                let read = clock.read((at + shown) * 1_000_000, at * 1_000_000);
                assert_eq!(read, (at + expected) * 1_000_000, "step {step} at {at}");
            }
        }
    }
}
