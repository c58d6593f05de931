//! Round trips, time and memory.

mod latency;
mod memory_limit;
mod scaling;
mod snapshot_delay;
mod soak;
