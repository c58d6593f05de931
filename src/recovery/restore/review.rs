//! The state that a restore has chosen, and what it keeps from later: locks, keys and the heartbeats of agents.

use std::collections::BTreeMap;

use driftless_core::error::{CommandObjection, Error, ErrorKind, Result};
use driftless_core::model::{BackendItem, ChangeOp};
use driftless_core::timing_settings::wall_clock;
use driftless_lifecycle::TimelineId;
use driftless_lifecycle::recovery_point::{Chosen, RecoveryCopy};
use driftless_teleport::rewind_review::RewindReview;
use jiff::Timestamp;

use super::request::RestoreRequest;
use crate::config::{BackupConfig, PipelineConfig};
use crate::pitr::backup_history;
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::offer_backup;
use crate::recovery::gather::{HistoryState, RecoveryGatherer};
use crate::recovery::rewind_review::{JournalWithEncoding, LastGoodState, RewindReviewer};
use crate::registry::codec;

/// The history that a restore reads.
pub(super) struct RestoreSource<'a> {
    pub gatherer: &'a mut RecoveryGatherer,
    pub chosen: Chosen,
    pub state: HistoryState,
    pub request: &'a RestoreRequest,
}

impl RestoreSource<'_> {
    /// Whether the history has nothing after the state.
    pub(super) fn is_end(&self) -> bool {
        let download = self.state.log.download.as_ref();
        self.state.at == HistoryBound::End
            && download.is_none_or(|download| download.continues.is_none())
    }

    pub(super) fn timeline(&self) -> TimelineId {
        match &self.state.log.download {
            Some(download) => download.last.timeline(),
            None => self.state.reader.direction.timeline,
        }
    }

    /// Adds the backup to an `error` about the journal.
    pub(super) fn offer_backup(&self, error: Error) -> Error {
        if self.request.backup.is_some() {
            return error;
        }
        offer_backup(error, &self.state.reader)
    }

    /// Begins the review of this state for the destination of `pipeline`.
    pub(super) async fn begin_review(&mut self, pipeline: &PipelineConfig) -> RewindReviewer {
        let last_good = if self.chosen.left_out.is_some() {
            LastGoodState::Reviewed(self.chosen.at)
        } else if self.is_end() {
            LastGoodState::End
        } else {
            Box::pin(self.gatherer.find_last_good_state(self.state.at.time())).await
        };
        RewindReviewer::new(pipeline, last_good)
    }

    /// Shows `reviewer` what followed the state, which is that of `time`. Fails if the operator must choose.
    pub(super) async fn finish_review(
        &mut self,
        mut reviewer: RewindReviewer,
        time: Option<Timestamp>,
    ) -> Result<RewindReview> {
        if !self.is_end() {
            let since = time.map_or_else(wall_clock, Timestamp::as_microsecond);
            let newest = Box::pin(self.gatherer.open_end_of(self.chosen.from)).await;
            let history = JournalWithEncoding::from(&self.state);
            reviewer = reviewer.with_later(history, since, Some(newest)).await?;
        }

        let (review, warning) = reviewer.decide(self.request.choices).await?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        if review.questions.is_empty() {
            return Ok(review);
        }

        // One run names all choices.
        let sentences = Vec::from_iter(review.questions.iter().map(|one| one.what.as_str()));
        let all = CommandObjection {
            what: sentences.join("; and "),
            remedies: review
                .questions
                .into_iter()
                .flat_map(|one| one.remedies)
                .collect(),
        };
        Err(all
            .into_error(ErrorKind::Config)
            .during(format!("restore {}", self.state.reader.name)))
    }

    /// Adds the agents' heartbeats that have not expired to what `review` keeps, so that the cluster finds its nodes at
    /// once. Returns whether the state has any. A journal has them among its changes.
    pub(super) async fn keep_heartbeats(&self, review: &mut RewindReview) -> bool {
        let Some(backup) = self
            .request
            .backup
            .as_ref()
            .filter(|_| self.chosen.from == RecoveryCopy::Backup)
        else {
            return self.is_end();
        };
        if self.request.choices.exact {
            return false;
        }

        let heartbeats = Box::pin(read_heartbeats(backup))
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "restoring the state without the heartbeats of its agents");
                BTreeMap::new()
            });
        let has_any = !heartbeats.is_empty();
        review.kept.extend(heartbeats);
        has_any
    }
}

/// Returns the newest heartbeat of each agent in `backup`, unless it has expired.
async fn read_heartbeats(backup: &BackupConfig) -> Result<BTreeMap<Vec<u8>, BackendItem>> {
    let mut newest = BTreeMap::<Vec<u8>, BackendItem>::new();
    let repository = backup.open()?;
    let reading = repository.read_recent_heartbeats(|origin, batches| {
        let codec = codec(&*backup_history::source(origin, None)?)?;
        for row in batches.iter().flat_map(|batch| batch.rows()) {
            if row.op == ChangeOp::Delete {
                newest.remove(row.key);
            } else if let Ok(item) = codec.item(row)
                && newest
                    .get(row.key)
                    .is_none_or(|known| known.expires <= item.expires)
            {
                newest.insert(row.key.to_vec(), item);
            }
        }
        Ok(())
    });
    reading.await?;

    newest.retain(|_, item| !item.expired(wall_clock()));
    Ok(newest)
}
