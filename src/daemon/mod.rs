//! What `run` does: its loop, its pipelines, and the monitors beside them.

mod clock;
pub(crate) mod command_lock;
pub(crate) mod controller;
mod fresh_login;
mod group;
pub(crate) mod monitor;
mod opposite;
pub(crate) mod pipelines;
pub(crate) mod protect;
mod stand_in;
mod watch;
