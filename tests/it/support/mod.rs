//! What several tests need: servers, and independent ways to read stores.

#[cfg(all(feature = "dynamodb", feature = "postgresql"))]
pub mod audit;
#[cfg(feature = "dynamodb")]
pub mod boto;
#[cfg(feature = "journal")]
pub mod disk;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "etcd")]
pub mod etcddb;
pub mod gone;
#[cfg(all(feature = "dynamodb", feature = "etcd", feature = "kafka", feature = "postgresql", feature = "sqlite"))]
pub mod kafka;
pub mod log;
#[cfg(feature = "postgresql")]
pub mod pg;
#[cfg(any(feature = "dynamodb", feature = "etcd", feature = "postgresql"))]
pub mod port;
pub mod program;
#[cfg(all(feature = "buckets", feature = "dynamodb"))]
pub mod s3;
pub mod scale;
pub mod secrets;
#[cfg(feature = "dynamodb")]
pub mod simulated;
pub mod teleport;
pub mod timing;
#[cfg(any(feature = "etcd", feature = "postgresql"))]
pub mod until;
