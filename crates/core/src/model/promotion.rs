//! The record that `promote` leaves at a destination. From then on a cluster may use that backend, so driftless no
//! longer writes to it.
//!
//! If the cluster later moves to another backend, the promotion *ends*, and this one can become a replica again.
//! driftless also ignores a destination's promotion if the source has a newer one of the same cluster.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Says when a destination was promoted, and with what result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// When the destination was promoted. If that has ended, the time of the latest promotion that is known.
    pub at: Timestamp,
    /// The id of the promoted cluster. Data without one gets a random id at its first promotion, and its replicas
    /// inherit that id. `None` if it is unknown.
    pub cluster: Option<String>,
    /// Whether a cluster may be using the destination.
    #[serde(flatten)]
    pub role: PromotedRole,
}

/// What a promotion has made of a destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "snake_case")]
pub enum PromotedRole {
    /// The cluster's live backend.
    Live {
        /// The pipelines that were promoted together. Others may write to other tables of the same database.
        pipelines: Vec<String>,
        /// What `promote` has printed, so that it can print it again.
        receipt: serde_json::Value,
    },
    /// A replica, because the cluster is elsewhere.
    Replica,
}

impl Promotion {
    /// Creates an ended promotion, which lets driftless write to the destination again.
    pub fn ended(at: Timestamp, cluster: Option<String>) -> Self {
        Self {
            at,
            cluster,
            role: PromotedRole::Replica,
        }
    }

    /// Returns whether this promotion has moved the cluster away from the backend that has the promotion `earlier`.
    pub fn supersedes(&self, earlier: &Self) -> bool {
        self.is_live()
            && self.at > earlier.at
            && self.cluster.is_some()
            && self.cluster == earlier.cluster
    }

    /// Returns whether a cluster may be using the destination.
    pub fn is_live(&self) -> bool {
        self.role != PromotedRole::Replica
    }
}
