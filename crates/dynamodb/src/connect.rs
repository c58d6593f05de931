//! Connects to one table of one AWS account, and sends requests with retries. Everything on one side of a pipeline
//! shares the connection.
//!
//! The AWS client's own retries are off. This module decides what to retry and how fast. Commits are the exception: the
//! lane's writer retries them.

use std::fmt::Debug;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::error::SdkError;
use driftless_aws::{AwsSettings, SharedAwsConfig, endpoint, find, parts};
use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, Result};
use driftless_core::timing_settings::PeerTimeouts;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::errors::{AwsSdkError, DynamoErrorCause, cause, translate_error};
use crate::options::DynamoOptions;
use crate::rate_limit::CapacityRateLimiter;
use crate::request_address::LastRequestAddress;
use crate::row_body::ItemAttributes;
use crate::server_clock::ServerClockRecorder;
use crate::write_budget::WriteCapacityBudget;

/// LIMIT: how long a request is retried while the service is unavailable. It is the default time to connect.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
/// LIMIT: how many times to send a request that is safe to repeat, before the caller gets the error. If the service
/// answers each time, that takes about three seconds.
const TRIES: u32 = 8;
/// LIMIT: how long unused read units stay available for a burst. DynamoDB keeps five minutes of burst capacity, but
/// other programs need some of it, too.
const BURST: Duration = Duration::from_secs(100);
/// The first pause between two attempts.
const FIRST: Duration = Duration::from_millis(25);
/// LIMIT: the longest pause between two attempts.
const LONGEST: Duration = Duration::from_secs(3);

/// A handle for requests to one table. Cheap to clone; all clones share its connections and its rate limits.
#[derive(Clone)]
pub struct DynamoTableClient(Arc<DynamoTableClientInner>);

struct DynamoTableClientInner {
    options: DynamoOptions,
    found: OnceCell<SharedAwsConfig>,
    client: OnceCell<Client>,
    streams: OnceCell<aws_sdk_dynamodbstreams::Client>,
    address: LastRequestAddress,
    stream_address: LastRequestAddress,
    reads: CapacityRateLimiter,
    writes: Mutex<WriteCapacityBudget>,
    /// The table's write capacity in units a second, from its latest description; `None` if it has no limit.
    write_units: Mutex<Option<i64>>,
    /// Set once a request has succeeded. If the service refuses the credentials after that, driftless assumes that they
    /// are being rotated, and retries.
    has_succeeded: OnceLock<()>,
    first_id: OnceLock<String>,
    /// The name of the checkpoint table's partition key, as far as it is known.
    checkpoint_key: Mutex<&'static str>,
    /// When the service's current outage was first noticed; `None` while the service answers.
    unavailable_since: Mutex<Option<Instant>>,
}

/// The result of a call of the AWS client.
pub(crate) type SdkResult<T, E> = Result<T, SdkError<E>>;

impl DynamoTableClient {
    /// Creates a handle for the table in `options`. Connects to nothing yet.
    pub fn new(options: &DynamoOptions) -> Self {
        Self(Arc::new(DynamoTableClientInner {
            options: options.clone(),
            found: OnceCell::new(),
            client: OnceCell::new(),
            streams: OnceCell::new(),
            address: LastRequestAddress::default(),
            stream_address: LastRequestAddress::default(),
            reads: CapacityRateLimiter::new(options.max_read_units(None)),
            writes: Mutex::default(),
            write_units: Mutex::default(),
            has_succeeded: OnceLock::new(),
            first_id: OnceLock::new(),
            checkpoint_key: Mutex::new(crate::checkpoint_records::PIPELINE),
            unavailable_since: Mutex::default(),
        }))
    }

    /// Returns the table's options.
    pub fn options(&self) -> &DynamoOptions {
        &self.0.options
    }

    /// Returns the table's name.
    pub fn table(&self) -> &str {
        &self.0.options.table
    }

    /// Returns the name of the checkpoint table's partition key: see [`crate::format_1`].
    pub(crate) fn checkpoint_key(&self) -> &'static str {
        *self.0.checkpoint_key.lock()
    }

    /// Returns the key of the item `record` of `pipeline` in the checkpoint table.
    pub(crate) fn record_key(&self, pipeline: &str, record: &str) -> ItemAttributes {
        crate::checkpoint_records::key(self.checkpoint_key(), pipeline, record)
    }

    pub(crate) fn set_checkpoint_key(&self, name: &'static str) {
        *self.0.checkpoint_key.lock() = name;
    }

    /// Returns the id that the table had when it was first described.
    pub(crate) fn first_id(&self) -> &OnceLock<String> {
        &self.0.first_id
    }

    /// Returns the rate limit for reading items.
    pub fn reads(&self) -> &CapacityRateLimiter {
        &self.0.reads
    }

    /// Records the table's capacity in units a second, and adjusts the read limit. `read` is `None` for an on-demand
    /// table. `write` is `None` if writes have no limit.
    pub(crate) fn set_capacity(&self, read: Option<i64>, write: Option<i64>) {
        let burst = if read.is_some() {
            BURST
        } else {
            Duration::ZERO
        };
        self.reads()
            .limit(self.options().max_read_units(read), burst);
        *self.0.write_units.lock() = write;
    }

    /// Returns the table's write capacity in units a second, from its latest description; `None` if it has no limit.
    pub fn write_units(&self) -> Option<i64> {
        *self.0.write_units.lock()
    }

    /// Returns the write units that the lanes share.
    pub(crate) fn writes(&self) -> &Mutex<WriteCapacityBudget> {
        &self.0.writes
    }

    /// Returns the region and the credentials. Looks for them on first use.
    async fn session(&self) -> Result<&SharedAwsConfig> {
        // Boxed, because the future that finds credentials is large.
        self.0
            .found
            .get_or_try_init(|| Box::pin(async { find(&account(self.options())).await }))
            .await
    }

    /// Returns the region that requests go to.
    pub async fn region(&self) -> Result<String> {
        Ok(self.session().await?.region.clone())
    }

    /// Appends table, region and address to `attempt`, for an error message.
    pub fn at(&self, attempt: &str) -> String {
        self.named(attempt, &self.0.address)
    }

    /// Appends table, region and the address of the table's stream to `attempt`, for an error message. The stream's
    /// address may differ from the table's.
    pub(crate) fn at_stream(&self, attempt: &str) -> String {
        self.named(attempt, &self.0.stream_address)
    }

    fn named(&self, attempt: &str, address: &LastRequestAddress) -> String {
        let table = Some(self.table())
            .filter(|table| !attempt.contains(table))
            .map(|table| format!("table {table}"));
        let region = self
            .0
            .found
            .get()
            .map(|session| format!("region {}", session.region));
        let location: Vec<String> = [table, region, address.name()]
            .into_iter()
            .flatten()
            .collect();
        if location.is_empty() {
            attempt.to_owned()
        } else {
            format!("{attempt} ({})", location.join(", "))
        }
    }

    /// Translates an error of the AWS client. `attempt` says what was being done.
    pub fn translate_error<E: AwsSdkError>(&self, attempt: &str, error: &SdkError<E>) -> Error {
        self.translate(&self.at(attempt), error)
    }

    /// Translates an error of the AWS client. `at` says what was being done, with table, region and address. If the
    /// service rejects credentials that worked before, the error is transient, because a key rotation is likely.
    pub fn translate<E: AwsSdkError, R: Debug + 'static>(
        &self,
        at: &str,
        error: &SdkError<E, R>,
    ) -> Error {
        let translated = translate_error(at, error);
        let is_replaced = cause(error) == DynamoErrorCause::BadCredentials
            && self.0.has_succeeded.get().is_some();
        self.note_refusal(cause(error));
        if is_replaced {
            Error::transient(translated.to_string())
        } else {
            translated
        }
    }

    /// Has the credentials read again, if new ones may help.
    pub(crate) fn note_refusal(&self, cause: DynamoErrorCause) {
        if let Some(session) = self.0.found.get()
            && matches!(
                cause,
                DynamoErrorCause::BadCredentials
                    | DynamoErrorCause::Expired
                    | DynamoErrorCause::Denied
            )
        {
            session.credentials.refused();
        }
    }

    /// Returns a handle with the same credentials, and no connection.
    pub(crate) async fn reconnected(&self) -> Result<Self> {
        let fresh = Self::new(self.options());
        let session = self.session().await?.reconnected()?;
        fresh.0.found.get_or_init(|| async { session }).await;
        Ok(fresh)
    }

    /// Returns the client for the table, and creates it on first use.
    pub async fn client(&self) -> Result<&Client> {
        let make = || async {
            let found = &self.session().await?.config;
            let options = self.options();
            let mut config = aws_sdk_dynamodb::config::Builder::from(found)
                .interceptor(self.0.address.clone())
                .interceptor(ServerClockRecorder(format!("dynamodb {}", options.table)))
                .retry_config(RetryConfig::disabled())
                .timeout_config(timeouts(&self.0.options.timing.limits));
            config.set_endpoint_url(endpoint(
                found,
                &account(options),
                options.endpoint.as_ref(),
                "DynamoDB",
            )?);
            Ok(Client::from_conf(config.build()))
        };
        self.0.client.get_or_try_init(make).await
    }

    /// Returns the client for the table's stream, and creates it on first use.
    pub async fn streams(&self) -> Result<&aws_sdk_dynamodbstreams::Client> {
        let make = || async {
            let found = &self.session().await?.config;
            let options = self.options();
            let mut config = aws_sdk_dynamodbstreams::config::Builder::from(found)
                .interceptor(self.0.stream_address.clone())
                .retry_config(RetryConfig::disabled())
                .timeout_config(timeouts(&self.0.options.timing.limits));
            let of_table = options.endpoint.as_ref().filter(|url| has_streams(url));
            let named = options.streams_endpoint.as_ref().or(of_table);
            let address = endpoint(found, &account(options), named, "DynamoDB Streams")?;
            // AWS_ENDPOINT_URL names one address for all services. If that is AWS's own address for tables, it serves
            // no streams, and driftless uses the region's own address for them.
            let address =
                address.filter(|url| options.streams_endpoint.is_some() || has_streams(url));
            if let (None, Some(_)) = (&address, &options.endpoint) {
                tracing::info!(
                    table = options.table,
                    "`endpoint` does not serve DynamoDB Streams, so driftless uses the region's default Streams \
                     endpoint; to override that default, set `streams_endpoint`"
                );
            }
            config.set_endpoint_url(address);
            Ok(aws_sdk_dynamodbstreams::Client::from_conf(config.build()))
        };
        self.0.streams.get_or_try_init(make).await
    }

    /// Sends a request that is safe to repeat. Retries with backoff after a transient error.
    pub async fn send<T, E: AwsSdkError, F>(
        &self,
        attempt: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<T>
    where
        F: Future<Output = SdkResult<T, E>>,
    {
        self.try_send(request)
            .await?
            .map_err(|error| self.translate_error(attempt, &error))
    }

    /// Sends a request that is safe to repeat, and retries after a transient error. Unlike [`DynamoTableClient::send`],
    /// returns the AWS client's own error, so that the caller can inspect it.
    pub async fn try_send<T, E: AwsSdkError, F>(
        &self,
        request: impl Fn(Client) -> F,
    ) -> Result<SdkResult<T, E>>
    where
        F: Future<Output = SdkResult<T, E>>,
    {
        let client = self.client().await?;
        let attempt = move || {
            let asked = Instant::now();
            let answer = Box::pin(request(client.clone()));
            async move { (asked, answer.await) }
        };
        let should_retry = |(asked, answer): &(Instant, SdkResult<T, E>)| {
            let failure = answer.as_ref().err().map(cause);
            match failure {
                None => {
                    self.0.has_succeeded.get_or_init(|| ());
                }
                Some(DynamoErrorCause::Throttled) => self.0.reads.throttled(),
                Some(cause) => self.note_refusal(cause),
            }
            !self.should_give_up(*asked, failure == Some(DynamoErrorCause::Unavailable))
                && failure.is_some_and(is_transient)
        };
        Ok(RetryBackoff::new(FIRST, LONGEST)
            .tries(TRIES)
            .retry(attempt, should_retry)
            .await
            .1)
    }

    /// Whether to stop retrying a failed request because the service seems to be down. True if the service was already
    /// unavailable when the request was sent (`asked`), and the request took at least [`GIVE_UP_AFTER`] to fail. So a
    /// process that restarts while the source is down can apply its journal without waiting for many timeouts.
    pub(crate) fn should_give_up(&self, asked: Instant, is_unavailable: bool) -> bool {
        let mut unavailable_since = self.0.unavailable_since.lock();
        if !is_unavailable {
            *unavailable_since = None;
            return false;
        }
        let now = Instant::now();
        now >= asked + GIVE_UP_AFTER && asked >= *unavailable_since.get_or_insert(now)
    }
}

/// Whether a retry may succeed after an error with this `cause`.
pub(crate) fn is_transient(cause: DynamoErrorCause) -> bool {
    matches!(
        cause,
        DynamoErrorCause::Throttled
            | DynamoErrorCause::Conflict
            | DynamoErrorCause::Unavailable
            | DynamoErrorCause::Unreadable
            | DynamoErrorCause::Expired
            | DynamoErrorCause::InUse
    )
}

pub(crate) fn account(options: &DynamoOptions) -> AwsSettings {
    let DynamoOptions {
        table,
        region,
        profile,
        role_arn,
        keys,
        insecure,
        ..
    } = options.clone();
    AwsSettings {
        resource: format!("table {table}"),
        region,
        profile,
        role_arn,
        keys,
        insecure,
        is_fips: false,
    }
}

/// The suffixes of AWS's own host names, in each of AWS's partitions.
const AWS: [&str; 14] = [
    ".amazonaws.com",
    ".api.aws",
    ".amazonaws.com.cn",
    ".api.amazonwebservices.com.cn",
    ".amazonaws.eu",
    ".api.amazonwebservices.eu",
    ".c2s.ic.gov",
    ".api.aws.ic.gov",
    ".sc2s.sgov.gov",
    ".api.aws.scloud",
    ".csp.hci.ic.gov",
    ".api.aws.hci.ic.gov",
    ".cloud.adc-e.uk",
    ".api.cloud-aws.adc-e.uk",
];

/// Whether the server at `url` can serve DynamoDB streams. An emulator serves tables and streams at one address. AWS
/// serves streams at separate addresses, such as `streams.dynamodb.…`, `streams-dynamodb.…` or, for a private endpoint,
/// `vpce-….streams.dynamodb.…`.
fn has_streams(url: &str) -> bool {
    let host = parts(url)
        .map_or("", |(_, address)| {
            address.split(':').next().unwrap_or_default()
        })
        .to_ascii_lowercase();
    let is_of_aws = AWS.iter().any(|end| host.ends_with(end));
    !is_of_aws || host.split('.').any(|label| label.starts_with("streams"))
}

fn timeouts(limits: &PeerTimeouts) -> TimeoutConfig {
    TimeoutConfig::builder()
        .connect_timeout(limits.connect)
        .operation_attempt_timeout(limits.request)
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_endpoints_without_streams_are_detected() {
        for (url, has) in [
            (
                "https://vpce-1a2b-3c4d.dynamodb.us-east-1.vpce.amazonaws.com",
                false,
            ),
            ("https://dynamodb-fips.us-east-1.amazonaws.com:443", false),
            ("https://DynamoDB.cn-north-1.amazonaws.com.cn/", false),
            ("https://123456789012.ddb.eu-west-1.api.aws", false),
            (
                "https://vpce-1a2b-3c4d.streams.dynamodb.us-east-1.vpce.amazonaws.com",
                true,
            ),
            ("https://streams-dynamodb.us-east-1.api.aws", true),
            ("http://localhost:8000", true),
            ("http://[::1]:8000", true),
            ("https://dynamodb.example.com", true),
            ("https://notamazonaws.com", true),
        ] {
            assert_eq!(has_streams(url), has, "{url}");
        }
    }
}
