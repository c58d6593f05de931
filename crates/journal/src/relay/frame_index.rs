//! Maps a destination's checkpoint to the first journal frame that the destination still needs. Pure: does no I/O.
//!
//! Each entry of the index holds a frame's sequence number and the checkpoint at the end of that frame. A destination
//! that has reached this checkpoint needs only later frames. Invariant: a lookup never skips a frame that the
//! destination needs. It may return an earlier frame than necessary, because only some frames have an entry.

use driftless_core::model::{Checkpoint, PartitionId};

/// LIMIT: entries of the index. Beyond this number, the index drops every second entry.
const MOST: usize = 512;

/// A sparse index of a journal, oldest first. Each entry is (checkpoint at the end of a frame, the frame's sequence).
#[derive(Debug, Default)]
pub(crate) struct FrameIndex(Vec<(Checkpoint, u64)>);

impl FrameIndex {
    /// Remembers that the partitions are at `reached` at the end of the frame `sequence`.
    pub(crate) fn note(&mut self, reached: &Checkpoint, sequence: u64) {
        let at = self.0.partition_point(|(_, known)| *known < sequence);
        if self.0.get(at).is_some_and(|(_, known)| *known == sequence) {
            return;
        }
        self.0.insert(at, (reached.clone(), sequence));
        if self.0.len() > MOST {
            let mut odd = false;
            self.0.retain(|_| {
                odd = !odd;
                odd
            });
        }
    }

    /// Removes the partitions `gone` from all entries. Otherwise a destination whose checkpoint no longer lists these
    /// partitions would seem to be behind every entry.
    pub(crate) fn forget(&mut self, gone: &[PartitionId]) {
        for (reached, _) in &mut self.0 {
            reached.retain(|partition| !gone.contains(partition));
        }
    }

    /// Returns the first frame that a destination needs if it has everything up to `upto`. Returns `None` if the
    /// destination has not reached any entry.
    pub(crate) fn needs(&self, upto: &Checkpoint) -> Option<u64> {
        self.0
            .iter()
            .rev()
            .find(|(reached, _)| upto.covers(reached))
            .map(|(_, sequence)| sequence + 1)
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::Position;

    use super::*;

    fn at(place: usize) -> Checkpoint {
        [(PartitionId::new("p"), Position::at(format!("{place:08}")))]
            .into_iter()
            .collect()
    }

    #[test]
    fn sink_needs_the_frames_after_its_last_passed_position() {
        let mut index = FrameIndex::default();
        assert_eq!(index.needs(&at(9)), None);
        index.note(&at(3), 10);
        index.note(&at(6), 20);
        assert_eq!(index.needs(&at(2)), None);
        assert_eq!(index.needs(&at(3)), Some(11));
        assert_eq!(index.needs(&at(5)), Some(11));
        assert_eq!(index.needs(&at(7)), Some(21));
        // A follower that is behind has read past an older position.
        index.note(&at(5), 15);
        assert_eq!(index.needs(&at(4)), Some(11));
        assert_eq!(index.needs(&at(5)), Some(16));
        assert_eq!(index.needs(&at(7)), Some(21));
    }

    #[test]
    fn forgotten_partition_holds_back_no_frames() {
        let mut index = FrameIndex::default();
        let ended = PartitionId::new("a");
        let mut with = at(3);
        with.advance(&ended, &Position::End);
        index.note(&with, 10);
        assert_eq!(index.needs(&at(4)), None);
        index.forget(&[ended]);
        assert_eq!(index.needs(&at(4)), Some(11));
    }

    #[test]
    fn long_trail_stays_small_and_skips_no_needed_frame() {
        let mut index = FrameIndex::default();
        for place in 0..10_000 {
            index.note(&at(place), place as u64);
        }
        assert!(index.0.len() <= MOST);
        for place in [0, 17, 4000, 9999] {
            let needs = index.needs(&at(place)).unwrap();
            assert!(needs <= place as u64 + 1, "{needs} for {place}");
        }
        assert_eq!(index.needs(&at(9999)), Some(10_000));
        let before = index.needs(&at(17));
        for _ in 0..10_000 {
            index.note(&at(9999), 9999);
        }
        assert_eq!(
            index.needs(&at(17)),
            before,
            "repeated positions displace no older ones"
        );
    }
}
