//! The program with etcd.

mod as_destination;
mod cluster_identity;
mod copying;
mod following;
mod pitr;
mod revisions;
