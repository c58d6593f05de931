//! Reads two stores and finds their differences. Writes nothing.

pub mod comparison_counts;
pub(crate) mod fork_point_search;
pub(crate) mod item_digest;
pub(crate) mod key_lookup;
pub(crate) mod key_set_digest;
mod merge_join;
pub mod past_state_comparison;
pub mod replica_only_events;
pub(crate) mod rollback_loss;
pub mod row_comparison;
pub mod store_verification;
