//! Copies Teleport's audit events, with `layout: audit`.
//!
//! Both backends treat the events as a raw table. If source and destination have the same backend, driftless copies the
//! rows unchanged. Between DynamoDB and PostgreSQL, keys and bodies differ. But the engine assumes that a row has the
//! same key on both sides. So this module wraps both sides, and the engine learns nothing about events:
//!
//! - [`source`] converts each row to the destination's encoding, under a key that holds the keys of both sides. It also
//!   announces uploaded recordings.
//! - [`sink`] passes on only the destination's part of each key, and no deletes.
//! - [`conversion`] converts a row, or leaves it out. Pure.
//!
//! Invariant: a comparison never removes an event that only the destination has. After a failover, the old store may
//! hold the only copy of its last events.

pub mod conversion;
pub mod sink;
pub mod source;
