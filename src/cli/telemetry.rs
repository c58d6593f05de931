//! Sends logs to stderr, and records metrics for `/metrics`. Libraries log only warnings and errors, even with `-v`,
//! because we do not control what else they log.

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::names;
use driftless_core::yaml::yaml_writer::printable;
use metrics::{Unit, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::registry::LookupSpan;

use crate::verdict::ProtectionLevel;

/// Format of the log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogLineFormat {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Sends log lines to `writer`. With `verbose` 0 they contain what an operator needs, with 1 also details, with 2
/// everything.
pub(crate) fn start_logs<W>(verbose: u8, format: LogLineFormat, colours: bool, writer: W)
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
    let filter = EnvFilter::new(format!(
        "warn,aws_config={aws},aws_runtime={aws},driftless={level}"
    ));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(colours);
    // If logging is already set up in this process (tests), the first setup stays.
    match format {
        LogLineFormat::Text => drop(
            builder
                .with_target(false)
                .map_fmt_fields(EscapingFormatter)
                .try_init(),
        ),
        LogLineFormat::Json => {
            let builder = builder
                .json()
                .flatten_event(true)
                .with_current_span(false)
                .with_span_list(false);
            drop(builder.map_event_format(EscapingFormatter).try_init());
        }
    }
}

/// A formatter whose control characters are escaped, so that a name from a backend cannot forge a line. Text logs wrap
/// only their fields in it, which keeps the colour of the level.
struct EscapingFormatter<F>(F);

impl<'w, F: for<'a> FormatFields<'a>> FormatFields<'w> for EscapingFormatter<F> {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

impl<S, N, F: FormatEvent<S, N>> FormatEvent<S, N> for EscapingFormatter<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let mut text = String::new();
        self.0
            .format_event(context, Writer::new(&mut text), event)?;
        writeln!(writer, "{}", printable(text.trim_end()))
    }
}

/// Starts to record metrics, and returns the handle that reads them. Counters and gauges that were created before this
/// call record nothing.
pub(crate) fn start_metrics() -> Result<PrometheusHandle> {
    static HANDLE: Mutex<Option<PrometheusHandle>> = Mutex::new(None);
    // Keep the lock during the installation. Otherwise two callers at once would each install a recorder, and the
    // second one fails.
    let mut started = HANDLE.lock();
    if let Some(handle) = &*started {
        return Ok(handle.clone());
    }
    let handle = PrometheusBuilder::new()
        .install_recorder()
        .map_err(|error| {
            Error::bug("cannot start metrics: another recorder is installed").because(error)
        })?;
    describe();
    Ok(started.insert(handle).clone())
}

/// All values of the label `state` of `driftless_state`.
const STATES: [&str; 11] = [
    "starting",
    "source_silent",
    "destination_stalled",
    "passive",
    "snapshot",
    "catching_up",
    "following",
    "gap",
    "held",
    "promoted",
    "stopped",
];

/// Updates the metrics about the state of a pipeline. Called when `/metrics` is read.
pub(crate) fn pipeline(pipeline: &str, state: &str, lag_changes: Option<u64>, ready: bool) {
    let one = |yes: bool| if yes { 1.0 } else { 0.0 };
    for word in STATES {
        gauge!(names::STATE, "pipeline" => pipeline.to_owned(), "state" => word)
            .set(one(word == state));
    }
    let unknown = f64::NAN;
    gauge!(names::LAG_CHANGES, "pipeline" => pipeline.to_owned())
        .set(lag_changes.map_or(unknown, |n| n as f64));
    gauge!(names::READY, "pipeline" => pipeline.to_owned()).set(one(ready));
}

/// Updates the metrics about the whole process. Called when `/metrics` is read.
pub(crate) fn process(verdict: ProtectionLevel) {
    for level in ProtectionLevel::ALL {
        gauge!(names::VERDICT, "level" => level.name()).set(u8::from(level == verdict));
    }
    gauge!(names::BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1);

    #[cfg(target_os = "linux")]
    metrics_process::Collector::default().collect();
}

/// Runs the recorder's periodic cleanup, which bounds its memory even if no program reads `/metrics`. Never returns.
pub(crate) async fn upkeep(handle: PrometheusHandle) {
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        handle.run_upkeep();
    }
}

fn describe() {
    describe_counter!(
        names::CHANGES,
        Unit::Count,
        "Changes written to the destination"
    );
    describe_counter!(names::COMMITS, Unit::Count, "Commits to the destination");
    describe_counter!(
        names::BYTES,
        Unit::Bytes,
        "Bytes of changes written to the destination"
    );
    describe_counter!(
        names::RETRIES,
        Unit::Count,
        "Commits that driftless sent again"
    );
    describe_counter!(
        names::SPLIT,
        Unit::Count,
        "Source transactions too large for one commit, written in parts"
    );
    describe_counter!(
        names::GAPS,
        Unit::Count,
        "Gaps: the replica needed changes that the source no longer sends"
    );
    describe_gauge!(
        names::CONSISTENT,
        "1 if the replica equals a state that the source had, with nothing missing"
    );
    describe_gauge!(
        names::LAG_SECONDS,
        Unit::Seconds,
        "Age of the oldest change that the replica lacks, or the source's silence if longer; NaN if unknown"
    );
    describe_gauge!(
        names::LAG_CHANGES,
        Unit::Count,
        "Changes received and not yet written; NaN if unknown"
    );
    describe_gauge!(
        names::STATE,
        "1 for the state that the pipeline is in, 0 for the others"
    );
    describe_gauge!(
        names::AUDIT_TAMPERED,
        "1 from an attempt to change or remove audit events until `resume`"
    );
    describe_gauge!(
        names::LAST_VERIFY,
        Unit::Seconds,
        "Unix time at which the replica was last found equal; 0 if never"
    );
    describe_gauge!(
        names::EPOCH,
        "Epoch of the claim; rises with each claim of the pipeline"
    );
    describe_gauge!(
        names::WALK_ROWS,
        Unit::Count,
        "Rows read by the current or latest copy or resync"
    );
    describe_counter!(
        names::REPAIRED,
        Unit::Count,
        "Rows that a resync or a repair corrected"
    );
    describe_gauge!(
        names::RETAINED,
        Unit::Bytes,
        "WAL that the PostgreSQL server keeps for the slot"
    );
    describe_gauge!(
        names::RETAINED_SAFE,
        Unit::Bytes,
        "WAL that can be written before the slot is lost; NaN without a limit"
    );
    describe_gauge!(
        names::WAL_STATUS,
        "1 for the wal_status of the slot, 0 for the others"
    );
    describe_gauge!(
        names::JOURNAL_BYTES,
        Unit::Bytes,
        "Size of journals on disk"
    );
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
    describe_counter!(
        names::LEFT_OUT,
        Unit::Count,
        "Changes and rows left out of the replica"
    );
    describe_counter!(
        names::WATCHES_LOST,
        Unit::Count,
        "Watches of an etcd source that were lost and renewed"
    );
    describe_gauge!(
        names::LEASES_OVERDUE,
        Unit::Count,
        "Leases of an etcd source that were not read again in time"
    );
    describe_gauge!(
        names::SHARDS_READ,
        Unit::Count,
        "Shards of a DynamoDB source that driftless reads"
    );
    describe_counter!(
        names::STREAM_REFUSED,
        Unit::Count,
        "Requests to a DynamoDB stream that were throttled"
    );
    describe_counter!(
        names::REJECTED,
        Unit::Count,
        "Forged, malformed or replayed records in a Kafka topic"
    );
    describe_counter!(
        names::LISTINGS,
        Unit::Count,
        "Successful full listings of objects"
    );
    describe_gauge!(
        names::REWRITTEN,
        Unit::Count,
        "Objects overwritten at the source, possibly by a forgery"
    );
    describe_gauge!(
        names::LAST_BACKUP,
        Unit::Seconds,
        "Unix time up to which the backup has every change; 0 if unknown"
    );
    describe_gauge!(
        names::BACKUP_FAILING,
        "1 if shipping the backup fails, or leaves a file out"
    );
    describe_gauge!(
        names::LAST_DRILL,
        Unit::Seconds,
        "Unix time of the last drill that passed; 0 if none has"
    );
    describe_gauge!(names::READY, "1 if /readyz answers 200 for the pipeline");
    describe_gauge!(
        names::VERDICT,
        "1 for the verdict of this process, 0 for the others"
    );
    describe_counter!(
        names::NOTIFY_FAILURES,
        Unit::Count,
        "Failed attempts to reach an address of `notify`"
    );
    describe_gauge!(names::BUILD_INFO, "Always 1; the label has the version");
    #[cfg(target_os = "linux")]
    metrics_process::Collector::default().describe();
}
