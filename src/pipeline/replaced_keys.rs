//! The keys that encrypt what a failback or a rewind replaces. It must be saved even if the pipeline has no backup.
//!
//! The first that applies is used: the backup's recipients, an identity that is derived from the journal key, or a new
//! identity in a file. The last one lies beside the data until the operator moves it, as an unencrypted journal does.

use std::io::Write as _;
use std::path::PathBuf;

use bech32::{Bech32, Hrp};
use driftless_backup::BackupKeyring;
use driftless_core::error::{Error, Result};
use driftless_journal::JournalEncryptionKey;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::PipelineConfig;
use crate::state_dir::{StateDir, unusable};

/// What `--identity` must name to read a saved copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SavedCopyKey {
    /// The identity of the pipeline's backup.
    BackupIdentity,
    /// A file with the journal key that the pipeline had at that time.
    JournalKey,
    /// This file, which driftless has written.
    IdentityFile(PathBuf),
}

/// Returns the keys for the replaced rows of `pipeline`. If it has none, writes a new identity into `local`.
///
/// # Errors
/// Config, if the journal key is invalid, or if the identity cannot be written.
pub(crate) fn choose(
    pipeline: &PipelineConfig,
    local: &StateDir,
) -> Result<(BackupKeyring, SavedCopyKey)> {
    if let Some(backup) = &pipeline.backup {
        return Ok((backup.keys.clone(), SavedCopyKey::BackupIdentity));
    }
    if let Some(key) = &pipeline.journal.key {
        return Ok((derive_from(key.reveal())?, SavedCopyKey::JournalKey));
    }

    let (identity, _) = BackupKeyring::generate();
    let name = format!(
        "replaced-{}.identity",
        Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")
    );
    let mut file = local.open(&name)?;
    let path = writeln!(file, "{}", identity.reveal())
        .and_then(|()| file.sync_all())
        .and_then(|()| std::path::absolute(local.file(&name)))
        .map_err(|error| unusable("write", &local.file(&name), error))?;
    Ok((
        read_identity(identity.reveal())?,
        SavedCopyKey::IdentityFile(path),
    ))
}

/// Returns the age identity that belongs to the text of a journal key.
///
/// # Errors
/// Config, if the text is no journal key.
pub(crate) fn derive_from(journal_key: &str) -> Result<BackupKeyring> {
    /// How age begins the text of an X25519 identity.
    const PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");

    let secret = JournalEncryptionKey::parse(journal_key)?.identity_secret();
    let identity = bech32::encode_upper::<Bech32>(PREFIX, &secret)
        .map_err(|_| Error::bug("cannot encode an age identity"))?;
    read_identity(&identity)
}

fn read_identity(text: &str) -> Result<BackupKeyring> {
    BackupKeyring::of_identities(text).ok_or_else(|| Error::bug("age refuses a new identity"))
}
