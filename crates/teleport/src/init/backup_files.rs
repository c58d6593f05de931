//! Finds the files that belong to a cluster, as Teleport's guide to backups lists them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::init::DEFAULT_DATA_DIR;
use crate::init::store_uri::decode;

/// What `init` must know to write the key `backup`.
pub struct InitBackupOptions<'a> {
    /// The bucket or folder.
    pub uri: &'a str,
    /// The age recipients.
    pub recipients: &'a [String],
}

/// The keys whose paths Teleport writes or runs.
const NO_INPUTS: [&str; 4] = ["log", "pid_file", "command", "module_path"];

const UNITS: [&str; 3] = [
    "/etc/systemd/system/teleport.service",
    "/lib/systemd/system/teleport.service",
    "/etc/default/teleport",
];

/// Returns the files that a cluster with this `teleport.yaml` may have: its unit, its license, its id, and
/// every path in its settings.
pub(super) fn candidates(config: &Value) -> BTreeSet<PathBuf> {
    let data = Path::new(
        config["teleport"]["data_dir"]
            .as_str()
            .unwrap_or(DEFAULT_DATA_DIR),
    );
    let license = data.join(
        config["auth_service"]["license_file"]
            .as_str()
            .unwrap_or("license.pem"),
    );
    let mut files = BTreeSet::from(UNITS.map(PathBuf::from));
    let mut rest = vec![config];
    files.extend([license, data.join("host_uuid")]);
    while let Some(value) = rest.pop() {
        rest.extend(value.as_array().into_iter().flatten());
        let fields = value.as_object().into_iter().flatten();
        rest.extend(
            fields
                .filter(|(key, _)| !NO_INPUTS.contains(&key.as_str()))
                .map(|(_, value)| value),
        );
        files.extend(
            value
                .as_str()
                .into_iter()
                .flat_map(paths_in)
                .map(|path| PathBuf::from(decode(path))),
        );
    }
    files
}

/// Returns the absolute paths that a setting may name, as in `app:/etc/token` or `?sslrootcert=/etc/ca.pem`.
pub(super) fn paths_in(setting: &str) -> impl Iterator<Item = &str> {
    let parts = setting.split([':', '=', '&', '#', ' ', '\'', '}']);
    std::iter::once(setting)
        .chain(parts)
        .filter(|part| decode(part).starts_with('/') && !part.starts_with("//"))
}
