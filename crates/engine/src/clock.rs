//! The clock of a pipeline. A simulation uses a clock of its own. Pure code has no clock: it gets the time as an
//! argument.

use std::time::Duration;

use driftless_core::model::UnixMicros;
use driftless_core::server_clocks::AgreedTime;
use futures_util::future::BoxFuture;

/// A source of time.
pub trait Clock: Send + Sync {
    /// Returns the time since a fixed moment of this process. Never goes back.
    fn now(&self) -> Duration;

    /// Returns the wall-clock time. Use it only for the age of changes.
    fn wall(&self) -> UnixMicros;

    /// Returns the time by which items and events expire.
    fn agreed(&self) -> AgreedTime {
        AgreedTime::exactly(self.wall())
    }

    /// Waits for the duration `pause`.
    fn sleep(&self, pause: Duration) -> BoxFuture<'static, ()>;
}

/// The clock of this machine. It waits with tokio's timer.
#[derive(Debug)]
pub struct RealClock(std::time::Instant);

impl Default for RealClock {
    fn default() -> Self {
        Self(std::time::Instant::now())
    }
}

impl Clock for RealClock {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> UnixMicros {
        driftless_core::timing_settings::wall_clock()
    }

    fn agreed(&self) -> AgreedTime {
        AgreedTime::now()
    }

    fn sleep(&self, pause: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(pause))
    }
}
