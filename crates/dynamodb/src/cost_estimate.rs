//! What it costs to follow a table, and to keep a replica in one. Pure.
//!
//! The prices are those of on-demand tables in us-east-1, in US dollars: <https://aws.amazon.com/dynamodb/pricing/>

use std::time::Duration;

use driftless_core::polling_source::PollingInterval;
use driftless_core::source::{CaptureMethod, CompletenessEvidence, PollingCaptureProfile};

use crate::options::DynamoOptions;

/// Millions of seconds in a month of thirty days.
const MONTH: f64 = 2.592;
/// The monthly price of one write unit, one read unit and one call of GetRecords a second.
pub(crate) const WRITE_UNIT: f64 = 0.625 * MONTH;
const READ_UNIT: f64 = 0.125 * MONTH;
const GET_RECORDS: f64 = 0.2 * MONTH;
/// LIMIT: read units a second that passes use on average, as long as that allows one every ten seconds.
const PASS_UNITS: f64 = 125.0;

/// Returns how often to compare a table of `bytes`. Passes take at most half of the time, and half of the `limit` on
/// read units a second. The rest is for snapshots and `verify`.
pub(crate) fn pace(
    options: &DynamoOptions,
    limit: Option<u32>,
    bytes: u64,
    took: Duration,
) -> PollingInterval {
    let units = bytes.div_ceil(4 << 10) as f64;
    let rescan = options.timing.periods.rescan;
    let thrifty = Duration::from_secs_f64(units / PASS_UNITS).clamp(rescan * 2, rescan * 10);
    let interval = thrifty.max(took.max(read_time(limit, bytes)) * 2);
    PollingInterval {
        interval,
        dollars_a_month: Some(units / interval.as_secs_f64() * READ_UNIT),
    }
}

/// Returns how long it takes to read `bytes` within a `limit` on read units a second.
pub(crate) fn read_time(limit: Option<u32>, bytes: u64) -> Duration {
    limit.map_or(Duration::ZERO, |limit| {
        Duration::from_secs(bytes.div_ceil(4 << 10)) / limit.max(1)
    })
}

/// Describes the reading of a stream with this many open `shards`, if all are busy.
pub(crate) fn stream(
    options: &DynamoOptions,
    shards: usize,
    is_crowded: bool,
    may_pause: bool,
) -> PollingCaptureProfile {
    let pause = options.shard_pause(is_crowded);
    let periods = options.timing.periods;
    let giving_way = if may_pause {
        periods.give_way
    } else {
        Duration::ZERO
    };
    PollingCaptureProfile {
        way: CaptureMethod::Stream,
        evidence: CompletenessEvidence::Estimated,
        delay_seconds: (options.stream_settle + pause.max(periods.quiet_shard) + giving_way)
            .as_secs_f64(),
        dollars_a_month: Some(shards as f64 / pause.as_secs_f64().max(0.05) * GET_RECORDS),
        is_answering: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DynamoPipelineSide;

    #[test]
    fn passes_slow_down_with_the_size_and_obey_the_read_limit() {
        let of = |limit, bytes| {
            let pace = pace(
                &DynamoOptions::new("p", DynamoPipelineSide::Source, "t"),
                Some(limit),
                bytes,
                Duration::ZERO,
            );
            format!(
                "{} s, ${:.0}",
                pace.interval.as_secs(),
                pace.dollars_a_month.unwrap()
            )
        };
        let all = [
            of(1000, 100 << 10),
            of(1000, 5 << 20),
            of(1000, 50 << 20),
            of(10, 5 << 20),
        ];
        assert_eq!(all, ["2 s, $4", "10 s, $41", "25 s, $162", "256 s, $2"]);
    }
}
