//! The record that the brake leaves at a destination. Until an operator decides, no process applies the pipeline's
//! changes there.
//!
//! Consent has an object: a [`DamageAcceptance`] lists damage that the operator has seen, and the brake judges all else. It
//! ends at a position *and* at a number of items. A resync has no positions, and a source may deliver a backlog as one
//! transaction, whose changes all count from its beginning.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::model::{Checkpoint, PartitionId, Position};

/// Says why the changes of a pipeline are held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrakeHold {
    /// When the brake tripped.
    pub since: Timestamp,
    /// What has tripped it.
    pub damage: DetectedDamage,
    /// What else the same change, or the same resync, destroys.
    pub also: Vec<DetectedDamage>,
    /// How far the change stream was known when the brake tripped.
    pub through: Checkpoint,
    /// The last moment before the damage began, if the change stream has shown that.
    pub before: Option<Timestamp>,
    /// Set if the change stream cannot continue this generation of the replica, so that it needs a resync.
    pub gap_in: Option<u64>,
    /// Set once an operator has accepted the changes. The hold ends when the replica has caught up.
    pub accepted: Option<Box<DamageAcceptance>>,
    /// What was accepted before, and may not have reached the replica: one transaction can trip the brake twice.
    pub earlier: Vec<DamageAcceptance>,
}

/// What trips the brake. No text has a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DetectedDamage {
    /// Many items without expiry were deleted. For a large class, the numbers are estimates.
    Deletions {
        /// Their class or table; empty if the keys have none.
        class: String,
        /// How many were deleted when the brake tripped.
        deleted: u64,
        /// How many there were.
        of: u64,
    },
    /// The source is no longer what the replica was made from. The text follows "the source".
    Source(String),
    /// The source has gone back in time. The text has the sign.
    RolledBack(String),
    /// A primary without a replica has lost the record of its promotion, as with an older dump.
    LostPromotion,
    /// A promotion has begun to set the replica back to [`BrakeHold::before`].
    Rewind,
}

/// The damage that waits behind a hold, as a command has found it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldDamageBacklog {
    /// The worst damage of each kind, even if the source has recovered from it.
    pub damages: Vec<DetectedDamage>,
    /// What a resync would destroy now. `None` if the sides were not compared.
    pub removals: Option<Vec<DetectedDamage>>,
    /// The position up to which the command has looked.
    pub through: Checkpoint,
}

/// How many items a store had. With it, a reader without the earlier changes can tell what was lost since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreItemCounts {
    /// When it had them.
    pub at: Timestamp,
    /// The items without expiry, by class.
    pub classes: BTreeMap<String, u64>,
    /// The items without which there is no cluster.
    pub vital: usize,
}

impl StoreItemCounts {
    /// LIMIT: classes in a manifest or a checkpoint.
    const RECORDED_CLASSES: usize = 64;

    /// Returns the part that fits into a record: of more than 64 classes, the largest.
    #[must_use]
    pub fn bounded(self) -> Self {
        let mut classes = Vec::from_iter(self.classes);
        classes.sort_by_key(|(_, size)| Reverse(*size));
        classes.truncate(Self::RECORDED_CLASSES);
        Self {
            classes: classes.into_iter().collect(),
            ..self
        }
    }
}

/// How much an operator agrees to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsentScope {
    /// Only the damage that the hold names.
    Named,
    /// Also the damage that was shown to wait behind it.
    Shown,
}

/// What an operator has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageAcceptance {
    /// What the change stream may destroy.
    pub damages: Vec<DetectedDamage>,
    /// The position up to which it may.
    pub through: Checkpoint,
    /// What a resync may destroy.
    pub removals: Vec<DetectedDamage>,
    /// The end of the backlog that was shown. The next hold reaches at least so far.
    pub shown_through: Checkpoint,
    /// Whether the source may be empty, or another cluster.
    pub replaces: bool,
}

impl DetectedDamage {
    /// Whether both are about the same class, or are the same loss.
    pub fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Deletions { class, .. }, Self::Deletions { class: other, .. }) => class == other,
            _ => self == other,
        }
    }

    /// Returns how many items it deletes, and how many of their class it leaves. Zeros, unless it is a deletion.
    fn counts(&self) -> (u64, u64) {
        match self {
            Self::Deletions { deleted, of, .. } => (*deleted, of.saturating_sub(*deleted)),
            _ => (0, 0),
        }
    }

    /// Whether `other` is of the same kind, and leaves at least as many items.
    fn includes(&self, other: &Self) -> bool {
        self.is_same_kind(other) && self.counts().1 <= other.counts().1
    }
}

impl HeldDamageBacklog {
    /// Adds `damage`, unless as bad a one of its kind is known.
    pub fn note(&mut self, damage: DetectedDamage) {
        match self
            .damages
            .iter_mut()
            .find(|known| known.is_same_kind(&damage))
        {
            Some(known) if known.includes(&damage) => {}
            Some(known) => *known = damage,
            None => self.damages.push(damage),
        }
    }
}

impl BrakeHold {
    /// Creates a hold for damage of which the replica has nothing, and whose time is unknown.
    pub fn new(damage: DetectedDamage, since: Timestamp) -> Self {
        Self {
            since,
            damage,
            before: None,
            gap_in: None,
            accepted: None,
            also: Vec::new(),
            through: Checkpoint::default(),
            earlier: Vec::new(),
        }
    }

    /// Creates one hold for all `damages`; `None` if there are none.
    pub fn naming(damages: Vec<DetectedDamage>, since: Timestamp) -> Option<Self> {
        let mut damages = damages.into_iter();
        let first = Self::new(damages.next()?, since);
        Some(Self {
            also: damages.collect(),
            ..first
        })
    }

    /// Returns all damage that the hold names.
    pub fn named(&self) -> impl Iterator<Item = &DetectedDamage> {
        std::iter::once(&self.damage).chain(&self.also)
    }

    /// Whether both record the same trip of the brake, whatever was learned or decided since.
    pub fn is_same_trip(&self, other: &Self) -> bool {
        self.since == other.since && self.damage == other.damage
    }

    /// Returns what an operator accepts who has seen this hold and its `backlog`.
    pub fn acceptance(
        &self,
        backlog: &HeldDamageBacklog,
        consent: ConsentScope,
    ) -> DamageAcceptance {
        let named: Vec<_> = self.named().cloned().collect();
        let has_kind = |all: &[DetectedDamage], one: &DetectedDamage| {
            all.iter().any(|any| any.is_same_kind(one))
        };

        // The stream trips the brake at its threshold. Only the backlog says how large that deletion was.
        let is_agreed = |damage: &&DetectedDamage| match consent {
            ConsentScope::Named => self.gap_in.is_none() && has_kind(&named, damage),
            ConsentScope::Shown => true,
        };
        let mut damages = named.clone();
        damages.extend(backlog.damages.iter().filter(is_agreed).cloned());

        let mut through = self.through.clone();
        if self.gap_in.is_some() {
            // A source that went back uses its old positions again.
            through = backlog.through.clone();
        } else if consent == ConsentScope::Shown {
            through.merge(&backlog.through);
        }

        let removals = match (&backlog.removals, consent) {
            (Some(found), ConsentScope::Shown) => found.clone(),
            (Some(found), ConsentScope::Named) => named
                .into_iter()
                .filter(|one| has_kind(found, one))
                .collect(),
            (None, _) => named,
        };
        DamageAcceptance {
            damages,
            through,
            removals,
            shown_through: backlog.through.clone(),
            replaces: false,
        }
    }

    /// Returns this recorded hold with `acceptance`, if it is the one that was `shown`. Otherwise returns it unchanged.
    #[must_use]
    pub fn accept(mut self, shown: &Self, acceptance: &DamageAcceptance) -> Self {
        if self.is_same_trip(shown) {
            let previous = self.accepted.replace(Box::new(acceptance.clone()));
            self.earlier
                .extend(previous.map(|one| *one).filter(|one| one != acceptance));
        }
        self
    }

    /// Returns the hold to record for this trip, if the destination has the hold `known`. One that still waits stays.
    #[must_use]
    pub fn succeeding(mut self, known: Option<Self>) -> Self {
        let Some(known) = known else { return self };
        let Some(accepted) = known
            .accepted
            .as_ref()
            .filter(|_| !known.is_same_trip(&self))
        else {
            return known;
        };
        self.through.merge(&accepted.shown_through);
        self.earlier = known.acceptances().cloned().collect();
        if self.gap_in.is_some() {
            for acceptance in &mut self.earlier {
                acceptance.through = Checkpoint::default();
            }
        }
        self
    }

    /// Returns the acceptances in force: none while the hold waits.
    fn acceptances(&self) -> impl Iterator<Item = &DamageAcceptance> {
        self.accepted
            .iter()
            .flat_map(|last| self.earlier.iter().chain([&**last]))
    }

    /// Whether an operator has accepted the `damage` that the change at `position` of `partition` does.
    pub fn covers(
        &self,
        damage: &DetectedDamage,
        partition: &PartitionId,
        position: &Position,
    ) -> bool {
        self.acceptances()
            .filter(|acceptance| position <= acceptance.through.get(partition))
            .flat_map(|acceptance| &acceptance.damages)
            .any(|accepted| accepted.includes(damage))
    }

    /// Returns the part of a resync's `damage` that no operator has accepted.
    pub fn uncovered_removal(&self, damage: &DetectedDamage) -> Option<DetectedDamage> {
        let (deleted, left) = damage.counts();
        let beyond = |accepted: &DetectedDamage| {
            let (most_deleted, least_left) = accepted.counts();
            // After an interrupted resync, the replica already lacks some of the accepted items.
            let missing = least_left.saturating_sub(left).min(deleted);
            missing.max(deleted.saturating_sub(most_deleted))
        };
        let accepted = self
            .acceptances()
            .flat_map(|acceptance| &acceptance.removals);
        let unseen = accepted
            .filter(|one| one.is_same_kind(damage))
            .map(beyond)
            .min();
        match (unseen, damage) {
            (Some(0), _) => None,
            (Some(deleted), DetectedDamage::Deletions { class, .. }) => {
                Some(DetectedDamage::Deletions {
                    class: class.clone(),
                    deleted,
                    of: left + deleted,
                })
            }
            _ => Some(damage.clone()),
        }
    }

    /// Whether an operator has accepted that the source went back in time.
    pub fn covers_rollback(&self) -> bool {
        self.acceptances()
            .flat_map(|acceptance| &acceptance.damages)
            .any(|damage| matches!(damage, DetectedDamage::RolledBack(_)))
    }

    /// Whether an operator has accepted a source that is empty, or another cluster.
    pub fn covers_replacement(&self) -> bool {
        self.acceptances().any(|acceptance| acceptance.replaces)
    }

    /// Returns the named damage, in words that follow "because".
    pub fn cause(&self) -> String {
        DetectedDamage::describe(&Vec::from_iter(self.named()))
    }
}

/// Writes what is held, and the two choices. `{:#}` leaves these out.
impl fmt::Display for BrakeHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.since;
        let damage = self.cause();
        // Without the stream, driftless has only seen that the sides differ.
        let doubt = if self.before.is_none() {
            " (unless someone has changed the replica)"
        } else {
            ""
        };
        write!(
            f,
            "the brake holds all changes since {since:.0}, because {damage}{doubt}"
        )?;
        if f.alternate() {
            return Ok(());
        }

        write!(
            f,
            "; to fail over to the state before that, run `driftless promote --source-lost`. "
        )?;
        write!(f, "If it was intentional, run `driftless resume`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(class: &str, deleted: u64, of: u64) -> DetectedDamage {
        DetectedDamage::Deletions {
            class: class.into(),
            deleted,
            of,
        }
    }

    fn hold(damage: DetectedDamage) -> BrakeHold {
        BrakeHold::new(damage, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn only_the_hold_that_was_shown_is_accepted() {
        let shown = hold(lost("users", 30, 100));
        let acceptance = shown.acceptance(&HeldDamageBacklog::default(), ConsentScope::Shown);
        assert!(shown.clone().accept(&shown, &acceptance).accepted.is_some());
        assert!(
            hold(lost("roles", 30, 30))
                .accept(&shown, &acceptance)
                .accepted
                .is_none()
        );
    }

    #[test]
    fn a_trip_never_replaces_a_hold_that_waits() {
        let rewind = hold(DetectedDamage::Rewind);
        assert_eq!(
            hold(lost("users", 30, 100)).succeeding(Some(rewind.clone())),
            rewind
        );
    }

    #[test]
    fn an_interrupted_resync_does_not_get_its_allowance_twice() {
        let shown = hold(lost("users", 30, 100));
        let acceptance = shown.acceptance(&HeldDamageBacklog::default(), ConsentScope::Named);
        let accepted = shown.clone().accept(&shown, &acceptance);
        assert_eq!(accepted.uncovered_removal(&lost("users", 10, 80)), None);
        assert_eq!(
            accepted.uncovered_removal(&lost("users", 30, 80)),
            Some(lost("users", 20, 70))
        );
        assert!(!accepted.covers_rollback() && !accepted.covers_replacement());
    }
}
