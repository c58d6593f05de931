//! Point-in-time recovery: finds a moment in a journal, and writes its state or its changes to a destination.

pub(crate) mod backup_history;
pub(crate) mod history;
pub(crate) mod history_writer;
pub(crate) mod journal_inspection;
pub(crate) mod replay;
mod replay_start_check;
pub(crate) mod restorable_periods;
pub(crate) mod restore;
mod test_cluster_seeding;
pub(crate) mod time_resolver;
