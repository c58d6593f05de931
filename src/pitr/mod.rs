//! Point-in-time recovery: finds a moment in a journal, and writes its state or its changes to a destination.

pub(crate) mod history_writer;
pub(crate) mod journal;
pub(crate) mod replay;
pub(crate) mod resolver;
pub(crate) mod restorable_periods;
pub(crate) mod restore;
mod test_cluster;
