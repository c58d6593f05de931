//! Encodes and decodes the records of a frame's payload, field by field. Only this file uses `bincode`. Other files
//! encode their headers with [`put`], and decode them with [`take`].
//!
//! ```text
//! records  = record+
//! record   = kind: u8, then
//!   0 run       run                                     changes of a tail: a batch or a piece of one
//!   1 page      snapshot: u64  run                      items of a scan
//!   2 state     places  latest: i64  last: u64  count: u32  snapshot*count
//!   3 gap       at: i64  why: text  places              changes after these positions are missing
//!   4 forgot    places                                  ended partitions that are forgotten
//!   5 began     snapshot: u64  at: i64  places          the head when a scan began
//!   6 ended     snapshot: u64  at: i64  whole: bool  places   the head at which the scan is consistent
//!   7 released  places                                  the history that the source may discard
//!  10 observed  until: i64                              before a gap: the journal is complete up to then
//!  11 rolled up scanned_at: i64                         after `began`: the pages come from the journal
//!  12 index     step: bool  count: u32  stretch*count   after `state`: about the segment before
//! stretch  = frames bytes: two u64 each  heartbeats: u64  earliest latest: i64  pages: bool
//! run      = partition: text  steps: u8 (0 ordinal, 1 key, 2 cursor)  base: position  tables marks rows: u32
//!            table*tables mark*marks row*rows
//! table    = number: u32  name: text  shape: bytes      before its first use; numbered from 0 in each segment
//! mark     = changes: u32  upto: position
//! row      = op: u8 (0 put, 1 patch, 2 delete, 3 clear, 4 a client's delete)  fresh: bool  table: u32  at: i64
//!            key body: bytes
//!            extra: option of bytes                     the older key, or with steps = 2 the cursor
//! places   = count: u32  (partition: text  position)*count
//! position = form: u8 (0 start, 1 at, 2 end)  at: bytes  ordinal: u64
//! snapshot = id began: u64  began_at: i64  ended: u64  ended_at: i64      sequences and times; ended 0: not yet
//! text, bytes = u64 length and the bytes; bool = u8; option = u8 0, or 1 and the value; little endian, fixed width
//! ```
//!
//! The first record of each segment is a `state`. It holds the position of each partition, the latest commit time so
//! far, the number of the last snapshot, and the list of snapshots. So the newest segment alone tells how far the
//! journal reaches. The first frames of all segments serve as the index by position and by time.
//!
//! Errors say only what is wrong; the reader adds the segment and the offset. No input causes a panic, and a corrupt
//! count or length causes no large allocation. Pure: does no I/O.

use bincode::config::{Configuration, Fixint, LittleEndian, NoLimit};
use bincode::{BorrowDecode, Encode};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position, UnixMicros};

/// The settings of `bincode`: fixed width, little endian. Tests compare the encoding with stored bytes. `NoLimit` is
/// safe, because the decoder only borrows slices of the input, and checks their bounds.
const CONFIG: Configuration<LittleEndian, Fixint, NoLimit> = bincode::config::legacy();
/// LIMIT: larger ordinals are refused, so that adding to an ordinal never overflows.
const ORDINAL_MAX: u64 = 1 << 62;
/// LIMIT: the same for the sequence of a frame, and for the number of a snapshot.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// The values of a record's first byte, which says what kind of record it is.
pub(crate) mod kind {
    pub(in super::super) const RUN: u8 = 0;
    pub(in super::super) const PAGE: u8 = 1;
    pub(in super::super) const STATE: u8 = 2;
    pub(in super::super) const GAP: u8 = 3;
    pub(in super::super) const FORGOT: u8 = 4;
    pub(in super::super) const BEGAN: u8 = 5;
    pub(in super::super) const ENDED: u8 = 6;
    pub(in super::super) const RELEASED: u8 = 7;
    pub(in super::super) const CONTINUED: u8 = 8;
    pub(in super::super) const COVERS: u8 = 9;
    pub(in super::super) const OBSERVED: u8 = 10;
    pub(in super::super) const ROLLED_UP: u8 = 11;
    pub(in super::super) const INDEX: u8 = 12;
}

/// The fields at the beginning of a run, which holds consecutive changes of one partition.
#[derive(Encode, BorrowDecode)]
pub(crate) struct ChangeRunHeader<'a> {
    pub(crate) partition: &'a str,
    pub(crate) steps: u8,
    pub(crate) base: StoredPosition<'a>,
    pub(crate) tables: u32,
    pub(crate) points: u32,
    pub(crate) rows: u32,
}

/// The definition of a table, which comes before the segment's first use of that table.
#[derive(Encode, BorrowDecode)]
pub(crate) struct StoredTableDefinition<'a> {
    pub(crate) number: u32,
    pub(crate) name: &'a str,
    pub(crate) shape: &'a [u8],
}

/// A resume point of a batch: a position from which the source can resume, and the number of changes before it.
#[derive(Encode, BorrowDecode)]
pub(crate) struct StoredResumePoint<'a> {
    pub(crate) changes: u32,
    pub(crate) upto: StoredPosition<'a>,
}

/// A change in a run, or a row in a page.
#[derive(Encode, BorrowDecode)]
pub(crate) struct StoredRow<'a> {
    pub(crate) op: u8,
    pub(crate) fresh: bool,
    pub(crate) table: u32,
    pub(crate) at: UnixMicros,
    pub(crate) key: &'a [u8],
    pub(crate) body: &'a [u8],
    pub(crate) extra: Option<&'a [u8]>,
}

#[derive(Encode, BorrowDecode)]
pub(crate) struct StoredPosition<'a> {
    form: u8,
    at: &'a [u8],
    ordinal: u64,
}

impl<'a> StoredPosition<'a> {
    pub(crate) fn of(position: &'a Position) -> Self {
        match position {
            Position::Start => Self {
                form: 0,
                at: &[],
                ordinal: 0,
            },
            Position::At { at, ordinal } => Self {
                form: 1,
                at,
                ordinal: *ordinal,
            },
            Position::End => Self {
                form: 2,
                at: &[],
                ordinal: 0,
            },
        }
    }

    pub(crate) fn position(&self) -> Result<Position> {
        match (self.form, self.ordinal) {
            (0, 0) if self.at.is_empty() => Ok(Position::Start),
            (1, 0..ORDINAL_MAX) => Ok(Position::At {
                at: self.at.into(),
                ordinal: self.ordinal,
            }),
            (2, 0) if self.at.is_empty() => Ok(Position::End),
            _ => Err(Error::corrupt("a position has an unknown type")),
        }
    }
}

/// A snapshot in the journal: a copy of all rows of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct JournalSnapshot {
    /// The number of the snapshot.
    pub id: u64,
    /// The sequence of the frame in which the snapshot begins.
    pub began: u64,
    /// When the snapshot began, by the writer's clock.
    pub began_at: UnixMicros,
    /// The sequence of the frame in which the snapshot ends; 0 while the snapshot is unfinished. A restore to any point
    /// after this frame can start from the snapshot.
    pub ended: u64,
    /// When the snapshot ended, by the writer's clock; 0 while it is being written.
    pub ended_at: UnixMicros,
}

/// Writes the encoded `value` to `out`, which must have room for it.
pub(crate) fn put(out: &mut impl std::io::Write, value: impl Encode) {
    bincode::encode_into_std_write(value, out, CONFIG)
        .expect("the buffer must have room for the encoded value");
}

/// Decodes the value at the beginning of `bytes`, and moves `bytes` past it.
pub(crate) fn take<'a, T: BorrowDecode<'a, ()>>(bytes: &mut &'a [u8]) -> Result<T> {
    // Drop the library's own error: it could quote the data.
    let (value, used) = bincode::borrow_decode_from_slice(bytes, CONFIG)
        .map_err(|_| Error::corrupt("a record is incomplete or invalid"))?;
    *bytes = bytes
        .get(used..)
        .ok_or_else(|| Error::corrupt("a record is incomplete"))?;
    Ok(value)
}

/// Returns the sequence or the number of a snapshot that a record holds, unless no writer can have got that far.
pub(crate) fn checked_number(number: u64) -> Result<u64> {
    if number > NUMBER_MAX {
        return Err(Error::corrupt("a record has an impossible number"));
    }
    Ok(number)
}

pub(crate) fn put_texts(out: &mut Vec<u8>, texts: &[String]) {
    put(out, texts.len() as u32);
    texts.iter().for_each(|text| put(out, text.as_str()));
}

pub(crate) fn take_texts(bytes: &mut &[u8]) -> Result<Vec<String>> {
    (0..take::<u32>(bytes)?)
        .map(|_| take::<&str>(bytes).map(str::to_owned))
        .collect()
}

pub(crate) fn put_checkpoint(out: &mut Vec<u8>, positions: &Checkpoint) {
    put(out, positions.len() as u32);
    for (partition, position) in positions.iter() {
        put(out, (partition.as_str(), StoredPosition::of(position)));
    }
}

/// Decodes the list of partitions and positions at the beginning of `bytes`, and moves `bytes` past it.
pub(crate) fn take_checkpoint(bytes: &mut &[u8]) -> Result<Checkpoint> {
    let count: u32 = take(bytes)?;
    let mut positions = Checkpoint::default();
    for _ in 0..count {
        let (partition, stored): (&str, StoredPosition<'_>) = take(bytes)?;
        let partition = PartitionId::new(partition);
        if positions.names(&partition) {
            return Err(Error::corrupt("a partition appears twice"));
        }
        positions.advance(&partition, &stored.position()?);
    }
    Ok(positions)
}
