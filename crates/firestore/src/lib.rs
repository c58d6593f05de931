//! Firestore: one collection with a Teleport cluster's state, or with its audit events.
//!
//! | file | what |
//! |---|---|
//! | `config_keys`, `open_backend` | read the configuration; open a side, and check it |
//! | `connect`, `query_builder` | the connection, credentials and errors; builds queries |
//! | `row_body`, `item_codec`, `audit_codec` | documents as rows, as items, and as events; pure |
//! | `row_reader` | reads the current rows |
//! | `listen_state_machine` | turns the messages of `Listen` into steps between consistent points; pure |
//! | `running_listener`, `source` | runs a listener and keeps its last steps; sends them as batches |
//! | `sink`, `lane_writer` | the records of pipelines; one `Commit` for each commit of a lane |
//!
//! Firestore has no log. `Listen` sends states, and may merge writes. Its protocol is described in
//! <https://cloud.google.com/firestore/docs/reference/rpc/google.firestore.v1#listenresponse>.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod audit_codec;
mod config_keys;
mod connect;
mod item_codec;
mod lane_writer;
mod listen_state_machine;
#[cfg(test)]
mod listen_state_machine_tests;
mod open_backend;
mod query_builder;
mod row_body;
mod row_reader;
mod running_listener;
mod sink;
mod source;

use std::sync::Arc;

pub use config_keys::FirestoreOptions;
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
use googleapis_tonic_google_firestore_v1::google::firestore::v1 as api;

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BackendName("firestore"),
    aliases: &[],
    read: config_keys::read,
    codec: |_| Ok(Arc::new(item_codec::FirestoreItemCodec)),
    raw: Some(|_| Arc::new(audit_codec::FirestoreAuditCodec::default())),
    events: Some(|| Ok(Arc::new(audit_codec::FirestoreAuditCodec::default()))),
};
