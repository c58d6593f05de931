//! Reads YAML files whose keys are known, and names file, line and key in each error. It never shows a value, because
//! connection strings contain passwords.

pub mod expand;
pub(crate) mod secret;
#[cfg_attr(not(feature = "dynamodb"), allow(dead_code, reason = "only the DynamoDB backend calls `rate`"))]
pub(crate) mod section;
pub(crate) mod tree;
mod units;
pub(crate) mod write;

pub use expand::{Environment, Process};
pub use secret::Secret;
pub(crate) use section::{Context, Section};
