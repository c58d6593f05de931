//! The status of a pipeline that this process has: the engine's, and beside it what only the program knows.

use std::sync::Arc;

use driftless_core::model::BrakeHold;
use driftless_engine::engine_status::{
    EngineStatus, EngineStatusHandle, PipelinePhase, PipelineProgress,
};
use driftless_engine::status_reason::StatusReason;
use driftless_lifecycle::ConfiguredSite;
use parking_lot::Mutex;

use super::pipeline_status::{PipelineState, PipelineStatus};
use crate::pipeline::pipeline_status::BackupStatus;
use crate::pipeline::pipeline_status::show_hold;
use crate::state_dir::ObjectReplicaStatus;

/// The status of a pipeline, which other tasks can read. All clones share one status.
#[derive(Clone, Debug)]
pub(crate) struct LiveStatus {
    engine: EngineStatusHandle,
    /// Shown in place of the engine's while none runs the pipeline: before and after the engine, or because the pipeline
    /// copies objects or only fills a backup.
    progress: Arc<Mutex<Option<PipelineProgress>>>,
    reports: Arc<Mutex<MonitorReports>>,
}

/// What the tasks beside the engine have found.
#[derive(Clone, Debug, Default)]
pub(crate) struct MonitorReports {
    /// Set if the pipeline's source is backed up.
    pub backup: Option<BackupStatus>,
    /// Set if the pipeline copies objects.
    pub objects: Option<ObjectReplicaStatus>,
    /// Set while this site is the primary, and has no replica.
    pub lone_primary: Option<ConfiguredSite>,
    /// How the schemas of both sides differ in a way that a person must correct.
    pub schema_problem: Option<String>,
    /// What the replica said when the pipeline last failed.
    pub held_replica: Option<HeldReplica>,
    /// The error that has ended the attempt before this one, if this is a retry.
    retried_error: Option<String>,
}

impl LiveStatus {
    /// Creates the status of a pipeline that does not run yet.
    pub(crate) fn new(name: &str) -> Self {
        Self {
            engine: EngineStatusHandle::new(name),
            progress: Arc::default(),
            reports: Arc::default(),
        }
    }

    /// Returns a copy of the status, with the program's progress while no engine runs.
    pub(crate) fn get(&self) -> EngineStatus {
        let progress = self.progress.lock().clone();
        let mut status = self.engine.get();
        if let Some(progress) = progress {
            status.progress = progress;
        }

        let reports = self.reports.lock();
        if status.progress.phase == PipelinePhase::Starting
            && status.epoch == 0
            && status.progress.reason.is_none()
        {
            status.progress.reason = reports.retried_error.clone().map(StatusReason::Failed);
        }
        if let Some(of_schema) = reports.schema_problem.clone() {
            status.progress.problem = Some(match status.progress.problem {
                Some(other) => format!("{other}; {of_schema}"),
                None => of_schema,
            });
        }
        status
    }

    /// Returns the status as `status` prints it.
    pub(crate) fn view(&self) -> PipelineStatus {
        let reports = self.reports();
        let mut view = PipelineStatus {
            backup: reports.backup,
            objects: reports.objects,
            lone_primary: reports.lone_primary,
            ..PipelineStatus::from(&self.get())
        };
        if let Some(replica) = reports.held_replica
            && matches!(view.state, PipelineState::Stopped | PipelineState::Starting)
        {
            view.was_consistent = replica.was_consistent;
            show_hold(&mut view, replica.hold);
        }
        view
    }

    /// Returns the engine's own status, to tell it something, or to read what only it knows.
    pub(crate) fn engine(&self) -> &EngineStatusHandle {
        &self.engine
    }

    /// Returns the status for an engine that is about to run. From now on, its progress is shown.
    pub(crate) fn hand_to_engine(&self) -> EngineStatusHandle {
        *self.progress.lock() = None;
        self.engine.clone()
    }

    /// Changes the program's progress, and shows it until an engine gets the status. Call it only while none runs.
    pub(crate) fn update_progress<T>(&self, change: impl FnOnce(&mut PipelineProgress) -> T) -> T {
        let mut progress = self.progress.lock();
        change(progress.get_or_insert_with(|| self.engine.get().progress))
    }

    /// Shows in which phase a pipeline is that no engine runs, and why.
    pub(crate) fn show(&self, phase: PipelinePhase, reason: Option<StatusReason>) {
        self.update_progress(|progress| {
            progress.phase = phase;
            progress.reason = reason;
        });
    }

    /// Returns a copy of what the tasks beside the engine have found.
    pub(crate) fn reports(&self) -> MonitorReports {
        self.reports.lock().clone()
    }

    /// Changes what the tasks beside the engine have found.
    pub(crate) fn report(&self, change: impl FnOnce(&mut MonitorReports)) {
        change(&mut self.reports.lock());
    }

    /// Makes this the status of a pipeline that does not run yet. Only the name and the counters stay.
    pub(crate) fn reset(&self) {
        self.reset_to(MonitorReports::default());
    }

    /// The same before a retry, which changes nothing that an operator must know: the backup has what it had, and the
    /// error is shown until the new attempt has got past its start.
    pub(crate) fn reset_for_retry(&self) {
        let progress = self.get().progress;
        let retried_error = match (progress.phase, progress.reason) {
            (PipelinePhase::Stopped, Some(StatusReason::Failed(error))) => Some(error),
            _ => None,
        };

        self.reset_to(MonitorReports {
            backup: self.reports().backup,
            held_replica: self.reports().held_replica,
            retried_error,
            ..MonitorReports::default()
        });
    }

    fn reset_to(&self, reports: MonitorReports) {
        *self.reports.lock() = reports;
        self.engine.reset();

        if let Some(progress) = &mut *self.progress.lock() {
            *progress = progress.only_counters();
        }
    }
}

/// A hold in a replica whose pipeline has failed, and so cannot show it.
#[derive(Clone, Debug)]
pub(crate) struct HeldReplica {
    pub hold: BrakeHold,
    pub was_consistent: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_progress_is_shown_until_an_engine_gets_the_status() {
        let status = LiveStatus::new("cluster-state");
        status.show(PipelinePhase::Passive, Some(StatusReason::Yielding));
        assert_eq!(status.get().progress.phase, PipelinePhase::Passive);
        assert_eq!(
            status.engine().get().progress.phase,
            PipelinePhase::Starting
        );

        status.hand_to_engine();
        assert_eq!(status.get().progress.phase, PipelinePhase::Starting);
        assert_eq!(status.get().progress.reason, None);
    }

    #[test]
    fn a_reset_keeps_only_the_counters() {
        let status = LiveStatus::new("recordings");
        status.report(|reports| reports.objects = Some(ObjectReplicaStatus::default()));
        status.update_progress(|progress| {
            progress.changes = 7;
            progress.consistent = true;
        });

        status.reset();
        let view = status.view();
        assert_eq!(view.changes, 7);
        assert!(!view.consistent);
        assert_eq!(view.objects, None);
    }

    #[test]
    fn a_retry_keeps_the_backup_and_shows_the_error_while_it_starts() {
        let status = LiveStatus::new("cluster-state");
        let failed = StatusReason::Failed("an auth server runs there".to_owned());
        let backup = BackupStatus {
            complete: Some(jiff::Timestamp::UNIX_EPOCH),
            ..BackupStatus::default()
        };
        status.report(|reports| reports.backup = Some(backup.clone()));
        status.show(PipelinePhase::Stopped, Some(failed.clone()));

        status.reset_for_retry();
        status.hand_to_engine();
        assert_eq!(status.get().progress.phase, PipelinePhase::Starting);
        assert_eq!(status.get().progress.reason, Some(failed));
        assert_eq!(status.view().backup, Some(backup));

        status.show(PipelinePhase::Following, None);
        assert_eq!(status.get().progress.reason, None);
    }
}
