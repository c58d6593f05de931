//! What `run` does: its loop, its pipelines, and the monitors beside them.

pub(crate) mod command_lock;
pub(crate) mod controller;
pub(crate) mod protect;
