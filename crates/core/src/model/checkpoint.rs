//! A checkpoint: how far a stream or a source is, as a position in each partition.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::model::{CheckpointMarker, PartitionId, Position};

/// Maps partitions to positions. In a sink, everything at or before these positions is durable. In the head of a
/// source, the positions say how far the source has written. A partition that is missing is at its start.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Checkpoint(BTreeMap<PartitionId, Position>);

impl Checkpoint {
    /// Returns the position in a partition, or `Start` if the partition is missing.
    pub fn get(&self, partition: &PartitionId) -> &Position {
        self.0.get(partition).unwrap_or(&Position::Start)
    }

    /// Returns whether the partition is in the checkpoint, even if it is at `Start`.
    pub fn names(&self, partition: &PartitionId) -> bool {
        self.0.contains_key(partition)
    }

    /// Moves one partition forward to `to`. If the partition is already further, does nothing.
    pub fn advance(&mut self, partition: &PartitionId, to: &Position) {
        match self.0.get_mut(partition) {
            Some(at) if *at < *to => at.clone_from(to),
            Some(_) => {}
            None => drop(self.0.insert(partition.clone(), to.clone())),
        }
    }

    /// Moves each partition forward to its position in `other`. Partitions that are already further stay.
    pub fn merge(&mut self, other: &Self) {
        for (partition, position) in &other.0 {
            self.advance(partition, position);
        }
    }

    /// Removes the partitions for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&PartitionId) -> bool) {
        self.0.retain(|partition, _| keep(partition));
    }

    /// Returns only the source's partitions, without the engine's own entries, whose names begin with `!`.
    pub fn tail(&self) -> Self {
        self.iter()
            .filter(|(name, _)| !name.is_engine())
            .map(|(name, at)| (name.clone(), at.clone()))
            .collect()
    }

    /// Returns whether `self` has reached or passed the position of `other` in every partition.
    pub fn covers(&self, other: &Self) -> bool {
        other
            .0
            .iter()
            .all(|(partition, position)| self.get(partition) >= position)
    }

    /// Like [`Checkpoint::covers`], but skips a partition if it has ended in `other` and is missing from `self`. `self`
    /// may have finished and then forgotten that partition. The positions in the child partitions then show how far
    /// `self` is.
    pub fn covers_open_partitions(&self, other: &Self) -> bool {
        other.0.iter().all(|(partition, position)| {
            self.get(partition) >= position
                || (*position == Position::End && !self.names(partition))
        })
    }

    /// Returns whether `self` lies after `other` in a partition that both name.
    pub fn is_ahead_of(&self, other: &Self) -> bool {
        self.iter()
            .any(|(partition, at)| other.names(partition) && at > other.get(partition))
    }

    /// Returns the latest checkpoint that all given checkpoints have reached: the smallest position in each partition.
    pub fn meet<'a>(all: impl IntoIterator<Item = &'a Self> + Clone) -> Self {
        let mut met = Self::default();
        for one in all.clone() {
            for partition in one.0.keys() {
                if !met.names(partition) {
                    let least = all.clone().into_iter().map(|c| c.get(partition)).min();
                    met.0
                        .insert(partition.clone(), least.cloned().unwrap_or_default());
                }
            }
        }
        met
    }

    /// Returns the entries that the engine has added to this checkpoint, with their positions.
    pub fn entries(&self) -> impl Iterator<Item = (CheckpointMarker<'_>, &Position)> {
        self.0
            .iter()
            .filter_map(|(partition, position)| Some((CheckpointMarker::of(partition)?, position)))
    }

    /// Returns the source's lineage, if one is recorded.
    pub fn lineage(&self) -> Option<&str> {
        self.entries().find_map(|(entry, _)| match entry {
            CheckpointMarker::Lineage(text) => Some(text),
            _ => None,
        })
    }

    /// Returns whether a position of the source lies in the middle of a transaction.
    pub fn is_within_transaction(&self) -> bool {
        self.iter()
            .any(|(partition, at)| !partition.is_engine() && at.ordinal() > 0)
    }

    /// Returns the names in all entries of the kind [`CheckpointMarker::Stale`].
    pub fn stale_tables(&self) -> impl Iterator<Item = &str> {
        self.entries().filter_map(|(entry, _)| {
            if let CheckpointMarker::Stale(name) = entry {
                Some(name)
            } else {
                None
            }
        })
    }

    /// Returns all partitions with their positions, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&PartitionId, &Position)> {
        self.0.iter()
    }

    /// Returns whether the checkpoint has no partition.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of partitions.
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl FromIterator<(PartitionId, Position)> for Checkpoint {
    fn from_iter<I: IntoIterator<Item = (PartitionId, Position)>>(all: I) -> Self {
        Self(all.into_iter().collect())
    }
}

/// Writes the checkpoint for people: `partition position, …`.
impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (partition, position)) in self.0.iter().enumerate() {
            let comma = if i > 0 { ", " } else { "" };
            write!(f, "{comma}{partition} {position}")?;
        }
        Ok(())
    }
}

/// Writes a map from each partition to the text of its position.
impl Serialize for Checkpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(
            self.iter()
                .map(|(partition, at)| (partition.as_str(), at.to_string())),
        )
    }
}

impl<'de> Deserialize<'de> for Checkpoint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entry = |(partition, at): (String, String)| {
            Ok((
                PartitionId::new(partition),
                at.parse().map_err(de::Error::custom)?,
            ))
        };
        BTreeMap::deserialize(deserializer)?
            .into_iter()
            .map(entry)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn checkpoint() -> impl Strategy<Value = Checkpoint> {
        proptest::collection::btree_map(0u8..4, 0u8..5, 0..4).prop_map(|map| {
            map.into_iter()
                .map(|(p, n)| {
                    let position = match n {
                        0 => Position::Start,
                        4 => Position::End,
                        n => Position::at([n]),
                    };
                    (PartitionId::new(p.to_string()), position)
                })
                .collect()
        })
    }

    #[test]
    fn checkpoint_may_lack_a_forgotten_end() {
        let of = |all: &[(&str, Position)]| -> Checkpoint {
            all.iter()
                .map(|(name, at)| (PartitionId::new(*name), at.clone()))
                .collect()
        };
        let other = of(&[("a", Position::End), ("b", Position::at("3"))]);
        for (own, covers) in [
            (of(&[("b", Position::at("3"))]), true),
            (of(&[("b", Position::at("2"))]), false),
            (
                of(&[("a", Position::at("9")), ("b", Position::at("3"))]),
                false,
            ),
            (of(&[]), false),
        ] {
            assert_eq!(own.covers_open_partitions(&other), covers, "{own}");
            assert!(!own.covers(&other));
        }
    }

    proptest! {
        #[test]
        fn meet_is_commutative_idempotent_and_below_both(a in checkpoint(), b in checkpoint()) {
            let met = Checkpoint::meet([&a, &b]);
            prop_assert_eq!(&met, &Checkpoint::meet([&b, &a]));
            prop_assert!(a.covers(&met) && b.covers(&met));
            prop_assert_eq!(Checkpoint::meet([&a, &a]), a.clone());
        }

        #[test]
        fn a_checkpoint_never_moves_back(mut a in checkpoint(), b in checkpoint()) {
            let before = a.clone();
            a.merge(&b);
            prop_assert!(a.covers(&before) && a.covers(&b));
        }
    }
}
