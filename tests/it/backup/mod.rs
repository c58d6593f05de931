//! Backups, and what comes back from them.

mod attacks;
mod old_installation;
mod prune;
mod rewind_review;
mod shipping;
mod whole_cluster;
mod without_replica;
