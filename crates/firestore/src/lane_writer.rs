//! Sends the commits of one lane. Each is one `Commit`: the data, and the lane's document if nobody else has written it.

use driftless_core::conditional_sink::{CommitResponse, LaneCommitSender};
use driftless_core::error::{Error, Result};
use driftless_core::model::{
    ChangeOp, Checkpoint, LaneCommit, LaneRecord, RowChange, shown, versioned_document,
};
use parking_lot::Mutex;
use prost_types::Timestamp;

use crate::api::Write;
use crate::api::value::ValueType::{self, IntegerValue, StringValue};
use crate::connect::{FirestoreCollectionClient, delete, if_unchanged, patch, put};
use crate::item_codec::no_patches;
use crate::query_builder::FirestoreQuery;
use crate::row_body::FirestoreDocumentFields;

pub(crate) const CLAIM: &str = "claim";
pub(crate) const EPOCH: &str = "epoch";
pub(crate) const NUMBER: &str = "number";
const CHECKPOINT: &str = "checkpoint";
/// LIMIT: documents that one commit deletes when the collection is emptied.
const CLEARED: i32 = 400;

pub(crate) fn counter(number: u64) -> ValueType {
    IntegerValue(number.cast_signed())
}

/// Returns the fields that each commit writes.
pub(crate) fn progress(number: u64, checkpoint: &Checkpoint) -> FirestoreDocumentFields {
    let checkpoint = serde_json::to_string(checkpoint).expect("a checkpoint is a map of texts");
    FirestoreDocumentFields::default()
        .with(NUMBER, counter(number))
        .with(CHECKPOINT, StringValue(checkpoint))
}

pub(crate) fn decode(fields: &FirestoreDocumentFields) -> Result<LaneRecord> {
    let counter = |name| {
        fields
            .integer(name)
            .and_then(|number| number.try_into().ok())
            .ok_or_else(versioned_document::damaged)
    };
    let checkpoint = fields
        .text(CHECKPOINT)
        .and_then(|text| serde_json::from_str(text).ok())
        .ok_or_else(versioned_document::damaged)?;
    Ok(LaneRecord {
        epoch: counter(EPOCH)?,
        number: counter(NUMBER)?,
        keepalive: 0,
        checkpoint,
    })
}

pub(crate) struct FirestoreLaneWriter {
    client: FirestoreCollectionClient,
    /// The name of the lane's document.
    name: String,
    /// The id of this writer's claim.
    claim: String,
    /// A commit number that the document has had under this claim, with its update time then.
    known: Mutex<Option<(u64, Timestamp)>>,
}

impl FirestoreLaneWriter {
    pub(crate) fn new(client: &FirestoreCollectionClient, name: String, claim: String) -> Self {
        Self {
            client: client.clone(),
            name,
            claim,
            known: Mutex::default(),
        }
    }

    /// Reads the lane's record. The inner error says why it is no longer this writer's.
    pub(crate) async fn read(&self) -> Result<Result<LaneRecord, CommitResponse>> {
        let Some(document) = self.client.get_one(self.name.clone()).await? else {
            return Ok(Err(CommitResponse::Gone));
        };
        let fields = FirestoreDocumentFields(document.fields);
        if fields.text(CLAIM) != Some(&self.claim) {
            return Ok(Err(CommitResponse::Superseded));
        }
        let record = decode(&fields)?;
        *self.known.lock() = document.update_time.map(|updated| (record.number, updated));
        Ok(Ok(record))
    }

    /// Applies `writes` if the lane is just before the commit `number`. A `checkpoint` completes that commit.
    async fn write(
        &self,
        number: u64,
        mut writes: Vec<Write>,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<CommitResponse> {
        let known = self.known.lock().filter(|(known, _)| known + 1 == number);
        if let Some((before, updated)) = known {
            let fields = checkpoint
                .map(|checkpoint| progress(number, checkpoint))
                .unwrap_or_default();
            writes.push(if_unchanged(
                patch(self.name.clone(), fields),
                Some(updated),
            ));
            if let Some(mut results) = self.client.commit(writes).await? {
                let updated = results.pop().and_then(|result| result.update_time);
                *self.known.lock() =
                    updated.map(|updated| (checkpoint.map_or(before, |_| number), updated));
                return Ok(CommitResponse::Applied);
            }
        }
        match self.read_state().await? {
            CommitResponse::At(last) if last + 1 == number => Err(Error::transient(
                "the lane's record had another update time",
            )),
            answer => Ok(answer),
        }
    }

    /// Deletes all rows before the commit `number`, in as many commits as that takes.
    async fn clear(&self, number: u64) -> Result<CommitResponse> {
        loop {
            let mut documents = self
                .client
                .query(
                    FirestoreQuery::rows(self.client.options()).page(&[], CLEARED),
                    None,
                )
                .await?;
            let mut writes = Vec::new();
            while let Some(document) = documents.next().await? {
                writes.push(delete(document.name));
            }
            let is_last = writes.is_empty();
            let answer = self.write(number, writes, None).await?;
            if is_last || answer != CommitResponse::Applied {
                return Ok(answer);
            }
        }
    }

    /// Returns the write for a change, if it needs one.
    fn change(&self, row: RowChange<'_>) -> Result<Option<Write>> {
        let contents = self.client.options().contents();
        match (row.op, contents.id(row.key).map(|id| self.client.name(&id))) {
            (ChangeOp::Put, Some(name)) => Ok(Some(put(name, contents.fields(row.key, row.body)?))),
            (ChangeOp::Put, None) => Err(Error::rejected(format!(
                "cannot write {}: its key is too long for Firestore",
                shown("", row.key)
            ))),
            (ChangeOp::Patch, _) => Err(no_patches()),
            (ChangeOp::Delete, name) => Ok(name.map(delete)),
            (ChangeOp::Clear, _) => Ok(None),
        }
    }
}

impl LaneCommitSender for FirestoreLaneWriter {
    type Positions = Checkpoint;

    fn positions_after(&self, before: &Checkpoint, commit: &LaneCommit) -> Checkpoint {
        commit.checkpoint_after(before)
    }

    async fn send(&self, commit: &LaneCommit, checkpoint: &Checkpoint) -> Result<CommitResponse> {
        let cleared = (0..commit.changes.len())
            .rfind(|index| commit.changes.row(*index).op == ChangeOp::Clear);
        let writes = commit
            .changes
            .iter()
            .skip(cleared.unwrap_or(0))
            .filter_map(|row| self.change(row).transpose());
        let writes = writes.collect::<Result<_>>()?;
        match if cleared.is_some() {
            self.clear(commit.number).await?
        } else {
            CommitResponse::Applied
        } {
            CommitResponse::Applied => self.write(commit.number, writes, Some(checkpoint)).await,
            refused => Ok(refused),
        }
    }

    async fn read_state(&self) -> Result<CommitResponse> {
        Ok(self
            .read()
            .await?
            .map_or_else(|lost| lost, |record| CommitResponse::At(record.number)))
    }
}
