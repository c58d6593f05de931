//! Lists the files that driftless itself needs to protect a restored cluster.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use driftless_core::model::DatasetKind;
use driftless_teleport::init::BackedUpOwnConfig;

use super::Config;

/// The file beside the configuration from which the packaged service takes its environment.
const ENVIRONMENT: &str = "secrets.env";

/// Returns the configuration at `path`, which has this `text`, and the keys, passwords and certificates that it names.
/// Returns none unless it has exactly one backup, of a cluster: the recipients of one backup must not get the secrets of
/// another.
pub(super) fn list(config: &Config, path: &Path, text: &str) -> Vec<PathBuf> {
    let backed_up = Vec::from_iter(config.sources().filter(|one| one.backup.is_some()));
    let [pipeline] = &backed_up[..] else {
        return Vec::new();
    };
    if pipeline.src.dataset() != DatasetKind::Cluster {
        return Vec::new();
    }

    let mut files = vec![path.to_owned(), path.with_file_name(ENVIRONMENT)];
    files.extend(
        config
            .referenced_files
            .iter()
            .chain(&config.standby.file)
            .cloned(),
    );
    let own = BackedUpOwnConfig::parse(text.as_bytes(), &pipeline.name);
    files.extend(own.iter().flat_map(BackedUpOwnConfig::inputs_of_sides));

    // A link keeps its name: Kubernetes mounts each file as a link into a folder that it replaces.
    let resolve = |file: &PathBuf| {
        if file.components().any(|part| part == Component::ParentDir) {
            file.canonicalize().ok()
        } else {
            std::path::absolute(file).ok()
        }
    };
    let existing = files
        .iter()
        .filter(|file| file.is_file())
        .filter_map(resolve);
    Vec::from_iter(BTreeSet::from_iter(existing))
}
