//! Has the replica repaired after this machine's clock was ahead. Meanwhile the leases of etcd may have been converted
//! with the wrong time, and the source does not send them again.
//! The sign is that the clock goes back, within a process or between two.

use driftless_core::timing_settings::{wall_clock, went_back};

use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::open_pipeline::OpenPipeline;

const WAS_AHEAD: &str =
    "this machine's clock was set back, so items in the replica may have the wrong expiry";

/// Reports a difference whenever the clock has gone back. The engine then repairs the replica.
pub(crate) async fn watch(route: &OpenPipeline, status: &LiveStatus) -> ! {
    let tick = || tokio::time::sleep(route.timing.periods.tick);
    let mut seen = route.local.progress().clock;
    let mut saved = 0;
    let mut is_due = route.local.state().has_clock_stepped;
    loop {
        let now = wall_clock();
        if is_due || went_back(seen, now) {
            tracing::warn!(pipeline = %route.id, "{WAS_AHEAD}; driftless compares both sides");
            route.local.note(|state| state.has_clock_stepped = true);
            route
                .local
                .save_differences(&route.sides(), Some(WAS_AHEAD));
            // A resync or repair that is under way has begun with the wrong time, and must not count.
            while !status.get().is_known_consistent() {
                tick().await;
            }
            status.engine().request_repair(WAS_AHEAD.to_owned());
            while status.get().difference.is_some() {
                tick().await;
            }
            route.local.save_differences(&route.sides(), None);
            route.local.note(|state| state.has_clock_stepped = false);
        }
        seen = now;
        is_due = false;
        // A smaller difference would not count as a step.
        if went_back(now.max(saved), now.min(saved)) {
            saved = now;
            route.local.note_progress(|progress| progress.clock = now);
        }
        tick().await;
    }
}
