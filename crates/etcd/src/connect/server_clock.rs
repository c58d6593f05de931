//! Reads a member's clock. A lease has only a remaining lifetime, so each conversion from or to an expiry needs the
//! time. etcd's gRPC API does not tell it, but the `Date` of its HTTP API does.

use std::time::{Duration, Instant};

use driftless_core::model::UnixMicros;
use driftless_core::server_clocks::{self, AgreedTime};
use jiff::fmt::rfc2822::DateTimeParser;

use super::EtcdCluster;
use crate::options::{EtcdOptions, EtcdPipelineSide};
use crate::peer_endpoints;

/// LIMIT: how long new connections use an earlier reading. Each reading takes a connection of its own.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(600);

impl EtcdCluster {
    /// Returns the time from which this cluster's leases count. If the clocks disagree, keys live too long on the other
    /// side, and never too short.
    pub(crate) fn lease_time(&self) -> UnixMicros {
        let time = AgreedTime::now();
        match self.options().role {
            EtcdPipelineSide::Source => time.latest,
            EtcdPipelineSide::Sink => time.earliest,
        }
    }
}

/// Records the clock of the member at `peer`, unless it serves no HTTP there.
pub(super) async fn read(options: &EtcdOptions, peer: &str) {
    let server = format!("etcd {:?} {}", options.role, options.peers.join(","));
    if server_clocks::reading_age(&server).is_some_and(|age| age < READ_AGAIN_AFTER) {
        return;
    }

    let asked = Instant::now();
    match ask(options, peer).await {
        Ok(time) => server_clocks::note_server_clock(&server, time, asked),
        Err(error) => tracing::debug!(%error, peer, "cannot read the clock of an etcd member"),
    }
}

async fn ask(
    options: &EtcdOptions,
    peer: &str,
) -> Result<UnixMicros, Box<dyn std::error::Error + Send + Sync>> {
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(peer_endpoints::http_tls(options, peer)?)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(options.dial_timeout)
        .build()?;
    let url = format!("{}/version", peer.trim_end_matches('/'));
    let answer = client.get(url).send().await?;
    let date = answer.headers().get(reqwest::header::DATE);
    let date = date.ok_or("the response has no date")?.to_str()?;
    Ok(DateTimeParser::new()
        .parse_timestamp(date)?
        .as_microsecond())
}
