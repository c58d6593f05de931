//! Recovers a cluster: gathers the evidence for `driftless_lifecycle::recovery_point`, and carries out the plans of
//! the life cycle.
//!
//! ```text
//! gather ──choose──▶ a copy and a time ──decide──▶ actions ──execute──▶ both sites
//! ```

pub(crate) mod execute;
pub(crate) mod gather;
pub(crate) mod outdated_replica;
pub(crate) mod restore;
pub(crate) mod restore_offer;
pub(crate) mod rewind_review;
