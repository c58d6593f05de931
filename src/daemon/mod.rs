//! What `run` does: its loop, its pipelines, and the monitors beside them.

mod background_capture;
mod clock_repair;
pub(crate) mod command_lock;
mod consumer_group;
pub(crate) mod controller;
mod drift_monitor;
mod fresh_login;
pub(crate) mod lone_primary;
mod loop_detection;
pub(crate) mod pipelines;
pub(crate) mod verdict_monitor;
