//! What `run` does: its loop, its pipelines, and the monitors beside them.

mod background_capture;
mod clock_skew_repair;
mod consumer_group;
pub(crate) mod controller;
mod drift_monitor;
mod exit_policy;
mod login_probe;
mod loop_detection;
mod pipeline_failures;
pub(crate) mod pipeline_runner;
pub(crate) mod primary_without_replica;
pub(crate) mod verdict_monitor;
