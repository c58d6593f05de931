//! Replicates the values of sequences, which the stream itself does not carry.
//!
//! If a replica's sequence is behind, inserts fail after a failover. So driftless keeps the sink's sequences ahead of
//! the source's. It learns the source's values in two ways:
//! - An inserted row contains the value that its column drew from the sequence. So the sink can advance its sequence in
//!   the same transaction as the insert, even if the source no longer answers.
//! - A task reads the sequences every two seconds, to find values that appear in no row.
//!
//! The tail adds new values to the batch right before the next mark, as rows of the table [`super::TABLE`].
//!
//! driftless sets the sink's sequence at least [`MIN_STEPS`] steps beyond the source's last known value. A PostgreSQL
//! standby's sequences are ahead too, because the primary logs that many values in advance.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::Result;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::sequence_lookup::{DiscoveredSequences, SequenceValue};
use crate::row_body::ColumnValue;
use crate::sql_name;
use crate::table_definition::TableDefinition;
use crate::wire::Lsn;

/// LIMIT: the sink's sequence stays ahead of the source's by a margin. The margin is the source's advance between the
/// last two readings, multiplied by this factor, but at least [`MIN_STEPS`] steps.
const MARGIN_INTERVALS: i64 = 2;
const MIN_STEPS: i64 = 32;
/// LIMIT: a larger margin takes at most the values that are left, divided by this. A `setval` looks like many draws.
const MARGIN_DIVISOR: i64 = 4;
/// LIMIT: if a row's value is more than this many steps ahead of the sink's sequence, driftless ignores the value. It
/// probably did not come from the sequence. If it did, the next reading of the sequence finds it.
const MAX_STEPS: i64 = 1 << 16;
/// Types of the columns that are examined: `int8`, `int2`, `int4`.
const INTEGERS: [u32; 3] = [20, 21, 23];

/// A column whose values come from a sequence.
pub(crate) struct SerialColumn {
    /// Index of the column in bodies.
    pub(crate) column: usize,
    name: String,
    increment: i64,
    bounds: (i64, i64),
}

pub(crate) fn serials(shape: &TableDefinition) -> Vec<SerialColumn> {
    let serial = |sequence: &crate::table_definition::ColumnSequence| {
        let column = shape
            .column(&sequence.column)
            .filter(|&at| INTEGERS.contains(&shape.columns[at].base_oid))?;
        let name = sql_name::text(&sequence.schema, &sequence.name);
        Some(SerialColumn {
            column,
            name,
            increment: sequence.increment,
            bounds: (sequence.min, sequence.max),
        })
    };
    shape.sequences.iter().filter_map(serial).collect()
}

/// Reads an integer from a column's value; `None` if there is none.
pub(crate) fn integer(value: ColumnValue<'_>) -> Option<i64> {
    match value {
        ColumnValue::Text(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        ColumnValue::Binary(bytes) => match *bytes {
            [a, b] => Some(i16::from_be_bytes([a, b]).into()),
            [a, b, c, d] => Some(i32::from_be_bytes([a, b, c, d]).into()),
            _ => bytes.try_into().ok().map(i64::from_be_bytes),
        },
        ColumnValue::Null | ColumnValue::Unchanged => None,
    }
}

/// Returns by how much `value` is beyond `other`, in the direction of the sequence.
fn beyond(value: i64, other: i64, increment: i64) -> i64 {
    if increment < 0 {
        other.saturating_sub(value)
    } else {
        value.saturating_sub(other)
    }
}

/// The value that each of the sink's sequences must get. `pending` holds the values that are not yet in a batch.
#[derive(Default)]
pub(crate) struct DestinationSequenceTargets {
    known: hashbrown::HashMap<String, i64, foldhash::fast::RandomState>,
    pending: BTreeMap<String, i64>,
}

impl DestinationSequenceTargets {
    /// Processes the value that an inserted row has drawn from a sequence.
    #[inline]
    pub(crate) fn drawn(&mut self, serial: &SerialColumn, value: i64) {
        if let Some(&known) = self.known.get(&serial.name) {
            let steps = beyond(value, known, serial.increment);
            if steps <= 0 || steps / serial.increment.saturating_abs().max(1) > MAX_STEPS {
                return;
            }
        }
        let (min, max) = serial.bounds;
        let ahead = value
            .saturating_add(serial.increment.saturating_mul(MIN_STEPS))
            .clamp(min, max.max(min));
        self.set(&serial.name, ahead);
    }

    /// Updates the sink's sequences from `values`, which were read at the source. Usually only advances a sequence. If
    /// the values are newer than all rows streamed so far (`is_newest`), may also move a sequence back.
    pub(crate) fn read(&mut self, values: &[SequenceReading], is_newest: bool) {
        for read in values {
            let known = self.known.get(&read.name).copied();
            if is_newest || known.is_none_or(|known| beyond(read.ahead, known, read.increment) > 0)
            {
                self.set(&read.name, read.ahead);
            }
        }
    }

    fn set(&mut self, name: &str, ahead: i64) {
        if self.known.insert(name.to_owned(), ahead) != Some(ahead) {
            self.pending.insert(name.to_owned(), ahead);
        }
    }

    /// Takes the values that have changed since the last call.
    pub(crate) fn take_pending(&mut self) -> BTreeMap<String, i64> {
        std::mem::take(&mut self.pending)
    }
}

/// The result of reading one sequence at the source. `ahead` is the value for the sink's sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SequenceReading {
    pub(crate) name: String,
    pub(crate) ahead: i64,
    pub(crate) increment: i64,
}

/// Holds the newest readings of all sequences until the tail takes them. The `Lsn` is the end of the log just before
/// the sequences were read.
pub(crate) type LatestReading = Arc<Mutex<Option<(Lsn, Vec<SequenceReading>)>>>;

/// Starts the task that reads the sequences until it is aborted. `read` returns the end of the log, and then their
/// values.
pub(crate) fn spawn_reader<F>(
    read: impl Fn() -> F + Send + 'static,
    reading: LatestReading,
    every: Duration,
) -> JoinHandle<()>
where
    F: Future<Output = Result<(Lsn, DiscoveredSequences)>> + Send,
{
    tokio::spawn(async move {
        let mut drawn = LastSequenceValues::default();
        let mut warned = BTreeSet::new();
        let mut failing = false;
        loop {
            match read().await {
                Ok((at, found)) => {
                    let values = found
                        .values
                        .iter()
                        .filter_map(|value| drawn.ahead(value))
                        .collect();
                    *reading.lock() = Some((at, values));
                    for sequence in found
                        .refused
                        .into_iter()
                        .filter(|name| warned.insert(name.clone()))
                    {
                        tracing::warn!(
                            "the role may not read sequence {sequence}, so the destination would repeat its values \
                             after a failover; run: grant select on sequence {sequence} to <role>"
                        );
                    }
                    failing = false;
                }
                // Log this only once, even if the source is away for an hour.
                Err(error) if !std::mem::replace(&mut failing, true) => {
                    tracing::warn!(%error, "could not read sequences; trying again every {} s", every.as_secs_f64());
                }
                Err(_) => {}
            }
            tokio::time::sleep(every).await;
        }
    })
}

/// The last reading of each sequence, by name.
#[derive(Default)]
struct LastSequenceValues(HashMap<String, i64>);

impl LastSequenceValues {
    /// Returns the value for the sink's sequence: the source's `value` plus a margin. Returns `None` if the source's
    /// sequence is at the start of its range, because the sink's cannot be behind then.
    fn ahead(&mut self, value: &SequenceValue) -> Option<SequenceReading> {
        let last = value.last?;
        let name = sql_name::text(&value.schema, &value.name);
        let before = self.0.insert(name.clone(), last).unwrap_or(last);
        let least = value.increment.saturating_mul(MIN_STEPS);
        let much = last.saturating_sub(before).saturating_mul(MARGIN_INTERVALS);
        let share = |end: i64| end.saturating_sub(last) / MARGIN_DIVISOR;
        let margin = if value.increment < 0 {
            much.max(share(value.min)).min(least)
        } else {
            much.min(share(value.max)).max(least)
        };
        let ahead = last
            .saturating_add(margin)
            .clamp(value.min, value.max.max(value.min));
        Some(SequenceReading {
            name,
            ahead,
            increment: value.increment,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(last_value: i64, increment: i64, is_called: bool) -> SequenceValue {
        let schema = "public".to_owned();
        let name = "s".to_owned();
        SequenceValue {
            schema,
            name,
            increment,
            min: -1000,
            max: 1000,
            last: is_called.then_some(last_value),
            first: (!is_called).then_some(last_value),
        }
    }

    #[test]
    fn sequence_reading_is_set_ahead_of_expected_draws() {
        let mut drawn = LastSequenceValues::default();
        let mut ahead = |last, increment, called| {
            drawn
                .ahead(&value(last, increment, called))
                .map(|read| read.ahead)
        };
        assert_eq!(ahead(1, 1, false), None, "no value was drawn");
        assert_eq!(
            ahead(1, 1, true),
            Some(33),
            "at least as many as a server reserves"
        );
        assert_eq!(
            ahead(105, 1, true),
            Some(313),
            "twice as many as were drawn since the last reading"
        );
        assert_eq!(ahead(105, 1, true), Some(137));
        assert_eq!(
            ahead(600, 1, true),
            Some(700),
            "a jump does not use up the sequence"
        );
        assert_eq!(
            ahead(990, 1, true),
            Some(1000),
            "never beyond the sequence's end"
        );
        assert_eq!(ahead(980, -1, true), Some(948), "a sequence can count down");
        assert_eq!(ahead(-600, -1, true), Some(-700));
    }

    #[test]
    fn sequence_follows_drawn_values_but_not_manual_ones() {
        let serial = SerialColumn {
            column: 0,
            name: "s".into(),
            increment: 1,
            bounds: (1, i64::from(i32::MAX)),
        };
        let read = |ahead| {
            [SequenceReading {
                name: "s".into(),
                ahead,
                increment: 1,
            }]
        };
        let mut sink = DestinationSequenceTargets::default();
        let pending =
            |sink: &mut DestinationSequenceTargets| sink.take_pending().into_values().next();
        sink.read(&read(10), true);
        assert_eq!(pending(&mut sink), Some(10));
        sink.drawn(&serial, 10);
        assert_eq!(
            pending(&mut sink),
            None,
            "the sequence is already ahead of this row"
        );
        sink.drawn(&serial, 11);
        sink.drawn(&serial, 12);
        assert_eq!(pending(&mut sink), Some(43), "many rows cause one update");
        sink.drawn(&serial, i64::from(i32::MAX));
        sink.read(&read(40), false);
        assert_eq!(
            pending(&mut sink),
            None,
            "a value set by hand does not count, nor does an outdated reading"
        );
        sink.read(&read(40), true);
        assert_eq!(
            pending(&mut sink),
            Some(40),
            "this reading is newer than all rows"
        );
    }

    #[test]
    fn integers_are_read_from_text_and_binary() {
        for value in [
            ColumnValue::Text(b"-7"),
            ColumnValue::Binary(&[255, 249]),
            ColumnValue::Binary(&(-7_i64).to_be_bytes()),
        ] {
            assert_eq!(integer(value), Some(-7));
        }
        assert_eq!(integer(ColumnValue::Null), None);
    }
}
