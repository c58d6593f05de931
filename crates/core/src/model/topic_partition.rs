//! A *slice* is the set of keys that one partition of a topic holds.
//!
//! A pipeline that reads from a topic has one stream for each slice. These streams are *siblings*. They write to the
//! same destination, but never to the same key.

use std::fmt;

use super::bucket;

/// One of `count` slices. Each key belongs to exactly one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicPartition {
    /// Number of the slice, from 0.
    pub index: u16,
    /// Number of all slices, at least 1.
    pub count: u16,
}

impl TopicPartition {
    /// Returns the slice, out of `count`, that holds `key` of `table`. The hash covers the table's name, a zero byte
    /// and the key.
    pub fn of(table: &str, key: &[u8], count: u16) -> Self {
        Self {
            index: bucket(table.as_bytes().iter().chain(&[0]).chain(key), count.into()) as u16,
            count,
        }
    }

    /// Returns whether this slice holds `key` of `table`.
    pub fn holds(self, table: &str, key: &[u8]) -> bool {
        Self::of(table, key, self.count) == self
    }

    /// Returns the name of this slice's stream: `<pipeline>@<index>`. A pipeline's own name never contains `@`.
    pub fn name(self, pipeline: &str) -> String {
        format!("{pipeline}@{}", self.index)
    }

    /// Returns the name of the pipeline to which `name` belongs: the part before any `@`.
    pub fn pipeline(name: &str) -> &str {
        name.split_once('@').map_or(name, |(pipeline, _)| pipeline)
    }

    /// Returns whether both streams are slices of one pipeline.
    pub fn are_siblings(one: &str, other: &str) -> bool {
        one.contains('@') && other.contains('@') && Self::pipeline(one) == Self::pipeline(other)
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of {}", self.index, self.count)
    }
}

/// Which process of a group applies a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionAssignment {
    /// This process.
    Ours,
    /// Another process.
    Theirs,
    /// The consumer group has not answered; the text says why. A running stream may safely continue: if another process
    /// takes over, the destination refuses this process's commits.
    Unknown(String),
    /// This process has left the group.
    Left,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_in_the_slices_of_the_first_release() {
        let index = |table, key: &str| TopicPartition::of(table, key.as_bytes(), 8).index;
        assert_eq!(
            [
                index("", "/nodes/a"),
                index("", "/nodes/b"),
                index("public.t", "/nodes/a")
            ],
            [5, 4, 3]
        );
    }

    #[test]
    fn similar_keys_spread_evenly() {
        let mut counts = [0; 8];
        (0..8_000).for_each(|n| {
            counts[usize::from(TopicPartition::of("", format!("/k/{n}").as_bytes(), 8).index)] += 1
        });
        assert!(
            counts.iter().all(|count| (850..1_150).contains(count)),
            "{counts:?}"
        );
    }

    #[test]
    fn a_pipeline_without_slices_is_no_sibling() {
        assert!(TopicPartition::are_siblings("copy@0", "copy@7"));
        assert!(
            !TopicPartition::are_siblings("copy", "copy@7")
                && !TopicPartition::are_siblings("copy@0", "other@0")
        );
    }
}
