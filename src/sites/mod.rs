//! Connects the pure life cycle, `driftless_lifecycle`, with the backends.
//!
//! `observe` is the only reader of a site's record, and `site_records` its only writer.

pub(crate) mod cluster_sites;
pub(crate) mod observe;
pub(crate) mod replication_direction;
pub(crate) mod site_records;
pub(crate) mod write_guard;
