//! Turns records into frames and back. Packs (compresses) the records if that saves enough, encrypts them if there is a
//! key, and always adds checksums.
//!
//! Invariant: [`FrameDecoder::open`] returns exactly the records that [`FrameEncoder::seal`] took, or it fails. Pure:
//! does no I/O.

use driftless_core::error::{Error, Result};
use zstd::bulk::{Compressor, Decompressor};

use crate::frame_encryption::{JournalKeyring, SegmentEncryptionKey, TAG};
use crate::header_format::{FRAME, FrameHeader, RECORDS_MAX, SegmentHeader, SegmentSalt, salted};

/// LIMIT: the smallest frame to pack, in bytes of records. Below that, compression costs more than it saves.
const PACK_MIN: usize = 256;
/// The compression level: zstd's fastest ordinary one. It packs JSON to a third at several hundred MB/s.
const LEVEL: i32 = 1;
/// LIMIT: if a frame does not shrink, skip compression for this many frames. That saves time on incompressible data.
const PAUSE: u32 = 8;
/// The most that zstd can make of one byte: a block takes at least 4 bytes, and holds at most 128 KiB (RFC 8878).
const RATIO_MAX: usize = 32 << 10;

/// Turns records into the frames of one segment.
pub(crate) struct FrameEncoder {
    salt: SegmentSalt,
    key: Option<SegmentEncryptionKey>,
    packer: Compressor<'static>,
    pause: u32,
}

impl FrameEncoder {
    /// Creates a sealer for the segment with this `head`. `bytes` are the head's bytes in the file.
    ///
    /// # Errors
    /// Config, when the caller did not give the key that the head names.
    pub(crate) fn new(head: &SegmentHeader, bytes: &[u8], keys: &JournalKeyring) -> Result<Self> {
        let key = head
            .key
            .map(|id| keys.find(id))
            .transpose()?
            .map(|key| key.of_segment(bytes));
        let packer = Compressor::new(LEVEL).map_err(|e| failed("pack", e))?;
        Ok(Self {
            salt: head.salt,
            key,
            packer,
            pause: 0,
        })
    }

    /// Appends a frame with `records` to `out`. Packs the records if `pack` is set and that saves enough space. The
    /// caller has set the sequence, `settled` and the times in `head`.
    pub(crate) fn seal(
        &mut self,
        records: &[u8],
        mut head: FrameHeader,
        pack: bool,
        out: &mut Vec<u8>,
    ) {
        assert!(
            records.len() <= RECORDS_MAX,
            "the records of a frame must not be larger than `RECORDS_MAX`"
        );
        let begin = out.len();
        let payload = begin + FRAME;
        out.resize(payload, 0);
        head.records = records.len() as u32;
        head.packed = pack && self.pack(records, out);
        if !head.packed {
            out.extend_from_slice(records);
        }
        head.length = (out.len() - payload + if self.key.is_some() { TAG } else { 0 }) as u32;
        if let Some(key) = &self.key {
            let tag = key.seal(head.sequence, &head.sealed_part(), &mut out[payload..]);
            out.extend_from_slice(&tag);
        }
        head.sum = salted(&self.salt, &out[payload..]);
        out[begin..payload].copy_from_slice(&head.encode(&self.salt));
    }

    /// Appends the packed `records` to `out` if packing saves at least an eighth. Returns whether it appended them.
    fn pack(&mut self, records: &[u8], out: &mut Vec<u8>) -> bool {
        if records.len() < PACK_MIN || self.pause > 0 {
            self.pause = self.pause.saturating_sub(1);
            return false;
        }
        let begin = out.len();
        // Give zstd only as much room as the packed records may take. It gives up as soon as they do not fit.
        out.resize(begin + records.len() - records.len() / 8, 0);
        let done = self.packer.compress_to_buffer(records, &mut out[begin..]);
        out.truncate(begin + *done.as_ref().unwrap_or(&0));
        self.pause = if done.is_ok() { 0 } else { PAUSE };
        done.is_ok()
    }
}

/// Turns the frames of one segment back into records: checks, decrypts and unpacks them.
pub(crate) struct FrameDecoder {
    head: SegmentHeader,
    key: Option<SegmentEncryptionKey>,
    unpacker: Decompressor<'static>,
}

impl FrameDecoder {
    /// Creates an opener for the segment with this `head`. `bytes` are the head's bytes in the file.
    ///
    /// # Errors
    /// Config, when the caller did not give the key that the head names.
    pub(crate) fn new(head: SegmentHeader, bytes: &[u8], keys: &JournalKeyring) -> Result<Self> {
        let key = head
            .key
            .map(|id| keys.find(id))
            .transpose()?
            .map(|key| key.of_segment(bytes));
        let unpacker = Decompressor::new().map_err(|e| failed("unpack", e))?;
        Ok(Self {
            head,
            key,
            unpacker,
        })
    }

    pub(crate) fn head(&self) -> &SegmentHeader {
        &self.head
    }

    /// Replaces the contents of `out` with the records of the frame that has this `head` and `payload`. Returns false
    /// if the payload is not what was written. Decrypts in place, so `payload` is useless afterwards.
    pub(crate) fn open(
        &mut self,
        head: &FrameHeader,
        payload: &mut [u8],
        out: &mut Vec<u8>,
    ) -> bool {
        out.clear();
        if payload.len() != head.length as usize || salted(&self.head.salt, payload) != head.sum {
            return false;
        }
        let plain = match &self.key {
            Some(key) => key.open(head.sequence, &head.sealed_part(), payload),
            None => Some(payload),
        };
        let Some(plain) = plain else { return false };
        let length = head.records as usize;
        if !head.packed {
            out.extend_from_slice(plain);
            return out.len() == length;
        }
        if length > plain.len().saturating_mul(RATIO_MAX) {
            return false;
        }
        out.reserve(length);
        self.unpacker
            .decompress_to_buffer(plain, out)
            .is_ok_and(|unpacked| unpacked == length)
    }
}

fn failed(verb: &str, error: std::io::Error) -> Error {
    Error::bug(format!(
        "cannot {verb} a frame of the journal: zstd failed to initialize"
    ))
    .because(error)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame_encryption::{JournalEncryptionKey, KEY};
    use super::*;

    /// Seals records into a frame and opens it again. Returns the frame, its head, and the opened records.
    fn through(records: &[u8], key: bool, pack: bool) -> (Vec<u8>, FrameHeader, Vec<u8>) {
        let key = key.then(|| JournalEncryptionKey::new(&[7; KEY]));
        let id = key.as_ref().map(JournalEncryptionKey::id);
        let keys = key.map_or_else(JournalKeyring::default, JournalKeyring::new);
        let head = SegmentHeader {
            lineage: "l".into(),
            first: 1,
            made: 0,
            key: id,
            salt: [3; 16],
            previous: [0; 16],
        };
        let bytes = head.encode().unwrap();
        let mut out = Vec::new();
        let mut sealer = FrameEncoder::new(&head, &bytes, &keys).unwrap();
        sealer.seal(
            records,
            FrameHeader {
                sequence: 5,
                settled: 4,
                ..FrameHeader::default()
            },
            pack,
            &mut out,
        );
        let frame = FrameHeader::decode(&out, &head.salt).unwrap();
        let mut opener = FrameDecoder::new(head, &bytes, &keys).unwrap();
        let mut back = Vec::new();
        assert!(opener.open(&frame, &mut out[FRAME..].to_vec(), &mut back));
        for at in 0..out.len() - FRAME {
            let mut changed = out[FRAME..].to_vec();
            changed[at] ^= 0x10;
            assert!(
                !opener.open(&frame, &mut changed, &mut Vec::new()),
                "byte {at}"
            );
        }
        (out, frame, back)
    }

    #[test]
    fn frame_that_would_not_shrink_is_not_packed() {
        let mut state = 7u64;
        let random: Vec<u8> = (0..2000)
            .map(|_| {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                (state >> 56) as u8
            })
            .collect();
        assert!(!through(&random, false, true).1.packed);
        assert!(through(&[b'a'; 2000], false, true).1.packed);
        assert!(
            !through(&[b'a'; 2000], false, false).1.packed,
            "packing is off"
        );
        assert!(
            !through(&[b'a'; 100], false, true).1.packed,
            "the frame is too small to pack"
        );
    }

    proptest! {
        #[test]
        fn frames_survive_a_round_trip(
            piece in proptest::collection::vec(any::<u8>(), 0..60), times in 1usize..20, key: bool, pack: bool,
        ) {
            let records = piece.repeat(times);
            let (_, head, back) = through(&records, key, pack);
            prop_assert_eq!(back, records);
            prop_assert_eq!((head.sequence, head.settled), (5, 4));
        }
    }
}
