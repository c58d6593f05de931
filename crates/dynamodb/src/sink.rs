//! Implements [`CheckpointStore`] for a destination, which has one table for the data and one for checkpoints.
//!
//! A commit writes data and positions in one transaction. A claim is one transaction, too.
//! [`super::checkpoint_records`] describes the conditions of both. If a source transaction is larger than DynamoDB
//! allows, several commits write it, each with its position.
//!
//! driftless creates missing tables. The first claim creates the checkpoint table and a Teleport table. A raw table is
//! created later, from the source's description. driftless never deletes the checkpoint table, even if it is empty:
//! another pipeline might be writing its first record just then. An empty table costs nothing.

use std::sync::{Arc, OnceLock};

use driftless_core::conditional_sink::{
    CheckpointStore, ClaimedLane, ConditionalSink, DestinationKeyspace, NeighbourPipelines,
    StoredPipelineRecords,
};
use driftless_core::error::{Error, Result};
use driftless_core::lane_ownership::LaneTakeover;
use driftless_core::model::{DataLayout, LaneClaim, PipelineId, SourceTable};
use driftless_core::sink::CommitLimits;
use parking_lot::Mutex;

use crate::checkpoint_records::DynamoLedgerFields;
use crate::connect::DynamoTableClient;
use crate::describe_table::describe;
use crate::lane_writer::DynamoLaneWriter;
use crate::table_definition::DynamoTableDefinition;
use crate::transaction_builder::ACTIONS;
use crate::{create_tables, lane_claim, read_checkpoints};
/// How many actions of each transaction are reserved for writing position slots, see [`super::checkpoint_records`]. One
/// is enough, because the lane's own item holds the positions that are not in a slot yet.
const SLOTS_EACH: usize = 1;
/// LIMIT: bytes of a commit's changes. DynamoDB allows 4 MB in a transaction, but charges two write units for each KB.
/// All items of a Teleport cluster are in one partition, which serves 1 000 units a second. DynamoDB would refuse a
/// commit that needs more units than that, however often it is retried.
const BYTES: usize = 384 << 10;
/// LIMIT: a commit may always hold this many changes and bytes, however few write units the table has. The table's
/// burst capacity covers the missing units.
const LEAST: (usize, usize) = (2, 2 << 10);

/// Returns the most changes and bytes that a commit may hold, for a table with `units` write units a second.
fn commit_limits(units: Option<i64>) -> (usize, usize) {
    // One action writes the lane's own item.
    let most = (ACTIONS - 1 - SLOTS_EACH, BYTES);
    let Some(units) = units.and_then(|units| usize::try_from(units).ok()) else {
        return most;
    };
    // An item takes two units for each started KiB. So each change may cost one KiB more than it has.
    let changes = (units / 4).clamp(LEAST.0, most.0);
    (
        changes,
        ((units / 2).saturating_sub(changes) << 10).clamp(LEAST.1, most.1),
    )
}

/// A sink that is one DynamoDB table.
pub type DynamoSink = ConditionalSink<DynamoDestinationTables>;

/// The two tables of a destination: one for the data, and one for checkpoints.
pub struct DynamoDestinationTables {
    access: DynamoTableClient,
    /// The service's id of the data table. Empty if the table does not exist yet.
    id: Mutex<String>,
    /// The pipeline that was claimed through this sink.
    pipeline: OnceLock<PipelineId>,
}

impl From<&DynamoTableClient> for DynamoDestinationTables {
    fn from(access: &DynamoTableClient) -> Self {
        Self {
            access: access.clone(),
            id: Mutex::default(),
            pipeline: OnceLock::new(),
        }
    }
}

impl DynamoDestinationTables {
    fn is_raw(&self) -> bool {
        self.access.options().layout == DataLayout::Raw
    }

    fn id(&self) -> parking_lot::MutexGuard<'_, String> {
        self.id.lock()
    }

    /// Returns the id of the data table. It is empty if the table does not exist.
    ///
    /// # Errors
    /// Config if the table should have Teleport's layout and does not.
    async fn find(&self) -> Result<String> {
        let Some(found) = describe(&self.access, self.access.table()).await? else {
            return Ok(String::new());
        };
        if !self.is_raw() {
            super::row_reader::refuse_unless_teleport(self.access.table(), &found)?;
        }
        Ok(found.id)
    }

    /// Fails if a new table has too few write units for full-size commits. The session chose its commit size before the
    /// table existed. This error starts a new session, which chooses a size that fits the table. `known` is the write
    /// capacity that was known before the table was created; if it is set, the check always passes.
    fn refuse_if_smaller(&self, known: Option<i64>) -> Result<()> {
        let units = self.access.write_units().filter(|_| known.is_none());
        match units.filter(|units| commit_limits(Some(*units)) != commit_limits(None)) {
            None => Ok(()),
            Some(units) => Err(Error::transient(format!(
                "cannot write full-size commits: table {} allows only {units} write units a second; the copy starts \
                 again with smaller commits",
                self.access.table()
            ))),
        }
    }
}

impl CheckpointStore for DynamoDestinationTables {
    type Own = DynamoLedgerFields;
    type Proof = Option<String>;
    type Lane = DynamoLaneWriter;

    fn target(&self) -> DestinationKeyspace<'_> {
        let options = self.access.options();
        let name = &options.table;
        let layout = options.layout;
        let pipeline = &options.pipeline;
        DestinationKeyspace {
            name,
            noun: "table",
            key: "table_name",
            layout,
            pipeline,
        }
    }

    fn limits(&self) -> CommitLimits {
        let (changes, bytes) = commit_limits(self.access.write_units());
        CommitLimits {
            changes,
            bytes,
            stage: false,
            in_flight: 1,
        }
    }

    fn throttling(&self) -> Option<String> {
        if !self
            .access
            .writes()
            .lock()
            .is_throttled(tokio::time::Instant::now())
        {
            return None;
        }

        let table = self.access.table();
        Some(match self.access.write_units() {
            Some(units) => format!(
                "DynamoDB throttles table {table}, which has {units} write units a second; run `{}`",
                self.access
                    .options()
                    .command("update-table", "--billing-mode PAY_PER_REQUEST")
            ),
            None => format!(
                "DynamoDB throttles table {table}; if that lasts, write less, as with `drop: [presence]`"
            ),
        })
    }

    /// A missing table in Teleport's layout is created here. A missing raw table is created later, once the source has
    /// described it.
    async fn open(&self, create: bool) -> Result<()> {
        let checkpoints = async {
            if create {
                create_tables::checkpoint_table(&self.access).await
            } else {
                Ok(())
            }
        };
        let (checkpoints, id) = tokio::join!(Box::pin(checkpoints), Box::pin(self.find()));
        let mut id = checkpoints.and(id)?;
        if create && !self.is_raw() {
            id = create_tables::data_table(&self.access, &DynamoTableDefinition::teleport(None))
                .await?;
        }
        *self.id() = id;
        Ok(())
    }

    async fn read(
        &self,
        pipeline: &PipelineId,
    ) -> Result<Option<StoredPipelineRecords<DynamoLedgerFields>>> {
        read_checkpoints::read(&self.access, pipeline, self.pipeline.get().is_some()).await
    }

    async fn neighbours(
        &self,
        pipeline: &PipelineId,
    ) -> Result<NeighbourPipelines<Option<String>>> {
        read_checkpoints::neighbours(&self.access, pipeline).await
    }

    fn is_replaced(&self, own: &DynamoLedgerFields) -> bool {
        own.is_other_table(&self.id())
    }

    async fn claim(
        self: &Arc<Self>,
        claim: &LaneClaim,
        takeover: LaneTakeover,
        stored: Option<StoredPipelineRecords<DynamoLedgerFields>>,
        holder: Option<Option<String>>,
    ) -> Result<Option<ClaimedLane<DynamoLaneWriter>>> {
        self.pipeline.get_or_init(|| claim.pipeline.clone());
        let id = self.id().clone();
        lane_claim::claim(&self.access, claim, &takeover, stored, id, holder.flatten()).await
    }

    async fn keepalive(
        &self,
        pipeline: &PipelineId,
        lane: u16,
        stored: &StoredPipelineRecords<DynamoLedgerFields>,
    ) -> Result<()> {
        lane_claim::keepalive(&self.access, pipeline, lane, stored).await
    }

    async fn forget(
        &self,
        pipeline: &PipelineId,
        stored: &StoredPipelineRecords<DynamoLedgerFields>,
    ) -> Result<bool> {
        lane_claim::forget(&self.access, pipeline, stored).await
    }

    async fn create_tables(&self, tables: &[Arc<SourceTable>]) -> Result<()> {
        if !self.is_raw() {
            return Ok(());
        }
        let known = self.access.write_units();
        for table in tables {
            let id = create_tables::data_table(
                &self.access,
                &DynamoTableDefinition::decode(&table.shape)?,
            )
            .await?;
            if let Some(pipeline) = self.pipeline.get() {
                lane_claim::note_table(&self.access, pipeline, &id).await?;
            }
        }
        self.refuse_if_smaller(known)
    }

    async fn check_tables(&self, tables: &[Arc<SourceTable>]) -> Result<()> {
        for table in tables.iter().filter(|_| self.is_raw()) {
            create_tables::find_data_table(
                &self.access,
                &DynamoTableDefinition::decode(&table.shape)?,
            )
            .await?;
        }
        Ok(())
    }
}
