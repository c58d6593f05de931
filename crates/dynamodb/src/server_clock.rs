//! Reads DynamoDB's clock: every answer of the service contains the time.

use std::sync::Arc;
use std::time::Instant;

use aws_sdk_dynamodb::config::interceptors::BeforeDeserializationInterceptorContextRef;
use aws_sdk_dynamodb::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_dynamodb::primitives::{DateTime, DateTimeFormat};
use driftless_core::error::Result;
use driftless_core::server_clocks::note_server_clock;
use parking_lot::Mutex;

use crate::connect::DynamoTableClient;

/// Returns how many seconds the service's clock is ahead of this machine's; `None` if the answer has no time.
pub(crate) async fn ahead(access: &DynamoTableClient) -> Result<Option<i64>> {
    let clock = ServerClockInterceptor::default();
    // Every response has a `Date` header, even the error for a missing table.
    let answer = access.try_send(|client| {
        client
            .describe_table()
            .table_name(access.table())
            .customize()
            .interceptor(clock.clone())
            .send()
    });
    drop(answer.await?);
    Ok(clock.second().map(|second| second - local_time()))
}

/// Returns this machine's time, in seconds since the Unix epoch. It is the fallback if a response has no time.
pub(crate) fn local_time() -> i64 {
    std::time::SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| {
            i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
        })
}

/// An interceptor that saves the `Date` header of each response.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerClockInterceptor(Arc<Mutex<Option<i64>>>);

impl ServerClockInterceptor {
    /// Returns the time of the last answer, in seconds since the Unix epoch; `None` if the answer had no time.
    pub(crate) fn second(&self) -> Option<i64> {
        *self.0.lock()
    }
}

impl Intercept for ServerClockInterceptor {
    fn name(&self) -> &'static str {
        "driftless-clock"
    }

    fn read_before_deserialization(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        *self.0.lock() = response_second(context);
        Ok(())
    }
}

/// An interceptor that reports the time of each response as the clock of the server with this name.
#[derive(Debug)]
pub(crate) struct ServerClockRecorder(pub(crate) String);

impl Intercept for ServerClockRecorder {
    fn name(&self) -> &'static str {
        "driftless-clock-recorder"
    }

    fn read_before_deserialization(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        if let Some(second) = response_second(context) {
            note_server_clock(&self.0, second.saturating_mul(1_000_000), Instant::now());
        }
        Ok(())
    }
}

fn response_second(context: &BeforeDeserializationInterceptorContextRef<'_>) -> Option<i64> {
    let date = context.response().headers().get("date")?;
    Some(
        DateTime::from_str(date, DateTimeFormat::HttpDate)
            .ok()?
            .secs(),
    )
}
