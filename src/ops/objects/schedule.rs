//! Decides when a pipeline lists its objects, and up to which time its copy is complete. Pure.
//!
//! After a listing, the copy has every object that existed when the listing began. Audit events then *announce* each
//! new recording. So the copy stays complete as long as the pipeline misses no announcement.

use std::time::Duration;

use driftless_core::model::Micros;
use driftless_objects::layout::Layout;

const SECOND: Micros = 1_000_000;
/// A day in microseconds.
pub(super) const DAY: Micros = 86_400 * SECOND;

/// The progress in copying the recordings that audit events have announced. It is known only while the audit pipeline
/// follows its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Announced {
    /// A counter that grows whenever the pipeline may have missed announcements.
    pub(super) losses: u64,
    /// Every recording that was announced before this time is in the copy.
    pub(super) until: Option<Micros>,
}

/// Which objects a listing covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listing {
    /// All objects.
    Full,
    /// Athena's files of yesterday and today.
    Recent,
}

/// Decides when the next listing of one pipeline is due.
#[derive(Debug)]
pub(super) struct Schedule {
    layout: Layout,
    /// The longest time between two full listings.
    full_every: Micros,
    /// A listing is due when [`Schedule::complete`] is older than this.
    pub(super) max_age: Micros,
    /// When the last full listing of this process began, and [`Announced::losses`] at that time.
    listed: Option<(Micros, Option<u64>)>,
    /// The copy has every object that the source had at this time.
    pub(super) complete: Option<Micros>,
}

impl Schedule {
    /// Returns the schedule of a process that has not listed yet.
    pub(super) fn new(layout: Layout, list_every: Option<Duration>) -> Self {
        let every = list_every.map(|every| Micros::try_from(every.as_micros()).unwrap_or(Micros::MAX));
        let max_age = match layout {
            Layout::AuditLog => every.unwrap_or(SECOND),
            // Teleport writes a file every minute.
            Layout::Athena => (30 * SECOND).min(every.unwrap_or(DAY)),
            Layout::Recordings | Layout::Raw | Layout::Backup => every.unwrap_or(600 * SECOND),
        };
        // An event that reaches Athena late goes into the folder of an earlier day.
        let full_every = every.unwrap_or(if layout == Layout::Athena { DAY / 24 } else { DAY });
        Self { layout, full_every, max_age, listed: None, complete: None }
    }

    /// Returns whether the pipeline has received every announcement since the last full listing began.
    pub(super) fn is_covered(&self, announced: Option<Announced>) -> bool {
        announced.is_some_and(|announced| self.listed.is_some_and(|(_, losses)| losses == Some(announced.losses)))
    }

    /// Makes the next listing a full one, and due at once. Call it after a repair. Also call it while this process
    /// stands by, because it then misses announcements.
    pub(super) fn force_full_listing(&mut self) {
        self.listed = None;
    }

    /// Advances [`Schedule::complete`] to [`Announced::until`], if no announcement was missed.
    pub(super) fn follow(&mut self, announced: Option<Announced>) {
        if self.is_covered(announced) {
            self.complete = self.complete.max(announced.and_then(|announced| announced.until));
        }
    }

    /// Returns the listing that is due now.
    pub(super) fn due(&self, now: Micros, announced: Option<Announced>) -> Option<Listing> {
        // The clock may be set back.
        let is_older = |at: Option<Micros>, age| at.is_none_or(|at| (now - at).abs() >= age);
        let has_missed = announced.is_some() && !self.is_covered(announced);
        if has_missed || is_older(self.listed.map(|(at, _)| at), self.full_every) {
            return Some(Listing::Full);
        }
        let listing = if self.layout == Layout::Athena { Listing::Recent } else { Listing::Full };
        is_older(self.complete, self.max_age).then_some(listing)
    }

    /// Records a successful listing that began at `begun`. `announced` is the state of the announcements at that time.
    pub(super) fn finish(&mut self, listing: Listing, begun: Micros, announced: Option<Announced>) {
        if listing == Listing::Full {
            self.listed = Some((begun, announced.map(|announced| announced.losses)));
        }
        self.complete = Some(begun);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announced(losses: u64, until: Micros) -> Option<Announced> {
        Some(Announced { losses, until: Some(until) })
    }

    #[test]
    fn announcements_replace_all_listings_but_the_daily_one() {
        let mut schedule = Schedule::new(Layout::Recordings, None);
        schedule.complete = Some(-5);
        schedule.follow(announced(0, -1));
        assert_eq!(schedule.complete, Some(-5), "the last process may have lost announcements");
        assert_eq!(schedule.due(0, announced(0, 0)), Some(Listing::Full));
        schedule.finish(Listing::Full, 0, announced(0, 0));
        schedule.follow(announced(0, DAY - 1));
        assert_eq!((schedule.complete, schedule.due(DAY - 1, announced(0, DAY - 1))), (Some(DAY - 1), None));
        assert_eq!(schedule.due(DAY, announced(0, DAY)), Some(Listing::Full));
    }

    #[test]
    fn missed_or_stalled_announcements_cause_a_listing() {
        let mut schedule = Schedule::new(Layout::Recordings, None);
        schedule.finish(Listing::Full, 0, None);
        assert_eq!([schedule.due(1, None), schedule.due(1, announced(0, 1))], [None, Some(Listing::Full)]);
        schedule.finish(Listing::Full, 1, announced(0, 1));
        schedule.follow(announced(1, 9));
        assert_eq!((schedule.complete, schedule.due(9, announced(1, 9))), (Some(1), Some(Listing::Full)));
        assert_eq!(schedule.due(601 * SECOND, announced(0, 1)), Some(Listing::Full));
    }

    #[test]
    fn athena_lists_its_newest_days_between_two_full_listings() {
        let mut schedule = Schedule::new(Layout::Athena, None);
        schedule.finish(Listing::Full, 0, None);
        assert_eq!([29 * SECOND, 30 * SECOND].map(|now| schedule.due(now, None)), [None, Some(Listing::Recent)]);
        schedule.finish(Listing::Recent, DAY / 24 - 1, None);
        assert_eq!(schedule.due(DAY / 24, None), Some(Listing::Full));
    }
}
