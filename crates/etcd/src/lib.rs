//! etcd: the keys under one prefix of a cluster, in Teleport's layout or raw.
//!
//! | file | what |
//! |---|---|
//! | `config_keys`, `options` | reads the configuration; the options of one side |
//! | `key_codec` | converts keys and values between a cluster's layout and the common form; pure |
//! | `row_body` | the body of a row: value, expiry time, revision; pure |
//! | `revision_position` | the partition's name, and positions as text; pure |
//! | `version_defects` | which watch defects a server's version has; pure |
//! | `errors` | translates every error of the client library |
//! | `peer_endpoints`, `connect` | certificates, users, and one shared connection that moves to another peer when it is lost |
//! | `connect::lease_expiry_reader` | reads when leases expire, with a rate limit and a cache |
//! | `read_rows`, `row_reader` | reads the current rows: pages, single keys, ranges |
//! | `range_split`, `page_bounds` | divides ranges by key count; bounds each page so that the server counts few keys; pure |
//! | `stream` | follows changes: reads the watch, and asks again for leases, because no watch reports a renewal |
//! | `source` | the control side of a source: reads its head, and opens its stream of changes |
//! | `preflight_checks` | checks a cluster before a pipeline uses it |
//! | `checkpoint_records` | the stream records at a destination: keys, values; pure |
//! | `sink` | the control side of a destination: claim, inspect, heartbeat, forget, one transaction each |
//! | `lane_writer`, `transaction_builder` | sends a lane's commits, one transaction each; converts changes into operations (pure) |
//! | `lease_grants`, `lease_repair` | grants shared leases at a destination; corrects their expiry after an election |
//! | `transaction_limits` | measures how much one transaction at a destination can hold |
//!
//! driftless only reads a source: it never grants, keeps alive or revokes a lease there.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod checkpoint_records;
mod config_keys;
mod connect;
mod errors;
mod format_1;
mod item_codec;
mod key_codec;
mod lane_writer;
mod lease_grants;
mod lease_repair;
mod open_backend;
mod options;
mod page_bounds;
mod peer_endpoints;
pub mod preflight_checks;
mod range_split;
mod read_rows;
mod revision_position;
pub mod row_body;
mod row_reader;
mod scratch_store;
pub mod sink;
pub mod source;
mod stream;
mod transaction_builder;
mod transaction_limits;
mod version_defects;

use std::sync::Arc;

pub use config_keys::EtcdSettings;
pub use connect::{EtcdCluster, RecentEtcdConnection};
use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use options::{EtcdOptions, EtcdPipelineSide};
pub use row_reader::EtcdStore;
pub use sink::EtcdSink;
pub use source::EtcdSource;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("etcd");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &[],
    read: config_keys::read,
    codec: |largest| Ok(Arc::new(item_codec::EtcdItemCodec(largest.clone()))),
    raw: Some(|largest| Arc::new(item_codec::RawEtcdConverter(largest.clone()))),
    events: None,
};
