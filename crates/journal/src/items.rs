//! What a journal and its backup know about the items of a cluster.

use std::sync::Arc;

use driftless_core::convert::Codec;
use driftless_core::damage::DamagePolicy;
use driftless_core::model::{Op, Row};

/// Reads the items of a cluster.
#[derive(Clone)]
pub struct Items {
    /// Reads the source's bodies.
    pub codec: Arc<dyn Codec>,
    /// Finds the cluster's identity.
    pub policy: Arc<dyn DamagePolicy>,
    /// Says under which keys nodes and servers announce themselves.
    pub is_presence: fn(&[u8]) -> bool,
}

impl Items {
    /// Whether `row` writes such an announcement, and that expires. A backup leaves these out.
    pub fn is_heartbeat(&self, row: Row<'_>) -> bool {
        matches!(row.op, Op::Put | Op::Patch)
            && (self.is_presence)(row.key)
            && matches!(self.codec.expires(row), Ok(Some(true)))
    }
}
