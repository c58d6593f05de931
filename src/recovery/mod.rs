//! Connects the pure life cycle, `driftless_lifecycle`, with the backends.
//!
//! `observe` is the only reader of a site's record, and `execute` its only writer.

pub(crate) mod direction;
pub(crate) mod execute;
pub(crate) mod guard;
pub(crate) mod observe;
pub(crate) mod sites;
