//! Judges a running process, and tells the verdict to `status`, the webhook and the heartbeat.
//!
//! It only reads what the pipelines publish, so no receiver can delay them. It outlives the terms, and so still speaks
//! for a pipeline that has stopped.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::routing::get;
use axum::{Json, Router};
use driftless_core::error::{Error, ErrorKind};
use driftless_engine::status_reason::StatusReason;
use driftless_journal::relay::blocking;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::daemon::pipeline_runner::PipelineRoster;
use crate::notify::verdict_debounce::VerdictDebouncer;
use crate::notify::{WebhookNotifier, WebhookPayload};
use crate::pipeline::control_socket::{self, ControlRequest, ControlSocketServer};
use crate::pipeline::pipeline_status::{PipelineState, PipelineStatus};
use crate::state_dir::StateDir;
use crate::verdict::{self, PipelineSafeguards, ProtectionLevel, ProtectionVerdict};

/// LIMIT: notices that wait for the webhook. Beyond that, the oldest is dropped.
const WAITING_NOTICES: usize = 16;

/// Knows the verdict of one process.
pub(crate) struct ProtectionMonitor {
    written: Config,
    roster: watch::Receiver<PipelineRoster>,
    /// By pipeline, as the last tick has read them, so that no request waits for the disk.
    safeguards: Mutex<BTreeMap<String, PipelineSafeguards>>,
    notifier: WebhookNotifier,
}

impl ProtectionMonitor {
    pub(crate) fn new(written: &Config, roster: watch::Receiver<PipelineRoster>) -> Arc<Self> {
        Arc::new(Self {
            written: written.clone(),
            roster,
            safeguards: Mutex::default(),
            notifier: WebhookNotifier::new(written),
        })
    }

    /// Returns the configuration as it is written, whichever way its pipelines point now.
    pub(crate) fn written(&self) -> &Config {
        &self.written
    }

    /// Returns the status of each pipeline of the current term.
    pub(crate) fn views(&self) -> Vec<PipelineStatus> {
        let entries = self.roster.borrow().entries.clone();
        entries.iter().map(|one| one.status.view()).collect()
    }

    /// Returns the verdict on `views` at the time `now`.
    pub(crate) fn judge(&self, views: Vec<PipelineStatus>, now: Timestamp) -> ProtectionVerdict {
        let with_safeguards = |view: PipelineStatus| {
            let known = self.safeguards.lock().get(&view.name).cloned();
            let safeguards =
                known.unwrap_or_else(|| PipelineSafeguards::read(&self.written, &view.name));
            (view, safeguards)
        };
        let pipelines: Vec<_> = views.into_iter().map(with_safeguards).collect();
        verdict::judge(&pipelines, now)
    }

    /// Returns the verdict at this moment.
    pub(crate) fn verdict(&self) -> ProtectionVerdict {
        self.judge(self.views(), Timestamp::now())
    }

    /// Does its work in a task of its own until `work` has ended, and returns the result of that.
    pub(crate) async fn during<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> T {
        let over = CancellationToken::new();
        let ends = over.clone().drop_guard();
        let monitoring = tokio::spawn(Arc::clone(self).run(over));

        let done = work.await;
        drop(ends);
        drop(monitoring.await);
        done
    }

    async fn run(self: Arc<Self>, over: CancellationToken) {
        let (notices, waiting) = broadcast::channel(WAITING_NOTICES);
        let (is_protected, protection) = watch::channel(false);

        tokio::select! {
            () = self.answer(&over) => {}
            never = self.watch(&notices, &is_protected) => never,
            never = self.deliver(waiting) => never,
            never = self.beat(protection) => never,
        }
    }

    /// Tells the webhook that the process ends with `error`, unless it knows that, or another process has taken over.
    pub(crate) async fn announce_end(&self, error: &Error) {
        let notified = self.folder().state().notified;
        // A passive process, or a first start that is refused, has protected nothing.
        let has_protected = notified.is_some() || self.views().iter().any(|view| view.epoch > 0);
        let is_relieved = matches!(error.kind(), ErrorKind::Fenced | ErrorKind::Stopped);
        let is_news =
            has_protected && !is_relieved && notified != Some(ProtectionLevel::Unprotected);
        if self.written.notify.url.is_none() || !is_news {
            return;
        }

        let ended = |view| PipelineStatus {
            state: PipelineState::Stopped,
            reasons: [
                StatusReason::NoProcess,
                StatusReason::Ended(error.to_string()),
            ]
            .into_iter()
            .collect(),
            ..view
        };
        let now = Timestamp::now();
        let verdict = self.judge(self.views().into_iter().map(ended).collect(), now);

        let notice = WebhookPayload::of_verdict(&self.written, verdict, now);
        if self.notifier.deliver_briefly(&notice).await {
            self.remember(Some(ProtectionLevel::Unprotected));
        }
    }

    async fn watch(
        self: &Arc<Self>,
        notices: &broadcast::Sender<WebhookPayload>,
        is_protected: &watch::Sender<bool>,
    ) -> ! {
        let periods = self.written.timing.periods;
        let begun = Instant::now();
        let mut debouncer = VerdictDebouncer::new(periods.notify, self.folder().state().notified);

        loop {
            let own = Arc::clone(self);
            let reading = blocking("read the local state", move || {
                own.read_safeguards();
                Ok(())
            });
            // It fails only if the runtime is ending.
            drop(reading.await);

            let verdict = self.verdict();
            let was_superseded = debouncer.is_superseded();
            if let Some(news) = debouncer.step(&verdict, begun.elapsed())
                && self.written.notify.url.is_some()
            {
                drop(notices.send(WebhookPayload::of_verdict(
                    &self.written,
                    news,
                    Timestamp::now(),
                )));
            }
            if debouncer.is_superseded() && !was_superseded {
                self.remember(None);
            }

            is_protected.send_replace(
                verdict.level == ProtectionLevel::Protected && !debouncer.is_firing(),
            );
            sleep(periods.tick).await;
        }
    }

    fn read_safeguards(&self) {
        let read = |view: PipelineStatus| {
            let safeguards = PipelineSafeguards::read(&self.written, &view.name);
            (view.name, safeguards)
        };
        let all = self.views().into_iter().map(read).collect();
        *self.safeguards.lock() = all;
    }

    /// Sends the notices in their order.
    async fn deliver(&self, mut waiting: broadcast::Receiver<WebhookPayload>) -> ! {
        loop {
            match waiting.recv().await {
                Ok(notice) => {
                    if self.notifier.deliver(&notice).await {
                        self.remember(notice.verdict.map(|verdict| verdict.level));
                    }
                }
                Err(broadcast::error::RecvError::Lagged(count)) => {
                    tracing::error!(
                        count,
                        "notifications are lost: `notify.url` has not taken them"
                    );
                }
                Err(broadcast::error::RecvError::Closed) => std::future::pending::<!>().await,
            }
        }
    }

    /// Sends the heartbeat while the cluster is protected.
    async fn beat(&self, mut protection: watch::Receiver<bool>) -> ! {
        let periods = self.written.timing.periods;
        let mut has_failed = false;

        while protection
            .wait_for(|is_protected| *is_protected)
            .await
            .is_ok()
        {
            // The last tick is old if the disk hangs.
            if self.verdict().level != ProtectionLevel::Protected {
                sleep(periods.tick).await;
                continue;
            }

            let sent = self.notifier.heartbeat().await;
            if let Err(error) = &sent
                && !has_failed
            {
                tracing::warn!(%error, "the heartbeat is late; retrying");
            }
            has_failed = sent.is_err();

            sleep(if has_failed {
                periods.retry
            } else {
                periods.heartbeat()
            })
            .await;
        }
        std::future::pending().await
    }

    /// Answers `status`, once the folder exists and no other process of this machine answers there. Ends with `over`.
    async fn answer(self: &Arc<Self>, over: &CancellationToken) {
        let folder = self.folder();
        while !over.is_cancelled() {
            if let Some(server) = ControlSocketServer::bind_for_process(&folder).await {
                let own = Arc::clone(self);
                let views = get(move || async move { Json(own.views()) });
                let router = Router::new().route(ControlRequest::Pipelines.path(), views);
                return server.during(router, over.cancelled()).await;
            }
            over.run_until_cancelled(sleep(self.written.timing.periods.tick))
                .await;
        }
    }

    fn remember(&self, notified: Option<ProtectionLevel>) {
        self.folder().note(|state| state.notified = notified);
    }

    /// The folder of the first pipeline, which also holds what belongs to the process.
    fn folder(&self) -> StateDir {
        let names = self.written.names();
        StateDir::new(&self.written.state_dir, names.first().unwrap_or(&""))
    }
}

/// Returns the status of each pipeline as the processes of this machine have it, also of those that have stopped.
pub(crate) async fn ask_processes(config: &Config) -> Vec<PipelineStatus> {
    let folders = StateDir::all(&config.state_dir);
    let ask = async |folder| {
        let answer = control_socket::ask(
            folder,
            ControlRequest::Pipelines,
            config.timing.limits.status,
        )
        .await;
        // `status` itself reports a process that does not answer.
        serde_json::from_value::<Vec<PipelineStatus>>(answer.ok()??).ok()
    };

    let answers = futures_util::future::join_all(folders.iter().map(ask)).await;
    answers.into_iter().flatten().flatten().collect()
}
