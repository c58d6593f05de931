//! What follows a promotion: the operator's steps, the command `on_promote`, and the wait for the new cluster.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::{Duration, Instant};

use driftless_core::error::{Error, Result, root_cause};
use driftless_core::model::{DataLayout, UnixMicros};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_core::timing_settings::wall_clock;
use driftless_teleport::cluster_summary::{self, ClusterSettings};
use driftless_teleport::proxy_lookup::auth_server_behind;
use futures_util::future::try_join_all;
use reqwest::Url;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use uzers::os::unix::UserExt as _;

use super::operator_steps::{self, OperatorStep};
use crate::commands::promote::{PromotionCandidate, PromotionReceipt};
use crate::commands::standby_check::{SHELL, server_findings};
use crate::config::Config;
use crate::notify::{WebhookNotifier, WebhookPayload};
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe::in_time;

/// LIMIT: how long `on_promote` may take. A change in Route 53 takes about a minute.
const HOOK: Duration = Duration::from_secs(300);

/// Why no auth server appears, nearly always.
const CAUSES: &str = "the usual causes are a wrong address in its `storage` (it then starts a new, empty \
    cluster elsewhere: stop it) and missing permissions (see its log, and `driftless check --print-iam`)";

/// The destinations that a [`crate::PreparedFailover`] has made live.
pub struct PromotedDestinations {
    pub(crate) config: Config,
    pub(crate) replicas: Vec<PromotionCandidate>,
}

/// The evidence that a cluster runs on a promoted backend. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct RunningClusterEvidence {
    /// The cluster's name.
    pub cluster: String,
    /// An auth server that has written a heartbeat there since the promotion, and has left the authorities as they
    /// were.
    pub server: String,
    /// The cluster's public address, if it is known.
    pub proxy: Option<String>,
    /// Why that address does not lead to the promoted cluster; null if nothing says so.
    pub proxy_error: Option<String>,
    /// The auth server on the promoted backend to which that address leads; null if the proxy shows none.
    pub proxy_server: Option<String>,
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
        try_join_all(
            self.clusters()
                .into_iter()
                .map(|replica| self.confirm(replica, patience)),
        )
        .await
    }

    async fn confirm(
        &self,
        PromotionCandidate {
            slices, receipt, ..
        }: &PromotionCandidate,
        patience: Duration,
    ) -> Result<RunningClusterEvidence> {
        let route = OpenPipeline::open(&self.config, &slices[0])?;
        let cluster = receipt.contents.cluster.clone();
        let place = &route.sink.place;
        let store = &*route.whole_sink;
        let bodies = &*route.codecs()?[1];
        tracing::info!(
            "waiting for an auth server on {place}; the promotion stands if you stop waiting"
        );
        let none = |_| {
            Error::transient(format!(
                "cannot confirm cluster {cluster}: {place} is promoted, but no auth server has appeared there within \
                 {} s; {CAUSES}",
                patience.as_secs()
            ))
        };
        let begun = Instant::now();
        let server = tokio::time::timeout(patience, new_server(&route, receipt))
            .await
            .map_err(none)??;
        let replaced = cluster_summary::read_authorities(store, bodies)
            .await?
            .replaced_since(&receipt.contents)
            .join(", ");
        if !replaced.is_empty() {
            return Err(Error::corrupt(format!(
                "cannot confirm cluster {cluster}: auth server {server} runs with other authorities than the promoted \
                 ones ({replaced}), so it refuses every client; stop it, and check its `cluster_name`"
            )));
        }
        if let Some(sign) =
            wait_for_change_feed(&route, patience.saturating_sub(begun.elapsed())).await?
        {
            let causes = server_findings(&self.config, &route).await?;
            let advice = causes.first().map_or_else(
                || "its log has the reason".to_owned(),
                |cause| format!("{}: {}", cause.what, cause.advice),
            );
            return Err(Error::transient(format!(
                "cannot confirm cluster {cluster}: auth server {server} runs, but ignores new locks, because {sign}; \
                 {advice}; the promotion stands, so correct that and run `promote --wait` again"
            )));
        }
        let proxy = self
            .config
            .standby
            .servers
            .public_address(&ClusterSettings::read(store, bodies).await?);
        let mut reached = Ok(None);
        // A proxy starts some seconds after its auth server.
        let deadline = Instant::now() + route.timing.limits.facts;
        while let Some(address) = &proxy {
            reached = Box::pin(server_behind(address, &route, receipt)).await;
            if reached.is_ok() || Instant::now() > deadline {
                break;
            }
            tokio::time::sleep(route.timing.periods.tick).await;
        }
        Ok(RunningClusterEvidence {
            cluster,
            server,
            proxy,
            proxy_error: reached.clone().err(),
            proxy_server: reached.unwrap_or_default(),
        })
    }
}

/// Whether a server's heartbeat is newer than the one that was replicated, and has not expired.
fn is_new((server, until): &(String, UnixMicros), receipt: &PromotionReceipt) -> bool {
    receipt.heartbeats.get(server) < Some(until) && *until > wall_clock()
}

/// Returns the first auth server that runs on the promoted backend.
async fn new_server(route: &OpenPipeline, receipt: &PromotionReceipt) -> Result<String> {
    let guard = route
        .heartbeats()
        .ok_or_else(|| Error::bug("cannot read heartbeats without a guard"))?;
    let mut hint = Some(Instant::now() + route.timing.limits.progress);
    loop {
        let servers = match guard.sink_servers().await {
            // A starting server may lock its backend.
            Err(error) if error.kind().is_transient() => BTreeMap::new(),
            servers => servers?,
        };
        if let Some((server, _)) = servers.into_iter().find(|server| is_new(server, receipt)) {
            return Ok(server);
        }
        if hint.take_if(|due| Instant::now() > *due).is_some() {
            tracing::warn!("no auth server yet; if you have started one, {CAUSES}");
        }
        tokio::time::sleep(route.timing.periods.tick).await;
    }
}

/// Waits until an auth server follows the changes of the promoted backend. Returns the sign that none does, if that is
/// still so after `patience`.
async fn wait_for_change_feed(route: &OpenPipeline, patience: Duration) -> Result<Option<String>> {
    let begun = Instant::now();
    let mut hint_after = Some(route.timing.limits.progress);
    loop {
        let answer = in_time(route, route.sink.inspector.missing_change_feed()).await;
        match &answer {
            _ if begun.elapsed() >= patience => return answer,
            Ok(Some(sign)) => {
                if hint_after
                    .take_if(|after| begun.elapsed() > *after)
                    .is_some()
                {
                    tracing::warn!(
                        "an auth server runs, but ignores new locks, because {sign}; see its log"
                    );
                }
            }
            // The remedy may be a restart of the backend.
            Err(error) if error.kind().is_transient() => {}
            Ok(None) | Err(_) => return answer,
        }
        tokio::time::sleep(route.timing.periods.tick).await;
    }
}

/// Returns the auth server to which the proxy at `address` leads, if it shows that. Fails unless a proxy of the cluster
/// answers, or if its server does not run on the promoted backend.
async fn server_behind(
    address: &str,
    route: &OpenPipeline,
    receipt: &PromotionReceipt,
) -> Result<Option<String>, String> {
    let cluster = &receipt.contents.cluster;
    let limit = route.timing.limits.answer;
    let address = address.trim_start_matches("https://").trim_end_matches('/');
    let url =
        Url::parse(&format!("https://{address}/webapi/ping")).map_err(|error| error.to_string())?;
    ping(url.clone(), cluster, limit).await?;

    let asking = auth_server_behind(
        url.host_str().unwrap_or(address),
        url.port().unwrap_or(443),
        cluster,
    );
    let (Ok(Some(id)), Some(guard)) = (
        tokio::time::timeout(limit, asking).await,
        route.heartbeats(),
    ) else {
        return Ok(None);
    };
    match guard
        .sink_server(&id)
        .await
        .map_err(|error| error.to_string())?
    {
        Some(server) if is_new(&server, receipt) => Ok(Some(server.0)),
        _ => Err(format!(
            "the proxy there leads to auth server {id}, which does not use the promoted backend"
        )),
    }
}

/// Asks `/webapi/ping`, as `tsh` does first. Fails unless a proxy of `cluster` answers, with a valid certificate.
async fn ping(url: Url, cluster: &str, limit: Duration) -> Result<(), String> {
    /// LIMIT: bytes of the answer that are read. It has about a thousand.
    const LONGEST: usize = 1 << 20;
    let asked = async {
        let mut answer = reqwest::Client::builder()
            .timeout(limit)
            .build()?
            .get(url)
            .send()
            .await?
            .error_for_status()?;
        let mut body = Vec::new();
        while body.len() < LONGEST
            && let Some(chunk) = answer.chunk().await?
        {
            body.extend(chunk);
        }
        reqwest::Result::Ok(body)
    };
    let answer: Value = serde_json::from_slice(&asked.await.map_err(|error| root_cause(&error))?)
        .unwrap_or_default();
    if answer["cluster_name"] == cluster {
        Ok(())
    } else {
        Err(format!("what answers there is no proxy of {cluster}"))
    }
}
