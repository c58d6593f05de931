//! The claims, small in `make test` and at full size in `make prove`.

#[cfg(all(feature = "dynamodb", feature = "journal", feature = "postgresql"))]
mod audit;
#[cfg(all(feature = "buckets", feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod cluster;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod damage;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod dynamodb;
#[cfg(all(feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod etcd;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod failover;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod fanout;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod fresh;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod full;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "kafka", feature = "postgresql", feature = "sqlite"))]
mod kafka;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod kills;
#[cfg(all(feature = "buckets", feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod objects;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod observer;
#[cfg(all(feature = "postgresql", feature = "prove"))]
mod page;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod past;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod raw;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod routes;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
pub mod sides;
#[cfg(all(feature = "postgresql", feature = "sqlite"))]
mod standby;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "postgresql", feature = "sqlite"))]
mod table;
#[cfg(all(feature = "journal", feature = "postgresql", feature = "sqlite"))]
mod vandal;
