//! Writes and reads positions in the history of a cluster. A position is a revision. The name of the partition contains
//! the cluster's identity.
//!
//! A revision is a whole transaction, so a position is never inside a transaction. A lease renewal has no revision of
//! its own. So its position has two parts: the last revision, and the time at which the stream read the lease. All
//! numbers have a fixed width, so that byte order is the order of events. Pure.

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position, UnixMicros};

/// Returns the partition of the cluster with this identity.
pub(crate) fn partition(cluster: u64) -> PartitionId {
    PartitionId::new(format!("etcd/{cluster:016x}"))
}

/// Returns the revision in a checkpoint; `None` unless its pipeline follows etcd itself.
pub(crate) fn reached(checkpoint: &Checkpoint) -> Result<Option<i64>> {
    checkpoint
        .iter()
        .find(|(name, _)| name.as_str().starts_with("etcd/"))
        .map(|(_, at)| revision(at))
        .transpose()
}

/// Returns the position after a revision.
pub(crate) fn position(revision: i64) -> Position {
    Position::at(format!("{revision:019}"))
}

/// Returns the position of a lease renewal that was read at the time `at`. It sorts between `revision` and the next
/// revision.
pub(crate) fn between(revision: i64, at: UnixMicros) -> Position {
    Position::at(format!("{revision:019}+{at:019}"))
}

/// If `position` belongs to a lease renewal (see [`between`]), returns its time part. Otherwise returns 0.
pub(crate) fn time(position: &Position) -> UnixMicros {
    let text = position
        .boundary()
        .and_then(|text| std::str::from_utf8(text).ok());
    text.and_then(|text| text.split_once('+'))
        .and_then(|(_, at)| at.parse().ok())
        .unwrap_or(0)
}

/// Returns the revision of a position; 0 at the start.
pub(crate) fn revision(position: &Position) -> Result<i64> {
    let broken =
        || Error::corrupt("cannot read a position of an etcd cluster: it is not a revision");
    let text = position.boundary().ok_or_else(broken)?;
    if text.is_empty() {
        return Ok(0);
    }
    let text = std::str::from_utf8(text).map_err(|_| broken())?;
    let revision = text.split_once('+').map_or(text, |(revision, _)| revision);
    revision.parse().ok().filter(|n| *n >= 0).ok_or_else(broken)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn partition_names_and_positions_are_stable() {
        assert_eq!(
            partition(0xcdf8_1818_e32f_9c6d).as_str(),
            "etcd/cdf81818e32f9c6d"
        );
        assert_eq!(position(4711).to_string(), "@0000000000000004711");
        assert_eq!(
            between(4711, 5).to_string(),
            "@0000000000000004711+0000000000000000005"
        );
        assert_eq!(revision(&between(4711, 5)).unwrap(), 4711);
        assert_eq!(
            [
                time(&between(4711, 5)),
                time(&position(4711)),
                time(&Position::Start)
            ],
            [5, 0, 0]
        );
        assert_eq!(revision(&Position::Start).unwrap(), 0);
        assert!(revision(&Position::End).is_err());
        assert!(revision(&Position::at("x")).is_err());
        assert!(revision(&Position::at("-1")).is_err());
    }

    proptest! {
        #[test]
        fn positions_sort_by_revision(a in 0..i64::MAX, b in 0..i64::MAX) {
            prop_assert_eq!(position(a).cmp(&position(b)), a.cmp(&b));
            prop_assert_eq!(revision(&position(a)).unwrap(), a);
            prop_assert!(position(a) < between(a, b) && between(a, b) < position(a.saturating_add(1)));
            prop_assert_eq!(between(7, a).cmp(&between(7, b)), a.cmp(&b));
        }
    }
}
