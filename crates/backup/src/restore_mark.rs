//! Tells apart the installations that have one address, as all standalone servers do. Pure.
//!
//! A restore leaves a [`RestoreMark`] in the database that it has written. A backup names the *site* of such a database
//! by its address and that mark, so the machine from which it was restored is another site.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::manifest_format::BackupEntryManifest;

/// Separates the address of a site from the id of its mark.
const SEPARATOR: &str = " (restore ";

/// What a database remembers of the restore that has filled it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMark {
    id: String,
    /// The production that the operator has declared it to replace; `None` for a copy.
    replaces: Option<String>,
}

impl RestoreMark {
    /// Returns the mark of a restore. If that `replaces` the production of an entry, its database takes the backup over,
    /// unless production moves elsewhere first.
    pub fn new(id: Uuid, replaces: Option<&BackupEntryManifest>) -> Self {
        Self {
            id: format!("{:08x}", id.as_fields().0),
            replaces: replaces.map(production_term),
        }
    }

    /// Returns the name of the site that has this mark.
    pub(crate) fn site_at(&self, address: &str) -> String {
        format!("{address}{SEPARATOR}{})", self.id)
    }

    /// Whether the production of `entry` is still the one that the restore has replaced.
    pub(crate) fn replaces(&self, entry: &BackupEntryManifest) -> bool {
        self.replaces == Some(production_term(entry))
    }
}

/// Returns a text that changes whenever another site is declared production, even one that has been production before.
fn production_term(entry: &BackupEntryManifest) -> String {
    match entry.origin.declared {
        Some(declared) => format!("{} since {declared}", entry.backup),
        None => entry.backup.clone(),
    }
}

/// Returns the address of one of [`crate::BackupOriginPipeline::sites`].
pub fn address_of_site(site: &str) -> &str {
    site.rsplit_once(SEPARATOR)
        .map_or(site, |(address, _)| address)
}
