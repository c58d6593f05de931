//! What a journal and its backup know about the items of a cluster.

use std::sync::Arc;

use driftless_core::convert::ItemCodec;
use driftless_core::damage_policy::DamagePolicy;
use driftless_core::model::{ChangeOp, RowChange};

/// Reads the items of a cluster.
#[derive(Clone)]
pub struct JournalItemReader {
    /// Reads the source's bodies.
    pub codec: Arc<dyn ItemCodec>,
    /// Finds the cluster's identity.
    pub policy: Arc<dyn DamagePolicy>,
    /// Says under which keys nodes and servers announce themselves.
    pub is_presence: fn(&[u8]) -> bool,
    /// Says which of those keys belong to the agents through which users reach their resources.
    pub is_agent: fn(&[u8]) -> bool,
}

impl JournalItemReader {
    /// Whether `row` writes such an announcement, and that expires. A backup leaves these out.
    pub fn is_heartbeat(&self, row: RowChange<'_>) -> bool {
        matches!(row.op, ChangeOp::Put | ChangeOp::Patch)
            && (self.is_presence)(row.key)
            && matches!(self.codec.expires(row), Ok(Some(true)))
    }
}
