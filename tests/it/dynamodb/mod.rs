//! DynamoDB: the backend against a server, and the simulator as independent clients see it.

mod access;
mod contracts;
mod copying;
mod faults;
mod known_faults;
mod lanes;
mod raw;
mod reading;
mod replaced;
mod simulator;
mod stream;
mod tail;
mod types;
mod writing;
