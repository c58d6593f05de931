//! Logs in anew on each side, twice a minute, and at the source also before a resync.
//!
//! Open connections outlive a changed password, and stay with a server that has lost its name. A pipeline on them would
//! look healthy while it follows a server that nobody writes to, or until the restart that it cannot survive.

use std::sync::Arc;

use driftless_core::endpoint::{BackendInspector, NewConnectionProbe, PipelineSide};
use driftless_core::model::UnixMicros;
use driftless_core::timing_settings::{TimingSettings, wall_clock};
use driftless_engine::engine_status::LoginProbeStatus;
use tokio::time::{sleep, timeout};

use crate::pipeline::live_status::LiveStatus;
use crate::state_dir::StateDir;

/// One side of a running pipeline.
pub(super) struct LoginProbedEndpoint {
    pub side: PipelineSide,
    pub inspector: Arc<dyn BackendInspector>,
}

impl LoginProbedEndpoint {
    /// Shows the result of each login in `status`. After a move, the controller opens the pipeline anew.
    pub(super) async fn watch(
        &self,
        status: &LiveStatus,
        local: &StateDir,
        timing: TimingSettings,
    ) -> ! {
        let side = self.side;
        let mut confirmed: UnixMicros = wall_clock();
        let mut requests = (side == PipelineSide::Source).then(|| status.engine().login_requests());
        let mut next_request = None;
        loop {
            let request = next_request.take();
            let begun = wall_clock();
            let mut login = self.inspector.log_in();
            let answer = match timeout(timing.limits.request, &mut login).await {
                Ok(answer) => answer,
                Err(_) => {
                    self.show(
                        status,
                        LoginProbeStatus::Failed(format!("a new login at `{side}` gets no answer")),
                    );
                    match timeout(timing.limits.login * 2, login).await {
                        Ok(answer) => answer,
                        Err(_) => continue,
                    }
                }
            };

            let pause = match answer {
                Ok(NewConnectionProbe {
                    has_moved: true, ..
                }) => {
                    self.show(status, LoginProbeStatus::Moved);
                    local.limit_complete(confirmed);
                    drop(request);
                    drop(requests);
                    std::future::pending::<!>().await;
                }
                Ok(NewConnectionProbe { problem, .. }) => {
                    confirmed = begun;
                    self.show(
                        status,
                        problem.map_or(LoginProbeStatus::Sound, LoginProbeStatus::Troubled),
                    );
                    timing.periods.fresh_login
                }
                Err(error) => {
                    self.show(
                        status,
                        LoginProbeStatus::Failed(format!("a new login at `{side}` fails: {error}")),
                    );
                    timing.periods.retry
                }
            };
            drop(request);

            let asked = async { requests.as_mut()?.recv().await };
            next_request = tokio::select! {
                Some(request) = asked => Some(request),
                () = sleep(pause) => None,
            };
        }
    }

    /// Logs in once, out of turn.
    pub(super) async fn notice_move(&self, status: &LiveStatus, timing: TimingSettings) {
        if let Ok(Ok(login)) = timeout(timing.limits.answer, self.inspector.log_in()).await
            && login.has_moved
        {
            self.show(status, LoginProbeStatus::Moved);
        }
    }

    fn show(&self, status: &LiveStatus, login: LoginProbeStatus) {
        let before = status.engine().note_login(self.side, login.clone());
        let status = status.get();

        // Before its first claim, a pipeline reports that itself.
        if std::mem::discriminant(&before) != std::mem::discriminant(&login)
            && status.epoch > 0
            && let Some(problem) = login.problem()
        {
            tracing::warn!(pipeline = status.name, side = %self.side, "{problem}");
        }
    }
}
