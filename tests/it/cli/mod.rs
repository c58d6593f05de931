//! What an operator types and reads: configuration, messages, status, the page, and the package.

mod bad_input;
#[cfg(feature = "prove")]
mod browser;
mod config;
mod examples;
mod git_checkout;
mod init;
mod packaging;
mod pipeline_states;
mod preflight;
mod run_as_root;
mod secrets;
mod typed_input;
mod untrusted_input;
mod verdict;
mod without_file;
