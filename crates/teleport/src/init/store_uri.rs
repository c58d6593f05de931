//! Splits the URIs of Teleport's configuration into their parts. Each part keeps its percent-encoding.

use std::fmt;

use driftless_core::error::{Error, Result};
use driftless_core::model::EventRetention;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::init::ordered_yaml_map::OrderedYamlMap;

/// A URI. It may hold a password.
#[derive(Clone, Default)]
pub(crate) struct StoreUri {
    pub(crate) scheme: String,
    /// The text between `://` and the path, with user and password.
    pub(crate) host: String,
    pub(crate) path: String,
    query: String,
    pub(crate) fragment: String,
}

impl StoreUri {
    /// Reads a URI. An absolute path counts as a `file://` URI.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let is_scheme = |scheme: &str| {
            scheme
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) if !scheme.is_empty() && is_scheme(scheme) => (scheme, rest),
            _ if text.starts_with('/') => return Ok(Self::of_folder(text)),
            _ => {
                return Err(Error::config(
                    "the value must be a URI with `://`, such as dynamodb://table or s3://bucket",
                ));
            }
        };
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        if fragment.contains('@') {
            return Err(Error::config(
                "the URI's password seems to contain `#`; write `#` as %23",
            ));
        }
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if host.contains(':') && path.contains('@') {
            return Err(Error::config(
                "the URI's password seems to contain `/`; write `/` as %2F, and `@` as %40",
            ));
        }
        let [host, path, query, fragment] = [host, path, query, fragment].map(str::to_owned);
        Ok(Self {
            scheme: scheme.to_ascii_lowercase(),
            host,
            path,
            query,
            fragment,
        })
    }

    pub(crate) fn of_folder(path: &str) -> Self {
        let path = path.split('/').map(encode).collect::<Vec<_>>().join("/");
        Self {
            scheme: "file".to_owned(),
            path,
            ..Self::default()
        }
    }

    /// Returns the decoded parameters after the `?`.
    pub(crate) fn parameters(&self) -> OrderedYamlMap {
        pairs(&self.query)
    }

    /// Whether this is a bucket at Google without the project, which Teleport insists on.
    pub(crate) fn lacks_project(&self) -> bool {
        self.scheme == "gs" && self.parameters().get("projectID").is_none()
    }

    /// Returns the decoded options after the `#`.
    pub(crate) fn options(&self) -> OrderedYamlMap {
        pairs(&self.fragment)
    }

    /// Sets a parameter, or removes it if `value` is `None`.
    pub(crate) fn with(self, name: &str, value: Option<&str>) -> Self {
        Self {
            query: with_pair(&self.query, name, value),
            ..self
        }
    }

    /// The same for an option after the `#`.
    pub(crate) fn with_option(self, name: &str, value: Option<&str>) -> Self {
        Self {
            fragment: with_pair(&self.fragment, name, value),
            ..self
        }
    }

    /// Sets the options with which Teleport keeps audit events in PostgreSQL this long.
    pub(crate) fn with_retention(self, retention: EventRetention) -> Self {
        match retention {
            EventRetention::Forever if self.scheme == "firestore" => {
                self.with("disableExpiredDocumentPurge", Some("true"))
            }
            _ if self.scheme == "firestore" => {
                self.with("eventRetentionPeriod", Some(&retention.to_string()))
            }
            EventRetention::Forever => self.with_option("disable_cleanup", Some("true")),
            EventRetention::For(_) => {
                self.with_option("retention_period", Some(&retention.to_string()))
            }
        }
    }
}

impl fmt::Display for StoreUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.scheme, self.host, self.path)?;
        let parts = [('?', &self.query), ('#', &self.fragment)];
        parts
            .iter()
            .filter(|(_, part)| !part.is_empty())
            .try_for_each(|(sign, part)| write!(f, "{sign}{part}"))
    }
}

fn pairs(text: &str) -> OrderedYamlMap {
    let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
    pairs.fold(OrderedYamlMap::default(), |keys, (name, value)| {
        keys.set_text(name, decode(value))
    })
}

/// Percent-encodes each byte that may have a meaning in a URI.
pub(crate) fn encode(text: &str) -> String {
    const SPECIAL: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, SPECIAL).to_string()
}

/// Decodes percent-encoding. A `%` without two hexadecimal digits stays as it is.
pub(crate) fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn with_pair(text: &str, name: &str, value: Option<&str>) -> String {
    let others = text
        .split('&')
        .filter(|pair| !pair.is_empty() && pair.split('=').next() != Some(name));
    others
        .map(str::to_owned)
        .chain(value.map(|value| format!("{name}={}", encode(value))))
        .collect::<Vec<_>>()
        .join("&")
}
