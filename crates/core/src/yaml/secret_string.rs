//! A text of the configuration that is never printed, such as a password or a connection string.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::yaml::variable_expansion::{
    ExpandedText, ExpansionEnvironment, ProcessEnvironment, expand_tracked,
};

/// A text that is never printed, such as a password or a connection string.
#[derive(Clone)]
pub struct SecretString {
    first: Arc<ExpandedText>,
    /// Set if it has a `${file:…}` reference.
    rotation: Option<Arc<RotatingSecret>>,
}

struct RotatingSecret {
    template: String,
    latest: Mutex<ExpandedText>,
}

impl SecretString {
    /// Creates a secret that never changes.
    pub fn new(text: impl Into<String>) -> Self {
        let first = ExpandedText {
            text: text.into(),
            inserted: Vec::new(),
        };
        Self {
            first: Arc::new(first),
            rotation: None,
        }
    }

    /// Creates a secret from a text with references.
    ///
    /// # Errors
    /// As [`crate::yaml::variable_expansion::expand`].
    pub fn expand(template: &str, environment: &dyn ExpansionEnvironment) -> Result<Self, String> {
        let first = expand_tracked(template, environment)?;
        let rotation = template.contains("${file:").then(|| {
            Arc::new(RotatingSecret {
                template: template.to_owned(),
                latest: Mutex::new(first.clone()),
            })
        });
        Ok(Self {
            first: Arc::new(first),
            rotation,
        })
    }

    /// Returns the text as it was first read.
    pub fn reveal(&self) -> &str {
        &self.first.text
    }

    /// The same with the places of its references.
    pub fn first(&self) -> &ExpandedText {
        &self.first
    }

    /// Reads its files again. While one is missing or empty, as in the middle of a rotation, the latest text stays.
    pub fn current(&self) -> ExpandedText {
        let Some(rotation) = &self.rotation else {
            return self.first().clone();
        };

        let mut latest = rotation.latest.lock();
        if let Ok(now) = expand_tracked(&rotation.template, &ProcessEnvironment)
            && std::iter::zip(&now.inserted, &latest.inserted)
                .all(|(new, old)| old.is_empty() || !new.is_empty())
        {
            *latest = now;
        }
        latest.clone()
    }
}

impl PartialEq for SecretString {
    fn eq(&self, other: &Self) -> bool {
        self.reveal() == other.reveal()
    }
}

impl Eq for SecretString {}

impl fmt::Debug for SecretString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}
