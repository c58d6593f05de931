//! Decides when a pipeline lists its objects. Pure.
//!
//! Only a listing shows that the replica is complete. Audit events make most recordings arrive sooner, but Teleport
//! also uploads some without an event.

use std::time::Duration;

use driftless_objects::object_layout::ObjectLayout;

/// The time between two listings for each object. So listings cost the same for most buckets: about $3 a month in S3.
const PER_OBJECT: Duration = Duration::from_millis(10);
/// LIMIT: the longest time between two listings.
const LONGEST: Duration = Duration::from_secs(600);
/// An event that reaches Athena late goes into the folder of an earlier day.
const ALL_OF_ATHENA: Duration = Duration::from_secs(3_600);

/// The times between two listings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObjectListingSchedule {
    /// Of all objects.
    pub(crate) full: Duration,
    /// Of any kind. Between two full listings, those of Athena cover yesterday and today.
    pub(crate) any: Duration,
}

impl ObjectListingSchedule {
    /// Returns the schedule for a source with this many `objects`.
    pub(crate) fn new(
        layout: ObjectLayout,
        list_every: Option<Duration>,
        shortest: Duration,
        objects: u64,
    ) -> Self {
        if layout == ObjectLayout::Athena {
            let full = list_every.unwrap_or(ALL_OF_ATHENA);
            return Self {
                full,
                any: full.min(shortest),
            };
        }
        let usual = (PER_OBJECT * u32::try_from(objects).unwrap_or(u32::MAX))
            .min(LONGEST)
            .max(shortest);
        let every = list_every.unwrap_or(usual);
        Self {
            full: every,
            any: every,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_source_is_listed_less_often() {
        let seconds = |layout, objects| {
            let ObjectListingSchedule { full, any } =
                ObjectListingSchedule::new(layout, None, Duration::from_secs(20), objects);
            (full.as_secs(), any.as_secs())
        };
        assert_eq!(
            [0, 10_000, u64::MAX].map(|objects| seconds(ObjectLayout::Recordings, objects).0),
            [20, 100, 600]
        );
        assert_eq!(seconds(ObjectLayout::Athena, 10_000), (3_600, 20));
    }
}
