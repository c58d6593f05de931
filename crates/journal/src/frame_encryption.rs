//! Encrypts frames with AES-256-GCM. Each segment has its own key, derived from the caller's key.
//!
//! ```text
//! extracted   = HKDF-SHA256-Extract("driftless journal 1", the caller's key)
//! key id      = HKDF-SHA256-Expand(extracted, "id", 8), as u64
//! identity    = HKDF-SHA256-Expand(extracted, "identity", 32), the secret of an age identity
//! segment key = HKDF-SHA256-Expand(extracted, "segment" SHA-256(all bytes of the segment's head), 32)
//! nonce       = u32 0, u64 sequence of the frame
//! payload     = ciphertext and tag[16], with the frame's head up to its checksums as associated data
//! ```
//!
//! **No nonce is used twice under one key.** A segment's head holds 16 random bytes, so no two segments share a key.
//! That holds even if two segments begin with the same sequence, after a crash or after a damaged end was cut off.
//! Within a segment, each frame has its own sequence. Each writer begins a new segment, so only one writer ever writes
//! to a segment. The writer encrypts each frame only once: after a full disk, it writes the same bytes again.
//!
//! If a segment's head was changed, none of its frames can be decrypted; if a frame's head was changed, that frame
//! cannot be decrypted. Lineage, sizes, sequences and commit times stay readable. A user who may write to the folder
//! can still remove frames at the end. Pure: does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use driftless_core::encryption_key;
use driftless_core::error::{Error, Result};

/// Bytes that encryption adds to a payload.
pub(crate) const TAG: usize = 16;
/// Length of a key, in bytes.
pub const KEY: usize = 32;

/// A master key, from which the key of each segment is derived. Its bytes are never shown.
#[derive(Clone)]
pub struct JournalEncryptionKey {
    id: u64,
    extracted: Prk,
}

/// The length of a key's id: eight bytes. The id does not reveal the key.
struct KeyIdLength;

impl KeyType for KeyIdLength {
    fn len(&self) -> usize {
        8
    }
}

impl JournalEncryptionKey {
    /// Creates a key from 32 random bytes.
    pub fn new(bytes: &[u8; KEY]) -> Self {
        let extracted = Salt::new(HKDF_SHA256, b"driftless journal 1").extract(bytes);
        let mut id = [0; 8];
        let drawn = extracted
            .expand(&[b"id"], KeyIdLength)
            .and_then(|okm| okm.fill(&mut id));
        drawn.expect("HKDF must be able to give 8 bytes");
        Self {
            id: u64::from_le_bytes(id),
            extracted,
        }
    }

    /// Reads a key from text: 64 hexadecimal digits, or 32 bytes in standard or URL-safe base64. Ignores space around
    /// it.
    ///
    /// # Errors
    /// Config, when `text` is neither.
    pub fn parse(text: &str) -> Result<Self> {
        let wrong = || {
            Error::config(format!(
                "cannot read a key of the journal: it must be {}",
                encryption_key::FORM
            ))
        };
        encryption_key::decode(text)
            .map(|bytes| Self::new(&bytes))
            .ok_or_else(wrong)
    }

    /// Returns the id by which segments name the key.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the secret of the age identity that belongs to this key. It does not reveal the key.
    pub fn identity_secret(&self) -> [u8; KEY] {
        let mut secret = [0; KEY];
        let drawn = self
            .extracted
            .expand(&[b"identity"], HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut secret));
        drawn.expect("HKDF must be able to give 32 bytes");
        secret
    }

    /// Returns the key of the segment whose head has these bytes.
    pub(crate) fn of_segment(&self, head: &[u8]) -> SegmentEncryptionKey {
        let hash = digest(&SHA256, head);
        let info = [b"segment", hash.as_ref()];
        let okm = self
            .extracted
            .expand(&info, &AES_256_GCM)
            .expect("HKDF must be able to give 32 bytes");
        SegmentEncryptionKey(LessSafeKey::new(UnboundKey::from(okm)))
    }
}

impl fmt::Debug for JournalEncryptionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:016x})", self.id)
    }
}

/// The key that encrypts new segments, if any, and the keys of older segments.
#[derive(Clone, Debug, Default)]
pub struct JournalKeyring {
    current: Option<JournalEncryptionKey>,
    old: BTreeMap<u64, JournalEncryptionKey>,
    /// Whether unencrypted segments are read although there is a key.
    pub(crate) reads_plain: bool,
}

impl JournalKeyring {
    /// Creates a set of keys in which `current` encrypts new segments, and plain ones count as damage.
    /// `JournalKeyring::default()` leaves them unencrypted.
    pub fn new(current: JournalEncryptionKey) -> Self {
        Self {
            current: Some(current),
            old: BTreeMap::new(),
            reads_plain: false,
        }
    }

    /// Adds a key that encrypted older segments, so that these can be read.
    #[must_use]
    pub fn with_old(mut self, key: JournalEncryptionKey) -> Self {
        self.old.insert(key.id, key);
        self
    }

    /// Lets the segments from before the first key be read. Nothing then proves who wrote a segment.
    #[must_use]
    pub fn with_plain(mut self) -> Self {
        self.reads_plain = true;
        self
    }

    /// Returns the key that encrypts new segments, if any.
    pub fn current(&self) -> Option<&JournalEncryptionKey> {
        self.current.as_ref()
    }

    /// Returns the key with this `id`, which a segment names.
    ///
    /// # Errors
    /// Config, when the caller did not give that key.
    pub(crate) fn find(&self, id: u64) -> Result<&JournalEncryptionKey> {
        let current = self.current.as_ref().filter(|key| key.id == id);
        current.or_else(|| self.old.get(&id)).ok_or_else(|| {
            Error::config(format!(
                "cannot read the journal: a segment is encrypted with key {id:016x}; set that key as `key`, or add it \
                 to `old_keys`"
            ))
        })
    }
}

pub(crate) struct SegmentEncryptionKey(LessSafeKey);

impl SegmentEncryptionKey {
    fn nonce(sequence: u64) -> Nonce {
        let mut bytes = [0; 12];
        bytes[4..].copy_from_slice(&sequence.to_le_bytes());
        Nonce::assume_unique_for_key(bytes)
    }

    /// Encrypts the `payload` of the frame `sequence` in place, and returns its tag. Authenticates the frame's `head`
    /// too.
    pub(crate) fn seal(&self, sequence: u64, head: &[u8], payload: &mut [u8]) -> [u8; TAG] {
        let sealed =
            self.0
                .seal_in_place_separate_tag(Self::nonce(sequence), Aad::from(head), payload);
        let tag = sealed.expect("a frame must be smaller than the limit of AES-GCM");
        tag.as_ref()
            .try_into()
            .expect("a tag of AES-GCM must have 16 bytes")
    }

    /// Decrypts the `payload` of the frame `sequence` in place. Returns `None` if the payload, the frame's head or the
    /// segment's head was changed.
    pub(crate) fn open<'a>(
        &self,
        sequence: u64,
        head: &[u8],
        payload: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        self.0
            .open_in_place(Self::nonce(sequence), Aad::from(head), payload)
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_frame_opens_only_unchanged_and_in_its_place() {
        let key = JournalEncryptionKey::new(&[7; KEY]);
        let mut sealed = b"a secret".to_vec();
        let tag = key.of_segment(b"one").seal(5, b"head", &mut sealed);
        sealed.extend_from_slice(&tag);
        assert_eq!(sealed.len(), 8 + TAG);
        assert!(!sealed.windows(6).any(|w| w == b"secret"));
        let open = |segment: &[u8], sequence, head: &[u8], key: &JournalEncryptionKey| {
            key.of_segment(segment)
                .open(sequence, head, &mut sealed.clone())
                .map(|plain| plain.to_vec())
        };
        assert_eq!(open(b"one", 5, b"head", &key).unwrap(), b"a secret");
        assert!(
            open(b"two", 5, b"head", &key).is_none(),
            "the name of another segment"
        );
        assert!(
            open(b"one", 6, b"head", &key).is_none(),
            "the number of another frame"
        );
        assert!(open(b"one", 5, b"Head", &key).is_none(), "another head");
        assert!(
            open(b"one", 5, b"head", &JournalEncryptionKey::new(&[8; KEY])).is_none(),
            "another key"
        );
    }

    #[test]
    fn debug_hides_keys_and_errors_name_the_missing_one() {
        let new = JournalEncryptionKey::new(&[0x41; KEY]);
        let old = JournalEncryptionKey::new(&[0x42; KEY]);
        let keys = JournalKeyring::new(new.clone()).with_old(old.clone());
        let shown = format!("{keys:?}");
        assert!(
            !shown.contains("AAAA") && !shown.contains("41414141") && !shown.contains("65, 65"),
            "{shown}"
        );
        assert_eq!(keys.find(new.id()).unwrap().id(), new.id());
        assert_eq!(keys.find(old.id()).unwrap().id(), old.id());
        let other = JournalEncryptionKey::new(&[1; KEY]).id();
        assert!(
            keys.find(other)
                .unwrap_err()
                .to_string()
                .contains(&format!("{other:016x}"))
        );
    }

    #[test]
    fn key_text_must_be_hexadecimal_or_base64() {
        let bytes: [u8; KEY] = std::array::from_fn(|i| (i * 9 + 250) as u8);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        // The output of coreutils' `base64` for the same bytes.
        let base64 = "+gMMFR4nMDlCS1RdZm94gYqTnKWut8DJ0tvk7fb/CBE=";
        let id = JournalEncryptionKey::new(&bytes).id();
        let urlsafe = base64.replace('+', "-").replace('/', "_");
        for text in [
            &hex,
            &hex.to_uppercase(),
            base64,
            base64.trim_end_matches('='),
            &urlsafe,
            &format!(" {hex}\n"),
        ] {
            assert_eq!(
                JournalEncryptionKey::parse(text).unwrap().id(),
                id,
                "{text}"
            );
        }
        for text in [
            "",
            "planted-key",
            &hex[1..],
            &hex.replace('f', "g"),
            &base64[1..],
            "+gMMFR4nMDlCS1RdZm94gYqTnKWut8DJ0tvk7fb/CBF=",
        ] {
            let error = JournalEncryptionKey::parse(text).unwrap_err().to_string();
            assert!(
                !error.contains("planted") && error.contains("hexadecimal"),
                "{error}"
            );
        }
    }
}
