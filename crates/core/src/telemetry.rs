//! Writes log lines and records metrics.
//!
//! One function per event writes both the log line and the metric, so that they always agree. [`names`] lists all
//! metrics with their meaning, and `/metrics` shows the same meanings. Logs go to stderr. Libraries log only warnings
//! and errors, even with `-v`, because we do not control what else they log.

pub mod waits;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::error::{Error, Result};

/// Names of the metrics. Never change them, because dashboards depend on them. The label `pipeline` names the pipeline.
pub mod names {
    /// Changes made durable in the destination.
    pub const CHANGES: &str = "driftless_committed_changes_total";
    /// Commits made durable in the destination.
    pub const COMMITS: &str = "driftless_commits_total";
    /// Bytes of keys and bodies made durable in the destination.
    pub const BYTES: &str = "driftless_committed_bytes_total";
    /// Commits that were sent again.
    pub const RETRIES: &str = "driftless_commit_retries_total";
    /// Source transactions that the destination could not take in one commit.
    pub const SPLIT: &str = "driftless_split_transactions_total";
    /// Number of gaps. At a gap, the source no longer has changes that the destination needs.
    pub const GAPS: &str = "driftless_gaps_total";
    /// 1 if the destination equals a state that the source had, with nothing missing.
    pub const CONSISTENT: &str = "driftless_consistent";
    /// Lag in seconds. It is the larger of two times: the age of the oldest change that the destination lacks, and the
    /// time since the source last answered.
    pub const LAG_SECONDS: &str = "driftless_lag_seconds";
    /// Changes that were read but are not durable in the destination yet.
    pub const LAG_CHANGES: &str = "driftless_lag_changes";
    /// 1 for the state that the pipeline is in, 0 for the others; label `state`.
    pub const STATE: &str = "driftless_state";
    /// Epoch under which this process owns the pipeline. Each claim raises it.
    pub const EPOCH: &str = "driftless_epoch";
    /// Rows that the running or most recent copy or resync has read.
    pub const WALK_ROWS: &str = "driftless_walk_rows";
    /// Rows that were missing, different or extra, and were repaired.
    pub const REPAIRED: &str = "driftless_repaired_rows_total";
    /// Bytes of log that a PostgreSQL source keeps for the stream.
    pub const RETAINED: &str = "driftless_source_retained_bytes";
    /// Bytes of log that a PostgreSQL source may still write before it invalidates the stream's replication slot.
    pub const RETAINED_SAFE: &str = "driftless_source_safe_bytes";
    /// 1 for the `wal_status` of the PostgreSQL slot, 0 for the others; label `status`.
    pub const WAL_STATUS: &str = "driftless_source_wal_status";
    /// Source tables that are not replicated, although the setting `tables` selects them.
    pub const UNREPLICATED: &str = "driftless_unreplicated_tables";
    /// Bytes of a journal on disk. The label `journal` has the name of the journal.
    pub const JOURNAL_BYTES: &str = "driftless_journal_bytes";
    /// When the newest complete snapshot in a journal ended, in seconds since 1970; label `journal`.
    pub const JOURNAL_SNAPSHOT: &str = "driftless_journal_snapshot_timestamp_seconds";
    /// Changes and rows that were left out of the copy. The label `why` has the reason.
    pub const LEFT_OUT: &str = "driftless_left_out_total";
    /// Watches of an etcd source that were lost.
    pub const WATCHES_LOST: &str = "driftless_watches_lost_total";
    /// Leases of an etcd source whose remaining lifetime driftless has not read again in time.
    pub const LEASES_OVERDUE: &str = "driftless_leases_overdue";
    /// Shards of a DynamoDB source that are being read.
    pub const SHARDS_READ: &str = "driftless_shards_read";
    /// Requests that a DynamoDB stream refused because a shard got too many of them.
    pub const STREAM_REFUSED: &str = "driftless_stream_refused_total";
    /// Full listings of a pipeline's objects that have succeeded.
    pub const LISTINGS: &str = "driftless_listings_total";
    /// Objects, such as session recordings, that were overwritten at the source. Counted by the last full listing.
    pub const REWRITTEN: &str = "driftless_rewritten_objects";
    /// 1 if `/readyz` answers 200 for the pipeline.
    pub const READY: &str = "driftless_ready";
}

/// Format of the log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Sends log lines to `writer`. With `verbose` 0 they contain what an operator needs, with 1 also details, with 2
/// everything.
pub fn start_logs<W>(verbose: u8, format: Format, colours: bool, writer: W)
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    // Hide most logs of the AWS client. It warns about each place without credentials, even if another place has them.
    // Its details contain whole responses.
    let (level, aws) = match verbose {
        0 => ("info", "error"),
        1 => ("debug", "warn"),
        _ => ("trace", "warn"),
    };
    let filter = EnvFilter::new(format!("warn,aws_config={aws},driftless={level}"));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(colours);
    // If logging is already set up in this process (tests), the first setup stays.
    match format {
        Format::Text => drop(builder.with_target(false).try_init()),
        Format::Json => {
            drop(builder.json().flatten_event(true).with_current_span(false).with_span_list(false).try_init())
        }
    }
}

/// Starts to record metrics, and returns the handle that reads them. Counters and gauges that were created before this
/// call record nothing.
pub fn start_metrics() -> Result<PrometheusHandle> {
    static HANDLE: Mutex<Option<PrometheusHandle>> = Mutex::new(None);
    // Keep the lock during the installation. Otherwise two callers at once would each install a recorder, and the
    // second one fails.
    let mut started = HANDLE.lock();
    if let Some(handle) = &*started {
        return Ok(handle.clone());
    }
    let handle = PrometheusBuilder::new()
        .install_recorder()
        .map_err(|error| Error::bug("cannot start metrics: another recorder is installed").because(error))?;
    describe();
    Ok(started.insert(handle).clone())
}

/// All values of the label `state` of `driftless_state`.
const STATES: [&str; 9] = [
    "starting",
    "source_silent",
    "destination_stalled",
    "standby",
    "snapshot",
    "catching_up",
    "following",
    "gap",
    "stopped",
];

/// Updates the metrics about the state of a pipeline. Called when `/metrics` is read.
pub fn pipeline(stream: &str, state: &str, lag_changes: Option<u64>, ready: bool) {
    let one = |yes: bool| if yes { 1.0 } else { 0.0 };
    for word in STATES {
        gauge!(names::STATE, "pipeline" => stream.to_owned(), "state" => word).set(one(word == state));
    }
    let unknown = f64::NAN;
    gauge!(names::LAG_CHANGES, "pipeline" => stream.to_owned()).set(lag_changes.map_or(unknown, |n| n as f64));
    gauge!(names::READY, "pipeline" => stream.to_owned()).set(one(ready));
}

/// Counts changes or rows that a filter left out of the copy.
pub fn left_out(stream: &str, why: &'static str, count: u64) {
    counter!(names::LEFT_OUT, "pipeline" => stream.to_owned(), "why" => why).increment(count);
}

/// Counts values of an etcd source that are left out because they are empty or not base64. If `first` is true, also
/// logs a warning.
pub fn unreadable(stream: &str, count: u64, first: bool) {
    left_out(stream, "unreadable", count);
    if first {
        tracing::warn!(
            pipeline = stream,
            "values that are empty or not base64 are left out: Teleport could not read them either"
        );
    }
}

/// Reports that the watch of an etcd source was lost, and that driftless starts a new one.
pub fn watch_lost(stream: &str, why: &Error) {
    counter!(names::WATCHES_LOST, "pipeline" => stream.to_owned()).increment(1);
    tracing::warn!(pipeline = stream, %why, "a watch was lost; starting a new one, at another peer if there is one");
}

/// Reports that a shard refused a request, because all readers of the shard together send too many.
pub fn stream_refused(stream: &str) {
    counter!(names::STREAM_REFUSED, "pipeline" => stream.to_owned()).increment(1);
    tracing::debug!(pipeline = stream, "a shard throttled a request; reading it less often for a while");
}

/// Reports that an item is left out because the destination cannot hold it. If `should_log` is true, also logs the
/// item's name and the reason.
pub fn unstorable(stream: &str, why: &'static str, (item, what): (&str, &str), should_log: bool) {
    left_out(stream, why, 1);
    if should_log {
        tracing::warn!(pipeline = stream, item, "an item of the source is left out of the replica: {what}");
    }
}

/// Warns that a filter left out keys of an unknown class. Called once for each `family`, the keys' first component.
pub fn unknown_family(stream: &str, family: &str) {
    tracing::warn!(
        pipeline = stream,
        family,
        "the filter's profile leaves out items whose key prefix this version of driftless does not know; to copy them, \
         add their prefix to `include`"
    );
}

/// Warns that a filter left out an item because a field of it could not be masked. Called once.
pub fn not_json(stream: &str) {
    tracing::warn!(
        pipeline = stream,
        "cannot change a field in a value that is not JSON; the filter leaves such items out"
    );
}

/// Runs the recorder's periodic cleanup, which bounds its memory even if no program reads `/metrics`. Never returns.
pub async fn upkeep(handle: PrometheusHandle) {
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        handle.run_upkeep();
    }
}

fn describe() {
    describe_counter!(names::CHANGES, Unit::Count, "Changes written to the destination");
    describe_counter!(names::COMMITS, Unit::Count, "Commits to the destination");
    describe_counter!(names::BYTES, Unit::Bytes, "Bytes of changes written to the destination");
    describe_counter!(names::RETRIES, Unit::Count, "Commits that driftless sent again");
    describe_counter!(names::SPLIT, Unit::Count, "Source transactions too large for one commit, written in parts");
    describe_counter!(names::GAPS, Unit::Count, "Gaps: the replica needed changes that the source no longer sends");
    describe_gauge!(names::CONSISTENT, "1 if the replica equals a state that the source had, with nothing missing");
    describe_gauge!(
        names::LAG_SECONDS,
        Unit::Seconds,
        "Age of the oldest change that the replica lacks, or the source's silence if longer; NaN if unknown"
    );
    describe_gauge!(names::LAG_CHANGES, Unit::Count, "Changes received and not yet written; NaN if unknown");
    describe_gauge!(names::STATE, "1 for the state that the pipeline is in, 0 for the others");
    describe_gauge!(names::EPOCH, "Epoch of the claim; rises with each claim of the pipeline");
    describe_gauge!(names::WALK_ROWS, Unit::Count, "Rows read by the current or latest copy or resync");
    describe_counter!(names::REPAIRED, Unit::Count, "Rows that a resync or a repair corrected");
    describe_gauge!(names::RETAINED, Unit::Bytes, "WAL that the PostgreSQL server keeps for the slot");
    describe_gauge!(
        names::RETAINED_SAFE,
        Unit::Bytes,
        "WAL that can be written before the slot is lost; NaN without a limit"
    );
    describe_gauge!(names::WAL_STATUS, "1 for the wal_status of the slot, 0 for the others");
    describe_gauge!(names::JOURNAL_BYTES, Unit::Bytes, "Size of journals on disk");
    describe_gauge!(
        names::JOURNAL_SNAPSHOT,
        Unit::Seconds,
        "Unix time at which the newest complete snapshot in a journal ended; NaN without one"
    );
    describe_gauge!(
        names::UNREPLICATED,
        Unit::Count,
        "Tables of the source that `tables` includes but that are not replicated"
    );
    describe_counter!(names::LEFT_OUT, Unit::Count, "Changes and rows left out of the replica");
    describe_counter!(names::WATCHES_LOST, Unit::Count, "Watches of an etcd source that were lost and renewed");
    describe_gauge!(names::LEASES_OVERDUE, Unit::Count, "Leases of an etcd source that were not read again in time");
    describe_gauge!(names::SHARDS_READ, Unit::Count, "Shards of a DynamoDB source that driftless reads");
    describe_counter!(names::STREAM_REFUSED, Unit::Count, "Requests to a DynamoDB stream that were throttled");
    describe_counter!(names::LISTINGS, Unit::Count, "Successful full listings of objects");
    describe_gauge!(names::REWRITTEN, Unit::Count, "Objects overwritten at the source, possibly by a forgery");
    describe_gauge!(names::READY, "1 if /readyz answers 200 for the pipeline");
}
