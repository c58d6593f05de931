//! The options of a simulated service: its time limits and rate limits, and how often calls fail.
//!
//! All options can be changed while the simulator runs. The defaults are the service's documented values, without
//! faults.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

/// The limits of the service, and its faults. A limit of 0 means no limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SimulatorOptions {
    /// The seed of all random decisions.
    pub seed: u64,
    /// The region in names of tables and streams.
    pub region: String,
    /// The account in names of tables and streams.
    pub account: String,
    /// Regions in which each table claims to have a replica. Nothing is copied there.
    pub replicas: Vec<String>,
    /// The IAM policy of all callers. Without one, everything is allowed.
    pub policy: Option<Json>,
    /// Access keys that are refused.
    pub revoked_keys: Vec<String>,
    /// How many open shards a stream begins with.
    pub shards: u32,
    /// How many seconds a shard stays open, minus a random part of at most an eighth. 0 means forever.
    pub rotate_every_seconds: u64,
    /// How many of a thousand shards are split when they end: two shards continue such a shard instead of one.
    pub split_permille: u32,
    /// If this many shards are open, none is split.
    pub max_open_shards: u32,
    /// How many seconds a stream keeps a record.
    pub retention_seconds: u64,
    /// How many seconds an iterator can be used.
    pub iterator_seconds: u64,
    /// Longest delay in milliseconds from a write until its record can be read. Records of one shard keep their order.
    pub late_milliseconds: u64,
    /// How many seconds of writes one page of GetRecords covers. So readers of a shard with few writes get many empty
    /// pages.
    pub page_seconds: u64,
    /// Longest delay in milliseconds until DescribeStream shows that a shard has begun or ended. Each event has its own
    /// delay.
    pub tree_lag_milliseconds: u64,
    /// How many milliseconds it takes to create or update a table. A new one refuses UpdateContinuousBackups
    /// for as long again.
    pub table_delay_milliseconds: u64,
    /// Longest delay in seconds from an item's expiry to its deletion.
    pub ttl_delay_seconds: u64,
    /// How many readers one shard allows within a second.
    pub readers_per_shard: u32,
    /// How many calls of GetRecords one shard allows within a second.
    pub get_records_per_second: u32,
    /// How many calls of DescribeStream are allowed within a second.
    pub describe_stream_per_second: u32,
    /// How many write units a table gives within a second.
    pub write_units_per_second: u32,
    /// How many read units a table gives within a second.
    pub read_units_per_second: u32,
    /// How often calls fail.
    pub faults: FaultRates,
}

/// How many of a thousand calls fail, for each way to fail.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultRates {
    /// Calls that are refused, as if throughput or rate were used up.
    pub throttle: u32,
    /// Calls that are answered with status 500. About half of them take effect nevertheless.
    pub internal_error: u32,
    /// Calls that have no effect and get no answer, because the connection is closed.
    pub lost_request: u32,
    /// Calls that take effect, but get no answer, because the connection is closed.
    pub lost_answer: u32,
    /// Transactions that are canceled, because another one touches the same item.
    pub transaction_conflict: u32,
    /// Batches that come back partly unprocessed.
    pub unprocessed: u32,
    /// Calls of GetRecords that return no record although there are some.
    pub empty_page: u32,
    /// Pages of GetRecords, Query and Scan that end early.
    pub short_page: u32,
}

impl SimulatorOptions {
    /// Returns these options with some of them changed. `faults` changes only the rates that it names.
    ///
    /// # Errors
    /// If there is no such option, or if its value has another type.
    pub fn with(&self, changes: &Map<String, Json>) -> serde_json::Result<Self> {
        let mut all = serde_json::to_value(self)?;
        for (name, change) in changes {
            match (&mut all[name], change) {
                (Json::Object(rates), Json::Object(changes)) => rates.extend(changes.clone()),
                (option, change) => *option = change.clone(),
            }
        }
        serde_json::from_value(all)
    }
}

impl Default for SimulatorOptions {
    fn default() -> Self {
        Self {
            seed: 0,
            region: "us-east-1".into(),
            account: "000000000000".into(),
            replicas: Vec::new(),
            policy: None,
            revoked_keys: Vec::new(),
            shards: 1,
            rotate_every_seconds: 4 * 3600,
            split_permille: 0,
            max_open_shards: 64,
            retention_seconds: 24 * 3600,
            iterator_seconds: 15 * 60,
            late_milliseconds: 0,
            page_seconds: 0,
            tree_lag_milliseconds: 0,
            table_delay_milliseconds: 0,
            ttl_delay_seconds: 600,
            readers_per_shard: 2,
            get_records_per_second: 5,
            describe_stream_per_second: 10,
            write_units_per_second: 0,
            read_units_per_second: 0,
            faults: FaultRates::default(),
        }
    }
}
