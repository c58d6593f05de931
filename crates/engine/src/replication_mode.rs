//! What a pipeline makes of the rows that are already in the sink.

use driftless_core::error::Result;
use driftless_core::row_store::{RowStore, ScanRange};

/// How the source's rows relate to those of the sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationMode {
    /// The sink becomes equal to the source.
    Mirror,
    /// The sink gets all rows of the source. Rows that only the sink has are neither removed nor counted: in a log,
    /// they may be all that is left of an event.
    Append,
    /// The source's changes are written over whatever the sink holds, which is neither refused nor compared. For a
    /// source that has no current rows, such as a range of a journal.
    Overlay,
}

impl ReplicationMode {
    /// Returns about `count` ranges of `sink` in which to look for rows that the source lacks.
    pub(crate) async fn swept_ranges(
        self,
        sink: &dyn RowStore,
        count: usize,
    ) -> Result<Vec<ScanRange>> {
        if self == Self::Mirror {
            sink.ranges(count).await
        } else {
            Ok(Vec::new())
        }
    }
}
