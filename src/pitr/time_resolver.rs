//! Turns a time into the history that has it, for `show`, `history`, `restore`, `replay` and `promote --at` (P15).
//!
//! The ancestry of the current timeline chooses the history. That must then prove the time: by a later change, or
//! because its writer has seen the source's head since. Nothing here contacts a backend.

use std::sync::Arc;
use std::time::Duration;

use driftless_backup::{
    BackupEntryManifest, DownloadedJournal, RestoreWindow, RestoreWindowTolerance,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{UnixMicros, commit_time};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_journal::JournalReader;
use driftless_journal::pitr::{RecoveryPoint, last_observed_time};
use driftless_journal::relay::{CapturePause, blocking};
use driftless_lifecycle::{Timeline, TimelineName, TimelineSpan, TimelineTree};
use jiff::Timestamp;
use tokio::time::timeout;

use crate::config::{AnyPipeline, BackupConfig, Config, PipelineConfig};
use crate::pipeline::control_socket::{self, LocalProcessState};
use crate::pipeline::pipeline_status::PipelineState;
use crate::pipeline::source_readers::{self, ReadOnlyJournal, usual_delay};
use crate::pitr::backup_history;
use crate::pitr::history_writer::seek;
use crate::pitr::journal_inspection::HistoryBound;
use crate::sites::replication_direction::readers_by_timeline;
use crate::state_dir::{ObservedPeriods, StateDir};

/// Who has chosen a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryTimeOrigin {
    /// The operator, who must get the state of that time.
    Named,
    /// The brake, which means the place before a change. That is known even if the time of the change is not.
    BeforeDamage,
}

/// The journals that this machine has of one source.
pub(crate) struct JournalHistory<'c> {
    config: &'c Config,
    written: AnyPipeline,
    pub timelines: TimelineTree,
}

impl<'c> JournalHistory<'c> {
    /// Follows the `chosen` timeline of a pipeline of the written file, or the newest that this machine has seen.
    pub(crate) fn open(
        config: &'c Config,
        written: &AnyPipeline,
        chosen: Option<TimelineName>,
    ) -> Result<Self> {
        Ok(Self {
            config,
            written: written.clone(),
            timelines: TimelineTree::new(&known_timelines(config, written), chosen)?,
        })
    }

    /// Opens the journal that proves `time`; by default, the newest one. Also returns the pipeline that wrote it.
    pub(crate) async fn at(
        &self,
        time: Option<Timestamp>,
    ) -> Result<(AnyPipeline, ReadOnlyJournal)> {
        let (reader, log) = self.of_span(&self.timelines.span_at(time)?)?;
        if let Some(time) = time {
            Box::pin(prove_in_journal(self.config, &reader, &log, time)).await?;
        }
        Ok((reader, log))
    }

    /// Returns the pipeline that has read the source during `span`.
    pub(crate) fn reader_of(&self, span: &TimelineSpan) -> Result<AnyPipeline> {
        let mut readers = readers_by_timeline(self.config, &self.written).into_iter();
        let found = readers.find(|(timeline, _)| Some(timeline.id()) == span.timeline);
        found.map(|(_, reader)| reader).ok_or_else(|| {
            Error::config(
                "this machine has no journal of that timeline; use the one that ran driftless then",
            )
        })
    }

    /// Opens the journal of `span`, however far that reaches.
    pub(crate) fn of_span(&self, span: &TimelineSpan) -> Result<(AnyPipeline, ReadOnlyJournal)> {
        let reader = self
            .reader_of(span)
            .map_err(|error| offer_backup(error, &self.written))?;
        let log = ReadOnlyJournal::history_of(self.config, &reader)?;
        Ok((reader, log))
    }
}

/// Returns the timelines of a pipeline that this machine has seen.
fn known_timelines(config: &Config, written: &AnyPipeline) -> Vec<Timeline> {
    let readers = readers_by_timeline(config, written).into_iter();
    readers.map(|(timeline, _)| timeline).collect()
}

/// A backup, with the keys that decrypt it.
pub(crate) struct BackupHistory {
    pub backup: BackupConfig,
    pub timelines: TimelineTree,
    pub head: Option<BackupEntryManifest>,
    /// How far a capture may be behind without a pause.
    usual_delay: UnixMicros,
}

impl BackupHistory {
    /// Follows the `chosen` timeline, or the newest that the backup or this machine has seen.
    pub(crate) async fn open(
        config: &Config,
        backup: BackupConfig,
        chosen: Option<TimelineName>,
    ) -> Result<Self> {
        let repository = backup.open()?;
        let head = waiting(
            format!("{} to answer", backup.location),
            Box::pin(repository.head()),
        )
        .await?;

        let claims = head.iter().flat_map(BackupEntryManifest::claims);
        let mut known: Vec<_> = claims.map(|claim| claim.timeline.clone()).collect();
        for writer in config.writers_of(&backup) {
            known.extend(known_timelines(config, &writer));
        }
        Ok(Self {
            backup,
            timelines: TimelineTree::new(&known, chosen)?,
            head,
            usual_delay: usual_delay(config),
        })
    }

    /// Downloads `window` from the timeline on which it begins. Fails unless that proves both of its times.
    pub(crate) async fn download(&self, window: RestoreWindow) -> Result<Arc<DownloadedJournal>> {
        let span = self.timelines.span_at(window.since)?;
        let download = backup_history::download(
            &self.backup,
            span.timeline,
            window,
            RestoreWindowTolerance::Exact,
        )
        .await?;

        let log = ReadOnlyJournal::from(Arc::clone(&download));
        if let Some(time) = window.until.or(window.since)
            && let Some(end) = ends_before(&log, log.complete(), time).await?
        {
            return Err(end.refusal("on that timeline, the backup", time));
        }
        for time in [window.since, window.until].into_iter().flatten() {
            let pause = CaptureObservationTimes::of_backup(&download, self.usual_delay)
                .pause_at(time.as_microsecond());
            refuse_in_pause(&log, pause, time, RecoveryTimeOrigin::Named).await?;
        }
        Ok(download)
    }

    /// Returns the last good time that the backup proves before `time`, if that lies in a gap or after its end. If it
    /// lies before the backup's beginning, returns that.
    pub(crate) async fn nearest_time(&self, time: Timestamp) -> Result<Option<Timestamp>> {
        let timeline = self.timelines.span_at(Some(time))?.timeline;
        let nearest = backup_history::download(
            &self.backup,
            timeline,
            RestoreWindow::at(time),
            RestoreWindowTolerance::Nearest,
        )
        .await?;
        if time < nearest.earliest {
            return Ok(Some(nearest.earliest));
        }

        let before_damage = nearest
            .last
            .brake
            .hold
            .as_ref()
            .and_then(|hold| hold.before);
        let end = nearest.complete().filter(|complete| *complete < time);
        Ok(end.map(|end| end.min(before_damage.unwrap_or(end))))
    }
}

/// Like [`require_proof`], for a time that the operator has named. The error offers the backup.
pub(crate) async fn prove_in_journal(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    time: Timestamp,
) -> Result<()> {
    let proving = require_proof(config, reader, log, time, RecoveryTimeOrigin::Named);
    proving.await.map_err(|error| offer_backup(error, reader))
}

/// Fails unless `log`, the journal of `reader`, shows the state at `time`.
pub(crate) async fn require_proof(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    time: Timestamp,
    origin: RecoveryTimeOrigin,
) -> Result<()> {
    if let Some(end) = wait_for_journal(config, reader, log, time).await? {
        return Err(end.refusal("this machine's journal", time));
    }
    let pause = CaptureObservationTimes::of_journal(config, reader).pause_at(time.as_microsecond());
    refuse_in_pause(log, pause, time, origin).await
}

/// Returns `time`, or the last time that the download `log` proves, if it ends before that.
pub(crate) async fn last_time_up_to(
    log: &ReadOnlyJournal,
    time: Timestamp,
) -> Result<Option<Timestamp>> {
    let end = ends_before(log, log.complete(), time).await?;
    Ok(end.map_or(Some(time), |end| end.time()))
}

/// Returns the end of `log`, the journal of `reader`, unless that has every change up to `time`. Waits for a running
/// process that is about to find that out.
async fn wait_for_journal(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    time: Timestamp,
) -> Result<Option<LastProvenTime>> {
    let observed = || source_readers::observed(config, reader).complete;
    let Some(end) = ends_before(log, observed(), time).await? else {
        return Ok(None);
    };

    let timing = config.timing;
    let silence = observed().map_or(0, |at| (wall_clock() - at).unsigned_abs());
    let patience = (timing.periods.backup + timing.limits.answer)
        .saturating_sub(Duration::from_micros(silence));
    let local = StateDir::new(&config.state_dir, &reader.name);
    let catching_up = async {
        while observed() < Some(time.as_microsecond())
            && let Ok(LocalProcessState::Answers(view)) =
                control_socket::status(&local, timing.limits.status).await
            && view.state != PipelineState::Passive
        {
            tokio::time::sleep(timing.periods.tick).await;
        }
    };
    drop(
        waiting(
            "the journal to reach that time",
            timeout(patience, catching_up),
        )
        .await,
    );

    if observed() >= Some(time.as_microsecond()) {
        return Ok(None);
    }
    Ok(Some(LastProvenTime(end.0.max(observed()))))
}

/// Returns `time`, or the last time that `log` has observed before it, if it lies in a gap.
pub(crate) async fn time_before_gap(log: &ReadOnlyJournal, time: UnixMicros) -> Result<UnixMicros> {
    let ReadOnlyJournal { disk, keys, .. } = log.clone();
    let search = move || last_observed_time(&disk, &keys, time);
    blocking("read the history", search).await
}

/// Returns the last time up to `time` that the journal of `reader` proves, if it proves any. A replica may learn that
/// it is complete a moment before the journal does, and the process may end in between.
pub(crate) async fn last_proven_time(
    config: &Config,
    reader: &AnyPipeline,
    time: UnixMicros,
) -> Result<Option<Timestamp>> {
    let log = ReadOnlyJournal::of(config, reader)?;
    let Some(mut time) = commit_time(time_before_gap(&log, time).await?) else {
        return Ok(None);
    };

    let times = CaptureObservationTimes::of_journal(config, reader);
    if let Some(LastProvenTime(end)) = ends_before(&log, times.observed.complete, time).await? {
        let Some(end) = end.and_then(commit_time) else {
            return Ok(None);
        };
        time = end;
    }

    let at = time.as_microsecond();
    if let Some(pause) = times.pause_at(at)
        && is_unknown_in_pause(&log, pause, at).await?
    {
        return Ok(commit_time(pause.from));
    }
    Ok(before_backlog(&log, at).await.or(Some(time)))
}

/// Fails if another machine has captured later changes than `log`, the journal of `reader`, has. If the operator
/// has `chosen` its timeline, the changes of later timelines do not count.
pub(crate) async fn refuse_outrun(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    chosen: Option<TimelineName>,
) -> Result<()> {
    let Some((end, later)) = find_outrun(config, reader, log, chosen).await? else {
        return Ok(());
    };
    let error = end.refusal("this machine's journal", later);
    Err(offer_backup(error.about("the cluster has gone on"), reader))
}

/// Returns the end of `log`, and a later time that another machine has captured.
pub(crate) async fn find_outrun(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    chosen: Option<TimelineName>,
) -> Result<Option<(LastProvenTime, Timestamp)>> {
    let limits = config.timing.limits;
    let own = reader.direction.timeline;

    let mut later = None;
    if let Some(head) = newest_backup_entry(config, reader).await?
        && (head.timeline() == own || (chosen.is_none() && head.knows(own)))
    {
        later = head.complete.or(Some(head.written));
    }

    // A passive process waits for one that captures the newest timeline.
    let local = StateDir::new(&config.state_dir, &reader.name);
    if (chosen.is_none() || !TimelineTree::is_superseded(&known_timelines(config, reader), own))
        && let Ok(LocalProcessState::Answers(view)) =
            control_socket::status(&local, limits.status).await
        && view.state == PipelineState::Passive
    {
        later = Some(Timestamp::now());
    }

    let Some(later) = later else { return Ok(None) };
    let end = wait_for_journal(config, reader, log, later).await;
    let end = end.map_err(|error| offer_backup(error, reader))?;
    Ok(end.map(|end| (end, later)))
}

/// Returns the newest entry of the backup of `reader`, if it has one that answers in time.
///
/// # Errors
/// If the backup cannot be opened.
async fn newest_backup_entry(
    config: &Config,
    reader: &AnyPipeline,
) -> Result<Option<BackupEntryManifest>> {
    let Some(backup) = &reader.backup else {
        return Ok(None);
    };

    Ok(backup
        .open()?
        .head_within(config.timing.limits.answer)
        .await)
}

/// Adds to an `error` about the journal of `reader` that there is a backup, if there is one.
pub(crate) fn offer_backup(error: Error, reader: &AnyPipeline) -> Error {
    if reader.backup.is_some() {
        error.with_remedy("To read the backup, add", "--identity FILE")
    } else {
        error
    }
}

/// The last time that a history proves, if it proves any.
pub(crate) struct LastProvenTime(Option<UnixMicros>);

impl LastProvenTime {
    pub(crate) fn time(&self) -> Option<Timestamp> {
        self.0.and_then(commit_time)
    }

    fn refusal(&self, history: &str, time: Timestamp) -> Error {
        let advice = match self.0 {
            Some(end) => format!(
                "give {}, the last time that it proves",
                HistoryBound::Time(end)
            ),
            None => "it proves no time yet".to_owned(),
        };
        Error::config(format!("{history} ends before {time}; {advice}"))
    }
}

/// Whether this machine has a journal of `pipeline` that ends at `time` or later. Its reader says if it is damaged.
pub(crate) async fn has_journal_until(
    config: &Config,
    pipeline: &PipelineConfig,
    time: Timestamp,
) -> bool {
    let Ok(log) = ReadOnlyJournal::of(config, pipeline) else {
        return false;
    };

    let observed = source_readers::observed(config, pipeline).complete;
    !matches!(ends_before(&log, observed, time).await, Ok(Some(_)))
}

/// Returns the end of `log`, if that is before `time`. Its writer has `observed` the source up to some time.
async fn ends_before(
    log: &ReadOnlyJournal,
    observed: Option<UnixMicros>,
    time: Timestamp,
) -> Result<Option<LastProvenTime>> {
    let time = time.as_microsecond();
    if Some(time) <= observed {
        return Ok(None);
    }

    // The reader itself refuses a time before the beginning.
    let Some(point) = point_at(log, time).await?.filter(|point| !point.has_more) else {
        return Ok(None);
    };
    let end = observed.max(point.latest.map(Timestamp::as_microsecond));
    Ok((end < Some(time)).then_some(LastProvenTime(end)))
}

/// Fails if changes that were read after `time` may have been made before it.
async fn refuse_in_pause(
    log: &ReadOnlyJournal,
    pause: Option<CapturePause>,
    time: Timestamp,
    origin: RecoveryTimeOrigin,
) -> Result<()> {
    let at = time.as_microsecond();
    refuse_in_backlog(log, at).await?;

    let Some(pause) = pause.filter(|_| origin == RecoveryTimeOrigin::Named) else {
        return Ok(());
    };
    if !is_unknown_in_pause(log, pause, at).await? {
        return Ok(());
    }

    let [from, until] = [pause.from, pause.until].map(HistoryBound::Time);
    Err(Error::config(format!(
        "the state at {time} is unknown: the source tells no commit times, and was not followed between {from} and \
         {until}; give one of these times, as in `--at {from}`. Without a time, `promote` and `restore` take the last \
         state before any damage"
    )))
}

/// Returns whether changes were read between the time `at` and the end of its `pause`.
async fn is_unknown_in_pause(
    log: &ReadOnlyJournal,
    pause: CapturePause,
    at: UnixMicros,
) -> Result<bool> {
    let last_change = async |at| point_at(log, at).await.map(|point| Some(point?.latest));
    // The writer's clock may be ahead of this one.
    let until = pause.until.min(wall_clock());

    let own = last_change(at).await?;
    Ok(own.is_some() && own != last_change(until).await?)
}

/// Fails if the changes around the time `at` were read as one, and so with their later values.
async fn refuse_in_backlog(log: &ReadOnlyJournal, at: UnixMicros) -> Result<()> {
    match before_backlog(log, at).await {
        None => Ok(()),
        Some(before) => Err(Error::config(format!(
            "the state at {} is unknown: the source was not followed then, and keeps no earlier \
             values; give {before}, the last time before that",
            HistoryBound::Time(at),
        ))),
    }
}

/// Returns the last time before the backlog within which the time `at` lies, if it does.
pub(crate) async fn before_backlog(log: &ReadOnlyJournal, at: UnixMicros) -> Option<Timestamp> {
    /// LIMIT: how long a transaction may take from its time to its commit.
    const COMMIT_DELAY: UnixMicros = 100_000;

    // The reader itself says what else is wrong with a time.
    let first = point_at(log, at).await.ok()??.left_out?;
    commit_time(first - 1).filter(|_| at - first > COMMIT_DELAY)
}

/// When the capture behind a history has followed its source.
struct CaptureObservationTimes {
    observed: ObservedPeriods,
    /// How far it may be behind without a pause; `None` if the source tells commit times.
    usual_delay: Option<UnixMicros>,
}

impl CaptureObservationTimes {
    fn of(config: &Config, reader: &AnyPipeline, log: Option<&ReadOnlyJournal>) -> Self {
        match log.and_then(|log| log.download.as_deref()) {
            Some(download) => Self::of_backup(download, usual_delay(config)),
            None => Self::of_journal(config, reader),
        }
    }

    fn of_journal(config: &Config, reader: &AnyPipeline) -> Self {
        Self {
            observed: source_readers::observed(config, reader),
            usual_delay: reader
                .src
                .traits()
                .lacks_commit_times
                .then(|| usual_delay(config)),
        }
    }

    fn of_backup(download: &DownloadedJournal, usual_delay: UnixMicros) -> Self {
        Self {
            observed: ObservedPeriods {
                complete: download.complete().map(Timestamp::as_microsecond),
                pauses: download.pauses.clone(),
                ..ObservedPeriods::default()
            },
            usual_delay: download
                .last
                .origin
                .lacks_commit_times
                .then_some(usual_delay),
        }
    }

    /// Returns the pause in which the time `at` lies. A capture records one only when it has caught up, so it may be
    /// one that has not ended.
    fn pause_at(&self, at: UnixMicros) -> Option<CapturePause> {
        let now = wall_clock();
        let recorded = self.observed.pause_at(at, now);
        if recorded.is_some() || self.observed.paused_since.is_some() {
            return recorded;
        }

        let usual_delay = self.usual_delay?;
        let last = self.observed.complete?;
        (at - last > usual_delay).then_some(CapturePause {
            from: last,
            until: now,
        })
    }
}

/// Returns the pause of the capture behind `log` in which the time `at` lies.
pub(crate) fn pause_at(
    config: &Config,
    reader: &AnyPipeline,
    log: &ReadOnlyJournal,
    at: UnixMicros,
) -> Option<CapturePause> {
    CaptureObservationTimes::of(config, reader, Some(log)).pause_at(at)
}

/// Returns the earliest time at which the source of `reader` can have made a change that has the time `at` in `log`.
pub(crate) fn earliest_commit(
    config: &Config,
    reader: &AnyPipeline,
    log: Option<&ReadOnlyJournal>,
    at: UnixMicros,
) -> UnixMicros {
    let times = CaptureObservationTimes::of(config, reader, log);
    let followed = times.pause_at(at).map_or(at, |pause| pause.from);
    followed - times.usual_delay.unwrap_or(0)
}

/// Returns `None` for a time before the beginning of `log`.
pub(crate) async fn point_at(
    log: &ReadOnlyJournal,
    time: UnixMicros,
) -> Result<Option<RecoveryPoint>> {
    let ReadOnlyJournal { disk, keys, .. } = log.clone();
    blocking("read the history", move || {
        seek(
            &HistoryBound::Time(time),
            &disk,
            &keys,
            JournalReader::settled(&*disk),
        )
    })
    .await
}

#[cfg(test)]
#[cfg(all(feature = "etcd", feature = "sqlite"))]
mod tests;
