//! Gives a promotion from before there were timelines a timeline, and its sites their roles.
//!
//! Both sites recorded the time of a promotion, so that time is the timeline's id. The result is stored with the next
//! change of a role, and until then each reader works it out again.

use driftless_core::model::earlier_formats::{EarlierRole, EarlierSiteState};
use jiff::Timestamp;
use serde::Deserialize as _;

use crate::record::{PrimaryClaim, ReplicaEnrollmentKind, SiteRecord, SiteRole};
use crate::site_identity::{ConfiguredSite, SiteReference};
use crate::timeline::{Timeline, TimelineFork, TimelineForkCause, TimelineId};

/// Returns the record of the site at `location`, which has stored `state`.
pub(crate) fn site_record(state: &EarlierSiteState, location: &SiteReference) -> SiteRecord {
    let promotion = &state.promotion;
    let failback = state.turns.get(&location.pair.pipeline);
    let is_source = failback
        .or(state.turns.values().next())
        .map(|failback| failback.is_source);

    let role = match (&promotion.role, is_source, location.site) {
        (EarlierRole::Live { .. }, ..) => SiteRole::Primary {
            has_replica: is_source == Some(true),
        },
        // The last failback has made it the replica.
        (EarlierRole::Replica, Some(false), _) => {
            SiteRole::Replica(ReplicaEnrollmentKind::Failback)
        }
        // It was the primary, and no failback has followed the promotion of the other site.
        (EarlierRole::Replica, Some(true), _)
        | (EarlierRole::Replica, None, ConfiguredSite::Src) => SiteRole::Demoted,
        // The file copies a promoted site here, or has overwritten a promotion.
        (EarlierRole::Replica, None, ConfiguredSite::Dst) => {
            SiteRole::Replica(ReplicaEnrollmentKind::Copy)
        }
    };
    let (primary, rewound_to) = match &promotion.role {
        EarlierRole::Live { receipt, .. } => (
            location.clone(),
            Timestamp::deserialize(&receipt["at"]).ok(),
        ),
        EarlierRole::Replica => (location.pair.location(location.site.other()), None),
    };
    // After an overwrite the primary has no record, and has lost none. If it has one, that says more.
    let cause = if role == SiteRole::Replica(ReplicaEnrollmentKind::Copy) {
        TimelineForkCause::Overwrite
    } else {
        TimelineForkCause::Promotion
    };

    let fork = TimelineFork {
        parent: TimelineId::INITIAL,
        rewound_to,
        began: promotion.at,
        cause,
        location: primary.clone(),
        cluster: promotion.cluster.clone(),
    };
    let timeline = Timeline::after(std::iter::empty(), id_of(promotion.at), fork);
    SiteRecord {
        role,
        set_back: false,
        claim: PrimaryClaim { timeline, primary },
    }
}

fn id_of(time: Timestamp) -> TimelineId {
    TimelineId(time.as_microsecond().max(1).cast_unsigned())
}

/// Whether both timelines stand for such promotions of one cluster, and `timeline` for the later one. These named no
/// earlier promotion, and were dated after all that their command could read.
pub(crate) fn is_later(timeline: &Timeline, other: &Timeline) -> bool {
    let (Some(fork), Some(other_fork)) = (timeline.fork(), other.fork()) else {
        return false;
    };
    timeline.id() == id_of(fork.began)
        && other.id() == id_of(other_fork.began)
        && fork.cluster == other_fork.cluster
        && timeline.id() > other.id()
}
