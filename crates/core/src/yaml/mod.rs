//! Reads YAML files with a fixed set of keys. Each error names the file, the line and the key. No error shows a value,
//! because connection strings contain passwords.

pub mod edit;
pub mod expand;
pub mod secret;
pub mod section;
pub mod tree;
pub mod units;
pub mod write;

pub use expand::{ExpansionEnvironment, ProcessEnvironment};
pub use secret::SecretString;
pub use section::{ConfigFileContext, ConfigSection};
