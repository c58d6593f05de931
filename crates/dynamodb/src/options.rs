//! The options of one table, with all defaults filled in.

use std::fmt;
use std::time::Duration;

use driftless_aws::AccessKey;
use driftless_core::model::{DataLayout, EventRetention};
use driftless_core::timing_settings::TimingSettings;

/// The side of a pipeline that the table is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DynamoPipelineSide {
    /// The source. Its items are only read.
    Source,
    /// The destination.
    Sink,
}

/// How driftless finds the changes of a Teleport table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DynamoCaptureSetting {
    /// By the stream, but by passes while auth servers leave no room there.
    Auto,
    /// Only by the stream.
    Stream,
    /// Only by comparing the table in passes.
    Compare,
}

/// The default pause between two requests to a shard. A shard allows about five requests a second for all readers
/// together. Each Teleport auth server sends one a second.
pub(crate) const READER_PAUSE: Duration = Duration::from_millis(500);
/// The default limit on read units a second for a Teleport source: a third of 3 000. All of Teleport's data is in one
/// partition, and a DynamoDB partition serves at most 3 000 units a second.
pub(crate) const SHARED_UNITS: u32 = 1_000;
/// The default of `stream_settle`: how long a new record in the table's stream may take to become readable.
pub(crate) const STREAM_SETTLE: Duration = Duration::from_secs(2);

/// The configured billing of a new table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DynamoBillingSetting {
    /// True for provisioned units, false for an on-demand table, `None` for the same as the source's table.
    pub provisioned: Option<bool>,
    /// Provisioned read units a second, if they are configured.
    pub read: Option<i64>,
    /// Provisioned write units a second, if they are configured.
    pub write: Option<i64>,
}

impl DynamoBillingSetting {
    /// Teleport's default for provisioned units, for reads and for writes.
    const UNITS: i64 = 10;

    /// Returns the read and write units of a new table; `None` if it is on-demand. `like` holds the source table's
    /// units, which are the default.
    pub fn units(&self, like: Option<(i64, i64)>) -> Option<(i64, i64)> {
        let (read, write) = match (self.provisioned, like) {
            (Some(false), _) | (None, None) => return None,
            (_, Some(like)) => like,
            (Some(true), None) => (Self::UNITS, Self::UNITS),
        };
        Some((self.read.unwrap_or(read), self.write.unwrap_or(write)))
    }
}

/// The options of one table, in one account and one region.
#[derive(Clone, PartialEq, Eq)]
pub struct DynamoOptions {
    /// The pipeline's name: the key of its records in the checkpoint table, and a label of metrics. Not a DynamoDB
    /// stream.
    pub pipeline: String,
    /// Which side the table is on.
    pub role: DynamoPipelineSide,
    /// The table's name.
    pub table: String,
    /// How the table stores items.
    pub layout: DataLayout,
    /// Whether the table holds Teleport's audit events. If so, `layout` is raw.
    pub is_audit: bool,
    /// Whether auth servers set auto scaling for the table.
    pub is_auto_scaled: bool,
    /// How long the table keeps an audit event from another backend, if that is configured.
    pub retention: Option<EventRetention>,
    /// The name of the checkpoint table. driftless creates it only at a destination.
    pub checkpoints: String,
    /// The AWS region. If `None`, it comes from the environment, the profile or the machine.
    pub region: Option<String>,
    /// The address for requests. If `None`, the region's default address is used.
    pub endpoint: Option<String>,
    /// A separate address for requests to the table's stream. If `None`, `endpoint` or the region's default is used.
    pub streams_endpoint: Option<String>,
    /// Whether requests to another machine may be unencrypted.
    pub insecure: bool,
    /// A profile of the shared configuration files. If it is set, only this profile gives credentials.
    pub profile: Option<String>,
    /// The ARN of a role to assume.
    pub role_arn: Option<String>,
    /// An access key and its secret. If `None`, the AWS library looks for credentials in its usual places.
    pub keys: Option<AccessKey>,
    /// The configured limit on read units a second; see [`DynamoOptions::max_read_units`].
    pub read_limit: Option<u32>,
    /// How many pipelines read the table at the same time, each with its own rate limit.
    pub readers: u32,
    /// How changes are found.
    pub changes: DynamoCaptureSetting,
    /// The prefix of the keys under which the other readers of the stream write their heartbeats, if they do.
    pub heartbeat_prefix: Option<&'static [u8]>,
    /// The shortest pause between an answer of a shard and the next request to it.
    pub reader_pause: Duration,
    /// How long it may take until a new record can be read, or until a new shard is listed.
    pub stream_settle: Duration,
    /// Whether driftless may turn on the source table's stream if it is off.
    pub manage_stream: bool,
    /// How a new table is billed.
    pub capacity: DynamoBillingSetting,
    /// Whether a new table gets continuous backups, with which it can be restored to any moment.
    pub recoverable: bool,
    /// The KMS key of a new table.
    pub kms_key: Option<String>,
    /// At a destination whose source is a table too: that table, whose protections a new one gets.
    pub source: Option<Box<DynamoOptions>>,
    /// The periods, and the limits for an answer.
    pub timing: TimingSettings,
}

impl DynamoOptions {
    /// Returns the default options for the table `table`. `pipeline` is the name of the pipeline.
    pub fn new(pipeline: &str, role: DynamoPipelineSide, table: &str) -> Self {
        Self {
            pipeline: pipeline.to_owned(),
            role,
            table: table.to_owned(),
            layout: DataLayout::Cluster,
            is_audit: false,
            retention: None,
            is_auto_scaled: false,
            checkpoints: format!("{table}_driftless"),
            region: None,
            endpoint: None,
            streams_endpoint: None,
            insecure: false,
            profile: None,
            role_arn: None,
            keys: None,
            read_limit: None,
            readers: 1,
            changes: DynamoCaptureSetting::Auto,
            heartbeat_prefix: None,
            reader_pause: READER_PAUSE,
            stream_settle: STREAM_SETTLE,
            manage_stream: false,
            capacity: DynamoBillingSetting::default(),
            recoverable: false,
            kms_key: None,
            source: None,
            timing: TimingSettings::default(),
        }
    }

    /// Returns the table's name for messages and site records. Another account, or another endpoint,
    /// may have a table of the same name.
    pub(crate) fn place(&self) -> String {
        let mut place = format!("dynamodb {}", self.table);
        if let Some(region) = &self.region {
            place += &format!(" in {region}");
        }

        let account = self.role_arn.as_ref().and_then(|arn| arn.split(':').nth(4));
        match (account, &self.profile) {
            (Some(account), _) => place += &format!(" of account {account}"),
            (None, Some(profile)) => place += &format!(" of profile {profile}"),
            (None, None) => {}
        }

        let host = self
            .endpoint
            .as_ref()
            .and_then(|url| url.split('/').nth(2)?.rsplit('@').next());
        if let Some(host) = host {
            place += &format!(" at {host}");
        }
        place
    }

    /// Returns a command of AWS's own program for this table.
    pub(crate) fn command(&self, verb: &str, options: &str) -> String {
        let region = self
            .region
            .as_ref()
            .map(|region| format!(" --region {region}"));
        format!(
            "aws dynamodb {verb}{} --table-name {} {options}",
            region.unwrap_or_default(),
            self.table
        )
    }

    /// Returns the shortest pause between two pages of a shard. If that `is_crowded`, driftless reads no more often than
    /// an auth server does.
    pub(crate) fn shard_pause(&self, is_crowded: bool) -> Duration {
        if is_crowded {
            self.reader_pause.max(self.timing.periods.quiet_shard)
        } else {
            self.reader_pause
        }
    }

    /// Returns how many read units a second this pipeline may use; `None` if there is no limit. `provisioned` is the
    /// table's provisioned read capacity. The table's `readers` share the limit equally. The limit is `read_limit`, if
    /// set. Otherwise, at a source, it is a third of `provisioned`, which leaves most of the capacity to the source's
    /// own application. A Teleport source gets at most `SHARED_UNITS` by default, even if its table is on-demand.
    pub fn max_read_units(&self, provisioned: Option<i64>) -> Option<u32> {
        let is_source = self.role == DynamoPipelineSide::Source;
        let shared = (is_source && self.layout == DataLayout::Cluster).then_some(SHARED_UNITS);
        let third = provisioned
            .filter(|_| is_source)
            .map(|units| u32::try_from(units / 3).unwrap_or(u32::MAX));
        let most = self
            .read_limit
            .or_else(|| shared.into_iter().chain(third).min());
        most.map(|most| (most / self.readers.max(1)).max(1))
    }
}

/// Leaves out the access key and its secret.
impl fmt::Debug for DynamoOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("role", &self.role)
            .field("table", &self.table)
            .field("region", &self.region)
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}
