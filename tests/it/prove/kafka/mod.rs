//! Claims about Kafka: appliers that crash, a consumer that we did not write, and speed.

mod chaos;
mod connect;
mod rates;
