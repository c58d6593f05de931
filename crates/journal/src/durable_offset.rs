//! Reads and writes the durable offset file, which names the last durable frame of the journal. Each frame records
//! which earlier frames were durable, but only this file can show that the newest frame is durable.
//!
//! ```text
//! mark = "driftmrk"                              8   little endian
//!        u64 sequence of the last durable frame  8
//!        u64 where its segment begins            8   sequence, as in the segment's name
//!        u64 where it ends in that segment       8   bytes
//!        u32 CRC-32C of the 32 bytes             4
//! ```
//!
//! The writer overwrites the durable offset after each group of frames that it has made durable, and syncs the durable
//! offset file only at a clean stop. So the durable offset never names a frame that is not durable. After a crash of
//! the process, the durable offset shows whether frames are missing at the end of the journal. After a power loss the
//! durable offset may be outdated or unreadable, so missing frames can go unnoticed. A reader in another process reads
//! up to the durable offset.

use crate::journal_disk::{JournalDisk, JournalDiskFile};
use crate::record_codec::{put, take};

const NAME: &str = "mark";
const MAGIC: &[u8; 8] = b"driftmrk";
const LENGTH: usize = 36;

/// The contents of the durable offset file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct DurableOffset {
    /// The sequence of the last durable frame.
    pub(crate) sequence: u64,
    /// The segment that holds that frame, identified by the sequence of the segment's first frame.
    pub(crate) segment: u64,
    /// The offset in that segment at which the frame ends.
    pub(crate) end: u64,
}

impl DurableOffset {
    fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(LENGTH);
        put(&mut out, (MAGIC, self.sequence, self.segment, self.end));
        let sum = crc32c::crc32c(&out);
        put(&mut out, sum);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let (magic, sequence, segment, end, sum): ([u8; 8], u64, u64, u64, u32) =
            take(&mut rest).ok()?;
        let sound =
            rest.is_empty() && magic == *MAGIC && sum == crc32c::crc32c(&bytes[..LENGTH - 4]);
        sound.then_some(Self {
            sequence,
            segment,
            end,
        })
    }

    /// Reads the durable offset file on `disk`. Returns `None` if there is none, or if it is damaged.
    pub(crate) fn read(disk: &dyn JournalDisk) -> Option<Self> {
        let mut bytes = [0; LENGTH + 1];
        let length = disk
            .open(NAME)
            .and_then(|file| file.read(0, &mut bytes))
            .ok()?;
        Self::decode(&bytes[..length])
    }

    pub(crate) fn remove(disk: &dyn JournalDisk) -> std::io::Result<()> {
        disk.remove(NAME)?;
        disk.sync_names()
    }
}

/// The durable offset file, which a writer keeps open to overwrite it.
#[derive(Default)]
pub(crate) struct DurableOffsetFile(Option<Box<dyn JournalDiskFile>>);

impl DurableOffsetFile {
    /// Writes `durable_offset` into the file. Ignores errors: an old mark only names an earlier frame, which is durable
    /// too.
    pub(crate) fn write(&mut self, disk: &dyn JournalDisk, durable_offset: DurableOffset) {
        if self.0.is_none() {
            self.0 = disk.open(NAME).or_else(|_| disk.create(NAME)).ok();
        }
        if let Some(file) = &mut self.0
            && file.write(0, &durable_offset.encode()).is_err()
        {
            self.0 = None;
        }
    }

    /// Makes the durable offset file durable. After a clean stop, the file then names the last frame even if the power
    /// fails.
    pub(crate) fn sync(&mut self, disk: &dyn JournalDisk) {
        if let Some(file) = &mut self.0
            && file.sync().is_ok()
        {
            // Ignore an error: the journal does not need the durable offset file.
            drop(disk.sync_names());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::faulty_disk::FaultyDisk;
    use super::*;

    #[test]
    fn damaged_mark_is_ignored() {
        let disk = FaultyDisk::default();
        let durable_offset = DurableOffset {
            sequence: 7,
            segment: 3,
            end: 999,
        };
        assert_eq!(DurableOffset::read(&disk), None);
        DurableOffsetFile::default().write(&disk, durable_offset);
        assert_eq!(DurableOffset::read(&disk), Some(durable_offset));
        let whole = disk.bytes(NAME);
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            disk.put(NAME, flipped);
            assert_eq!(DurableOffset::read(&disk), None, "bit {bit}");
        }
        for length in 0..whole.len() {
            disk.put(NAME, whole[..length].to_vec());
            assert_eq!(DurableOffset::read(&disk), None);
        }
    }

    #[test]
    fn mark_can_be_written_after_the_disk_was_full() {
        let disk = FaultyDisk::default();
        let mut file = DurableOffsetFile::default();
        disk.room(Some(10));
        file.write(&disk, DurableOffset::default());
        assert_eq!(DurableOffset::read(&disk), None);
        disk.room(None);
        file.write(
            &disk,
            DurableOffset {
                sequence: 1,
                ..DurableOffset::default()
            },
        );
        assert_eq!(DurableOffset::read(&disk).unwrap().sequence, 1);
    }
}
