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

use driftless_core::yaml::Secret;
use driftless_dynamodb::{Options, Role};
use driftless_testkit::boto::{Dynamo, SECRET};
use driftless_testkit::timing::timing;

/// Options for a table.
fn options_at(server: &Dynamo, role: Role, table: &str) -> Options {
    Options {
        region: Some("us-east-1".into()),
        endpoint: Some(server.url()),
        keys: Some((Secret::new("test"), Secret::new(SECRET))),
        reader_pause: std::time::Duration::from_millis(50),
        timing: timing(),
        ..Options::new("test", role, table)
    }
}
