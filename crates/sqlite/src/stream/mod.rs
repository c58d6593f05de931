//! Follows the log of a SQLite backend, table `events`.

pub(crate) mod change_stream;
pub(crate) mod stream_follower;
