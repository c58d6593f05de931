//! Time in the model, and which states a journal or a backup has.
//!
//! State n is the source after n changes. Change n is committed at second 10n, and whoever reads state n does so at
//! second 10n + 5.

use driftless_core::model::{BrakeHold, DetectedDamage};
use jiff::Timestamp;

/// The number of a state, and of the change that leads to it.
pub type StateNumber = u8;

/// What a clock that is ahead adds to each time, in seconds.
const CLOCK_ERROR: i16 = 1000;

/// A time in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModelTime(i16);

impl ModelTime {
    pub fn of_change(change: StateNumber) -> Self {
        Self(10 * i16::from(change))
    }

    pub fn before_change(change: StateNumber) -> Self {
        Self(Self::of_change(change).0 - 1)
    }

    pub fn of_trip(state: StateNumber) -> Self {
        Self(Self::of_change(state).0 + 2)
    }

    pub fn of_consent(state: StateNumber) -> Self {
        Self(Self::of_change(state).0 + 3)
    }

    pub fn during(state: StateNumber) -> Self {
        Self(Self::of_change(state).0 + 5)
    }

    pub fn on_wrong_clock(self) -> Self {
        Self(self.0 + CLOCK_ERROR)
    }

    pub fn is_in_future(self) -> bool {
        self.0 >= CLOCK_ERROR
    }

    /// Returns the state that the source really had when a clock showed this time.
    pub fn state(self) -> StateNumber {
        StateNumber::try_from(self.0 % CLOCK_ERROR / 10).unwrap()
    }
}

impl From<ModelTime> for Timestamp {
    fn from(time: ModelTime) -> Self {
        Self::from_second(time.0.into()).unwrap()
    }
}

impl From<Timestamp> for ModelTime {
    fn from(time: Timestamp) -> Self {
        Self(time.as_second().try_into().unwrap())
    }
}

/// A set of states or of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NumberSet(u8);

impl NumberSet {
    /// Returns the changes that lead from the state `from` to the state `to`.
    pub fn between(from: StateNumber, to: StateNumber) -> Self {
        Self::up_to(to).without(Self::up_to(from))
    }

    pub fn up_to(last: StateNumber) -> Self {
        Self((2 << last) - 1)
    }

    pub fn insert(&mut self, number: StateNumber) {
        self.0 |= 1 << number;
    }

    pub fn extend(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn contains(self, number: StateNumber) -> bool {
        self.0 & (1 << number) != 0
    }

    pub fn intersect(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl DoubleEndedIterator<Item = StateNumber> {
        (0..7).filter(move |number| self.contains(*number))
    }
}

/// The times of a [`BrakeHold`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelHold {
    pub before: Option<ModelTime>,
    pub since: ModelTime,
    /// Whether a replica has found it in a resync.
    pub is_behind_gap: bool,
}

impl ModelHold {
    pub fn between(before: ModelTime, since: ModelTime) -> Self {
        Self {
            before: Some(before),
            since,
            is_behind_gap: false,
        }
    }

    pub fn merge(self, other: Self) -> Self {
        Self {
            before: self.before.into_iter().chain(other.before).min(),
            since: self.since.max(other.since),
            is_behind_gap: self.is_behind_gap || other.is_behind_gap,
        }
    }

    /// Returns the changes among which its damage lies.
    pub fn changes(self) -> NumberSet {
        NumberSet::between(self.before.map_or(0, ModelTime::state), self.since.state())
    }
}

impl From<ModelHold> for BrakeHold {
    fn from(hold: ModelHold) -> Self {
        let purge = DetectedDamage::Deletions {
            class: String::new(),
            deleted: 12,
            of: 12,
        };
        Self {
            before: hold.before.map(Into::into),
            gap_in: hold.is_behind_gap.then_some(1),
            ..Self::new(purge, hold.since.into())
        }
    }
}

/// The states of a journal or a backup. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelHistory {
    pub states: NumberSet,
    /// The changes that it has from the change stream. Any other state is a snapshot.
    pub followed: NumberSet,
}

impl ModelHistory {
    pub fn from_snapshot(state: StateNumber) -> Self {
        let mut states = NumberSet::default();
        states.insert(state);
        Self {
            states,
            followed: NumberSet::default(),
        }
    }

    pub fn first(self) -> StateNumber {
        self.states.iter().next().unwrap()
    }

    pub fn last(self) -> StateNumber {
        self.states.iter().next_back().unwrap()
    }

    pub fn snapshots(self) -> NumberSet {
        self.states.without(self.followed)
    }

    /// Returns the last state to which changes lead from `state` without a gap.
    pub fn end_of_series(self, mut state: StateNumber) -> StateNumber {
        while self.followed.contains(state + 1) {
            state += 1;
        }
        state
    }

    /// Whether it knows the state at `time`.
    pub fn proves(self, time: ModelTime) -> bool {
        let state = time.state();
        let seen = ModelTime::during(state);
        self.states.contains(state)
            && (time >= seen || self.followed.contains(state))
            && (time <= seen || self.followed.contains(state + 1))
            && !time.is_in_future()
    }

    /// Returns the last time before `time` at which it has read a state.
    pub fn last_time_before(self, time: ModelTime) -> Option<ModelTime> {
        let mut times = self.states.iter().map(ModelTime::during);
        times.rfind(|seen| *seen < time)
    }

    /// Returns what the brake finds in it, if these changes are `damage`.
    pub fn disasters(self, damage: NumberSet) -> impl Iterator<Item = ModelHold> {
        let steps = self.states.iter().zip(self.states.iter().skip(1));
        steps
            .filter(move |(from, to)| !damage.intersect(NumberSet::between(*from, *to)).is_empty())
            .map(move |(from, to)| {
                if self.followed.contains(to) {
                    ModelHold::between(ModelTime::before_change(to), ModelTime::of_change(to))
                } else {
                    ModelHold::between(ModelTime::during(from), ModelTime::during(to))
                }
            })
    }
}
