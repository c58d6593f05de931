//! The life cycle of a cluster: which of its two sites is primary, and what each command may do.
//!
//! ```text
//! Observation ──resolve──▶ Topology ──decide──▶ actions, or a refusal with its remedies
//! ```
//!
//! The crate is pure. The program reads the sites and carries out the actions; `tests/model`
//! does the same for every order of commands, crashes and faults.

mod earlier_promotion;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod record;
pub mod recovery_point;
mod refusal;
mod site_identity;
mod timeline;
mod timeline_ancestry;
mod topology;
mod transition;

pub use self::record::{PrimaryClaim, ReplicaEnrollmentKind, SiteRecord, SiteRole};
pub use self::refusal::{AdvisedCommand, Refusal};
pub use self::site_identity::{BySite, ConfiguredSite, SitePair, SiteReference};
pub use self::timeline::{Timeline, TimelineFork, TimelineForkCause, TimelineId};
pub use self::timeline_ancestry::{TimelineName, TimelineSpan, TimelineTree};
pub use self::topology::{
    ClusterTopology, ObservedSiteRecords, ReplicationDirection, SiteRecordReading,
    TopologyCertainty, resolve,
};
pub use self::transition::{
    LifecycleCommand, SiteDataCondition, TransitionAction, TransitionEvidence, TransitionOverrides,
    decide,
};
