//! One pipeline: its sides, its folder, its socket and its status. `run` and the commands build on these.

pub(crate) mod brake_hold;
pub(crate) mod ca_pins;
pub(crate) mod clone_once;
pub(crate) mod command_lock;
pub(crate) mod command_reports;
pub(crate) mod compatibility;
mod compatibility_warnings;
pub(crate) mod control_socket;
pub(crate) mod http_server;
pub(crate) mod lane_writer;
pub(crate) mod live_status;
pub(crate) mod open_pipeline;
mod other_captures;
pub(crate) mod pipeline_builder;
pub(crate) mod pipeline_status;
pub(crate) mod progress_probe;
pub(crate) mod protection_overview;
pub(crate) mod remote_head;
pub(crate) mod replaced_items;
pub(crate) mod replaced_keys;
pub(crate) mod schema_sync;
pub(crate) mod scratch_folder;
pub(crate) mod source_health;
pub(crate) mod source_readers;
pub(crate) mod status_reasons;
pub(crate) mod tamper_alarm;
pub(crate) mod verify;
