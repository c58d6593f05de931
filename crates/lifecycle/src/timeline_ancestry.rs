//! Says which timeline has the cluster's state of a given time.
//!
//! ```text
//! 1 ────────┬╌╌╌╌╌╌╌╌╌╌┐            ╌╌ an abandoned branch
//!       rewound_to   began
//! 2         └──────────┴─────────▶
//! ```
//!
//! The *ancestry* of a timeline is its own span, its parent's up to the fork, and so on.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use driftless_core::error::{Error, Result};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::timeline::{Timeline, TimelineId};

/// The part of a [`crate::TimelineFork`] that later timelines remember. Ordered by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TimelineForkPoint {
    pub number: u64,
    pub id: TimelineId,
    pub parent: TimelineId,
    pub began: Timestamp,
    pub rewound_to: Option<Timestamp>,
}

/// A timeline as an operator names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimelineName {
    /// Its number.
    Number(u64),
    /// Its id, where two have the same number.
    Id(TimelineId),
}

/// The part of one timeline that belongs to an ancestry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineSpan {
    /// `None` for the time before the oldest fork that is remembered.
    pub timeline: Option<TimelineId>,
    /// Its first moment; `None` for the oldest span.
    pub from: Option<Timestamp>,
    /// Its last moment; `None` for the newest span.
    pub until: Option<Timestamp>,
    /// Set if an abandoned branch follows: when the next span begins.
    pub abandoned_until: Option<Timestamp>,
    /// Whether an operator has chosen the state at `until`, and not what a site happened to have.
    pub is_rewound: bool,
}

/// Why a request leads to no timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
enum TimelineLookupError {
    /// The cluster has gone back to before that time.
    Abandoned {
        /// The timeline on which it ran then.
        branch: TimelineName,
        /// The state to which it went back.
        rewound_to: Timestamp,
        /// When it did.
        began: Timestamp,
    },
    /// Each of these may be meant, as after a split brain.
    Ambiguous(Vec<TimelineName>),
    /// No known timeline has this name.
    Unknown(TimelineName),
}

/// All timelines that a reader knows of, and those whose ancestry it follows.
pub struct TimelineTree {
    forks: BTreeMap<TimelineId, TimelineForkPoint>,
    /// Never empty. Several in a split brain.
    tips: Vec<TimelineId>,
}

impl TimelineTree {
    /// Follows the `chosen` timeline, or else those of `known` that no other supersedes.
    ///
    /// # Errors
    /// Config, if none has the chosen name.
    pub fn new(known: &[Timeline], chosen: Option<TimelineName>) -> Result<Self> {
        let forks = known.iter().flat_map(Timeline::fork_points);
        let mut tree = Self {
            forks: forks.map(|fork| (fork.id, fork)).collect(),
            tips: Vec::new(),
        };

        let is_tip = |id: &TimelineId| match chosen {
            Some(TimelineName::Id(wanted)) => *id == wanted,
            Some(TimelineName::Number(wanted)) => tree.number(*id) == wanted,
            None => !Self::is_superseded(known, *id),
        };
        tree.tips = tree.ids().filter(is_tip).collect();
        if tree.tips.is_empty() {
            // Without a choice, only forged timelines can all supersede each other.
            return Err(chosen
                .map_or_else(|| tree.ambiguous(tree.ids()), TimelineLookupError::Unknown)
                .into_error());
        }
        Ok(tree)
    }

    /// Returns whether one of the `known` timelines supersedes the one with this `id`.
    pub fn is_superseded(known: &[Timeline], id: TimelineId) -> bool {
        known
            .iter()
            .any(|other| other.id() != id && other.knows(id))
    }

    /// Returns the spans that lead to the newest state, the oldest first.
    ///
    /// # Errors
    /// Config, if several timelines have a newest state.
    pub fn ancestry(&self) -> Result<Vec<TimelineSpan>> {
        match self.tips[..] {
            [tip] => Ok(self.ancestry_of(tip)),
            _ => Err(self.ambiguous(self.tips.iter().copied()).into_error()),
        }
    }

    /// Returns the span that has `time`; by default, the newest one.
    ///
    /// # Errors
    /// Config, if that time was abandoned, or if the sides of a split brain disagree about it.
    pub fn span_at(&self, time: Option<Timestamp>) -> Result<TimelineSpan> {
        let time = time.unwrap_or(Timestamp::MAX);
        let found = self.span_of(self.tips[0], time);
        let agrees = |tip: &TimelineId| {
            let timeline = |span: TimelineSpan| span.timeline;
            self.span_of(*tip, time).map(timeline) == found.clone().map(timeline)
        };

        if self.tips[1..].iter().all(agrees) {
            found.map_err(TimelineLookupError::into_error)
        } else {
            Err(self.ambiguous(self.tips.iter().copied()).into_error())
        }
    }

    /// Returns the timeline that had last begun at `time`, in whichever ancestry.
    pub fn newest_at(&self, time: Timestamp) -> TimelineName {
        let begun = self.forks.values().filter(|fork| fork.began <= time);
        self.name(begun.max().map_or(TimelineId::INITIAL, |fork| fork.id))
    }

    /// Returns the number of a timeline, or its id if that number would not find it.
    pub fn name(&self, id: TimelineId) -> TimelineName {
        let number = self.number(id);
        if self
            .ids()
            .filter(|other| self.number(*other) == number)
            .eq([id])
        {
            TimelineName::Number(number)
        } else {
            TimelineName::Id(id)
        }
    }

    fn span_of(
        &self,
        tip: TimelineId,
        time: Timestamp,
    ) -> Result<TimelineSpan, TimelineLookupError> {
        let mut spans = self.ancestry_of(tip).into_iter();
        let span = spans
            .rfind(|span| span.from <= Some(time))
            .expect("the oldest span has no beginning");

        match span.until.zip(span.abandoned_until) {
            // A history has whole microseconds.
            Some((rewound_to, began)) if time.as_microsecond() > rewound_to.as_microsecond() => {
                Err(TimelineLookupError::Abandoned {
                    branch: self.newest_at(time),
                    rewound_to,
                    began,
                })
            }
            _ => Ok(span),
        }
    }

    fn ancestry_of(&self, tip: TimelineId) -> Vec<TimelineSpan> {
        let mut unvisited = self.forks.clone();
        let mut spans = Vec::new();
        let mut id = tip;
        let mut span = TimelineSpan {
            timeline: None,
            from: None,
            until: None,
            abandoned_until: None,
            is_rewound: false,
        };

        while let Some(fork) = unvisited.remove(&id) {
            // A rewind may go back past a whole timeline.
            if span.abandoned_until.is_none() || Some(fork.began) <= span.until {
                spans.push(TimelineSpan {
                    timeline: Some(id),
                    from: Some(fork.began),
                    ..span
                });

                let left_at = fork.rewound_to.or(self.detour_before(&fork));
                span.until = left_at.or(Some(fork.began));
                span.abandoned_until = left_at.and(Some(fork.began));
                span.is_rewound = fork.rewound_to.is_some();
            }
            id = fork.parent;
        }

        span.timeline = (id == TimelineId::INITIAL).then_some(id);
        spans.push(span);
        spans.reverse();
        spans
    }

    /// Returns when the cluster had left the parent of `fork` for other timelines, if it had.
    fn detour_before(&self, fork: &TimelineForkPoint) -> Option<Timestamp> {
        let between = self.number(fork.parent).saturating_add(1)..fork.number;
        let skipped = self
            .forks
            .values()
            .filter(|other| between.contains(&other.number));
        skipped.map(|other| other.began).min()
    }

    fn ids(&self) -> impl Iterator<Item = TimelineId> {
        [TimelineId::INITIAL]
            .into_iter()
            .chain(self.forks.keys().copied())
    }

    fn number(&self, id: TimelineId) -> u64 {
        self.forks
            .get(&id)
            .map_or(Timeline::INITIAL.number(), |fork| fork.number)
    }

    fn ambiguous(&self, ids: impl Iterator<Item = TimelineId>) -> TimelineLookupError {
        TimelineLookupError::Ambiguous(ids.map(|id| self.name(id)).collect())
    }
}

impl fmt::Display for TimelineName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Id(id) => id.fmt(f),
        }
    }
}

impl FromStr for TimelineName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = match text.len() {
            16 => u64::from_str_radix(text, 16).map(|id| Self::Id(TimelineId(id))),
            _ => text.parse().map(Self::Number),
        };
        name.map_err(|_| "write its number, or its id of 16 hexadecimal digits")
    }
}

impl TimelineLookupError {
    /// Returns the error for an operator.
    fn into_error(self) -> Error {
        match self {
            Self::Abandoned {
                branch,
                rewound_to,
                began,
            } => Error::config(format!(
                "that time is on an abandoned branch: at {began:.0}, the cluster went back to {rewound_to}; \
                 give that time"
            ))
            .with_remedy(
                "To let `show` or `restore` read the branch, add",
                format!("--timeline {branch}"),
            ),
            Self::Ambiguous(names) => {
                let mut error = Error::config("a split brain has left several histories");
                for name in names {
                    error = error.with_remedy("To choose one, add", format!("--timeline {name}"));
                }
                error
            }
            Self::Unknown(name) => Error::config(format!("timeline {name} is unknown here"))
                .with_remedy("List the abandoned ones", "driftless history"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BySite, ConfiguredSite, SitePair, TimelineFork, TimelineForkCause};

    fn second(n: i64) -> Timestamp {
        Timestamp::from_second(n).unwrap()
    }

    /// Begins a timeline whose id is the second in which it `began`.
    fn fork(known: &Timeline, parent: u64, rewound_to: Option<i64>, began: i64) -> Timeline {
        let pair = SitePair {
            pipeline: "state".into(),
            addresses: BySite::from_fn(|site| site.to_string()),
        };
        let fork = TimelineFork {
            parent: TimelineId(parent),
            rewound_to: rewound_to.map(second),
            began: second(began),
            cause: TimelineForkCause::Restore,
            location: pair.location(ConfiguredSite::Dst),
            cluster: None,
        };
        Timeline::after([known].into_iter(), TimelineId(began.unsigned_abs()), fork)
    }

    fn answers(known: &[Timeline], chosen: Option<&str>, times: &[i64]) -> String {
        let tree = TimelineTree::new(known, chosen.map(|name| name.parse().unwrap())).unwrap();
        let answer = |time: &i64| match tree.span_at(Some(second(*time))) {
            Ok(span) => span.timeline.map_or("any".into(), |id| id.0.to_string()),
            Err(error) => match error.remedies() {
                [one] => one.command.replace("--timeline ", "branch-"),
                _ => "?".into(),
            },
        };
        times.iter().map(answer).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_newest_timeline_alone_knows_its_ancestry_and_its_branches() {
        let second = fork(&Timeline::INITIAL, 0, Some(5), 10);
        let known = [fork(&second, 10, None, 20)];
        assert_eq!(
            answers(&known, None, &[5, 6, 10, 19, 20]),
            "0 branch-1 10 10 20"
        );
        assert_eq!(answers(&known, Some("1"), &[6, 20]), "0 0");
        assert!(TimelineTree::new(&known, Some(TimelineName::Number(4))).is_err());
    }

    #[test]
    fn a_rewind_abandons_each_timeline_that_it_passes() {
        let second = fork(&Timeline::INITIAL, 0, None, 10);
        for parent in [0, 10] {
            let known = [fork(&second, parent, Some(5), 20)];
            assert_eq!(
                answers(&known, None, &[5, 6, 15, 20]),
                "0 branch-1 branch-2 20"
            );
        }
    }

    #[test]
    fn going_on_with_an_older_site_abandons_the_timelines_since() {
        let second = fork(&Timeline::INITIAL, 0, None, 10);
        assert_eq!(
            answers(&[fork(&second, 0, None, 20)], None, &[5, 15, 20]),
            "0 branch-2 20"
        );
    }

    #[test]
    fn a_split_brain_has_one_past_and_no_clock_chooses_its_present() {
        let known = [10, 20].map(|began| fork(&Timeline::INITIAL, 0, None, began));
        assert_eq!(answers(&known, None, &[5, 15, 25]), "0 ? ?");
        assert_eq!(answers(&known, Some("2"), &[25]), "?");
        assert_eq!(answers(&known, Some("000000000000000a"), &[25]), "10");
    }

    #[test]
    fn a_timeline_with_a_slow_clock_still_has_the_newest_state() {
        let second = fork(&Timeline::INITIAL, 0, None, 20);
        assert_eq!(
            answers(&[fork(&second, 20, None, 10), second], None, &[25]),
            "10"
        );
    }

    #[test]
    fn only_the_last_forks_are_remembered() {
        let next = |last: Timeline, began| fork(&last, last.id().0, None, began);
        let known = [(1..=100).fold(Timeline::INITIAL, next)];
        assert_eq!(answers(&known, None, &[75, 76]), "any 76");
    }
}
