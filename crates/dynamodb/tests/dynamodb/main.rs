//! The DynamoDB backend against the simulator and, in the long tier, DynamoDB Local.
#![allow(clippy::unwrap_used)] // A failing test panics.

mod contracts;
mod faults;
mod raw;
mod reading;
mod replaced;
mod simulator;
mod tail;
mod types;
mod writing;

use driftless_core::yaml::SecretString;
use driftless_dynamodb::{DynamoOptions, DynamoPipelineSide};
use driftless_testkit::boto::{DynamoServer, SECRET};
use driftless_testkit::timing::timing;

/// Options for a table.
fn options_at(server: &DynamoServer, role: DynamoPipelineSide, table: &str) -> DynamoOptions {
    DynamoOptions {
        region: Some("us-east-1".into()),
        endpoint: Some(server.url()),
        keys: Some((SecretString::new("test"), SecretString::new(SECRET))),
        reader_pause: std::time::Duration::from_millis(50),
        timing: timing(),
        ..DynamoOptions::new("test", role, table)
    }
}
