//! Reads a source to find the items that a destination cannot hold, and the cost of a first copy.
//!
//! Some destinations limit the size of an item. The copy leaves out larger items, and operators should know that before
//! they need the copy.

use driftless_core::convert::{Converter, LeftOut, Verdict};
use driftless_core::endpoint::Capacity;
use driftless_core::error::Result;
use driftless_core::model::{Row, shown};
use driftless_core::pages;
use driftless_core::store::Store;
use driftless_core::timing::wall_clock;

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
pub(crate) async fn cost(store: &dyn Store, converter: &dyn Converter, sink: &Capacity) -> Result<Cost> {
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
