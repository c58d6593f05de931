//! What a site says about itself. Only [`crate::decide`] makes such a record.
//!
//! On timeline 1 neither site needs one. A record may also be missing or old, as on a site that
//! was rebuilt from a dump, so no record is believed alone: see [`crate::resolve`].

use driftless_core::control_record::ControlRecord;
use driftless_core::error::Result;
use driftless_core::model::versioned_document;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::earlier_promotion;
use crate::site_identity::{BySite, ConfiguredSite, SitePair, SiteReference};
use crate::timeline::Timeline;

/// Says that a timeline exists, and where its primary is. Sites, machines and backups keep these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PrimaryClaim {
    /// The timeline.
    pub timeline: Timeline,
    /// Its primary.
    pub primary: SiteReference,
}

/// The record of a site: the field `site` of its [`ControlRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SiteRecord {
    pub(crate) role: SiteRole,
    /// Whether a primary has lost its record while it had no replica. A dump from before the
    /// timeline does that, so the other site may have newer items.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) set_back: bool,
    #[serde(flatten)]
    pub(crate) claim: PrimaryClaim,
}

/// What a site is on its timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteRole {
    /// The cluster runs here, so driftless writes no item here.
    Primary {
        /// Whether `failback` has made the other site its replica.
        has_replica: bool,
    },
    /// Follows the primary, unless the brake holds it.
    Replica(ReplicaEnrollmentKind),
    /// Holds the state of an earlier timeline, and keeps it until `failback`.
    Demoted,
    /// A restore has begun to write here, so the items are no state that the cluster ever had.
    Restoring {
        /// The time that it restores; `None` for the end of the history.
        to: Option<Timestamp>,
    },
}

/// How a site became a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaEnrollmentKind {
    /// By `run` or `clone`, which overwrite only what the file allows.
    Copy,
    /// By `failback`, which gives up what the site held.
    Failback,
}

impl SiteRecord {
    /// Returns the record in `control` of a backend that need not be a site of the reader's file, if it has one.
    ///
    /// # Errors
    /// Corrupt, if it is damaged.
    pub fn of(control: &ControlRecord) -> Result<Option<Self>> {
        let unknown = SitePair {
            pipeline: String::new(),
            addresses: BySite::from_fn(|_| "an unknown address".to_owned()),
        };
        Self::at(control, &unknown.location(ConfiguredSite::Dst))
    }

    /// Returns the record in `control` of the site at `location`, if it has one.
    ///
    /// # Errors
    /// Corrupt, if it is damaged.
    pub fn at(control: &ControlRecord, location: &SiteReference) -> Result<Option<Self>> {
        if let (None, Some(state)) = (&control.site, &control.earlier_site) {
            return Ok(Some(earlier_promotion::site_record(state, location)));
        }
        let record = control.site.as_ref().map(Self::deserialize).transpose();
        record.map_err(|_| versioned_document::damaged())
    }

    /// Puts this record into `control`.
    pub fn store_in(&self, control: &mut ControlRecord) {
        control.site = Some(serde_json::json!(self));
    }

    /// Returns the site's role.
    pub fn role(&self) -> SiteRole {
        self.role
    }

    /// Returns the newest timeline that the site knows.
    pub fn timeline(&self) -> &Timeline {
        &self.claim.timeline
    }

    /// Whether the site takes itself for the primary.
    pub fn is_primary(&self) -> bool {
        matches!(self.role, SiteRole::Primary { .. })
    }
}
