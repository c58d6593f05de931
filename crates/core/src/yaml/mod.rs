//! Reads YAML files with a fixed set of keys. Each error names the file, the line and the key. No error shows a value,
//! because connection strings contain passwords.

pub mod edit;
pub mod secret;
pub mod section;
pub mod tree;
pub mod units;
pub mod variable_expansion;
pub mod write;

pub use secret::SecretString;
pub use section::{ConfigFileContext, ConfigSection};
pub use variable_expansion::{ExpansionEnvironment, ProcessEnvironment};
