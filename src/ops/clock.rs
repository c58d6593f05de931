//! Has the replica repaired after this machine's clock was ahead. Meanwhile items looked expired and were left out, and
//! the source does not send them again. The sign is that the clock goes back, within a process or between two.

use std::convert::Infallible;

use driftless_core::model::Micros;
use driftless_core::timing::{wall_clock, went_back};
use driftless_engine::status::StatusHandle;

use crate::ops::route::Route;

/// Name of the file with the time at which the pipeline ran last. While a repair is due, it has the largest time.
const SEEN: &str = "clock";
const WAS_AHEAD: &str = "this machine's clock was set back, so the replica may lack items that only seemed expired";

/// Reports a difference whenever the clock has gone back. The engine then repairs the replica.
pub(super) async fn watch(route: &Route, status: &StatusHandle) -> Infallible {
    let tick = || tokio::time::sleep(route.timing.periods.tick);
    let mut seen = route.local.read(SEEN).and_then(|text| text.parse().ok()).unwrap_or(0);
    loop {
        let now = wall_clock();
        if went_back(seen, now) {
            tracing::warn!(pipeline = %route.id, "{WAS_AHEAD}; driftless compares both sides");
            route.local.write(SEEN, &Micros::MAX.to_string());
            route.local.save_differences(&route.sides(), Some(WAS_AHEAD));
            // A resync or repair that is under way has begun with the wrong time, and must not count.
            while !status.update(|status| status.is_known_consistent()) {
                tick().await;
            }
            status.update(|status| status.difference = Some(WAS_AHEAD.to_owned()));
            while status.update(|status| status.difference.is_some()) {
                tick().await;
            }
            route.local.save_differences(&route.sides(), None);
        }
        seen = now;
        route.local.write(SEEN, &seen.to_string());
        tick().await;
    }
}
