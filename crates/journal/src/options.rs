//! The settings with which a journal is written.

use driftless_core::error::{Error, Result};
use driftless_core::model::UnixMicros;
use driftless_core::yaml::SecretString;

use crate::frame_encryption::{JournalKeyring, KEY};
use crate::header_format::SegmentSalt;
use crate::item_reader::JournalItemReader;

/// Which frames are packed (compressed).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Compress a frame only if that does not delay the writer.
    WherePays,
    /// Compress every frame that becomes smaller.
    Always,
    /// Compress nothing.
    Never,
}

/// What a new writer does if the newest segment of the journal is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalDamageAction {
    /// Refuse to open the journal.
    Refuse,
    /// Set the damaged part aside, and report it. For callers that can read the lost data again from the source, or
    /// resync the destinations.
    Cut,
}

/// Settings of a writer.
pub struct JournalOptions {
    /// The name of the source's backend. The writer refuses a folder whose journal has another lineage.
    pub lineage: String,
    /// Size at which a segment is closed, in bytes.
    pub segment_bytes: u64,
    /// Age at which a segment is closed, in microseconds.
    pub segment_age: UnixMicros,
    /// The writer closes a frame when its records reach this many bytes. Each frame is checked, packed and decrypted as
    /// a whole. A reader holds a frame in memory twice.
    pub frame_bytes: usize,
    /// Size of the write buffer in bytes; one batch may exceed it. While the buffer is full, the writer refuses new
    /// data.
    pub waiting_bytes: usize,
    /// Which frames are packed.
    pub pack: Compression,
    /// The key that encrypts new segments, if any, and the keys of older ones.
    pub keys: JournalKeyring,
    /// What to do if the newest part of the journal is damaged.
    pub on_damage: JournalDamageAction,
    /// Set for a cluster. Its segments get an index of their heartbeats.
    pub items: Option<JournalItemReader>,
    /// Returns 16 random bytes, new at each call.
    pub salt: Box<dyn FnMut() -> SegmentSalt + Send>,
}

impl JournalOptions {
    /// Returns the defaults: segments of 64 MiB or an hour, frames of 256 KiB, a write buffer of 16 MiB,
    /// [`Compression::WherePays`], no encryption, random salts, and [`JournalDamageAction::Refuse`].
    pub fn new(lineage: impl Into<String>) -> Self {
        Self {
            lineage: lineage.into(),
            segment_bytes: 64 << 20,
            segment_age: 3_600_000_000,
            frame_bytes: 256 << 10,
            waiting_bytes: 16 << 20,
            pack: Compression::WherePays,
            keys: JournalKeyring::default(),
            on_damage: JournalDamageAction::Refuse,
            items: None,
            salt: Box::new(|| uuid::Uuid::new_v4().into_bytes()),
        }
    }
}

/// Returns the text of a new random key.
///
/// # Errors
/// Transient, if the system has no random bytes.
pub fn generate_key() -> Result<SecretString> {
    let mut bytes = [0; KEY];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Error::transient("cannot get random bytes"))?;
    Ok(SecretString::new(hex::encode(bytes)))
}
