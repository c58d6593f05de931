//! The claims, small in `make test` and at full size in `make prove`.

mod audit;
mod cluster;
mod damage;
mod dynamodb;
mod etcd;
mod failover;
mod fanout;
mod fresh;
mod full;
mod kafka;
pub mod kills;
mod objects;
pub mod observer;
#[cfg(feature = "prove")]
mod page;
mod past;
mod raw;
mod routes;
pub mod sides;
mod standby;
mod table;
mod vandal;
