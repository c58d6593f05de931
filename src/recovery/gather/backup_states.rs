//! What the backup has for a command with its identity: the manifest of its newest timeline, and its moments.

use std::sync::Arc;

use driftless_backup::{DownloadedJournal, RestoreWindow, RestoreWindowTolerance};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_lifecycle::recovery_point::{BackupEvidence, Moment, MomentProof};
use driftless_lifecycle::{TimelineId, TimelineSpan};
use jiff::Timestamp;

use super::{HistoryState, MomentLookup, RecoveryGatherer, backup_evidence_of};
use crate::config::PipelineConfig;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::pitr::backup_history::{self, download};
use crate::pitr::journal_inspection::HistoryBound;
use crate::pitr::time_resolver::{BackupHistory, before_backlog, last_time_up_to};

impl RecoveryGatherer {
    /// Opens the backup that the operator has unlocked.
    pub(crate) async fn backup_history(&mut self) -> Result<&BackupHistory> {
        let history = match (self.backup_history.take(), &self.unlocked) {
            (Some(history), _) => history,
            (None, Some(backup)) => {
                BackupHistory::open(&self.config, backup.clone(), self.timeline).await?
            }
            (None, None) => return Err(Error::bug("the backup is read without an identity")),
        };
        Ok(self.backup_history.insert(history))
    }

    /// Reads the last manifest of the newest timeline that has a snapshot, and that no rewind has abandoned.
    pub(super) async fn ask_unlocked_backup(&mut self) -> Result<BackupEvidence> {
        let history = self.backup_history().await?;
        let newest = match history.head.clone().filter(|head| head.snapshot.is_some()) {
            None => Box::pin(history.backup.open()?.newest()).await?,
            head => head,
        };

        let is_backed_up = |span: &TimelineSpan| {
            let both = span.timeline.zip(newest.as_ref());
            both.is_none_or(|(id, newest)| newest.knows(id))
        };
        let mut spans = history.timelines.ancestry()?.into_iter();
        let span = spans
            .rfind(is_backed_up)
            .expect("every entry knows the first timeline");
        if span.until.is_some() {
            tracing::warn!(
                "the newest timeline has no snapshot; this is a state of the primary before it"
            );
        }

        let abandoned_after = span.until.filter(|_| span.is_rewound);
        let newest = newest.filter(|newest| Some(newest.timeline()) == span.timeline);
        self.backed_up_span = Some(span);
        if abandoned_after.is_some() {
            return Ok(BackupEvidence {
                abandoned_after,
                ..BackupEvidence::default()
            });
        }
        match newest {
            Some(newest) => Ok(backup_evidence_of(&newest)),
            None => Ok(backup_evidence_of(&self.download_end().await?.last)),
        }
    }

    pub(super) async fn look_up_in_backup(&mut self, moment: Moment) -> Result<MomentLookup> {
        self.backup_history().await?;
        match moment {
            Moment::End => self.found(self.download_end().await?, None),
            Moment::Named(time) => self.look_up_named(time).await,
            Moment::Fork(time) => {
                let download = self
                    .download(RestoreWindow::at(time), RestoreWindowTolerance::Exact)
                    .await?;
                let log = ReadOnlyJournal::from(Arc::clone(&download));
                let is_reached = last_time_up_to(&log, time).await? == Some(time);
                self.found(download, is_reached.then_some(time))
            }
            Moment::BeforeDamage {
                at,
                last_good_snapshot,
            } => self.look_up_before_damage(at, last_good_snapshot).await,
        }
    }

    async fn look_up_named(&self, time: Timestamp) -> Result<MomentLookup> {
        let history = self.opened_history()?;
        let downloading = history.download(RestoreWindow::at(time));
        let failure = match Box::pin(downloading).await {
            Ok(download) => return self.found(download, Some(time)),
            Err(error) if error.kind() == ErrorKind::Config => error,
            Err(error) => return Err(error),
        };

        let nearest = history.nearest_time(time).await.unwrap_or_default();
        Ok(MomentLookup {
            proof: MomentProof::Missing {
                earlier: nearest.filter(|nearest| *nearest < time),
                later: nearest.filter(|nearest| *nearest > time),
            },
            state: None,
            failure: Some(failure),
        })
    }

    async fn look_up_before_damage(
        &self,
        at: Option<Timestamp>,
        last_good_snapshot: Option<Timestamp>,
    ) -> Result<MomentLookup> {
        let window = RestoreWindow {
            since: last_good_snapshot.or(Some(Timestamp::UNIX_EPOCH)),
            until: at,
        };
        let download = self
            .download(window, RestoreWindowTolerance::Nearest)
            .await?;

        let hold = self
            .evidence
            .backup
            .known()
            .and_then(|backup| backup.hold.as_ref());
        let limit = at.or(hold.map(|hold| hold.since));
        let is_too_late = |limit: Timestamp| {
            if hold.is_some_and(|hold| hold.before == at) {
                // The backup's own stream has shown that damage, with a time that may be rounded down to a second.
                download.earliest.as_second() > limit.as_second() + 1
            } else {
                download.earliest > limit
            }
        };
        if limit.is_some_and(is_too_late) {
            let first = download.earliest;
            let cause = hold.map_or("the source was damaged".to_owned(), |hold| hold.cause());
            let failure = Error::corrupt(format!(
                "cannot choose a time: {cause}, and this timeline has no snapshot from before that; `--at {first}` \
                 restores its first one, and `--at end` its last state"
            ));
            return Ok(MomentLookup {
                proof: MomentProof::Missing {
                    earlier: None,
                    later: Some(first),
                },
                state: None,
                failure: Some(self.offer_parent_timeline(failure)),
            });
        }

        // A clock that was ahead has dated the last good snapshot, and the damage is in another series.
        let is_misdated = at > Some(Timestamp::now()) && download.last.brake.hold.is_none();
        let Some(time) = at.filter(|_| !is_misdated) else {
            return self.found(download, None);
        };

        let log = ReadOnlyJournal::from(Arc::clone(&download));
        let reached = last_time_up_to(&log, time).await?;
        let reached = before_backlog(&log, time.as_microsecond())
            .await
            .or(reached);
        let mut lookup = self.found(download, reached)?;
        if reached.is_some_and(|reached| reached < time) {
            lookup.proof = MomentProof::Missing {
                earlier: reached,
                later: None,
            };
        }
        Ok(lookup)
    }

    async fn download_end(&self) -> Result<Arc<DownloadedJournal>> {
        self.download(RestoreWindow::default(), RestoreWindowTolerance::Exact)
            .await
    }

    async fn download(
        &self,
        window: RestoreWindow,
        fit: RestoreWindowTolerance,
    ) -> Result<Arc<DownloadedJournal>> {
        let history = self.opened_history()?;
        let timeline: Option<TimelineId> = match &self.backed_up_span {
            Some(span) => span.timeline,
            None => history.timelines.span_at(window.until)?.timeline,
        };
        let downloaded = download(&history.backup, timeline, window, fit).await;
        downloaded.map_err(|error| self.offer_parent_timeline(error))
    }

    fn opened_history(&self) -> Result<&BackupHistory> {
        let history = self.backup_history.as_ref();
        history.ok_or_else(|| Error::bug("the backup is read before it is opened"))
    }

    /// Adds the timeline before to an `error` that says that the newest one is damaged.
    fn offer_parent_timeline(&self, error: Error) -> Error {
        let (Some(history), Some(span), ErrorKind::Corrupt) =
            (&self.backup_history, &self.backed_up_span, error.kind())
        else {
            return error;
        };
        let ancestry = history.timelines.ancestry().unwrap_or_default();
        let earlier = ancestry
            .iter()
            .take_while(|other| other.timeline != span.timeline);
        match earlier.last().and_then(|parent| parent.timeline) {
            Some(parent) => {
                let name = history.timelines.name(parent);
                error.with_remedy("For the timeline before, add", format!("--timeline {name}"))
            }
            None => error,
        }
    }

    /// Returns the state `at` some time of a `download`, or at its end.
    fn found(
        &self,
        download: Arc<DownloadedJournal>,
        at: Option<Timestamp>,
    ) -> Result<MomentLookup> {
        let origin = &download.last.origin;
        let configured = self.pipeline().cloned();
        let src = backup_history::source(origin, configured.as_ref().map(|one| &one.src))?;
        let pipeline = configured.unwrap_or_else(|| {
            PipelineConfig::with_defaults(&origin.pipeline, Arc::clone(&src), None)
        });

        Ok(MomentLookup {
            proof: MomentProof::Proven {
                snapshot: Some(download.earliest),
            },
            state: Some(HistoryState {
                reader: PipelineConfig { src, ..pipeline },
                log: download.into(),
                at: HistoryBound::from(at),
            }),
            failure: None,
        })
    }
}
