//! `--wait` of `promote` and `restore`: confirms that the cluster runs on its new backend.

use driftless_core::error::{Error, Result, root_cause};
use driftless_core::model::UnixMicros;
use driftless_core::timing_settings::wall_clock;
use driftless_teleport::cluster_summary::{self, ClusterSettings, ClusterSummary};
use driftless_teleport::proxy_lookup::auth_server_behind;
use reqwest::Url;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::commands::standby_check::server_findings;
use crate::config::Config;
use crate::pipeline::open_pipeline::OpenPipeline;
use crate::pipeline::progress_probe::in_time;

/// Why no auth server appears, nearly always.
const CAUSES: &str = "the usual causes are a wrong address in its `storage` (it then starts a new, empty \
    cluster elsewhere: stop it) and missing permissions (see its log, and `driftless check --print-iam`)";

/// The evidence that a cluster runs on a promoted or restored backend. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct RunningClusterEvidence {
    /// The cluster's name.
    pub cluster: String,
    /// An auth server that has written a heartbeat there since then, and has left the authorities as they
    /// were.
    pub server: String,
    /// The cluster's public address, if it is known.
    pub proxy: Option<String>,
    /// Why that address does not lead to that cluster; null if nothing says so.
    pub proxy_error: Option<String>,
    /// The auth server on that backend to which that address leads; null if the proxy shows none.
    pub proxy_server: Option<String>,
}

/// A backend on which a cluster is expected to start.
pub(crate) struct LiveBackend<'a> {
    pub config: &'a Config,
    /// Its destination is that backend.
    pub route: OpenPipeline,
    pub contents: &'a ClusterSummary,
    /// The heartbeats of auth servers that it had when it became live, each with its expiry.
    pub heartbeats: &'a BTreeMap<String, UnixMicros>,
    pub cause: LiveBackendCause,
}

/// What has made a backend live.
#[derive(Clone, Copy)]
pub(crate) enum LiveBackendCause {
    Promotion,
    Restore,
}

impl LiveBackendCause {
    /// Returns the word for such a backend.
    pub(crate) fn participle(self) -> &'static str {
        match self {
            Self::Promotion => "promoted",
            Self::Restore => "restored",
        }
    }
}

impl LiveBackend<'_> {
    /// Waits until an auth server runs on the backend, and follows its changes. Then asks the cluster's proxy.
    ///
    /// # Errors
    /// Transient, if none comes within `patience`. Corrupt, if it has replaced an authority.
    pub(crate) async fn confirm(&self, patience: Duration) -> Result<RunningClusterEvidence> {
        let route = &self.route;
        let made_live = self.cause.participle();
        let (command, next_step) = match self.cause {
            LiveBackendCause::Promotion => ("promotion", "run `promote --wait` again"),
            LiveBackendCause::Restore => ("restore", "restart the server"),
        };
        let cluster = self.contents.cluster.clone();
        let place = &route.sink.place;
        let store = &*route.whole_sink;
        let bodies = &*route.codecs()?[1];
        tracing::info!(
            "waiting for an auth server on {place}; the {command} stands if you stop waiting"
        );
        let none = |_| {
            Error::transient(format!(
                "cannot confirm cluster {cluster}: {place} is {made_live}, but no auth server has appeared there within \
                 {} s; {CAUSES}",
                patience.as_secs()
            ))
        };
        let begun = Instant::now();
        let server = tokio::time::timeout(patience, new_server(route, self.heartbeats))
            .await
            .map_err(none)??;
        let replaced = cluster_summary::read_authorities(store, bodies)
            .await?
            .replaced_since(self.contents)
            .join(", ");
        if !replaced.is_empty() {
            return Err(Error::corrupt(format!(
                "cannot confirm cluster {cluster}: auth server {server} runs with other authorities than the {made_live} \
                 ones ({replaced}), so it refuses every client; stop it, and check its `cluster_name`"
            )));
        }
        if let Some(sign) =
            wait_for_change_feed(route, patience.saturating_sub(begun.elapsed())).await?
        {
            let causes = server_findings(self.config, route).await?;
            let advice = causes.first().map_or_else(
                || "its log has the reason".to_owned(),
                |cause| format!("{}: {}", cause.what, cause.advice),
            );
            return Err(Error::transient(format!(
                "cannot confirm cluster {cluster}: auth server {server} runs, but ignores new locks, because {sign}; \
                 {advice}; the {command} stands, so correct that and {next_step}"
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
            reached = Box::pin(server_behind(address, self)).await;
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

/// Whether a server's heartbeat is newer than the one that was copied, and has not expired.
fn is_new((server, until): &(String, UnixMicros), known: &BTreeMap<String, UnixMicros>) -> bool {
    known.get(server) < Some(until) && *until > wall_clock()
}

/// Returns the first auth server that runs on that backend.
async fn new_server(route: &OpenPipeline, known: &BTreeMap<String, UnixMicros>) -> Result<String> {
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
        if let Some((server, _)) = servers.into_iter().find(|server| is_new(server, known)) {
            return Ok(server);
        }
        if hint.take_if(|due| Instant::now() > *due).is_some() {
            tracing::warn!("no auth server yet; if you have started one, {CAUSES}");
        }
        tokio::time::sleep(route.timing.periods.tick).await;
    }
}

/// Waits until an auth server follows the changes of that backend. Returns the sign that none does, if that is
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
/// answers, or if its server does not run on that backend.
async fn server_behind(address: &str, backend: &LiveBackend<'_>) -> Result<Option<String>, String> {
    let route = &backend.route;
    let cluster = &backend.contents.cluster;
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
        Some(server) if is_new(&server, backend.heartbeats) => Ok(Some(server.0)),
        _ => Err(format!(
            "the proxy there leads to auth server {id}, which does not use the {} backend",
            backend.cause.participle()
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
