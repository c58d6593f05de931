//! Works out which site is primary, from all that the sites, this machine and the backup know.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::record::{PrimaryClaim, ReplicaEnrollmentKind, SiteRecord, SiteRole};
use crate::site_identity::{BySite, ConfiguredSite, SitePair};
use crate::timeline::{Timeline, TimelineForkCause, TimelineId};

/// What a site has answered when it was asked for its record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SiteRecordReading {
    /// It has this one.
    Record(Box<SiteRecord>),
    /// It has none.
    Absent,
    /// It has not answered, or was not asked.
    Unreachable,
    /// Waiting will not help: the site is behind a topic, or these credentials read only its items.
    Unreadable,
}

impl SiteRecordReading {
    /// Returns the record, if there is one.
    pub fn record(&self) -> Option<&SiteRecord> {
        match self {
            Self::Record(record) => Some(record),
            _ => None,
        }
    }

    /// Whether the site has said what it has.
    pub fn is_answer(&self) -> bool {
        matches!(self, Self::Record(_) | Self::Absent)
    }
}

impl From<Option<SiteRecord>> for SiteRecordReading {
    fn from(record: Option<SiteRecord>) -> Self {
        record.map_or(Self::Absent, |record| Self::Record(record.into()))
    }
}

/// All that one process has learned of a cluster's sites.
#[derive(Clone, Debug)]
pub struct ObservedSiteRecords {
    /// The sites, as its file names them.
    pub pair: SitePair,
    /// Their answers.
    pub readings: BySite<SiteRecordReading>,
    /// What its `state_dir` and the backup remember. A witness may be old, but never lies.
    pub witnesses: Vec<PrimaryClaim>,
}

/// How sure a [`ClusterTopology`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyCertainty {
    /// Both sites have answered.
    Known,
    /// A site has not, and may know a newer timeline. Two sites are no quorum.
    Unconfirmed,
    /// Two sites are primary, and the timeline of neither supersedes that of the other.
    SplitBrain,
}

/// Which way a cluster's pipelines point. From a promotion until its failback they still point
/// at the primary, and write nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationDirection {
    /// The site that they read.
    pub source: ConfiguredSite,
    /// The current timeline.
    pub timeline: TimelineId,
    /// Whether the destination began with an older state of the cluster, and not empty.
    pub is_seeded: bool,
}

impl ReplicationDirection {
    /// The direction of a file as it is written.
    pub const INITIAL: Self = Self {
        source: ConfiguredSite::Src,
        timeline: TimelineId::INITIAL,
        is_seeded: false,
    };
}

/// The result of [`resolve`].
#[derive(Clone, Debug)]
pub struct ClusterTopology {
    pair: SitePair,
    readings: BySite<SiteRecordReading>,
    /// One claim for each timeline that counts.
    known: Vec<PrimaryClaim>,
    /// Those that only a witness names, and against which an operator has decided.
    dismissed: Vec<PrimaryClaim>,
    /// The index of the current one. In a split brain, of any that is not superseded.
    current: usize,
    primary: Option<ConfiguredSite>,
    certainty: TopologyCertainty,
}

/// Finds the timelines that no other supersedes, and their primaries.
pub fn resolve(observation: ObservedSiteRecords) -> ClusterTopology {
    let ObservedSiteRecords {
        pair,
        readings,
        mut witnesses,
    } = observation;

    let mut dismissed = Vec::new();
    // If both sites are on one timeline, an operator has decided against its rivals.
    if let (Some(src), Some(dst)) = (readings.src.record(), readings.dst.record())
        && src.timeline() == dst.timeline()
    {
        let agreed = src.timeline();
        (witnesses, dismissed) = witnesses.into_iter().partition(|witness| {
            witness.timeline.supersedes(agreed) || agreed.supersedes(&witness.timeline)
        });
    }

    // In the order of their weight: a primary knows best where it is.
    let mut records: Vec<_> = ConfiguredSite::BOTH
        .iter()
        .filter_map(|site| readings[*site].record())
        .collect();
    records.sort_by_key(|record| !record.is_primary());
    let mut claims: Vec<_> = records.iter().map(|record| record.claim.clone()).collect();
    claims.push(PrimaryClaim {
        timeline: Timeline::INITIAL,
        primary: pair.location(ConfiguredSite::Src),
    });
    claims.extend(witnesses);

    let mut known: Vec<PrimaryClaim> = Vec::new();
    let mut leaders = Vec::new();
    for claim in &claims {
        if known
            .iter()
            .any(|one| one.timeline.id() == claim.timeline.id())
        {
            continue;
        }

        let site = locate(&pair, &readings, &claims, claim.timeline.id());
        if !claims
            .iter()
            .any(|other| other.timeline.supersedes(&claim.timeline))
        {
            leaders.push((known.len(), site));
        }
        known.push(PrimaryClaim {
            timeline: claim.timeline.clone(),
            primary: site.map_or_else(|| claim.primary.clone(), |site| pair.location(site)),
        });
    }

    // Only forged records leave no leader.
    let (current, primary) = leaders.first().copied().unwrap_or_default();
    // A dump of the primary has its record, too.
    let is_cloned = ConfiguredSite::BOTH.iter().all(|site| {
        let record = readings[*site].record();
        record.is_some_and(|record| {
            record.is_primary() && *record.timeline() == known[current].timeline
        })
    });

    let certainty =
        if is_cloned || leaders.is_empty() || leaders.iter().any(|(_, site)| *site != primary) {
            TopologyCertainty::SplitBrain
        } else if readings.src.is_answer() && readings.dst.is_answer() {
            TopologyCertainty::Known
        } else {
            TopologyCertainty::Unconfirmed
        };

    let primary = primary.filter(|_| certainty != TopologyCertainty::SplitBrain);
    ClusterTopology {
        pair,
        readings,
        known,
        dismissed,
        current,
        primary,
        certainty,
    }
}

/// Returns the primary of a timeline; `None` if that is a third site.
fn locate(
    pair: &SitePair,
    readings: &BySite<SiteRecordReading>,
    claims: &[PrimaryClaim],
    timeline: TimelineId,
) -> Option<ConfiguredSite> {
    let role = |site: ConfiguredSite| {
        let record = readings[site].record()?;
        (record.timeline().id() == timeline).then_some(record.role)
    };
    let named = |claim: &PrimaryClaim| {
        let site = pair.find(&claim.primary)?;
        let denies = matches!(role(site), Some(SiteRole::Replica(_) | SiteRole::Demoted));
        (!denies || pair.site_at(claim.primary.address()) == Some(site)).then_some(site)
    };

    let by_itself = ConfiguredSite::BOTH
        .into_iter()
        .find(|site| matches!(role(*site), Some(SiteRole::Primary { .. })));
    by_itself.or_else(|| {
        claims
            .iter()
            .filter(|claim| claim.timeline.id() == timeline)
            .find_map(named)
    })
}

impl ClusterTopology {
    /// Returns how sure it is.
    pub fn certainty(&self) -> TopologyCertainty {
        self.certainty
    }

    /// Returns the primary; `None` in a split brain, and if the cluster has moved to a third site.
    pub fn primary(&self) -> Option<ConfiguredSite> {
        self.primary
    }

    /// Returns the current timeline, and where its primary is.
    pub fn current(&self) -> &PrimaryClaim {
        &self.known[self.current]
    }

    /// Returns the current timeline.
    pub fn timeline(&self) -> &Timeline {
        &self.current().timeline
    }

    /// Returns what a witness should remember: every timeline that counts.
    pub fn known(&self) -> &[PrimaryClaim] {
        &self.known
    }

    /// Returns every timeline that a new one must supersede.
    pub(crate) fn timelines(&self) -> impl Iterator<Item = &Timeline> {
        self.known
            .iter()
            .chain(&self.dismissed)
            .map(|claim| &claim.timeline)
    }

    /// Returns the sites.
    pub fn pair(&self) -> &SitePair {
        &self.pair
    }

    /// Returns what a site has answered.
    pub fn reading(&self, site: ConfiguredSite) -> &SiteRecordReading {
        &self.readings[site]
    }

    /// Returns the topology in which `site` answers with `reading` instead.
    #[must_use]
    pub fn with(&self, site: ConfiguredSite, reading: SiteRecordReading) -> Self {
        let mut readings = self.readings.clone();
        readings[site] = reading;
        resolve(ObservedSiteRecords {
            pair: self.pair.clone(),
            readings,
            witnesses: [&self.known[..], &self.dismissed].concat(),
        })
    }

    /// Returns the role that the record of `site` gives it on the current timeline.
    pub fn role(&self, site: ConfiguredSite) -> Option<SiteRole> {
        let record = self.readings[site].record()?;
        (record.timeline().id() == self.timeline().id()).then_some(record.role)
    }

    /// Whether a command has made `site` the primary, and it still is.
    pub fn is_promoted(&self, site: ConfiguredSite) -> bool {
        self.primary == Some(site) && self.timeline().fork().is_some()
    }

    /// Whether a pipeline may write to `site` without a `failback`.
    pub fn is_replica(&self, site: ConfiguredSite) -> bool {
        let own = self.readings[site].record().map(SiteRecord::role);
        if matches!(own, Some(SiteRole::Restoring { .. })) {
            return false;
        }
        if self.primary != Some(site.other()) {
            return site == ConfiguredSite::Dst && self.is_cascade();
        }

        match (site, self.role(site), self.timeline().fork()) {
            (_, Some(SiteRole::Replica(ReplicaEnrollmentKind::Failback)), _) => true,
            (ConfiguredSite::Src, ..) => false,
            (ConfiguredSite::Dst, Some(SiteRole::Replica(ReplicaEnrollmentKind::Copy)), _)
            | (ConfiguredSite::Dst, _, None) => true,
            // The operator has written the file since, to copy the new primary.
            (ConfiguredSite::Dst, _, Some(fork)) => {
                let is_new_site = fork.location.peer_address() != self.pair.addresses.dst
                    && !matches!(own, Some(SiteRole::Primary { .. } | SiteRole::Demoted));
                fork.location.site == ConfiguredSite::Dst || is_new_site
            }
        }
    }

    /// Returns the time to which the cluster went back when it left `site`, if `site` has followed no
    /// timeline since. Then it still has what the operator wanted to be rid of.
    pub fn rewound_from(&self, site: ConfiguredSite) -> Option<Timestamp> {
        let mut known: Vec<_> = self.known.iter().collect();
        known.sort_by_key(|claim| claim.timeline.number());
        let elsewhere = known
            .iter()
            .rev()
            .take_while(|claim| self.pair.find(&claim.primary) != Some(site));

        elsewhere
            .last()?
            .timeline
            .fork()?
            .rewound_to
            .filter(|_| !self.is_replica(site))
    }

    /// Whether `site` is a primary that has got a dump from before its timeline. It has no replica
    /// whose brake would notice, and nobody has accepted that.
    pub fn is_set_back(&self, site: ConfiguredSite) -> bool {
        let own = self.readings[site].record();

        self.is_promoted(site)
            && !matches!(self.role(site.other()), Some(SiteRole::Replica(_)))
            && (self.has_lost_record(site) || own.is_some_and(|own| own.set_back))
    }

    pub(crate) fn has_lost_record(&self, primary: ConfiguredSite) -> bool {
        match self.readings[primary] {
            SiteRecordReading::Record(_) => {
                !matches!(self.role(primary), Some(SiteRole::Primary { .. }))
            }
            // A source that was never promoted gets no record (P8).
            SiteRecordReading::Absent => self
                .timeline()
                .fork()
                .is_some_and(|fork| fork.cause != TimelineForkCause::Overwrite),
            SiteRecordReading::Unreachable | SiteRecordReading::Unreadable => false,
        }
    }

    /// Whether `src` is itself the replica of a third site, and `dst` may follow it.
    pub(crate) fn is_cascade(&self) -> bool {
        self.primary.is_none()
            && self.certainty != TopologyCertainty::SplitBrain
            && self.readings.dst.record().is_none()
            && (matches!(self.role(ConfiguredSite::Src), Some(SiteRole::Replica(_)))
                || self.readings.src == SiteRecordReading::Unreachable)
    }

    /// Returns which way the pipelines point. Their destination is what plain `promote` promotes.
    pub fn direction(&self) -> ReplicationDirection {
        let source = match self.primary {
            None => ConfiguredSite::Src,
            Some(primary) => {
                let has_replica = self.timeline().fork().is_none()
                    || self.is_replica(primary.other())
                    || self.role(primary) == Some(SiteRole::Primary { has_replica: true });
                if has_replica {
                    primary
                } else {
                    primary.other()
                }
            }
        };
        self.direction_from(source)
    }

    /// Returns the direction in which `source` is read.
    pub fn direction_from(&self, source: ConfiguredSite) -> ReplicationDirection {
        let is_seeded = self.role(source.other())
            == Some(SiteRole::Replica(ReplicaEnrollmentKind::Failback))
            || !self.is_replica(source.other());
        ReplicationDirection {
            source,
            timeline: self.timeline().id(),
            is_seeded,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::TimelineFork;

    /// The reader's file may have the sites swapped, and their addresses do not show that.
    #[test]
    fn a_replica_is_not_taken_for_a_primary_of_the_same_address() {
        let pair = SitePair {
            pipeline: "state".into(),
            addresses: BySite::from_fn(|_| "dynamodb teleport".into()),
        };
        let fork = TimelineFork {
            parent: TimelineId::INITIAL,
            rewound_to: None,
            began: Timestamp::UNIX_EPOCH,
            cause: TimelineForkCause::Promotion,
            location: pair.location(ConfiguredSite::Dst),
            cluster: None,
        };
        let claim = PrimaryClaim {
            timeline: Timeline::after([Timeline::INITIAL].iter(), TimelineId(7), fork),
            primary: pair.location(ConfiguredSite::Dst),
        };
        let replica = SiteRecord {
            role: SiteRole::Replica(ReplicaEnrollmentKind::Failback),
            set_back: false,
            claim,
        };

        let readings = BySite {
            src: SiteRecordReading::Unreachable,
            dst: Some(replica).into(),
        };
        let topology = resolve(ObservedSiteRecords {
            pair,
            readings,
            witnesses: Vec::new(),
        });
        assert_eq!(topology.primary(), None);
    }
}
