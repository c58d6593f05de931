//! Sends the commits of one lane. [`driftless_core::conditional_sink`] decides which commit is next.
//!
//! DynamoDB applies a commit only if the lane still has this writer's epoch. That holds during the first copy, too.
//! Otherwise a suspended process could wake up later and overwrite newer data. All commits of a lane write the same
//! record, so only one is under way at a time. Different lanes share no record.
//!
//! If the service does not answer, throttles, or reports a conflict, the writer sends the transaction again. The
//! idempotency token stays the same, so the service applies the transaction only once.

use std::collections::BTreeSet;
use std::time::Duration;

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::error::ProvideErrorMetadata;
use aws_sdk_dynamodb::operation::transact_write_items::TransactWriteItemsError;
use aws_sdk_dynamodb::types::{
    CancellationReason, ConditionCheck, ReturnValuesOnConditionCheckFailure, TransactWriteItem,
};
use driftless_core::backoff::RetryBackoff;
use driftless_core::conditional_sink::{CommitResponse, LaneCommitSender};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, LaneClaim, LaneCommit, LaneRecord, PartitionId};
use driftless_core::server_clocks::AgreedTime;
use tokio::time::{Instant, sleep_until};

use crate::checkpoint_records::{
    CheckpointPositionWrites, n, {self},
};
use crate::conditional_update::ConditionalUpdate;
use crate::connect::{DynamoTableClient, is_transient};
use crate::errors::{DynamoErrorCause, IndexMismatch, cause, of_cause, of_reason};
use crate::key_codec::DynamoKeyCodec;
use crate::row_body::ItemAttributes;
use crate::transaction_builder::{
    ACTIONS, CoalescedItemChanges, incomplete, {self},
};

/// LIMIT: for how long a transaction is sent again, before the engine hears of the trouble. That is far less than the ten
/// minutes for which the service remembers the transaction's token.
const PATIENCE: Duration = Duration::from_secs(8);
/// The first pause between two attempts.
const FIRST: Duration = Duration::from_millis(16);
/// LIMIT: the longest pause between two attempts.
const LONGEST: Duration = Duration::from_secs(2);
/// LIMIT: how many items one transaction deletes when the table is emptied. One action is left to check the lane's
/// record.
const CLEARED: usize = ACTIONS - 1;

/// What the writer attempts, for messages.
const ATTEMPT: &str = "send a transaction";

/// Sends the commits of one lane, under the epoch of one claim.
pub struct DynamoLaneWriter {
    access: DynamoTableClient,
    pipeline: String,
    /// The sort key of the lane's record.
    lane: String,
    /// The name of the lane's generation (division), see [`super::checkpoint_records`]. Part of the sort key of each
    /// lane record.
    division: String,
    number: u16,
    epoch: u64,
}

/// The positions of a lane after a commit.
pub struct CommittedPositions {
    checkpoint: Checkpoint,
    /// Partitions whose positions are in the lane's own item.
    ahead: BTreeSet<PartitionId>,
    /// The positions that the commit writes.
    writes: CheckpointPositionWrites,
}

impl CommittedPositions {
    /// Returns the positions in the record of a lane that was just claimed.
    pub fn of(record: &LaneRecord, lane: &checkpoint_records::DynamoLaneRecord) -> Self {
        let checkpoint = record.checkpoint.clone();
        let ahead = lane.ahead.keys().cloned().collect();
        Self {
            checkpoint,
            ahead,
            writes: CheckpointPositionWrites::default(),
        }
    }
}

impl LaneCommitSender for DynamoLaneWriter {
    type Positions = CommittedPositions;

    fn positions_after(
        &self,
        before: &CommittedPositions,
        commit: &LaneCommit,
    ) -> CommittedPositions {
        let checkpoint = commit.checkpoint_after(&before.checkpoint);
        let mut ahead = before.ahead.clone();
        ahead.extend(
            commit
                .forget
                .iter()
                .chain(commit.upto.iter().map(|(partition, _)| partition))
                .cloned(),
        );
        let room = ACTIONS.saturating_sub(1 + commit.changes.len());
        let writes = checkpoint_records::writes(&checkpoint, &mut ahead, room);
        CommittedPositions {
            checkpoint,
            ahead,
            writes,
        }
    }

    async fn send(
        &self,
        commit: &LaneCommit,
        CommittedPositions { writes, .. }: &CommittedPositions,
    ) -> Result<CommitResponse> {
        let layout = self.access.options().layout;
        let coalesced =
            CoalescedItemChanges::of(&commit.changes, layout, AgreedTime::now().expired_until)?;
        let before = commit
            .number
            .checked_sub(1)
            .ok_or_else(|| Error::bug("commit numbers must start at 1"))?;
        if let Some(keys) = &coalesced.clears {
            let answer = self.clear(keys, before).await?;
            if answer != CommitResponse::Applied {
                return Ok(answer);
            }
        }
        let ours = &self.access.options().checkpoints;
        let mut lane = ConditionalUpdate::of(self.access.record_key(&self.pipeline, &self.lane));
        lane.set("Number", n(commit.number));
        lane.set("Ahead", checkpoint_records::ahead(&writes.ahead));
        lane.require("Number", n(before));
        lane.require("Epoch", n(self.epoch));
        let mut actions = vec![lane.action(ours)?];
        for (slot, inside) in &writes.slots {
            let record = checkpoint_records::at(&self.division, self.number, *slot);
            actions.push(transaction_builder::put(
                ours,
                checkpoint_records::positions(
                    self.access.checkpoint_key(),
                    &self.pipeline,
                    &record,
                    inside,
                ),
            )?);
        }
        let head = actions.len();
        coalesced.actions(self.access.table(), &mut actions)?;
        let name = |index: usize| {
            let item = index
                .checked_sub(head)
                .and_then(|index| coalesced.items.get(index));
            item.map_or("a checkpoint record", |(name, _)| name.as_str())
                .to_owned()
        };
        self.transact(actions, &name).await
    }

    async fn read_state(&self) -> Result<CommitResponse> {
        let get = |client: Client| {
            let request = client
                .get_item()
                .table_name(&self.access.options().checkpoints);
            request
                .set_key(Some(self.access.record_key(&self.pipeline, &self.lane)))
                .consistent_read(true)
                .send()
        };
        let answer = self.access.send("read the record of a lane", get).await?;
        answer
            .item
            .map_or(Ok(CommitResponse::Gone), |item| self.read(&item))
    }
}

impl DynamoLaneWriter {
    /// Creates the writer of a lane that was just claimed.
    pub fn new(access: &DynamoTableClient, claim: &LaneClaim, division: &str, epoch: u64) -> Self {
        let pipeline = claim.pipeline.as_str().to_owned();
        let lane = checkpoint_records::lane(division, claim.lane);
        Self {
            access: access.clone(),
            pipeline,
            lane,
            division: division.to_owned(),
            number: claim.lane,
            epoch,
        }
    }

    /// Decodes the lane's record `item`. Returns whether this writer still owns the lane and, if so, the number of the
    /// lane's last commit.
    fn read(&self, item: &ItemAttributes) -> Result<CommitResponse> {
        let lane = checkpoint_records::DynamoLaneRecord::read(item)?;
        Ok(if lane.epoch == self.epoch {
            CommitResponse::At(lane.number)
        } else {
            CommitResponse::Superseded
        })
    }

    /// Empties the table, but keeps the items of other programs. Uses as many transactions as needed. Each transaction
    /// checks that the lane still has this writer's epoch, and that the lane's commit number is still `before`.
    async fn clear(&self, keys: &DynamoKeyCodec, before: u64) -> Result<CommitResponse> {
        tracing::warn!(
            pipeline = self.pipeline,
            "the source's table was emptied; deleting all items of the destination's table, in several transactions"
        );
        loop {
            let found = self.keys_to_delete(keys).await?;
            if found.is_empty() {
                return Ok(CommitResponse::Applied);
            }
            let check = ConditionCheck::builder()
                .table_name(&self.access.options().checkpoints)
                .set_key(Some(self.access.record_key(&self.pipeline, &self.lane)))
                .condition_expression("#number = :before AND #epoch = :epoch")
                .expression_attribute_names("#epoch", "Epoch")
                .expression_attribute_names("#number", "Number")
                .expression_attribute_values(":before", n(before))
                .expression_attribute_values(":epoch", n(self.epoch))
                .return_values_on_condition_check_failure(
                    ReturnValuesOnConditionCheckFailure::AllOld,
                )
                .build()
                .map_err(|_| incomplete())?;
            let mut actions = vec![TransactWriteItem::builder().condition_check(check).build()];
            for key in found {
                actions.push(transaction_builder::delete(self.access.table(), key)?);
            }
            let answer = self.transact(actions, &|_| "a deletion".to_owned()).await?;
            if answer != CommitResponse::Applied {
                return Ok(answer);
            }
        }
    }

    /// Returns the keys of at most [`CLEARED`] items. An empty result means that nothing is left to delete.
    async fn keys_to_delete(&self, keys: &DynamoKeyCodec) -> Result<Vec<ItemAttributes>> {
        let names = keys.names();
        let placeholders: Vec<_> = (0..names.len()).map(|index| format!("#k{index}")).collect();
        let limit = i32::try_from(CLEARED).unwrap_or(1);
        let mut start = None::<ItemAttributes>;
        loop {
            let scan = |client: Client| {
                let mut request = client
                    .scan()
                    .table_name(self.access.table())
                    .consistent_read(true)
                    .limit(limit);
                for (placeholder, name) in placeholders.iter().zip(&names) {
                    request = request.expression_attribute_names(placeholder, *name);
                }
                request
                    .projection_expression(placeholders.join(", "))
                    .set_exclusive_start_key(start.clone())
                    .send()
            };
            let answer = self.access.send("find the items to delete", scan).await?;
            let mut found = answer.items.unwrap_or_default();
            // An item without a key of this layout belongs to another program.
            found.retain(|item| matches!(keys.key(item), Ok(Some(_))));
            start = answer.last_evaluated_key;
            if !found.is_empty() || start.is_none() {
                return Ok(found);
            }
        }
    }

    /// Runs `actions` as one transaction. The first action must check the lane's epoch and commit number. The callback
    /// `name` maps the index of an action to the name of its item, for messages.
    async fn transact(
        &self,
        actions: Vec<TransactWriteItem>,
        name: &(dyn Fn(usize) -> String + Sync),
    ) -> Result<CommitResponse> {
        let client = self.access.client().await?;
        let token = uuid::Uuid::new_v4().to_string();
        let units = crate::capacity_units::of_actions(&actions, self.access.table());
        // The inner error is worth a retry.
        let attempt = || async {
            let now = Instant::now();
            let turn = self.access.writes().lock().reserve(now, units);
            if turn > now {
                sleep_until(turn).await;
            }
            let request = client.transact_write_items().client_request_token(&token);
            let Err(error) = request
                .set_transact_items(Some(actions.clone()))
                .send()
                .await
            else {
                return Ok(Ok(CommitResponse::Applied));
            };
            let found = match error.as_service_error() {
                Some(TransactWriteItemsError::TransactionCanceledException(canceled)) => {
                    match self.judge(canceled.cancellation_reasons(), name).await? {
                        CanceledTransactionAction::Refused(answer) => return Ok(Ok(answer)),
                        CanceledTransactionAction::Retry(cause) => cause,
                    }
                }
                _ => cause(&error),
            };
            if found == DynamoErrorCause::IndexMismatch {
                // The service refuses the whole request, and does not name the item.
                let wanted = error
                    .as_service_error()
                    .and_then(|error| IndexMismatch::read(error.message()?));
                let at = wanted.as_ref().and_then(|wanted| {
                    transaction_builder::refused(&actions, self.access.table(), wanted)
                });
                let item = at.map_or_else(|| "an item of this commit".to_owned(), name);
                return Err(transaction_builder::index_mismatch(&item, wanted.as_ref()));
            }
            if found == DynamoErrorCause::Throttled {
                self.access
                    .writes()
                    .lock()
                    .throttled(Instant::now(), self.access.write_units());
            }
            if !is_transient(found) && found != DynamoErrorCause::Canceled {
                return Err(self.access.translate_error(ATTEMPT, &error));
            }
            // If the transaction was canceled, `found` is the reason, which says more than `error`.
            let of_found = || of_cause(&self.access.at(ATTEMPT), found);
            Ok(Err(if found == cause(&error) {
                self.access.translate_error(ATTEMPT, &error)
            } else {
                of_found()
            }))
        };
        RetryBackoff::new(FIRST, LONGEST)
            .within(PATIENCE)
            .retry(attempt, |outcome| matches!(outcome, Ok(Err(_))))
            .await?
    }

    /// Decides what to do about a canceled transaction, by its `reasons`.
    async fn judge(
        &self,
        reasons: &[CancellationReason],
        name: &(dyn Fn(usize) -> String + Sync),
    ) -> Result<CanceledTransactionAction> {
        let mut later = DynamoErrorCause::Canceled;
        for (index, reason) in reasons.iter().enumerate() {
            let Some(cause) = of_reason(reason) else {
                continue;
            };
            match cause {
                DynamoErrorCause::ConditionFailed if index == 0 => {
                    return Ok(CanceledTransactionAction::Refused(match reason.item() {
                        Some(item) => self.read(item)?,
                        None => self.read_state().await?,
                    }));
                }
                DynamoErrorCause::IndexMismatch => {
                    let wanted = reason.message().and_then(IndexMismatch::read);
                    return Err(transaction_builder::index_mismatch(
                        &name(index),
                        wanted.as_ref(),
                    ));
                }
                cause if is_transient(cause) => later = cause,
                cause => return Err(of_cause(&format!("write {}", name(index)), cause)),
            }
        }
        Ok(CanceledTransactionAction::Retry(later))
    }
}

/// What to do about a canceled transaction.
enum CanceledTransactionAction {
    Refused(CommitResponse),
    Retry(DynamoErrorCause),
}
