//! Claims about Kafka: appliers that crash, a consumer that we did not write, and speed.

mod chaos;
#[cfg(feature = "prove")]
mod connect;
#[cfg(feature = "prove")]
mod rates;
