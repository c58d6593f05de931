//! A text of the configuration that is never printed, such as a password or a connection string.

use std::fmt;

use crate::yaml::expand::{Process, expand};

/// A text that is never printed, such as a password or a connection string.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    text: String,
    /// The text before expansion, if it contains a `${file:…}` reference; otherwise `None`.
    template: Option<String>,
}

impl Secret {
    /// Creates a secret. `template` is its text before references such as `${file:…}` were replaced.
    pub fn new(text: String, template: Option<String>) -> Self {
        Self { text, template }
    }

    /// Returns the text itself, for code that connects with it.
    pub fn reveal(&self) -> &str {
        &self.text
    }

    /// Reads the text again, with the current contents of its `${file:…}` references. Returns `None` if the text has no
    /// such reference, or if a file cannot be read.
    pub fn read_again(&self) -> Option<String> {
        expand(self.template.as_deref()?, &Process).ok()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}
