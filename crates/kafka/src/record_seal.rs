//! Seals a record, so that a reader notices if it was forged, changed, or moved to another key, partition or topic.
//! Pure. docs/reference/encodings.md has the bytes.
//!
//! With a [`TopicEncryptionKeys`], the seal is AES-256-GCM-SIV. Its nonce comes from the record's
//! [`RecordSequenceNumber`], which other partitions use too; unlike plain GCM, this mode is made for nonces that
//! repeat. Without a key, the seal is a checksum, which stops accidents but no attacker.
//!
//! A copy of a record has a valid seal. Readers reject it by its serial.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use driftless_core::error::{Error, Result};

use crate::capture_state::RecordSequenceNumber;

const VERSION: u8 = 2;

/// The keys that are derived from the setting `key`. `Debug` shows only their algorithms.
#[derive(Debug)]
pub(crate) struct TopicEncryptionKeys {
    cipher: LessSafeKey,
    hash: hmac::Key,
}

impl TopicEncryptionKeys {
    pub(crate) fn new(bytes: &[u8; 32]) -> Self {
        let extracted = Salt::new(HKDF_SHA256, b"driftless kafka 2").extract(bytes);
        let cipher = extracted
            .expand(&[b"cipher"], &AES_256_GCM_SIV)
            .expect("HKDF must be able to give 32 bytes");
        let hash = extracted
            .expand(&[b"hash"], HMAC_SHA256)
            .expect("HKDF must be able to give 32 bytes");
        Self {
            cipher: LessSafeKey::new(cipher.into()),
            hash: hash.into(),
        }
    }

    /// Returns the first bytes, at most 32, of the HMAC of `parts`. The first part must name the purpose.
    pub(crate) fn hash<const N: usize>(&self, parts: &[&[u8]]) -> [u8; N] {
        let mut context = hmac::Context::with_key(&self.hash);
        parts.iter().for_each(|part| context.update(part));
        *context
            .sign()
            .as_ref()
            .first_chunk()
            .expect("a hash must have at most 32 bytes")
    }
}

/// The partition and the key of a record. Compaction keeps the newest record of each address.
pub(crate) type RecordAddress<'a> = (i32, &'a [u8]);

/// The contents of a record whose seal is valid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnsealedRecord<'a> {
    pub(crate) serial: RecordSequenceNumber,
    pub(crate) header: &'a [u8],
    pub(crate) value: &'a [u8],
}

/// Seals and opens the records of one topic.
pub(crate) struct RecordSealer {
    key: Option<Arc<TopicEncryptionKeys>>,
    /// Whether a key also encrypts the values. It always encrypts the header.
    is_secret: bool,
    /// What binds a record to its topic.
    scope: String,
    associated: Vec<u8>,
}

impl RecordSealer {
    pub(crate) fn new(
        key: Option<Arc<TopicEncryptionKeys>>,
        is_secret: bool,
        topic: &str,
        identity: &str,
    ) -> Self {
        let is_secret = is_secret && key.is_some();
        Self {
            key,
            is_secret,
            scope: format!("{topic}\0{identity}\0"),
            associated: Vec::new(),
        }
    }

    /// Replaces the key of a record by its hash, if the values are secret. The key of a join token is the token.
    pub(crate) fn hide(&self, name: &mut Vec<u8>) {
        if let Some(key) = self.key.as_ref().filter(|_| self.is_secret) {
            key.hash::<16>(&[b"name", self.scope.as_bytes(), name])[..].clone_into(name);
        }
    }

    /// Collects what the seal covers but does not encrypt.
    fn associate(
        &mut self,
        serial: RecordSequenceNumber,
        (partition, key): RecordAddress<'_>,
        value: &[u8],
    ) {
        let [key_length, value_length] = [key, value].map(|part| (part.len() as u64).to_be_bytes());
        let scope = self.scope.as_bytes();
        let clear = if self.is_secret { &[] } else { value };
        self.associated.clear();
        for part in [
            scope,
            &serial.bytes(),
            &partition.to_be_bytes(),
            &key_length,
            &value_length,
            key,
            clear,
        ] {
            self.associated.extend_from_slice(part);
        }
    }

    fn checksum(&self, header: &[u8]) -> [u8; 4] {
        crc32c::crc32c_append(crc32c::crc32c(&self.associated), header).to_be_bytes()
    }

    /// Seals `header` and `value` in place.
    pub(crate) fn close(
        &mut self,
        serial: RecordSequenceNumber,
        at: RecordAddress<'_>,
        header: &mut Vec<u8>,
        value: &mut [u8],
    ) -> Result<()> {
        self.associate(serial, at, value);
        if let Some(key) = &self.key {
            let secret = if self.is_secret { value } else { &mut [] };
            header.extend_from_slice(secret);
            let sealed = key.cipher.seal_in_place_append_tag(
                nonce(serial),
                Aad::from(&self.associated),
                header,
            );
            sealed.map_err(|_| Error::bug("cannot encrypt a record"))?;
            secret.copy_from_slice(header.drain(header.len() - secret.len()..).as_slice());
        } else {
            header.extend(self.checksum(header));
        }
        header.splice(..0, [VERSION].into_iter().chain(serial.bytes()));
        Ok(())
    }

    /// Returns what [`RecordSealer::close`] was given; `None` if the seal is not valid. Decrypts into `plain`.
    pub(crate) fn open<'a>(
        &mut self,
        at: RecordAddress<'_>,
        header: &'a [u8],
        value: &'a [u8],
        plain: &'a mut Vec<u8>,
    ) -> Option<UnsealedRecord<'a>> {
        if self.key.is_none()
            && let Some(serial) = crate::format_1::convert_header(header, plain)
        {
            return Some(UnsealedRecord {
                serial,
                header: plain,
                value,
            });
        }
        let (epoch, rest) = header.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (sequence, sealed) = rest.split_first_chunk()?;
        let serial = RecordSequenceNumber {
            epoch: u64::from_be_bytes(*epoch),
            sequence: u64::from_be_bytes(*sequence),
        };
        self.associate(serial, at, value);
        let Some(key) = &self.key else {
            let (header, checksum) = sealed.split_last_chunk()?;
            return (*checksum == self.checksum(header)).then_some(UnsealedRecord {
                serial,
                header,
                value,
            });
        };
        let secret = if self.is_secret { value } else { &[] };
        sealed.clone_into(plain);
        plain.extend_from_slice(secret);
        let plain = key
            .cipher
            .open_in_place(nonce(serial), Aad::from(&self.associated), plain)
            .ok()?;
        let (header, secret) = plain.split_at(plain.len().checked_sub(secret.len())?);
        Some(UnsealedRecord {
            serial,
            header,
            value: if self.is_secret { secret } else { value },
        })
    }
}

fn nonce(serial: RecordSequenceNumber) -> Nonce {
    let [_, _, _, _, nonce @ ..] = serial.bytes();
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_opens_only_unchanged_at_its_address_and_with_its_key() {
        let serial = RecordSequenceNumber {
            epoch: 7,
            sequence: 9,
        };
        let at = (1, &b"key"[..]);
        for (key, is_secret) in [(None, true), (Some(1), false), (Some(1), true)] {
            let seal = |key: Option<u8>, topic, identity| {
                RecordSealer::new(
                    key.map(|byte| Arc::new(TopicEncryptionKeys::new(&[byte; 32]))),
                    is_secret,
                    topic,
                    identity,
                )
            };
            let mut own = seal(key, "t", "i");
            let plain = &mut Vec::new();
            let mut header = b"header".to_vec();
            let mut value = *b"value";
            own.close(serial, at, &mut header, &mut value).unwrap();
            assert_eq!(value != *b"value", key.is_some() && is_secret);
            assert_eq!(
                own.open(at, &header, &value, plain),
                Some(UnsealedRecord {
                    serial,
                    header: b"header",
                    value: b"value"
                })
            );

            for mut other in [
                seal(key, "u", "i"),
                seal(key, "t", "j"),
                seal(Some(2), "t", "i"),
                seal(key.xor(Some(1)), "t", "i"),
            ] {
                assert_eq!(other.open(at, &header, &value, plain), None);
            }
            for moved in [(2, at.1), (1, b"other")] {
                assert_eq!(own.open(moved, &header, &value, plain), None);
            }
            let both = [&header[..], &value].concat();
            let cut = header.len();
            for index in 0..both.len() {
                let mut flipped = both.clone();
                flipped[index] ^= 1;
                assert_eq!(own.open(at, &flipped[..cut], &flipped[cut..], plain), None);
                assert_eq!(own.open(at, &both[..index], &[], plain), None);
                assert_eq!(
                    own.open(at, &both[..index], &both[index..], plain)
                        .is_some(),
                    index == cut
                );
            }
        }
    }
}
