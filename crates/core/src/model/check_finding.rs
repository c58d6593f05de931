//! What a check finds before a pipeline starts.

use serde::Serialize;

use crate::error::{Error, ErrorKind};

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingSeverity {
    /// Only information.
    Note,
    /// Information that everyone wants, such as the cost.
    Info,
    /// Works today, but will cause trouble.
    Warning,
    /// Does not work.
    Error,
}

/// A finding about a source, a sink or a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckFinding {
    /// How bad it is.
    pub level: FindingSeverity,
    /// The finding, in one sentence.
    pub what: String,
    /// How to fix it; empty if no advice is known.
    pub advice: String,
    /// The kind of the error from which it was made, if it was.
    pub error_kind: Option<ErrorKind>,
}

/// Data that a comparison of rows does not check, such as a table that is not copied or a generated column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnverifiedData {
    /// The data and why it was not checked, in one sentence.
    pub what: String,
    /// What to do about it; empty if no advice is known.
    pub advice: String,
    /// Number of rows that differ, if a separate check has compared this data; otherwise 0.
    pub rows: u64,
    /// Whether the configuration asks to copy this data. If so, `verify` does not report the copy as equal.
    pub is_requested: bool,
}

impl UnverifiedData {
    /// Creates an entry for data that was not compared.
    pub fn new(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            advice: advice.into(),
            rows: 0,
            is_requested: false,
        }
    }
}

impl CheckFinding {
    /// Creates a finding of this level.
    pub fn new(level: FindingSeverity, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            level,
            what: what.into(),
            advice: advice.into(),
            error_kind: None,
        }
    }

    /// Creates a finding that is only information.
    pub fn note(what: impl Into<String>) -> Self {
        Self::new(FindingSeverity::Note, what, "")
    }

    /// Creates a finding with information that everyone wants.
    pub fn info(what: impl Into<String>) -> Self {
        Self::new(FindingSeverity::Info, what, "")
    }

    /// Creates a finding about a setting or state that works today, but will cause trouble.
    pub fn warning(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(FindingSeverity::Warning, what, advice)
    }

    /// Creates a finding about a setting or state that does not work.
    pub fn error(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(FindingSeverity::Error, what, advice)
    }

    /// Creates a finding from an error whose own message says how to fix it.
    pub fn of_error(error: &Error) -> Self {
        Self {
            error_kind: Some(error.kind()),
            ..Self::error(error.to_string(), "")
        }
    }

    /// Returns the error of a command that this finding stops.
    pub fn to_error(&self) -> Error {
        let message = match self.advice.as_str() {
            "" => self.what.clone(),
            advice => format!("{}; {advice}", self.what),
        };
        Error::new(self.error_kind.unwrap_or(ErrorKind::Config), message)
    }
}
