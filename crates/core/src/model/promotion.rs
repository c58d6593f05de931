//! The mark that `promote` leaves at a destination. From then on a cluster may use that store, so driftless no longer
//! writes to it.
//!
//! The mark is stored as an ordinary stream record under a reserved name, so every sink can store it. The record's
//! scope holds the time, the cluster and the result of the promotion. If the cluster later moves to another store, the
//! mark *ends*, and the marked store can become a copy again. driftless also ignores a destination's mark if the source
//! has a newer promotion of the same cluster.

use uuid::Uuid;

use crate::model::{Micros, PipelineId, PipelineRecord, Scope};

/// The beginning of the mark's stream name.
const STREAM: &str = "!promoted";
/// The layout in the mark's record. It says `raw`, so that sinks do not mistake the mark for a stream that writes
/// Teleport's tables.
const LAYOUT: &str = "raw promoted";

/// Says when a destination was promoted, and with what result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// When the destination was promoted.
    pub at: Micros,
    /// The cluster that was promoted. For Teleport the id is derived from `cluster_id`. Other data gets a random id at
    /// its first promotion, and its copies inherit that id. `None` if it is unknown.
    pub cluster: Option<Uuid>,
    /// The result of `promote`, as JSON. Empty if the cluster has since moved to another store.
    pub receipt: String,
}

impl Promotion {
    /// Creates an ended mark, which lets driftless write to the store again. `at` is the time of the latest known
    /// promotion. Usually that promotion has moved the cluster to another store.
    pub fn ended(at: Micros, cluster: Option<Uuid>) -> Self {
        Self { at: at.max(1), cluster, receipt: String::new() }
    }

    /// Returns whether this promotion has moved the cluster away from the store with the mark `earlier`.
    pub fn supersedes(&self, earlier: &Self) -> bool {
        self.is_live() && self.at > earlier.at && self.cluster.is_some() && self.cluster == earlier.cluster
    }

    /// Returns whether the mark is still in force, which means that a cluster may be using the store.
    pub fn is_live(&self) -> bool {
        // A mark that cannot be read counts as live.
        !self.receipt.is_empty() || self.at == 0
    }

    /// Returns the name of the stream under which the mark is stored. If a store has several parts, such as prefixes or
    /// tables, `part` names the promoted part.
    pub fn stream(part: &str) -> PipelineId {
        PipelineId::new(format!("{STREAM}{part}"))
    }

    /// Encodes the mark as a [`Scope`], so that a sink can store it in the record of a stream.
    pub fn scope(&self) -> Scope {
        let cluster = self.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
        Scope { layout: LAYOUT.into(), extent: format!("{}\n{cluster}\n{}", self.at, self.receipt), lanes: 1 }
    }

    /// Reads the mark from its record. If the record cannot be parsed, `at` is 0, and the mark counts as live.
    pub fn of(record: &PipelineRecord) -> Self {
        let [at, cluster, receipt] = record.scope.extent.splitn(3, '\n').collect::<Vec<_>>()[..] else {
            return Self { at: 0, cluster: None, receipt: String::new() };
        };
        Self { at: at.parse().unwrap_or_default(), cluster: cluster.parse().ok(), receipt: receipt.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Owner;

    #[test]
    fn mark_is_restored_from_its_record() {
        let mark =
            Promotion { at: 1_775_044_800_000_000, cluster: Some(Uuid::max()), receipt: "{\"items\":\n7}".into() };
        let (owner, scope) = (Owner("o".into()), mark.scope());
        let record = PipelineRecord { format: 1, owner, scope, foreign: true, lanes: Vec::new() };
        assert_eq!(Promotion::of(&record), mark);
    }
}
