//! The program with etcd.

mod alarms;
mod as_destination;
mod atomicity;
mod chaos;
mod cluster_identity;
mod copying;
mod following;
#[cfg(feature = "prove")]
mod lease_expiry;
mod pitr;
mod quiet_prefix;
mod revisions;
