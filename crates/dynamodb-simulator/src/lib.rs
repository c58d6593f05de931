//! A simulated DynamoDB with DynamoDB Streams, for tests of any program that uses them.
//!
//! It speaks the service's own protocol and keeps its published rules. Unlike other emulators, it has the streams of
//! the real service: shards end and have children, iterators expire, records are trimmed. The README lists each rule
//! with its source. Start it as a program, or inside a Rust test:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! use dynamodb_simulator::{SimulatorClock, SimulatorOptions, SimulatorServer};
//!
//! let clock = SimulatorClock::new(std::time::SystemTime::now(), 1);
//! let server = SimulatorServer::bind(([127, 0, 0, 1], 0).into(), SimulatorOptions::default(), clock)?;
//! let endpoint = format!("http://{}", server.address()?);
//! tokio::spawn(server.serve());
//! # Ok(())
//! # }
//! ```
//!
//! Only `server` has a clock and a socket. Everything else is deterministic: the same seed, requests and times give the
//! same answers. In this list, each module uses only earlier ones: `number`, `value`, `wire`, `expression`, `table`,
//! `stream`, `faults`, `world` with its `calls` and `control`, `server`.

mod control;
mod error;
mod expression;
mod faults;
mod input;
mod number;
mod options;
mod policy;
mod rng;
mod server;
mod stream;
mod table;
mod value;
mod wire;
mod world;

#[cfg(test)]
mod tests;

pub use options::{FaultRates, SimulatorOptions};
pub use server::{SimulatorClock, SimulatorServer};
