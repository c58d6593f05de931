//! The program with Kafka.

mod chaos;
#[cfg(feature = "prove")]
mod connect;
mod contracts;
mod failover;
mod faults;
mod forged_records;
mod logins;
#[cfg(feature = "prove")]
mod rates;
mod raw_layout;
mod replication;
