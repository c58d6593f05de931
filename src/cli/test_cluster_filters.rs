//! Turns `--test-cluster` and `--pseudonyms` into the filters of a configuration.

use std::path::Path;

use driftless_core::error::{Error, Result};
use driftless_teleport::filter::filter_rules::FilterProfile;
use driftless_teleport::filter::pseudonyms::Pseudonymizer;
use uuid::Uuid;

use crate::commands::init::save;
use crate::config::Config;

/// Lets through only what a test cluster may have.
pub(super) fn configure(mut config: Config, key_file: Option<&Path>) -> Result<Config> {
    if config.pipelines.is_empty() {
        return Err(Error::config(
            "cannot fill a test cluster: no pipeline copies a cluster's state; choose one that does",
        ));
    }
    let pseudonyms = key_file.map(pseudonyms).transpose()?;
    if pseudonyms.is_none()
        && config
            .pipelines
            .iter()
            .any(|one| one.rules.pseudonyms.is_none())
    {
        tracing::warn!(
            "the test cluster gets the real names of users; `--pseudonyms KEY_FILE` replaces them"
        );
    }
    for rules in config
        .pipelines
        .iter_mut()
        .map(|pipeline| &mut pipeline.rules)
    {
        // Beside the profile, a list that was written for a replica would let its secrets through.
        if rules.profile.replace(FilterProfile::TestCluster).is_none()
            && !std::mem::take(&mut rules.include).is_empty()
        {
            tracing::warn!(
                "ignoring `include`, because the configuration lacks `profile: test-cluster`"
            );
        }
        rules.pseudonyms = pseudonyms.clone().or(rules.pseudonyms.take());
    }
    Ok(config)
}

fn pseudonyms(path: &Path) -> Result<Pseudonymizer> {
    let attempt = format!("cannot use {} as the key for pseudonyms", path.display());
    if !path.exists() {
        save(
            path,
            &format!("{}{}\n", Uuid::new_v4().simple(), Uuid::new_v4().simple()),
        )?;
        tracing::info!(file = %path.display(), "created a key for pseudonyms; keep it to get the same ones again");
    }
    let key = std::fs::read(path).map_err(|error| Error::config(attempt.clone()).because(error))?;
    Pseudonymizer::new(key.trim_ascii()).ok_or_else(|| {
        Error::config(format!(
            "{attempt}: it has fewer than 32 bytes; name a new file, and driftless creates a key"
        ))
    })
}
