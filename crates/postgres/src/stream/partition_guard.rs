//! Notices rows from a partition that the table did not have when the stream was opened.
//!
//! The stream delivers a partition's rows under the name of its root table, and nothing when the partition is detached.
//! [`crate::table_fingerprint`] shows that a partition has left only if an earlier fingerprint lists it. So the stream
//! passes on no row of an unknown partition:
//! - If the partition has left already, that is a gap of the table.
//! - Otherwise the stream ends. The next session records the table's fingerprint, and then opens a new stream.
//!
//! Before the first change of a partition, the server describes the root table and then the partition. It also describes
//! several tables in a row before a `TRUNCATE`, so only the next change tells the two cases apart.

use driftless_core::error::{Error, ErrorKind, Result};

use super::relation_cache::{RelationCache, TableDefinitionLookup};
use crate::wire::pgoutput::PgoutputMessage;

/// What the descriptions since the last change have shown.
#[derive(Default)]
pub(super) struct PartitionGuard {
    /// The table that was described last.
    previous: Option<u32>,
    /// A root table, and the error that ends the stream if the next change is a row of that table.
    objection: Option<(u32, Error)>,
}

impl PartitionGuard {
    /// Notes that the stream has described the table `oid`. Cancel-safe.
    pub(super) async fn describe(
        &mut self,
        oid: u32,
        relations: &RelationCache,
        definitions: &dyn TableDefinitionLookup,
    ) -> Result<()> {
        let mut objection = None;
        if let Some(root) = self.previous.filter(|root| *root != oid)
            && relations.get(root)?.is_some()
            && let Some(at_open) = definitions.shape_at_open(root)
            && at_open.partition_key.is_some()
            && !at_open.has_partition(oid)
        {
            let is_attached = match definitions.shape(root).await {
                Ok(now) => now.is_some_and(|now| now.has_partition(oid)),
                // The table can no longer be replicated, which its resync reports.
                Err(error) if error.kind() == ErrorKind::Config => false,
                Err(error) => return Err(error),
            };
            let name = at_open.full_name();
            let error = if is_attached {
                let why = format!("table {name:?} has a new partition");
                Error::new(ErrorKind::StageLost, why)
            } else {
                let why = format!(
                    "cannot follow table {name:?}: a partition was detached or dropped at the source; a resync follows"
                );
                Error::position_lost(why).in_tables([name])
            };
            objection = Some((root, error));
        }
        *self = Self {
            previous: Some(oid),
            objection,
        };
        Ok(())
    }

    /// Fails if `change` is a row of a partition that the stream does not know.
    #[inline]
    pub(super) fn admit(&mut self, change: &PgoutputMessage<'_>) -> Result<()> {
        if self.previous.take().is_none() {
            return Ok(());
        }
        match (self.objection.take(), change) {
            (
                Some((root, error)),
                PgoutputMessage::Insert { relation, .. }
                | PgoutputMessage::Update { relation, .. }
                | PgoutputMessage::Delete { relation, .. },
            ) if *relation == root => Err(error),
            _ => Ok(()),
        }
    }
}
