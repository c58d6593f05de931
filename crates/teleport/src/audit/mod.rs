//! Copies Teleport's audit events, with `layout: audit`.
//!
//! Both backends treat the events as a raw table. If source and destination have the same backend, driftless copies the
//! rows unchanged. Between two backends, keys and bodies differ. The engine learns nothing about events:
//!
//! - [`source_transform`] converts each row to the destination's encoding, under a key that holds the keys of both
//!   sides. It also announces uploaded recordings.
//! - [`sink_transform`] looks up rows by the destination's part of each key.
//! - [`event_conversion`] converts a row, or leaves it out. Pure.
//! - [`audit_retention`] says until when no pipeline may change or remove an event. Pure.
//!
//! Invariant: a comparison never removes an event that only the destination has. After a failover, the old store may
//! hold the only copy of its last events.

pub mod audit_retention;
pub mod event_conversion;
pub mod sink_transform;
pub mod source_transform;
