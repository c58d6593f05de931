//! The index of a segment, with which a search of a week's history leaves its heartbeats unread.
//!
//! An index is a record in the first frame of the *next* segment. So it is checked, encrypted and removed like any
//! other record, and is never out of date. The last segment of a process has none, and is read whole.

use std::ops::Range;

use bincode::{BorrowDecode, Encode};
use driftless_core::error::Result;
use driftless_core::model::UnixMicros;

use crate::journal_records::{self, JournalRecord, SegmentTableRegistry};
use crate::record_codec::{checked_number, kind, put, take};
use crate::segment_reader::{SegmentReadResult, SegmentReader};
use crate::{JournalDisk, JournalKeyring};

/// LIMIT: fewer bytes are not worth a jump. This also bounds an index, to 4 096 stretches for 64 MiB.
const STRETCH_BYTES: u64 = 16 << 10;

/// Consecutive frames with nothing but heartbeats and the pages of a roll-up.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct QuietStretch {
    /// Their sequences.
    pub frames: Range<u64>,
    /// Their offsets in the segment.
    pub(crate) bytes: Range<u64>,
    /// Number of heartbeats.
    pub heartbeats: u64,
    /// The earliest commit time; 0 if none is known.
    pub earliest: UnixMicros,
    /// The latest one.
    pub latest: UnixMicros,
    /// Whether there are pages. A reader that has seen an earlier snapshot learns nothing from them.
    pub has_pages: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentIndex {
    /// Whether a clock went back within the segment, or at its beginning.
    pub(crate) has_clock_step: bool,
    pub(crate) stretches: Vec<QuietStretch>,
}

impl SegmentIndex {
    /// Adds the next quiet frame.
    pub(crate) fn add(&mut self, frame: QuietStretch) {
        match self.stretches.last_mut() {
            Some(last) if last.frames.end == frame.frames.start => {
                last.frames.end = frame.frames.end;
                last.bytes.end = frame.bytes.end;
                last.heartbeats += frame.heartbeats;
                last.has_pages |= frame.has_pages;
                last.latest = last.latest.max(frame.latest);

                let known = [last.earliest, frame.earliest]
                    .into_iter()
                    .filter(|at| *at != 0);
                last.earliest = known.min().unwrap_or(0);
            }
            _ => {
                self.stretches
                    .pop_if(|last| last.bytes.end - last.bytes.start < STRETCH_BYTES);
                self.stretches.push(frame);
            }
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(
            out,
            (
                kind::INDEX,
                self.has_clock_step,
                self.stretches.len() as u32,
            ),
        );
        self.stretches.iter().for_each(|stretch| put(out, stretch));
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Result<Self> {
        let (has_clock_step, count): (bool, u32) = take(bytes)?;
        let mut stretches = Vec::new();
        for _ in 0..count {
            let stretch: QuietStretch = take(bytes)?;
            checked_number(stretch.frames.end)?;
            stretches.push(stretch);
        }
        Ok(Self {
            has_clock_step,
            stretches,
        })
    }

    /// Reads the index of the segment before the one that begins at the frame `next`. Damage is left to the reader
    /// that gets there.
    pub(crate) fn before(disk: &dyn JournalDisk, keys: &JournalKeyring, next: u64) -> Option<Self> {
        let mut segment = SegmentReader::open(disk, next, Some(keys)).ok()??;
        segment.read_sparsely();
        let mut bytes = Vec::new();
        let SegmentReadResult::Frame(_) = segment.next(disk, &mut bytes).ok()? else {
            return None;
        };

        let mut used = 0;
        let mut decode = || {
            journal_records::decode(&bytes, &mut used, &mut SegmentTableRegistry::default()).ok()
        };
        match (decode()?, decode()?) {
            (JournalRecord::State(_), JournalRecord::Index(index)) => Some(index),
            _ => None,
        }
    }
}
