//! The name of a backend, and how backends store items.

use std::fmt;

/// The name of a backend, such as `sqlite`. Each backend defines its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Backend(pub &'static str);

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The format of the data in a store: Teleport's own, or any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Layout {
    /// The format in which Teleport stores its items in the backend.
    #[default]
    Teleport,
    /// Any table or prefix. Its bodies are copied unchanged.
    Raw,
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Teleport => "teleport",
            Self::Raw => "raw",
        })
    }
}
