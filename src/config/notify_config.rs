//! Reads the key `notify`: who is told of the verdict.

use driftless_core::error::{Error, Result};
use driftless_core::yaml::{ConfigSection, SecretString};
use reqwest::Url;

/// Who is told of the verdict. Both addresses are secrets, because whoever knows one can send to it.
#[derive(Clone, Debug, Default)]
pub struct NotifyConfig {
    /// Gets a POST with JSON for each change of the verdict, and for each promotion.
    pub url: Option<SecretString>,
    /// Gets a GET twice a minute while the cluster is protected.
    pub heartbeat_url: Option<SecretString>,
    /// Why an address could not be read. A failover must not depend on it, so only `run` and `check` fail.
    pub(crate) unreadable: Option<String>,
}

impl NotifyConfig {
    /// Fails if an address could not be read.
    pub(crate) fn require_readable(&self) -> Result<()> {
        self.unreadable
            .as_ref()
            .map_or(Ok(()), |why| Err(Error::config(why)))
    }
}

pub(super) fn read(top: &ConfigSection<'_>) -> Result<NotifyConfig> {
    let mut notify = NotifyConfig::default();
    let Some(keys) = top.section("notify")? else {
        return Ok(notify);
    };

    for (key, read, address) in [
        ("url", keys.secret("url"), &mut notify.url),
        (
            "heartbeat_url",
            keys.secret("heartbeat_url"),
            &mut notify.heartbeat_url,
        ),
    ] {
        match read {
            Ok(Some(secret)) if !is_web_address(secret.reveal()) => {
                let error = keys.wrong(
                    key,
                    "must be an address that begins with https:// or http://",
                );
                notify.unreadable = Some(error.to_string());
            }
            Ok(secret) => *address = secret,
            Err(error) => notify.unreadable = Some(error.to_string()),
        }
    }

    keys.finish()?;
    Ok(notify)
}

fn is_web_address(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
}
