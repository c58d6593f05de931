//! The records of pipelines, in the collection `<name>_driftless`. [`driftless_core::conditional_sink`] decides how
//! they change.
//!
//! | id, after `state.` or `events.` | fields |
//! |---|---|
//! | `pipelines` | the manifest of each pipeline, under `pipeline <name>`; the last `claim` |
//! | `lane.<name>.<number>` | `claim`, `epoch`, `number`, `checkpoint` |
//! | `keepalive.<name>.<number>` | `epoch`, `number`; in the lane's document, they would break its owner's precondition |
//! | `control` | `record` |
//!
//! Firestore can compare only update times, and keeps that time if a write changes nothing. So each claim writes a
//! random id.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::conditional_sink::{
    CheckpointStore, ClaimedLane, DestinationKeyspace, NeighbourPipelines, StoredPipelineRecords,
};
use driftless_core::control_record::ControlRecordStore;
use driftless_core::error::Result;
use driftless_core::lane_ownership::LaneTakeover;
use driftless_core::model::{
    DataLayout, LaneClaim, PipelineId, PipelineRecord, SourceTable, versioned_document,
};
use driftless_core::sink::CommitLimits;
use driftless_core::source::BoxedFuture;
use prost_types::Timestamp;

use crate::api::value::ValueType::StringValue;
use crate::api::{Document, Write};
use crate::config_keys::RECORDS;
use crate::connect::{FirestoreCollectionClient, delete, if_unchanged, patch, put};
use crate::lane_writer::{self, CLAIM, EPOCH, FirestoreLaneWriter, NUMBER, counter};
use crate::query_builder::FirestoreQuery;
use crate::row_body::{FirestoreDocumentFields, timestamp};

/// LIMIT: a commit has at most 500 writes, one of them the lane's. With names and keys, it stays below the 4 MiB that
/// the emulator takes. The next commit needs the update time from the answer.
const LIMITS: CommitLimits = CommitLimits {
    changes: 499,
    bytes: 2 << 20,
    stage: false,
    in_flight: 1,
};
const PIPELINES: &str = "pipelines";
const MANIFEST: &str = "pipeline ";
const LANE: &str = "lane";
const KEEPALIVE: &str = "keepalive";

/// A document as it was read. It has no update time if it did not exist.
#[derive(Clone, Default)]
pub(crate) struct FetchedDocument(FirestoreDocumentFields, Option<Timestamp>);

impl From<Option<Document>> for FetchedDocument {
    fn from(document: Option<Document>) -> Self {
        document
            .map(|document| {
                Self(
                    FirestoreDocumentFields(document.fields),
                    document.update_time,
                )
            })
            .unwrap_or_default()
    }
}

/// All records at one moment, by the names of their documents.
type AllRecords = BTreeMap<String, FetchedDocument>;

pub(crate) struct FirestoreCheckpointStore {
    pub(crate) client: FirestoreCollectionClient,
    pub(crate) pipeline: String,
}

impl FirestoreCheckpointStore {
    fn name(&self, kind: &str, pipeline: &PipelineId, lane: u16) -> String {
        let pipeline: String =
            url::form_urlencoded::byte_serialize(pipeline.as_str().as_bytes()).collect();
        self.client.record(&format!("{kind}.{pipeline}.{lane}"))
    }

    async fn pipelines(&self) -> Result<FetchedDocument> {
        Ok(self
            .client
            .get_one(self.client.record(PIPELINES))
            .await?
            .into())
    }

    /// Returns the names of the documents of all lanes.
    fn lanes(&self, pipeline: &PipelineId, record: &PipelineRecord) -> Vec<String> {
        (0..record.scope.lanes)
            .flat_map(|lane| [LANE, KEEPALIVE].map(|kind| self.name(kind, pipeline, lane)))
            .collect()
    }

    /// Returns the write that sets or removes a manifest, unless any pipeline was claimed since `seen`.
    fn manifest(
        &self,
        FetchedDocument(fields, updated): FetchedDocument,
        pipeline: &PipelineId,
        new: Option<(&PipelineRecord, &str)>,
    ) -> Write {
        let (manifest, claim) = new
            .map(|(record, claim)| (StringValue(record.manifest()), StringValue(claim.into())))
            .unzip();
        let name = self.client.record(PIPELINES);
        let fields = fields
            .with(&format!("{MANIFEST}{pipeline}"), manifest)
            .with(CLAIM, claim);
        if_unchanged(
            if fields.0.is_empty() {
                delete(name)
            } else {
                put(name, fields)
            },
            updated,
        )
    }
}

impl CheckpointStore for FirestoreCheckpointStore {
    type Own = AllRecords;
    type Proof = FetchedDocument;
    type Lane = FirestoreLaneWriter;

    fn target(&self) -> DestinationKeyspace<'_> {
        let options = self.client.options();
        let layout = if options.is_audit {
            DataLayout::Raw
        } else {
            DataLayout::Cluster
        };
        DestinationKeyspace {
            name: &options.collection,
            noun: "collection",
            key: "collection_name",
            layout,
            pipeline: &self.pipeline,
        }
    }

    fn limits(&self) -> CommitLimits {
        LIMITS
    }

    /// A collection begins with its first document.
    async fn open(&self, _: bool) -> Result<()> {
        Ok(())
    }

    async fn read(
        &self,
        pipeline: &PipelineId,
    ) -> Result<Option<StoredPipelineRecords<AllRecords>>> {
        let all = FirestoreQuery::of(&format!("{}{RECORDS}", self.client.options().collection));
        let mut documents = self.client.query(all, None).await?;
        let mut own = AllRecords::new();
        while let Some(document) = documents.next().await? {
            own.insert(document.name.clone(), Some(document).into());
        }
        let manifest = own
            .get(&self.client.record(PIPELINES))
            .and_then(|all| all.0.text(&format!("{MANIFEST}{pipeline}")));
        let Some(manifest) = manifest else {
            return Ok(None);
        };
        let mut record = PipelineRecord::from_manifest(manifest.as_bytes())?;
        for (number, found) in (0..).zip(&mut record.lanes) {
            let [Some(stored), keepalive] =
                [LANE, KEEPALIVE].map(|kind| own.get(&self.name(kind, pipeline, number)))
            else {
                continue;
            };
            *found = lane_writer::decode(&stored.0)?;
            let keepalive =
                keepalive.filter(|keepalive| keepalive.0.integer(EPOCH) == stored.0.integer(EPOCH));
            found.keepalive = keepalive
                .and_then(|keepalive| keepalive.0.integer(NUMBER))
                .unwrap_or(0)
                .cast_unsigned();
        }
        Ok(Some(StoredPipelineRecords { record, own }))
    }

    async fn neighbours(
        &self,
        pipeline: &PipelineId,
    ) -> Result<NeighbourPipelines<FetchedDocument>> {
        let proof = self.pipelines().await?;
        let mut pipelines = Vec::new();
        for field in proof.0.0.keys() {
            if let Some(name) = field
                .strip_prefix(MANIFEST)
                .filter(|name| *name != pipeline.as_str())
            {
                let manifest = proof
                    .0
                    .text(field)
                    .ok_or_else(versioned_document::damaged)?;
                pipelines.push((
                    name.to_owned(),
                    PipelineRecord::from_manifest(manifest.as_bytes())?.foreign,
                ));
            }
        }
        Ok(NeighbourPipelines { pipelines, proof })
    }

    /// Always false: a collection has no identity. If only its documents were deleted, a comparison finds that.
    fn is_replaced(&self, _: &AllRecords) -> bool {
        false
    }

    async fn claim(
        self: &Arc<Self>,
        claim: &LaneClaim,
        takeover: LaneTakeover,
        stored: Option<StoredPipelineRecords<AllRecords>>,
        proof: Option<FetchedDocument>,
    ) -> Result<Option<ClaimedLane<FirestoreLaneWriter>>> {
        let seen = |name: &str| stored.as_ref()?.own.get(name).cloned();
        let all = match seen(&self.client.record(PIPELINES)).or(proof) {
            Some(all) => all,
            None => self.pipelines().await?,
        };
        if stored.is_none()
            && all
                .0
                .text(&format!("{MANIFEST}{}", claim.pipeline))
                .is_some()
        {
            return Ok(None);
        }
        let name = self.name(LANE, &claim.pipeline, claim.lane);
        let id = uuid::Uuid::new_v4().to_string();
        // Without a precondition and without its progress, so that a busy owner neither delays the claim nor loses a
        // commit.
        let progress = takeover
            .creates
            .then(|| lane_writer::progress(takeover.lane.number, &takeover.lane.checkpoint));
        let owned = progress
            .unwrap_or_default()
            .with(CLAIM, StringValue(id.clone()))
            .with(EPOCH, counter(takeover.lane.epoch));
        let mut owned = patch(name.clone(), owned);
        if claim.seen_commit.is_some() {
            owned = if_unchanged(owned, seen(&name).and_then(|lane| lane.1));
        }
        let mut writes = vec![
            self.manifest(all, &claim.pipeline, Some((&takeover.record, &id))),
            owned,
        ];
        if let Some(stored) = stored.as_ref().filter(|_| takeover.resets) {
            writes.extend(
                self.lanes(&claim.pipeline, &stored.record)
                    .into_iter()
                    .filter(|other| *other != name)
                    .map(delete),
            );
        }
        if self.client.commit(writes).await?.is_none() {
            return Ok(None);
        }
        let lane = FirestoreLaneWriter::new(&self.client, name, id);
        Ok(lane.read().await?.ok().map(|record| ClaimedLane {
            positions: record.checkpoint.clone(),
            record,
            lane,
        }))
    }

    async fn keepalive(
        &self,
        pipeline: &PipelineId,
        lane: u16,
        stored: &StoredPipelineRecords<AllRecords>,
    ) -> Result<()> {
        let (name, Some(record)) = (
            self.name(KEEPALIVE, pipeline, lane),
            stored.record.lanes.get(usize::from(lane)),
        ) else {
            return Ok(());
        };
        let fields = FirestoreDocumentFields::default()
            .with(EPOCH, counter(record.epoch))
            .with(NUMBER, counter(record.keepalive + 1));
        let seen = stored.own.get(&name).and_then(|seen| seen.1);
        self.client
            .commit(vec![if_unchanged(put(name, fields), seen)])
            .await
            .map(drop)
    }

    async fn forget(
        &self,
        pipeline: &PipelineId,
        stored: &StoredPipelineRecords<AllRecords>,
    ) -> Result<bool> {
        let mut writes = vec![self.manifest(
            stored.own[&self.client.record(PIPELINES)].clone(),
            pipeline,
            None,
        )];
        writes.extend(self.lanes(pipeline, &stored.record).into_iter().map(delete));
        Ok(self.client.commit(writes).await?.is_some())
    }

    async fn create_tables(&self, _: &[Arc<SourceTable>]) -> Result<()> {
        Ok(())
    }

    async fn check_tables(&self, _: &[Arc<SourceTable>]) -> Result<()> {
        Ok(())
    }
}

impl FirestoreCollectionClient {
    async fn control(&self) -> Result<(Option<String>, Option<Timestamp>)> {
        let FetchedDocument(fields, updated) = self.get_one(self.record("control")).await?.into();
        Ok((
            updated
                .map(|_| {
                    fields
                        .text("record")
                        .map(str::to_owned)
                        .ok_or_else(versioned_document::damaged)
                })
                .transpose()?,
            updated,
        ))
    }
}

impl ControlRecordStore for FirestoreCollectionClient {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(self.control().await?.0) })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        Box::pin(async move {
            let (stored, updated) = self.control().await?;
            let write = put(
                self.record("control"),
                FirestoreDocumentFields::default().with("record", StringValue(new.to_owned())),
            );
            Ok(stored.as_deref() == seen
                && self
                    .commit(vec![if_unchanged(write, updated)])
                    .await?
                    .is_some())
        })
    }

    /// Firestore checks permissions before preconditions.
    fn check_writable(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let seen = timestamp(self.now().await?);
            self.commit(vec![if_unchanged(
                put(self.absent(), FirestoreDocumentFields::default()),
                Some(seen),
            )])
            .await
            .map(drop)
        })
    }
}
