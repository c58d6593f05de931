//! Finds the files that belong to a cluster, as Teleport's guide to backups lists them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// What `init` must know to write the key `backup`.
pub struct BackupRequest<'a> {
    /// The bucket or folder.
    pub uri: &'a str,
    /// The age recipient.
    pub recipient: &'a str,
}

const UNITS: [&str; 3] = [
    "/etc/systemd/system/teleport.service",
    "/lib/systemd/system/teleport.service",
    "/etc/default/teleport",
];

/// Returns the files that a cluster with this `teleport.yaml` may have: its unit, its license, and its TLS keys.
pub(super) fn candidates(config: &Value) -> BTreeSet<PathBuf> {
    let data = Path::new(
        config["teleport"]["data_dir"]
            .as_str()
            .unwrap_or("/var/lib/teleport"),
    );
    let license = data.join(
        config["auth_service"]["license_file"]
            .as_str()
            .unwrap_or("license.pem"),
    );
    let (mut files, mut rest) = (BTreeSet::from(UNITS.map(PathBuf::from)), vec![config]);
    files.insert(license);
    while let Some(value) = rest.pop() {
        rest.extend(value.as_array().into_iter().flatten());
        for (key, value) in value.as_object().into_iter().flatten() {
            let is_tls = ["key_file", "cert_file", "ca_file"]
                .iter()
                .any(|ending| key.ends_with(ending));
            files.extend(value.as_str().filter(|_| is_tls).map(PathBuf::from));
            rest.push(value);
        }
    }
    files
}
