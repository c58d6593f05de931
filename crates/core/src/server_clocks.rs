//! The time at which items expire: this machine's clock, checked against the clocks of the servers that the process
//! uses.
//!
//! Invariant: this machine's clock alone never expires an item. An item that is copied too long is harmless, because it
//! carries its expiry. An item that is dropped too early may be a lock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::model::UnixMicros;
use crate::steady_clock::wall_clock;

/// LIMIT: how far two clocks may differ and still agree. An HTTP `Date` has only whole seconds.
const TOLERANCE: UnixMicros = 2_000_000;

/// The latest reading of each server's clock.
static READINGS: Mutex<BTreeMap<String, ServerClockReading>> = Mutex::new(BTreeMap::new());

struct ServerClockReading {
    time: UnixMicros,
    received: Instant,
    round_trip: Duration,
}

impl ServerClockReading {
    /// Returns what the server's clock shows now, or `own` if it may show that.
    fn now(&self, own: UnixMicros) -> UnixMicros {
        let micros = |span: Duration| span.as_micros() as UnixMicros;
        let earliest = self.time.saturating_add(micros(self.received.elapsed()));
        let ahead = own.saturating_sub(earliest);
        if (-TOLERANCE..=micros(self.round_trip) + TOLERANCE).contains(&ahead) {
            own
        } else {
            earliest
        }
    }
}

/// Records that the clock of `server` showed `time`, in the answer to a request that was sent at `asked`.
pub fn note_server_clock(server: &str, time: UnixMicros, asked: Instant) {
    let reading = ServerClockReading {
        time,
        received: Instant::now(),
        round_trip: asked.elapsed(),
    };
    READINGS.lock().insert(server.to_owned(), reading);
}

/// Returns how long ago the clock of `server` was read, or `None` if it never was.
pub fn reading_age(server: &str) -> Option<Duration> {
    let readings = READINGS.lock();
    Some(readings.get(server)?.received.elapsed())
}

/// The present time, as the known clocks show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgreedTime {
    /// Items whose expiry is not later have expired, by this machine's clock and by a server's. If no server's clock is
    /// known, it is the Unix epoch, so that nothing expires.
    pub expired_until: UnixMicros,
    /// The median of the clocks; of two medians, the earlier one. Use it to turn an expiry into a remaining lifetime.
    pub earliest: UnixMicros,
    /// The later one. Use it to turn a remaining lifetime into an expiry.
    pub latest: UnixMicros,
}

impl AgreedTime {
    /// Reads this machine's clock, and advances the servers' readings to this moment.
    pub fn now() -> Self {
        let own = wall_clock();
        let servers = READINGS.lock().values().map(|one| one.now(own)).collect();
        Self::among(own, servers)
    }

    /// Returns the time if all clocks show `time`.
    pub fn exactly(time: UnixMicros) -> Self {
        Self::among(time, vec![time])
    }

    fn among(own: UnixMicros, mut clocks: Vec<UnixMicros>) -> Self {
        let has_server = !clocks.is_empty();
        clocks.push(own);
        clocks.sort_unstable();
        let earliest = clocks[(clocks.len() - 1) / 2];
        Self {
            expired_until: if has_server { earliest.min(own) } else { 0 },
            earliest,
            latest: clocks[clocks.len() / 2],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_single_clock_expires_an_item_or_shortens_its_life() {
        // The right time is 50.
        let cases: [(UnixMicros, &[UnixMicros], [UnixMicros; 3]); 8] = [
            (50, &[50], [50, 50, 50]),
            (90, &[], [0, 90, 90]),
            (90, &[50], [50, 50, 90]),
            (10, &[50], [10, 10, 50]),
            (50, &[90], [50, 50, 90]),
            (90, &[50, 50], [50, 50, 50]),
            (10, &[50, 50], [10, 50, 50]),
            (50, &[90, 50], [50, 50, 50]),
        ];
        for (own, servers, expected) in cases {
            let time = AgreedTime::among(own, servers.to_vec());
            let found = [time.expired_until, time.earliest, time.latest];
            assert_eq!(found, expected, "{own} beside {servers:?}");
        }
    }
}
