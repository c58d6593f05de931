//! Stores the registered readers of a journal. Each reader has a file that says which frames the reader still needs.
//! The file survives restarts.
//!
//! ```text
//! <name>.reader, the name with everything but ASCII letters, digits, `.`, `_` and `-` as %XX:
//!   "driftrdr"                                     8   little endian
//!   u16 version = 1                                2
//!   u16 flags: 1 = outrun, 2 = invalidated         2
//!   u64 sequence of the first frame it needs       8
//!   i64 when that sequence last changed            8   microseconds since 1970, the writer's clock
//!   u32 CRC-32C of the name and the bytes before   4
//! ```
//!
//! Invariant: retention keeps the frames that a registered reader needs. If the settings allow their removal anyway,
//! retention first marks the reader as *outrun* in the reader's file. A reader is *invalidated* if the source's history
//! was replaced, for example from a backup. A reader whose file is damaged counts as needing everything.

use driftless_core::error::{Error, Result, is_full};
use driftless_core::model::UnixMicros;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::journal_disk::{JournalDisk, failed, replace};
use crate::record_codec::{put, take};

const MAGIC: &[u8; 8] = b"driftrdr";
const VERSION: u16 = 1;
const LENGTH: usize = 32;
const ENDING: &str = ".reader";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
/// LIMIT: the longest reader name, in bytes, after it is escaped for use as a file name.
const NAME_MAX: usize = 240;

/// A registered reader, and the frames that it still needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalReaderCursor {
    /// The reader's name.
    pub name: String,
    /// The sequence of the first frame that the reader still needs: see [`super::JournalReader::needs`].
    pub sequence: u64,
    /// When `sequence` last changed.
    pub moved: UnixMicros,
    /// Whether retention removed frames that the reader needed. The reader must treat this as a gap, and register
    /// again.
    pub outrun: bool,
    /// Whether the source's history was replaced after the reader registered. Then the reader's data no longer matches
    /// the journal.
    pub invalidated: bool,
}

impl JournalReaderCursor {
    /// Creates a cursor for the reader `name`, which needs the frames from `sequence` on. `moved` is when the reader
    /// last advanced.
    pub fn new(name: impl Into<String>, sequence: u64, moved: UnixMicros) -> Self {
        Self {
            name: name.into(),
            sequence,
            moved,
            outrun: false,
            invalidated: false,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(LENGTH);
        let flags = u16::from(self.outrun) | u16::from(self.invalidated) << 1;
        put(&mut out, (MAGIC, VERSION, flags, self.sequence, self.moved));
        let check = sum(&self.name, &out);
        put(&mut out, check);
        out
    }

    fn decode(name: &str, bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let (magic, version, flags, sequence, moved, check): (
            [u8; 8],
            u16,
            u16,
            u64,
            UnixMicros,
            u32,
        ) = take(&mut rest).ok()?;
        let known = rest.is_empty() && magic == *MAGIC && version == VERSION;
        let sound = known && check == sum(name, &bytes[..LENGTH - 4]);
        let outrun = flags & 1 != 0;
        let invalidated = flags & 2 != 0;
        sound.then(|| Self {
            outrun,
            invalidated,
            ..Self::new(name, sequence, moved)
        })
    }

    /// Returns the name of the reader's file. Without this file, the reader is not registered.
    ///
    /// # Errors
    /// Config, when the reader's name is empty or too long.
    pub fn file(&self) -> Result<String> {
        file_name(&self.name)
    }

    /// Registers the reader, or saves its new position, durably. Cheap enough for a call every second. Two calls for
    /// the same name must not run at the same time.
    ///
    /// # Errors
    /// Config, when the name is too long or the disk fails; Transient, when the disk is full and the reader was not
    /// registered before.
    pub fn write(&self, disk: &dyn JournalDisk) -> Result<()> {
        let file = self.file()?;
        let bytes = self.encode();
        let written = replace(disk, &file, &bytes).or_else(|error| match is_full(error.kind()) {
            // Save the position even on a full disk, in place: retention can free space only when readers advance. A
            // power loss may tear this write. Then the reader counts as needing everything until the next write.
            true => disk
                .open(&file)
                .map_err(|_| error)
                .and_then(|mut existing| {
                    existing.write(0, &bytes)?;
                    existing.sync()
                }),
            false => Err(error),
        });
        written.map_err(|error| {
            failed(
                format!("save the position of journal reader {}", self.name),
                error,
            )
        })
    }

    /// Unregisters the reader `name`, so that retention no longer keeps its frames. An unknown name is no error.
    ///
    /// # Errors
    /// Config, when the disk fails.
    pub fn remove(disk: &dyn JournalDisk, name: &str) -> Result<()> {
        match disk
            .remove(&file_name(name)?)
            .and_then(|()| disk.sync_names())
        {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(failed(format!("unregister journal reader {name}"), error))
            }
            _ => Ok(()),
        }
    }

    /// Returns all registered readers, sorted by file name. A reader whose file is damaged counts as needing
    /// everything.
    ///
    /// # Errors
    /// Config, when the folder cannot be read.
    pub fn all(disk: &dyn JournalDisk) -> Result<Vec<Self>> {
        let mut files = disk
            .names()
            .map_err(|error| failed("list the journal's readers", error))?;
        files.sort_unstable();
        let mut found = Vec::new();
        for file in &files {
            let Some(name) = name_of(file) else { continue };
            let mut bytes = [0; LENGTH + 1];
            match disk.open(file).and_then(|file| file.read(0, &mut bytes)) {
                // The file was removed after it was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(failed(
                        format!("read the position of journal reader {name}"),
                        error,
                    ));
                }
                Ok(length) => {
                    let lost = || Self::new(name.as_str(), 0, 0);
                    found.push(Self::decode(&name, &bytes[..length]).unwrap_or_else(lost));
                }
            }
        }
        Ok(found)
    }

    /// Returns the registered reader `name`, if there is one.
    ///
    /// # Errors
    /// Config, when the folder cannot be read.
    pub fn of(disk: &dyn JournalDisk, name: &str) -> Result<Option<Self>> {
        Ok(Self::all(disk)?
            .into_iter()
            .find(|cursor| cursor.name == name))
    }
}

fn sum(name: &str, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), bytes)
}

fn file_name(name: &str) -> Result<String> {
    let out = utf8_percent_encode(name, ESCAPED).to_string();
    if name.is_empty() || out.len() > NAME_MAX {
        return Err(Error::config(format!(
            "cannot register journal reader {name:?}: its name is empty or too long"
        )));
    }
    Ok(out + ENDING)
}

fn name_of(file: &str) -> Option<String> {
    let mut bytes = file.strip_suffix(ENDING)?.bytes();
    let mut out = Vec::new();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        out.push((digit()? << 4 | digit()?) as u8);
    }
    String::from_utf8(out).ok()
}

#[cfg(test)]
mod tests {
    use driftless_core::error::ErrorKind;

    use super::super::faulty_disk::FaultyDisk;
    use super::*;

    fn cursor(name: &str) -> JournalReaderCursor {
        JournalReaderCursor::new(name, 7, 1_700_000_000_000_000)
    }

    #[test]
    fn registered_readers_survive_a_power_loss() {
        let disk = FaultyDisk::default();
        for name in ["cluster-state", "a/b c%ä", "."] {
            cursor(name).write(&disk).unwrap();
        }
        JournalReaderCursor {
            sequence: 9,
            outrun: true,
            ..cursor("cluster-state")
        }
        .write(&disk)
        .unwrap();
        disk.power_loss(|_| 0);
        let names: Vec<_> = JournalReaderCursor::all(&disk)
            .unwrap()
            .into_iter()
            .map(|cursor| cursor.name)
            .collect();
        assert_eq!(names, [".", "a/b c%ä", "cluster-state"]);
        assert_eq!(
            JournalReaderCursor::of(&disk, "a/b c%ä").unwrap().unwrap(),
            cursor("a/b c%ä")
        );
        assert_eq!(
            JournalReaderCursor::of(&disk, "cluster-state")
                .unwrap()
                .unwrap()
                .sequence,
            9
        );
        JournalReaderCursor::remove(&disk, ".").unwrap();
        JournalReaderCursor::remove(&disk, ".").unwrap();
        assert_eq!(JournalReaderCursor::of(&disk, ".").unwrap(), None);
    }

    #[test]
    fn reader_with_a_damaged_file_needs_everything() {
        let disk = FaultyDisk::default();
        cursor("r").write(&disk).unwrap();
        let whole = disk.bytes("r.reader");
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            disk.put("r.reader", flipped);
            assert_eq!(
                JournalReaderCursor::of(&disk, "r")
                    .unwrap()
                    .unwrap()
                    .sequence,
                0,
                "bit {bit}"
            );
        }
        disk.put("other.reader", whole);
        assert_eq!(
            JournalReaderCursor::of(&disk, "other")
                .unwrap()
                .unwrap()
                .sequence,
            0,
            "the file belongs to another reader"
        );
    }

    #[test]
    fn known_reader_can_advance_on_a_full_disk() {
        let disk = FaultyDisk::default();
        cursor("r").write(&disk).unwrap();
        disk.room(Some(0));
        JournalReaderCursor {
            sequence: 9,
            ..cursor("r")
        }
        .write(&disk)
        .unwrap();
        assert_eq!(
            JournalReaderCursor::of(&disk, "r")
                .unwrap()
                .unwrap()
                .sequence,
            9
        );
        assert_eq!(
            cursor("other").write(&disk).unwrap_err().kind(),
            ErrorKind::Transient
        );
        assert_eq!(JournalReaderCursor::all(&disk).unwrap().len(), 1);
    }

    #[test]
    fn invalid_reader_name_is_refused() {
        let disk = FaultyDisk::default();
        for name in [String::new(), "x".repeat(241), "/".repeat(81)] {
            assert_eq!(
                cursor(&name).write(&disk).unwrap_err().kind(),
                ErrorKind::Config
            );
        }
    }
}
