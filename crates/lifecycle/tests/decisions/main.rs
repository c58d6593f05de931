//! What each command does in each situation, step by step.
//!
//! `tests/model` shows that no order of commands does harm. These tests say which steps are meant, and also cover what
//! the model leaves out: edited files, third sites, and the texts.
#![allow(clippy::unwrap_used, missing_docs)] // A failing test panics.

mod edited_files;
mod failover;
mod holds;
mod lost_records;
mod restore;
mod scenario;
mod texts;
mod timelines;
