//! One pipeline: its sides, its folder, its socket and its status. `run` and the commands build on these.

pub(crate) mod control;
pub(crate) mod copy;
pub(crate) mod hold;
pub(crate) mod lane_writer;
mod mismatch;
pub(crate) mod outcome;
pub(crate) mod overview;
pub(crate) mod pair;
pub(crate) mod pins;
pub(crate) mod probe;
pub(crate) mod reasons;
pub(crate) mod remote_head;
pub(crate) mod replaced;
pub(crate) mod route;
pub(crate) mod schema;
pub(crate) mod scratch;
pub(crate) mod serve;
pub(crate) mod shared;
pub(crate) mod source_health;
pub(crate) mod tamper_alarm;
pub(crate) mod verify;
pub(crate) mod view;
pub(crate) mod work;
