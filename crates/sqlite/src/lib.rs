//! Teleport's `lite` backend: one SQLite file with the tables `kv` and `events`.
//!
//! Table `kv` has the items. Table `events` is a log of the last ten minutes: it tells which keys have changed, and
//! driftless then reads these keys from `kv`. At a source, driftless creates and alters nothing. It reads in short
//! transactions, so that Teleport's writes never wait for long.
//!
//! Of driftless, this crate uses only `driftless-core`. Start at [`REGISTRATION`].
#![warn(unreachable_pub)]

mod checkpoint_records;
mod clock;
mod config_keys;
mod create_tables;
mod errors;
mod event_table;
mod file_reader;
mod file_watcher;
mod format_1;
mod item_codec;
mod key_range_page;
mod lane_writer;
pub mod log_continuity;
mod open_backend;
mod options;
mod path_check;
mod polled_source;
pub mod preflight_checks;
pub mod row_body;
mod row_buffer;
mod row_reader;
mod sink;
mod source;
mod stream;
pub mod time_format;

use std::sync::Arc;

use driftless_core::endpoint::BackendRegistration;
use driftless_core::model::BackendName;
pub use file_reader::between_reads;
pub use open_backend::open_source;
pub use options::{JournalMode, SqliteOptions, SqlitePipelineSide, SynchronousMode};
pub use row_reader::SqliteStore;
pub use sink::SqliteSink;
pub use source::SqliteSource;

/// The name of this backend.
pub const BACKEND: BackendName = BackendName("sqlite");

/// What a program needs to offer this backend.
pub const REGISTRATION: BackendRegistration = BackendRegistration {
    backend: BACKEND,
    aliases: &["dir"],
    read: config_keys::read,
    codec: |_| Ok(Arc::new(item_codec::SqliteItemCodec)),
    raw: None,
    events: None,
};
