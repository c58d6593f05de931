//! Decides which part of its history the source may forget. Pure: does no I/O.
//!
//! Invariant: the source keeps everything that the journal does not durably hold, because a restart continues there.
//! With `AckPolicy::Sink`, the journal is only a cache that may be lost. So the source also keeps what any destination
//! lacks. There is one exception: if the source's history has reached half of its size limit, the source may forget
//! everything that the journal has. Destinations that are behind then read the journal.

use std::collections::BTreeMap;

use driftless_core::model::Checkpoint;

/// The point at which driftless acknowledges a change, so that the source may discard it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPolicy {
    /// After every destination has the change.
    Sink,
    /// After the journal has the change. For a capture, which has no destination.
    Journal,
}

/// Tracks the checkpoint of each destination, to compute how much history the source may discard.
#[derive(Debug)]
pub(crate) struct SourceReleaseTracker {
    ack: AckPolicy,
    /// The checkpoint of each destination; `None` until it reports.
    sinks: BTreeMap<String, Option<Checkpoint>>,
    /// Whether the history that the source keeps has reached half of its size limit.
    pub is_near_limit: bool,
}

impl SourceReleaseTracker {
    /// Creates the state for the destinations `sinks`, whose checkpoints are not known yet.
    pub(crate) fn new<'n>(ack: AckPolicy, sinks: impl IntoIterator<Item = &'n str>) -> Self {
        let sinks = sinks
            .into_iter()
            .map(|name| (name.to_owned(), None))
            .collect();
        Self {
            ack,
            sinks,
            is_near_limit: false,
        }
    }

    /// Notes that the destination `name` has everything up to `upto`.
    pub(crate) fn set_checkpoint(&mut self, name: &str, upto: &Checkpoint) {
        // Replace the whole checkpoint, so that partitions which the destination has forgotten disappear here, too.
        self.sinks.insert(name.to_owned(), Some(upto.clone()));
    }

    /// Returns the destinations that have reported, and their checkpoints.
    pub(crate) fn sinks(&self) -> impl Iterator<Item = (&str, &Checkpoint)> {
        self.sinks
            .iter()
            .filter_map(|(name, upto)| Some((name.as_str(), upto.as_ref()?)))
    }

    /// Returns the positions up to which the source may forget its history. `durable` is the journal's durable end. If
    /// a partition is missing from the result, the source must keep that partition's whole history.
    pub(crate) fn upto(&self, durable: &Checkpoint) -> Checkpoint {
        if self.ack == AckPolicy::Journal || self.is_near_limit {
            return durable.clone();
        }
        let Some(sinks) = self
            .sinks
            .values()
            .map(Option::as_ref)
            .collect::<Option<Vec<_>>>()
        else {
            return Checkpoint::default();
        };
        Checkpoint::meet(sinks.into_iter().chain([durable]))
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{PartitionId, Position};

    use super::*;

    fn at(place: &str) -> Checkpoint {
        [(PartitionId::new("p"), Position::at(place))]
            .into_iter()
            .collect()
    }

    #[test]
    fn source_keeps_what_the_slowest_sink_or_the_journal_lacks() {
        let mut releases = SourceReleaseTracker::new(AckPolicy::Sink, ["a", "b"]);
        releases.set_checkpoint("a", &at("9"));
        assert_eq!(
            releases.upto(&at("5")),
            Checkpoint::default(),
            "the source keeps everything until b has reported"
        );
        releases.set_checkpoint("b", &at("3"));
        assert_eq!(releases.upto(&at("5")), at("3"));
        releases.set_checkpoint("b", &at("9"));
        assert_eq!(
            releases.upto(&at("5")),
            at("5"),
            "after a restart, the journal continues from its own end"
        );
    }

    #[test]
    fn strained_source_is_released_up_to_the_journal() {
        let mut releases = SourceReleaseTracker::new(AckPolicy::Journal, ["a"]);
        assert_eq!(releases.upto(&at("5")), at("5"));
        releases = SourceReleaseTracker::new(AckPolicy::Sink, ["a"]);
        releases.set_checkpoint("a", &at("3"));
        releases.is_near_limit = true;
        assert_eq!(releases.upto(&at("5")), at("5"));
        releases.is_near_limit = false;
        assert_eq!(releases.upto(&at("5")), at("3"));
    }
}
