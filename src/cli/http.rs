//! The HTTP pages of a running process: `/`, `/metrics`, `/livez`, `/readyz`, `/status.json`.
//!
//! `/livez` answers 200 while the process works. `/readyz` answers 200 while every replica can be relied on: each
//! pipeline is consistent, has no gap and is within its `lag_budget`. Otherwise it answers 503, with one line for each
//! pipeline that is not ready. Requests change nothing, and answers hold no secrets. Even so, the server listens on the
//! loopback address by default.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Fault, Result};
use driftless_core::telemetry;
use driftless_engine::status::Shared;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::cli::history::History;
use crate::cli::listen;
use crate::cli::page::{PipelineInfo, page};
use crate::ops::view::{View, Views, unready};
use crate::ops::wall_clock;

/// LIMIT: open connections. Scrapers and probes need fewer.
const MAX_CONNECTIONS: usize = 64;
/// LIMIT: how long a client may take to send a request, and how long it may stay silent between two requests.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the server records each pipeline's status in its history.
const HISTORY_INTERVAL: Duration = Duration::from_secs(1);
/// LIMIT: size of the head of a request in bytes. Browsers and scrapers send less than 4 KiB.
const MAX_HEAD: usize = 16 << 10;

/// The data that the server shows.
pub struct Dashboard {
    /// Each pipeline with its `lag_budget`.
    pub pipelines: Vec<(Shared, Duration)>,
    /// The names of both sides of each pipeline.
    pub sides: Vec<[String; 2]>,
    /// The recorded metrics.
    pub metrics: PrometheusHandle,
    /// What each pipeline did in the last hours.
    histories: Mutex<Vec<History>>,
}

impl Dashboard {
    /// Creates the dashboard, with an empty history for each pipeline.
    pub fn new(pipelines: Vec<(Shared, Duration)>, sides: Vec<[String; 2]>, metrics: PrometheusHandle) -> Self {
        let histories = Mutex::new(pipelines.iter().map(|_| History::default()).collect());
        Self { pipelines, sides, metrics, histories }
    }

    /// Returns the reasons why the process is not ready: one line for each pipeline that is not ready.
    pub fn unready(&self) -> Vec<String> {
        let reason = |(shared, budget): &(Shared, Duration)| {
            let status = shared.get();
            unready(&status, *budget).map(|why| format!("{}: {}", status.name, why))
        };
        self.pipelines.iter().filter_map(reason).collect()
    }

    /// Returns the page at `/`, for a person with a browser.
    fn page(&self) -> String {
        let histories = self.histories();
        let parts = self.pipelines.iter().zip(&self.sides).zip(histories.iter());
        let shown = parts.map(|(((shared, budget), sides), history)| {
            let status = shared.get();
            PipelineInfo { unready: unready(&status, *budget), status, sides, history }
        });
        page(&shown.collect::<Vec<_>>(), wall_clock())
    }

    /// Records each pipeline's status in its history, once a second. Never returns.
    async fn record_history(&self) {
        loop {
            let now = wall_clock();
            for ((shared, _), history) in self.pipelines.iter().zip(self.histories().iter_mut()) {
                history.note(shared.get(), now);
            }
            tokio::time::sleep(HISTORY_INTERVAL).await;
        }
    }

    fn histories(&self) -> MutexGuard<'_, Vec<History>> {
        self.histories.lock()
    }

    fn metrics(&self) -> String {
        for (shared, budget) in &self.pipelines {
            let status = shared.get();
            let is_ready = unready(&status, *budget).is_none();
            telemetry::pipeline(&status.name, status.state.word(), status.lag_changes, is_ready);
        }
        self.metrics.render()
    }
}

/// The listening socket of the status server.
#[derive(Debug)]
pub struct Server {
    listener: TcpListener,
}

impl Server {
    /// Listens on `address`.
    ///
    /// # Errors
    /// Transient, if the address is not available, because another process may release it. Config, for any other
    /// reason.
    pub async fn bind(address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            let (fault, why) = match error.kind() {
                ErrorKind::AddrInUse => (
                    Fault::Transient,
                    "the port is in use, perhaps by another driftless; set `listen` to a free one".to_owned(),
                ),
                ErrorKind::AddrNotAvailable => {
                    (Fault::Transient, "this machine does not have that address; change `listen`".to_owned())
                }
                kind => (Fault::Config, format!("{kind}; change `listen`")),
            };
            Error::new(fault, format!("cannot listen on {address}: {why}"))
        })?;
        Ok(Self { listener })
    }

    /// Listens on the default address. If another process uses that address, takes a free port, because two
    /// configurations may run on one machine.
    ///
    /// # Errors
    /// Those of [`Server::bind`].
    pub async fn bind_default(address: SocketAddr) -> Result<Self> {
        let taken = match Self::bind(address).await {
            Ok(server) => return Ok(server),
            Err(taken) => taken,
        };
        let server = Self::bind(SocketAddr::new(address.ip(), 0)).await?;
        let fallback = server.address().map(|address| address.to_string()).unwrap_or_default();
        tracing::warn!(%taken, "metrics and status are served at {fallback} instead");
        Ok(server)
    }

    /// Returns the address on which the server listens. If port 0 was requested, the address has the actual port.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listener.local_addr().ok()
    }

    /// Answers requests until `stop` is cancelled, and then closes all open connections.
    pub async fn serve(self, dashboard: Arc<Dashboard>, stop: CancellationToken) {
        let with = |stream| handle_connection(stream, Arc::clone(&dashboard));
        let serving = listen::serve(&self.listener, "the status server", MAX_CONNECTIONS, stop, with);
        tokio::select! {
            () = serving => {}
            () = dashboard.record_history() => {}
        }
    }
}

async fn handle_connection(stream: TcpStream, dashboard: Arc<Dashboard>) {
    let service = service_fn(|request: Request<Incoming>| {
        let answer = answer(&dashboard, request.method(), request.uri().path());
        async move { Ok::<_, Infallible>(answer) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a client of the status server went away");
    }
}

fn answer(dashboard: &Dashboard, method: &Method, path: &str) -> Response<Full<Bytes>> {
    const TEXT: &str = "text/plain; charset=utf-8";
    if !matches!(*method, Method::GET | Method::HEAD) {
        let mut response = content(StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET and HEAD are allowed\n".into());
        response.headers_mut().insert(ALLOW, hyper::header::HeaderValue::from_static("GET, HEAD"));
        return response;
    }
    match path {
        "/livez" => content(StatusCode::OK, TEXT, "ok\n".into()),
        "/readyz" => match dashboard.unready() {
            lines if lines.is_empty() => content(StatusCode::OK, TEXT, "ok\n".into()),
            lines => content(StatusCode::SERVICE_UNAVAILABLE, TEXT, lines.join("\n") + "\n"),
        },
        "/metrics" => content(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", dashboard.metrics()),
        "/status.json" => {
            let pipelines = dashboard.pipelines.iter().map(|(shared, _)| View::from(&shared.get())).collect();
            let json = serde_json::to_string(&Views { pipelines }).expect("a view is plain data with text keys");
            content(StatusCode::OK, "application/json", json + "\n")
        }
        "/" => content(StatusCode::OK, "text/html; charset=utf-8", dashboard.page()),
        _ => content(StatusCode::NOT_FOUND, TEXT, "not found; try /metrics, /livez, /readyz or /status.json\n".into()),
    }
}

fn content(status: StatusCode, kind: &'static str, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, hyper::header::HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use driftless_engine::status::State;

    use super::*;

    fn dashboard(state: State, consistent: bool) -> Arc<Dashboard> {
        let shared = Shared::new("cluster-state");
        shared.update(|status| {
            status.state = state;
            status.consistent = consistent;
            status.lag = Some(Duration::ZERO);
            status.epoch = 3;
        });
        let metrics = telemetry::start_metrics().unwrap();
        let sides = vec![["sqlite /a".to_owned(), "sqlite /b".to_owned()]];
        Arc::new(Dashboard::new(vec![(shared, Duration::from_secs(5))], sides, metrics))
    }

    fn get(address: SocketAddr, request: &str) -> String {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        write!(stream, "{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    async fn ask(dashboard: Arc<Dashboard>, requests: &'static [&'static str]) -> Vec<String> {
        let server = Server::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = server.address().unwrap();
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server.serve(dashboard, stop.clone()));
        let asking = tokio::task::spawn_blocking(move || requests.iter().map(|r| get(address, r)).collect());
        let answers = asking.await.unwrap();
        stop.cancel();
        serving.await.unwrap();
        answers
    }

    #[tokio::test]
    async fn each_endpoint_reports_a_consistent_pipeline() {
        let requests =
            &["GET /livez", "GET /readyz", "GET /status.json", "GET /metrics", "GET /x", "POST /metrics", "GET /"];
        let answers = ask(dashboard(State::Following, true), requests).await;
        for (answer, line) in answers.iter().zip(["200 OK", "200 OK", "200 OK", "200 OK", "404 Not", "405 Method"]) {
            assert!(answer.starts_with(&format!("HTTP/1.1 {line}")), "{answer}");
        }
        let page = &answers[6];
        assert!(page.contains("text/html") && page.contains("cluster-state") && page.contains("up to date"), "{page}");
        let json = answers[2].split("\r\n\r\n").nth(1).unwrap();
        let views: Views = serde_json::from_str(json).unwrap();
        assert_eq!((views.pipelines[0].state.as_str(), views.pipelines[0].epoch), ("following", 3));
        let metrics = &answers[3];
        assert!(metrics.contains("driftless_state{stream=\"cluster-state\",state=\"following\"} 1"), "{metrics}");
        assert!(metrics.contains("driftless_state{stream=\"cluster-state\",state=\"gap\"} 0"), "{metrics}");
    }

    #[tokio::test]
    async fn readyz_returns_503_and_names_the_gap() {
        let answers = ask(dashboard(State::Gap, false), &["GET /readyz", "GET /livez"]).await;
        assert!(answers[0].starts_with("HTTP/1.1 503"), "{}", answers[0]);
        assert!(answers[0].ends_with("\r\n\r\ncluster-state: resyncing after a gap\n"), "{}", answers[0]);
        assert!(answers[1].starts_with("HTTP/1.1 200"));
    }

    #[tokio::test]
    async fn port_in_use_is_a_transient_error() {
        let first = Server::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let error = Server::bind(first.address().unwrap()).await.unwrap_err();
        assert_eq!(error.fault(), Fault::Transient);
        assert!(error.to_string().contains("the port is in use"), "{error}");
    }
}
