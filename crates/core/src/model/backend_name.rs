//! The name of a backend, and how backends store items.

use std::fmt;

/// The name of a backend. Each backend defines its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BackendName(pub &'static str);

impl fmt::Display for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The format of the data in a store: a cluster's own, or any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum DataLayout {
    /// The format in which a cluster stores its items in the backend.
    #[default]
    Cluster,
    /// Any table or prefix. Its bodies are copied unchanged.
    Raw,
}

impl fmt::Display for DataLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "cluster",
            Self::Raw => "raw",
        })
    }
}

/// What a side holds, as its key `layout` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DatasetKind {
    /// A cluster's state.
    #[default]
    Cluster,
    /// A cluster's audit events.
    Audit,
    /// Any other data.
    Raw,
}

impl DatasetKind {
    /// Returns the format of the data. A backend treats audit events as a raw table.
    pub fn layout(self) -> DataLayout {
        if self == Self::Cluster {
            DataLayout::Cluster
        } else {
            DataLayout::Raw
        }
    }
}
