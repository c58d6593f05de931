//! What the promotion of one replica does. Its steps read this, and its receipt only reports it. Pure.

use jiff::Timestamp;

/// The course of one promotion, as far as it is decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PromotionCourse {
    /// Whether the replica is the primary already.
    pub is_done: bool,
    /// Whether the source is trusted, and gives the replica its last changes.
    pub uses_source: bool,
    /// The time to which the replica goes back.
    pub rewinds_to: Option<Timestamp>,
    pub held: HeldChangesFate,
}

/// What becomes of the changes that the brake holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HeldChangesFate {
    #[default]
    NoHold,
    /// The operator must choose.
    Undecided,
    /// An operator has accepted them.
    Accepted,
    LeftOut,
}

impl PromotionCourse {
    /// Whether the replica gets the last changes that can be had.
    pub(super) fn catches_up(self) -> bool {
        self.rewinds_to.is_none() && !self.leaves_held_out()
    }

    pub(super) fn leaves_held_out(self) -> bool {
        self.held == HeldChangesFate::LeftOut
    }

    /// Whether the operator must choose what becomes of held changes.
    pub(super) fn awaits_choice(self) -> bool {
        !self.is_done && self.held == HeldChangesFate::Undecided
    }
}
