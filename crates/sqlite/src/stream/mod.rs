//! Follows the log of a SQLite backend, table `events`.

pub(crate) mod follow;
pub(crate) mod tail;
