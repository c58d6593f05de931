//! Tests the simulator with real clients, and compares it with Amazon's own emulator.

mod boto;
mod local;
mod sdk;
