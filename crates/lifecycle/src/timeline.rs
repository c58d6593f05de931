//! Timelines, as in PostgreSQL: each promotion and each restore begins a new history.
//!
//! Invariant: a timeline wins only over those that it names. Neither a clock nor its number
//! decides, because two operators who cannot see each other would both have the latest.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::earlier_promotion;
use crate::site_identity::SiteReference;
use crate::timeline_ancestry::TimelineForkPoint;

/// LIMIT: earlier forks that a timeline remembers. Each takes 130 bytes in every manifest of a backup.
const FORKS_KEPT: usize = 24;

/// The random id of a timeline. Shown as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TimelineId(pub u64);

impl TimelineId {
    /// Timeline 1, on which every source begins.
    pub const INITIAL: Self = Self(0);
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One history of a cluster, with one primary. It never changes.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
pub struct Timeline {
    id: TimelineId,
    number: u64,
    fork: Option<TimelineFork>,
    /// Transitive. Grows by about 20 bytes with each promotion.
    supersedes: BTreeSet<TimelineId>,
    /// How the last of those began, as in a history file of PostgreSQL. No decision reads it, and it
    /// is no part of the timeline's identity.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier_forks: Vec<TimelineForkPoint>,
}

impl PartialEq for Timeline {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Hash for Timeline {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

/// How a timeline began.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TimelineFork {
    /// The timeline from which its first state came.
    pub parent: TimelineId,
    /// The time of that state, if it was not the newest one to be had.
    pub rewound_to: Option<Timestamp>,
    /// When the command ran, by its machine's clock.
    pub began: Timestamp,
    /// The command.
    pub cause: TimelineForkCause,
    /// The new primary, in the file of that command.
    pub location: SiteReference,
    /// The id of the Teleport cluster; `None` for other data.
    pub cluster: Option<String>,
}

/// The command that began a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TimelineForkCause {
    /// `promote`.
    Promotion,
    /// `restore`.
    Restore,
    /// A copy with `--overwrite-live-cluster`, which has undone one of these.
    Overwrite,
}

impl Timeline {
    /// The timeline of a source that was never promoted.
    pub const INITIAL: Self = Self {
        id: TimelineId::INITIAL,
        number: 1,
        fork: None,
        supersedes: BTreeSet::new(),
        earlier_forks: Vec::new(),
    };

    /// Begins a timeline that supersedes all that are `known`, and all that these supersede.
    pub(crate) fn after<'t>(
        known: impl Iterator<Item = &'t Self>,
        id: TimelineId,
        fork: TimelineFork,
    ) -> Self {
        let mut number = Self::INITIAL.number;
        let mut supersedes = BTreeSet::from([TimelineId::INITIAL]);
        let mut forks = BTreeSet::new();
        for earlier in known {
            number = number.max(earlier.number);
            supersedes.insert(earlier.id);
            supersedes.extend(&earlier.supersedes);
            forks.extend(earlier.fork_points());
        }
        assert!(!supersedes.contains(&id), "a new timeline has a new id");

        Self {
            id,
            number: number.saturating_add(1),
            fork: Some(fork),
            supersedes,
            earlier_forks: forks.into_iter().rev().take(FORKS_KEPT).collect(),
        }
    }

    /// Returns its id.
    pub fn id(&self) -> TimelineId {
        self.id
    }

    /// Returns its number, which is for people: two timelines may have the same.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns how it began; `None` for [`Timeline::INITIAL`].
    pub fn fork(&self) -> Option<&TimelineFork> {
        self.fork.as_ref()
    }

    /// Whether this timeline was begun in the knowledge of `other`, and so replaces it.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.supersedes.contains(&other.id) || earlier_promotion::is_later(self, other)
    }

    /// Whether this is the timeline `id`, or supersedes it.
    pub fn knows(&self, id: TimelineId) -> bool {
        self.id == id || self.supersedes.contains(&id)
    }

    /// Forgets how earlier timelines began, to save room.
    pub fn drop_earlier_forks(&mut self) {
        self.earlier_forks.clear();
    }

    /// Returns how this timeline and the last ones before it began.
    pub(crate) fn fork_points(&self) -> impl Iterator<Item = TimelineForkPoint> {
        let own = self.fork.as_ref().map(|fork| TimelineForkPoint {
            number: self.number,
            id: self.id,
            parent: fork.parent,
            began: fork.began,
            rewound_to: fork.rewound_to,
        });
        own.into_iter().chain(self.earlier_forks.iter().copied())
    }

    fn identity(&self) -> impl Eq + Hash {
        (self.id, self.number, &self.fork, &self.supersedes)
    }
}
