//! Turns lines into an object, and back: zstd inside a standard age file (<https://age-encryption.org/v1>).
//!
//! age does not say who wrote a file, but only someone who knows a recipient can write to it, and a file does not show
//! its recipients. So the recipients are secrets here. The manifest is one more stanza of the header, which other
//! clients skip, with an HMAC for each recipient. A writer can thus trust the manifests of objects that it cannot read.
#![expect(
    deprecated,
    reason = "the `age` of Debian and Ubuntu cannot read post-quantum recipients yet"
)]

use std::cell::Cell;
use std::collections::HashSet;
use std::io::{self, Read as _, Write as _};

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, x25519};
use age_core::format::{FileKey, Stanza};
use aws_lc_rs::{digest, hmac};
use driftless_core::error::{Error, Result};
use driftless_core::yaml::SecretString;

use crate::manifest_format::{
    BackupObjectManifest, LINES_MAX, OBJECT_BYTES, convert_earlier_manifest,
};

/// The tag of the manifest's stanza. Its arguments are the version of the format, the manifest and the signatures.
/// A body would be cut into lines, and the library parses a header anew for each line.
const TAG: &str = "driftless";
pub(crate) const VERSION: &str = "1";
/// LIMIT: bytes of a header. A manifest takes 2 KiB, each earlier timeline 400 bytes, and each recipient 170.
pub(crate) const HEADER_BYTES: u64 = 32 << 10;
/// LIMIT: recipients that fit into a header.
const RECIPIENTS_MAX: usize = 32;

/// The recipients of a backup, and for a reader their identities.
#[derive(Clone)]
pub struct BackupKeyring {
    recipients: Vec<x25519::Recipient>,
    identities: Vec<x25519::Identity>,
}

impl std::fmt::Debug for BackupKeyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring").finish_non_exhaustive()
    }
}

impl BackupKeyring {
    /// Generates a new identity, and returns it with its recipient.
    pub fn generate() -> (SecretString, SecretString) {
        let identity = x25519::Identity::generate();
        let text = identity.to_string().expose_secret().to_owned();
        (
            SecretString::new(text),
            SecretString::new(identity.to_public().to_string()),
        )
    }

    /// Returns the keys of a writer; `None` unless there are 1 to 32 X25519 recipients (`age1…`). Each text may be a
    /// recipients file, as `age -R` reads it.
    pub fn of_recipients(texts: &[String]) -> Option<Self> {
        let lines = texts.iter().flat_map(|text| text.lines()).map(str::trim);
        let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let recipients: Vec<_> = keys.map(|key| key.parse().ok()).collect::<Option<_>>()?;
        (1..=RECIPIENTS_MAX)
            .contains(&recipients.len())
            .then_some(Self {
                recipients,
                identities: Vec::new(),
            })
    }

    /// Returns the keys of a reader; `None` unless a line of `file` is an X25519 identity (`AGE-SECRET-KEY-1…`).
    pub fn of_identities(file: &str) -> Option<Self> {
        let identities: Vec<x25519::Identity> = file
            .lines()
            .filter_map(|line| line.trim().parse().ok())
            .collect();
        let recipients = identities.iter().map(x25519::Identity::to_public).collect();
        (!identities.is_empty()).then_some(Self {
            recipients,
            identities,
        })
    }

    /// Returns the recipients as texts.
    pub fn recipients(&self) -> Vec<String> {
        self.recipients.iter().map(ToString::to_string).collect()
    }

    /// Whether these keys decrypt.
    pub(crate) fn can_read(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Returns a text that changes with the recipients, and does not show them.
    pub(crate) fn digest(&self) -> String {
        hash(
            self.signatures(b"recipients")
                .collect::<String>()
                .as_bytes(),
        )
    }

    fn keys(&self) -> impl Iterator<Item = hmac::Key> {
        let key = |recipient| {
            hmac::Key::new(
                hmac::HMAC_SHA256,
                format!("driftless backup {recipient}").as_bytes(),
            )
        };
        self.recipients.iter().map(key)
    }

    fn signatures(&self, text: &[u8]) -> impl Iterator<Item = String> {
        self.keys().map(|key| hex::encode(hmac::sign(&key, text)))
    }

    /// Returns the bytes of the object `name`.
    pub(crate) fn seal(
        &self,
        name: &str,
        entry: Option<super::BackupEntryManifest>,
        lines: &[u8],
    ) -> Result<Vec<u8>> {
        let seal = || {
            if lines.len() as u64 > LINES_MAX {
                return Err(io::Error::other("its lines are too large for a reader"));
            }
            let packed = zstd::bulk::compress(lines, 1)?;
            let body = serde_json::to_vec(&BackupObjectManifest {
                name: name.to_owned(),
                size: packed.len() as u64,
                entry,
            })?;
            let signed = [VERSION.as_bytes(), &body].concat();
            let args = [
                VERSION.to_owned(),
                base64_simd::STANDARD.encode_to_string(&body),
            ]
            .into_iter()
            .chain(self.signatures(&signed))
            .collect();
            let manifest = AgeManifestStanza(Cell::new(Some(Stanza {
                tag: TAG.to_owned(),
                args,
                body: Vec::new(),
            })));
            let all = self
                .recipients
                .iter()
                .map(|one| one as &dyn age::Recipient)
                .chain([&manifest as _]);
            let mut writer = Encryptor::with_recipients(all)
                .map_err(io::Error::other)?
                .wrap_output(Vec::new())?;
            writer.write_all(&packed)?;
            let object = writer.finish()?;
            if object.len() as u64 - payload_bytes(packed.len() as u64) > HEADER_BYTES {
                return Err(io::Error::other("its header is too large for a reader"));
            }
            Ok(object)
        };
        seal().map_err(|error| Error::bug(format!("cannot encrypt {name}")).because(error))
    }

    /// Returns the manifest in the first bytes of an object, and the size that the object must have. `None` if none of
    /// the recipients vouches for it.
    ///
    /// # Errors
    /// Config, if it is authentic, and has an unknown format.
    pub(crate) fn manifest(&self, head: &[u8]) -> Result<Option<(BackupObjectManifest, u64)>> {
        let Some((Stanza { args, body, .. }, header_bytes)) = manifest_stanza(head) else {
            return Ok(None);
        };
        // The first backups had the manifest in the stanza's body.
        let is_earlier = !body.is_empty();
        let (version, body, signatures) = match &args[..] {
            [version, signatures @ ..] if is_earlier => (version, body, signatures),
            [version, encoded, signatures @ ..] => {
                let Ok(body) = base64_simd::STANDARD.decode_to_vec(encoded) else {
                    return Ok(None);
                };
                (version, body, signatures)
            }
            _ => return Ok(None),
        };

        let signed = [version.as_bytes(), &body].concat();
        let is_ours = |signature: Vec<u8>| {
            self.keys()
                .any(|key| hmac::verify(&key, &signed, &signature).is_ok())
        };
        if !signatures.iter().flat_map(hex::decode).any(is_ours) {
            return Ok(None);
        }
        let body = if is_earlier {
            convert_earlier_manifest(body)
        } else {
            body
        };
        let manifest = decode_manifest(version, &body)?;
        let size = header_bytes + payload_bytes(manifest.size);
        Ok(Some((manifest, size)))
    }

    /// Says why [`BackupKeyring::manifest`] finds none in the first bytes of an object, in words about its backup.
    pub(crate) fn explain_missing_manifest(&self, head: &[u8]) -> String {
        let Some((stanza, _)) = manifest_stanza(head) else {
            return "its entries have no manifest, so they are damaged, or another program has written them; check \
                    the `uri`"
                .to_owned();
        };
        let version = stanza
            .args
            .first()
            .and_then(|text| text.parse::<u32>().ok());
        if let Some(version) = version.filter(|version| version.to_string() != VERSION) {
            return format!(
                "it has format {version}, and this version of driftless reads only format {VERSION}; use the version \
                 that wrote it"
            );
        }

        let identities = self.identities.iter().map(|one| one as _);
        let opened = Decryptor::new_buffered(head).and_then(|file| file.decrypt(identities));
        let why = match opened {
            _ if !self.can_read() => {
                "it was written for other `recipients`; keep one of those in the list, or choose another `uri`"
            }
            Err(DecryptError::NoMatchingKeys) => {
                "it was not written for this identity; use that of one of its `recipients`"
            }
            _ => {
                "it is encrypted for this identity, but the manifests of its entries are damaged or forged"
            }
        };
        why.to_owned()
    }

    /// Returns the lines of an authentic object; `None` if it is damaged.
    pub(crate) fn open(&self, object: &[u8]) -> Option<Vec<u8>> {
        let identities = self.identities.iter().map(|one| one as _);
        let mut packed = Vec::with_capacity(object.len());
        Decryptor::new_buffered(object)
            .ok()?
            .decrypt(identities)
            .ok()?
            .read_to_end(&mut packed)
            .ok()?;

        unpack(&packed)
    }
}

/// Returns the manifest's stanza in the first bytes of an object, and the size of its header.
fn manifest_stanza(head: &[u8]) -> Option<(Stanza, u64)> {
    let found = AgeManifestStanza(Cell::new(None));
    let mut rest = head;
    drop(
        Decryptor::new_buffered(&mut rest).and_then(|file| file.decrypt([&found as _].into_iter())),
    );
    Some((found.0.take()?, (head.len() - rest.len()) as u64))
}

/// Decodes the `body` of an authentic manifest.
pub(crate) fn decode_manifest(version: &str, body: &[u8]) -> Result<BackupObjectManifest> {
    if version != VERSION {
        return Err(Error::config(
            "cannot read the backup: a newer version of driftless has written it; use that",
        ));
    }
    serde_json::from_slice(body)
        .ok()
        .filter(BackupObjectManifest::is_in_range)
        .ok_or_else(|| {
            Error::config(format!(
                "cannot read the backup: a manifest is authentic, but its fields are not those of format {VERSION}; \
                 use the version of driftless that wrote it"
            ))
        })
}

/// Returns the lines in the decrypted payload of an object; `None` if it is damaged.
pub(crate) fn unpack(packed: &[u8]) -> Option<Vec<u8>> {
    // A writer always declares the size. Without a limit, each 32 KiB of a payload could become 1 GiB.
    let size = zstd::zstd_safe::get_frame_content_size(packed)
        .ok()?
        .filter(|size| *size <= LINES_MAX)?;

    // A buffer that grows leaves three times its size with the allocator.
    let mut lines = Vec::with_capacity(usize::try_from(size).ok()?.min(4 * OBJECT_BYTES));
    let decoder = zstd::Decoder::with_buffer(packed).ok()?;
    let unpacked = io::copy(&mut decoder.take(size + 1), &mut lines).ok()?;
    (unpacked == size).then_some(lines)
}

/// Returns what age makes of so many `bytes`: it adds a tag of 16 to each 64 KiB.
fn payload_bytes(bytes: u64) -> u64 {
    bytes + 16 * bytes.div_ceil(64 << 10)
}

/// Returns the SHA-256 of `bytes`, as `sha256sum` prints it.
pub(crate) fn hash(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Carries the manifest into a header, and out of it.
struct AgeManifestStanza(Cell<Option<Stanza>>);

impl age::Recipient for AgeManifestStanza {
    fn wrap_file_key(&self, _: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        Ok((Vec::from_iter(self.0.take()), HashSet::new()))
    }
}

impl age::Identity for AgeManifestStanza {
    fn unwrap_stanza(
        &self,
        Stanza { tag, args, body }: &Stanza,
    ) -> Option<Result<FileKey, DecryptError>> {
        if tag == TAG {
            self.0.set(Some(Stanza {
                tag: tag.clone(),
                args: args.clone(),
                body: body.clone(),
            }));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_unpacks_only_to_the_size_that_it_declares() {
        let packed = zstd::bulk::compress(b"lines", 1).unwrap();
        assert_eq!(unpack(&packed).unwrap(), b"lines");
        assert_eq!(unpack(&zstd::bulk::compress(b"", 1).unwrap()).unwrap(), b"");

        assert_eq!(unpack(&packed.repeat(2)), None);

        let mut undeclared = zstd::bulk::Compressor::new(1).unwrap();
        undeclared.include_contentsize(false).unwrap();
        assert_eq!(unpack(&undeclared.compress(b"lines").unwrap()), None);
    }
}
