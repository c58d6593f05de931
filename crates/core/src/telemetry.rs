//! Writes log lines and records metrics.
//!
//! One function per event writes both the log line and the metric, so that they always agree. [`names`] lists all
//! metrics with their meaning, and `/metrics` shows the same meanings. The program decides where both go.

pub mod wait_registry;

use metrics::counter;

use crate::model::UnixMicros;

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
    /// Bytes of log that a source keeps for the pipeline.
    pub const RETAINED: &str = "driftless_source_retained_bytes";
    /// Bytes of log that a source may still write before it invalidates the pipeline's replication slot.
    pub const RETAINED_SAFE: &str = "driftless_source_safe_bytes";
    /// 1 for the `wal_status` of the slot, 0 for the others; label `status`.
    pub const WAL_STATUS: &str = "driftless_source_wal_status";
    /// Source tables that are not replicated, although the setting `tables` selects them.
    pub const UNREPLICATED: &str = "driftless_unreplicated_tables";
    /// Bytes of a journal on disk. The label `journal` has the name of the journal.
    pub const JOURNAL_BYTES: &str = "driftless_journal_bytes";
    /// When the newest complete snapshot in a journal ended, in seconds since 1970; label `journal`.
    pub const JOURNAL_SNAPSHOT: &str = "driftless_journal_snapshot_timestamp_seconds";
    /// Changes and rows that were left out of the copy. The label `why` has the reason.
    pub const LEFT_OUT: &str = "driftless_left_out_total";
    /// Watches of a source that were lost.
    pub const WATCHES_LOST: &str = "driftless_watches_lost_total";
    /// Leases of a source whose remaining lifetime driftless has not read again in time.
    pub const LEASES_OVERDUE: &str = "driftless_leases_overdue";
    /// Shards of a source that are being read.
    pub const SHARDS_READ: &str = "driftless_shards_read";
    /// Requests that a change stream refused because a shard got too many of them.
    pub const STREAM_REFUSED: &str = "driftless_stream_refused_total";
    /// Records of a topic that were skipped because they are forged, malformed or replayed; label `topic`.
    pub const REJECTED: &str = "driftless_rejected_records_total";
    /// Full listings of a pipeline's objects that have succeeded.
    pub const LISTINGS: &str = "driftless_listings_total";
    /// Objects, such as session recordings, that were overwritten at the source. Counted by the last full listing.
    pub const REWRITTEN: &str = "driftless_rewritten_objects";
    /// 1 if `/readyz` answers 200 for the pipeline.
    pub const READY: &str = "driftless_ready";
    /// Gauge: 1 from an attempt to change or remove audit events until `resume`.
    pub const AUDIT_TAMPERED: &str = "driftless_audit_tampered";
    /// When a comparison last found the replica equal to its source, in seconds since 1970; 0 if never.
    pub const LAST_VERIFY: &str = "driftless_verify_timestamp_seconds";
    /// Up to when the backup has every change, in seconds since 1970; 0 if unknown.
    pub const LAST_BACKUP: &str = "driftless_backup_timestamp_seconds";
    /// Gauge: 1 if the last attempt to ship the backup has failed, or has left a file out.
    pub const BACKUP_FAILING: &str = "driftless_backup_failing";
    /// When a drill last passed, in seconds since 1970; 0 if never.
    pub const LAST_DRILL: &str = "driftless_drill_timestamp_seconds";
    /// 1 for the verdict of the process, 0 for the others; label `level`.
    pub const VERDICT: &str = "driftless_verdict";
    /// Failed attempts to reach an address of `notify`; label `target`.
    pub const NOTIFY_FAILURES: &str = "driftless_notify_failures_total";
    /// Always 1; label `version`.
    pub const BUILD_INFO: &str = "driftless_build_info";
}

/// Returns the value of a metric that ends in `_timestamp_seconds`, which is 0 for no time.
pub fn timestamp_seconds(at: Option<UnixMicros>) -> f64 {
    at.unwrap_or(0) as f64 / 1e6
}

/// Counts changes or rows that a filter left out of the copy.
pub fn left_out(pipeline: &str, why: &'static str, count: u64) {
    counter!(names::LEFT_OUT, "pipeline" => pipeline.to_owned(), "why" => why).increment(count);
}

/// Reports that an item is left out because the destination cannot hold it. If `should_log` is true, also logs the
/// item's name and the reason.
pub fn unstorable(pipeline: &str, why: &'static str, (item, what): (&str, &str), should_log: bool) {
    left_out(pipeline, why, 1);
    if should_log {
        tracing::warn!(
            pipeline,
            item,
            "an item of the source is left out of the replica: {what}"
        );
    }
}

/// Warns that a filter left out keys of an unknown class. Called once for each `family`, the keys' first component.
pub fn unknown_family(pipeline: &str, family: &str) {
    tracing::warn!(
        pipeline,
        family,
        "the filter's profile leaves out items of no known class, because they may hold secrets"
    );
}

/// Warns that a filter left out an item because a field of it could not be masked. Called once.
pub fn not_json(pipeline: &str) {
    tracing::warn!(
        pipeline,
        "cannot change a field in a value that is not JSON; the filter leaves such items out"
    );
}

/// Logs that a rule of the filter has masked nothing. `what` names the rule.
pub fn missing_field(pipeline: &str, what: &str) {
    tracing::warn!(
        pipeline,
        "{what} so far; if `field` is mistyped, these items are copied unmasked"
    );
}
