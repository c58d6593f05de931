//! The backup, and how its writer records damage in the manifest. It follows `src/backup/damage_decision.rs`.

use crate::history::{ModelHistory, ModelHold, ModelTime, NumberSet, StateNumber};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelBackup {
    /// The states whose times are right.
    pub history: ModelHistory,
    /// The time of the newest entry of the chain, which may be wrong.
    pub complete: ModelTime,
    pub accepted: Option<ModelTime>,
    pub hold: Option<ModelHold>,
    pub is_in_replica: bool,
}

/// What the writer of a backup knows beside its journal.
pub struct ShippingContext {
    /// The changes that the brake recognises as damage.
    pub damage: NumberSet,
    pub resumed: Option<ModelTime>,
    pub replica: Option<ReplicaReport>,
}

pub struct ReplicaReport {
    pub applied: ModelTime,
    pub consent: Option<ModelTime>,
    pub hold: Option<ModelHold>,
}

impl ReplicaReport {
    /// Whether its consent was given for `hold`, although that ends later. The item counts show whether more `damage`
    /// has followed.
    pub fn covers(&self, hold: ModelHold, damage: NumberSet) -> bool {
        self.consent.is_some_and(|consent| {
            let later = hold.changes().without(NumberSet::up_to(consent.state()));
            hold.before.unwrap_or(hold.since) <= consent
                && hold.since <= self.applied
                && later.intersect(damage).is_empty()
        })
    }
}

impl ModelBackup {
    pub fn new() -> Self {
        Self {
            history: ModelHistory::from_snapshot(0),
            complete: ModelTime::during(0),
            accepted: Some(ModelTime::during(0)),
            hold: None,
            is_in_replica: false,
        }
    }

    /// Adds `journal`, which has no older end than the backup.
    pub fn ship(&mut self, journal: ModelHistory, context: &ShippingContext) {
        let replica = context.replica.as_ref();
        let complete = ModelTime::during(journal.last());
        self.distrust_future();

        let consent = replica.filter(|_| !self.is_in_replica);
        let passed = self.accepted.max(context.resumed);
        let passed = passed.max(consent.and_then(|replica| replica.consent));

        // Another writer may have seen a good state within a gap of this journal.
        let good = self.accepted.max(self.hold.and_then(|hold| hold.before));
        let is_outdated = |trip: &ModelHold| trip.before < good && good < Some(trip.since);
        let own = journal
            .disasters(context.damage)
            .filter(|trip| Some(trip.since) > passed && !is_outdated(trip))
            .reduce(ModelHold::merge);
        let known = self
            .hold
            .filter(|known| own.is_none() || known.is_behind_gap || known.before >= passed);
        let snapshot = journal.snapshots().iter().next_back().unwrap();
        let unseen = self.find_loss(ModelTime::during(snapshot), context.damage);

        let all = [known, unseen, own].into_iter().flatten();
        self.hold = all
            .filter(|hold| Some(hold.since) > passed)
            .reduce(ModelHold::merge);
        self.is_in_replica &= self.hold.is_some();
        self.history.states.extend(journal.states);
        self.history.followed.extend(journal.followed);
        self.complete = complete;

        let Some(replica) = replica else {
            if self.hold.is_none() {
                self.accepted = Some(complete);
            }
            self.accepted = self.accepted.max(context.resumed);
            return;
        };
        if !self.is_in_replica {
            self.hold
                .take_if(|hold| replica.covers(*hold, context.damage));
            match self.hold {
                Some(hold) => {
                    self.is_in_replica = replica.hold.is_none() && replica.applied > hold.since;
                }
                None => self.accepted = Some(replica.applied.min(complete)),
            }
        }
        let both = self.hold.into_iter().chain(replica.hold);
        self.hold = both.reduce(ModelHold::merge);
    }

    /// Adds a snapshot on demand, which a clock has dated `time`.
    pub fn add_snapshot(&mut self, time: ModelTime, context: &ShippingContext) {
        self.distrust_future();
        let unseen = self.find_loss(time, context.damage);
        self.hold = self.hold.into_iter().chain(unseen).reduce(ModelHold::merge);
        self.complete = time;
        if !time.is_in_future() {
            self.history.states.insert(time.state());
        }
        if self.hold.is_none() && context.replica.is_none() {
            self.accepted = Some(time);
        }
    }

    /// Returns the state of the newest entry of the chain.
    pub fn last(&self) -> StateNumber {
        self.complete.state()
    }

    fn distrust_future(&mut self) {
        self.accepted = self.accepted.filter(|time| !time.is_in_future());
    }

    /// Compares the item counts in the manifest with those of a snapshot of that `time`.
    fn find_loss(&self, time: ModelTime, damage: NumberSet) -> Option<ModelHold> {
        let hold = ModelHold::between(self.complete, time);
        (!hold.changes().intersect(damage).is_empty()).then_some(hold)
    }
}
