//! What follows a promotion: the operator's steps, the command `on_promote`, and the wait for the new cluster.

use std::process::Stdio;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::DataLayout;
use driftless_core::telemetry::wait_registry::waiting;
use driftless_teleport::cluster_summary::{self};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use uzers::os::unix::UserExt as _;

use super::operator_steps::{self, OperatorStep};
use crate::commands::cluster_confirmation::{
    LiveBackend, LiveBackendCause, RunningClusterEvidence,
};
use crate::commands::promote::PromotionCandidate;
use crate::commands::standby_check::SHELL;
use crate::config::Config;
use crate::notify::{WebhookNotifier, WebhookPayload};
use crate::pipeline::open_pipeline::OpenPipeline;

/// LIMIT: how long `on_promote` may take. A change in Route 53 takes about a minute.
const HOOK: Duration = Duration::from_secs(300);

/// The destinations that a [`crate::PreparedFailover`] has made live.
pub struct PromotedDestinations {
    pub(crate) config: Config,
    pub(crate) replicas: Vec<PromotionCandidate>,
}

impl PromotedDestinations {
    fn clusters(&self) -> Vec<&PromotionCandidate> {
        self.replicas
            .iter()
            .filter(|replica| !replica.receipt.contents.cluster.is_empty())
            .collect()
    }

    /// Returns what the operator must do now, in order.
    ///
    /// # Errors
    /// When a promoted backend does not answer.
    pub async fn steps(&self) -> Result<Vec<OperatorStep>> {
        let mut all = Vec::new();
        for replica in self.clusters() {
            let route = OpenPipeline::open(&self.config, &replica.slices[0])?;
            let roles =
                cluster_summary::writing_roles(&*route.whole_sink, &*route.codecs()?[1]).await?;
            all.extend(operator_steps::all(&self.config, &replica.receipt, &roles));
        }
        let pipelines = self.replicas.iter().map(|replica| &replica.slices[0]);
        for raw in pipelines.filter(|one| one.dst.layout() == DataLayout::Raw && !one.is_audit()) {
            let what = format!(
                "Point the application at {}.",
                self.config.open_sink(raw)?.place
            );
            all.push(OperatorStep {
                what,
                commands: Vec::new(),
            });
        }
        Ok(all)
    }

    /// Tells the webhook of `notify`, unless an earlier promotion has. A failure is only logged.
    pub async fn notify(&self) {
        let first = self.clusters().first().copied().or(self.replicas.first());
        let Some(PromotionCandidate { receipt, .. }) =
            first.filter(|one| one.receipt.promoted_at.is_none())
        else {
            return;
        };

        if let Err(error) = self.config.notify.require_readable() {
            tracing::warn!(%error, "nobody may be told of this promotion");
        }
        let side = if receipt.failback { "src" } else { "dst" };
        let mut lines = vec![format!("Failed over. `{side}` is the primary now.")];
        if !receipt.source_used {
            lines.push(match &receipt.last_change {
                Some(time) => format!("It has the state of {time}."),
                None => "The age of its state is unknown.".to_owned(),
            });
        }

        let notice = WebhookPayload::of_promotion(&self.config, &lines);
        WebhookNotifier::new(&self.config)
            .deliver_briefly(&notice)
            .await;
    }

    /// Runs the command `on_promote`, if there is one. Its output goes to standard error.
    ///
    /// # Errors
    /// Transient, if it fails or takes over five minutes. The promotion stands.
    pub async fn run_hook(&self) -> Result<()> {
        // Users must not be sent to a cluster whose state is still a replica.
        let is_left_out = self
            .config
            .unselected
            .iter()
            .any(|one| one.dst.layout() == DataLayout::Cluster);
        let replica = self
            .clusters()
            .first()
            .copied()
            .or(self.replicas.first().filter(|_| !is_left_out));
        let (Some(script), Some(PromotionCandidate { receipt, .. })) =
            (&self.config.standby.on_promote, replica)
        else {
            return Ok(());
        };
        let failed = |why: String| {
            Error::transient(format!(
                "cannot run `on_promote`: {why}; the promotion stands, so do that step by hand, or run `promote` again \
                 to repeat it"
            ))
        };
        let mut input = json!(receipt);
        input["live"] = if receipt.failback { "src" } else { "dst" }.into();
        // Root may have started this process, and its home is closed to the user that the process has become.
        let home = uzers::get_user_by_uid(uzers::get_effective_uid())
            .map(|user| ("HOME", user.home_dir().to_owned()));
        let child = Command::new(SHELL)
            .envs(home)
            // The script may hold secrets, and all users can read the arguments of a process.
            .env(
                "DRIFTLESS_HOOK",
                format!("unset DRIFTLESS_HOOK; {}", script.reveal()),
            )
            .args(["-c", r#"exec >&2; eval "$DRIFTLESS_HOOK""#])
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let mut child = child.map_err(|error| failed(error.to_string()))?;
        let ended = async {
            if let Some(mut stdin) = child.stdin.take() {
                // The command need not read it.
                drop(stdin.write_all(format!("{input}\n").as_bytes()).await);
            }
            child.wait().await
        };
        match tokio::time::timeout(HOOK, waiting("`on_promote` to end", ended)).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(failed(format!("it ended with {status}"))),
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(_) => Err(failed(format!(
                "it did not end within {} s",
                HOOK.as_secs()
            ))),
        }
    }

    /// Waits until an auth server runs on each promoted cluster's backend, and follows its changes. Then asks the
    /// cluster's proxy.
    ///
    /// # Errors
    /// Transient, if none comes within `patience`. Corrupt, if it has replaced an authority.
    pub async fn wait(&self, patience: Duration) -> Result<Vec<RunningClusterEvidence>> {
        let confirm = async |replica: &PromotionCandidate| {
            let backend = LiveBackend {
                config: &self.config,
                route: OpenPipeline::open(&self.config, &replica.slices[0])?,
                contents: &replica.receipt.contents,
                heartbeats: &replica.receipt.heartbeats,
                cause: LiveBackendCause::Promotion,
            };
            backend.confirm(patience).await
        };
        try_join_all(self.clusters().into_iter().map(confirm)).await
    }
}
