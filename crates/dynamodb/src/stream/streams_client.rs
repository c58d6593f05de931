//! Calls the service to read a table's stream, and decides what each error means for the reader.
//!
//! AWS allows ten DescribeStream calls a second for a whole account, so this module spaces out its calls. It retries
//! transient errors only in [`DynamoStreamsClient::list`] and [`DynamoStreamsClient::prove`]. For pages,
//! [`super::poll_schedule`] decides when to try again. The service deletes old records by its own clock, so this module
//! reads the time from the answers.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use aws_sdk_dynamodb::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_dynamodbstreams::types::{Record, ShardIteratorType, StreamDescription, StreamStatus};
use driftless_core::backoff::RetryBackoff;
use driftless_core::error::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::lenient_parser;
use super::shard_lineage::ListedShard;
use super::shard_offset::ShardOffset;
use crate::connect::{DynamoTableClient, is_transient};
use crate::errors::{AwsSdkError, DynamoErrorCause, cause};
use crate::server_clock::{ServerClockInterceptor, local_time};

/// LIMIT: the shortest time between two calls of DescribeStream. That leaves half of the ten calls a second to the
/// account's other programs.
const APART: Duration = Duration::from_millis(200);
/// LIMIT: attempts for each call that only reads. Together they take some five seconds.
const TRIES: u32 = 8;
/// The first and the longest pause between two attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));
/// LIMIT: pages of one listing. Each has up to a hundred shards.
const PAGES: usize = 1_000;
/// LIMIT: records of a page, set by the service.
const RECORDS: i32 = 1000;

/// Calls the service for the stream of one table. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DynamoStreamsClient {
    access: DynamoTableClient,
    /// When DescribeStream may be called again.
    next: Arc<Mutex<Instant>>,
}

/// All shards of a stream, as the service listed them.
#[derive(Clone, Debug)]
pub(crate) struct ShardListing {
    pub shards: Vec<ListedShard>,
    /// When the listing began.
    pub asked: Instant,
    /// The service's time when it began to answer, in seconds since the Unix epoch.
    pub second: i64,
    /// Whether the stream records changes. False while DynamoDB is still turning it on.
    pub is_on: bool,
    /// When the stream was turned on, in seconds of the service's clock.
    pub created: Option<i64>,
}

/// A page of a shard's records.
#[derive(Debug)]
pub(crate) struct ShardRecordPage {
    /// The records, in order.
    pub records: Vec<Record>,
    /// The iterator of the next page; `None` if the shard has ended.
    pub next: Option<String>,
    /// The service's time when it answered, in seconds since the Unix epoch.
    pub second: Option<i64>,
}

/// Why a request for a page or for an iterator failed.
#[derive(Debug)]
pub(crate) enum ShardReadError {
    /// The iterator is too old. Request another one at the last position.
    Expired,
    /// The service no longer has the records after the position.
    Lost(Error),
    /// The service throttles the request.
    Throttled,
    /// Any other error after which a retry may succeed.
    Transient(Error),
    /// An error that a retry does not fix.
    Permanent(Error),
}

impl DynamoStreamsClient {
    /// Creates a client for the stream of a table. Sends no request.
    pub(crate) fn new(access: &DynamoTableClient) -> Self {
        Self {
            access: access.clone(),
            next: Arc::new(Mutex::new(Instant::now())),
        }
    }

    pub(crate) fn access(&self) -> &DynamoTableClient {
        &self.access
    }

    /// Lists all shards of the stream with the ARN `stream`.
    ///
    /// # Errors
    /// PositionLost if the stream does not exist.
    pub(crate) async fn list(&self, stream: &str) -> Result<ShardListing> {
        let mut shards = Vec::new();
        let mut after = None::<String>;
        let mut second = None;
        let asked = Instant::now();
        for _ in 0..PAGES {
            let (page, at) = self.describe(stream, after.take()).await?;
            second = second.or(at);
            let is_on = page.stream_status == Some(StreamStatus::Enabled);
            for shard in page.shards.unwrap_or_default() {
                let Some(id) = shard.shard_id else { continue };
                let closed = shard
                    .sequence_number_range
                    .is_some_and(|range| range.ending_sequence_number.is_some());
                let parent = shard.parent_shard_id.filter(|parent| !parent.is_empty());
                shards.push(ListedShard { id, parent, closed });
            }
            after = page.last_evaluated_shard_id;
            if after.is_none() {
                let second = second.unwrap_or_else(local_time);
                let created = page.creation_request_date_time.map(|at| at.secs());
                return Ok(ShardListing {
                    shards,
                    asked,
                    second,
                    created,
                    is_on,
                });
            }
        }
        Err(Error::transient(
            "cannot list the shards of the table's stream: DynamoDB keeps sending more pages",
        ))
    }

    async fn describe(
        &self,
        stream: &str,
        after: Option<String>,
    ) -> Result<(StreamDescription, Option<i64>)> {
        const ATTEMPT: &str = "list the shards of the table's stream";
        let client = self.access.streams().await?;
        let attempt = || async {
            self.wait_for_turn().await;
            let clock = ServerClockInterceptor::default();
            let asked = Instant::now();
            let request = client
                .describe_stream()
                .stream_arn(stream)
                .set_exclusive_start_shard_id(after.clone());
            let answer = request.customize().interceptor(clock.clone()).send().await;
            let answer = answer.map_err(|error| self.translate(ATTEMPT, &error));
            let should_give_up = self
                .access
                .should_give_up(asked, matches!(answer, Err(ShardReadError::Transient(_))));
            (
                answer.map(|answer| (answer, clock.second())),
                should_give_up,
            )
        };

        let (answer, _) = RetryBackoff::new(PAUSES.0, PAUSES.1)
            .tries(TRIES)
            .retry(attempt, |outcome| {
                matches!(
                    outcome,
                    (
                        Err(ShardReadError::Throttled | ShardReadError::Transient(_)),
                        false
                    )
                )
            })
            .await;
        let (answer, second) = answer.map_err(|failure| failure.error(ATTEMPT))?;
        let empty = || Error::corrupt(format!("cannot {ATTEMPT}: the answer is empty"));
        Ok((answer.stream_description.ok_or_else(empty)?, second))
    }

    /// Waits until DescribeStream may be called again.
    async fn wait_for_turn(&self) {
        let at = {
            let mut next = self.next.lock();
            let at = (*next).max(Instant::now());
            *next = at + APART;
            at
        };
        sleep_until(at).await;
    }

    /// Returns an iterator that starts after `offset`, and retries transient errors. If `offset` has a sequence number,
    /// success proves that DynamoDB still has all later records.
    ///
    /// # Errors
    /// PositionLost if the records after the position are gone.
    pub(crate) async fn prove(
        &self,
        stream: &str,
        shard: &str,
        offset: Option<&ShardOffset>,
    ) -> Result<String> {
        let should_retry = |answer: &Result<String, ShardReadError>| {
            matches!(
                answer,
                Err(ShardReadError::Throttled
                    | ShardReadError::Transient(_)
                    | ShardReadError::Expired)
            )
        };
        let answer = RetryBackoff::new(PAUSES.0, PAUSES.1)
            .tries(TRIES)
            .retry(|| self.iterator(stream, shard, offset), should_retry);
        answer
            .await
            .map_err(|failure| failure.error("start to read a shard"))
    }

    /// Returns an iterator after `offset`, or without one after the shard's newest record. Does not retry.
    ///
    /// # Errors
    /// See [`ShardReadError`].
    pub(crate) async fn iterator(
        &self,
        stream: &str,
        shard: &str,
        offset: Option<&ShardOffset>,
    ) -> Result<String, ShardReadError> {
        let attempt = || format!("start to read shard {shard}");
        let transient =
            |why: &str| ShardReadError::Transient(Error::transient(why).during(attempt()));
        let client = self.access.streams().await.map_err(ShardReadError::of)?;
        let asked = client
            .get_shard_iterator()
            .stream_arn(stream)
            .shard_id(shard);
        let number = offset.and_then(ShardOffset::number);
        let asked = match &number {
            Some(number) => asked
                .shard_iterator_type(ShardIteratorType::AfterSequenceNumber)
                .sequence_number(number),
            None if offset.is_none() => asked.shard_iterator_type(ShardIteratorType::Latest),
            None => asked.shard_iterator_type(ShardIteratorType::TrimHorizon),
        };
        let answer = match asked.send().await {
            Ok(answer) => answer,
            // The shard does not have this sequence number, so the checkpoint belongs to another stream.
            Err(error) if cause(&error) == DynamoErrorCause::InvalidRequest && number.is_some() => {
                return Err(ShardReadError::Lost(lost(
                    &attempt(),
                    "the shard does not have the checkpoint's record",
                )));
            }
            // DynamoDB has just listed the shard, so it exists. It may take a moment until the shard can be read.
            Err(error) if cause(&error) == DynamoErrorCause::Missing && number.is_none() => {
                return Err(transient("the shard is listed, but not readable yet"));
            }
            Err(error) => return Err(self.translate(&attempt(), &error)),
        };
        answer
            .shard_iterator
            .ok_or_else(|| transient("DynamoDB sent no iterator"))
    }

    /// Reads the page at `iterator`, with at most [`RECORDS`] records.
    ///
    /// # Errors
    /// See [`ShardReadError`].
    pub(crate) async fn page(
        &self,
        shard: &str,
        iterator: &str,
    ) -> Result<ShardRecordPage, ShardReadError> {
        let client = self.access.streams().await.map_err(ShardReadError::of)?;
        let clock = ServerClockInterceptor::default();
        let asked = client.get_records().shard_iterator(iterator).limit(RECORDS);
        let answer = asked.customize().interceptor(clock.clone()).send().await;
        let answer = answer.or_else(|error| {
            let body = error
                .raw_response()
                .filter(|answer| answer.status().is_success())
                .and_then(|raw| raw.body().bytes());
            body.and_then(lenient_parser::page)
                .ok_or_else(|| self.translate(&format!("read shard {shard}"), &error))
        })?;
        Ok(ShardRecordPage {
            records: answer.records.unwrap_or_default(),
            next: answer.next_shard_iterator.filter(|next| !next.is_empty()),
            second: clock.second(),
        })
    }

    /// Decides what an error means for the reader of a stream.
    fn translate<E: AwsSdkError, R: Debug + 'static>(
        &self,
        attempt: &str,
        error: &SdkError<E, R>,
    ) -> ShardReadError {
        let attempt = &self.access.at_stream(attempt);
        match (error.code().unwrap_or_default(), cause(error)) {
            ("ExpiredIteratorException", _) => ShardReadError::Expired,
            ("TrimmedDataAccessException", _) => ShardReadError::Lost(lost(
                attempt,
                "the next records are older than a day, so DynamoDB has deleted them",
            )),
            (_, DynamoErrorCause::Missing) => {
                ShardReadError::Lost(lost(attempt, "the stream or the shard no longer exists"))
            }
            (_, DynamoErrorCause::Throttled | DynamoErrorCause::Limit) => ShardReadError::Throttled,
            (_, DynamoErrorCause::Unsupported) => {
                ShardReadError::Permanent(Error::config(format!(
                    "cannot {attempt}: that address does not serve DynamoDB Streams; set `streams_endpoint`"
                )))
            }
            (_, cause) if is_transient(cause) => {
                ShardReadError::Transient(self.access.translate(attempt, error))
            }
            _ => ShardReadError::Permanent(self.access.translate(attempt, error)),
        }
    }
}

impl ShardReadError {
    fn of(error: Error) -> Self {
        if error.kind().is_transient() {
            Self::Transient(error)
        } else {
            Self::Permanent(error)
        }
    }

    /// Converts the failure to an error, for a caller that gives up.
    pub(crate) fn error(self, attempt: &str) -> Error {
        match self {
            Self::Lost(error) | Self::Transient(error) | Self::Permanent(error) => error,
            Self::Throttled => Error::new(
                ErrorKind::Throttled(Duration::from_secs(1)),
                format!(
                    "cannot {attempt}: too many programs read the stream; a shard allows two readers"
                ),
            ),
            Self::Expired => {
                Error::transient(format!("cannot {attempt}: the iterator has expired"))
            }
        }
    }
}

/// Returns a PositionLost error: the stream no longer has the records after a position.
pub(crate) fn lost(attempt: &str, why: &str) -> Error {
    Error::position_lost(format!("cannot {attempt}: {why}"))
}

#[cfg(test)]
mod tests {
    use aws_sdk_dynamodb::error::ErrorMetadata;
    use aws_sdk_dynamodbstreams::operation::get_shard_iterator::GetShardIteratorError;

    use super::*;
    use crate::{DynamoOptions, DynamoPipelineSide};

    #[test]
    fn endpoint_without_streams_is_a_config_error() {
        let said = ErrorMetadata::builder()
            .code("UnknownOperationException")
            .build();
        let error = SdkError::service_error(GetShardIteratorError::generic(said), ());
        assert_ne!(
            cause(&error),
            DynamoErrorCause::InvalidRequest,
            "it must not be `InvalidRequest`, which means a lost position"
        );
        let streams = DynamoStreamsClient::new(&DynamoTableClient::new(&DynamoOptions::new(
            "stream",
            DynamoPipelineSide::Source,
            "table",
        )));
        let ShardReadError::Permanent(error) = streams.translate("list shards", &error) else {
            panic!("the error must be `Permanent`, because a retry does not help")
        };
        assert!(
            error.kind() == ErrorKind::Config && error.to_string().contains("`streams_endpoint`"),
            "{error}"
        );
    }
}
