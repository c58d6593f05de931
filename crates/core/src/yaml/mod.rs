//! Reads YAML files with a fixed set of keys. Each error names the file, the line and the key. No error shows a value,
//! because connection strings contain passwords.

pub mod config_section;
pub mod secret_string;
pub mod unit_parsing;
pub mod variable_expansion;
pub mod yaml_editing;
pub mod yaml_tree;
pub mod yaml_writer;

pub use config_section::{ConfigFileContext, ConfigSection};
pub use secret_string::SecretString;
pub use variable_expansion::{ExpansionEnvironment, ProcessEnvironment};
