//! Teleport's audit log files: each server appends one line of JSON for each event to the file of the day.
//!
//! | file | what |
//! |---|---|
//! | `config_keys` | reads the configuration; opens a side, and checks it |
//! | `audit_codec` | lines as events; pure |
//! | `log_folder` | lists the files, and reads their lines |
//! | `row_reader`, `log_line_index` | reads all lines; finds the line of an event |
//! | `source` | follows the files as they grow |
//! | `sink` | appends to files of its own, and keeps the records of pipelines |
//!
//! Source of the format: `lib/events/filelog.go` and `auditlog.go` in Teleport.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod audit_codec;
mod config_keys;
mod log_folder;
mod log_line_index;
mod open_backend;
mod row_reader;
mod sink;
mod source;

use std::sync::Arc;

pub use config_keys::LogFolderOptions;
use driftless_core::endpoint::BackendRegistration;
use driftless_core::error::Error;
use driftless_core::model::BackendName;

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BackendName("files"),
    aliases: &["file"],
    read: config_keys::read,
    codec: |_| {
        Err(Error::config(
            "cannot read a cluster's state: log files hold only audit events",
        ))
    },
    raw: Some(|_| Arc::new(audit_codec::LogLineAuditCodec::default())),
    events: Some(|| Ok(Arc::new(audit_codec::LogLineAuditCodec::default()))),
};
