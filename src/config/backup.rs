//! Reads the key `backup` of a pipeline.

use std::path::{Component, PathBuf};

use driftless_core::error::{Error, Result};
use driftless_core::yaml::Section;
use driftless_journal::backup::Keyring;
use driftless_objects::layout::Layout;
use driftless_objects::settings::Settings;

/// Where a pipeline ships its journal.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The bucket or folder.
    pub location: Settings,
    /// The recipients, and for a reader their identities.
    pub keys: Keyring,
    /// Files of this machine that belong to the cluster.
    pub files: Vec<PathBuf>,
}

impl Backup {
    /// Returns the backup at `uri`, without files.
    ///
    /// # Errors
    /// Config, if `uri` names no bucket or folder.
    pub fn new(uri: &str, keys: Keyring) -> Result<Self> {
        let wrong = |why| Error::config(format!("cannot open the backup: its URI {why}"));
        Ok(Self {
            location: Settings::parse(uri, Layout::Backup).map_err(wrong)?,
            keys,
            files: Vec::new(),
        })
    }
}

pub(super) fn read(pipeline: &Section<'_>) -> Result<Option<Backup>> {
    let Some(section) = pipeline.section("backup")? else {
        return Ok(None);
    };
    let expected = "1 to 32 recipients (age1…) from `driftless init --backup-to` or `age-keygen`";
    let recipients = section
        .texts("recipients")?
        .ok_or_else(|| section.missing("recipients", expected))?;
    let keys = Keyring::of_recipients(&recipients)
        .ok_or_else(|| section.wrong("recipients", format!("must be {expected}")))?;
    let files: Vec<_> = section
        .texts("files")?
        .into_iter()
        .flatten()
        .map(PathBuf::from)
        .collect();
    if files.iter().any(|file| {
        file.is_relative() || file.components().any(|part| part == Component::ParentDir)
    }) {
        return Err(section.wrong("files", "must be absolute paths without `..`"));
    }
    Ok(Some(Backup {
        location: Settings::read_location(section, Layout::Backup)?,
        keys,
        files,
    }))
}
