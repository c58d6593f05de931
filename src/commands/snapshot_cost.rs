//! Reads a source to find the items that a destination cannot hold, and what the replica costs.
//!
//! Some destinations limit the size of an item. The copy leaves out larger items, and operators should know that before
//! they need the copy.

use driftless_core::convert::{RowConversionResult, RowConverter, UnstorableReason};
use driftless_core::endpoint::ItemSizeLimitProbe;
use driftless_core::error::Result;
use driftless_core::model::{CheckFinding, RowChange, shown};
use driftless_core::page_reader::{self, PageReader};
use driftless_core::row_store::RowStore;
use driftless_core::timing_settings::wall_clock;
use driftless_teleport::filter::item_classes::{self, ItemClass};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::pipeline::open_pipeline::OpenPipeline;

/// LIMIT: how many keys of oversized items `check` lists.
const NAMED: usize = 10;

/// The size of a first copy, and the items that it would leave out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InitialSnapshotCost {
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
    store: &dyn RowStore,
    converter: &dyn RowConverter,
    sink: &ItemSizeLimitProbe,
) -> Result<InitialSnapshotCost> {
    let mut cost = InitialSnapshotCost::default();
    let mut body = Vec::new();
    let now = wall_clock();
    let count = |row: RowChange<'_>| {
        body.clear();
        match converter.translate(row, now, &mut body)? {
            RowConversionResult::Body => {
                cost.items += 1;
                if let Some(units) = sink.write_units {
                    *cost.units.get_or_insert(0) += units(row.key, &body)?;
                }
            }
            RowConversionResult::LeaveOut(UnstorableReason::TooLarge) => {
                cost.too_large += 1;
                if cost.named.len() < NAMED {
                    cost.named.push(shown(&row.table.name, row.key));
                }
            }
            _ => {}
        }
        Ok(false)
    };
    page_reader::any_row(store, count).await?;
    Ok(cost)
}

/// Estimates the monthly cost of a destination at which one write unit a second has this `price`.
pub(crate) async fn monthly(route: &OpenPipeline, price: f64) -> CheckFinding {
    let limit = route.timing.limits.progress;
    let counted = tokio::time::timeout(limit, heartbeats(route)).await;
    let Ok(Ok(heartbeats)) = counted else {
        return CheckFinding::info("the cost is unknown: the heartbeats could not be counted");
    };

    let kept = heartbeats.units + checkpoint_units(route, route.scope.lanes, heartbeats.rate, true);
    let (units, saving) = if route.pipeline.saves_on_heartbeats() {
        (
            checkpoint_units(route, route.scope.lanes, heartbeats.rate, false),
            String::new(),
        )
    } else if heartbeats.items > 0 {
        let least = checkpoint_units(route, 1, heartbeats.rate, false) * price;
        (
            kept,
            format!(
                "; without its {} heartbeats (`drop: [presence]`), about ${least:.2}",
                heartbeats.items
            ),
        )
    } else {
        (kept, String::new())
    };
    CheckFinding::info(format!(
        "at on-demand prices, the replica costs about ${:.2} a month{saving}; each further change \
         a second of up to 1 KiB adds ${:.0} to ${:.0}",
        units * price,
        2.0 * price,
        2.0 * price * f64::from(route.scope.lanes + 1)
    ))
}

/// Returns the write units a second for the records of `lanes` lanes, while the source has `rate` changes a second.
fn checkpoint_units(route: &OpenPipeline, lanes: u16, rate: f64, are_written: bool) -> f64 {
    /// How many batches a second a source brings at most, if it is polled, and if not.
    const POLLED: f64 = 2.0;
    const STREAMED: f64 = 50.0;
    /// The reads of an idle pipeline, in write units of the same price.
    const READS: f64 = 0.2;

    let periods = route.timing.periods;
    let lanes = f64::from(lanes);
    let batches = if route.pipeline.src.traits().is_billed {
        POLLED
    } else {
        STREAMED
    };

    // A lane commits each batch with changes for it. It holds back a mere position, from the moment that this arrives.
    let with_changes = if are_written {
        batches * (1.0 - (-rate / lanes / batches).exp())
    } else {
        0.0
    };
    let of_positions = rate.min(1.0 / (periods.position_delay().as_secs_f64() + 0.5 / batches));
    let commits =
        (lanes * with_changes.max(of_positions)).max(1.0 / periods.idle_commit.as_secs_f64());
    // A transaction takes two units for each KiB.
    2.0 * commits + READS
}

/// The heartbeats of a cluster, which are nearly all of its changes.
#[derive(Default)]
struct HeartbeatWriteRate {
    items: usize,
    /// Writes a second.
    rate: f64,
    /// The destination's write units a second.
    units: f64,
}

impl HeartbeatWriteRate {
    /// Adds the items of one kind, each with its expiry in nanoseconds and its write units. All get the same time to live,
    /// so their expiries are spread over the time between two heartbeats.
    fn add(mut self, mut items: Vec<(i128, u64)>) -> Self {
        /// Seconds between two heartbeats if too few items show it, and the fewest and the most that Teleport uses.
        const USUAL: f64 = 90.0;
        const LIKELY: std::ops::Range<f64> = 3.0..900.0;

        items.sort_unstable();
        let count = items.len();
        let spread =
            (count >= 16).then(|| 2.0 * (items[count * 3 / 4].0 - items[count / 4].0) as f64 / 1e9);
        let period = spread
            .filter(|seconds| LIKELY.contains(seconds))
            .unwrap_or(USUAL);

        self.items += count;
        self.rate += count as f64 / period;
        self.units += items.iter().map(|(_, units)| units).sum::<u64>() as f64 / period;
        self
    }
}

/// Reads the source's heartbeats, also those that the pipeline leaves out.
async fn heartbeats(route: &OpenPipeline) -> Result<HeartbeatWriteRate> {
    let write_units = route
        .sink
        .capacity
        .as_ref()
        .and_then(|capacity| capacity.write_units);
    let (Some(store), Some([codec, _]), Some(write_units), None) = (
        route.whole_source.as_deref(),
        &route.codecs,
        write_units,
        &route.source.topic,
    ) else {
        return Ok(HeartbeatWriteRate::default());
    };
    let Some(whole) = store.ranges(1).await?.pop() else {
        return Ok(HeartbeatWriteRate::default());
    };

    let part = |prefix: &str| whole.part(prefix.as_bytes(), format!("{prefix}\x7f").as_bytes());
    let parts: Vec<_> = item_classes::prefixes(ItemClass::Presence)
        .filter_map(part)
        .collect();
    let read = |name: String| async move {
        let range = store.range(&name).await?;
        let mut pages = PageReader::new(store, &range, 1 << 20);
        let mut items = Vec::new();
        while let Some(page) = pages.next().await? {
            for row in page.rows() {
                let mut converted = Vec::new();
                let body = match route
                    .converter
                    .translate(row, wall_clock(), &mut converted)?
                {
                    RowConversionResult::AsIs => row.body,
                    RowConversionResult::Body => &converted,
                    RowConversionResult::Delete | RowConversionResult::LeaveOut(_) => continue,
                };
                if let Some(expires) = codec.item(row)?.expires {
                    items.push((expires, write_units(row.key, body)?));
                }
            }
        }
        Ok(items)
    };
    stream::iter(parts)
        .map(read)
        .buffer_unordered(8)
        .try_fold(HeartbeatWriteRate::default(), async |load, items| {
            Ok(load.add(items))
        })
        .await
}
