//! Reads YAML files with a fixed set of keys. Each error names the file, the line and the key. No error shows a value,
//! because connection strings contain passwords.

pub mod expand;
pub(crate) mod secret;
#[cfg_attr(not(feature = "dynamodb"), allow(dead_code, reason = "only the DynamoDB backend calls `rate`"))]
pub(crate) mod section;
pub(crate) mod tree;
pub(crate) mod units;
pub(crate) mod write;

pub use expand::{Environment, Process};
pub use secret::Secret;
pub(crate) use section::{Context, Section};
