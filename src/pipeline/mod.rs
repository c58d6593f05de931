//! One pipeline: its sides, its folder, its socket and its status. `run` and the commands build on these.

pub(crate) mod ca_pins;
pub(crate) mod compatibility;
mod compatibility_warnings;
pub(crate) mod control_socket;
pub(crate) mod copy;
pub(crate) mod hold;
pub(crate) mod http_server;
pub(crate) mod lane_writer;
pub(crate) mod live_status;
pub(crate) mod open_pipeline;
pub(crate) mod pipeline_builder;
pub(crate) mod probe;
pub(crate) mod protection_overview;
pub(crate) mod remote_head;
pub(crate) mod replaced_items;
pub(crate) mod reports;
pub(crate) mod schema_sync;
pub(crate) mod scratch_folder;
pub(crate) mod source_health;
pub(crate) mod source_readers;
pub(crate) mod status;
pub(crate) mod status_reasons;
pub(crate) mod tamper_alarm;
pub(crate) mod verify;
