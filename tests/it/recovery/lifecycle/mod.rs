//! The life cycle of a cluster, through several failovers.

mod page;
mod refusals;
mod timelines;
mod transitions;
mod unseen_damage;
