//! The HTTP pages of a running process: `/`, `/metrics`, `/livez`, `/readyz`, `/status.json`.
//!
//! `/livez` answers 200 while the process works. `/readyz` answers 200 while every replica can be relied on: each
//! pipeline is consistent, has no gap and is within its `lag_budget`. Otherwise it answers 503, with one line for each
//! pipeline that is not ready. Requests change nothing, and answers hold no secrets. Even so, the server listens on the
//! loopback address by default.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{self, Request};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{Html, Response};
use axum::routing::get;
use axum::{Json, Router, middleware};
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::timing_settings::wall_clock;
use driftless_core::yaml::yaml_writer::printable;
use driftless_journal::relay::blocking;
use jiff::Timestamp;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::telemetry;
use crate::cli::page::status_page_history::StatusPageHistory;
use crate::cli::page::{StatusPagePipeline, page};
use crate::config::AnyPipeline;
use crate::daemon::pipeline_runner::{PipelineRoster, PipelineRosterEntry};
use crate::daemon::verdict_monitor::ProtectionMonitor;
use crate::pipeline::http_server::serve;
use crate::pipeline::pipeline_status::{PipelineState, unready};
use crate::pipeline::protection_overview::{ProtectionOverview, RecentChangeFollower};
use crate::pitr::restorable_periods::HistoryPeriods;
use crate::verdict::PipelineSafeguards;
use crate::verdict::ProcessStatus;

/// How often the server records each pipeline's status in its history.
const HISTORY_INTERVAL: Duration = Duration::from_secs(1);
/// LIMIT: for how long after a request for the page the server follows the journals. That reads every change again.
const AUDIENCE: Duration = Duration::from_secs(120);
/// LIMIT: after reading what the journals can restore, the server rests for this many times as long.
const REST: u32 = 20;
/// The page may load nothing but itself.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src data:; script-src 'unsafe-inline'; style-src 'unsafe-inline'";

/// The data that the server shows.
pub(crate) struct DashboardData {
    /// The pipelines of the current term.
    roster: watch::Receiver<PipelineRoster>,
    monitor: Arc<ProtectionMonitor>,
    /// The recorded metrics.
    pub metrics: PrometheusHandle,
    /// What each pipeline did in the last hours.
    histories: Mutex<BTreeMap<String, StatusPageHistory>>,
    overviews: Mutex<Vec<ProtectionOverview>>,
    /// What the journals of each pipeline can restore, while somebody looks at the page.
    periods: Mutex<BTreeMap<String, HistoryPeriods>>,
    /// When the page was last requested.
    viewed: Mutex<Option<Instant>>,
}

impl DashboardData {
    /// Creates the dashboard, with an empty history for each pipeline.
    pub(crate) fn new(
        roster: watch::Receiver<PipelineRoster>,
        monitor: Arc<ProtectionMonitor>,
        metrics: PrometheusHandle,
    ) -> Self {
        let config = Arc::clone(&roster.borrow().config);
        let overviews = Mutex::new(
            config
                .sources()
                .map(|one| ProtectionOverview::read(&config, one))
                .collect(),
        );
        Self {
            roster,
            monitor,
            metrics,
            histories: Mutex::default(),
            overviews,
            periods: Mutex::default(),
            viewed: Mutex::default(),
        }
    }

    fn pipelines(&self) -> Vec<PipelineRosterEntry> {
        self.roster.borrow().entries.clone()
    }

    fn is_viewed(&self) -> bool {
        self.viewed.lock().is_some_and(|at| at.elapsed() < AUDIENCE)
    }

    /// Returns the reasons why the process is not ready: one line for each pipeline that is not ready.
    pub(crate) fn unready(&self) -> Vec<String> {
        let reason = |entry: &PipelineRosterEntry| {
            let status = entry.status.get();
            unready(&status, entry.lag_budget)
                .map(|why| printable(&format!("{}: {why}", status.name)))
        };
        self.pipelines().iter().filter_map(reason).collect()
    }

    /// Returns the page at `/`, for a person with a browser.
    fn page(&self) -> String {
        *self.viewed.lock() = Some(Instant::now());
        let histories = self.histories.lock();
        let overviews = self.overviews.lock();
        let periods = self.periods.lock();
        let entries = self.pipelines();
        let none = StatusPageHistory::default();
        let shown = entries.iter().map(
            |PipelineRosterEntry {
                 status,
                 lag_budget: budget,
                 sides,
             }| {
                let backup = status.reports().backup;
                let status = status.get();
                let history = histories.get(&status.name).unwrap_or(&none);
                let overview = overviews
                    .iter()
                    .find(|one| one.pipeline.name == status.name);
                StatusPagePipeline {
                    budget: *budget,
                    periods: periods.get(&status.name),
                    overview,
                    status,
                    backup,
                    sides,
                    history,
                }
            },
        );
        page(
            &self.monitor.verdict(),
            &shown.collect::<Vec<_>>(),
            Timestamp::now(),
        )
    }

    /// Records each pipeline's status in its history, once a second. Never returns.
    async fn record_history(&self) {
        loop {
            let now = wall_clock();
            for entry in self.pipelines() {
                let status = entry.status.get();
                let safeguards =
                    status
                        .pending_hold()
                        .map_or_else(PipelineSafeguards::default, |_| {
                            let config = Arc::clone(&self.roster.borrow().config);
                            PipelineSafeguards::read(&config, &status.name)
                        });

                self.histories
                    .lock()
                    .entry(status.name.clone())
                    .or_default()
                    .note(status, &safeguards, now);
            }
            tokio::time::sleep(HISTORY_INTERVAL).await;
        }
    }

    /// Keeps the overviews current, on a thread where a slow disk delays no request.
    async fn read_overviews(self: &Arc<Self>) -> Result<()> {
        let mut journals: Vec<Option<RecentChangeFollower>> = Vec::new();
        let mut roster = self.roster.clone();
        roster.mark_changed();
        loop {
            let config = {
                let current = roster.borrow_and_update();
                if current.has_changed() {
                    journals = current.config.sources().map(|_| None).collect();
                }
                Arc::clone(&current.config)
            };

            let own = Arc::clone(self);
            journals = blocking("read the local state", move || {
                let config = &*config;
                let is_viewed = own.is_viewed();
                let read = |(pipeline, known): (_, Option<RecentChangeFollower>)| {
                    let open = || {
                        known
                            .or_else(|| RecentChangeFollower::open(config, &pipeline, wall_clock()))
                    };
                    let mut journal = is_viewed.then(open).flatten();
                    let changes = journal.as_mut().and_then(|journal| journal.read().ok());
                    (
                        journal.filter(|_| changes.is_some()),
                        ProtectionOverview {
                            changes,
                            ..ProtectionOverview::read(config, pipeline)
                        },
                    )
                };
                let (journals, mut overviews): (_, Vec<_>) =
                    config.sources().zip(journals).map(read).unzip();

                // After a promotion, a cluster's pipelines do not replicate.
                let written = own.monitor.written();
                let replicating = config.names();
                let resting = written
                    .sources()
                    .filter(|one| !replicating.contains(&&*one.name));
                overviews.extend(resting.map(|one| ProtectionOverview::read(written, one)));
                *own.overviews.lock() = overviews;
                Ok(journals)
            })
            .await?;
            tokio::time::sleep(HISTORY_INTERVAL).await;
        }
    }

    /// Keeps the restorable periods current while the page is viewed.
    async fn read_periods(self: &Arc<Self>) -> Result<()> {
        loop {
            let begun = Instant::now();
            let own = Arc::clone(self);
            let periods = blocking("read the history", move || {
                let written = own.monitor.written();
                let wanted = written.sources().filter(|_| own.is_viewed());
                let read =
                    |one: AnyPipeline| (one.name.clone(), HistoryPeriods::read(written, &one));
                Ok(wanted.map(read).collect())
            })
            .await?;

            *self.periods.lock() = periods;
            tokio::time::sleep(
                HISTORY_INTERVAL
                    .max(REST * begun.elapsed())
                    .min(AUDIENCE / 2),
            )
            .await;
        }
    }

    fn metrics(&self) -> String {
        for entry in self.pipelines() {
            let status = entry.status.get();
            let is_ready = unready(&status, entry.lag_budget).is_none();
            telemetry::pipeline(
                &status.name,
                &PipelineState::from(&status).to_string(),
                status.progress.lag_changes,
                is_ready,
            );
        }
        telemetry::process(self.monitor.verdict().level);
        self.metrics.render()
    }
}

/// The listening socket of the status server.
#[derive(Debug)]
pub(crate) struct StatusServer {
    listener: TcpListener,
}

impl StatusServer {
    /// Listens on `address`.
    ///
    /// # Errors
    /// Transient, if the address is not available, because another process may release it. Config, for any other
    /// reason.
    pub(crate) async fn bind(address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            let (error_kind, why) = match error.kind() {
                io::ErrorKind::AddrInUse => (
                    ErrorKind::Transient,
                    "the port is in use, perhaps by another driftless; set `listen` to a free one"
                        .to_owned(),
                ),
                io::ErrorKind::AddrNotAvailable => (
                    ErrorKind::Transient,
                    "this machine does not have that address; change `listen`".to_owned(),
                ),
                _ => {
                    return Error::config(format!(
                        "cannot listen on {address}, which `listen` names"
                    ))
                    .because(error);
                }
            };
            Error::new(error_kind, format!("cannot listen on {address}: {why}"))
        })?;
        Ok(Self { listener })
    }

    /// Listens on the default address. If another process uses that address, takes a free port, because two
    /// configurations may run on one machine.
    ///
    /// # Errors
    /// Those of [`StatusServer::bind`].
    pub(crate) async fn bind_default(address: SocketAddr) -> Result<Self> {
        let taken = match Self::bind(address).await {
            Ok(server) => return Ok(server),
            Err(taken) => taken,
        };
        let server = Self::bind(SocketAddr::new(address.ip(), 0)).await?;
        let fallback = server
            .address()
            .map(|address| address.to_string())
            .unwrap_or_default();
        tracing::warn!(%taken, "metrics and status are served at {fallback} instead");
        Ok(server)
    }

    /// Returns the address on which the server listens. If port 0 was requested, the address has the actual port.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.listener.local_addr().ok()
    }

    /// Answers requests until `stop` is cancelled, and then closes all open connections.
    pub(crate) async fn serve(self, dashboard: Arc<DashboardData>, stop: CancellationToken) {
        let mut router = router(Arc::clone(&dashboard));
        if let Some(address) = self.address() {
            tracing::debug!(listen = %address, "serving metrics and status");
            if address.ip().is_loopback() {
                router = router.layer(middleware::map_request(refuse_other_hosts));
            }
        }

        let serving = serve(|| self.listener.accept(), router, &stop);
        tokio::select! {
            () = serving => {}
            () = dashboard.record_history() => {}
            _ = dashboard.read_overviews() => {}
            _ = dashboard.read_periods() => {}
        }
    }
}

fn router(dashboard: Arc<DashboardData>) -> Router {
    type Data = extract::State<Arc<DashboardData>>;
    let ready = |data: Data| async move {
        match data.unready() {
            lines if lines.is_empty() => (StatusCode::OK, "ok\n".to_owned()),
            lines => (StatusCode::SERVICE_UNAVAILABLE, lines.join("\n") + "\n"),
        }
    };
    let metrics = |data: Data| async move {
        (
            [(
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            )],
            data.metrics(),
        )
    };
    let status = |data: Data| async move {
        let pipelines = data.monitor.views();
        Json(ProcessStatus {
            verdict: data.monitor.judge(pipelines.clone(), Timestamp::now()),
            pipelines,
        })
    };
    let uncached = |mut response: Response| async {
        response
            .headers_mut()
            .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    };
    Router::new()
        .route(
            "/",
            get(|data: Data| async move {
                (
                    [(header::CONTENT_SECURITY_POLICY, POLICY)],
                    Html(data.page()),
                )
            }),
        )
        .route("/livez", get("ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route("/status.json", get(status))
        .fallback((
            StatusCode::NOT_FOUND,
            "not found; try /metrics, /livez, /readyz or /status.json\n",
        ))
        .layer(middleware::map_response(uncached))
        .with_state(dashboard)
}

/// Refuses a request for any name but `localhost`. Otherwise a web site could point its own name at the loopback
/// address, and read these pages through the operator's browser (DNS rebinding).
async fn refuse_other_hosts(request: Request) -> Result<Request, (StatusCode, &'static str)> {
    let Some(host) = request.headers().get(header::HOST) else {
        return Ok(request);
    };
    let is_local = |host: &str| {
        host.eq_ignore_ascii_case("localhost")
            || host
                .trim_matches(['[', ']'])
                .parse::<std::net::IpAddr>()
                .is_ok()
    };
    if Authority::try_from(host.as_bytes()).is_ok_and(|named| is_local(named.host())) {
        return Ok(request);
    }
    Err((
        StatusCode::MISDIRECTED_REQUEST,
        "this server listens on loopback; ask for localhost, or change `listen`\n",
    ))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use crate::pipeline::live_status::LiveStatus;
    use driftless_engine::engine_status::PipelinePhase;

    use super::*;

    fn dashboard(state: PipelinePhase, consistent: bool) -> Arc<DashboardData> {
        let shared = LiveStatus::new("cluster-state");
        shared.update_progress(|progress| {
            progress.phase = state;
            progress.consistent = consistent;
            progress.lag = Some(Duration::ZERO);
            progress.changes = 3;
        });
        let metrics = telemetry::start_metrics().unwrap();
        let sides = ["sqlite /a".to_owned(), "sqlite /b".to_owned()];
        let entries = vec![PipelineRosterEntry {
            status: shared,
            lag_budget: Duration::from_secs(5),
            sides,
        }];
        let roster = PipelineRoster {
            config: Arc::new(crate::Config::new([])),
            entries,
        };
        let config = Arc::clone(&roster.config);
        let roster = watch::channel(roster).1;
        let monitor = ProtectionMonitor::new(&config, roster.clone());
        Arc::new(DashboardData::new(roster, monitor, metrics))
    }

    fn get(address: SocketAddr, request: &str) -> String {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        write!(
            stream,
            "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    async fn ask(dashboard: Arc<DashboardData>, requests: &'static [&'static str]) -> Vec<String> {
        let server = StatusServer::bind("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let address = server.address().unwrap();
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server.serve(dashboard, stop.clone()));
        let asking =
            tokio::task::spawn_blocking(move || requests.iter().map(|r| get(address, r)).collect());
        let answers = asking.await.unwrap();
        stop.cancel();
        serving.await.unwrap();
        answers
    }

    #[tokio::test]
    async fn each_endpoint_reports_a_consistent_pipeline() {
        let requests = &[
            "GET /livez",
            "GET /readyz",
            "GET /status.json",
            "GET /metrics",
            "GET /x",
            "POST /metrics",
            "GET /",
        ];
        let answers = ask(dashboard(PipelinePhase::Following, true), requests).await;
        for (answer, line) in answers.iter().zip([
            "200 OK",
            "200 OK",
            "200 OK",
            "200 OK",
            "404 Not",
            "405 Method",
        ]) {
            assert!(answer.starts_with(&format!("HTTP/1.1 {line}")), "{answer}");
        }
        let page = &answers[6];
        assert!(
            page.contains("text/html")
                && page.contains("cluster-state")
                && page.contains("following"),
            "{page}"
        );
        let json = answers[2].split("\r\n\r\n").nth(1).unwrap();
        let views: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(views["pipelines"][0]["state"], "following");
        assert_eq!(views["pipelines"][0]["changes"], 3);
        assert_eq!(views["verdict"]["level"], "protected");
        let metrics = &answers[3];
        assert!(
            metrics.contains("driftless_state{pipeline=\"cluster-state\",state=\"following\"} 1"),
            "{metrics}"
        );
        assert!(
            metrics.contains("driftless_state{pipeline=\"cluster-state\",state=\"gap\"} 0"),
            "{metrics}"
        );
    }

    #[tokio::test]
    async fn readyz_returns_503_and_names_the_gap() {
        let answers = ask(
            dashboard(PipelinePhase::Gap, false),
            &["GET /readyz", "GET /livez"],
        )
        .await;
        assert!(answers[0].starts_with("HTTP/1.1 503"), "{}", answers[0]);
        assert!(
            answers[0].ends_with("\r\n\r\ncluster-state: resyncing after a gap\n"),
            "{}",
            answers[0]
        );
        assert!(answers[1].starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn port_in_use_is_a_transient_error() {
        let first = StatusServer::bind("127.0.0.1:0".parse().unwrap())
            .await
            .unwrap();
        let error = StatusServer::bind(first.address().unwrap())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Transient);
        assert!(error.to_string().contains("the port is in use"), "{error}");
    }
}
