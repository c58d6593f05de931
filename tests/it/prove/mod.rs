//! The claims, small in `make test` and at full size in `make prove`.

mod audit_crashes;
#[cfg(feature = "prove")]
mod browser;
pub mod crashes;
mod damaged_journal;
pub mod destination_observer;
mod dynamodb;
mod dynamodb_table;
mod etcd;
mod failover_under_load;
mod fanout;
mod full_disk;
mod journal_corruption;
mod kafka;
mod pgbench;
mod random_moments;
mod recordings_at_scale;
pub mod route_side;
mod routes;
mod snapshot_delay;
mod takeover;
mod whole_cluster;
