//! Backups, and what comes back from them.

mod attacks;
mod large_cluster;
mod lost_server;
mod old_installation;
mod prune;
mod replaced_machine;
mod rewind_review;
mod shipping;
mod unmounted_share;
mod whole_cluster;
mod without_replica;
mod wrong_clock;
