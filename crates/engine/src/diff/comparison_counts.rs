//! Counts what a comparison of two stores has found.

/// The numbers of rows that a comparison has found and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ComparisonCounts {
    /// Rows of the source that were compared.
    pub compared: u64,
    /// Rows that the sink lacked.
    pub missing: u64,
    /// Rows that differed.
    pub different: u64,
    /// Rows that only the sink had.
    pub extra: u64,
    /// Rows that only the sink had and that were kept, because another program may own them (`force` without `prune`).
    pub kept: u64,
}

impl ComparisonCounts {
    /// Returns the number of rows that were written or removed.
    pub fn repaired(&self) -> u64 {
        self.missing + self.different + self.extra - self.kept
    }
}
