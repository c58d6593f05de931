//! Reads a source to find the items that a destination cannot hold, and what the replica costs.
//!
//! Some destinations limit the size of an item. The copy leaves out larger items, and operators should know that before
//! they need the copy.

use driftless_core::convert::{Converter, LeftOut, Verdict};
use driftless_core::endpoint::Capacity;
use driftless_core::error::Result;
use driftless_core::model::{Finding, Row, shown};
use driftless_core::pages::{self, Pages};
use driftless_core::store::Store;
use driftless_core::timing::wall_clock;
use driftless_teleport::filter::classes::{self, Class};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::pipeline::route::Route;

/// LIMIT: how many keys of oversized items `check` lists.
const NAMED: usize = 10;

/// The size of a first copy, and the items that it would leave out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Items that a first copy would write.
    pub items: u64,
    /// Write units that the destination charges for the `items`; `None` if it charges none.
    pub units: Option<u64>,
    /// Items that are too large for the destination.
    pub too_large: u64,
    /// Keys of some of the items that are too large, without their secret parts.
    pub named: Vec<String>,
}

/// Reads all items of a source and adds up what a copy to `sink` costs.
///
/// # Errors
/// When the source cannot be read.
pub(crate) async fn cost(
    store: &dyn Store,
    converter: &dyn Converter,
    sink: &Capacity,
) -> Result<Cost> {
    let (mut cost, mut body) = (Cost::default(), Vec::new());
    let now = wall_clock();
    let count = |row: Row<'_>| {
        body.clear();
        match converter.translate(row, now, &mut body)? {
            Verdict::Body => {
                cost.items += 1;
                if let Some(units) = sink.write_units {
                    *cost.units.get_or_insert(0) += units(row.key, &body)?;
                }
            }
            Verdict::LeaveOut(LeftOut::TooLarge) => {
                cost.too_large += 1;
                if cost.named.len() < NAMED {
                    cost.named.push(shown(&row.table.name, row.key));
                }
            }
            _ => {}
        }
        Ok(false)
    };
    pages::any_row(store, count).await?;
    Ok(cost)
}

/// The most and the fewest seconds between two heartbeats of one item, roughly.
const HEARTBEAT_EVERY: [f64; 2] = [300.0, 60.0];

/// Estimates the monthly cost of a destination at which one write unit a second has this `price`.
pub(crate) async fn monthly(route: &Route, price: f64) -> Finding {
    // A transaction takes two units for each KiB. A lane writes its record even if it is idle.
    let idle =
        2.0 * price * f64::from(route.scope.lanes) / route.timing.periods.idle_commit.as_secs_f64();
    let each = 2.0 * price;
    let mut what = format!(
        "at on-demand prices, the replica costs about ${idle:.0} a month, and ${each:.0} to ${:.0} more for each change \
         a second of up to 1 KiB",
        2.0 * each
    );
    if route.is_cluster()
        && route.source.topic.is_none()
        && !route.pipeline.rules.drop.contains(&Class::Presence)
    {
        match tokio::time::timeout(route.timing.limits.answer, heartbeats(route)).await {
            Ok(Ok((0, _))) => {}
            Ok(Ok((items, kibs))) => {
                let [least, most] =
                    HEARTBEAT_EVERY.map(|every| (kibs as f64 / every * each).ceil());
                what += &format!(
                    "; {items} heartbeats add ${least} to ${most}, which `drop: [presence]` saves"
                );
            }
            _ => {
                what +=
                    "; the heartbeats, which are most of the changes, could not be counted in time"
            }
        }
    }
    Finding::info(what)
}

/// Counts the source's heartbeats, and their started KiB.
async fn heartbeats(route: &Route) -> Result<(usize, usize)> {
    let store = &*route.source.store;
    let Some(whole) = store.ranges(1).await?.pop() else {
        return Ok((0, 0));
    };
    let part = |prefix: &str| whole.part(prefix.as_bytes(), format!("{prefix}\x7f").as_bytes());
    let parts: Vec<_> = classes::prefixes(Class::Presence)
        .filter_map(part)
        .collect();
    let count = |name: String| async move {
        let (range, mut found) = (store.range(&name).await?, (0, 0));
        let mut pages = Pages::new(store, &range, 1 << 20);
        while let Some(page) = pages.next().await? {
            for row in page
                .rows()
                .filter(|row| matches!(route.converter.expires(*row, false), Ok(true)))
            {
                found = (
                    found.0 + 1,
                    found.1 + (row.key.len() + row.body.len()).div_ceil(1 << 10),
                );
            }
        }
        Ok(found)
    };
    let add = |all: (usize, usize), one: (usize, usize)| async move {
        Ok((all.0 + one.0, all.1 + one.1))
    };
    stream::iter(parts)
        .map(count)
        .buffer_unordered(8)
        .try_fold((0, 0), add)
        .await
}
