//! Defines the byte layout of the headers of segments and frames, and what makes a header invalid.
//!
//! ```text
//! folder  = <sequence of its first frame, 20 digits>.segment*
//!           mark  lock  <name>.reader*           see `durable_offset`, `files`, `cursors`
//!           <segment's name>.<number>.aside*      see `recover`
//! segment = head frame*                          little endian throughout
//! head    = "driftjnl"                           8
//!           u16 version = 1                      2
//!           u16 flags: 1 = frames encrypted      2
//!           u32 length of the lineage            4
//!           u64 sequence of the first frame      8   also the file's name
//!           i64 when it was begun                8   microseconds since 1970, the writer's clock
//!           u64 id of the key, 0 without         8
//!           u8[16] salt, random                 16
//!           u8[16] salt of the segment before   16   zero in the first one
//!           u32 CRC-32C of the 72 bytes          4
//!           lineage, UTF-8                       n   what the journal was captured from
//!           u32 CRC-32C of salt and lineage      4
//! frame   = "dlf1"                               4
//!           u32 length of the payload            4   in the file
//!           u32 length of the records            4   when opened and unpacked
//!           u32 flags: 1 = packed                4
//!           u64 sequence                         8   one more than the frame before it
//!           u64 settled                          8   last sequence that was durable when this frame was made
//!           i64 earliest, i64 latest            16   commit times of its changes; both 0 when none is known
//!           u32 CRC-32C of salt and payload      4
//!           u32 CRC-32C of salt and the 52 bytes before   4
//!           payload                              n   records, packed with zstd, encrypted: see `records`, `crypt`
//! ```
//!
//! Each checksum of a frame includes the segment's random salt. So a frame is valid only in its own segment, even if a
//! crash brings back an old disk block. For the same reason, user data cannot pass for a frame. A segment's head also
//! holds the previous segment's salt, so a reader detects a segment from an older copy of the folder.
//!
//! A frame with a wrong checksum is either damaged, or a *torn tail*: a write that a crash cut short. If the `settled`
//! field of a later frame shows that the broken frame was durable, the frame is damaged.
//!
//! Later versions must keep the layout of the first 76 bytes of a head, which end with a checksum. So readers can
//! distinguish another version from damage. Pure: does no I/O. This file does not know what a payload holds.

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;

use crate::record_codec::{NUMBER_MAX, put, take};

/// The version of the format that this program writes, and the only one that it can read.
pub(crate) const VERSION: u16 = 1;
const MAGIC: &[u8; 8] = b"driftjnl";
const MARK: &[u8; 4] = b"dlf1";
/// How many bytes of a segment's head come before the lineage.
pub(crate) const FIXED: usize = 76;
/// Size of a frame's head in bytes. The payload follows it.
pub(crate) const FRAME: usize = 56;
/// LIMIT: the longest lineage, in bytes. A lineage is the name of the source's backend; real names are much shorter.
pub(crate) const LINEAGE_MAX: usize = 4096;
/// LIMIT: a frame's largest uncompressed size, in bytes. One change may take at most half of this size, so PostgreSQL's
/// largest values (1 GB) do not fit.
pub(crate) const RECORDS_MAX: usize = 1 << 30;
/// LIMIT: bytes of a frame's payload in the file. Encryption adds a few bytes to the records.
pub(crate) const PAYLOAD_MAX: usize = RECORDS_MAX + (1 << 20);

const ENCRYPTED: u16 = 1;
const PACKED: u32 = 1;

/// Random bytes that the writer picks for each segment. The segment's checksums include them.
pub type SegmentSalt = [u8; 16];

/// The header of a segment file, which comes before the frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// What the journal was captured from: the name of the source's backend. All segments of a folder have the same
    /// lineage.
    pub lineage: String,
    /// The sequence of the segment's first frame.
    pub first: u64,
    /// When the segment was begun, by the writer's clock.
    pub made: UnixMicros,
    /// The id of the key that encrypts the frames, if any.
    pub key: Option<u64>,
    /// Random bytes that are part of every checksum in this segment.
    pub salt: SegmentSalt,
    /// The salt of the previous segment; zero in the first segment.
    pub previous: SegmentSalt,
}

/// Why the head of a segment cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeaderError {
    /// The file ends inside the head.
    Short,
    /// The bytes are not what was written.
    Damaged,
    /// The segment has this format version, which this program cannot read.
    Version(u16),
}

impl SegmentHeader {
    /// Returns the bytes of the head.
    ///
    /// # Errors
    /// Config, when the lineage is too long.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        if self.lineage.len() > LINEAGE_MAX {
            return Err(Error::config(format!(
                "cannot begin a journal: the name of its source is longer than {LINEAGE_MAX} bytes"
            )));
        }
        let mut out = Vec::with_capacity(FIXED + self.lineage.len() + 4);
        let flags = if self.key.is_some() { ENCRYPTED } else { 0 };
        let length = self.lineage.len() as u32;
        let key = self.key.unwrap_or(0);
        put(
            &mut out,
            (
                MAGIC,
                VERSION,
                flags,
                length,
                self.first,
                self.made,
                key,
                self.salt,
                self.previous,
            ),
        );
        let sum = crc32c::crc32c(&out);
        put(&mut out, sum);
        out.extend_from_slice(self.lineage.as_bytes());
        put(&mut out, salted(&self.salt, self.lineage.as_bytes()));
        Ok(out)
    }

    /// Decodes the head at the beginning of a segment's `bytes`, and returns it with its length. The first `FIXED +
    /// LINEAGE_MAX + 4` bytes of the file are always enough.
    ///
    /// # Errors
    /// What is wrong with the head.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, usize), SegmentHeaderError> {
        type Fields = (
            [u8; 8],
            u16,
            u16,
            u32,
            u64,
            UnixMicros,
            u64,
            SegmentSalt,
            SegmentSalt,
            u32,
        );
        let mut fixed = bytes.get(..FIXED).ok_or(SegmentHeaderError::Short)?;
        let (magic, version, flags, length, first, made, key, salt, previous, sum) =
            take::<Fields>(&mut fixed).map_err(|_| SegmentHeaderError::Damaged)?;
        let length = length as usize;
        if magic != *MAGIC || sum != crc32c::crc32c(&bytes[..FIXED - 4]) {
            return Err(SegmentHeaderError::Damaged);
        }
        if version != VERSION {
            return Err(SegmentHeaderError::Version(version));
        }
        if flags > ENCRYPTED || length > LINEAGE_MAX || first == 0 {
            return Err(SegmentHeaderError::Damaged);
        }
        let end = FIXED + length + 4;
        let rest = bytes.get(FIXED..end).ok_or(SegmentHeaderError::Short)?;
        let (lineage, sum) = rest.split_at(length);
        if sum != salted(&salt, lineage).to_le_bytes() {
            return Err(SegmentHeaderError::Damaged);
        }
        let lineage = std::str::from_utf8(lineage)
            .map_err(|_| SegmentHeaderError::Damaged)?
            .to_owned();
        let key = (flags & ENCRYPTED != 0).then_some(key);
        Ok((
            Self {
                lineage,
                first,
                made,
                key,
                salt,
                previous,
            },
            end,
        ))
    }
}

/// The header of a frame, which comes before the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct FrameHeader {
    /// Size of the payload in the file, in bytes.
    pub length: u32,
    /// Size of the records after decryption and unpacking, in bytes.
    pub records: u32,
    /// Whether the records are packed with zstd.
    pub packed: bool,
    /// The number of the frame in the journal, counted from 1.
    pub sequence: u64,
    /// The sequence of the last frame that was already on disk when the writer created this frame.
    pub settled: u64,
    /// The earliest known commit time of the frame's changes; 0 if none is known.
    pub earliest: UnixMicros,
    /// The latest known commit time of the frame's changes; 0 if none is known.
    pub latest: UnixMicros,
    /// The checksum of the segment's salt and the payload.
    pub sum: u32,
}

impl FrameHeader {
    /// Returns the part of the head that encryption authenticates: all but the checksums.
    pub(crate) fn sealed_part(&self) -> [u8; FRAME - 8] {
        let mut out = [0; FRAME - 8];
        let flags = u32::from(self.packed) * PACKED;
        let Self {
            length,
            records,
            sequence,
            settled,
            earliest,
            latest,
            ..
        } = *self;
        put(
            &mut out.as_mut_slice(),
            (
                MARK, length, records, flags, sequence, settled, earliest, latest,
            ),
        );
        out
    }

    /// Returns the bytes of the head for a segment with this `salt`.
    pub(crate) fn encode(&self, salt: &SegmentSalt) -> [u8; FRAME] {
        let mut out = [0; FRAME];
        out[..FRAME - 8].copy_from_slice(&self.sealed_part());
        out[FRAME - 8..FRAME - 4].copy_from_slice(&self.sum.to_le_bytes());
        let sum = salted(salt, &out[..FRAME - 4]);
        out[FRAME - 4..].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes the head at the beginning of `bytes`. Returns `None` if no frame of a segment with this `salt` begins
    /// there.
    pub(crate) fn decode(bytes: &[u8], salt: &SegmentSalt) -> Option<Self> {
        let bytes = bytes.get(..FRAME)?;
        // Compare the first four bytes before the checksum: that keeps a byte-by-byte search for frames cheap.
        if !bytes.starts_with(MARK)
            || bytes[FRAME - 4..] != salted(salt, &bytes[..FRAME - 4]).to_le_bytes()
        {
            return None;
        }
        let (length, records, flags, sequence, settled, earliest, latest, sum) =
            take::<(u32, u32, u32, u64, u64, UnixMicros, UnixMicros, u32)>(&mut &bytes[4..])
                .ok()?;
        let sane = flags <= PACKED
            && length as usize <= PAYLOAD_MAX
            && records as usize <= RECORDS_MAX
            && sequence > settled
            && sequence <= NUMBER_MAX;
        let packed = flags & PACKED != 0;
        sane.then_some(Self {
            length,
            records,
            packed,
            sequence,
            settled,
            earliest,
            latest,
            sum,
        })
    }
}

/// Returns the CRC-32C of `salt` and `bytes`, which is the checksum of `bytes` in a segment with this salt.
pub(crate) fn salted(salt: &SegmentSalt, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(salt), bytes)
}

/// Returns the file name of the segment whose first frame is `first`. The names sort in the order of the segments.
pub(crate) fn segment_name(first: u64) -> String {
    format!("{first:020}.segment")
}

/// Returns the sequence in the file name of a segment, or `None` if `name` belongs to another file.
pub(crate) fn segment_first(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".segment")?;
    let plain = digits.len() == 20 && digits.bytes().all(|b| b.is_ascii_digit());
    if plain { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn head() -> SegmentHeader {
        SegmentHeader {
            lineage: "state pg/7/1/s".into(),
            first: 7,
            made: 1_700_000_000_000_000,
            key: Some(3),
            salt: [9; 16],
            previous: [8; 16],
        }
    }

    fn frame() -> FrameHeader {
        FrameHeader {
            length: 3,
            records: 9,
            packed: true,
            sequence: 8,
            settled: 7,
            earliest: 5,
            latest: 6,
            ..FrameHeader::default()
        }
    }

    #[test]
    fn heads_survive_a_round_trip() {
        let bytes = head().encode().unwrap();
        assert_eq!(
            SegmentHeader::decode(&bytes).unwrap(),
            (head(), bytes.len())
        );
        let bytes = frame().encode(&[9; 16]);
        assert_eq!(FrameHeader::decode(&bytes, &[9; 16]), Some(frame()));
        assert_eq!(
            FrameHeader::decode(&bytes, &[8; 16]),
            None,
            "a frame of another segment is not accepted"
        );
    }

    #[test]
    fn each_flipped_bit_of_a_head_is_found() {
        let bytes = head().encode().unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&flipped).is_err(), "bit {bit}");
        }
        let bytes = frame().encode(&[9; 16]);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FrameHeader::decode(&flipped, &[9; 16]), None, "bit {bit}");
        }
    }

    #[test]
    fn truncated_head_is_reported_as_short() {
        let bytes = head().encode().unwrap();
        for length in 0..bytes.len() {
            assert_eq!(
                SegmentHeader::decode(&bytes[..length]),
                Err(SegmentHeaderError::Short)
            );
        }
    }

    #[test]
    fn segment_names_sort_by_sequence() {
        assert_eq!(segment_first(&segment_name(12)), Some(12));
        assert!(segment_name(9) < segment_name(10));
        for name in [
            "12.segment",
            "0000000000000000001x.segment",
            "00000000000000000012.new",
            "readers",
        ] {
            assert_eq!(segment_first(name), None);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(SegmentHeader::decode(&bytes).is_err());
            prop_assert_eq!(FrameHeader::decode(&bytes, &[0; 16]), None);
        }
    }
}
