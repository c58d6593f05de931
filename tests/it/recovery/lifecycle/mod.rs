//! The life cycle of a cluster, through several failovers.

mod page;
mod refusals;
mod timelines;
mod transitions;
mod unfinished_snapshot;
mod unseen_damage;
